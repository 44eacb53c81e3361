"""Readers of the index, which says where each agent's snapshots are.

- :class:`IndexFollower` consumes the index continuously, on a thread.
- :class:`PolledIndex` reads the new records of one partition at each look-up.
- :func:`read_index` and :func:`read_entry` scan a partition once, and need no pages.

The first two keep only recent records, in an :class:`IndexTail`, and find older ones through
:mod:`headwater.recovery.pages`. The *pages* locate the newest record of each key before their
*root*, which the compactor's position record points to. The *lists* have the ids of agents by
label, kind and the like.
"""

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
from headwater.concurrency.locks import SafeEvent, SafeLock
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
_POLL_S = 0.1
_ASSIGN_S = 0.5
"""How often a follower checks which partitions it should follow."""
_LONGEST_PAUSE_S = 30.0
_DOING = "following the index"
_UNKNOWN_END = -1
# A backward search covers this many offsets at first, and grows by this factor at each step.
_FIRST_LOOK = 2048
_LOOK_GROWTH = 4
FOLLOWED_ENTRIES = 4096
"""How many entries of a partition a follower keeps in memory although pages have them, too."""
_LONGEST_TAIL = 16_384
"""After this many offsets, a polled tail begins anew at the newest root. Roots are far more
frequent, unless a compactor without pages has taken over.
"""
_SMALL = 768
"""A polled index may read up to this many offsets at once, instead of finding the root first, which
takes a further fetch.
"""
_REUSE_S = 10.0
"""A polled tail that is younger than this is extended without checking its last position."""
_RENEW_S = 25.0
"""The age at which a polled tail is due for a renewal in the background."""
_KNOWN_S = 90.0
"""How long :meth:`PolledIndex.known` reuses a read that has reached the caller's position."""
_BEHIND_S = 0.5
"""How long it reuses a read that has not."""


@dataclass(slots=True)
class IndexPartition:
    """The newest records of one index partition, undecoded, and the compactor's position."""

    entries: dict[bytes, bytes] = field(default_factory=dict)
    """The index entries, by agent."""
    next_offset: int = 0
    """The compactor's position: the entries include all events below this offset."""
    skips: set[bytes] = field(default_factory=set)
    """The digests of events that operators decided to skip. Partitions may share this set."""
    lives: dict[bytes, bytes] = field(default_factory=dict)
    """The life entries, by agent: its kind, status, labels and so on since its last deletion."""
    others: dict[bytes, bytes] = field(default_factory=dict)
    """The other records that pages cover, by their whole keys, which begin with ``!``."""
    pointer: RootPointer | None = None
    """The position record's pointer to the root of the pages, if it has one and was read."""

    def take(self, messages: Iterable[Message]) -> None:
        """Apply records in order.

        The position is the last record of its transaction, so entries are never older than it.
        """
        # The last record of a key counts, and most have been superseded.
        self.apply({message.key(): message.value() for message in messages}.items())

    def apply(self, newest: Iterable[tuple[bytes | None, bytes | None]]) -> None:
        """Apply the newest value of each of some keys. A value of None is a tombstone."""
        for key, value in newest:
            if key is None:
                continue
            if key == POSITION_KEY and value is not None:
                self.next_offset = int(codec("Position").decode(value)["next_offset"])
            elif value is not None and key.startswith(SKIP_KEY):
                self.skips.add(decode_skip(value).digest)
            elif key.startswith(LIFE_KEY):
                agent_key = key.removeprefix(LIFE_KEY)
                self.lives.pop(agent_key, None)  # a changed key moves to the end
                if value is not None:
                    self.lives[agent_key] = value
            elif not is_paged(key):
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
        """An agent's newest entry, if it has one. Raises :class:`UndecodableRecord`."""
        value = self.entries.get(key)
        if value is None:
            return None
        try:
            return decode_entry(value)
        except UndecodableRecord as error:
            agent_id = key.decode(errors="replace")
            raise UndecodableRecord(
                f"index entry of agent {agent_id!r}: {error}; "
                f"{suggested('repair', agent_id)} replaces it"
            ) from error

    def life(self, key: bytes) -> LifeEntry:
        """An agent's life entry; an empty one if it has none, and `LOST_LIFE` for a damaged one."""
        return life_in(self.lives.get(key, b""))


