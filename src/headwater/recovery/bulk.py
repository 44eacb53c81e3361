"""Recovers many agents at once: reads each topic partition once, in order."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, islice, pairwise

from confluent_kafka import Message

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
    new_agent,
)
from headwater.log.lifecycle.entry import (
    LIFE_HEADER,
    LifeEntry,
    after_note,
    after_record,
    decode_life_note,
)
from headwater.log.messages.inboxes import is_inbox
from headwater.log.races import Losers
from headwater.log.records import parse
from headwater.log.snapshots.encoding import IndexEntry
from headwater.log.snapshots.full_and_incremental import snapshot_key
from headwater.log.snapshots.integrity import PROOF_ERRORS, check_time, prove_chain, prove_records
from headwater.recovery.index import IndexPartition
from headwater.recovery.recover import Failed, Recovered, Recovery
from headwater.state.ids import is_built_in
from headwater.state.model import new_document

log = logging.getLogger("headwater.index")

# From this share of wanted records on, the client fetches far ahead.
_DENSE = 0.1
# Up to this distance between most of them, a fetch of 256 kB is likely to bring several.
_NEAR_OFFSETS, _FEW = 128, 16
_PORTION_BYTES = 1 << 20
_AT_ONCE = 32
"""So many agents are read from all of their distant partitions at once, and so held in memory."""


def agent_heads(recovery: Recovery, agent_ids: Iterable[str] | None = None) -> Iterator[IndexEntry]:
    """The index entries of ``agent_ids`` (None: of every agent) that exist, with their heads as of
    the end of the log. Leaves out agents whose entries are undecodable.

    Goes partition by partition, includes agents that only the tail has, and reads no states.
    """
    for partition, wanted in recovery.by_partition(agent_ids):
        index, tails, _ = _indexed(recovery, partition, wanted)
        for key, entry in _listed(index, tails, wanted):
            head = entry.head
            for message in tails.get(key, ()):
                head = next_head(head, message, recovery.skips)
            if head.exists:
                yield IndexEntry(head, entry.snapshot_hash, entry.snapshots)


def agent_lives(
    recovery: Recovery, partition: int, wanted: set[bytes] | None, *, missing_ok: bool = False
) -> Iterator[tuple[IndexEntry, LifeEntry]]:
    """Like :func:`agent_heads` for one partition, with lives by :func:`next_life`. With
    ``missing_ok`` also for ids without an agent, which may have labels.
    """
    index, tails, _ = _indexed(recovery, partition, wanted, lives=True)
    for key, entry in _listed(index, tails, wanted):
        head, life = _folded(recovery, entry.head, index.life(key), tails.get(key, ()))
        if head.exists or missing_ok:
            yield IndexEntry(head, entry.snapshot_hash, entry.snapshots), life


def lives_in_tail(
    recovery: Recovery, partition: int, position: int, end: int | None
) -> Iterator[tuple[IndexEntry, LifeEntry]]:
    """:func:`agent_lives` for the ids that have events from the compactor's ``position`` on."""
    until = recovery.tail_end(partition, position, end)
    tails = _by_key(recovery.read_tail(partition, None, position, until)[0])
    if not (keys := {key for key in tails if key and not (key.startswith(b"!") or is_inbox(key))}):
        return
    if (index := recovery.known_index(partition, keys, position, lives=True)) is None:
        yield from agent_lives(recovery, partition, keys, missing_ok=True)
        return
    for key, entry in _listed(index, tails, keys):
        later = (each for each in tails[key] if offset_of(each) >= index.next_offset)
        head, life = _folded(recovery, entry.head, index.life(key), later)
        yield IndexEntry(head, entry.snapshot_hash, entry.snapshots), life


def noted_life(recovery: Recovery, agent_id: str) -> LifeEntry:
    """One agent's life with its notes, at the end of the log."""
    return noted_agent(recovery, agent_id)[1]


def life_as_of(recovery: Recovery, found: Recovered) -> LifeEntry:
    """:func:`noted_life`, at least as far as an agent was read. Does not ask for the log's end."""
    key, partition = found.agent_id.encode(), found.partition
    index = recovery.index_of(partition, {key}, lives=True)
    try:
        tails, _ = _tails(
            recovery, partition, index, {key}, max(found.next_offset, index.next_offset)
        )
    except Unprovable:  # events were deleted since
        return noted_life(recovery, found.agent_id)
    head = (index.entry(key) or _no_entry(key)).head
    return _folded(recovery, head, index.life(key), tails.get(key, ()))[1]


