"""Time travel: an agent's verified state at a version, time, step, checkpoint or snapshot."""

from __future__ import annotations

import logging
import re
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime

from headwater.config.convert import as_count, as_moment
from headwater.diagnostics.text import Content
from headwater.errors import (
    AgentNotFound,
    ConfigError,
    HeadwaterError,
    InvalidState,
    PointNotFound,
    UndecodableRecord,
    Unprovable,
    describe,
)
from headwater.kafka.offsets import offset_of
from headwater.log.checkpoints import Checkpoint, CheckpointState
from headwater.log.fold import OUTSIDE, VERSIONED, Admission, Head, admit, advance
from headwater.log.records import parse
from headwater.log.snapshots.encoding import Pointer
from headwater.log.snapshots.integrity import VERIFICATION_ERRORS
from headwater.recovery.history.checkpoints import (
    find_checkpoint,
    first_own_version,
    labelled_checkpoint,
)
from headwater.recovery.history.past import Missing, Past, Point
from headwater.recovery.history.replaced import find_replaced
from headwater.recovery.history.steps import SearchBounds, find_step, is_of_earlier_agent
from headwater.recovery.recover import Recovered, Recovery
from headwater.state.model import check_structure, invalid_state, state_hash

log = logging.getLogger("headwater.recovery")

Moment = int | datetime | str
"""A version, a time with a zone, text such as ``"10m ago"``, or a checkpoint's or snapshot's id."""

_REFUSED: tuple[type[HeadwaterError], ...] = (*VERIFICATION_ERRORS, Unprovable)
# The version in a checkpoint's id.
_VERSION = re.compile(r"-(\d+)(?:-|$)")
# A snapshot's id: its first and last version, with or without the agent's id before them.
_SNAPSHOT = re.compile(r"(?:.*\0)?(\d+)-(\d+)", re.DOTALL)


@dataclass(frozen=True, slots=True, kw_only=True)
class PastState:
    """The agent at a moment, and the checkpoint if the moment names one."""

    recovered: Recovered
    checkpoint: Checkpoint | None = None
    state_hash: bytes | None = None
    """The hash of the state, if the look-up had to compute it."""

    @property
    def moment(self) -> int | str:
        """A moment that selects this state again, whatever the agent does meanwhile."""
        return self.recovered.version if self.checkpoint is None else self.checkpoint.checkpoint_id

    def check_usable(self) -> None:
        """Raise :class:`InvalidState` if no agent can be restored to this state.

        A state that only breaks a rule is usable, because it may be all that is left; see
        ``Recovered.invalid``.
        """
        target = self.recovered
        try:
            check_structure(target.agent.document, target.agent_id)
            if not target.agent.document["session_id"]:  # the empty state
                raise invalid_state(target.agent_id, "session_id", "it had no state yet")
        except InvalidState as error:
            raise InvalidState(
                f"agent {target.agent_id!r} cannot be restored to version {target.version}: "
                f"{error}",
                error.check,
            ) from error


def at(recovery: Recovery, agent_id: str, moment: Moment) -> Recovered:
    """The agent at a moment of its past, with the same proof as any recovery.

    Versions count the agent's changes; 0 is the empty state. A time includes the agent's changes
    before its first with a later timestamp, by the sender's clock. Snapshots do not have the times
    of their changes, so a time is refused once the event of the next change is deleted. Deleted
    agents are found as long as their records are kept. At a version inside an increment, only the
    head's version is known.

    Raises :class:`AgentNotFound`, :class:`PointNotFound`, which names the oldest state that is
    kept, and :class:`Unprovable`.
    """
    return travel(recovery, agent_id, moment).recovered


