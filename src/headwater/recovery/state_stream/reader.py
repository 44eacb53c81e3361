"""Reads the states of changed agents, as a member of a consumer group on ``index``."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, replace

from confluent_kafka import (
    OFFSET_BEGINNING,
    KafkaError,
    KafkaException,
    Message,
    TopicPartition,
)

from headwater.errors import HeadwaterError, RetryableError, Unavailable, UndecodableRecord
from headwater.kafka import clients
from headwater.kafka.consume.assigned import AssignedConsumer
from headwater.kafka.consume.reader import OUT_OF_RANGE
from headwater.kafka.errors import is_retryable, to_headwater
from headwater.kafka.groups.membership import Membership
from headwater.kafka.offsets import offset_of
from headwater.log.fold import FoldedAgent
from headwater.log.snapshots.encoding import IndexEntry
from headwater.log.snapshots.full_and_incremental import POSITION_KEY
from headwater.recovery.bulk import recover_indexed
from headwater.recovery.index import IndexPartition
from headwater.recovery.recover import Failed, Recovery
from headwater.recovery.state_stream.cursor import IndexCursor
from headwater.recovery.state_stream.items import UNKNOWN_VERSION, StateItem, item_for, needs_state
from headwater.recovery.state_stream.known_states import KnownStates

log = logging.getLogger("headwater.states")

_DOING = "following the index"
_BATCH = 500
"""So many agents of a partition are looked up together."""
_MOST_WAITING = 3000
"""While so many agents wait, no further records are read."""
_KNOWN_BYTES = 32 << 20
_FRESH_S = 10.0
"""After so long, the rest of a batch is read again: a slow handler must not get erased states."""
_TEND_S = 1.0
"""How often a reader commits its offsets and takes in changes of its group."""
_RETRY_S = 2.0
_RETRY_DEFERRED_S = 60.0
_LAST_COMMIT_S = 5.0
# The records of the index are small, and the client needs a kilobyte for each.
_INDEX_TUNING = clients.FOLLOWING | {"fetch.message.max.bytes": 16 << 10}
# A slow handler is not dead. With the default of five minutes, its item would be repeated for ever.
_GROUP_TUNING = {"max.poll.interval.ms": 86_400_000}


@dataclass(slots=True)
class _Followed:
    """A partition of this reader."""

    cursor: IndexCursor
    committed: int | None
    """The group's offset; None if it has none that belongs to this reader's scope."""
    looked_up_to: int = 0
    """No look-up may see less of the index than an earlier one, or versions would fall."""
    problem: str = ""
    retry_s: float = -math.inf


class StateReader:
    """One member of ``group``, which reads the agents of ``kinds`` (empty: all). For one thread.

    Call :meth:`poll`, handle the :meth:`items` of each partition that is :meth:`due`, and
    :meth:`finish` each item. After a retryable error, call :meth:`retry`.

    Offsets are committed with the id of ``index`` and with ``scope``. If either is another one, the
    group begins again with all agents. ``revoked`` gets the partitions that this member has lost.
    """

    def __init__(
        self,
        recovery: Recovery,
        group: str,
        *,
        kinds: Collection[str] = (),
        scope: str = "",
        revoked: Callable[[list[int]], object] = lambda _: None,
    ) -> None:
        config = recovery.config
        self._recovery, self._group, self._kinds, self._revoked = recovery, group, kinds, revoked
        self._topic = config.topic("index")
        self._scope = f"{recovery.guard.ids.get(self._topic)} {scope}"
        self._followed: dict[int, _Followed] = {}
        self._known = KnownStates(_KNOWN_BYTES)
        self._tend_s = -math.inf
        self._retry_deferred_s = time.monotonic() + _RETRY_DEFERRED_S
        self._watch_s = -math.inf
        self._events_ends: dict[int, int] = {}
        """The ends of ``events`` at the last look at the compactor."""
        with ExitStack() as opened:
            self._consumer = AssignedConsumer(config, _INDEX_TUNING, _DOING)
            opened.callback(self._consumer.close)
            self.membership = Membership(
                config, group, "index", revoked=self._drop, tuning=_GROUP_TUNING
            )
            opened.callback(self.membership.close)
            self._closing = opened.pop_all()

    def close(self) -> None:
        """Commit what is done, and leave the group."""
        with self._closing:
            self._commit(_LAST_COMMIT_S)

    @property
    def partitions(self) -> list[int]:
        """The partitions that are read now."""
        return list(self._followed)

    def done_below(self) -> dict[int, int]:
        """By partition, the offset of the first record that is not done."""
        return {number: each.cursor.done_below for number, each in self._followed.items()}

    def problem(self) -> str:
        """Why a partition makes no progress; empty if all do. Any thread may call this."""
        if reason := self._consumer.missing_key():
            return reason
        for each in list(self._followed.values()):
            if each.problem and (each.cursor.waiting or time.monotonic() < each.retry_s):
                return each.problem
        return ""

    def poll(self, timeout_s: float) -> None:
        """Read the keys of new records. Waits up to ``timeout_s`` unless a partition is due."""
        self.tend()
        timeout_s = 0 if self.due() else timeout_s
        while sum(len(each.cursor.waiting) for each in self._followed.values()) < _MOST_WAITING:
            messages = self._consumer.read(timeout_s)
            for message in messages:
                self._take(message)
            if not messages:
                return
            timeout_s = 0
            if time.monotonic() >= self._tend_s:
                return
        time.sleep(timeout_s)  # all waiting agents are in partitions that have failed

    def tend(self) -> None:
        """Commit, and take in changes of the group, if that is due. The partition of a running
        :meth:`items` may be lost here, which ends that iterator.
        """
        now_s = time.monotonic()
        if now_s < self._tend_s and self._followed:
            return
        self._recovery.guard.check()
        self._commit()  # first, since the poll may give partitions away
        self.membership.poll()
        try:
            self._follow_assigned()
            self._watch_compactor()
        except RetryableError as error:
            log.warning("%s: %s; trying again", self._group, error)
        self._tend_s = time.monotonic() + _TEND_S

    def due(self) -> list[int]:
        """The partitions in which agents wait."""
        now_s = time.monotonic()
        if now_s >= self._retry_deferred_s:
            self._retry_deferred_s = now_s + _RETRY_DEFERRED_S
            for each in self._followed.values():
                each.cursor.retry(deferred=True)
        followed = self._followed.items()
        return [n for n, each in followed if each.cursor.waiting and now_s >= each.retry_s]

    def items(self, partition: int) -> Iterator[StateItem]:
        """The items of the next agents that wait in a partition."""
        if (followed := self._followed.get(partition)) is None:
            return
        stale_s = time.monotonic() + _FRESH_S
        for item in self._read(partition, followed):
            if not followed.cursor.is_news(item):
                followed.cursor.skip(item.agent_id.encode())
                continue
            yield item
            if self._followed.get(partition) is not followed:
                return
            if time.monotonic() >= stale_s:
                followed.cursor.retry()
                break
        followed.problem = ""

    def finish(self, partition: int, item: StateItem) -> None:
        """Count an item as done. Call it before the next :meth:`tend` or :meth:`poll`."""
        self._followed[partition].cursor.finish(item)

    def retry(self, partition: int, error: HeadwaterError) -> None:
        """After a pause, read the agents of a partition again whose items were not finished."""
        log.warning("%s[%d]: %s; trying again", self._group, partition, error)
        if (followed := self._followed.get(partition)) is not None:
            followed.cursor.retry()
            followed.problem, followed.retry_s = str(error), time.monotonic() + _RETRY_S

    def compactor_problem(self, events_ends: dict[int, int]) -> str:
        """Empty if the compactor has reached these offsets in this reader's partitions."""
        lookup, numbers = self._recovery.lookup, sorted(self._followed.keys() & events_ends.keys())
        behind = [n for n in numbers if lookup(n, POSITION_KEY).position < events_ends[n]]
        if not behind:
            return ""
        return (
            f"{self._group} gets no changes from events{behind}, since no compactor runs or it is "
            "far behind; run `headwater compact` or `headwater up`"
        )

    def is_at_end(self) -> bool:
        """Whether this member has all of its partitions, and has taken every record in them."""
        index = self._recovery.scans.topic("index")
        for number, each in self._followed.items():
            if each.cursor.waiting or each.cursor.end < index.end(number):
                return False
        if len(self._followed) == self._recovery.partitions:
            return True
        return self.membership.is_settled() and not self._unfollowed()

    def _watch_compactor(self) -> None:
        """Without a compactor, the index looks as if no agent changed."""
        if not self._followed or time.monotonic() < self._watch_s:
            return
        self._watch_s = time.monotonic() + self._recovery.config.max_compactor_lag.total_seconds()
        if problem := self.compactor_problem(self._events_ends):
            log.warning("%s", problem)
        self._events_ends = {number: self._recovery.events_end(number) for number in self._followed}

    def _read(self, partition: int, followed: _Followed) -> Iterator[StateItem]:
        cursor = followed.cursor
        keys = cursor.take(_BATCH)
        index = self._look_up(partition, followed, keys)
        entries: dict[bytes, IndexEntry] = {}
        unread: dict[bytes, StateItem] = {}
        known: dict[bytes, FoldedAgent] = {}
        for key in keys:
            entry, item = self._indexed(index, key)
            if item is None or not cursor.is_news(item):
                cursor.skip(key)
            elif entry is not None and needs_state(item):
                entries[key], unread[key] = entry, item
                if (earlier := self._known.pop(key, entry)) is not None:
                    known[key] = earlier
            else:
                self._known.pop(key, None)
                yield item
        for found in recover_indexed(self._recovery, partition, entries, index.next_offset, known):
            key = found.agent_id.encode()
            if isinstance(found, Failed):
                if isinstance(found.error, RetryableError):  # a backup may prove the state later
                    cursor.defer(key)
                yield replace(unread[key], error=found.error)
            elif found.head == entries[key].head:
                if cursor.is_recent(found.agent_id):  # a pass over all agents keeps none
                    self._known.put(key, entries[key], found.agent)
                yield replace(unread[key], recovered=found)
            else:  # the entry was replaced meanwhile, by a record that makes the agent due again
                cursor.skip(key)

    def _look_up(self, partition: int, followed: _Followed, keys: list[bytes]) -> IndexPartition:
        index, end = self._recovery.index_with_end(partition, keys)
        if end < max(followed.cursor.end, followed.looked_up_to):
            self._recovery.doubt_leaders()
            raise Unavailable(f"a broker has served an old copy of {self._topic}[{partition}]")
        followed.looked_up_to = end
        return index

    def _indexed(
        self, index: IndexPartition, key: bytes
    ) -> tuple[IndexEntry | None, StateItem | None]:
        try:
            entry = index.entry(key)
        except UndecodableRecord as error:
            return None, StateItem(agent_id=key.decode(), version=UNKNOWN_VERSION, error=error)
        if entry is None:
            return None, None
        return entry, item_for(entry.head, index.life(key), index.next_offset, self._kinds)

    def _take(self, message: Message) -> None:
        number, error = message.partition() or 0, message.error()
        followed = self._followed.get(number)
        if error is None:
            if followed is not None:
                followed.cursor.note(offset_of(message), message.key() or b"", message.value())
        elif error.code() == KafkaError._PARTITION_EOF:
            if followed is not None:  # this passes the markers of transactions
                followed.cursor.end = max(followed.cursor.end, offset_of(message))
        elif error.code() in OUT_OF_RANGE:
            log.warning("%s[%d] lacks the next record; reading it again", self._topic, number)
            self._recovery.guard.doubt()
            if followed is not None:
                self._consumer.remove(self._topic, number)
                self._follow(number, None)
        elif not is_retryable(error):
            raise to_headwater(error, _DOING)

    def _unfollowed(self) -> list[int]:
        """Partitions that were added to the topic later have no agents."""
        numbers = self.membership.owned - self._followed.keys()
        return sorted(number for number in numbers if number < self._recovery.partitions)

    def _follow_assigned(self) -> None:
        if numbers := self._unfollowed():
            for place in self.membership.member.committed(numbers):
                is_valid = place.offset >= 0 and place.metadata == self._scope
                self._follow(place.partition, place.offset if is_valid else None)

    def _follow(self, number: int, committed: int | None) -> None:
        self._consumer.add([TopicPartition(self._topic, number, committed or OFFSET_BEGINNING)])
        self._followed[number] = _Followed(IndexCursor(committed or 0), committed)

    def _drop(self, numbers: list[int]) -> None:
        for number in numbers:
            if self._followed.pop(number, None) is not None:
                self._consumer.remove(self._topic, number)
        self._revoked(numbers)

    def _commit(self, timeout_s: float | None = None) -> None:
        """A commit that fails only repeats items."""
        places = [
            TopicPartition(self._topic, number, offset, self._scope)
            for number, offset in self.done_below().items()
            if offset != self._followed[number].committed
        ]
        try:
            answers = self.membership.member.commit(places, timeout_s) if places else []
        except KafkaException as error:
            log.info("%s: offsets not committed: %s", self._group, error.args[0].str())
            return
        for place in answers:
            if place.error is None:
                self._followed[place.partition].committed = place.offset
