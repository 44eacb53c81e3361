"""Reads of many agents at once, which scan each topic partition once, in order.

:func:`recover_many`, :func:`look_many` and :func:`recover_partition` recover states, from the
snapshots that :func:`read_chains` fetches. The other readers return only heads or life entries, for
which the index and the tail are enough. A *portion* is the agents of one partition whose snapshots
have arrived, so that they can be verified while more are fetched.

A *life entry* is what the index keeps of an agent's lifecycle since its last deletion, such as its
kind, status and labels. A *life note* changes it from outside of the chain, and needs no owner.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, islice, pairwise
from typing import NamedTuple

from confluent_kafka import Message
from msgspec import structs

from headwater.concurrency.clock import wall_ms
from headwater.diagnostics.tracing import span
from headwater.errors import (
    AgentNotFound,
    HeadwaterError,
    UndecodableRecord,
    Unprovable,
    UnsupportedFormat,
)
from headwater.kafka.consume.overlap import across_partitions
from headwater.kafka.consume.transaction_outcomes import raw_headers
from headwater.kafka.offsets import offset_of
from headwater.log.fold import (
    PATCHING,
    Admission,
    FoldedAgent,
    Head,
    admit,
    advance,
    genesis,
    is_in_parts,
    new_agent,
)
from headwater.log.large_patches import decode_large
from headwater.log.lifecycle.entry import (
    LIFE_HEADER,
    LifeEntry,
    after_note,
    after_record,
    decode_life_note,
    may_hide_wait,
)
from headwater.log.lost_races import Losers
from headwater.log.messages.inboxes import is_inbox
from headwater.log.records import parse
from headwater.log.snapshots.encoding import IndexEntry
from headwater.log.snapshots.full_and_incremental import snapshot_key
from headwater.log.snapshots.integrity import (
    VERIFICATION_ERRORS,
    check_time,
    pointers_after,
    verify_chain,
    verify_records,
)
from headwater.recovery.fallbacks import SourceUnanswered
from headwater.recovery.index import IndexPartition
from headwater.recovery.recover import Failed, HeadsOnly, Recovered, Recovery, RecoveryReads
from headwater.state.ids import is_built_in
from headwater.state.model import new_document

log = logging.getLogger("headwater.index")

# If at least this share of the records in a range is wanted, the client fetches far ahead.
_DENSE = 0.1
# If most wanted records are at most this far apart, a fetch of 256 kB is likely to bring several.
_NEAR_OFFSETS = 128
# The larger fetches are used only for more than this many close pairs of records.
_FEW = 16
_PORTION_BYTES = 1 << 20
_AT_ONCE = 32
"""If Kafka is distant, up to this many agents are read from all their partitions at once. They are
then all in memory together.
"""
_DAMAGE = (Unprovable, SourceUnanswered, *VERIFICATION_ERRORS)


class _IndexAndTails(NamedTuple):
    """A partition's index, and the events after the compactor's position."""

    partition_index: IndexPartition
    tails: dict[bytes, list[Message]]
    """The events, by agent."""
    end: int
    """The offset after the last event read."""


def agent_heads(recovery: Recovery, agent_ids: Iterable[str] | None = None) -> Iterator[IndexEntry]:
    """Yield the index entries of the existing agents among ``agent_ids`` (None: all), with their
    heads as of the end of the log.

    This goes partition by partition, and reads no states. It includes agents that only the tail
    has, and leaves out agents whose entries are undecodable.
    """
    for partition, wanted in recovery.by_partition(agent_ids):
        index, tails, _ = _read_index_and_tails(recovery, partition, wanted)
        for key, entry in _entries(index, tails, wanted):
            head = entry.head
            for message in tails.get(key, ()):
                head = next_head(head, message, recovery.skips)
            if head.exists:
                yield IndexEntry(head, entry.snapshot_hash, entry.snapshots)


def agent_lives(
    recovery: Recovery, partition: int, wanted: set[bytes] | None, *, missing_ok: bool = False
) -> Iterator[tuple[IndexEntry, LifeEntry]]:
    """Like :func:`agent_heads` for one partition, but yields each entry with the agent's life.

    With ``missing_ok``, it also yields ids without an agent, since those may have labels.
    """
    index, tails, _ = _read_index_and_tails(recovery, partition, wanted, lives=True)
    for key, entry in _entries(index, tails, wanted):
        head, life = _fold_life(recovery, entry.head, index.life(key), tails.get(key, ()))
        if head.exists or missing_ok:
            yield IndexEntry(head, entry.snapshot_hash, entry.snapshots), life


def lives_in_tail(
    recovery: Recovery, partition: int, position: int, end: int | None
) -> Iterator[tuple[IndexEntry, LifeEntry]]:
    """:func:`agent_lives` with ``missing_ok``, for the ids that have events from the compactor's
    ``position`` on. ``end`` is the end of the log from :meth:`Recovery.with_events_end`.
    """
    until = recovery.tail_end(partition, position, end)
    events, _, _ = recovery.read_tail(partition, None, position, until)
    tails = _by_key(events)
    keys = {key for key in tails if is_agent_key(key)}
    if not keys:
        return
    index = recovery.known_index(partition, keys, position, lives=True)
    if index is None:
        yield from agent_lives(recovery, partition, keys, missing_ok=True)
        return
    for key, entry in _entries(index, tails, keys):
        # This index may be newer than `position`, and then includes some of the events.
        later = (event for event in tails[key] if offset_of(event) >= index.next_offset)
        head, life = _fold_life(recovery, entry.head, index.life(key), later)
        yield IndexEntry(head, entry.snapshot_hash, entry.snapshots), life


def is_agent_key(key: bytes) -> bool:
    """Whether a key of ``events`` or ``index`` is the id of an agent."""
    return bool(key) and not key.startswith(b"!") and not is_inbox(key)


def read_life(recovery: Recovery, agent_id: str) -> LifeEntry:
    """One agent's life entry at the end of the log, including the life notes in the tail."""
    _, life, _ = read_life_until(recovery, agent_id)
    return life