def travel(recovery: Recovery, agent_id: str, moment: Moment) -> PastState:
    """Like :func:`at`, with the checkpoint that the moment names."""
    started = time.perf_counter()
    moment = as_moment(moment)
    finder = _MomentFinder(recovery, agent_id)
    past = finder.past
    try:
        point, checkpoint = finder.find(moment)
    except (Missing, Unprovable) as error:
        if isinstance(moment, int) and moment >= 0:  # if it was erased, report that instead
            recovery.deletions.check_readable(agent_id, moment, (past.entry, past.position))
        raise finder.not_found(moment, str(error)) from error
    recovery.deletions.check_readable(agent_id, point.version, (past.entry, past.position))
    # Inside an increment, only the head's version is known, so both numbers are checked.
    is_before_first_record = point.agent.head.sequence == 0 and point.version == 0
    if isinstance(moment, datetime) and is_before_first_record:
        raise finder.not_found(moment, "it did not exist yet")
    _log_warnings(agent_id, past.warnings)
    return PastState(
        recovered=Recovered(
            types=recovery.types,
            agent=point.agent,
            partition=recovery.partition_of(agent_id),
            next_offset=point.next_offset,
            records=past.reader.records + finder.records,
            size_bytes=past.reader.size_bytes + finder.size_bytes,
            snapshots=past.reader.records,
            tail_records=past.tail_records,
            seconds=time.perf_counter() - started,
            warnings=tuple(past.warnings),
        ),
        checkpoint=checkpoint,
        state_hash=point.state_hash,
    )


def select(
    recovery: Recovery,
    agent_id: str,
    moment: Moment | None = None,
    *,
    step: int | None = None,
    label: str | None = None,
) -> PastState:
    """Like :func:`travel`, to one of a moment, a step and the label of a checkpoint."""
    match moment, step, label:
        case _, None, None if moment is not None:
            return travel(recovery, agent_id, moment)
        case None, _, None if step is not None:
            return _travel_to_step(recovery, agent_id, as_count(step, "step"))
        case None, None, _ if label is not None:
            return _travel_to_label(recovery, agent_id, label)
    raise ConfigError("pass exactly one of a moment (such as a version), step= and label=")


def _travel_to_label(recovery: Recovery, agent_id: str, label: object) -> PastState:
    if not isinstance(label, str) or not label:
        raise ConfigError(f"label: cannot use {describe(label)}; expected a checkpoint's label")
    try:
        checkpoint = labelled_checkpoint(recovery, agent_id, label)
    except PointNotFound:
        _check_not_erased(recovery, agent_id)
        raise
    found = travel(recovery, agent_id, checkpoint.checkpoint_id)
    # The list of checkpoints knows only the id's last deletion.
    deletion = recovery.deletions.last(agent_id)
    if deletion is not None and checkpoint.version < deletion.version:
        past = past_of(recovery, agent_id)
        with suppress(Missing):
            if is_of_earlier_agent(past, checkpoint.version, deletion.version):
                raise PointNotFound(
                    f"agent {agent_id!r}: the checkpoint with that label is from before an earlier "
                    f"deletion of the id; to read it anyway, pass {checkpoint.checkpoint_id!r}"
                )
    return found


def _travel_to_step(recovery: Recovery, agent_id: str, step: int) -> PastState:
    if step < 0:
        raise ConfigError(f"step: cannot use {step}; steps start at 0")
    started = time.perf_counter()
    finder = _MomentFinder(recovery, agent_id)
    past, bounds = finder.past, _search_bounds(recovery, agent_id)
    try:
        version = find_step(past, step, bounds)
    except (Missing, Unprovable) as error:
        _check_not_erased(recovery, agent_id)
        raise finder.unavailable(f"step {step}", str(error)) from error
    # The search only chooses the version. Its state is proved like any other.
    found = at(recovery, agent_id, version)
    if found.agent.document["step"] != step:
        raise Unprovable(
            f"agent {agent_id!r}: its records disagree on the step of version {version}"
        )
    warnings = [each for each in dict.fromkeys(past.warnings) if each not in found.warnings]
    _log_warnings(agent_id, warnings)
    seconds = time.perf_counter() - started
    return PastState(
        recovered=replace(found, warnings=(*found.warnings, *warnings), seconds=seconds)
    )


def _search_bounds(recovery: Recovery, agent_id: str) -> SearchBounds:
    deletion = recovery.deletions.last(agent_id)
    if deletion is None:
        return SearchBounds()
    if deletion.erases or first_own_version(recovery, agent_id):
        return SearchBounds(oldest=deletion.version + 1)
    erasure = recovery.deletions.last(agent_id, erasing=True)
    erased = 0 if erasure is None else erasure.version
    return SearchBounds(oldest=erased + 1, deletion=deletion.version)


