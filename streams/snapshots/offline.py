"""Compacts the tail of a backup without Kafka, so that a restore has snapshots of all of it.

The *tail* is the backup's events after the compactor's last position.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import count

from confluent_kafka import Message

from headwater.backup.archive import Archive, append
from headwater.backup.format import CHECKPOINTS, INDEX, SNAPSHOTS
from headwater.backup.moment import EventTail
from headwater.backup.verify import Records
from headwater.concurrency.clock import wall_ms
from headwater.config import MOST_STATE_BYTES
from headwater.errors import CorruptData
from headwater.kafka.offsets import offset_of
from headwater.log.large_patches import PART_BYTES
from headwater.log.lifecycle.deletions import DELETION_KEYS
from headwater.log.lifecycle.entry import SLEEPER_KEY
from headwater.log.snapshots.index_lists import Rows
from headwater.recovery.chains import SnapshotCache

from .accumulator import ChangeAccumulator
from .commit import Commit, CommitSettings
from .planner import SPAN_MS, Limits
from .store import Committed, committed_in
from .strategy import Outweigh

_CACHE_BYTES = 128 << 20
_DERIVED = (SLEEPER_KEY, *DELETION_KEYS.values())
"""The prefixes of index keys that a backup omits. The first takeover after a restore derives their
records again.
"""


def offline_settings(node_id: str, cache_bytes: int, span_ms: int = SPAN_MS) -> CommitSettings:
    """The settings for commits outside of a compactor."""
    return CommitSettings(
        strategy=Outweigh(),
        cache=SnapshotCache(cache_bytes),
        limits=Limits(full_bytes=MOST_STATE_BYTES, increment_bytes=PART_BYTES, span_ms=span_ms),
        node_id=node_id,
    )


def compact_tail(
    archive: Archive, partition: int, index: dict[bytes, bytes], tail: EventTail
) -> str:
    """Append to a partition of ``archive`` what a compactor would commit for ``tail``.

    ``index`` has the live records of the partition's index. Returns why compaction stopped early,
    or an empty string if it did not.
    """
    store = _ArchiveStore(archive, partition, index, tail)
    accumulator = ChangeAccumulator(
        partition, archive.manifest().partitions, store.take_over(), PART_BYTES
    )
    settings = offline_settings("restore", _CACHE_BYTES)
    for batch in tail.batches():
        accumulator.take(batch)
        # If unused offsets precede the first record, the accumulator suspects a gap, and takes the
        # record only the second time. Otherwise this call finds nothing new.
        accumulator.take(batch)
        if accumulator.has_pending:
            Commit(partition, store, settings, accumulator.harvest(wall_ms())).run()
    parked = accumulator.parked
    if parked is None:
        return ""
    return f"the events from offset {parked.offset} on are left out ({parked.reason})"


class _ArchiveStore:
    """A `SnapshotStore` that appends each commit to a backup, as a further segment."""

    def __init__(
        self, archive: Archive, partition: int, index: dict[bytes, bytes], tail: EventTail
    ) -> None:
        self._archive = archive
        self._partition = partition
        self._index = index
        self._tail = tail
        self._records = Records(archive)

    def take_over(self) -> Committed:
        return committed_in(self._index, self._checkpoint_keys)

    def _checkpoint_keys(self) -> Iterator[bytes]:
        for name in self._archive.chain(self._partition):
            with suppress(CorruptData):  # a partial restore reports it, and leaves it out
                items = self._archive.read(name).items
                yield from (item.key for item in items if item.topic == CHECKPOINTS)

    def begin(self) -> None:
        self._offsets = count(self._archive.reach(self._partition).snapshots)
        self._pending: list[tuple[int, bytes, bytes | None]] = []

    def put_snapshot(self, key: str, value: bytes, written: Callable[[int], None]) -> None:
        self._pending.append((SNAPSHOTS, key.encode(), value))
        written(next(self._offsets))

    def put_index(self, key: bytes, value: bytes | None) -> None:
        if not key.startswith(_DERIVED):
            self._pending.append((INDEX, key, value))

    def put_rows(self, changes: Rows, *, is_complete: bool) -> None:
        """A backup has no lists."""

    def put_checkpoint(self, key: bytes, value: bytes) -> None:
        self._pending.append((CHECKPOINTS, key, value))

    def commit(self) -> None:
        append(self._archive, self._partition, self._pending)
        self._records = Records(self._archive)

    def fetch_snapshots(self, offsets: Sequence[int]) -> Mapping[int, bytes]:
        return self._records.fetch(self._partition, offsets)

    def fetch_events(self, offsets: Sequence[int]) -> Mapping[int, bytes]:
        return self._tail.fetch(offsets)

    def read_events(self, start: int | None, until: int) -> Iterator[list[Message]]:
        for batch in self._tail.batches():
            yield [event for event in batch if (start or 0) <= offset_of(event) < until]

    def put_dead_letter(self, value: bytes) -> None:
        """A backup has no dead letters."""

    def put_commit(self, value: bytes) -> None:
        """A backup has no metrics."""

    def settle(self) -> None:
        """Nothing is in flight."""

    def close(self) -> None:
        """Nothing is open."""
