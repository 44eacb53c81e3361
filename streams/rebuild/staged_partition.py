"""Turns a scratch store into the records for Kafka, and verifies each state from exactly these."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from itertools import islice

from msgspec.structs import replace

from headwater.backup.live import NewOffsets
from headwater.backup.restore.relocate import Relocation
from headwater.backup.verify import agent_at
from headwater.concurrency.clock import wall_ms
from headwater.errors import HeadwaterError, UndecodableRecord
from headwater.kafka.topics.positions import Anchor
from headwater.log.checkpoints import (
    POLICY_KEY,
    decode_checkpoint,
    decode_state,
    encode_state,
    held_id,
    is_state_key,
)
from headwater.log.fold import FoldedAgent
from headwater.log.lifecycle.deletions import copy_key, is_deletion_key
from headwater.log.lifecycle.entry import LIFE_KEY
from headwater.log.messages.inboxes import inbox_id, is_inbox
from headwater.log.skips import Skip, encode_skip
from headwater.log.snapshots.chunks import is_chunk_key
from headwater.log.snapshots.encoding import IndexEntry
from headwater.log.snapshots.full_and_incremental import POSITION_KEY, decode_entry, version_in
from headwater.log.snapshots.index_lists import encode_rows
from headwater.log.snapshots.integrity import VERIFICATION_ERRORS
from headwater.log.snapshots.reader import SnapshotReader

from ..snapshots.index.derivation import rebuilt
from .scratch import ScratchStore
from .staged_log import StagedLog, StagedRecord, StagingFile
from .table_replay import KEPT_AGENTS

PORTION = 5_000
"""Agents, or other records, in one transaction."""
_PREFIXES = (b"", LIFE_KEY, POLICY_KEY)
_HOLE_KEY = b"!rebuild"
_HOLE = 0
"""The offset of a tombstone, to which references to missing snapshots lead."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StagedPartition:
    """The new ``snapshots`` and ``index``, and what ``checkpoints`` and dead ``letters`` lack. A
    record of ``index`` without a key has rows of the lists, and ends a transaction. ``skips`` are
    the ones that ``checkpoints`` lacks.
    """

    number: int
    snapshots: StagedLog
    index: StagedLog
    checkpoints: StagedLog
    letters: StagedLog
    skips: list[Skip]
    position: bytes
    anchor: Anchor

    def entries(self) -> Iterator[tuple[bytes, bytes]]:
        """The keys and values of the index."""
        return ((key, value) for _, _, key, value in self.index if key and value)

    def agent(self, entry: IndexEntry) -> FoldedAgent | HeadwaterError:
        """The agent of an entry, or why its snapshots do not verify it."""
        return agent_at(SnapshotReader(self.number, self.snapshots.fetch), entry)

    def verify(self) -> Iterator[tuple[str, str | None]]:
        """Each existing agent and inbox, with the reason if its snapshots do not verify it."""
        for key, value in self.entries():
            if key.startswith(b"!"):
                continue
            try:
                entry = decode_entry(value)
            except UndecodableRecord as error:
                yield key.decode(errors="replace"), str(error)
                continue
            if entry.head.exists:
                found = self.agent(entry)
                yield entry.head.agent_id, str(found) if isinstance(found, HeadwaterError) else None


def stage(
    store: ScratchStore, file: StagingFile, partitions: int, last_event: tuple[int, int]
) -> StagedPartition:
    """Copy the live records into ``file``, with their final offsets. Leaves out erased ones."""
    places = NewOffsets(base=_HOLE + 1)
    relocation = Relocation(lambda offset: places.find(offset) or _HOLE, None, _HOLE)
    snapshots = file.add(_snapshots(store, places, relocation))  # this fills `places`
    return StagedPartition(
        number=store.events.partition,
        snapshots=snapshots,
        index=file.add((0, *each) for each in _index(store, relocation, partitions)),
        checkpoints=file.add((0, *each) for each in _checkpoints(store, places)),
        letters=file.add((0, None, value) for _, value in store.letters.items(store.letters.added)),
        skips=[skip for at, skip in store.skips.items() if at not in store.copied_skips],
        position=store.index.get(POSITION_KEY),
        anchor=Anchor(*last_event, snapshots.end),
    )


def _snapshots(
    store: ScratchStore, places: NewOffsets, relocation: Relocation
) -> Iterator[StagedRecord]:
    yield wall_ms(), _HOLE_KEY, None
    erased_below = lru_cache(KEPT_AGENTS)(store.erased_below)
    for each in store.snapshots.records:
        agent, _, _ = each.key.partition(b"\0")
        if (value := each.value) and version_in(each.key) >= erased_below(agent):
            with suppress(*VERIFICATION_ERRORS):  # the proof reports it, if an agent needs it
                value = value if is_chunk_key(each.key) else relocation.snapshot(value)
            places.offsets.append(each.offset)
            yield each.timestamp, each.key, value


def _index(
    store: ScratchStore, relocation: Relocation, partitions: int
) -> Iterator[tuple[bytes | None, bytes]]:
    agents = _agents(store)
    while portion := list(islice(agents, PORTION)):
        own = store.values([prefix + key for key in portion for prefix in _PREFIXES])
        living = (key for key in portion if LIFE_KEY + key in own and not is_inbox(key))
        inboxes = store.values([inbox_id(key.decode(), partitions).encode() for key in living])
        rows, records = rebuilt(own | inboxes, partitions)
        for key, value in (own | records).items():
            with suppress(*VERIFICATION_ERRORS):
                value = value if key.startswith(b"!") else relocation.entry(value)
            yield key, value
        yield None, encode_rows(dict(sorted(rows.items())))
    deletions = ((copy_key(k), v) for k, v in store.checkpoints.items() if is_deletion_key(k))
    while copies := list(islice(deletions, PORTION)):
        yield from (*copies, (None, encode_rows({})))
    yield from ((skip.key, encode_skip(skip)) for skip in store.skips.values())


def _agents(store: ScratchStore) -> Iterator[bytes]:
    """Each id once. An id may have labels or a policy before its first change."""
    for key in (each.key for each in store.index.records if each.value):
        agent = key.removeprefix(LIFE_KEY).removeprefix(POLICY_KEY)
        if not agent.startswith(b"!"):
            keys = (prefix + agent for prefix in _PREFIXES)
            if next(each for each in keys if each == key or store.index.get(each)) == key:
                yield agent


def _checkpoints(store: ScratchStore, places: NewOffsets) -> Iterator[tuple[bytes, bytes | None]]:
    """The references to checkpoints' own snapshots, then the new records. Where a reference is
    removed, retention writes the snapshot again.
    """
    table = store.checkpoints
    for key, value in table.items():
        if is_state_key(key):
            state = decode_state(value)
            held = store.snapshots.records.get(held_id(state.agent_id, state.version).encode())
            offset = places.find(held.offset) if held else None
            yield key, None if offset is None else encode_state(replace(state, offset=offset))
    for key, new in ((e.key, e.value) for e in table.records.between(table.added, table.end)):
        is_mark = new is None or is_deletion_key(key)
        if is_mark or decode_checkpoint(new or b"").version >= store.erased_below(key):
            yield key, new
