"""Replaces an undecodable index entry by one made from the agent's snapshots and events.

Without its head the agent cannot be recovered, and the compactor parks the partition at its next
event.

The compactor continues within seconds of the repair. The repair is refused if events after the last
snapshot were deleted, because they may have included a claim.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass

import msgspec

from headwater.config import Config
from headwater.errors import Conflict, UndecodableRecord, Unprovable, UnsupportedFormat
from headwater.log.chain import NO_RECORD
from headwater.log.checkpoints import is_held_key
from headwater.log.fold import PATCHING, Admission, Head, admit, advance, genesis
from headwater.log.snapshots.encoding import IndexEntry, Pointer, Snapshot
from headwater.log.snapshots.full_and_incremental import INCREMENTAL, decode_entry, encode_entry
from headwater.log.snapshots.integrity import PROOF_ERRORS, extend_agent, start_agent
from headwater.recovery import Recovery
from headwater.recovery.fallbacks import Events, read_events, read_snapshots
from headwater.recovery.index import read_entry

from ..store import Committed, KafkaStore, take_over_and_write
from .recent import RecentIndex

_Proved = tuple[Head, tuple[Pointer, ...], int]
"""The head at the end of a chain of snapshots, the chain, and the offset of the next event."""


@dataclass(frozen=True, slots=True, kw_only=True)
class UnreadableEntry:
    """An undecodable index entry: its partition, its bytes, the problem, and the replacement."""

    partition: int
    value: bytes
    problem: str
    replacement: IndexEntry


def find_unreadable_entry(config: Config, partitions: int, agent_id: str) -> UnreadableEntry | None:
    """The agent's index entry if it is undecodable, else None.

    Raises :class:`Unprovable` if snapshots and events do not prove a replacement.
    """
    recovery = Recovery(config, partitions)
    try:
        key, partition = agent_id.encode(), recovery.partition_of(agent_id)
        index = read_entry(recovery.scans, partition, key, recovery.skips)
        value = index.entries.get(key)
        if value is None:
            return None
        try:
            decode_entry(value)
        except (UnsupportedFormat, UndecodableRecord) as error:
            return UnreadableEntry(
                partition=partition,
                value=value,
                problem=str(error),
                replacement=entry_at(
                    agent_id,
                    index.next_offset,
                    read_snapshots(recovery, partition, agent_id, []),
                    read_events(recovery, partition, agent_id),
                ),
            )
        return None
    finally:
        recovery.close()


def replace_entry(config: Config, unreadable: UnreadableEntry) -> None:
    """Write the replacement. This fences the partition's compactor, which then takes the partition
    over again and reads it. Raises :class:`Conflict` if the entry has changed meanwhile.
    """
    entry = unreadable.replacement
    key, replacement = entry.head.agent_id.encode(), encode_entry(entry)

    def write(store: KafkaStore, committed: Committed) -> None:
        if RecentIndex(committed.records, committed.older).get(b"", key) not in (
            unreadable.value,
            replacement,
        ):
            raise Conflict(f"the index entry of agent {entry.head.agent_id!r} was replaced already")
        store.put_index(key, replacement)

    take_over_and_write(config, unreadable.partition, write)


def entry_at(
    agent_id: str, position: int, snapshots: Mapping[int, Snapshot], events: Events
) -> IndexEntry:
    """The agent's index entry at offset ``position`` of events, the compactor's.

    ``snapshots`` are all that exist, by offset. Raises :class:`Unprovable` if records of the agent
    are or may be missing.
    """
    head, pointers, start = _newest_chain(agent_id, snapshots)
    reached, prev, following = head.hash, None, head
    complete = events.first <= start
    for event in events.own:
        change = event.change
        if event.offset < start or admit(following, change) is not Admission.ADMITTED:
            continue
        following = advance(following, change)
        # Records other than claims extend the one before them, so none is missing in between.
        complete |= change.kind != "CLAIM"
        if event.offset >= position:
            continue
        if change.kind in PATCHING:
            raise Unprovable(f"agent {agent_id!r}: no snapshot holds version {following.version}")
        prev = head.hash if change.kind == "CLAIM" else None
        head = following
        if change.kind == "DELETE":
            pointers, reached = (), head.hash
    if not complete:
        raise Unprovable(
            f"agent {agent_id!r}: events after its last snapshot were deleted, and one of "
            "them may have been a claim"
        )
    if head.record == NO_RECORD and head.nonce is not None:
        head = _with_owner(head, events)
    return IndexEntry(head, reached, pointers, prev=prev)


def _newest_chain(agent_id: str, snapshots: Mapping[int, Snapshot]) -> _Proved:
    """The chain of snapshots that leads to the newest version."""
    ordered = sorted(snapshots.items(), key=lambda item: item[1].to_version)
    steps = {(s.from_version, s.from_hash): (o, s) for o, s in ordered if s.kind == INCREMENTAL}
    best: _Proved = genesis(agent_id), (), 0
    for offset, base in reversed(ordered):
        if best[0].version == ordered[-1][1].to_version:
            break
        if base.kind != INCREMENTAL and not is_held_key(base.snapshot_id.encode()):
            with suppress(*PROOF_ERRORS):  # an older chain may lead to the same version
                best = max(best, _climb(offset, base, steps), key=lambda proved: proved[0].version)
    return best


def _climb(
    offset: int, base: Snapshot, steps: Mapping[tuple[int, bytes], tuple[int, Snapshot]]
) -> _Proved:
    """The chain that begins with ``base``. Raises one of ``PROOF_ERRORS``."""
    agent, chain = start_agent(base), [(offset, base)]
    while (step := steps.get((agent.head.version, agent.head.hash))) is not None:
        extend_agent(agent, step[1])
        chain.append(step)
    pointers = [Pointer(at, s.from_version, s.to_version, len(s.payload)) for at, s in chain]
    return agent.head, tuple(pointers), chain[-1][1].events_offset


def _with_owner(head: Head, events: Events) -> Head:
    """Add the owner, whose records have its node, incarnation and lease; snapshots do not."""
    for event in events.own:
        change = event.change
        if (change.epoch, change.nonce) == (head.epoch, head.nonce):
            return msgspec.structs.replace(
                head,
                node_id=change.node_id,
                incarnation=change.incarnation,
                lease_ms=change.lease_ms,
            )
    raise Unprovable(f"agent {head.agent_id!r}: the events that identify its owner were deleted")
