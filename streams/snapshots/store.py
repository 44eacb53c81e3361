"""The compactor's output: one partition of snapshots and index, written in transactions.

The compactor's logic depends on :class:`SnapshotStore` only, and is tested with one in memory.
:class:`KafkaStore` is the implementation with Kafka.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol

from confluent_kafka import Message, Producer

from headwater.clock import wall_ms
from headwater.config import Config
from headwater.errors import Fenced
from headwater.kafka import clients
from headwater.kafka.access import COMPACTOR
from headwater.kafka.reader import ReaderPool, runs
from headwater.kafka.writer import Headers, TransactionalWriter
from headwater.log.checkpoints import POLICY_KEY
from headwater.log.deadletters import MESSAGE_BYTES
from headwater.log.lives import LIFE_KEY
from headwater.log.pages import ROOT_HEADER
from headwater.log.skips import SKIP_KEY, Skip, decode_skip
from headwater.log.snapshots import OWNER_KEY, POSITION_KEY
from headwater.wire import codec

from .paging import PageWriter
from .tracked import Position

TRANSACTION_TIMEOUT_MS = 60_000
_ATTEMPTS = 6
# Reading up to so many records that are not needed is cheaper than starting again after them.
_GAP = 16
# From more records than this on, reading far ahead pays.
_SHORT_RUN = 256

# For some megabytes in a row. Little read-ahead, because records after them are not needed.
_RUNS = clients.SCANS | {
    "queued.max.messages.kbytes": 4096,
    "fetch.message.max.bytes": 1 << 20,
    "fetch.queue.backoff.ms": 2,
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Committed:
    """The content of an index partition: position, entries by agent id, the decisions to skip
    records by offset, and agents' own settings for checkpoints and life entries.
    """

    position: Position
    entries: dict[bytes, bytes]
    skips: dict[int, Skip] = field(default_factory=dict)
    policies: dict[bytes, bytes] = field(default_factory=dict)
    lives: dict[bytes, bytes] = field(default_factory=dict)


def committed_in(index: dict[bytes, bytes]) -> Committed:
    """Sort the newest values of an index partition; leaves agents' entries in ``index``."""
    own = {key: index.pop(key) for key in [key for key in index if key.startswith(b"!")]}
    position = own.get(POSITION_KEY)
    skips = [decode_skip(value) for key, value in own.items() if key.startswith(SKIP_KEY)]
    return Committed(
        position=decode_position(position) if position else Position(),
        entries=index,
        skips={skip.offset: skip for skip in skips},
        policies=_under(POLICY_KEY, own),
        lives=_under(LIFE_KEY, own),
    )


def _under(prefix: bytes, values: dict[bytes, bytes]) -> dict[bytes, bytes]:
    return {
        k.removeprefix(prefix): value
        for k, value in values.items()
        if value and k.startswith(prefix)
    }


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
        """Write to the index."""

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
    """Consumers that all partitions of a process share."""

    def __init__(self, config: Config) -> None:
        self.points = ReaderPool(config, clients.POINT_READS)
        self.runs = ReaderPool(config, _RUNS)
        self.scans = ReaderPool(config, clients.SCANS)

    def close(self) -> None:
        """Close them."""
        self.points.close()
        self.runs.close()
        self.scans.close()