class IndexTail:
    """The recent records of an index partition, read from its start or from a root on.

    A root's pages cover every record before it. So at each root, the tail forgets all but its
    ``kept`` newest entries, and finds the others through the pages. Not thread-safe.
    """

    def __init__(self, pages: PageReader, skips: set[bytes], kept: int, *, is_whole: bool) -> None:
        self.index = IndexPartition(skips=skips)
        self.is_whole = is_whole
        """Whether ``index`` has the whole partition, so that a look-up needs no pages."""
        self.position: Message | None = None
        """The last position record."""
        self._pages = pages
        self._kept = kept
        self._root: PageRoot | None = None
        self._root_offset = NO_ROOT
        self._removed: set[bytes] = set()
        """The keys with a tombstone after the root. The pages may still have their old records."""
        self._changes: dict[bytes, bytes] = {}
        """The records that change the lists after the root, one for each commit, by key."""
        self._lists: IndexLists | None = None
        """The cached result of :meth:`lists`, which each new position clears."""

    def take(self, messages: Iterable[Message]) -> None:
        """Apply records in order."""
        newest: dict[bytes | None, bytes | None] = {}
        position = None
        for message in messages:
            key = message.key()
            if key != ROOT_KEY:
                newest[key] = message.value()
                if key == POSITION_KEY:
                    position = message
                continue
            # A root covers the records before it, so these are applied first.
            self._apply(newest)
            newest = {}
            with suppress(UndecodableRecord):  # the previous root still covers what was forgotten
                self._begin_at(decode_root(message.value() or b""))
                self._root_offset = offset_of(message)
        self._apply(newest)
        if position is not None:
            self.index.pointer = pointer_in(position)
            self._lists = None
            self.position = position

    def lists(self) -> IndexLists | None:
        """The lists as of the last position. None if the position does not point to this tail's
        root, or if a record of changes is missing or undecodable.
        """
        if self._lists is not None:
            return self._lists
        pointer = self.index.pointer
        if pointer is not None and pointer.offset == self._root_offset:
            changes: Rows = {}
            with suppress(KeyError, UndecodableRecord):
                for number in range(pointer.commits):
                    apply_changes(changes, decode_rows(self._changes[CHANGES_KEY + b"%d" % number]))
                root = self._root or PageRoot()
                self._lists = IndexLists(self._pages, root, changes, pointer.has_waits)
        return self._lists

    def _apply(self, newest: dict[bytes | None, bytes | None]) -> None:
        for key, value in newest.items():
            if not key:
                continue
            if value:
                self._removed.discard(key)
            else:
                self._removed.add(key)
            # A changed entry moves to the end, since `_begin_at` forgets entries from the front.
            self.index.entries.pop(key, None)
            if key.startswith(CHANGES_KEY):
                self._changes[key] = value or b""
        self.index.apply(newest.items())

    def _begin_at(self, root: PageRoot) -> None:
        """Switch to a new root, and forget the oldest records, which its pages cover."""
        self.index.skips.update(decode_skip(skip).digest for skip in root.skips)
        self._root, self._removed, self._changes = root, set(), {}
        for table in (self.index.entries, self.index.lives, self.index.others):
            excess = len(table) - self._kept
            if excess > 0:
                self.is_whole = False
                for key in list(islice(table, excess)):
                    del table[key]

    def begin_lookup(self, keys: Collection[bytes], *, lives: bool) -> PendingLookup:
        """Begin a look-up of agents, or of other keys that pages cover, with the records in memory.
        With ``lives``, it includes the agents' life entries.
        """
        index = self.index
        agent_keys = [key for key in keys if not key.startswith(b"!")]
        other_keys = [key for key in keys if key.startswith(b"!")]
        missing: list[bytes] = []

        def pick(
            table: dict[bytes, bytes], wanted: list[bytes], prefix: bytes = b""
        ) -> dict[bytes, bytes]:
            if not self.is_whole:
                missing.extend(prefix + key for key in wanted if key not in table)
            return {key: table[key] for key in wanted if key in table}

        found = IndexPartition(
            entries=pick(index.entries, agent_keys),
            next_offset=index.next_offset,
            skips=index.skips,
            lives=pick(index.lives, agent_keys, LIFE_KEY) if lives else {},
            others=pick(index.others, other_keys),
            pointer=index.pointer,
        )
        in_pages = [key for key in missing if key not in self._removed]
        return PendingLookup(found, in_pages, self._root, self._pages)


