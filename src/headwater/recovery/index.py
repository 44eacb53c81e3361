"""Reads the index, which says where each agent's snapshots are: once, or continuously."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Collection, Iterable
from contextlib import closing, suppress
from copy import copy
from dataclasses import dataclass, field
from itertools import chain, islice

from confluent_kafka import KafkaError, Message, TopicPartition

from headwater.concurrency.clock import suspended_clock
from headwater.concurrency.loops import LoopThreads, Restart
from headwater.config import Config
from headwater.diagnostics.text import suggested
from headwater.errors import HeadwaterError, Unavailable, UndecodableRecord
from headwater.kafka import clients
from headwater.kafka.consume.assigned import AssignedConsumer
from headwater.kafka.consume.reader import OUT_OF_RANGE, LogEndsEarlier, ReaderPool
from headwater.kafka.errors import is_retryable, mapped, to_headwater
from headwater.kafka.offsets import offset_of
from headwater.kafka.topics.positions import index_records
from headwater.log.lifecycle.entry import LIFE_KEY, LifeEntry, life_in
from headwater.log.skips import SKIP_KEY, decode_skip
from headwater.log.snapshots.encoding import IndexEntry
from headwater.log.snapshots.full_and_incremental import POSITION_KEY, decode_entry
from headwater.log.snapshots.index_lists import CHANGES_KEY, Rows, apply_changes, decode_rows
from headwater.log.snapshots.index_pages import (
    NO_ROOT,
    ROOT_KEY,
    PageRoot,
    RootPointer,
    decode_root,
    is_paged,
)
from headwater.recovery.pages import IndexLists, PageReader, PagesOutdated, find_tail, pointer_in
from headwater.wire import codec

# Brokers answer as soon as there is a record. A shorter wait would only make idle followers fetch
# more often, for as long as they live.
_TUNING = clients.SCANS | {"fetch.wait.max.ms": 500}
_POLL_S, _CHOOSE_S = 0.1, 0.5
_LONGEST_PAUSE_S = 30.0
_DOING = "following the index"
# How many offsets a search for single records covers at first, and by what each step is larger.
_FIRST_LOOK = 2048
_FURTHER = 4
FOLLOWED_ENTRIES = 4096
"""How many entries of a partition a follower keeps in memory although pages have them, too."""
_LONGEST_TAIL = 16_384
"""After this many offsets, a polled tail begins anew at the newest root. Roots are far more
frequent, unless a compactor without pages has taken over.
"""
_SMALL = 768
"""So many offsets are read at once. Finding the root first would take a further fetch."""
_REUSE_S = 10.0
_RENEW_S = 25.0
_KNOWN_S, _BEHIND_S = 90.0, 0.5
"""How long :meth:`PolledIndex.known` reuses a read that reaches its position; and any other."""


@dataclass(slots=True)
class IndexPartition:
    """The newest entries of one index partition, undecoded, and the compactor's position.

    ``skips`` collects the digests of events that operators decided to skip. ``lives`` has the
    undecoded life entries by agent, and ``others`` the other records that pages have, by key.
    ``pointer`` is the position's, where that was read and has one.
    """

    entries: dict[bytes, bytes] = field(default_factory=dict)
    next_offset: int = 0
    skips: set[bytes] = field(default_factory=set)
    lives: dict[bytes, bytes] = field(default_factory=dict)
    others: dict[bytes, bytes] = field(default_factory=dict)
    pointer: RootPointer | None = None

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
            elif key is None or not is_paged(key):
                continue
            elif key.startswith(b"!"):
                self.others.pop(key, None)
                if value is not None:
                    self.others[key] = value
            elif value is None:
                self.entries.pop(key, None)
            else:
                self.entries[key] = value

    def entry(self, key: bytes) -> IndexEntry | None:
        """An agent's newest entry, if it has one."""
        return _decoded(key, self.entries.get(key))

    def life(self, key: bytes) -> LifeEntry:
        """An agent's life entry; an empty one if it has none, and `LOST_LIFE` for a damaged one."""
        return life_in(self.lives.get(key, b""))


