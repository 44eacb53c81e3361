"""Reads of the topics ``events`` and ``index``, without folding or verifying their records.

The *tail* of a partition is its events after the compactor's position. An agent's *life* is what
the index keeps of its lifecycle since its last deletion, such as its kind, status and labels.
"""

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
"""An agent with at most this many records is *young*: folding them all spares a read of its
snapshots.
"""
# How long `connect` waits, in seconds and in round trips.
_OPEN_S, _OPEN_TRIPS = 0.25, 8
_DISTANT_POINTS = {"fetch.message.max.bytes": 64 << 10}
"""A fetch for several partitions brings only one batch that exceeds this."""

OnProgress = Callable[[int, int], None]
"""Called with the partition that is being read and the number of records read so far."""


class IndexedAgent(NamedTuple):
    """What the index says about one agent."""

    entry: IndexEntry | None
    """None if the compactor has not written an entry for the agent."""
    position: int
    """The compactor's position in the agent's partition, where the tail of events begins."""


class RecentEvents(NamedTuple):
    """An agent's index entry, and its later events from the follower's buffer."""

    entry: IndexEntry | None
    earlier: Sequence[Message]
    """The buffered events that the entry already covers; empty unless the agent is young."""
    events: Sequence[Message]
    """The events from the compactor's position to before the offset ``end``."""
    end: int
    life: LifeEntry = NO_LIFE
    """The agent's life as of the entry, if the caller asked for it."""