@dataclass(frozen=True, slots=True)
class PendingLookup:
    """The part of a look-up that reads pages. It is separate so that it can run without the lock
    that guards the :class:`IndexTail`.
    """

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
    """Looks agents up in one partition of the index, without a thread.

    Each call reads the records that were written since the last call, or since the root.
    Thread-safe.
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
        """Gets the partition, its position record and the time of each read, so that the check of
        the position need not read that record again.
        """
        self._topic = scans.topic("index")
        self._points = points
        self._partition = partition
        self._skips = skips
        self._tail: IndexTail | None = None
        self._first = 0
        """The partition's oldest offset at the last read."""
        self._start = 0
        self._end = 0
        """``_tail`` was built from the records from ``_start`` to before ``_end``."""
        self._read_s = -math.inf
        """When the last successful read began; minus infinity forces a new one."""
        self._renewed_s = -math.inf
        """When the last renewal ended; infinity while one is pending, so that no second begins."""
        self._lock = SafeLock()

    def lookup(self, keys: Collection[bytes], *, lives: bool = False) -> IndexPartition | None:
        """The current records of some keys. None if the partition has no pages, or if they were
        replaced during both of two attempts.
        """
        found = self.lookup_with_end(keys, lives=lives)
        return None if found is None else found[0]

    def lookup_with_end(
        self, keys: Collection[bytes], *, lives: bool
    ) -> tuple[IndexPartition, int] | None:
        """Like :meth:`lookup`, but also returns the offset up to which the partition was read."""
        for _ in range(2):
            asked_s = suspended_clock()
            with self._lock:
                # Callers that waited for the lock share a read that began after their calls.
                tail = self._tail if self._read_s > asked_s else self._read()
                if tail is None:
                    return None
                pending, end = tail.begin_lookup(keys, lives=lives), self._end
            try:
                return pending.finish(), end
            except PagesOutdated:
                self._read_s = -math.inf
        return None

    def known(
        self, keys: Collection[bytes], position: int, *, lives: bool = False
    ) -> IndexPartition | None:
        """Like :meth:`lookup`, for a caller that has the events from ``position`` on.

        An earlier read is reused if the compactor had come that far. Returns None if the index is
        still behind ``position``.
        """
        # The clock is read before the lock, or waiting for another caller's slow read would make
        # that read look old.
        asked_s = suspended_clock()
        with self._lock:
            tail = self._tail
            reaches_position = tail is not None and tail.index.next_offset >= position
            max_age_s = _KNOWN_S if reaches_position else _BEHIND_S
            if asked_s - self._read_s > max_age_s:
                tail = self._read()
            if tail is None or tail.index.next_offset < position:
                return None
            pending = tail.begin_lookup(keys, lives=lives)
        with suppress(PagesOutdated):
            return pending.finish()
        return None

    def renewal(self) -> Callable[[], None] | None:
        """A function that reads the index again, if the last read is getting too old for
        :meth:`known`. The function reads into a copy, without the lock, so it delays no look-up.
        """
        with self._lock:
            if self._tail is None:
                return None
            if suspended_clock() < max(self._read_s, self._renewed_s) + _RENEW_S:
                return None
            self._renewed_s, fresh = math.inf, copy(self)
        fresh._tail = None  # the copy must not extend the tail that look-ups use

        def renew() -> None:
            with suppress(HeadwaterError):  # the next read that a caller needs reports it
                fresh._read()
            with self._lock:
                self._renewed_s = suspended_clock()
                # A look-up may have read the index in the meantime.
                is_newer = fresh._read_s > self._read_s and fresh._end >= self._end
                if is_newer and fresh._tail is not None:
                    self._tail, self._read_s = fresh._tail, fresh._read_s
                    self._first, self._start, self._end = fresh._first, fresh._start, fresh._end

        return renew

    def lists(self) -> tuple[IndexLists, int] | None:
        """The current lists, and the compactor's position to which they belong. None if there are
        none, or if the life entries behind them still lack information that only ``routes`` has.
        """
        asked_s = suspended_clock()
        with self._lock:
            tail = self._tail
            # As in `lookup`, a read that began after this call is shared.
            if tail is None or self._read_s <= asked_s:
                tail = self._read()
            if tail is None:
                return None
            lists, pointer = tail.lists(), tail.index.pointer
            if lists is None or pointer is None or not pointer.is_complete:
                return None
            return lists, tail.index.next_offset

    def _read(self) -> IndexTail | None:
        """Bring the tail up to the end of the partition; None if the compactor writes no pages."""
        # The tail is put back at the end, so that an exception leaves no half-updated one.
        tail, self._tail = self._tail, None
        now_s = suspended_clock()
        first, end = self._topic.range(self._partition)
        if tail is None or not self._extend(tail, first, end, now_s - self._read_s):
            tail = self._read_anew(first, end)
            if tail is None:
                return None
        self._tail, self._first, self._end, self._read_s = tail, first, end, now_s
        if tail.position is not None or tail.is_whole:
            self._on_position(self._partition, tail.position, now_s)
        return tail

    def _read_anew(self, first: int, end: int) -> IndexTail | None:
        """Read a new tail from the newest root on; None if the compactor writes no pages."""
        reads_whole = end - first <= _SMALL and self._points.is_distant
        start = first if reads_whole else find_tail(self._topic, self._partition, first, end)
        if start is None:
            return None
        pages = PageReader(self._points, self._partition)
        tail = IndexTail(pages, self._skips, kept=0, is_whole=start == first)
        self._start = start
        for batch in index_records(self._topic, self._partition, start, end):
            tail.take(batch)
        if tail.position is not None and tail.index.pointer is None:
            return None
        return tail

    def _extend(self, tail: IndexTail, first: int, end: int, age_s: float) -> bool:
        """Add the new records to ``tail``. Returns False if the caller must read a new tail."""
        is_same_log = first == self._first and end >= self._end
        if not is_same_log or end > self._start + _LONGEST_TAIL:
            return False
        if age_s < _REUSE_S:
            for batch in index_records(self._topic, self._partition, self._end, end):
                tail.take(batch)
            return True
        # After a pause, the tail's last position record must still be there. That shows that the
        # partition was neither truncated nor compacted from there on, which could have removed a
        # tombstone.
        position = tail.position
        if position is None or end - self._end > _SMALL:
            return False
        batches = index_records(self._topic, self._partition, offset_of(position), end)
        records = list(chain(*batches))
        if not records or _identity(records[0]) != _identity(position):
            return False
        tail.take(record for record in records if offset_of(record) >= self._end)
        return tail.index.pointer is not None