def life_as_of(recovery: Recovery, recovered: Recovered) -> LifeEntry:
    """Like :func:`read_life`, but only at least as far as ``recovered`` was read. That saves the
    request for the end of the log.
    """
    key, partition = recovered.agent_id.encode(), recovered.partition
    index = recovery.index_of(partition, {key}, lives=True)
    until = max(recovered.next_offset, index.next_offset)
    try:
        tails, _ = _read_tails(recovery, partition, index, {key}, until)
    except Unprovable:  # events were deleted since
        return read_life(recovery, recovered.agent_id)
    head = (index.entry(key) or _no_entry(key)).head
    _, life = _fold_life(recovery, head, index.life(key), tails.get(key, ()))
    return life


def read_head_and_life(recovery: Recovery, agent_id: str) -> tuple[Head, LifeEntry]:
    """One agent's head, and its :func:`read_life`.

    Raises :class:`UndecodableRecord` if its index entry is damaged.
    """
    head, life, _ = read_life_until(recovery, agent_id)
    return head, life


def read_life_until(recovery: Recovery, agent_id: str) -> tuple[Head, LifeEntry, int]:
    """Like :func:`read_head_and_life`, but also returns the offset after the last event read, from
    which the caller can follow the life.
    """
    key, partition = agent_id.encode(), recovery.partition_of(agent_id)
    index, tails, end = _read_index_and_tails(recovery, partition, {key}, lives=True)
    indexed_head = (index.entry(key) or _no_entry(key)).head
    head, life = _fold_life(recovery, indexed_head, index.life(key), tails.get(key, ()))
    return head, life, end


