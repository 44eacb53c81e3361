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
from typing import NamedTuple

import msgspec

from headwater.config import Config
from headwater.errors import Conflict, UndecodableRecord, Unprovable, UnsupportedFormat
from headwater.log.chain import NO_RECORD
from headwater.log.checkpoints import is_held_key
from headwater.log.fold import PATCHING, Admission, Head, admit, advance, genesis
from headwater.log.snapshots.encoding import IndexEntry, Pointer, Snapshot
from headwater.log.snapshots.full_and_incremental import INCREMENTAL, decode_entry, encode_entry
from headwater.log.snapshots.integrity import VERIFICATION_ERRORS, extend_agent, start_agent
from headwater.recovery import Recovery
from headwater.recovery.fallbacks import Events, read_events, read_snapshots
from headwater.recovery.index import read_entry

from ..store import Committed, KafkaStore, take_over_and_write
from .recent import RecentIndex


class _VerifiedChain(NamedTuple):
    """A chain of snapshots, the head at its end, and the offset of the first event after it."""

    head: Head
    pointers: tuple[Pointer, ...]
    events_offset: int


@dataclass(frozen=True, slots=True, kw_only=True)
class UnreadableEntry:
    """An undecodable index entry: its partition, its bytes, the problem, and the replacement."""

    partition: int
    value: bytes
    problem: str
    replacement: IndexEntry


def find_unreadable_entry(config: Config, partitions: int, agent_id: str) -> UnreadableEntry | None:
    """The agent's index entry if it is undecodable, else None.

    Raises :class:`Unprovable` if snapshots and events are not enough to verify a replacement.
    """
    recovery = Recovery(config, partitions)
    try:
        key = agent_id.encode()
        partition = recovery.partition_of(agent_id)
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
    key = entry.head.agent_id.encode()
    replacement = encode_entry(entry)

    def write(store: KafkaStore, committed: Committed) -> None:
        stored = RecentIndex(committed.records, committed.older).get(b"", key)
        # The replacement is stored already if an earlier attempt was committed after all.
        if stored not in (unreadable.value, replacement):
            raise Conflict(f"the index entry of agent {entry.head.agent_id!r} was replaced already")
        store.put_index(key, replacement)

    take_over_and_write(config, unreadable.partition, write)


def entry_at(
    agent_id: str, position: int, snapshots: Mapping[int, Snapshot], events: Events
) -> IndexEntry:
    """Derive the agent's index entry as of the compactor's ``position`` in events.

    ``snapshots`` are all of the agent's snapshots, by offset. Raises :class:`Unprovable` if records
    of the agent are or may be missing.
    """
    head, pointers, start = _newest_chain(agent_id, snapshots)
    snapshot_hash = head.hash
    prev = None
    # `head` stops at `position`. `latest` continues, as later records can show that none is lost.
    latest = head
    is_complete = events.first <= start
    for event in events.own:
        change = event.change
        if event.offset < start or admit(latest, change) is not Admission.ADMITTED:
            continue
        latest = advance(latest, change)
        # Records other than claims extend the one before them, so none is missing in between.
        is_complete |= change.kind != "CLAIM"
        if event.offset >= position:
            continue
        if change.kind in PATCHING:
            raise Unprovable(f"agent {agent_id!r}: no snapshot holds version {latest.version}")
        prev = head.hash if change.kind == "CLAIM" else None
        head = latest
        if change.kind == "DELETE":
            pointers = ()
            snapshot_hash = head.hash
    if not is_complete:
        raise Unprovable(
            f"agent {agent_id!r}: events after its last snapshot were deleted, and one of "
            "them may have been a claim"
        )
    # The head is still that of a snapshot, and the agent has an owner.
    if head.record == NO_RECORD and head.nonce is not None:
        head = _with_owner(head, events)
    return IndexEntry(head, snapshot_hash, pointers, prev=prev)


def _newest_chain(agent_id: str, snapshots: Mapping[int, Snapshot]) -> _VerifiedChain:
    """The chain of valid snapshots that leads to the newest version."""
    best = _VerifiedChain(genesis(agent_id), pointers=(), events_offset=0)
    by_version = sorted(snapshots, key=lambda offset: snapshots[offset].to_version)
    newest_version = max((snapshot.to_version for snapshot in snapshots.values()), default=0)
    increments = {}
    for offset in by_version:  # of two increments from the same head, the longer one stays
        snapshot = snapshots[offset]
        if snapshot.kind == INCREMENTAL:
            increments[snapshot.from_version, snapshot.from_hash] = offset
    for offset in reversed(by_version):
        if best.head.version == newest_version:
            break
        base = snapshots[offset]
        # A held snapshot is a checkpoint's own copy of a state, and begins no chain.
        if base.kind == INCREMENTAL or is_held_key(base.snapshot_id.encode()):
            continue
        with suppress(*VERIFICATION_ERRORS):  # an older chain may lead to the same version
            chain = _chain_from(offset, snapshots, increments)
            if chain.head.version > best.head.version:
                best = chain
    return best


def _chain_from(
    base_offset: int, snapshots: Mapping[int, Snapshot], increments: Mapping[tuple[int, bytes], int]
) -> _VerifiedChain:
    """Verify the chain that begins with the full snapshot at ``base_offset``.

    ``increments`` has the offsets of increments, by the version and hash that they extend. Raises
    one of ``VERIFICATION_ERRORS``.
    """
    agent = start_agent(snapshots[base_offset])
    offsets = [base_offset]
    while (offset := increments.get((agent.head.version, agent.head.hash))) is not None:
        extend_agent(agent, snapshots[offset])
        offsets.append(offset)
    pointers = tuple(_pointer_to(snapshots[offset], offset) for offset in offsets)
    return _VerifiedChain(agent.head, pointers, snapshots[offsets[-1]].events_offset)


def _pointer_to(snapshot: Snapshot, offset: int) -> Pointer:
    return Pointer(offset, snapshot.from_version, snapshot.to_version, len(snapshot.payload))


def _with_owner(head: Head, events: Events) -> Head:
    """Add the owner's node, incarnation and lease to a head. Snapshots lack them, so they are taken
    from one of the owner's records.
    """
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