def _identity(record: Message) -> object:
    """What identifies a record. After a truncation, another record may have the same offset."""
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
    """Like :func:`read_index`, but reads only one agent's entry; see :func:`read_newest`."""
    index = IndexPartition(skips=set() if skips is None else skips)
    index.apply(read_newest(pool, partition, key).items())
    return index


def read_newest(pool: ReaderPool, partition: int, *keys: bytes) -> dict[bytes, bytes | None]:
    """The newest values of ``keys`` in an index partition, of the compactor's position, and of all
    decisions to skip an event.

    Most records of the index are superseded, so this reads backwards and stops once it has all
    keys. It reads on to the start if the position says that there are decisions to skip.
    """
    topic = pool.topic("index")
    wanted = {*keys, POSITION_KEY}
    newest: dict[bytes, bytes | None] = {}
    for part in topic.scan_back(partition, *topic.range(partition), _FIRST_LOOK, _LOOK_GROWTH):
        older: dict[bytes, bytes | None] = {}
        for message in part:
            key = message.key() or b""
            if key in wanted or key.startswith(SKIP_KEY):
                older[key] = message.value()
        newest = older | newest
        if wanted <= newest.keys() and _has_no_skips(newest[POSITION_KEY]):
            break
    return newest


def _has_no_skips(position: bytes | None) -> bool:
    return position is not None and not codec("Position").decode(position)["skips"]