def _fold_life(
    recovery: Recovery, head: Head, life: LifeEntry, tail: Iterable[Message]
) -> tuple[Head, LifeEntry]:
    for message in tail:
        head, life = next_life(recovery, head, life, message)
    return head, life


def _entries(
    index: IndexPartition, tails: Mapping[bytes, object], wanted: set[bytes] | None
) -> Iterator[tuple[bytes, IndexEntry]]:
    """Yield the key and entry of each wanted agent (None: of all, without inboxes), sorted by key.
    An agent that the index lacks gets an empty entry. One with an undecodable entry is left out.
    """
    keys = {*index.entries, *index.lives, *tails} if wanted is None else wanted
    for key in sorted(keys):
        if wanted is None and is_inbox(key):
            continue
        try:
            yield key, index.entry(key) or _no_entry(key)
        except UndecodableRecord as error:
            log.warning("agent not listed: %s", error)


def owned_heads(
    recovery: Recovery, agent_ids: Iterable[str], incarnation: bytes
) -> dict[str, Head]:
    """The heads of the agents that a process owns according to the log, even if its lease has
    expired.
    """
    heads = (entry.head for entry in agent_heads(recovery, agent_ids))
    return {head.agent_id: head for head in heads if head.owned and head.incarnation == incarnation}


def recover_many(
    recovery: Recovery, agent_ids: Iterable[str] | None = None
) -> Iterator[Recovered | Failed]:
    """Recover ``agent_ids`` (None: all that exist, except inboxes and Headwater's own agents).

    They are yielded partition by partition, in the order in which their snapshots arrive. Yields a
    :class:`Failed` for an agent that cannot be recovered, and continues.
    """
    names = None if agent_ids is None else list(agent_ids)
    asked_for = names is not None
    for portion in _read_portions(recovery, names):
        for result in _recover_portion(recovery, portion, asked_for=asked_for):
            # Inboxes are not agents, but one that is damaged has to be reported.
            is_hidden = is_inbox(result.agent_id) or is_built_in(result.agent_id)
            if asked_for or isinstance(result, Failed) or not is_hidden:
                yield result


def _read_portions(recovery: Recovery, agent_ids: Sequence[str] | None) -> Iterable[_Portion]:
    """Read the records of some agents (None: of all), in the order of their partitions."""
    is_few = agent_ids is not None and len(agent_ids) <= _AT_ONCE
    if is_few and recovery.is_distant:
        reads: list[Callable[[], list[_Portion]]] = [
            partial(list, _read_or_fail(recovery, partition, keys))
            for partition, keys in recovery.by_partition(agent_ids)
        ]
        return chain(*across_partitions(True, *reads))
    # No Python thread reads ahead: it would compete with the verification for the GIL, which costs
    # more than it saves. The threads of Kafka's client fetch without the GIL.
    partitions = _check_ahead(recovery, agent_ids)
    return _fetch_ahead(_read_or_fail(recovery, partition, keys) for partition, keys in partitions)


def look_many(
    recovery: Recovery, agent_ids: Iterable[str], *, may_be_stale: bool = False
) -> Iterator[Recovered | Failed]:
    """Like :func:`recover_many`, but also returns agents that do not exist.

    With ``may_be_stale``, tails come from the follower where it has them, and may lack the newest
    records; see :meth:`Recovery.recover_recent`.
    """
    for partition, keys in recovery.by_partition(agent_ids):
        assert keys is not None  # since `agent_ids` is not None
        if recovery.is_distant and not may_be_stale and len(keys) == 1:
            # A single recovery reads snapshots and tail at the same time, and a bulk read does not.
            (key,) = keys
            yield _recover_alone(recovery.recover_or_empty, key.decode())
            continue
        for portion in _read_or_fail(recovery, partition, keys, may_be_stale=may_be_stale):
            yield from _recover_portion(recovery, portion, asked_for=True, missing_ok=True)