def _decoded(key: bytes, value: bytes | None) -> IndexEntry | None:
    try:
        return None if value is None else decode_entry(value)
    except UndecodableRecord as error:
        agent_id = key.decode(errors="replace")
        raise UndecodableRecord(
            f"index entry of agent {agent_id!r}: {error}; "
            f"{suggested('repair', agent_id)} replaces it"
        ) from error


class IndexTail:
    """The records of an index partition from its start or a root on, and the pages for older ones.
    Each root lets it forget all but ``kept`` entries. Not thread-safe.
    """

    def __init__(self, pages: PageReader, skips: set[bytes], kept: int, *, is_whole: bool) -> None:
        self.index = IndexPartition(skips=skips)
        self.is_whole = is_whole
        self._pages = pages
        self._kept = kept
        self._root: PageRoot | None = None
        self._removed: set[bytes] = set()
        """The keys with a tombstone after the root."""
        self._root_at = NO_ROOT
        self.position: Message | None = None
        self._changes: dict[bytes, bytes] = {}
        self._lists: IndexLists | None = None

    def take(self, messages: Iterable[Message]) -> None:
        """Apply records in order."""
        newest: dict[bytes | None, bytes | None] = {}
        position = None
        for message in messages:
            if (key := message.key()) != ROOT_KEY:
                newest[key] = message.value()
                position = message if key == POSITION_KEY else position
                continue
            self._apply(newest)
            newest = {}
            with suppress(UndecodableRecord):  # the one before still covers what was forgotten
                self._begin_at(decode_root(message.value() or b""))
                self._root_at = offset_of(message)
        self._apply(newest)
        if position is not None:
            self.index.pointer, self._lists = pointer_in(position), None
            self.position = position

    def lists(self) -> IndexLists | None:
        """The lists as of the last position; None if that has none, or a part is missing."""
        pointer = self.index.pointer
        if self._lists is None and pointer is not None and pointer.offset == self._root_at:
            changes: Rows = {}
            with suppress(KeyError, UndecodableRecord):
                for number in range(pointer.commits):
                    apply_changes(changes, decode_rows(self._changes[CHANGES_KEY + b"%d" % number]))
                self._lists = IndexLists(
                    self._pages, self._root or PageRoot(), changes, pointer.has_waits
                )
        return self._lists

    def _apply(self, newest: dict[bytes | None, bytes | None]) -> None:
        for key in filter(None, newest):
            (self._removed.discard if newest[key] else self._removed.add)(key)
            self.index.entries.pop(key, None)  # so that they are in the order of their changes
            if key.startswith(CHANGES_KEY):
                self._changes[key] = newest[key] or b""
        self.index.apply(newest.items())

    def _begin_at(self, root: PageRoot) -> None:
        self.index.skips.update(decode_skip(each).digest for each in root.skips)
        self._root, self._removed, self._changes = root, set(), {}
        for values in (self.index.entries, self.index.lives, self.index.others):
            if len(values) > self._kept:
                self.is_whole = False
                for key in list(islice(values, len(values) - self._kept)):
                    del values[key]

    def begin_lookup(self, keys: Collection[bytes], *, lives: bool) -> PendingLookup:
        """What it holds now of these agents, or of other keys that pages have."""
        index, missing = self.index, []
        found = IndexPartition({}, index.next_offset, index.skips, pointer=index.pointer)
        agents = [key for key in keys if not key.startswith(b"!")]
        others = [key for key in keys if key.startswith(b"!")]
        for prefix, asked, held, wanted in (
            (b"", agents, index.entries, found.entries),
            (LIFE_KEY, agents * lives, index.lives, found.lives),
            (b"", others, index.others, found.others),
        ):
            wanted.update({key: held[key] for key in asked if key in held})
            missing += [prefix + key for key in asked if key not in held and not self.is_whole]
        missing = [key for key in missing if key not in self._removed]
        return PendingLookup(found, missing, self._root, self._pages)


@dataclass(frozen=True, slots=True)
class PendingLookup:
    """The rest of a look-up, which needs no lock."""

    found: IndexPartition
    missing: list[bytes]
    root: PageRoot | None
    pages: PageReader

    def finish(self) -> IndexPartition:
        """Read the missing entries. Raises :class:`PagesOutdated`."""
        if self.missing:
            if self.root is None:
                raise PagesOutdated
            self.found.apply(self.pages.values(self.root, self.missing).items())
        return self.found