class IndexFollower:
    """Follows the partitions of the index on a thread, and keeps their recent entries.

    An entry takes about 600 bytes. Of a partition without pages, all entries are kept. After an
    error, the follower reads all partitions anew.
    """

    def __init__(
        self,
        config: Config,
        partitions: int,
        skips: set[bytes],
        points: ReaderPool,
        near: ReaderPool | None = None,
    ) -> None:
        self._config = config
        self._partition_count = partitions
        self._skips = skips
        self._points = points
        self._near = near
        self._kept = FOLLOWED_ENTRIES
        self._partitions: dict[int, IndexTail] = {}
        """The tails that serve look-ups. Each has been read to its partition's end once."""
        self._wanted: Callable[[], Collection[int]] | None = None
        """Returns the partitions to follow; None means all."""
        self._progress = 0
        """The number of records read, by which :meth:`wait` tells a long read from a stalled one.
        """
        self._lock = SafeLock()
        """Guards the contents of the tails."""
        self._ready = SafeEvent()
        self._failure: HeadwaterError | None = None
        self._loops = LoopThreads()
        # Each restart reads the index anew, so retryable errors back off as far as others.
        self._loops.start("index", self._run, Restart(self._fail, longest_retry_s=_LONGEST_PAUSE_S))

    def narrow(self, wanted: Callable[[], Collection[int]]) -> None:
        """Follow only the partitions that ``wanted`` returns, which is called again periodically.
        Look-ups then do not wait for a partition to be read.
        """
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
            previous, progress = progress, self._progress
            if progress == previous:
                raise Unavailable(f"reading the index: no answer in {timeout_s:g} s; try again")
        if (failure := self._failure) is not None:
            raise failure.with_traceback(None)

    def lookup(
        self, partition: int, keys: Collection[bytes], *, lives: bool = False
    ) -> IndexPartition | None:
        """The entries of some agents. None if the follower lacks their partition, or is so far
        behind that its pages are gone.
        """
        self.wait()
        with self._lock:
            if (tail := self._partitions.get(partition)) is None:
                return None
            pending = tail.begin_lookup(keys, lives=lives)
        with suppress(PagesOutdated):
            return pending.finish()
        return None

    def partition(self, partition: int) -> IndexPartition | None:
        """A copy of one partition without ``others`` and ``pointer``, if all of it is in memory."""
        self.wait()
        with self._lock:
            tail = self._partitions.get(partition)
            if tail is None or not tail.is_whole:
                return None
            index = tail.index
            return IndexPartition(
                entries=dict(index.entries),
                next_offset=index.next_offset,
                skips=index.skips,
                lives=dict(index.lives),
            )

    def close(self) -> None:
        """Stop following."""
        self._loops.stop(None)

    def _fail(self, error: HeadwaterError) -> None:
        """Let look-ups raise an error until the index has been read to its ends again."""
        self._failure = error
        self._ready.set()

    def _run(self, stop: threading.Event) -> None:
        """Read the partitions anew, and follow them until ``stop`` is set."""
        tails: dict[int, IndexTail] = {}
        behind: dict[int, int] = {}  # the partitions not yet read to their ends, with those ends
        assign_at_s = -math.inf
        with closing(AssignedConsumer(self._config, _TUNING, _DOING)) as consumer:
            while not stop.is_set():
                if time.monotonic() >= assign_at_s:
                    assign_at_s = time.monotonic() + _ASSIGN_S
                    self._assign(consumer, tails, behind)
                messages = consumer.read(_POLL_S if self._wanted is None else _ASSIGN_S)
                self._progress += len(messages)
                with self._lock:
                    _take_messages(consumer, messages, tails, behind)
                self._publish(tails, behind)

    def _publish(self, tails: dict[int, IndexTail], behind: dict[int, int]) -> None:
        """Let look-ups use the tails that have caught up. For a partition that is still behind,
        they keep using the tail from before the restart, if there is one.
        """
        caught_up = {number: tail for number, tail in tails.items() if number not in behind}
        usable = self._partitions | caught_up
        self._partitions = {number: tail for number, tail in usable.items() if number in tails}
        if not behind:
            self._failure = None
            self._ready.set()

    def _assign(
        self, consumer: AssignedConsumer, tails: dict[int, IndexTail], behind: dict[int, int]
    ) -> None:
        """Drop the partitions that are not wanted any more, and add the new ones."""
        topic = self._config.topic("index")
        wanted = range(self._partition_count) if self._wanted is None else self._wanted()
        for number in tails.keys() - wanted:
            self._partitions.pop(number, None)
            behind.pop(number, None)
            del tails[number]
            consumer.remove(topic, number)
        starts = []
        for number in sorted(wanted - tails.keys()):
            if self._wanted is None or number in self._wanted():  # it may be narrowed meanwhile
                start, tails[number] = self._new_tail(number)
                behind[number] = _UNKNOWN_END
                starts.append(TopicPartition(topic, number, start))
        if starts:
            consumer.add(starts)

    def _new_tail(self, partition: int) -> tuple[int, IndexTail]:
        """The offset from which to read a partition, and an empty tail for it. A large partition is
        read from its root on, if it has one.
        """
        topic = self._points.topic("index")
        first, end = topic.range(partition)
        start = first
        if end - first > 2 * self._kept:
            start = find_tail(topic, partition, first, end) or first
        pages = PageReader(self._points, partition, near=self._near)
        return start, IndexTail(pages, self._skips, self._kept, is_whole=start == first)


