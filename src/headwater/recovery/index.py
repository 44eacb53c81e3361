"""Reads the index, which says where each agent's snapshots are: once, or continuously."""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterable
from dataclasses import dataclass, field

from confluent_kafka import OFFSET_BEGINNING, KafkaError, Message, TopicPartition

from headwater.config import Config
from headwater.errors import HeadwaterError, Unavailable, UndecodableRecord
from headwater.kafka import clients
from headwater.kafka.assigned import AssignedConsumer
from headwater.kafka.errors import is_retryable, mapped, to_headwater
from headwater.kafka.reader import Reader, ReaderPool
from headwater.log.skips import SKIP_KEY, decode_skip
from headwater.log.snapshots import POSITION_KEY, IndexEntry, decode_entry
from headwater.wire import codec

log = logging.getLogger("headwater.index")

# Brokers answer as soon as there is a record. A shorter wait would only make idle followers fetch
# more often, for as long as they live.
_TUNING = clients.SCANS | {"fetch.wait.max.ms": 500}
_POLL_S = 0.1
# How many offsets a search for single records covers at first, and by what each step is larger.
_FIRST_LOOK = 2048
_FURTHER = 4


@dataclass(slots=True)
class IndexPartition:
    """The newest entries of one index partition, undecoded, and the compactor's position.

    ``skips`` collects the digests of events that operators decided to skip.
    """

    entries: dict[bytes, bytes] = field(default_factory=dict)
    next_offset: int = 0
    skips: set[bytes] = field(default_factory=set)

    def take(self, messages: Iterable[Message]) -> None:
        """Apply records in order.

        The position is the last record of its transaction, so entries are never older than it.
        """
        # The last record of a key counts, and most have been superseded.
        self.apply({message.key(): message.value() for message in messages}.items())

    def apply(self, newest: Iterable[tuple[bytes | None, bytes | None]]) -> None:
        """Apply the last values of some keys."""
        for key, value in newest:
            if key == POSITION_KEY and value is not None:
                self.next_offset = int(codec("Position").decode(value)["next_offset"])
            elif key is not None and value is not None and key.startswith(SKIP_KEY):
                self.skips.add(decode_skip(value).digest)
            elif key is None or key.startswith(b"!"):
                continue
            elif value is None:
                self.entries.pop(key, None)
            else:
                self.entries[key] = value

    def entry(self, key: bytes) -> IndexEntry | None:
        """An agent's newest entry, if it has one."""
        return _decoded(key, self.entries.get(key))


def _decoded(key: bytes, value: bytes | None) -> IndexEntry | None:
    try:
        return None if value is None else decode_entry(value)
    except UndecodableRecord as error:
        agent_id = key.decode(errors="replace")
        raise UndecodableRecord(
            f"index entry of agent {agent_id!r}: {error}; `headwater repair {agent_id}` replaces it"
        ) from error


def read_index(
    config: Config,
    pool: ReaderPool,
    partition: int,
    skips: set[bytes] | None = None,
) -> IndexPartition:
    """Read one index partition from start to end. ``skips`` may be shared between partitions."""
    index = IndexPartition(skips=set() if skips is None else skips)
    with pool.lend() as reader:
        for batch in reader.scan(config.topic("index"), partition, None):
            index.take(batch)
    return index


def read_entry(
    config: Config,
    pool: ReaderPool,
    partition: int,
    key: bytes,
    skips: set[bytes] | None = None,
) -> IndexPartition:
    """Like :func:`read_index`, but only the entry of one agent, see :func:`read_newest`."""
    index = IndexPartition(skips=set() if skips is None else skips)
    with pool.lend() as reader:
        index.apply(read_newest(config, reader, partition, key).items())
    return index