class PolledIndex:
    """Looks agents up in one partition. Each call reads what was written since the last one, or
    since the root. Thread-safe.
    """

    def __init__(
        self,
        scans: ReaderPool,
        points: ReaderPool,
        partition: int,
        skips: set[bytes],
        on_position: Callable[[int, Message | None, float], object] = lambda *_: None,
    ) -> None:
        self._on_position = on_position
        self._topic = scans.topic("index")
        self._points, self._partition, self._skips = points, partition, skips
        self._tail: IndexTail | None = None
        self._first = self._begun = self._end = 0
        self._read_s = self._renewed_s = -math.inf
        self._lock = threading.Lock()

    def lookup(self, keys: Collection[bytes], *, lives: bool = False) -> IndexPartition | None:
        """None if the partition has no pages, or they keep changing."""
        for _ in range(2):
            asked_s = suspended_clock()
            with self._lock:
                # Callers that waited for the lock share a read that began after their calls.
                tail = self._tail if self._read_s > asked_s else self._read()
                if tail is None:
                    return None
                pending = tail.begin_lookup(keys, lives=lives)
            try:
                return pending.finish()
            except PagesOutdated:
                self._read_s = -math.inf
        return None

    def known(
        self, keys: Collection[bytes], position: int, *, lives: bool = False
    ) -> IndexPartition | None:
        """:meth:`lookup` for a caller that has the events from ``position`` on: an earlier read
        will do, if the compactor had come that far.
        """
        asked_s = suspended_clock()  # the wait for another caller's read does not make that old
        with self._lock:
            tail, age_s = self._tail, asked_s - self._read_s
            is_enough = tail is not None and tail.index.next_offset >= position
            if age_s > (_KNOWN_S if is_enough else _BEHIND_S):
                tail = self._read()
            if tail is None or tail.index.next_offset < position:
                return None
            pending = tail.begin_lookup(keys, lives=lives)
        with suppress(PagesOutdated):
            return pending.finish()
        return None

    def renewal(self) -> Callable[[], None] | None:
        """If the last read is getting old for :meth:`known`: a read that holds up no call."""
        with self._lock:
            if (
                self._tail is None
                or suspended_clock() < max(self._read_s, self._renewed_s) + _RENEW_S
            ):
                return None
            self._renewed_s, apart = math.inf, copy(self)
        apart._tail = None

        def renew() -> None:
            with suppress(HeadwaterError):  # the next read that a caller needs reports it
                apart._read()
            with self._lock:
                self._renewed_s = suspended_clock()
                if apart._read_s > self._read_s and apart._tail and apart._end >= self._end:
                    self._tail, self._read_s = apart._tail, apart._read_s
                    self._first, self._begun, self._end = apart._first, apart._begun, apart._end

        return renew

    def lists(self) -> tuple[IndexLists, int] | None:
        """The lists, and the position that they are of; None unless they are complete."""
        asked_s = suspended_clock()
        with self._lock:
            tail = (self._read_s > asked_s and self._tail) or self._read()
            if tail is None or (lists := tail.lists()) is None:
                return None
            pointer = tail.index.pointer
            return (lists, tail.index.next_offset) if pointer and pointer.is_complete else None

    def _read(self) -> IndexTail | None:
        tail, self._tail, now_s = self._tail, None, suspended_clock()
        first, end = self._topic.range(self._partition)
        if tail is None or not self._continue(tail, first, end, now_s - self._read_s):
            is_small = end - first <= _SMALL and self._points.is_distant
            start = first if is_small else find_tail(self._topic, self._partition, first, end)
            if start is None:
                return None
            pages = PageReader(self._points, self._partition)
            tail, self._begun = IndexTail(pages, self._skips, 0, is_whole=start == first), start
            for batch in index_records(self._topic, self._partition, start, end):
                tail.take(batch)
            if tail.position is not None and tail.index.pointer is None:
                return None
        self._tail, self._first, self._end, self._read_s = tail, first, end, now_s
        if tail.position is not None or tail.is_whole:
            self._on_position(self._partition, tail.position, now_s)
        return tail

    def _continue(self, tail: IndexTail, first: int, end: int, age_s: float) -> bool:
        """Add the new records to a tail, unless it should begin anew.

        After a pause, its last position must still be there. That shows that the partition was
        neither truncated nor compacted from there on, which could have removed a tombstone.
        """
        if first != self._first or not self._end <= end <= self._begun + _LONGEST_TAIL:
            return False
        if age_s < _REUSE_S:
            for batch in index_records(self._topic, self._partition, self._end, end):
                tail.take(batch)
            return True
        if (known := tail.position) is None or end - self._end > _SMALL:
            return False
        records = list(chain(*index_records(self._topic, self._partition, offset_of(known), end)))
        if not records or _identity(records[0]) != _identity(known):
            return False
        tail.take(each for each in records if offset_of(each) >= self._end)
        return tail.index.pointer is not None