def look_heads(recovery: HeadsOnly, partition: int, keys: set[bytes]) -> Iterator[Recovered]:
    """Like :func:`look_many` for one partition, but reads no snapshots. It leaves out agents whose
    entries are undecodable.
    """
    index, tails, end = _read_index_and_tails(recovery, partition, keys)
    for key, entry in _entries(index, tails, keys):
        agent, tail = FoldedAgent(entry.head, new_document()), tails.get(key, ())
        yield recovery.with_tail(RecoveryReads(), agent, partition, tail, end)


def _check_ahead(
    recovery: Recovery, agent_ids: Iterable[str] | None
) -> Iterator[tuple[int, set[bytes] | None]]:
    """Like :meth:`Recovery.by_partition`, but checks the position of the next partition while the
    caller reads the current one. The check is mostly waiting.
    """
    parts = list(recovery.by_partition(agent_ids))
    for part, (next_partition, _) in pairwise(parts):
        check = recovery.submit(recovery.check_position, next_partition)
        yield part
        check.exception()  # waits; after an error, the partition's own read checks again and raises
    yield from parts[-1:]


def _fetch_ahead(reads: Iterable[Iterator[_Portion]]) -> Iterator[_Portion]:
    """Yield the portions of all partitions in order.

    The first portion of a partition is read before the portions of the previous partition are
    yielded. So the client fetches the rest while the caller works.
    """
    previous: Iterable[_Portion] = ()
    for read in reads:
        try:
            first = list(islice(read, 1))
        except HeadwaterError:
            yield from previous
            raise
        yield from previous
        previous = chain(first, read)
    yield from previous


def recover_partition(
    recovery: Recovery, partition: int, wanted: set[bytes] | None
) -> Iterator[Recovered | Failed]:
    """Like :func:`recover_many` for one partition. ``wanted`` are keys, None for every agent."""
    for portion in _read_partition(recovery, partition, wanted):
        yield from _recover_portion(recovery, portion, asked_for=wanted is not None)


def recover_indexed(
    recovery: Recovery,
    partition: int,
    entries: Mapping[bytes, IndexEntry],
    position: int,
    known: Mapping[bytes, FoldedAgent],
) -> Iterator[Recovered | Failed]:
    """Recover agents as of their index entries, without tails. ``position`` is the compactor's,
    and ``known`` has earlier versions of some agents, as :func:`verify_records` takes them.

    An agent whose entry was replaced meanwhile may be recovered from the newer one. Only damage
    to one agent yields a :class:`Failed`. Other errors, such as an outage, are raised.
    """
    unread = set(entries)
    wanted = {
        key: structs.replace(entry, snapshots=pointers_after(entry, known.get(key)))
        for key, entry in entries.items()
    }

    def results() -> Iterator[Recovered | Failed]:
        with suppress(Unprovable):  # the oldest snapshots were deleted
            for agents in read_chains(recovery, partition, wanted):
                for agent in agents:
                    unread.remove(agent.key)
                    agent.entry, agent.known = entries[agent.key], known.get(agent.key)
                portion = _Portion(partition=partition, end=position, agents=agents)
                yield from _recover_portion(
                    recovery, portion, asked_for=True, missing_ok=True, until=position
                )
        for key in unread:
            yield _recover_alone(partial(recovery.recover_or_empty, until=position), key.decode())

    for result in results():
        if isinstance(result, Failed) and not isinstance(result.error, _DAMAGE):
            raise result.error
        yield result


@dataclass(slots=True, kw_only=True)
class ReadAgent:
    """What was read of one agent: its index entry, snapshots by offset, and tail."""

    key: bytes
    entry: IndexEntry | None
    error: HeadwaterError | None = None
    """Why its index entry or its partition cannot be read."""
    values: dict[int, bytes] = field(default_factory=dict)
    tail: Sequence[Message] = ()
    known: FoldedAgent | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class _Portion:
    """Some agents of a partition, whose events were read up to before offset ``end``."""

    partition: int
    end: int
    agents: list[ReadAgent]