def _check_not_erased(recovery: Recovery, agent_id: str) -> None:
    """Raise :class:`AgentNotFound` if no agent has had the id since its erasure."""
    indexed = recovery.lookup(recovery.partition_of(agent_id), agent_id.encode())
    with suppress(PointNotFound):
        recovery.deletions.check_readable(agent_id, 0, indexed)


def _log_warnings(agent_id: str, warnings: Sequence[str]) -> None:
    for warning in warnings:
        log.warning("agent %s: %s", agent_id, Content(warning))


def last_state(recovery: Recovery, agent_id: str, version: int) -> Recovered | None:
    """The agent before the deletions that end at ``version``; None if that is no longer kept."""
    with suppress(PointNotFound, AgentNotFound):
        for earlier in range(version - 1, 0, -1):
            recovered = at(recovery, agent_id, earlier)
            if recovered.agent.document["session_id"]:  # a deletion leaves the empty state
                return recovered
    return None


def past_of(recovery: Recovery, agent_id: str) -> Past:
    """The past of an agent, of which only the index entry has been read."""
    return _MomentFinder(recovery, agent_id).past


def milliseconds(moment: datetime) -> int:
    """A time in milliseconds since 1970. Raises :class:`PointNotFound` if it has no time zone."""
    if moment.tzinfo is None:
        raise PointNotFound(f"{moment.isoformat()} has no time zone; add one, such as +00:00")
    return int(moment.timestamp() * 1000)


