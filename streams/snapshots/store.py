"""The compactor's output: one partition of snapshots and index, written in transactions.

The compactor's logic depends on :class:`SnapshotStore` only, and is tested with one in memory.
:class:`KafkaStore` is the implementation with Kafka.

The index has *pages*, which locate each agent's records, and *lists* of ids. A *root* record
locates both. The *position* is the offset in events up to which the index is current. Its *anchor*
names the last event read and the end of the snapshots, by which a later check detects a truncated
or replaced topic.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain
from typing import Protocol

from confluent_kafka import Message, Producer

from headwater.concurrency.clock import wall_ms
from headwater.concurrency.threads import ElasticThreads
from headwater.config import Config
from headwater.errors import HeadwaterError, Unavailable, UndecodableRecord
from headwater.kafka import clients
from headwater.kafka.consume.offset_survey import OffsetSurvey
from headwater.kafka.consume.reader import ReaderPool, runs
from headwater.kafka.errors import NEEDS_NEW_WRITER
from headwater.kafka.offsets import offset_of
from headwater.kafka.produce.writer import Headers, TransactionalWriter
from headwater.kafka.topics.acls import COMPACTOR
from headwater.kafka.topics.positions import ANCHOR_HEADER, Anchor, PositionCheck, anchor_in
from headwater.kafka.topics.setup import connect_topics
from headwater.log.lifecycle.deletions import copy_key, is_deletion_key
from headwater.log.messages.dead_letters import MESSAGE_BYTES
from headwater.log.skips import SKIP_KEY, Skip, decode_skip
from headwater.log.snapshots.full_and_incremental import OWNER_KEY, POSITION_KEY
from headwater.log.snapshots.index_lists import (
    CHANGES_KEY,
    WAITING,
    LifeStage,
    Rows,
    apply_changes,
    decode_rows,
    key_in,
    stage_prefix,
)
from headwater.log.snapshots.index_pages import (
    NO_ROOT,
    REMOVED,
    ROOT_HEADER,
    ROOT_KEY,
    PageRoot,
    RootPointer,
    decode_root,
    encode_pointer,
    is_paged,
)
from headwater.recovery.pages import IndexLists, PageReader, PagesOutdated, find_tail, pointer_in
from headwater.wire import codec

from .caches import CACHE_BYTES, CacheShares
from .index.derivation import rebuilt
from .index.page_writer import PageWriter
from .index.recent import OlderIndex
from .index.wait_review import WaitReview
from .tracked import Position

log = logging.getLogger("headwater.compactor")

TRANSACTION_TIMEOUT_MS = 60_000
_ATTEMPTS = 6
_SHARED_CHECK_S = 1.0
"""The longest time for which a partition without a leader delays the takeovers of the others."""
# Reading up to so many records that are not needed is cheaper than starting again after them.
_GAP = 16
# From more records than this on, reading far ahead pays.
_SHORT_RUN = 256
_UNFINISHED = stage_prefix(LifeStage.ROUTED), stage_prefix(LifeStage.ASLEEP)
_LARGE_INDEX = 50_000
"""Index partitions with more offsets than this are rebuilt one at a time, to limit memory."""

# For some megabytes in a row. Little read-ahead, because records after them are not needed.
_RUNS = clients.SCANS | {
    "queued.max.messages.kbytes": 4096,
    "fetch.message.max.bytes": 1 << 20,
    "fetch.queue.backoff.ms": 2,
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Committed:
    """The committed content of an index partition."""

    position: Position
    records: dict[bytes, bytes]
    """The records about agents that ``older`` lacks, by key. An empty value is a tombstone."""
    skips: dict[int, Skip] = field(default_factory=dict)
    """The decisions to skip events, by offset."""
    older: OlderIndex | None = None
    """The pages and lists. If None, ``records`` has all records."""
    is_complete: bool = False
    """As in `RootPointer`."""
    checkpoint_keys: Callable[[], Iterable[bytes]] = lambda: ()
    """Reads the keys that the partition of ``checkpoints`` has when called, with tombstones."""
    waits: WaitReview = field(default_factory=WaitReview, compare=False)


def committed_in(
    index: Mapping[bytes, bytes], checkpoint_keys: Callable[[], Iterable[bytes]] = lambda: ()
) -> Committed:
    """Build a `Committed` from the newest value of each key in an index partition."""
    position = index.get(POSITION_KEY)
    skips = [decode_skip(value) for key, value in index.items() if key.startswith(SKIP_KEY)]
    return Committed(
        position=decode_position(position) if position else Position(),
        records={key: value for key, value in index.items() if is_paged(key)},
        skips={skip.offset: skip for skip in skips},
        checkpoint_keys=checkpoint_keys,
    )


class SnapshotStore(Protocol):
    """One partition of snapshots and index. Raises Headwater's errors. After an error the
    transaction is void, and the store can only be closed.
    """

    def take_over(self) -> Committed:
        """Fence a former writer, and read everything that it committed."""

    def begin(self) -> None:
        """Begin a transaction."""

    def put_snapshot(self, key: str, value: bytes, written: Callable[[int], None]) -> None:
        """Write to snapshots. ``written`` is called with the offset, at the latest by
        :meth:`settle`.
        """

    def settle(self) -> None:
        """Wait until everything so far is written."""

    def put_index(self, key: bytes, value: bytes | None) -> None:
        """Write to the index. The position must be a transaction's last record there."""

    def put_rows(self, changes: Rows, *, is_complete: bool) -> None:
        """Change the lists, with the next position."""

    def put_checkpoint(self, key: bytes, value: bytes) -> None:
        """Write to checkpoints."""

    def put_dead_letter(self, value: bytes) -> None:
        """Write to dead-letters."""

    def put_commit(self, value: bytes) -> None:
        """Write to commits."""

    def commit(self) -> None:
        """Commit the transaction."""

    def fetch_snapshots(self, offsets: Sequence[int]) -> Mapping[int, bytes]:
        """The values of snapshots records by offset, without those that do not exist."""

    def fetch_events(self, offsets: Sequence[int]) -> Mapping[int, bytes]:
        """The values of events by offset, without deleted ones."""

    def read_events(self, start: int | None, until: int) -> Iterator[list[Message]]:
        """The records of events from ``start`` (None: the earliest) to before ``until``."""

    def close(self) -> None:
        """Abort an open transaction, and disconnect."""