def _identity(record: Message) -> object:
    return record.offset(), record.timestamp(), record.value()


def read_index(pool: ReaderPool, partition: int, skips: set[bytes] | None = None) -> IndexPartition:
    """Read one index partition from start to end. ``skips`` may be shared between partitions."""
    index = IndexPartition(skips=set() if skips is None else skips)
    for batch in pool.topic("index").batches(partition):
        index.take(batch)
    return index


def read_entry(
    pool: ReaderPool, partition: int, key: bytes, skips: set[bytes] | None = None
) -> IndexPartition:
    """Like :func:`read_index`, but only the entry of one agent, see :func:`read_newest`."""
    index = IndexPartition(skips=set() if skips is None else skips)
    index.apply(read_newest(pool, partition, key).items())
    return index


def read_newest(pool: ReaderPool, partition: int, *keys: bytes) -> dict[bytes, bytes | None]:
    """The newest values of ``keys`` in an index partition, of the compactor's position, and of all
    decisions to skip an event.

    Reads from the end back, and no further than it has to: most entries were superseded, and the
    position says whether there are such decisions before it.
    """
    topic = pool.topic("index")
    wanted = {*keys, POSITION_KEY}
    found: dict[bytes, bytes | None] = {}
    for part in topic.scan_back(partition, *topic.range(partition), _FIRST_LOOK, _FURTHER):
        older: dict[bytes, bytes | None] = {}
        for message in part:
            key = message.key() or b""
            if key in wanted or key.startswith(SKIP_KEY):
                older[key] = message.value()
        found = older | found
        if wanted <= found.keys() and _has_no_skips(found[POSITION_KEY]):
            break
    return found


def _has_no_skips(position: bytes | None) -> bool:
    return position is not None and not codec("Position").decode(position)["skips"]


