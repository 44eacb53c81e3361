"""A partition in memory whose past is pruned, and the proof that what was promised is there."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

from confluent_kafka import Message

from consumers.retention import RetentionPolicy
from consumers.retention.cache import RetentionCache
from consumers.retention.chains import StoredChain, chains_of
from consumers.retention.hold import Holder
from consumers.retention.inventory import (
    Followed,
    InventoryUpdate,
    checkpoint_update,
    index_update,
    snapshot_update,
)
from consumers.retention.live_records import CheckpointStateRecord, LiveSnapshot, PartitionRecords
from consumers.retention.plan import Hold, RetentionPlan, make_plan
from headwater.errors import HeadwaterError
from headwater.log.checkpoint_markers import Note, encode_note
from headwater.log.checkpoints import decode_state
from headwater.log.fold import Admission, FoldedAgent, fold, new_agent
from headwater.log.records import parse
from headwater.log.snapshots.chunks import decode_snapshot
from headwater.log.snapshots.encoding import Pointer
from headwater.log.snapshots.integrity import extend_agent, extend_partly, start_agent
from headwater.log.snapshots.reader import SnapshotReader
from headwater.state.model import new_document, state_hash
from headwater.state.patch import whole_patch
from streams.snapshots.strategy import Outweigh, SnapshotStrategy
from tests.support.compaction import Author
from tests.support.rig import Rig

START_MS = 1_000_000


class Clocked(Author):
    """An author whose records bear the time."""

    clock: Shelf

    def raw(self, kind: str, patch: bytes = b"") -> bytes:
        """Any record that extends the head."""
        value = self._session.record(kind, self.hash, self.sequence + 1, patch, self.clock.now_ms)
        if kind in ("RELEASE", "DELETE"):
            self._session = self._encoder(None)
        return self._written(value)


class Shelf:
    """One partition: authors, a compactor, a clock, and retention."""

    def __init__(self, strategy: SnapshotStrategy | None = None) -> None:
        self.rig = Rig(strategy or Outweigh(increments=3))
        self.now_ms = START_MS
        self.authors: dict[str, Clocked] = {}
        self.truth: dict[str, dict[int, tuple[bytes, int]]] = {}
        self.agents: dict[str, FoldedAgent] = {}
        self.written: dict[int, int] = {}
        self.marked = 0
        self.low_water = 0
        self.ids = 0
        self.followed = Followed()
        self.updates: list[InventoryUpdate | None] = []
        self.attic: dict[int, tuple[str, bytes]] = {}
        self.ever: dict[str, LiveSnapshot] = {}

    # What agents do.

    def write(self, name: str, kind: str, patch: bytes = b"") -> None:
        """One record of an agent, claimed before where nobody owns it."""
        author = self.authors.get(name)
        if author is None:
            author = self.authors[name] = Clocked(name)
            author.clock = self
            self._append(name, author.claim())
        self._append(name, author.raw(kind, patch))
        if kind in ("RELEASE", "DELETE"):
            self._append(name, author.claim())

    def say(self, name: str, text: str) -> None:
        """A change."""
        if name not in self.authors:
            self.write(name, "CHECKPOINT")
        author = self.authors[name]
        self._append(name, author.say(text))

    def mark(self, name: str, type_: str = "manual") -> None:
        """A checkpoint."""
        self.ids += 1
        self.write(name, "CHECKPOINT", encode_note(Note(id=f"cp-{self.ids}", type=type_)))

    def fork(self, name: str, new: str, version: int) -> None:
        """A new agent, or a new state of an old one, from what is kept of another one."""
        for chain in chains_of(self._records(name)):
            path = chain.path(version)
            if path and chain.begin is not None and self._last(chain) >= version:
                self.write(new, "RESTORE", whole_patch(self._walk(path, version).document))
                return

    @staticmethod
    def _last(chain: StoredChain) -> int:
        return max(record.to_version for record in chain.records)

    def _append(self, name: str, value: bytes) -> None:
        rig, key = self.rig, name.encode()
        rig.take((key, value))
        agent = self.agents.setdefault(name, new_agent(name))
        before = agent.head.version
        assert fold(agent, parse(key, value)) is Admission.ADMITTED
        if agent.head.version > before:
            digest = state_hash(name, agent.document)
            self.truth.setdefault(name, {})[agent.head.version] = digest, self.now_ms
        self.written[len(rig.store.events) - 1] = self.now_ms

    # What the compactor and retention do.

    def commit(self) -> None:
        """The compactor commits, and retention gets to know of it."""
        store = self.rig.store
        known, checkpoints, index = set(store.snapshots), dict(store.checkpoints), dict(store.index)
        self.rig.commit()
        for offset in sorted(set(store.snapshots) - known):
            key, value = store.snapshots[offset]
            self.take(snapshot_update(self._message(key.encode(), value, offset)))
            self.attic[offset] = key, value
            if key in self.followed.snapshots:
                self.ever[key] = self.followed.snapshots[key]
        for name, new, old, update in (
            ("checkpoints", store.checkpoints, checkpoints, checkpoint_update),
            ("index", store.index, index, index_update),
        ):
            for key_, value in new.items():
                if old.get(key_) is not value:
                    self.marked += 1
                    self.take(update(self._message(key_, value, self.marked, name)))

    def take(self, update: InventoryUpdate | None) -> None:
        """Retention reads a record."""
        self.followed.take(update)
        self.updates.append(update)

    def _message(
        self, key: bytes, value: bytes | None, offset: int, topic: str = "snapshots"
    ) -> Message:
        return Message(
            topic=topic, partition=0, offset=offset, key=key, value=value,
            timestamp=(1, self.now_ms),
        )  # fmt: skip

    def holdings(self, policy: RetentionPolicy) -> PartitionRecords:
        """What retention knows."""
        events, limit = self.rig.store.events, self.now_ms - policy.events_ms
        young = [offset for offset in range(len(events)) if self.written[offset] >= limit]
        return self.followed.records(0, self.low_water, min(young, default=len(events)))

    def prune(self, policy: RetentionPolicy) -> RetentionPlan:
        """One pass."""
        plan = make_plan([self.holdings(policy)], policy, self.now_ms)
        holder = self._holder()
        holds = plan.partitions[0].holds
        cannot = frozenset(h.checkpoint.key for h in holds if not self._hold(holder, h))
        if cannot:
            plan = make_plan([self.holdings(policy)], policy, self.now_ms, cannot)
        (part,) = plan.partitions
        for drop in part.drops:
            for key in drop.keys:
                self._bury(drop.topic, key)
        self.low_water = part.low_water
        return plan

    def _bury(self, topic: str, key: bytes) -> None:
        store = self.rig.store
        if topic == "snapshots":
            self.compact(key.decode())
            self.take(snapshot_update(self._message(key, None, 0)))
        else:
            store.checkpoints.pop(key, None)
            self.take(checkpoint_update(self._message(key, None, 0)))

    def compact(self, key: str) -> None:
        """What a broker does to the records of a key when there is a newer one."""
        snapshots = self.rig.store.snapshots
        for offset in [offset for offset, (each, _) in snapshots.items() if each == key]:
            del snapshots[offset]

    @staticmethod
    def _hold(holder: Holder, hold: Hold) -> bool:
        if not hold.path and hold.held is None:
            return False  # that would take events, and so a broker
        holder.hold(hold)
        return True

    def _holder(self) -> Holder:
        store = self.rig.store

        def get(partition: int, offset: int) -> Message:
            (key,) = [c.key for c in self.followed.checkpoints.values() if c.offset == offset]
            return self._message(key, store.checkpoints[key], offset)

        recovery: Any = SimpleNamespace(
            fetch=lambda _, offsets: store.fetch_snapshots(offsets),
            snapshots=lambda _: SnapshotReader(0, store.fetch_snapshots),
            partition_of=lambda _: 0,
            points=SimpleNamespace(topic=lambda _: SimpleNamespace(get=get)),
            config=SimpleNamespace(topic=str),
        )
        writer: Any = _Writer(self)
        return Holder(recovery, writer, "retention")

    # The proof.

    def check(self, policy: RetentionPolicy) -> int:
        """Everything that was promised can be had, and is right; how much that was.

        Of young versions those, which every snapshot that there ever was, and young events, lead
        to.
        """
        promised = 0
        index, young = self.followed.index, self.holdings(policy).young
        for name, versions in self.truth.items():
            for version, (digest, at_ms) in versions.items():
                wanted = version == max(versions) and name in index
                if self.now_ms - at_ms < policy.history_ms:
                    wanted |= self._provable_once(name, version, young)
                if wanted:
                    promised += 1
                    assert self.provable(name, version) == digest, (name, version)
        for checkpoint in self.followed.checkpoints.values():
            promised += 1
            name, version = checkpoint.agent_id, checkpoint.version
            expected = state_hash(name, new_document())
            if version:
                expected = self.truth[name][version][0]
            assert self._checkpoint(checkpoint) == expected, checkpoint
        return promised

    def _provable_once(self, name: str, version: int, young: int) -> bool:
        store, followed, low_water = self.rig.store, self.followed, self.low_water
        snapshots, store.snapshots = store.snapshots, store.snapshots | self.attic
        records, followed.snapshots = followed.snapshots, followed.snapshots | self.ever
        self.low_water = young
        try:
            return self.provable(name, version) is not None
        finally:
            store.snapshots, followed.snapshots = snapshots, records
            self.low_water = low_water

    def _checkpoint(self, marked: Any) -> bytes | None:
        for state in self.followed.states.values():
            if (state.agent_id, state.checkpoint_id) == (marked.agent_id, marked.checkpoint_id):
                return self._held(state)
        return self.provable(marked.agent_id, marked.version)

    def _held(self, state: CheckpointStateRecord) -> bytes | None:
        fetch = self.rig.store.fetch_snapshots
        return decode_snapshot(fetch([state.offset])[state.offset], fetch).state_hash

    def provable(self, name: str, version: int) -> bytes | None:
        """The hash of an agent's state at a version, from what is left; None where it is gone."""
        for chain in chains_of(self._records(name)):
            path = chain.path(version)
            if path and version <= self._last(chain):
                return state_hash(name, self._walk(path, version).document)
        entry = self.followed.index.get(name)
        if entry is not None and entry.version == version and not entry.offsets:
            return state_hash(name, new_document())
        return self._from_events(name, version)

    def _records(self, name: str) -> list[LiveSnapshot]:
        records = self.followed.snapshots.values()
        return [record for record in records if record.agent_id == name]

    def _walk(self, path: tuple[LiveSnapshot, ...], version: int) -> FoldedAgent:
        reader = SnapshotReader(0, self.rig.store.fetch_snapshots)
        agent: FoldedAgent | None = None
        for record in path:
            pointer = Pointer(record.offset, record.from_version, record.to_version, 0)
            snapshot = reader.read(record.agent_id, pointer)
            if agent is None:
                agent = start_agent(snapshot)
            elif snapshot.to_version > version:
                extend_partly(agent, snapshot, version)
            else:
                extend_agent(agent, snapshot)
        assert agent is not None
        return agent

    def _from_events(self, name: str, version: int) -> bytes | None:
        bases = [new_agent(name)]
        entry = self.followed.index.get(name)
        if entry is not None and not entry.offsets:
            bases.append(FoldedAgent(self.rig.store.entry(name).head, new_document()))
        for chain in chains_of(self._records(name)):
            bases += [self._walk(path, end) for end, path in chain.steps().items() if end < version]
            if entry is not None and entry.version < version and entry.version in chain.steps():
                document = self._walk(chain.path(entry.version), entry.version).document
                bases.append(
                    FoldedAgent(self.rig.store.entry(name).head, document)
                )  # with later claims
        for base in sorted(bases, key=lambda agent: -agent.head.version):
            try:
                found = self._replayed(base, name, version)
            except HeadwaterError:
                continue
            if found is not None:
                return found
        return None

    def _replayed(self, agent: FoldedAgent, name: str, version: int) -> bytes | None:
        if version == 0:
            return state_hash(name, agent.document)
        for message in self.rig.store.events[self.low_water :]:
            if message.key() == name.encode():
                fold(agent, parse(message.key(), message.value()))
                if agent.head.version == version:
                    return state_hash(name, agent.document)
        return None


def read_into(cache: RetentionCache, shelf: Shelf) -> int:
    """Bring a cache up to date; the number of records that it lacked."""
    cache.validate("topics", 1, START_MS, 1)
    start = cache.header.partitions[0].next_offsets.get("all", 0)
    cache.append("all", 0, enumerate(shelf.updates[start:], start + 1))
    cache.apply(START_MS, lambda: None)
    return len(shelf.updates) - start


class _Writer:
    """Writes into the shelf's store."""

    def __init__(self, shelf: Shelf) -> None:
        self._shelf = shelf

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """All at once, for nobody else is there."""
        yield

    def settle(self) -> None:
        """It is written."""

    def put(self, topic: str, _: int, key: bytes, value: bytes, written: Any = None) -> None:
        """Write one record."""
        shelf, store = self._shelf, self._shelf.rig.store
        if topic == "snapshots":
            shelf.compact(key.decode())
            store.put_snapshot(key.decode(), value, written)
            store.commit()
            offset = max(store.snapshots)
            shelf.take(snapshot_update(shelf._message(key, value, offset)))
        else:
            decode_state(value)
            store.checkpoints[key] = value
            shelf.take(checkpoint_update(shelf._message(key, value, 0, topic)))
