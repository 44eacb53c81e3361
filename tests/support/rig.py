"""Commits of one partition from a log in memory into a store in memory."""

from __future__ import annotations

from typing import Any

from headwater.log.chain import record_digest
from headwater.log.skips import Skip, encode_skip
from headwater.log.snapshots.chunks import decode_snapshot
from headwater.recovery.chains import SnapshotCache
from streams.snapshots.accumulator import ChangeAccumulator
from streams.snapshots.commit import Commit, CommitSettings, Counts
from streams.snapshots.planner import Limits
from streams.snapshots.strategy import Outweigh, SnapshotStrategy
from streams.snapshots.tracked import Batch
from tests.support.compaction import Author, MemoryStore, messages


class Rig:
    """A log, a store, and commits from one to the other."""

    def __init__(
        self,
        strategy: SnapshotStrategy | None = None,
        cache_bytes: int = 1 << 20,
        limit: int = 900_000,
    ) -> None:
        self.store = MemoryStore()
        self.limit = limit
        self.counts = Counts()
        self.writing = CommitSettings(
            strategy=strategy or Outweigh(),
            cache=SnapshotCache(cache_bytes),
            limits=Limits(full_bytes=limit, increment_bytes=limit),
            node_id="compactor-1",
        )
        self.accumulator = self._taken_over()

    def _taken_over(self) -> ChangeAccumulator:
        return ChangeAccumulator(0, 1, self.store.take_over(), self.limit)

    def take(self, *records: tuple[bytes | None, bytes | None]) -> None:
        """Append records to the log and take them in."""
        log = self.store.events
        log += messages(records, start=len(log))
        self.accumulator.take(log[self.accumulator.next_offset :])

    def commit(self, batch: Batch | None = None) -> Counts:
        """Commit what is pending, or was harvested."""
        counts = Commit(0, self.store, self.writing, batch or self.accumulator.harvest()).run()
        self.counts.add(counts)
        return counts

    def take_large(self, author: Author, kind: str, patch: bytes) -> None:
        """A change in parts, of which the last is apart from the others."""
        *parts, last = author.parts(patch)
        start = len(self.store.events)
        other = (b"another", b"junk")
        self.take(*[(author.key, part) for part in parts], other, (author.key, last))
        offsets = [*range(start, start + len(parts)), start + len(parts) + 1]
        self.take((author.key, author.large(kind, patch, offsets)))

    def skip(self, offset: int) -> None:
        """Have a record skipped, and a new instance take over."""
        value = self.store.events[offset].value() or b""
        skip = Skip(
            offset=offset,
            digest=record_digest(value),
            reason="a test",
            decided_by="user:a",
            decided_at=1,
        )
        self.store.index[skip.key] = encode_skip(skip)
        self.restart()

    def restart(self) -> None:
        """A new instance, which knows nothing but what was committed."""
        self.writing = CommitSettings(
            strategy=self.writing.strategy,
            cache=SnapshotCache(1 << 20),
            limits=self.writing.limits,
            node_id="compactor-2",
        )
        self.accumulator = self._taken_over()
        self.accumulator.take(self.store.events)

    def add(self, author: Author, *values: bytes) -> Counts:
        """Take an author's records in and commit them."""
        self.take(*[(author.key, value) for value in values])
        return self.commit()

    def kinds(self, agent_id: str) -> list[str]:
        """The kinds of the snapshots in an agent's chain."""
        return [decode_snapshot(self.value(p.offset)).kind for p in self.chain(agent_id)]

    def chain(self, agent_id: str) -> tuple[Any, ...]:
        """The pointers of an agent."""
        return self.store.entry(agent_id).snapshots

    def value(self, offset: int) -> bytes:
        """The snapshot record at an offset."""
        value = self.store.snapshots[offset][1]
        assert value is not None
        return value