def read_newest(
    config: Config, reader: Reader, partition: int, *keys: bytes
) -> dict[bytes, bytes | None]:
    """The newest values of ``keys`` in an index partition, of the compactor's position, and of all
    decisions to skip an event.

    Reads from the end back, and no further than it has to: most entries were superseded, and the
    position says whether there are such decisions before it.
    """
    topic = config.topic("index")
    wanted = {*keys, POSITION_KEY}
    found: dict[bytes, bytes | None] = {}
    first, end = reader.range(topic, partition)
    size = _FIRST_LOOK
    while end > first and not (wanted <= found.keys() and _has_no_skips(found[POSITION_KEY])):
        start = max(first, end - size)
        older: dict[bytes, bytes | None] = {}
        for batch in reader.scan(topic, partition, start, end):
            for message in batch:
                key = message.key() or b""
                if key in wanted or key.startswith(SKIP_KEY):
                    older[key] = message.value()
        found = older | found
        end, size = start, size * _FURTHER
    return found


def _has_no_skips(position: bytes | None) -> bool:
    return position is not None and not codec("Position").decode(position)["skips"]


class IndexFollower:
    """Follows all index partitions and holds them in memory, about 600 bytes an agent."""

    def __init__(self, config: Config, partitions: int, skips: set[bytes]) -> None:
        self._config = config
        self._consumer = AssignedConsumer(config, _TUNING, "following the index")
        self._partitions = [IndexPartition(skips=skips) for _ in range(partitions)]
        self._behind = set(range(partitions))
        self._ends: dict[int, int] = {}
        self._lock = threading.Lock()
        self._ready = threading.Event()
        self._stop = threading.Event()
        self._failure: HeadwaterError | None = None
        self._consumer.assign(
            [TopicPartition(config.topic("index"), p, OFFSET_BEGINNING) for p in range(partitions)]
        )
        self._thread = threading.Thread(target=self._run, name="headwater-index", daemon=True)
        self._thread.start()

    def wait(self) -> None:
        """Wait until every partition has been read to its end once."""
        timeout_s = self._config.read_timeout.total_seconds()
        if not self._ready.wait(timeout_s):
            raise Unavailable(f"reading the index took longer than {timeout_s:g} s; try again")
        if self._failure is not None:
            raise self._failure

    def lookup(self, partition: int, key: bytes) -> tuple[IndexEntry | None, int]:
        """An agent's entry, and the offset where the tail of its events begins."""
        self.wait()
        with self._lock:
            index = self._partitions[partition]
            value, next_offset = index.entries.get(key), index.next_offset
        return _decoded(key, value), next_offset

    def partition(self, partition: int) -> IndexPartition:
        """A copy of one whole partition."""
        self.wait()
        with self._lock:
            index = self._partitions[partition]
            return IndexPartition(dict(index.entries), index.next_offset, index.skips)

    def close(self) -> None:
        """Stop following."""
        self._stop.set()
        self._thread.join()
        self._consumer.close()

    def _run(self) -> None:
        try:
            while not self._stop.is_set():
                self._take(self._consumer.read(_POLL_S))
        except HeadwaterError as error:
            log.error("stopped following the index, recoveries will fail: %s", error)
            self._failure = error
            self._ready.set()

    def _take(self, messages: list[Message]) -> None:
        with self._lock:
            for message in messages:
                error = message.error()
                if error is None:
                    self._partitions[message.partition() or 0].take((message,))
                    if self._behind:
                        self._note_read(message.partition() or 0, message.offset() or 0)
                elif error.code() == KafkaError._PARTITION_EOF:
                    self._behind.discard(message.partition() or 0)
                elif not is_retryable(error):
                    raise to_headwater(error, "following the index")
        if not self._behind:
            self._ready.set()

    def _note_read(self, partition: int, offset: int) -> None:
        """The client reports an end only after an empty fetch, which a busy partition never has."""
        if self._ends.get(partition, -1) < 0:
            place = TopicPartition(self._config.topic("index"), partition)
            with mapped("following the index"):
                _, end = self._consumer.client.get_watermark_offsets(place, cached=True)
            self._ends[partition] = end
        if 0 <= self._ends[partition] <= offset:
            self._behind.discard(partition)
