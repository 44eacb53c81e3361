"""Reads the index, which says where each agent's snapshots are: once, or continuously."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Collection, Iterable
from contextlib import closing, suppress
from dataclasses import dataclass, field

from confluent_kafka import OFFSET_BEGINNING, KafkaError, Message, TopicPartition

from headwater.clock import back_off
from headwater.config import Config
from headwater.errors import HeadwaterError, RetryableError, Unavailable, UndecodableRecord
from headwater.kafka import clients
from headwater.kafka.assigned import AssignedConsumer
from headwater.kafka.errors import is_retryable, mapped, to_headwater
from headwater.kafka.reader import OUT_OF_RANGE, LogEndsEarlier, Reader, ReaderPool
from headwater.log.lives import LIFE_KEY, NO_LIFE, LifeEntry, decode_life
from headwater.log.skips import SKIP_KEY, decode_skip
from headwater.log.snapshots import POSITION_KEY, IndexEntry, decode_entry
from headwater.wire import codec

log = logging.getLogger("headwater.index")

# Brokers answer as soon as there is a record. A shorter wait would only make idle followers fetch
# more often, for as long as they live.
_TUNING = clients.SCANS | {"fetch.wait.max.ms": 500}
_POLL_S = 0.1
_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.5, 30.0
_DOING = "following the index"
# How many offsets a search for single records covers at first, and by what each step is larger.
_FIRST_LOOK = 2048
_FURTHER = 4


@dataclass(slots=True)
class IndexPartition:
    """The newest entries of one index partition, undecoded, and the compactor's position.

    ``skips`` collects the digests of events that operators decided to skip. ``lives`` has the
    undecoded life entries by agent.
    """

    entries: dict[bytes, bytes] = field(default_factory=dict)
    next_offset: int = 0
    skips: set[bytes] = field(default_factory=set)
    lives: dict[bytes, bytes] = field(default_factory=dict)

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
            elif key is not None and key.startswith(LIFE_KEY):
                self.lives.pop(name := key.removeprefix(LIFE_KEY), None)
                if value is not None:
                    self.lives[name] = value
            elif key is None or key.startswith(b"!"):
                continue
            elif value is None:
                self.entries.pop(key, None)
            else:
                self.entries[key] = value

    def entry(self, key: bytes) -> IndexEntry | None:
        """An agent's newest entry, if it has one."""
        return _decoded(key, self.entries.get(key))

    def life(self, key: bytes) -> LifeEntry:
        """An agent's life entry; an empty one if it has none that can be decoded."""
        if (value := self.lives.get(key)) is not None:
            with suppress(UndecodableRecord):
                return decode_life(value)
        return NO_LIFE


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
    """Follows all index partitions and holds them in memory, about 600 bytes an agent. After
    an error it reads them anew.
    """

    def __init__(self, config: Config, partitions: int, skips: set[bytes]) -> None:
        self._config = config
        self._partitions = [IndexPartition(skips=skips) for _ in range(partitions)]
        self._lock = threading.Lock()
        self._ready = threading.Event()
        self._stop = threading.Event()
        self._failure: HeadwaterError | None = None
        self._thread = threading.Thread(target=self._run, name="headwater-index", daemon=True)
        self._thread.start()

    def wait(self) -> None:
        """Wait until every partition has been read to its end once."""
        timeout_s = self._config.read_timeout.total_seconds()
        if not self._ready.wait(timeout_s):
            raise Unavailable(f"reading the index took longer than {timeout_s:g} s; try again")
        if (failure := self._failure) is not None:
            raise failure.with_traceback(None)

    def lookup(self, partition: int, key: bytes) -> tuple[IndexEntry | None, int]:
        """An agent's entry, and the offset where the tail of its events begins."""
        self.wait()
        with self._lock:
            index = self._partitions[partition]
            value, next_offset = index.entries.get(key), index.next_offset
        return _decoded(key, value), next_offset

    def partition(self, partition: int, keys: Collection[bytes] | None = None) -> IndexPartition:
        """A copy of one whole partition, or of what it has for some agents."""
        self.wait()
        with self._lock:
            index = self._partitions[partition]
            entries, lives = (
                dict(table) if keys is None else {key: table[key] for key in keys if key in table}
                for table in (index.entries, index.lives)
            )
            return IndexPartition(entries, index.next_offset, index.skips, lives)

    def close(self) -> None:
        """Stop following."""
        self._stop.set()
        self._thread.join()

    def _run(self) -> None:
        failures = 0
        while not self._stop.is_set():
            began_s = time.monotonic()
            try:
                with closing(AssignedConsumer(self._config, _TUNING, _DOING)) as consumer:
                    self._follow(consumer)
            except RetryableError as error:
                log.warning("reading the index anew: %s", error)
            except HeadwaterError as error:
                log.error("recoveries fail until the index can be read: %s", error)
                self._failure = error
                self._ready.set()
            failures = failures + 1 if time.monotonic() - began_s < _LONGEST_PAUSE_S else 1
            self._stop.wait(back_off(failures, _FIRST_PAUSE_S, _LONGEST_PAUSE_S))

    def _follow(self, consumer: AssignedConsumer) -> None:
        """Read from the beginning. Until the ends are reached, lookups use what was read before."""
        topic = self._config.topic("index")
        partitions = [IndexPartition(skips=each.skips) for each in self._partitions]
        behind = dict.fromkeys(range(len(partitions)), -1)
        consumer.assign([TopicPartition(topic, p, OFFSET_BEGINNING) for p in behind])
        while not self._stop.is_set():
            messages = consumer.read(_POLL_S)
            with self._lock:
                for message in messages:
                    number, error = message.partition() or 0, message.error()
                    if error is None:
                        partitions[number].take((message,))
                        if number in behind:
                            _note_read(consumer, behind, message)
                    elif error.code() == KafkaError._PARTITION_EOF:
                        behind.pop(number, None)
                    elif error.code() in OUT_OF_RANGE:
                        raise LogEndsEarlier(f"{_DOING}: the leader lacks the next record")
                    elif not is_retryable(error):
                        raise to_headwater(error, _DOING)
            if not behind and self._partitions is not partitions:
                self._partitions, self._failure = partitions, None
                self._ready.set()


def _note_read(consumer: AssignedConsumer, behind: dict[int, int], message: Message) -> None:
    """Update ``behind``, which has the end of each partition that was not read to it (-1: unknown).
    The client reports an end only after an empty fetch, which a busy partition never has.
    """
    number = message.partition() or 0
    if behind[number] < 0:
        place = TopicPartition(message.topic() or "", number)
        with mapped(_DOING):
            _, behind[number] = consumer.client.get_watermark_offsets(place, cached=True)
    if 0 <= behind[number] <= (message.offset() or 0):
        del behind[number]
