"""Translates events, snapshots, checkpoints and index from format 1, record by record.

Keys, versions, timestamps and the shape of every chain stay, so the same past is available and
retention continues where it was. Offsets, chain hashes and state hashes change.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import takewhile
from math import inf
from typing import TypedDict

from msgspec.structs import replace

from headwater.backup.restore.relocate import Relocation
from headwater.concurrency.clock import wall_ms
from headwater.log.chain import partition_of
from headwater.log.checkpoint_markers import Forget
from headwater.log.checkpoints import (
    Checkpoint,
    decode_checkpoint,
    decode_state,
    encode_checkpoint,
    encode_state,
    held_id,
    is_held_key,
    is_state_key,
)
from headwater.log.snapshots.chunks import is_chunk_key, seal
from headwater.log.snapshots.encoding import IndexEntry, Pointer, Snapshot
from headwater.log.snapshots.full_and_incremental import (
    POSITION_KEY,
    decode_entry,
    encode_entry,
    snapshot_key,
)
from headwater.log.snapshots.integrity import VERIFICATION_ERRORS, start_agent
from headwater.state.model import state_hash
from headwater.upgrade.events import EventTranslation, OldAgent
from headwater.upgrade.records import decode
from headwater.upgrade.snapshots import OldSnapshots, ProvedSnapshots
from headwater.upgrade.spool import FILLER_KEY, Spool
from headwater.upgrade.values import convert, convert_hash
from headwater.wire import codec

Advance = Callable[[str], None]

AGENT_TOPICS = ("events", "snapshots", "checkpoints", "index")
_HOLE = 0
"""The offset of snapshots, without a value, that replaces those of deleted records."""
_REPORT_EVERY = 10_000


@dataclass(slots=True)
class Translated:
    """The result of a translation.

    ``states`` has the version and the state hash of each agent that exists, by the rules of format
    1. ``unprovable`` are agents whose newest state nothing verifies. ``damaged`` describes records
    that cannot be read, and ``records`` counts the others by topic.
    """

    states: dict[str, tuple[int, bytes]] = field(default_factory=dict)
    unprovable: set[str] = field(default_factory=set)
    damaged: list[str] = field(default_factory=list)
    records: Counter[str] = field(default_factory=Counter)


def translate(spool: Spool, partitions: int, advance: Advance) -> Translated:
    """Write the new records of :data:`AGENT_TOPICS` for the old ones in ``spool``."""
    result = Translated()
    for number in range(partitions):
        advance(f"translating partition {number + 1} of {partitions}")
        translation = _PartitionTranslation(spool, number, result, advance)
        translation.run()
        translation.note_states(partitions)
    return result


class _PartitionTranslation:
    """Holds the states of one partition's agents in memory, as a verification does."""

    def __init__(self, spool: Spool, number: int, result: Translated, advance: Advance) -> None:
        self._spool, self._number, self._result, self._advance = spool, number, result, advance
        self._snapshots = OldSnapshots(lambda partition: spool.old("snapshots", partition).fetch)
        self._read = partial(self._snapshots.read, number)
        self._readable: dict[bytes, tuple[int, int]] = {}
        self._by_agent: dict[str, dict[int, Snapshot]] = defaultdict(dict)
        self._entries: dict[str, tuple[IndexEntry, int]] = {}
        self._position: bytes | None = None
        self._next_offset = 0
        self._agents: dict[str, OldAgent] = {}
        self._written: dict[str, _WrittenSnapshot] = {}
        self._is_kept: dict[tuple[str, str], bool] = {}

    def run(self) -> None:
        """Write the partition of each topic."""
        self._read_snapshots()
        self._read_index()
        pruned = self._spool.old("events", self._number).first > 0
        self._write_events(first=int(pruned))
        if self._events.lost and not pruned:
            self._write_events(first=1)
        self._result.damaged += self._events.lost
        self._result.records["events"] += self._event_count
        self._write_snapshots()
        self._write_checkpoints()
        self._count_checkpoints()
        self._write_index()

    def note_states(self, partitions: int) -> None:
        """Add the newest state of each agent to the result."""
        for agent_id in self._entries.keys() | self._agents.keys():
            old = self._agent(agent_id)
            old.reach(inf)
            head = self._agents.pop(agent_id).agent.head
            if not head.exists or partition_of(agent_id.encode(), partitions) != self._number:
                continue
            if old.is_verified:
                digest = state_hash(agent_id, old.agent.document)
                self._result.states[agent_id] = head.version, digest
            else:
                self._result.unprovable.add(agent_id)

    @contextmanager
    def _noting_damage(self, topic: str, key: bytes) -> Iterator[None]:
        try:
            yield
        except VERIFICATION_ERRORS as error:
            name = key.decode(errors="replace").replace("\0", " ")
            self._result.damaged.append(f"{topic}[{self._number}], record {name!r}: {error}")

    def _read_snapshots(self) -> None:
        for key, _, record in self._spool.old("snapshots", self._number).live():
            if key.startswith(b"!") or is_chunk_key(key):
                continue
            with self._noting_damage("snapshots", key):
                snapshot = replace(self._read(record.offset), payload=b"")
                self._readable[key] = record.offset, record.timestamp
                self._by_agent[snapshot.agent_id][record.offset] = snapshot

    def _read_index(self) -> None:
        for key, value, record in self._spool.old("index", self._number).live():
            if key == POSITION_KEY:
                position = decode("Position", value)
                self._position = codec("Position").encode(position)
                self._next_offset = position["next_offset"]
            elif not key.startswith(b"!"):
                self._read_entry(key, value, record.timestamp)

    def _read_entry(self, key: bytes, value: bytes, timestamp: int) -> None:
        agent_id = key.decode(errors="replace")
        with self._noting_damage("index", key):
            entry = decode_entry(codec("SnapshotIndex").encode(decode("SnapshotIndex", value)))
            self._entries[agent_id] = entry, timestamp
        if agent_id not in self._entries:
            # It stays undecodable, until a repair replaces it.
            self._spool.new("index", self._number).append(timestamp, key, b"")
            self._result.unprovable.add(agent_id)

    def _agent(self, agent_id: str) -> OldAgent:
        if agent_id not in self._agents:
            snapshots = ProvedSnapshots(self._read, self._by_agent[agent_id])
            entry, _ = self._entries.get(agent_id, (None, 0))
            self._agents[agent_id] = OldAgent(agent_id, snapshots, entry, self._next_offset)
        return self._agents[agent_id]

    def _write_events(self, first: int) -> None:
        self._agents.clear()
        self._spool.clear_links()
        self._spool.new("events", self._number).reset(first)
        self._events = EventTranslation(self._spool, self._number, self._snapshots, self._agent)
        self._event_count = 0
        for record in self._spool.old("events", self._number):
            self._events.take(record)
            self._event_count += 1
            if not self._event_count % _REPORT_EVERY:
                self._advance(f"partition {self._number + 1}: {self._event_count:,} events")

    def _write_snapshots(self) -> None:
        new = self._spool.new("snapshots", self._number)
        oldest = min((timestamp for _, timestamp in self._readable.values()), default=wall_ms())
        new.append(oldest, FILLER_KEY, None)
        for key, (offset, timestamp) in self._readable.items():
            snapshot = self._relinked(self._read(offset))
            sealed = seal(snapshot, compress_bytes=0) if is_held_key(key) else seal(snapshot)
            chunks = [new.append(timestamp, name.encode(), data) for name, data in sealed.chunks]
            self._written[snapshot.snapshot_id] = _WrittenSnapshot(
                offset=new.append(timestamp, key, sealed.value(chunks)),
                codec=sealed.codec,
                original_size=len(snapshot.payload),
                compressed_size=len(sealed.stored),
            )
            self._result.records["snapshots"] += 1

    def _relinked(self, snapshot: Snapshot) -> Snapshot:
        previous = self._moved(snapshot.agent_id, snapshot.previous)
        return replace(
            snapshot,
            from_hash=self._spool.link(snapshot.from_hash).hash,
            to_hash=self._spool.link(snapshot.to_hash).hash,
            events_offset=self._events.offset(snapshot.events_offset),
            previous=tuple(takewhile(lambda pointer: pointer.offset != _HOLE, previous)),
        )

    def _moved(self, agent_id: str, pointers: Iterable[Pointer]) -> Iterator[Pointer]:
        for old in pointers:
            new = self._written.get(snapshot_key(agent_id, old.from_version, old.to_version))
            if new is None:
                yield replace(old, offset=_HOLE)
            else:
                yield replace(old, offset=new["offset"], size=new["original_size"])

    def _write_checkpoints(self) -> None:
        new = self._spool.new("checkpoints", self._number)
        for key, value, record in self._spool.old("checkpoints", self._number).live():
            if key.startswith(b"!"):
                continue  # the progress of a backup, in the old offsets
            with self._noting_damage("checkpoints", key):
                moved = self._held(value) if is_state_key(key) else self._checkpoint(value)
                if moved is not None:
                    new.append(record.timestamp, key, moved)

    def _count_checkpoints(self) -> None:
        """Uncompacted checkpoints exist only as markers in the events."""
        for offset, agent_id, note in self._events.notes:
            if offset < self._next_offset:
                continue
            if isinstance(note, Forget):
                self._is_kept[agent_id, note.forget] = False
            else:
                self._is_kept.setdefault((agent_id, note.id), True)
        self._result.records["checkpoints"] += sum(self._is_kept.values())

    def _held(self, value: bytes) -> bytes | None:
        state = decode_state(value)
        written = self._written.get(held_id(state.agent_id, state.version))
        return None if written is None else encode_state(replace(state, **written))

    def _checkpoint(self, value: bytes) -> bytes:
        old = decode_checkpoint(value)
        new = replace(old, hash=self._spool.link(old.hash).hash, metadata=convert(old.metadata))
        if old.state_hash is not None:
            with self._noting_damage("checkpoints", f"{old.agent_id} {old.checkpoint_id}".encode()):
                digest = self._events.state_hashes.get(old.state_hash) or self._state_hash(old)
                new = replace(new, state_hash=digest)
        self._is_kept[old.agent_id, old.checkpoint_id] = not old.deleted
        return encode_checkpoint(new)

    def _state_hash(self, old: Checkpoint) -> bytes | None:
        held = self._readable.get(held_id(old.agent_id, old.version).encode())
        snapshots = self._agent(old.agent_id).snapshots
        agent = start_agent(self._read(held[0])) if held else snapshots.at_version(old.version)
        return None if agent is None else convert_hash(old.agent_id, agent.document, old.state_hash)

    def _write_index(self) -> None:
        new, now = self._spool.new("index", self._number), wall_ms()
        for agent_id, (old, timestamp) in self._entries.items():
            link = self._spool.link(old.head.hash)
            entry = replace(
                old,
                head=replace(old.head, hash=link.hash, record=link.record),
                prev=link.prev,
                snapshot_hash=self._spool.link(old.snapshot_hash).hash,
                snapshots=tuple(self._moved(agent_id, old.snapshots)),
            )
            new.append(timestamp, agent_id.encode(), encode_entry(entry))
        # In every partition: a process of format 1 then fails before it writes.
        relocation = Relocation(lambda _: None, self._events.offset(self._next_offset), _HOLE)
        new.append(now, POSITION_KEY, relocation.position(self._number, self._position, now))


class _WrittenSnapshot(TypedDict):
    """Where and how a snapshot is stored; fields as in ``CheckpointState``."""

    offset: int
    codec: str
    original_size: int
    compressed_size: int
