"""Reads the records of events and index, without folding or proving them."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from contextvars import copy_context
from functools import partial
from typing import NamedTuple, TypeVar

from confluent_kafka import Message

from headwater.concurrency.threads import ElasticThreads, call_within, together
from headwater.config import Config
from headwater.errors import (
    TerminalError,
    Unavailable,
    Unprovable,
)
from headwater.kafka import clients
from headwater.kafka.consume.follower import EventFollower
from headwater.kafka.consume.overlap import overlap
from headwater.kafka.consume.reader import ReaderPool
from headwater.kafka.consume.transaction_outcomes import TransactionOutcomes
from headwater.kafka.health.round_trips import round_trips_of
from headwater.kafka.offsets import offset_of
from headwater.kafka.topics.positions import PositionCheck, ReaderSurvey
from headwater.log.chain import partition_of
from headwater.log.lifecycle.entry import NO_LIFE, LifeEntry
from headwater.log.snapshots.encoding import IndexEntry
from headwater.log.snapshots.full_and_incremental import POSITION_KEY
from headwater.recovery.index import (
    IndexFollower,
    IndexPartition,
    PolledIndex,
    read_entry,
    read_index,
)
from headwater.recovery.pages import IndexLists

T = TypeVar("T")

_YOUNG_RECORDS = 64
_OPEN_S, _OPEN_TRIPS = 0.25, 8
_DISTANT_POINTS = {"fetch.message.max.bytes": 64 << 10}
"""A fetch for several partitions brings only one batch that exceeds this."""

OnProgress = Callable[[int, int], None]
"""Called with the partition that is being read and the number of records read so far."""


class RecentEvents(NamedTuple):
    """An agent's index entry, and its events from there to before the offset ``end``. Of a young
    agent, ``earlier`` has the buffered events that the entry already covers.
    """

    entry: IndexEntry | None
    earlier: Sequence[Message]
    events: Sequence[Message]
    end: int
    life: LifeEntry = NO_LIFE
    """As of the entry, if it was asked for."""


class LogReader:
    """The follower and the pools of readers for the topics of one cluster. Thread-safe."""

    pool_type: type[ReaderPool] = ReaderPool

    def __init__(self, config: Config, partitions: int, follow_index: bool = False) -> None:
        self.config = config
        self.partitions = partitions
        self.points = self.pool_type(config, clients.POINT_READS)
        self._has_large_points = self.points.is_distant
        if self._has_large_points:
            self.points.tune(_DISTANT_POINTS)
        self.near = self.pool_type(config, clients.NEAR_READS)
        self.scans = self.pool_type(config, clients.SCANS_TO_THE_END)
        self.undecided = self.pool_type(config, clients.UNDECIDED)
        self._pools = self.points, self.near, self.scans, self.undecided
        self.guard = self.points.guard
        survey = ReaderSurvey(self.points, self.undecided)
        self.check_position = PositionCheck(self.points, self.undecided, survey)
        self.follower = EventFollower(config)
        self.transactions = TransactionOutcomes(
            config.topic("events"),
            config.read_timeout.total_seconds(),
            self.undecided,
            self.scans,
        )
        self.skips: set[bytes] = set()
        """Digests of the records that operators decided to skip, as far as the index was read."""
        self._polled = [
            PolledIndex(self.scans, self.points, number, self.skips, self.check_position.note)
            for number in range(partitions)
        ]
        self._known_ends: dict[object, Mapping[int, int]] = {}
        self._renewing, self._is_closed = ElasticThreads(1, "headwater-renewal"), False
        self._index: IndexFollower | None = None
        if follow_index:
            self._index = IndexFollower(config, partitions, self.skips, self.points, self.near)

    def close(self) -> None:
        """Stop following the index and close the readers."""
        self._is_closed = True
        self._renewing.retire()
        if self._index is not None:
            self._index.close()
        self.follower.close()
        self.check_position.close()
        for pool in self._pools:
            pool.close()

    @property
    def is_distant(self) -> bool:
        """Whether reads should overlap; see :mod:`headwater.kafka.consume.overlap`."""
        return self.points.is_distant

    def connect(self, *others: Callable[[], object]) -> None:
        """If Kafka is distant, open the readers and ``others`` side by side. A broker that does not
        answer delays this only briefly, and errors are left to the calls that meet them.
        """
        if not self.is_distant:
            return
        connect = partial(
            together,
            partial(self.points.connect, 3, ("snapshots", "index", "events"), self.partitions),
            partial(self.scans.connect, 2, ("index", "routes", "heartbeats"), self.partitions),
            partial(self.undecided.connect, 2, ("events", "snapshots"), self.partitions),
            partial(self.guard.check, now=True),
            *others,
        )
        patience_s = round_trips_of(self.config).patience_s(_OPEN_S, _OPEN_TRIPS)
        with suppress(RuntimeError):  # the program is ending, and starts no thread
            call_within(patience_s, lambda: self._renewing.submit(copy_context().run, connect))

    def with_events_end(
        self, partition: int, read: Callable[[], T], *, is_glance: bool = False
    ) -> tuple[T, int | None]:
        """A read of the index, and :meth:`events_end` if asking meanwhile saves time."""
        if not self.is_distant:
            return read(), None
        # Where the index is not followed, the check is shorter after its read.
        checks = not is_glance and self._index is not None and self._index.follows(partition)
        check = [partial(self.check_position, partition)] if checks else []
        found, end, *_ = overlap(True, read, partial(self.events_end, partition), *check)
        return found, end

    def narrow_index(self, own: Callable[[], frozenset[int]]) -> None:
        """Follow the index only in the ``own`` partitions, and where events are followed."""
        if self._index is not None:
            numbers = range(self.partitions)
            self._index.narrow(lambda: own().union(filter(self.follower.position, numbers)))

    def stay_connected(self) -> None:
        """Keep one idle reader of each kind, so that no read waits for a login."""
        for pool in self._pools:
            pool.kept = 1

    def doubt_leaders(self) -> None:
        """Have each reader look up partition leaders again."""
        self.follower.doubt_leaders()
        for pool in self._pools:
            pool.doubt_leaders()

    def partition_of(self, agent_id: str) -> int:
        """The agent's partition of events, snapshots and index."""
        return partition_of(agent_id.encode(), self.partitions)

    def by_partition(
        self, agent_ids: Iterable[str] | None
    ) -> Iterator[tuple[int, set[bytes] | None]]:
        """Partitions in order, each with the keys of its agents. For None every partition, with
        None instead of keys.
        """
        if agent_ids is None:
            yield from ((number, None) for number in range(self.partitions))
            return
        wanted: dict[int, set[bytes]] = {}
        for key in map(str.encode, agent_ids):
            wanted.setdefault(partition_of(key, self.partitions), set()).add(key)
        yield from sorted(wanted.items())

    @contextmanager
    def reaching(self, ends: Mapping[int, int]) -> Iterator[None]:
        """Within the block, a read to the end of one of these partitions goes at least to before
        its offset, or raises :class:`LogEndsEarlier`. That holds for all threads.
        """
        token = object()
        try:
            self._known_ends[token] = ends
            yield
        finally:
            self._known_ends.pop(token, None)

    def _known_end(self, partition: int) -> int:
        return max((each.get(partition, 0) for each in list(self._known_ends.values())), default=0)

    def _until(self, partition: int, until: int | None) -> int | None:
        return self.events_end(partition) if until is None and self._known_end(partition) else until

    def events_range(self, partition: int) -> tuple[int, int]:
        """The offsets of the oldest event that is kept and of the next one to be written."""
        first, end = self.undecided.topic("events").range(partition)
        return first, max(end, self._known_end(partition))

    def events_end(self, partition: int) -> int:
        """The offset of the next event to be written."""
        return max(self.undecided.topic("events").end(partition), self._known_end(partition))

    def followed_ends(self, partitions: Sequence[int]) -> list[int | None]:
        """:meth:`events_end` for glances, by one request to each leader. None for a partition that
        the follower lacks, or whose leader has not answered.
        """
        ends: dict[int, int] = {}
        if followed := {p for p in partitions if self.follower.recent_since(p) is not None}:
            with suppress(Unavailable), self.undecided.lend() as reader:
                ends = reader.told_ends(self.config.topic("events"), sorted(followed))
        return [ends.get(number) for number in partitions]

    def events(
        self,
        partition: int,
        keys: Container[bytes] | None,
        start: int | None,
        until: int | None = None,
        on_progress: OnProgress | None = None,
    ) -> Iterator[Message]:
        """The events of some agents (None: of all) in a partition, from offset ``start`` (None: the
        oldest) to before ``until`` (None: to the end). Without those of aborted transactions; an
        open one is waited for only if it has an event of these agents.
        """
        records, until = 0, self._until(partition, until)
        self.check_position(partition)
        for batch in self.undecided.topic("events").batches(partition, start, until):
            wanted = []
            for message in batch:
                key = message.key()
                if key is not None and (keys is None or key in keys):
                    wanted.append(message)
            yield from self.transactions.counted(partition, wanted)
            records += len(batch)
            if on_progress is not None:
                on_progress(partition, records)

    def read_events(self, agent_id: str, offsets: Sequence[int]) -> dict[int, bytes]:
        """The values of an agent's events by offset, without deleted ones.

        Raises :class:`Unavailable` if one is missing that was not deleted: an isolated broker that
        still claims to lead the partition has an old end of the log.
        """
        partition = self.partition_of(agent_id)
        return self.undecided.topic("events").get_many(partition, offsets, strict=True)

    def from_oldest_event(self, partition: int, read: Callable[[int], T]) -> T:
        """Call ``read`` with the offset of the partition's oldest event.

        If retention deletes events that ``read`` was about to read, repeat the call.
        """
        while True:
            first, _ = self.events_range(partition)
            try:
                return read(first)
            except Unprovable:
                if self.events_range(partition)[0] <= first:
                    raise

    def read_decided(self, topic: str, partition: int) -> Iterator[list[Message]]:
        """Batches of a whole partition up to its current end. Waits for open transactions.

        A transaction becomes visible in each partition at another moment, and an open one hides
        later ones. So a normal scan may lack records that the index already refers to.
        """
        end = self.undecided.topic(topic).range(partition)[1]
        yield from self.scans.topic(topic).batches(partition, None, end)

    def index(self, partition: int) -> IndexPartition:
        """One whole partition of the index."""
        followed = None if self._index is None else self._index.partition(partition)
        return followed or self._read_index(partition, None)

    def index_of(
        self, partition: int, keys: Collection[bytes] | None, *, lives: bool = False
    ) -> IndexPartition:
        """A partition of the index with at least the entries of some agents (None: of all)."""
        found = None if keys is None else self._paged(partition, keys, lives=lives)
        return found or self.index(partition)

    def lookup(self, partition: int, key: bytes) -> tuple[IndexEntry | None, int]:
        """An agent's newest index entry, and the offset where the tail of its events begins."""
        agents = [] if key == POSITION_KEY else [key]
        index = self._paged(partition, agents, lives=False)
        index = index or self._read_index(partition, key)
        return index.entry(key), index.next_offset

    def recent_events(
        self, agent_id: str, until: int | None = 0, *, lives: bool = False
    ) -> RecentEvents | None:
        """An agent as far as the follower has read, and at least to before ``until`` (None: to the
        end of the log, which takes one request). None if the follower lacks events of the tail.
        """
        key, partition = agent_id.encode(), self.partition_of(agent_id)
        if (since := self.follower.recent_since(partition)) is None:
            return None
        read = partial(self.known_index, partition, [key], since, lives=lives)
        self.guard.check()
        with suppress(TerminalError):  # a full recovery reports it, if it is not past
            index, until = (
                self.with_events_end(partition, read, is_glance=True)
                if until is None
                else (read(), until)
            )
            if index is None:
                return None
            until = self.events_end(partition) if until is None else until
            entry, start = index.entry(key), index.next_offset
            is_young = entry is not None and entry.head.sequence <= _YOUNG_RECORDS
            first = since if is_young else start
            if recent := self.recent_tail(partition, (key,), first, max(start, until)):
                events, end = recent
                covered = bisect_left(events, start, key=offset_of)
                life = index.life(key) if lives else NO_LIFE
                return RecentEvents(entry, events[:covered], events[covered:], end, life)
        return None

    def known_index(
        self, partition: int, keys: Collection[bytes], position: int, *, lives: bool
    ) -> IndexPartition | None:
        """The entries of some agents as of ``position`` or later, from an earlier read if that will
        do. None if the index has not come that far.
        """
        if self._index is not None and self._index.follows(partition):
            index = self._index.lookup(partition, keys, lives=lives)
            return index if index and index.next_offset >= position else None
        index = self._polled[partition].known(keys, position, lives=lives)
        if (renew := self._polled[partition].renewal()) is not None:
            with suppress(RuntimeError):  # the program is ending
                self._renewing.submit(self._unless_closed, renew)
        return index

    def _unless_closed(self, read: Callable[[], None]) -> None:
        if not self._is_closed:
            read()

    def recent_tail(
        self, partition: int, keys: Collection[bytes], start: int, until: int = 0
    ) -> tuple[Sequence[Message], int] | None:
        """:meth:`EventFollower.recent`, without the events of aborted transactions."""
        self.guard.check()
        recent = self.follower.recent(partition, keys, start, until)
        return recent and (self.transactions.counted(partition, recent[0]), recent[1])

    def _reread(self, partition: int, key: bytes) -> tuple[IndexEntry | None, int]:
        """:meth:`lookup` from the brokers, not from a follower."""
        index = self._polled[partition].lookup([key]) or self._read_index(partition, key)
        return index.entry(key), index.next_offset

    def other_records(
        self, partition: int, keys: Collection[bytes], position: int = 0
    ) -> IndexPartition | None:
        """A partition of the index with these keys, which pages have, as of ``position`` or later.
        None if its compactor writes no pages.
        """
        found = self._paged(partition, keys, lives=False)
        if found is not None and found.next_offset < position:
            found = self._polled[partition].lookup(keys)
        return found if found and found.pointer and found.next_offset >= position else None

    def lists(self, partition: int) -> tuple[IndexLists, int] | None:
        """See :meth:`PolledIndex.lists`."""
        return self._polled[partition].lists()

    def _paged(
        self, partition: int, keys: Collection[bytes], *, lives: bool
    ) -> IndexPartition | None:
        found = None if self._index is None else self._index.lookup(partition, keys, lives=lives)
        return found or self._polled[partition].lookup(keys, lives=lives)

    def from_index(
        self,
        agent_id: str,
        read: Callable[[IndexEntry | None, int], T],
        found: tuple[IndexEntry | None, int] | None = None,
    ) -> T:
        """Call ``read`` with the result of :meth:`lookup` for an agent, which may be ``found``.

        If the events from there on were deleted, read the index again and repeat the call: the
        known entry may be old, because this process was suspended or follows the index late.
        """
        key, partition = agent_id.encode(), self.partition_of(agent_id)
        entry, start = found or self.lookup(partition, key)
        try:
            return read(entry, start)
        except Unprovable:
            newer = self.current_index(partition, key)
            if newer.next_offset <= start:
                raise
            return read(newer.entry(key), newer.next_offset)

    def current_index(self, partition: int, key: bytes | None = None) -> IndexPartition:
        """A partition's index, or its entry for ``key``, from the brokers.

        Retention keeps the tail. An index that points before the oldest event shows a loss, or is
        that of an isolated former leader. Where both are possible, this raises Unavailable.
        """
        first = self.events_range(partition)[0]  # first, since both advance
        self.scans.doubt_leaders()
        index = self._read_index(partition, key)
        if index.next_offset < first and self._has_replicated_index(partition):
            raise Unavailable(
                f"the index covers {self.config.topic('events')}[{partition}] up to offset "
                f"{index.next_offset}, but records below offset {first} were deleted. Its broker "
                "may be isolated; try again. If this lasts, events were deleted before the "
                "compactor read them: run `headwater doctor`"
            )
        return index

    def _has_replicated_index(self, partition: int) -> bool:
        with self.scans.lend() as reader:
            return reader.replicas(self.config.topic("index"), partition) != 1

    def _read_index(self, partition: int, key: bytes | None) -> IndexPartition:
        if key is None:
            return read_index(self.scans, partition, skips=self.skips)
        return read_entry(self.scans, partition, key, self.skips)