def encode_position(partition: int, position: Position, node_id: str, skips: int = 0) -> bytes:
    """Encode a position, also used as an owner's marker. ``skips`` is the number of decisions to
    skip records that the index partition has.
    """
    return codec("Position").encode(
        {
            "partition": partition,
            "next_offset": position.next_offset,
            "node_id": node_id,
            "updated_at": wall_ms(),
            "repeats": position.repeats,
            "stale": position.stale,
            "conflicts": position.conflicts,
            "dead_letters": position.dead_letters,
            "skips": skips,
        }
    )


def decode_position(value: bytes) -> Position:
    """Decode the value of a position's record."""
    record = codec("Position").decode(value)
    return Position(**{name: record[name] for name in Position.__struct_fields__})


class Readers:
    """The consumers that all partitions of a process share, and the state that outlasts a store."""

    def __init__(self, config: Config, partitions: int, cache_bytes: int = CACHE_BYTES) -> None:
        self.partitions = partitions
        self.cached_pages = CacheShares.of(cache_bytes, partitions).pages
        """How many pages each partition may cache."""
        self.damaged: set[int] = set()
        """The partitions whose pages and lists have to be built anew."""
        self.rebuilding = threading.Lock()
        """Held while a large partition is rebuilt."""
        self.threads = ElasticThreads(2 * partitions + 1, "compactor-reads")
        """For the reads of a takeover that need not wait for its fencing."""
        self.points = ReaderPool(config, clients.POINT_READS)
        self.near = ReaderPool(config, clients.NEAR_READS)
        """For runs of pages. A reader keeps what it has read ahead, here many small records."""
        self.runs = ReaderPool(config, _RUNS)
        self.scans = ReaderPool(config, clients.SCANS)
        self.undecided = ReaderPool(config, clients.UNDECIDED)
        self.check_position = PositionCheck(self.points, self.undecided)
        self._shared_checks: dict[int, Future[set[int]]] = {}
        self.last_events: dict[int, tuple[int, int]] = {}
        """Offset and timestamp of the last event that was read, by partition."""

    def check_together(self, partitions: Collection[int], survey: OffsetSurvey) -> None:
        """Begin to check the positions of several partitions for their takeovers, in shared
        requests.
        """
        work = self.threads.submit(
            PositionCheck(self.points, self.undecided, survey).together, partitions
        )
        self._shared_checks |= dict.fromkeys(partitions, work)

    def doubt_position(self, partition: int) -> None:
        """Have a position checked again, unless it soon passes :meth:`check_together`."""
        with suppress(KeyError, TimeoutError, HeadwaterError):
            if partition in self._shared_checks.pop(partition).result(_SHARED_CHECK_S):
                return
        self.points.guard.doubt_position(partition)

    def note_read(self, event: Message) -> None:
        """Note the last event that was read. Its partition's next position is anchored at it."""
        self.last_events[event.partition() or 0] = offset_of(event), event.timestamp()[1]

    def close(self) -> None:
        """Close the consumers, and retire the threads."""
        self.threads.retire()
        self.points.close()
        self.near.close()
        self.runs.close()
        self.scans.close()
        self.undecided.close()