class IndexFollower:
    """Follows the index partitions, and keeps their recent entries, about 600 bytes each: all of
    them where there are no pages. After an error it reads them anew.
    """

    def __init__(
        self,
        config: Config,
        partitions: int,
        skips: set[bytes],
        points: ReaderPool,
        near: ReaderPool | None = None,
    ) -> None:
        self._config, self._near = config, near
        self._count, self._skips, self._points = partitions, skips, points
        self._kept = FOLLOWED_ENTRIES
        self._partitions: dict[int, IndexTail] = {}
        self._wanted: Callable[[], Collection[int]] | None = None
        self._progress = 0
        self._lock = threading.Lock()
        self._ready = threading.Event()
        self._failure: HeadwaterError | None = None
        self._loops = LoopThreads()
        # Each restart reads the index anew, so retryable errors back off as far as others.
        self._loops.start("index", self._run, Restart(self._fail, longest_retry_s=_LONGEST_PAUSE_S))

    def narrow(self, wanted: Callable[[], Collection[int]]) -> None:
        """Follow only the partitions that ``wanted`` returns at the time. No call waits for one."""
        self._wanted = wanted
        self._ready.set()

    def follows(self, partition: int) -> bool:
        """Whether look-ups in a partition are served."""
        return self._wanted is None or partition in self._partitions

    def wait(self) -> None:
        """Wait until every partition has been read to its end once."""
        timeout_s = self._config.read_timeout.total_seconds()
        progress = self._progress
        while not self._ready.wait(timeout_s):
            if progress == (progress := self._progress):
                raise Unavailable(f"reading the index: no answer in {timeout_s:g} s; try again")
        if (failure := self._failure) is not None:
            raise failure.with_traceback(None)

    def lookup(
        self, partition: int, keys: Collection[bytes], *, lives: bool = False
    ) -> IndexPartition | None:
        """The entries of some agents; None if it lacks their partition, or is too far behind."""
        self.wait()
        with self._lock:
            if (tail := self._partitions.get(partition)) is None:
                return None
            pending = tail.begin_lookup(keys, lives=lives)
        with suppress(PagesOutdated):
            return pending.finish()
        return None

    def partition(self, partition: int) -> IndexPartition | None:
        """A copy of one whole partition, if all of it is in memory."""
        self.wait()
        with self._lock:
            if (tail := self._partitions.get(partition)) is None or not tail.is_whole:
                return None
            index = tail.index
            entries, lives = dict(index.entries), dict(index.lives)
            return IndexPartition(entries, index.next_offset, index.skips, lives)

    def close(self) -> None:
        """Stop following."""
        self._loops.stop(None)

    def _run(self, stop: threading.Event) -> None:
        with closing(AssignedConsumer(self._config, _TUNING, _DOING)) as consumer:
            self._follow(consumer, stop)

    def _fail(self, error: HeadwaterError) -> None:
        """Let look-ups raise an error until the index has been read to its ends again."""
        self._failure = error
        self._ready.set()

    def _follow(self, consumer: AssignedConsumer, stop: threading.Event) -> None:
        """Begin anew. Until the ends are reached, lookups use what was read before."""
        partitions: dict[int, IndexTail] = {}
        behind: dict[int, int] = {}
        choose_s = -math.inf
        while not stop.is_set():
            if time.monotonic() >= choose_s:
                choose_s = time.monotonic() + _CHOOSE_S
                self._assign(consumer, partitions, behind)
            messages = consumer.read(_POLL_S if self._wanted is None else _CHOOSE_S)
            self._progress += len(messages)
            with self._lock:
                for message in messages:
                    number, error = message.partition() or 0, message.error()
                    if error is None and number not in partitions:
                        continue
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
            known = self._partitions | {n: t for n, t in partitions.items() if n not in behind}
            self._partitions = {n: tail for n, tail in known.items() if n in partitions}
            if not behind:
                self._failure = None
                self._ready.set()

    def _assign(
        self, consumer: AssignedConsumer, partitions: dict[int, IndexTail], behind: dict[int, int]
    ) -> None:
        topic, starts = self._config.topic("index"), []
        wanted = range(self._count) if self._wanted is None else self._wanted()
        for number in partitions.keys() - wanted:
            self._partitions.pop(number, None)
            behind.pop(number, None)
            del partitions[number]
            consumer.remove(topic, number)
        for number in sorted(wanted - partitions.keys()):
            if self._wanted is None or number in self._wanted():  # it may be narrowed meanwhile
                (start, partitions[number]), behind[number] = self._begin(number), -1
                starts.append(TopicPartition(topic, number, start))
        if starts:
            consumer.add(starts)

    def _begin(self, partition: int) -> tuple[int, IndexTail]:
        """A large partition is read from its root on."""
        topic = self._points.topic("index")
        first, end = topic.range(partition)
        is_large = end - first > 2 * self._kept
        start = (is_large and find_tail(topic, partition, first, end)) or first
        pages = PageReader(self._points, partition, near=self._near)
        return start, IndexTail(pages, self._skips, self._kept, is_whole=start == first)


def _note_read(consumer: AssignedConsumer, behind: dict[int, int], message: Message) -> None:
    """Update ``behind``, which has the end of each partition that was not read to it (-1: unknown).
    The client reports an end only after an empty fetch, which a busy partition never has.
    """
    number = message.partition() or 0
    if behind[number] < 0:
        place = TopicPartition(message.topic() or "", number)
        with mapped(_DOING):
            _, behind[number] = consumer.client.get_watermark_offsets(place, cached=True)
    if 0 <= behind[number] <= offset_of(message):
        del behind[number]