def _take_messages(
    consumer: AssignedConsumer,
    messages: Iterable[Message],
    tails: dict[int, IndexTail],
    behind: dict[int, int],
) -> None:
    """Add polled records to their tails, and handle the errors among them."""
    for message in messages:
        number = message.partition() or 0
        error = message.error()
        if error is None:
            if number not in tails:  # the partition was dropped
                continue
            tails[number].take((message,))
            if number in behind:
                _note_read(consumer, behind, message)
        elif error.code() == KafkaError._PARTITION_EOF:
            behind.pop(number, None)
        elif error.code() in OUT_OF_RANGE:
            raise LogEndsEarlier(f"{_DOING}: the leader lacks the next record")
        elif not is_retryable(error):
            raise to_headwater(error, _DOING)


def _note_read(consumer: AssignedConsumer, behind: dict[int, int], message: Message) -> None:
    """Remove a partition from ``behind`` once ``message`` has reached its end.

    This compares with the high watermark, because the client reports an end only after an empty
    fetch, which a busy partition never has.
    """
    number = message.partition() or 0
    if behind[number] < 0:  # the end is not known yet
        place = TopicPartition(message.topic() or "", number)
        with mapped(_DOING):
            _, behind[number] = consumer.client.get_watermark_offsets(place, cached=True)
    if 0 <= behind[number] <= offset_of(message):
        del behind[number]