class LogReader:
    """The follower and the pools of readers for the topics of one cluster. Thread-safe."""

    pool_type: type[ReaderPool] = ReaderPool

    def __init__(self, config: Config, partitions: int, follow_index: bool = False) -> None:
        self.config = config
        self.partitions = partitions
        self.points = self.pool_type(config, clients.POINT_READS)
        """For single records at known offsets."""
        self._has_large_points = self.points.is_distant
        if self._has_large_points:
            self.points.tune(_DISTANT_POINTS)
        self.near = self.pool_type(config, clients.NEAR_READS)
        """For a few records that lie close together."""
        self.scans = self.pool_type(config, clients.SCANS_TO_THE_END)
        """For long reads of committed records."""
        self.undecided = self.pool_type(config, clients.UNDECIDED)
        """For long reads that include open and aborted transactions. ``transactions`` filters the
        events that were read this way.
        """
        self._pools = self.points, self.near, self.scans, self.undecided
        self.guard = self.points.guard
        """Its ``check`` raises :class:`TopicsReplaced` if a topic was created anew."""
        survey = ReaderSurvey(self.points, self.undecided)
        self.check_position = PositionCheck(self.points, self.undecided, survey)
        """Raises if a partition lacks records that its index refers to, as after a truncation."""
        self.follower = EventFollower(config)
        """Buffers the recent events of the partitions in which this process follows agents."""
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
        """The offsets that each open :meth:`reaching` block requires, by a token of the block."""
        self._renewing = ElasticThreads(1, "headwater-renewal")
        self._is_closed = False
        self._index: IndexFollower | None = None
        """Look-ups ask this follower first, if there is one, and otherwise use ``_polled``."""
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
        """Whether round trips to Kafka are so slow that reads should overlap; see
        :mod:`headwater.kafka.consume.overlap`.
        """
        return self.points.is_distant

    def connect(self, *others: Callable[[], object]) -> None:
        """If Kafka is distant, open the readers and call ``others``, all at the same time.

        A broker that does not answer delays this only briefly. Errors are not raised here, but by
        the later calls that meet them.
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
        """Call ``read``, which reads the index. Return its result and :meth:`events_end`.

        The end is asked for during the read, which saves time only if Kafka is distant. Otherwise
        it is None. ``is_glance`` says that the events will come from the follower's buffer. The
        partition's position is then not checked.
        """
        if not self.is_distant:
            return read(), None
        calls: list[Callable[[], object]] = [read, partial(self.events_end, partition)]
        # Where the index is not followed, the check is cheaper after the index was read.
        if not is_glance and self._index is not None and self._index.follows(partition):
            calls.append(partial(self.check_position, partition))
        result, end, *_ = overlap(True, *calls)
        return result, end

    def narrow_index(self, own: Callable[[], frozenset[int]]) -> None:
        """Follow the index only in the ``own`` partitions, and where events are followed."""
        if self._index is not None:
            numbers = range(self.partitions)
            # The follower's position is 0 in a partition that it does not follow.
            self._index.narrow(lambda: own().union(filter(self.follower.position, numbers)))

    def stay_connected(self) -> None:
        """Keep one idle reader in each pool, so that no read waits for a login."""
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
        """Yield the partitions of some agents in order, each with the keys of its agents.

        If ``agent_ids`` is None, yield every partition, with None for its keys.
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
        """Set a lower bound on the end of some partitions of events, for all threads.

        Within the block, a read to the end of such a partition includes all records below its
        offset in ``ends``, or raises :class:`LogEndsEarlier`.
        """
        token = object()
        try:
            self._known_ends[token] = ends
            yield
        finally:
            self._known_ends.pop(token, None)

    def _known_end(self, partition: int) -> int:
        """The highest bound that :meth:`reaching` has set for a partition; 0 without one."""
        blocks = list(self._known_ends.values())  # a copy, since other threads add and remove some
        return max((ends.get(partition, 0) for ends in blocks), default=0)

    def _until(self, partition: int, until: int | None) -> int | None:
        """``until``; but a read to the end (None) gets an offset if :meth:`reaching` bounds it."""
        if until is None and self._known_end(partition):
            return self.events_end(partition)
        return until

    def events_range(self, partition: int) -> tuple[int, int]:
        """The offsets of the oldest event that is kept and of the next one to be written."""
        first, end = self.undecided.topic("events").range(partition)
        return first, max(end, self._known_end(partition))

    def events_end(self, partition: int) -> int:
        """The offset of the next event to be written."""
        return max(self.undecided.topic("events").end(partition), self._known_end(partition))

    def followed_ends(self, partitions: Sequence[int]) -> list[int | None]:
        """The ends of several partitions of events, by one request to each leader.

        They serve as ``until`` in :meth:`recent_events`. So an end is None if the follower lacks
        the partition. It is also None if the partition's leader has not answered.
        """
        ends: dict[int, int] = {}
        followed = {
            number for number in partitions if self.follower.recent_since(number) is not None
        }
        if followed:
            with suppress(Unavailable), self.undecided.lend() as reader:
                ends = reader.reported_ends(self.config.topic("events"), sorted(followed))
        return [ends.get(number) for number in partitions]

    def events(
        self,
        partition: int,
        keys: Container[bytes] | None,
        start: int | None,
        until: int | None = None,
        on_progress: OnProgress | None = None,
    ) -> Iterator[Message]:
        """Yield the events of some agents (None: of all) in a partition, from offset ``start``
        (None: the oldest) to before ``until`` (None: to the end).

        Events of aborted transactions are left out. The read waits for an open transaction only if
        that has an event of these agents.
        """
        records = 0
        until = self._until(partition, until)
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
                first_now, _ = self.events_range(partition)
                if first_now <= first:
                    raise

    def read_decided(self, topic: str, partition: int) -> Iterator[list[Message]]:
        """Yield the batches of a whole partition up to its current end, waiting for open
        transactions.

        A transaction becomes visible in each partition at a different moment, and an open one hides
        later ones. So a normal scan may lack records that the index already refers to.
        """
        end = self.undecided.topic(topic).range(partition)[1]
        yield from self.scans.topic(topic).batches(partition, None, end)

    def index(self, partition: int) -> IndexPartition:
        """One whole partition of the index."""
        if self._index is not None and (followed := self._index.partition(partition)):
            return followed
        return self._read_index(partition, None)

    def index_of(
        self, partition: int, keys: Collection[bytes] | None, *, lives: bool = False
    ) -> IndexPartition:
        """A partition of the index with at least the entries of some agents (None: of all). With
        ``lives``, it is certain to have their life entries, too.
        """
        if keys is None:
            return self.index(partition)
        return self._paged(partition, keys, lives=lives) or self.index(partition)

    def index_with_end(self, partition: int, keys: Collection[bytes]) -> tuple[IndexPartition, int]:
        """The entries and lives of some agents from the brokers, and an offset of the index below
        which they include every record.
        """
        if found := self._polled[partition].lookup_with_end(keys, lives=True):
            return found
        end = self.scans.topic("index").end(partition)
        return self._read_index(partition, None), end

    def lookup(self, partition: int, key: bytes) -> IndexedAgent:
        """An agent's newest index entry, and the offset where the tail of its events begins.

        Pass ``POSITION_KEY`` to get only the offset.
        """
        keys = [] if key == POSITION_KEY else [key]
        index = self._paged(partition, keys, lives=False) or self._read_index(partition, key)
        return IndexedAgent(index.entry(key), index.next_offset)

    def recent_events(
        self, agent_id: str, until: int | None = 0, *, lives: bool = False
    ) -> RecentEvents | None:
        """An agent's index entry, and its events as far as the follower has read.

        They include at least the events below ``until``. None means the end of the log, which takes
        one request. Returns None if the follower lacks events of the tail, or if the read meets a
        terminal error. The caller then has to read from the brokers.
        """
        key, partition = agent_id.encode(), self.partition_of(agent_id)
        buffered_since = self.follower.recent_since(partition)
        if buffered_since is None:
            return None
        lookup = partial(self.known_index, partition, [key], buffered_since, lives=lives)
        self.guard.check()
        with suppress(TerminalError):  # if the error persists, the full recovery reports it
            if until is None:
                index, until = self.with_events_end(partition, lookup, is_glance=True)
            else:
                index = lookup()
            if index is None:
                return None
            if until is None:  # Kafka is near, so the end was not asked for during the read
                until = self.events_end(partition)
            entry, position = index.entry(key), index.next_offset
            is_young = entry is not None and entry.head.sequence <= _YOUNG_RECORDS
            start = buffered_since if is_young else position
            if recent := self.recent_tail(partition, (key,), start, max(position, until)):
                events, end = recent
                covered = bisect_left(events, position, key=offset_of)
                life = index.life(key) if lives else NO_LIFE
                return RecentEvents(entry, events[:covered], events[covered:], end, life)
        return None

    def known_index(
        self, partition: int, keys: Collection[bytes], position: int, *, lives: bool
    ) -> IndexPartition | None:
        """The entries of some agents as of ``position`` or later; None if the index has not come
        that far. An earlier read of the index is reused if possible.
        """
        if self._index is not None and self._index.follows(partition):
            index = self._index.lookup(partition, keys, lives=lives)
            return index if index and index.next_offset >= position else None
        polled = self._polled[partition]
        index = polled.known(keys, position, lives=lives)
        if (renew := polled.renewal()) is not None:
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
        if recent is None:
            return None
        events, end = recent
        return self.transactions.counted(partition, events), end

    def _reread(self, partition: int, key: bytes) -> IndexedAgent:
        """Like :meth:`lookup`, but always from the brokers, since a follower may be behind."""
        index = self._polled[partition].lookup([key]) or self._read_index(partition, key)
        return IndexedAgent(index.entry(key), index.next_offset)

    def other_records(
        self, partition: int, keys: Collection[bytes], position: int = 0
    ) -> IndexPartition | None:
        """Look up records of the index, such as policies and deletions, as of ``position`` or
        later. The pages must cover ``keys``; see ``is_paged``.

        Returns None if the partition's compactor writes no pages, or has not come that far.
        """
        index = self._paged(partition, keys, lives=False)
        if index is not None and index.next_offset < position:  # the follower may be behind
            index = self._polled[partition].lookup(keys)
        if index is None or index.pointer is None:
            return None
        return index if index.next_offset >= position else None

    def lists(self, partition: int) -> tuple[IndexLists, int] | None:
        """A partition's lists and the compactor's position; see :meth:`PolledIndex.lists`."""
        return self._polled[partition].lists()

    def _paged(
        self, partition: int, keys: Collection[bytes], *, lives: bool
    ) -> IndexPartition | None:
        """Look keys up without a scan of the partition; None if the caller has to scan it."""
        if self._index is not None and (index := self._index.lookup(partition, keys, lives=lives)):
            return index
        return self._polled[partition].lookup(keys, lives=lives)

    def from_index(
        self,
        agent_id: str,
        read: Callable[[IndexEntry | None, int], T],
        indexed: IndexedAgent | None = None,
    ) -> T:
        """Call ``read`` with an agent's index entry and the compactor's position. ``indexed`` has
        both if the caller has already looked them up.

        If the events from that position on were deleted, read the index again and repeat the call.
        The first entry may be old, because this process was suspended or follows the index late.
        """
        key, partition = agent_id.encode(), self.partition_of(agent_id)
        entry, start = indexed or self.lookup(partition, key)
        try:
            return read(entry, start)
        except Unprovable:
            newer = self.current_index(partition, key)
            if newer.next_offset <= start:
                raise
            return read(newer.entry(key), newer.next_offset)

    def current_index(self, partition: int, key: bytes | None = None) -> IndexPartition:
        """Read a partition's index, or only its entry for ``key``, from the brokers.

        Retention never deletes the tail. So an index that points before the oldest event either
        shows a loss, or comes from an isolated former leader. Where both are possible, this raises
        :class:`Unavailable`.
        """
        # The oldest offset is read before the index. Both advance, so the other order could show a
        # gap where there is none.
        first, _ = self.events_range(partition)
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
        """Whether the index could have come from a former leader. An unknown number of replicas
        counts as several.
        """
        with self.scans.lend() as reader:
            return reader.replicas(self.config.topic("index"), partition) != 1

    def _read_index(self, partition: int, key: bytes | None) -> IndexPartition:
        if key is None:
            return read_index(self.scans, partition, skips=self.skips)
        return read_entry(self.scans, partition, key, self.skips)