def read_chains(
    recovery: Recovery, partition: int, entries: Mapping[bytes, IndexEntry]
) -> Iterator[list[ReadAgent]]:
    """Read the snapshots that index entries list. A portion is cut once it exceeds a megabyte.

    An agent is yielded as soon as its chain is complete. Agents with missing records, or without
    snapshots, come last. Taking the first portion starts the fetch, so that portion is usually
    empty; see :meth:`Reader.scan`.
    """
    incomplete = {key: ReadAgent(key=key, entry=entry) for key, entry in entries.items()}
    agent_at: dict[int, ReadAgent] = {}  # by the offset of each snapshot that has not arrived
    for key, entry in entries.items():
        for pointer in entry.snapshots:
            agent_at[pointer.offset] = incomplete[key]
    batches = _read_snapshots(recovery, partition, sorted(agent_at)) if agent_at else ()
    for batch in batches:
        portion: list[ReadAgent] = []
        size_bytes = 0
        for message in batch:
            offset = offset_of(message)
            agent = agent_at.pop(offset, None)
            if agent is None:
                continue
            agent.values[offset] = message.value() or b""
            if len(agent.values) == len(entries[agent.key].snapshots):
                portion.append(incomplete.pop(agent.key))
                size_bytes += sum(map(len, agent.values.values()))
                if size_bytes > _PORTION_BYTES:
                    yield portion
                    portion, size_bytes = [], 0
        yield portion
    if incomplete:
        yield list(incomplete.values())


def _read_snapshots(
    recovery: Recovery, partition: int, offsets: Sequence[int]
) -> Iterator[list[Message]]:
    """Read the snapshots at sorted offsets, with a fetch size that suits the gaps between them."""
    recovery.check_position(partition)
    range_length = offsets[-1] - offsets[0] + 1
    if len(offsets) >= _DENSE * range_length:
        pool = recovery.scans
    else:
        close = sum(1 for earlier, later in pairwise(offsets) if later - earlier <= _NEAR_OFFSETS)
        pool = recovery.near if close > max(_FEW, len(offsets) / 2) else recovery.points
    return pool.topic("snapshots").pick(partition, offsets)


def _read_or_fail(
    recovery: Recovery, partition: int, wanted: set[bytes] | None, *, may_be_stale: bool = False
) -> Iterator[_Portion]:
    """Like :func:`_read_partition`, but an error goes into a last portion, for each wanted agent
    that was not yielded yet. Without ``wanted`` those agents are unknown, so the error is raised.
    """
    remaining = None if wanted is None else set(wanted)
    try:
        for portion in _read_partition(recovery, partition, wanted, may_be_stale=may_be_stale):
            if remaining is not None:
                remaining.difference_update(agent.key for agent in portion.agents)
            yield portion
    except HeadwaterError as error:
        if remaining is None:
            raise
        failed = [ReadAgent(key=key, entry=None, error=error) for key in sorted(remaining)]
        yield _Portion(partition=partition, end=0, agents=failed)


def _read_partition(
    recovery: Recovery, partition: int, wanted: set[bytes] | None, *, may_be_stale: bool = False
) -> Iterator[_Portion]:
    """Read the entries, tails and snapshots of some agents (None: of all) in a partition."""
    index, tails, end = _read_index_and_tails(
        recovery, partition, wanted, may_be_stale=may_be_stale
    )
    keys = index.entries.keys() | tails.keys() if wanted is None else wanted
    without_snapshots: list[ReadAgent] = []
    with_snapshots: dict[bytes, IndexEntry] = {}
    for key in keys:
        try:
            entry = index.entry(key)
        except UndecodableRecord as error:
            without_snapshots.append(ReadAgent(key=key, entry=None, error=error))
            continue
        if entry is not None and entry.snapshots:
            with_snapshots[key] = entry
        else:
            without_snapshots.append(ReadAgent(key=key, entry=entry))
    portions = read_chains(recovery, partition, with_snapshots)
    # The fetch of snapshots begins before the first yield, which `_fetch_ahead` relies on.
    first = without_snapshots + next(portions, [])
    for agents in chain([first], portions):
        for agent in agents:
            agent.tail = tails.get(agent.key, ())
        yield _Portion(partition=partition, end=end, agents=agents)