class KafkaStore:
    """A :class:`SnapshotStore` in Kafka, with a transactional producer.

    The transactional id depends only on the partition. So a takeover aborts the transaction that a
    dead predecessor left open, which would hide all later records from readers.
    """

    def __init__(self, config: Config, partition: int, readers: Readers) -> None:
        self._config = config
        self._partition = partition
        self._readers = readers
        self._events = config.topic("events")
        self._snapshots = config.topic("snapshots")
        self._index = config.topic("index")
        self._checkpoints = config.topic("checkpoints")
        self._dead_letters = config.topic("dead-letters")
        self._commits = config.topic("commits")
        self._timeout_s = config.send_timeout.total_seconds()
        self._transactional_id = COMPACTOR.transactional_id(config, partition)
        doing = f"writing partition {partition}"
        self._pages = PageWriter({}, {}, ())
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
        """Fence a former writer, and read everything that it committed."""
        self._writer.take_over(self._index)
        marker = self._write_marker()
        return self._read_index(marker + 1)

    def _write_marker(self) -> int:
        """Write a record, and return its offset. Reading up to it makes sure that the index is
        complete, because a leader without a quorum can report an old end of the log.
        """
        offsets: list[int] = []
        self.begin()
        value = encode_position(self._partition, Position(), self._config.node_id)
        self._put(self._index, OWNER_KEY, value, offsets.append)
        self.settle()
        self.commit()
        return offsets[0]

    def _read_index(self, until: int) -> Committed:
        entries: dict[bytes, bytes] = {}
        offsets: dict[bytes, int] = {}
        with self._readers.scans.lend() as reader:
            for batch in reader.scan(self._index, self._partition, None, until):
                keys = [m.key() or b"" for m in batch]
                entries.update(zip(keys, [m.value() or b"" for m in batch], strict=True))
                offsets.update(zip(keys, [m.offset() or 0 for m in batch], strict=True))
        skips = [decode_skip(v).digest for key, v in entries.items() if key.startswith(SKIP_KEY)]
        self._pages = PageWriter(offsets, entries, skips)
        return committed_in(entries)

    def begin(self) -> None:
        """Begin a transaction."""
        self._writer.begin()

    def put_snapshot(self, key: str, value: bytes, written: Callable[[int], None]) -> None:
        """Write to snapshots. ``written`` is called with the offset, at the latest by
        :meth:`settle`.
        """
        self._put(self._snapshots, key.encode(), value, written)

    def settle(self) -> None:
        """Wait until everything so far is written."""
        self._writer.settle()

    def put_index(self, key: bytes, value: bytes | None) -> None:
        """Write to the index; before the position, also the pages that are due."""
        headers: Headers = None
        if key == POSITION_KEY:
            headers = [(ROOT_HEADER, b"%d" % self._pages.update(self))]
        self._pages.unsettled += 1
        written = partial(self._pages.note, key, value is None)
        self._writer.put(self._index, self._partition, key, value, written, headers=headers)

    def put_page(self, key: bytes, value: bytes, written: Callable[[int], None]) -> None:
        """See :class:`PageOutput`."""
        self._put(self._index, key, value, written)

    def read_pages(self, offsets: range) -> list[bytes]:
        """See :class:`PageOutput`."""
        with self._readers.scans.lend() as reader:
            batches = reader.scan(self._index, self._partition, offsets.start, offsets.stop)
            return [message.value() or b"" for batch in batches for message in batch]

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
        self._writer.commit()

    def fetch_snapshots(self, offsets: Sequence[int]) -> Mapping[int, bytes]:
        """The values of snapshots records by offset, without those that do not exist.

        Commits write their snapshots side by side: reading many of them one by one would transfer
        most of the partition many times over.
        """
        found: dict[int, bytes] = {}
        for run in runs(offsets, _GAP):
            pool = self._readers.runs if len(run) > _SHORT_RUN else self._readers.points
            with pool.lend() as reader:
                found.update(reader.get_many(self._snapshots, self._partition, run, _GAP))
        return found

    def fetch_events(self, offsets: Sequence[int]) -> Mapping[int, bytes]:
        """The values of events by offset, without deleted ones."""
        with self._readers.scans.lend() as reader:
            return reader.get_many_strict(self._events, self._partition, offsets, _GAP)

    def read_events(self, start: int | None, until: int) -> Iterator[list[Message]]:
        """The records of events from ``start`` (None: the earliest) to before ``until``."""
        with self._readers.scans.lend() as reader:
            yield from reader.scan(self._events, self._partition, start, until)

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

    The compactor takes the partition back after a pause. If that ends the transaction, this tries
    again: the compactor pauses twice as long each time. ``write`` must expect that a transaction
    before was committed nevertheless.
    """
    readers = Readers(config)
    try:
        for left in reversed(range(_ATTEMPTS)):
            store = KafkaStore(config, partition, readers)
            try:
                committed = store.take_over()
                store.begin()
                write(store, committed)
                store.settle()
                store.commit()
                return
            except Fenced:
                if not left:
                    raise
            finally:
                store.close()
    finally:
        readers.close()
