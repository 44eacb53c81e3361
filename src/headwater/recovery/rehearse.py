"""Rehearses an upgrade: runs recorded events through new code, and finds the first version at which
the state differs.
"""

from __future__ import annotations

import traceback
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta

from confluent_kafka import Message

from headwater.errors import (
    AgentNotFound,
    ChangeRejected,
    HeadwaterError,
    UndecodableRecord,
    Unprovable,
    UnsupportedValue,
)
from headwater.kafka.offsets import offset_of
from headwater.log.fold import OUTSIDE, Admission, FoldedAgent, admit, genesis, new_agent
from headwater.log.messages.inboxes import is_inbox
from headwater.log.records import StateChange, parse
from headwater.recovery.recover import Failed, OnProgress, Recovery
from headwater.recovery.replay import AgentReplay, begin_at_oldest
from headwater.state.change_summary import describe
from headwater.state.compare import Difference, compare
from headwater.state.ids import is_built_in
from headwater.state.model import FIELDS, AgentState, Document, document_of, state_hash
from headwater.state.patch import Op, apply_patch, decode_patch
from headwater.state.values.codec import pack
from headwater.state.values.conversion import NO_TYPES, Types
from headwater.state.values.tags import MARK_BYTES

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


@dataclass(frozen=True, slots=True, kw_only=True)
class RecordedEvent:
    """A change that an agent made, as recorded in the log.

    ``version`` is the state's after it. ``ops`` are its operations as in
    :mod:`headwater.state.patch`, ``description`` summarises them in a line. ``created_at`` is by
    the writer's clock.
    """

    agent_id: str
    version: int
    kind: str
    session_id: str
    request_id: str | None
    node_id: str
    created_at: datetime
    ops: tuple[Op, ...] = field(repr=False)
    description: str = ""
    types: Types = field(default=NO_TYPES, repr=False, compare=False)

    def apply(self, state: AgentState) -> None:
        """Apply the recorded operations to ``state``. If they do not apply, change nothing."""
        document = _shallow_document(state)
        stored = _stored_document(state, self.types)
        # The operations were recorded against the stored form, so that form decides the result.
        try:
            apply_patch(stored, self.ops)
        except ChangeRejected:
            return
        # Prefer changing the state in place, since the caller may hold parts of it. That result is
        # used if it equals the stored one, and no value has to be converted.
        is_applied_in_place = False
        with suppress(ChangeRejected, UnsupportedValue):
            apply_patch(document, self.ops)
            packed = pack(stored)
            is_applied_in_place = packed == pack(document) and MARK_BYTES not in packed
        if not is_applied_in_place:
            document = self.types.load(stored)
        for name, value in document.items():
            setattr(state, name, value)


Function = Callable[[AgentState, RecordedEvent], AgentState | None]
"""New code: takes a state and an event, and returns the next state or changes it in place."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Rehearsed:
    """The rehearsal of one agent: ``events`` that led from ``from_version`` to ``version``.

    ``different_at`` is the first version at which the new code's state differs from the recorded
    one, with the ``difference`` and both hashes (32 bytes); None if there is none. ``error`` is why
    the rehearsal ended, with the traceback if the new code raised.
    """

    agent_id: str
    from_version: int
    version: int
    events: int
    different_at: int | None = None
    difference: Difference | None = None
    recorded_hash: bytes | None = None
    state_hash: bytes | None = None
    error: str | None = None

    @property
    def same(self) -> bool:
        """Whether the new code leads to the recorded states."""
        return self.different_at is None and self.error is None


def rehearse(
    recovery: Recovery,
    agent_ids: Iterable[str] | None,
    function: Function,
    on_progress: OnProgress = lambda partition, records: None,
) -> Iterator[Rehearsed | Failed]:
    """Rehearse ``agent_ids`` (None: all that have events), partition by partition.

    This passes every CHANGE to ``function``, and compares the resulting state with the recorded one
    after each version. Restores and deletions set both states to the recorded one.

    A rehearsal begins at the agent's first event, or at its oldest verifiable state if that event
    was deleted. It ends at the first difference. The states of one partition's agents are held in
    memory, twice. An agent without events yields a :class:`Failed`.
    """
    for partition, keys in recovery.by_partition(agent_ids):
        yield from _rehearse_partition(recovery, partition, keys, function, on_progress)


def _rehearse_partition(
    recovery: Recovery,
    partition: int,
    wanted: set[bytes] | None,
    function: Function,
    on_progress: OnProgress,
) -> Iterator[Rehearsed | Failed]:
    rehearsals: dict[bytes, _AgentRehearsal] = {}
    first, end = recovery.events_range(partition)
    erasures = recovery.deletions.erasures(partition, wanted)
    for event in recovery.events(partition, wanted, first, end, on_progress):
        key = event.key() or b""
        if key not in rehearsals:
            agent_id = key.decode(errors="replace")
            if wanted is None and (is_inbox(key) or is_built_in(agent_id)):
                continue
            erased_below = erasures[agent_id].version if agent_id in erasures else 0
            rehearsals[key] = _AgentRehearsal(recovery, agent_id, first, function, erased_below)
        rehearsals[key].take(event)
    for key in sorted(rehearsals.keys() | (wanted or set())):
        result = rehearsals[key].result() if key in rehearsals else None
        if result is not None:
            yield result
        elif wanted is not None:
            agent_id = key.decode()
            missing = AgentNotFound(f"agent {agent_id!r} has no events in the log")
            yield Failed(agent_id=agent_id, error=missing)


@dataclass(frozen=True, slots=True, kw_only=True)
class _EarlyEnd:
    """Why a rehearsal ended before the agent's last event. The fields are as in `Rehearsed`."""

    different_at: int | None = None
    difference: Difference | None = None
    recorded_hash: bytes | None = None
    state_hash: bytes | None = None
    error: str | None = None