def noted_agent(recovery: Recovery, agent_id: str) -> tuple[Head, LifeEntry]:
    """:func:`noted_life`, with the head. Raises :class:`UndecodableRecord` for its index entry."""
    return noted_until(recovery, agent_id)[:2]


def noted_until(recovery: Recovery, agent_id: str) -> tuple[Head, LifeEntry, int]:
    """:func:`noted_agent`, with the offset after the records that it has read."""
    key = agent_id.encode()
    index, tails, end = _indexed(recovery, recovery.partition_of(agent_id), {key}, lives=True)
    head = (index.entry(key) or _no_entry(key)).head
    return *_folded(recovery, head, index.life(key), tails.get(key, ())), end


def _folded(
    recovery: Recovery, head: Head, life: LifeEntry, tail: Iterable[Message]
) -> tuple[Head, LifeEntry]:
    for message in tail:
        head, life = next_life(recovery, head, life, message)
    return head, life


def _listed(
    index: IndexPartition, tails: Mapping[bytes, object], wanted: set[bytes] | None
) -> Iterator[tuple[bytes, IndexEntry]]:
    for key in sorted({*index.entries, *index.lives, *tails} if wanted is None else wanted):
        if wanted is None and is_inbox(key):
            continue
        try:
            yield key, index.entry(key) or _no_entry(key)
        except UndecodableRecord as error:
            log.warning("agent not listed: %s", error)


def owned_heads(
    recovery: Recovery, agent_ids: Iterable[str], incarnation: bytes
) -> dict[str, Head]:
    """The heads of those agents that a process owns by the log, even if its lease has expired."""
    heads = (entry.head for entry in agent_heads(recovery, agent_ids))
    return {h.agent_id: h for h in heads if h.owned and h.incarnation == incarnation}


def agent_ids(recovery: Recovery) -> Iterator[str]:
    """The id of every existing agent, partition by partition."""
    return (entry.head.agent_id for entry in agent_heads(recovery))


def recover_many(
    recovery: Recovery, agent_ids: Iterable[str] | None = None
) -> Iterator[Recovered | Failed]:
    """Recover ``agent_ids`` (None: all that exist), in the order in which the log has them.

    Yields a :class:`Failed` for an agent that cannot be recovered, and continues.
    """
    # A thread that reads ahead would share Python's lock with the proof, which costs more than it
    # saves. Kafka's client has threads without that lock.
    names = None if agent_ids is None else list(agent_ids)
    portions: Iterable[_Portion]
    if names is not None and len(names) <= _AT_ONCE and recovery.is_distant:
        reads = (_isolated(recovery, *part) for part in recovery.by_partition(names))
        portions = chain(*across_partitions(True, *(partial(list, each) for each in reads)))
    else:
        portions = _begun_early(_isolated(recovery, *p) for p in _checked_early(recovery, names))
    for portion in portions:
        for found in _recover(recovery, portion, asked_for=agent_ids is not None):
            # Inboxes are not agents, but one that is damaged has to be reported.
            is_hidden = is_inbox(found.agent_id) or is_built_in(found.agent_id)
            if agent_ids is not None or isinstance(found, Failed) or not is_hidden:
                yield found


def look_many(
    recovery: Recovery, agent_ids: Iterable[str], *, glancing: bool = False
) -> Iterator[Recovered | Failed]:
    """Like :func:`recover_many`, but agents that do not exist are returned, too. ``glancing``
    takes tails from the follower where it has them, see :meth:`Recovery.recover_recent`.
    """
    for part in recovery.by_partition(agent_ids):
        if recovery.is_distant and not glancing and len(keys := part[1] or ()) == 1:
            # That reads its snapshots beside its tail.
            yield _recover_alone(recovery.recover_or_empty, min(keys).decode())
            continue
        for portion in _isolated(recovery, *part, glancing=glancing):
            yield from _recover(recovery, portion, asked_for=True, missing_ok=True)


def _checked_early(
    recovery: Recovery, agent_ids: Iterable[str] | None
) -> Iterator[tuple[int, set[bytes] | None]]:
    """:meth:`Recovery.by_partition`. While one is read, the position of the next is checked, which
    is mostly waiting. If that fails, its own read checks again, and raises.
    """
    parts = list(recovery.by_partition(agent_ids))
    for part, (following, _) in pairwise(parts):
        check = recovery.submit(recovery.check_position, following)
        yield part
        check.exception()
    yield from parts[-1:]