class _PagedIndex:
    """An `OlderIndex` in Kafka. Adds its ``partition`` to ``damaged`` if a record is gone."""

    def __init__(self, lists: IndexLists, partition: int, damaged: set[int]) -> None:
        self.lists = lists
        self.is_current = False
        self._partition, self._damaged = partition, damaged

    def check(self) -> None:
        if self._partition in self._damaged:
            raise Unavailable("the pages and lists of the index have to be built anew")

    def invalidate(self) -> None:
        self._damaged.add(self._partition)

    def values(self, keys: Collection[bytes]) -> dict[bytes, bytes]:
        lists = self.lists
        with self.checked():
            return lists.pages.values(lists.root, keys)

    def rows(self, prefix: bytes, start: bytes = b"", limit: int | None = None) -> list[bytes]:
        with self.checked():
            return self.lists.rows(prefix, start, limit)

    def counts(self) -> dict[bytes, int]:
        return self.lists.counts()

    @contextmanager
    def checked(self) -> Iterator[None]:
        try:
            yield
        except PagesOutdated:
            self._damaged.add(self._partition)
            raise Unavailable("the index lacks a record that its pages lead to") from None


@dataclass(slots=True)
class _NewestRecords:
    """The newest values in a range of an index partition, and their offsets."""

    values: dict[bytes, bytes] = field(default_factory=dict)
    offsets: dict[bytes, int] = field(default_factory=dict)
    pointer: RootPointer | None = None
    anchor: Anchor = field(default_factory=Anchor)

    def take(self, messages: list[Message]) -> None:
        for message in messages:
            key = message.key() or b""
            if key == POSITION_KEY:
                self.pointer = pointer_in(message)
                self.anchor = anchor_in(message)
            value = self.values[key] = message.value() or b""
            self.offsets[key] = offset_of(message) if value else REMOVED


def _review_of(rows: Iterable[bytes]) -> WaitReview:
    """A review of the unfinished hosted agents among these rows of the lists. It adds the waits
    that compactors before 0.10.0 did not record.
    """
    return WaitReview(key_in(row) for row in rows if row.startswith(_UNFINISHED))