def _recover_portion(
    recovery: Recovery,
    portion: _Portion,
    *,
    asked_for: bool,
    missing_ok: bool = False,
    until: int | None = None,
) -> Iterator[Recovered | Failed]:
    """Verify the snapshots and fold the tail of each agent in a portion.

    An agent that does not exist is returned if ``missing_ok``. Otherwise it fails if it was
    ``asked_for``, and is left out if not. ``until`` ends the tail of an agent that is read again.
    """
    for read in portion.agents:
        started = time.perf_counter()
        agent_id = read.key.decode(errors="replace")
        if read.error is not None:
            yield Failed(agent_id=agent_id, error=read.error)
            continue
        try:
            with span("recovery", agent_id=agent_id, bulk=True):
                agent, warning = _verify_snapshots(recovery, portion.partition, read, agent_id)
                losers = Losers()
                recovery.fold_tail(agent, read.tail, losers)
        except VERIFICATION_ERRORS:
            # A single recovery also tries a newer index entry, and the other layers.
            alone = _recover_alone(partial(recovery.recover_or_empty, until=until), agent_id)
            if isinstance(alone, Failed) or alone.head.exists or missing_ok:
                yield alone
            elif asked_for:
                yield not_found(agent_id)
            continue
        except HeadwaterError as error:
            yield Failed(agent_id=agent_id, error=error)
            continue
        if not (agent.head.exists or missing_ok):
            if asked_for:
                yield not_found(agent_id)
            continue
        values, tail = read.values.values(), read.tail
        yield Recovered(
            types=recovery.types,
            agent=agent,
            partition=portion.partition,
            next_offset=portion.end,
            records=len(values) + len(tail),
            size_bytes=sum(map(len, values)) + sum(len(event.value() or b"") for event in tail),
            snapshots=len(values),
            tail_records=len(tail),
            seconds=time.perf_counter() - started,
            warnings=(warning,) if warning else (),
            _losers=losers,
        )


def not_found(agent_id: str) -> Failed:
    """The result for an agent that does not exist."""
    missing = AgentNotFound(f"agent {agent_id!r} is not in the log, or was deleted")
    return Failed(agent_id=agent_id, error=missing)


def _verify_snapshots(
    recovery: Recovery, partition: int, read: ReadAgent, agent_id: str
) -> tuple[FoldedAgent, str | None]:
    """The agent at its indexed head, and a warning if its snapshots are old."""
    entry = read.entry
    if entry is None:
        return new_agent(agent_id), None
    if not entry.snapshots:
        return FoldedAgent(entry.head, new_document()), None
    # The fast path works on the raw records. If it fails for any reason, the general path reads
    # what is missing, and raises the error that counts.
    verified = None
    with suppress(LookupError, ValueError, *VERIFICATION_ERRORS):
        records = [read.values[pointer.offset] for pointer in pointers_after(entry, read.known)]
        verified = verify_records(records, entry, read.known)
    if verified is None:
        snapshots = recovery.snapshots(partition, values=read.values).read_chain(entry)
        verified = verify_chain(snapshots, entry), snapshots[-1].created_at
    agent, created_at = verified
    newest = entry.snapshots[-1]
    name = snapshot_key(agent_id, newest.from_version, newest.to_version)
    return agent, check_time(name, created_at, wall_ms())