def _begun_early(reads: Iterable[Iterator[_Portion]]) -> Iterator[_Portion]:
    """All portions in order. Of each partition the first is taken before those of the one ahead of
    it are used, so that the client fetches the rest meanwhile.
    """
    before: Iterable[_Portion] = ()
    for read in reads:
        try:
            first = list(islice(read, 1))
        except HeadwaterError:
            yield from before
            raise
        yield from before
        before = chain(first, read)
    yield from before


def recover_partition(
    recovery: Recovery, partition: int, wanted: set[bytes] | None
) -> Iterator[Recovered | Failed]:
    """Like :func:`recover_many` for one partition. ``wanted`` are keys, None for every agent."""
    for portion in _read_partition(recovery, partition, wanted):
        yield from _recover(recovery, portion, asked_for=wanted is not None)


@dataclass(slots=True, kw_only=True)
class ReadAgent:
    """What was read of one agent: its index entry, snapshots by offset, and tail."""

    key: bytes
    entry: IndexEntry | None
    error: HeadwaterError | None = None
    """Why its index entry or its partition cannot be read."""
    values: dict[int, bytes] = field(default_factory=dict)
    tail: Sequence[Message] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class _Portion:
    """Some agents of a partition, of whose events all before ``end`` were read."""

    partition: int
    end: int
    agents: list[ReadAgent]


def read_chains(
    recovery: Recovery, partition: int, entries: Mapping[bytes, IndexEntry]
) -> Iterator[list[ReadAgent]]:
    """The snapshots that index entries list, in portions of up to about a megabyte.

    Yields agents as soon as their chains are complete, and at the end those with missing records.
    The first portion is empty, see :meth:`Reader.scan`.
    """
    left = {key: ReadAgent(key=key, entry=entry) for key, entry in entries.items()}
    owners = {p.offset: left[key] for key, entry in entries.items() for p in entry.snapshots}
    for batch in _read(recovery, partition, sorted(owners)) if owners else ():
        portion: list[ReadAgent] = []
        size = 0
        for message in batch:
            offset = offset_of(message)
            agent = owners.pop(offset, None)
            if agent is None:
                continue
            agent.values[offset] = message.value() or b""
            if len(agent.values) == len(entries[agent.key].snapshots):
                portion.append(left.pop(agent.key))
                size += sum(map(len, agent.values.values()))
                if size > _PORTION_BYTES:
                    yield portion
                    portion, size = [], 0
        yield portion
    if left:
        yield list(left.values())


def _read(recovery: Recovery, partition: int, offsets: Sequence[int]) -> Iterator[list[Message]]:
    """The snapshots at sorted offsets, by fetches whose size suits their distances."""
    recovery.check_position(partition)
    if len(offsets) >= _DENSE * (offsets[-1] - offsets[0] + 1):
        pool = recovery.scans
    else:
        near = sum(b - a <= _NEAR_OFFSETS for a, b in pairwise(offsets))
        pool = recovery.near if near > max(_FEW, len(offsets) / 2) else recovery.points
    return pool.topic("snapshots").pick(partition, offsets)


def _isolated(
    recovery: Recovery, partition: int, wanted: set[bytes] | None, *, glancing: bool = False
) -> Iterator[_Portion]:
    """Like :func:`_read_partition`, but if the partition cannot be read, the agents that are still
    wanted have the error.
    """
    left = None if wanted is None else set(wanted)
    try:
        for portion in _read_partition(recovery, partition, wanted, glancing=glancing):
            if left is not None:
                left.difference_update(agent.key for agent in portion.agents)
            yield portion
    except HeadwaterError as error:
        if left is None:
            raise
        failed = [ReadAgent(key=key, entry=None, error=error) for key in sorted(left)]
        yield _Portion(partition=partition, end=0, agents=failed)


def _read_partition(
    recovery: Recovery, partition: int, wanted: set[bytes] | None, *, glancing: bool = False
) -> Iterator[_Portion]:
    index, tails, end = _indexed(recovery, partition, wanted, glancing=glancing)
    alone: list[ReadAgent] = []
    chained: dict[bytes, IndexEntry] = {}
    for key in (index.entries.keys() | tails.keys()) if wanted is None else wanted:
        try:
            entry = index.entry(key)
        except UndecodableRecord as error:
            alone.append(ReadAgent(key=key, entry=None, error=error))
            continue
        if entry is not None and entry.snapshots:
            chained[key] = entry
        else:
            alone.append(ReadAgent(key=key, entry=entry))
    chains = read_chains(recovery, partition, chained)
    for agents in chain([alone + next(chains, [])], chains):
        for agent in agents:
            agent.tail = tails.get(agent.key, ())
        yield _Portion(partition=partition, end=end, agents=agents)