class KafkaStore:
    """A :class:`SnapshotStore` in Kafka, with a transactional producer.

    The transactional id depends only on the partition. So a takeover aborts the transaction that a
    dead predecessor left open, which would hide all later records from readers. ``check`` is
    called with the partition before each transaction.
    """

    def __init__(
        self,
        config: Config,
        partition: int,
        readers: Readers,
        check: Callable[[int], None] = lambda _: None,
    ) -> None:
        self._check = check
        self._anchor = Anchor()
        self._snapshots_end = 0
        self._config = config
        self._partition = partition
        self._readers = readers
        self._snapshots = config.topic("snapshots")
        self._index = config.topic("index")
        self._checkpoints = config.topic("checkpoints")
        self._dead_letters = config.topic("dead-letters")
        self._commits = config.topic("commits")
        self._timeout_s = config.send_timeout.total_seconds()
        self._transactional_id = COMPACTOR.transactional_id(config, partition)
        doing = f"writing partition {partition}"
        cached = readers.cached_pages
        lists = IndexLists(PageReader(readers.points, partition, cached, kept_rows=cached))
        self._pages = PageWriter(lists, NO_ROOT, 0, {})
        self._older = _PagedIndex(lists, partition, readers.damaged)
        self._is_complete = False
        self._wrote_root = False
        """Whether the current transaction has written a new root of the pages."""
        self._waits = WaitReview()
        self._writer = TransactionalWriter(self._make_producer, self._timeout_s, doing)

    def _make_producer(self) -> Producer:
        return clients.producer(
            self._config,
            transactional_id=self._transactional_id,
            transaction_timeout_ms=max(TRANSACTION_TIMEOUT_MS, round(self._timeout_s * 1000)),
            # The coordinator rejects a transaction that begins right after another: retry soon.
            retry_backoff_ms=2,
            # Every commit waits for its records, which ends the wait for more of them.
            linger_ms=100,
            message_max_bytes=MESSAGE_BYTES,
        )

    def take_over(self) -> Committed:
        """Fence a former writer, and read what it committed since the root of the pages. Builds
        pages and lists anew if they cannot be continued.
        """
        index = self._readers.scans.topic("index")
        threads = self._readers.threads
        checked = threads.submit(self._recheck_position)
        ends = threads.submit(index.range, self._partition)
        self._writer.take_over(self._index)
        checked.result()
        until = self._write_marker() + 1
        first, _ = ends.result()
        start = find_tail(index, self._partition, first, until)
        if start is not None and self._partition not in self._readers.damaged:
            with suppress(KeyError, UndecodableRecord):
                return self._continue_pages(self._read_index(start, until))
        is_large = until - first > _LARGE_INDEX
        with self._readers.rebuilding if is_large else nullcontext():
            return self._rebuild(self._read_index(first, until))

    def _recheck_position(self) -> None:
        """Raise if events or snapshots no longer match the committed position. Of earlier checks,
        only a shared one for this takeover counts.
        """
        self._readers.doubt_position(self._partition)
        self._check(self._partition)

    def anchor_at(self, anchor: Anchor) -> None:
        """After a takeover: anchor the next positions at records that this store has not seen."""
        self._anchor = anchor
        self._snapshots_end = anchor.snapshots_end

    def _write_marker(self) -> int:
        """Write a record to the index, and return its offset.

        A leader without a quorum can report an old end of the log. Reading up to this record
        instead makes sure that nothing is missed.
        """
        offsets: list[int] = []
        self.begin()
        value = encode_position(self._partition, Position(), self._config.node_id)
        self._put(self._index, OWNER_KEY, value, offsets.append)
        self.settle()
        self.commit()
        return offsets[0]

    def _read_index(self, start: int, until: int) -> _NewestRecords:
        newest = _NewestRecords()
        for batch in self._readers.scans.topic("index").batches(self._partition, start, until):
            newest.take(batch)
        self.anchor_at(newest.anchor)
        return newest

    def _continue_pages(self, tail: _NewestRecords) -> Committed:
        """Continue the existing pages and lists from ``tail``, the records since their root.

        Raises `KeyError` if a record is missing or may be outdated, and :class:`UndecodableRecord`.
        The takeover then rebuilds the pages and lists.
        """
        values = tail.values
        if tail.pointer is None and any(map(is_paged, values)):
            raise KeyError(POSITION_KEY)  # records about agents, but no pointer to their root
        pointer = tail.pointer or RootPointer(NO_ROOT, commits=0, is_complete=False)
        self._is_complete = pointer.is_complete
        if tail.offsets.get(ROOT_KEY, NO_ROOT) != pointer.offset:
            raise KeyError(ROOT_KEY)
        root = PageRoot() if pointer.offset == NO_ROOT else decode_root(values[ROOT_KEY])
        changes = Rows()
        for number in range(pointer.commits):
            apply_changes(changes, decode_rows(values[CHANGES_KEY + b"%d" % number]))
        lists = self._older.lists = IndexLists(self._older.lists.pages, root, changes)
        if pointer.has_waits:
            self._waits = WaitReview()
        elif pointer.is_complete and self._older.rows(WAITING, limit=1):
            raise KeyError(WAITING)  # an older compactor may have left these rows outdated
        else:
            unfinished = chain.from_iterable(map(self._older.rows, _UNFINISHED))
            self._waits = _review_of(unfinished)
        self._pages = PageWriter(lists, pointer.offset, pointer.commits, tail.offsets)
        self._pages.add_skips(value for key, value in values.items() if key.startswith(SKIP_KEY))
        skips_in_root = {decode_skip(value).key: value for value in root.skips}
        return self._committed(values | skips_in_root)

    def _committed(self, values: Mapping[bytes, bytes]) -> Committed:
        committed = committed_in(values, self._checkpoint_keys)
        return replace(
            committed, older=self._older, is_complete=self._is_complete, waits=self._waits
        )

    def _checkpoint_keys(self) -> Iterator[bytes]:
        """The keys of ``checkpoints``. Waits for open transactions, which hide later commits."""
        _, end = self._readers.undecided.topic("checkpoints").range(self._partition)
        for message in self._readers.scans.topic("checkpoints").scan(self._partition, None, end):
            yield message.key() or b""

    def _rebuild(self, index: _NewestRecords) -> Committed:
        """Build and commit new pages and lists from ``index``, which is the whole partition."""
        log.info("index[%d]: building its pages from %d keys", self._partition, len(index.values))
        skips = {key: value for key, value in index.values.items() if key.startswith(SKIP_KEY)}
        position = index.values.get(POSITION_KEY) or encode_position(
            self._partition, Position(), self._config.node_id
        )
        has_waits = index.pointer is not None and index.pointer.has_waits
        is_complete = index.pointer is not None and index.pointer.is_complete
        rows, records = rebuilt(index.values, self._readers.partitions)
        self._pages = PageWriter(IndexLists(self._older.lists.pages), NO_ROOT, 0, index.offsets)
        self._pages.add_skips(skips.values())
        self._waits = WaitReview() if has_waits else _review_of(rows)
        records |= self._deletions()
        self.begin()
        for key, value in records.items():
            if index.values.get(key) != value:
                self.put_index(key, value)
        self.put_rows(rows, is_complete=is_complete)
        self._put_position(position, with_root=True)
        self.settle()
        self.commit()
        self._readers.damaged.discard(self._partition)
        # The new pages have all records about agents.
        return self._committed(skips | {POSITION_KEY: position})

    def _deletions(self) -> dict[bytes, bytes]:
        """Read the deletions in ``checkpoints``. Returns them by their keys in the index."""
        # Read up to a marker, for the same reason as in `_write_marker`.
        offsets: list[int] = []
        self.begin()
        self._put(self._checkpoints, OWNER_KEY, None, offsets.append)
        self.settle()
        self.commit()
        topic = self._readers.scans.topic("checkpoints")
        deletions = {}
        for message in topic.scan(self._partition, None, offsets[0] + 1):
            key = message.key() or b""
            if is_deletion_key(key) and (value := message.value()):
                deletions[copy_key(key)] = value
        return deletions

    def begin(self) -> None:
        """Begin a transaction."""
        self._check(self._partition)
        self._writer.begin()

    def put_snapshot(self, key: str, value: bytes, written: Callable[[int], None]) -> None:
        """Write to snapshots. ``written`` is called with the offset, at the latest by
        :meth:`settle`.
        """
        self._put(self._snapshots, key.encode(), value, partial(self._snapshot_written, written))

    def _snapshot_written(self, written: Callable[[int], None], offset: int) -> None:
        self._snapshots_end = offset + 1
        written(offset)

    def settle(self) -> None:
        """Wait until everything so far is written."""
        self._writer.settle()

    def put_index(self, key: bytes, value: bytes | None) -> None:
        """Write to the index; before the position, also the pages that are due."""
        if key == POSITION_KEY:
            self._put_position(value)
        else:
            self._put_to_index(key, value)

    def _put_position(self, value: bytes | None, *, with_root: bool = False) -> None:
        with self._older.checked():
            self._wrote_root = self._pages.update(self, is_due=with_root)
        pointer = RootPointer(
            offset=self._pages.root_offset,
            commits=self._pages.commits,
            is_complete=self._is_complete,
            has_waits=self._waits.is_harvested,
        )
        anchored_event = self._anchor.offset, self._anchor.timestamp
        offset, timestamp = self._readers.last_events.get(self._partition, anchored_event)
        anchor = Anchor(offset, timestamp, self._snapshots_end)
        headers = [(ROOT_HEADER, encode_pointer(pointer)), (ANCHOR_HEADER, anchor.encode())]
        self._put_to_index(POSITION_KEY, value, headers)

    def _put_to_index(self, key: bytes, value: bytes | None, headers: Headers = None) -> None:
        self._pages.unsettled += 1
        written = partial(self._pages.note_written, key, value)
        self._writer.put(self._index, self._partition, key, value, written, headers=headers)

    def put_rows(self, changes: Rows, *, is_complete: bool) -> None:
        """Change the lists, with the next position."""
        self._pages.change_rows(changes)
        self._is_complete = is_complete

    def put_page(self, key: bytes, value: bytes, written: Callable[[int], None]) -> None:
        """See :class:`PageOutput`."""
        self._put(self._index, key, value, written)

    def read_pages(self, offsets: range) -> list[bytes]:
        """See :class:`PageOutput`."""
        pages = self._readers.near.topic("index").scan(self._partition, offsets.start, offsets.stop)
        return [message.value() or b"" for message in pages]

    def put_checkpoint(self, key: bytes, value: bytes) -> None:
        """Write to checkpoints."""
        self._put(self._checkpoints, key, value)

    def put_dead_letter(self, value: bytes) -> None:
        """Write to dead-letters."""
        self._writer.put(self._dead_letters, 0, None, value)

    def put_commit(self, value: bytes) -> None:
        """Write to commits."""
        self._writer.put(self._commits, 0, None, value)

    def commit(self) -> None:
        """Commit the transaction."""
        # Raises if a topic was replaced: the offsets in this transaction would then be wrong.
        self._readers.points.guard.check(now=True)
        self._writer.commit()
        self._older.lists = self._pages.lists
        self._older.is_current = self._wrote_root
        self._wrote_root = False

    def fetch_snapshots(self, offsets: Sequence[int]) -> Mapping[int, bytes]:
        """The values of snapshots records by offset, without those that do not exist.

        Commits write their snapshots side by side: reading many of them one by one would transfer
        most of the partition many times over.
        """
        in_long_runs: set[int] = set()
        for run in runs(offsets, _GAP):
            if len(run) > _SHORT_RUN:
                in_long_runs.update(run)
        scattered = set(offsets) - in_long_runs
        readers = self._readers
        values: dict[int, bytes] = {}
        if in_long_runs:
            values |= readers.runs.topic("snapshots").pick_values(self._partition, in_long_runs)
        if scattered:
            values |= readers.points.topic("snapshots").pick_values(self._partition, scattered)
        return values

    def fetch_events(self, offsets: Sequence[int]) -> Mapping[int, bytes]:
        """The values of events by offset, without deleted ones."""
        events = self._readers.scans.topic("events")
        return events.get_many(self._partition, offsets, _GAP, strict=True)

    def read_events(self, start: int | None, until: int) -> Iterator[list[Message]]:
        """The records of events from ``start`` (None: the earliest) to before ``until``."""
        return self._readers.scans.topic("events").batches(self._partition, start, until)

    def close(self) -> None:
        """Abort what is open, and disconnect."""
        self._writer.close()

    def _put(
        self,
        topic: str,
        key: bytes | None,
        value: bytes | None,
        written: Callable[[int], object] | None = None,
    ) -> None:
        self._writer.put(topic, self._partition, key, value, written)


def take_over_and_write(
    config: Config, partition: int, write: Callable[[KafkaStore, Committed], None]
) -> None:
    """Take a partition over from its compactor for one transaction, which ``write`` fills.

    The compactor takes the partition back after a pause, which doubles each time. If that ends the
    transaction, this function tries again. ``write`` must allow for an earlier attempt that was
    committed despite its error.
    """
    readers = Readers(config, connect_topics(config))
    try:
        for attempts_left in reversed(range(_ATTEMPTS)):
            store = KafkaStore(config, partition, readers, readers.check_position)
            try:
                committed = store.take_over()
                store.begin()
                write(store, committed)
                store.settle()
                store.commit()
                return
            except NEEDS_NEW_WRITER:
                if not attempts_left:
                    raise
            finally:
                store.close()
    finally:
        readers.close()