class _MomentFinder:
    """Finds moments in one agent's past. It is also the :class:`~.past.EventLog` through which its
    :class:`Past` reads, and counts the events read.
    """

    def __init__(self, recovery: Recovery, agent_id: str) -> None:
        self._recovery = recovery
        self._key = agent_id.encode()
        self._partition = recovery.partition_of(agent_id)
        self.records = 0
        self.size_bytes = 0
        entry, position = recovery.lookup(self._partition, self._key)
        reader = recovery.snapshots(self._partition, recovery.cache)
        self.past = Past(agent_id, reader, self, entry, position, recovery.skips)

    def range(self) -> tuple[int, int]:
        """The offsets of the oldest event that is kept and of the next one to be written."""
        return self._recovery.events_range(self._partition)

    def events(self, start: int, until: int) -> Iterator[tuple[int, bytes | None]]:
        """Offset and value of the agent's events from ``start`` to before ``until``."""
        before = self.records

        def count(partition: int, records: int) -> None:
            self.records = before + records

        for event in self._recovery.events(self._partition, {self._key}, start, until, count):
            value = event.value()
            self.size_bytes += len(value or b"")
            yield offset_of(event), value

    def read_events(self, agent_id: str, offsets: Sequence[int]) -> Mapping[int, bytes]:
        """The values of events by offset, without deleted ones."""
        return self._recovery.read_events(agent_id, offsets)

    def listed(self) -> Iterator[tuple[bytes, int, int]]:
        """Key, offset and size of every snapshot record of the agent."""
        prefix = self._key + b"\0"
        kept: dict[bytes, tuple[int, int]] = {}
        for batch in self._recovery.read_decided("snapshots", self._partition):
            for message in batch:
                key, value = message.key() or b"", message.value()
                if key.startswith(prefix):
                    kept.pop(key, None)
                    if value is not None:
                        kept[key] = offset_of(message), len(value)
        return ((key, offset, size) for key, (offset, size) in kept.items())

    def find(self, moment: Moment) -> tuple[Point, Checkpoint | None]:
        """The agent at a moment, and the checkpoint if the moment names one."""
        try:
            return self._find_in_log(moment)
        except (Missing, Unprovable) as error:
            if not isinstance(moment, int):
                raise
            # The version may be one that a repair has replaced.
            try:
                point = find_replaced(self._recovery, self.past.agent_id, moment)
            except Unprovable as reason:
                raise Missing(f"{error}; {reason}") from reason
            if point is None:
                raise
            return point, None

    def _find_in_log(self, moment: Moment) -> tuple[Point, Checkpoint | None]:
        try:
            return self._find_by_type(moment)
        except Missing:
            # No index entry refers to the snapshots from before a deletion.
            if not self._may_be_unlisted(moment) or not self.past.search():
                raise
            return self._find_by_type(moment)

    def _find_by_type(self, moment: Moment) -> tuple[Point, Checkpoint | None]:
        if isinstance(moment, datetime):
            return self.at_time(moment), None
        if isinstance(moment, str):
            return self.at_name(moment)
        return self.at_version(moment), None

    def _may_be_unlisted(self, moment: Moment) -> bool:
        """Whether a snapshot that the index does not lead to could have the moment."""
        entry = self.past.entry
        if entry is None:
            return False
        if isinstance(moment, int):
            return 0 < moment < entry.head.version
        return True

    def at_version(self, version: int) -> Point:
        """The agent at a version."""
        if version < 0:
            raise Missing("versions start at 0")
        point = self.past.at_version(version)
        # `Past` returns the empty state for any id, without a look at the log.
        if version == 0 and self.past.is_unknown():
            raise AgentNotFound(f"agent {self.past.agent_id!r} is not in the log")
        return point

    def at_time(self, moment: datetime) -> Point:
        """The agent at a time. Raises :class:`Missing` unless the kept records prove that no other
        version was the newest then.
        """
        limit_ms = milliseconds(moment)
        topic = self._recovery.undecided.topic("events")
        first, end = topic.range(self._partition)
        # Once events were deleted, the broker's own search by time may miss a record (KAFKA-6662).
        first_after = topic.first_kept_after if first else topic.first_after
        later = first_after(self._partition, limit_ms)
        offset = end if later is None else later
        point, head = self._before(offset) if offset < end else (None, None)
        cutoff = self._cutoff(limit_ms, offset, end, head)
        entry = self.past.entry
        is_indexed_later = entry is not None and entry.head.updated_at > limit_ms
        # Without any later record, the one that the index has seen was deleted.
        if first > 0 and is_indexed_later and (cutoff == first or later is None):
            return self._before_kept_events(limit_ms, first)
        if point is not None and cutoff == offset:
            return point
        try:
            return self.past.at_offset(cutoff)
        except Missing:
            return self.past.at_version(self.past.head_at(cutoff).version)

    def _before(self, offset: int) -> tuple[Point | None, Head | None]:
        """The state and the head before an offset, as far as they are known."""
        with suppress(Missing):
            point = self.past.at_offset(offset)
            return point, point.agent.head
        with suppress(Missing):
            return None, self.past.head_at(offset)
        return None, None

    def _before_kept_events(self, limit_ms: int, first: int) -> Point:
        """The newest snapshot from before a time, if no deleted event has a later change. Such a
        change may have come before that time, however late its own snapshot was written.
        """
        point = self.past.at_snapshot(limit_ms)
        with suppress(Missing):
            if self.past.head_at(first).version == point.version:
                return point
        raise Missing(
            f"the events of that time were deleted. Version {point.version} was saved before it, "
            f"at {when(point.created_at)}, but may not have been the newest; select it by number"
        )

    def _cutoff(self, limit_ms: int, start: int, end: int, head: Head | None) -> int:
        """The offset after the agent's last record up to the time ``limit_ms``, or else ``start``.

        The partition's first later record is at ``start``, but it may come from a clock that is
        ahead. So only a later change of this agent ends the search. If ``head``, the agent's head
        at ``start``, is known, records that are not admitted do not count.
        """
        entry = self.past.entry
        if entry is not None and entry.head.updated_at <= limit_ms and start < self.past.position:
            # The indexed head is early enough, so only the tail has to be searched.
            start, head = self.past.position, entry.head
        cutoff = start
        if start >= end:
            return cutoff
        for event in self._recovery.events(self._partition, {self._key}, start, end):
            try:
                change = parse(self._key, event.value(), self._recovery.skips)
            except UndecodableRecord:
                continue
            if head is not None:
                if admit(head, change) is not Admission.ADMITTED:
                    continue
                head = advance(head, change)
            _, timestamp_ms = event.timestamp()
            if timestamp_ms > limit_ms:
                if change.kind in VERSIONED:
                    break
            elif change.kind not in OUTSIDE:
                cutoff = offset_of(event) + 1
        return cutoff

    def at_name(self, name: str) -> tuple[Point, Checkpoint | None]:
        """The agent at a checkpoint or snapshot, by its id."""
        agent_id = self.past.agent_id
        finding = self._recovery.submit(find_checkpoint, self._recovery, agent_id, name)
        guess = self._guess_from_id(name)
        try:
            checkpoint, state = finding.result()
        except PointNotFound:
            if (match := _SNAPSHOT.fullmatch(name)) is None:
                raise
            return self._at_snapshot(int(match[1]), int(match[2])), None
        if guess is not None:
            point, digest = guess
            if point.version == checkpoint.version and checkpoint.state_hash in (None, digest):
                return point, checkpoint
        return self._at_checkpoint(checkpoint, state), checkpoint

    def _guess_from_id(self, name: str) -> tuple[Point, bytes] | None:
        """The state at the version in a checkpoint's id, and its hash; None if that fails.

        This runs while another thread still searches for the checkpoint's record. The hash then
        shows whether the guess is the checkpoint's state.
        """
        match = _VERSION.search(name)
        entry = self.past.entry
        if match is None or entry is None:
            return None
        version = int(match[1])
        if not 0 < version <= entry.head.version:
            return None
        warnings_before = len(self.past.warnings)
        try:
            point = self.past.at_version(version)
        except _REFUSED:
            del self.past.warnings[warnings_before:]  # they are about a guess, not the result
            return None
        return point, _hash_of(point)

    def _at_snapshot(self, first: int, last: int) -> Point:
        """The agent at a snapshot, which may have been merged into a larger one since."""
        for chain in self.past.chains():
            for pointer in chain.pointers:
                if pointer.from_version <= first <= last <= pointer.to_version:
                    return self.at_version(last)
        raise Missing("it has no such snapshot or checkpoint")

    def _at_checkpoint(self, checkpoint: Checkpoint, state: CheckpointState | None) -> Point:
        """The agent at a checkpoint: from the checkpoint's own snapshot if that is valid, and
        otherwise by its version.
        """
        past, version = self.past, checkpoint.version
        if state is not None:
            try:
                held = Pointer(state.offset, version, version, state.original_size)
                return past.held(held, checkpoint.state_hash)
            except VERIFICATION_ERRORS as error:
                past.warnings.append(f"the checkpoint's own snapshot is invalid: {error}")
        point = past.at_version(version)
        if checkpoint.state_hash not in (None, _hash_of(point)):
            raise Missing(f"the state at version {version} is not the checkpoint's")
        return point

    def not_found(self, moment: Moment, why: str) -> PointNotFound | AgentNotFound:
        """The error for a moment that is not kept. Names the oldest state that is."""
        what = {int: "version", str: "point"}.get(type(moment), "time")
        shown = moment.isoformat() if isinstance(moment, datetime) else repr(moment)
        return self.unavailable(f"{what} {shown}", why)

    def unavailable(self, what: str, why: str) -> PointNotFound | AgentNotFound:
        """Like :meth:`not_found`, for a point that ``what`` describes."""
        past = self.past
        if past.is_unknown():
            return AgentNotFound(f"agent {past.agent_id!r} is not in the log")
        oldest = self._describe_oldest()
        return PointNotFound(f"agent {past.agent_id!r}: {what} is not available: {why}. {oldest}")

    def _describe_oldest(self) -> str:
        """A sentence for an error message that says how far back the agent's past is kept."""
        first, _ = self.range()
        if first == 0:
            return "All its versions are available"
        past = self.past
        oldest = None
        try:
            for chain in past.chains():
                oldest = past.read(chain.pointers[0])
        except VERIFICATION_ERRORS as error:
            past.warnings.append(str(error))
        if oldest is None:
            return "No snapshot is kept, only recent events"
        created = when(oldest.created_at)
        return f"The oldest snapshot has version {oldest.to_version}, written at {created}"


def _hash_of(point: Point) -> bytes:
    point.state_hash = state_hash(point.agent.head.agent_id, point.agent.document)
    return point.state_hash


def when(created_at: int) -> str:
    """Milliseconds since 1970 as ISO time."""
    return datetime.fromtimestamp(created_at / 1000, UTC).isoformat(timespec="seconds")