def _recover_alone(recover: Callable[[str], Recovered], agent_id: str) -> Recovered | Failed:
    try:
        return recover(agent_id)
    except HeadwaterError as error:
        return Failed(agent_id=agent_id, error=error)


def _no_entry(key: bytes) -> IndexEntry:
    """The entry of an agent before its first record."""
    head = genesis(key.decode(errors="replace"))
    return IndexEntry(head, head.hash, ())


def next_head(head: Head, message: Message, skips: Collection[bytes]) -> Head:
    """The head after an event; the same one unless it is admitted."""
    try:
        change = parse(message.key(), message.value(), skips)
    except UndecodableRecord, UnsupportedFormat:
        return head
    return advance(head, change) if admit(head, change) is Admission.ADMITTED else head


def next_life(
    recovery: Recovery, head: Head, life: LifeEntry, message: Message
) -> tuple[Head, LifeEntry]:
    """The head and the life entry after an event; see :func:`next_head`."""
    try:
        change = parse(message.key(), message.value(), recovery.skips)
    except UndecodableRecord, UnsupportedFormat:
        return head, life
    if change.kind == "BARRIER":  # never admitted, but its header may carry a life note
        with suppress(UndecodableRecord, SystemError):  # the name of a header is not UTF-8
            if note := dict(raw_headers(message) or ()).get(LIFE_HEADER):
                life = after_note(life, decode_life_note(note), head, change.incarnation)
    if admit(head, change) is not Admission.ADMITTED:
        return head, life
    new_head = advance(head, change)
    patch = change.patch if change.kind in PATCHING else b""
    if not is_in_parts(patch):
        return new_head, after_record(life, new_head, change, patch)
    # Like the compactor, this reads the summary of a large patch, and not its parts.
    large = decode_large(patch, offset_of(message))
    summary = b"" if large is None else large.summary
    life = after_record(life, new_head, change, summary)
    is_wait_unknown = head.owned and may_hide_wait(summary)
    return new_head, structs.replace(life, waits_for=None) if is_wait_unknown else life


def _read_index_and_tails(
    recovery: Recovery,
    partition: int,
    wanted: set[bytes] | None,
    *,
    lives: bool = False,
    may_be_stale: bool = False,
) -> _IndexAndTails:
    """Read the index entries and tails of some agents (None: of all) in a partition.

    ``lives`` adds their life entries. ``may_be_stale`` is as in :func:`look_many`.
    """
    read_index = partial(recovery.index_of, partition, wanted, lives=lives)
    if may_be_stale:
        index, log_end = read_index(), None
    else:
        index, log_end = recovery.with_events_end(partition, read_index)
    try:
        if may_be_stale and wanted:
            recent = recovery.recent_tail(partition, wanted, index.next_offset)
            if recent is not None:
                events, end = recent
                return _IndexAndTails(index, _by_key(events), end)
        until = recovery.tail_end(partition, index.next_offset, log_end)
        tails, end = _read_tails(recovery, partition, index, wanted, until)
    except Unprovable:  # events were deleted since, see Recovery.from_index
        newer = recovery.current_index(partition)
        if newer.next_offset <= index.next_offset:
            raise
        tails, end = _read_tails(recovery, partition, newer, wanted)
        return _IndexAndTails(newer, tails, end)
    return _IndexAndTails(index, tails, end)


def _read_tails(
    recovery: Recovery,
    partition: int,
    index: IndexPartition,
    wanted: set[bytes] | None,
    until: int | None = None,
) -> tuple[dict[bytes, list[Message]], int]:
    """The events after the compactor's position by key, and the offset after the last one."""
    messages, end, _ = recovery.read_tail(partition, wanted, index.next_offset, until)
    return _by_key(messages), end


def _by_key(messages: Iterable[Message]) -> dict[bytes, list[Message]]:
    by_key: dict[bytes, list[Message]] = {}
    for message in messages:
        if (key := message.key()) is not None:
            by_key.setdefault(key, []).append(message)
    return by_key