def _recover(
    recovery: Recovery, portion: _Portion, *, asked_for: bool, missing_ok: bool = False
) -> Iterator[Recovered | Failed]:
    """Prove the agents of a portion; agents that do not exist fail only if they were asked for."""
    for found in portion.agents:
        started = time.perf_counter()
        agent_id = found.key.decode(errors="replace")
        if found.error is not None:
            yield Failed(agent_id=agent_id, error=found.error)
            continue
        try:
            with span("recovery", agent_id=agent_id, bulk=True):
                agent, warning = _prove(recovery, portion.partition, found, agent_id)
                recovery.fold_tail(agent, found.tail, losers := Losers())
        except PROOF_ERRORS:
            # Alone it is recovered from a newer index entry, or from another layer.
            yield _recover_alone(recovery.recover, agent_id)
            continue
        except HeadwaterError as error:
            yield Failed(agent_id=agent_id, error=error)
            continue
        if not (agent.head.exists or missing_ok):
            if asked_for:
                yield not_found(agent_id)
            continue
        values, tail = found.values.values(), found.tail
        yield Recovered(
            types=recovery.types,
            agent=agent,
            partition=portion.partition,
            next_offset=portion.end,
            records=len(values) + len(tail),
            size_bytes=sum(map(len, values)) + sum(len(m.value() or b"") for m in tail),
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


def _prove(
    recovery: Recovery, partition: int, found: ReadAgent, agent_id: str
) -> tuple[FoldedAgent, str | None]:
    """The agent at its indexed head, and a warning if its snapshots are old."""
    entry = found.entry
    if entry is None:
        return new_agent(agent_id), None
    if not entry.snapshots:
        return FoldedAgent(entry.head, new_document()), None
    values, newest, proved = found.values, entry.snapshots[-1], None
    with suppress(LookupError, ValueError, *PROOF_ERRORS):
        proved = prove_records([values[pointer.offset] for pointer in entry.snapshots], entry)
    if proved is None:
        snapshots = recovery.snapshots(partition, values=values).read_chain(entry)
        proved = prove_chain(snapshots, entry), snapshots[-1].created_at
    agent, created_at = proved
    name = snapshot_key(agent_id, newest.from_version, newest.to_version)
    return agent, check_time(name, created_at, wall_ms())


def _recover_alone(recover: Callable[[str], Recovered], agent_id: str) -> Recovered | Failed:
    try:
        return recover(agent_id)
    except HeadwaterError as error:
        return Failed(agent_id=agent_id, error=error)


def _no_entry(key: bytes) -> IndexEntry:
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
    """:func:`next_head`, and the life after the event."""
    try:
        change = parse(message.key(), message.value(), recovery.skips)
    except UndecodableRecord, UnsupportedFormat:
        return head, life
    if change.kind == "BARRIER":
        with suppress(UndecodableRecord, SystemError):  # the name of a header is not UTF-8
            if note := dict(raw_headers(message) or ()).get(LIFE_HEADER):
                life = after_note(life, decode_life_note(note), head, change.incarnation)
    if admit(head, change) is not Admission.ADMITTED:
        return head, life
    patch, after = b"", advance(head, change)
    if change.kind in PATCHING:
        with suppress(Unprovable):  # one damaged agent must not end a listing
            patch = recovery.joined(head, change, offset_of(message)).patch
    return after, after_record(life, after, change, patch)


def _indexed(
    recovery: Recovery,
    partition: int,
    wanted: set[bytes] | None,
    *,
    lives: bool = False,
    glancing: bool = False,
) -> tuple[IndexPartition, dict[bytes, list[Message]], int]:
    """A partition's index, the events after it by key, and the offset after the last one."""
    read = partial(recovery.index_of, partition, wanted, lives=lives)
    index, end = (read(), None) if glancing else recovery.with_events_end(partition, read)
    try:
        if (
            glancing
            and wanted
            and (got := recovery.recent_tail(partition, wanted, index.next_offset))
        ):
            return index, _by_key(got[0]), got[1]
        until = recovery.tail_end(partition, index.next_offset, end)
        return index, *_tails(recovery, partition, index, wanted, until)
    except Unprovable:  # events were deleted since, see Recovery.from_index
        newer = recovery.current_index(partition)
        if newer.next_offset <= index.next_offset:
            raise
        return newer, *_tails(recovery, partition, newer, wanted)


def _tails(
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
    found: dict[bytes, list[Message]] = {}
    for message in messages:
        if (key := message.key()) is not None:
            found.setdefault(key, []).append(message)
    return found