class _AgentRehearsal:
    """The rehearsal of one agent: its recorded state beside the new code's."""

    def __init__(
        self,
        recovery: Recovery,
        agent_id: str,
        first_offset: int,
        function: Function,
        erased_below: int,
    ) -> None:
        self._erased_below = erased_below
        """Versions below this one were erased, so the new code must not see them."""
        self._recovery = recovery
        self._types = recovery.types
        self._agent_id = agent_id
        self._first_offset = first_offset
        self._function = function
        self._replay: AgentReplay | None = None
        """Has the recorded state; None until a record of the agent's chain begins it."""
        self._state = AgentState(agent_id)
        """The new code's state."""
        self._from_version = 0
        self._events = 0
        self._ended: _EarlyEnd | None = None

    def result(self) -> Rehearsed | None:
        """The result; None if none of the records is part of an agent's chain."""
        if self._replay is None and self._ended is None:
            return None
        version = self._replay.agent.head.version if self._replay is not None else 0
        ended = self._ended or _EarlyEnd()
        return Rehearsed(
            agent_id=self._agent_id,
            from_version=self._from_version,
            version=version,
            events=self._events,
            different_at=ended.different_at,
            difference=ended.difference,
            recorded_hash=ended.recorded_hash,
            state_hash=ended.state_hash,
            error=ended.error,
        )

    def take(self, event: Message) -> None:
        """Fold one of the agent's events, and pass it to the new code."""
        if self._ended is not None:
            return
        try:
            self._take(event)
        except UndecodableRecord:
            return  # every reader ignores it
        except HeadwaterError as error:
            self._ended = _EarlyEnd(error=f"offset {event.offset()}: {error}")

    def _take(self, event: Message) -> None:
        replay = self._replay
        if replay is None:
            first = parse(event.key(), event.value(), self._recovery.skips)
            if first.kind in OUTSIDE:
                return
            replay = self._begin(first)
        agent = replay.agent
        version_before = agent.head.version
        try:
            change = replay.fold(self._recovery, event).change
        except Unprovable:  # parts of a large change were deleted: begin again after it
            self._replay = None
            self._first_offset = offset_of(event) + 1
            return
        if change is None or agent.head.version == version_before:
            return
        if agent.head.version < self._erased_below:
            return
        self._events += 1
        if change.kind == "CHANGE":
            self._run_new_code(agent, change)
        else:  # a restore, a deletion or a skipped record
            self._state = AgentState.from_document(self._agent_id, agent.document, self._types)

    def _begin(self, change: StateChange) -> AgentReplay:
        """Begin the replay: at the empty state if no event was deleted or ``change`` is the agent's
        first record, and otherwise at its oldest usable snapshot.
        """
        if self._first_offset == 0 or admit(genesis(self._agent_id), change) is Admission.ADMITTED:
            replay = AgentReplay(new_agent(self._agent_id))
        else:
            replay = begin_at_oldest(self._recovery, self._agent_id, self._first_offset)
            self._state = AgentState.from_document(
                self._agent_id, replay.agent.document, self._types
            )
        self._replay, self._from_version = replay, replay.agent.head.version
        return replay

    def _run_new_code(self, agent: FoldedAgent, change: StateChange) -> None:
        """Pass a change to the new code, and compare its state with the recorded ``agent``."""
        version = agent.head.version
        try:
            event = _recorded_event(change, version, self._types)
            returned = self._function(self._state, event)
            if returned is not None:
                self._state = returned
            document = _stored_document(self._state, self._types)
            new_hash = state_hash(self._agent_id, document)
        except Exception as error:  # noqa: BLE001 - user code can raise anything
            report = "".join(traceback.format_exception(error)).rstrip()
            self._ended = _EarlyEnd(different_at=version, error=report)
            return
        recorded_hash = state_hash(self._agent_id, agent.document)
        if new_hash != recorded_hash:
            self._ended = _EarlyEnd(
                different_at=version,
                difference=compare(agent.document, document, before=version, after=version),
                recorded_hash=recorded_hash,
                state_hash=new_hash,
            )


def _recorded_event(change: StateChange, version: int, types: Types) -> RecordedEvent:
    try:
        ops = decode_patch(change.patch)
    except UndecodableRecord:
        ops = []
    return RecordedEvent(
        agent_id=change.agent_id,
        version=version,
        kind=change.kind,
        session_id=change.session_id,
        request_id=change.request_id,
        node_id=change.node_id,
        created_at=_EPOCH + timedelta(milliseconds=change.created_at),
        ops=tuple(ops),
        description=describe(ops).description,
        types=types,
    )


def _stored_document(state: object, types: Types) -> Document:
    """A state in its stored form. Raises ``TypeError`` if the new code returned anything else."""
    if not isinstance(state, AgentState):
        raise TypeError(f"the function returned {type(state).__name__}, not AgentState or None")
    try:
        return document_of(state, types)
    except UnsupportedValue:  # the command line names no types
        return state.to_document()


def _shallow_document(state: AgentState) -> Document:
    """A state's fields as a document that shares their values with the state."""
    return {name: getattr(state, name) for name in FIELDS}
