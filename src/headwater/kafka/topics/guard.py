"""Stops a running process once the topics that it connected to are no longer the same.

Stored records refer to each other by offset, so they are valid only in the topics that they were
written in. Kafka's clients continue in a new topic of the same name without an error.

A process checks the topic ids when it connects, and a partition's position before its first read.
It repeats both at least every 10 s of use. The compactor also checks before it commits, and
retention before it deletes. A truncation is found even after the log has grown again. A broker that
has just lost leadership also reports a short log, so a replicated partition raises Unavailable
until the expected records or different ones appear. A new process cannot detect the loss of the
newest checkpoints, or of events after the compactor's position. If all topics were deleted, it sees
an empty cluster.
"""

from __future__ import annotations

import logging
import math
import os
import threading
from collections.abc import Iterable, Mapping
from concurrent.futures import wait
from typing import NoReturn
from weakref import WeakSet

from headwater.concurrency.clock import suspended_clock
from headwater.concurrency.locks import SafeLock
from headwater.concurrency.renewal import Renewal
from headwater.config import Config
from headwater.errors import HeadwaterError, RetryableError, TopicsReplaced
from headwater.kafka import clients
from headwater.kafka.topics.identity import AskedIds, ask_ids, told_id, told_ids, topic_id

log = logging.getLogger("headwater.kafka")

RECOVER = (
    "To recover, stop all processes and run `headwater restore-cluster --from URL` with a backup, "
    "under a new prefix or on an empty cluster; see docs/backup.md#lost-topics"
)
REBUILD = (
    "To recover, stop all processes and run `headwater rebuild`, which derives snapshots and index "
    "from the events again; see docs/replay.md"
)
TABLES = ("snapshots", "index")
"""The changelog tables, which a rebuild derives again."""

_VALID_S = 2.0
"""For how long an answer serves readers."""
_PATIENCE_S, _DOUBTING_S = 0.25, 3.0
_WATCH_S = 5.0

SeenEnds = dict[tuple[str, int], int]
"""The last end that one reader or writer saw, by topic and partition."""


class TopicGuard:
    """Compares the ``ids`` that topics had at connect, by their full names, with their present
    ones: every few seconds while they are read, and at once if a log has become shorter. No answer
    is no evidence. A ``failure`` is final. Thread-safe.
    """

    def __init__(self, config: Config, ids: Mapping[str, str | None]) -> None:
        self.ids = dict(ids)
        self.failure: str | None = None
        self.missing: set[str] = set()
        """The topics that did not exist in the last two answers. That causes an alert, but no
        ``failure``, because a broker's metadata may be stale."""
        self._absent: set[str] = set()
        self.unanswered = 0
        """How many comparisons in a row have failed."""
        self.was_rebuilt = False
        """Whether the layout names a rebuild, which may have accepted a loss of records."""
        self.lossy_rebuilds = 0
        """How many rebuilds may have lowered versions; see ``TopicBinding.forks``."""
        self.restored_at = 0
        """What `restore_mark.mark_in` has found at the last connection."""
        self.positions_checked_s: dict[int, float] = {}
        """When each partition last passed its `PositionCheck`."""
        self._config = config
        self._lock = SafeLock()
        self._users: WeakSet[object] = WeakSet()
        self._admin = clients.LastingAdmin(config)
        self._asked: AskedIds | None = None
        self._asked_s = suspended_clock()
        self._doubted_s = -math.inf
        self._renewal = Renewal(_VALID_S)
        self._empty: set[tuple[str, int]] = set()

    def attach(self, user: object) -> None:
        """Stay connected between checks, until :meth:`detach`."""
        self._users.add(user)

    def detach(self, user: object) -> None:
        """Disconnect if that was the last user."""
        self._users.discard(user)
        if not self._users:
            with self._lock:
                self._disconnect()

    def check(self, *, now: bool = False) -> None:
        """Raise :class:`TopicsReplaced` if a topic is another one; ``now``: by a new request."""
        since_s = max(suspended_clock() - (0.0 if now else _VALID_S), self._doubted_s)
        if self.failure is None and self._asked_s <= since_s and any(self.ids.values()):
            with self._lock:
                if self._asked_s <= since_s:
                    self._compare()
        if self.failure is not None:
            raise TopicsReplaced(self.failure)

    def renew_soon(self) -> None:
        """Compare in the background, if :meth:`check` would soon have to."""
        self._renewal.start_if_due(suspended_clock() - self._asked_s, self._renew)

    def _renew(self) -> None:
        """Only an answer extends the last check, and none settles a doubt that came meanwhile."""
        with self._lock:
            asked_s = suspended_clock()
            is_due = self._asked is None and asked_s - self._asked_s >= _VALID_S / 2
            if not (is_due and self._users and any(self.ids.values())):
                return
            asked = ask_ids(self._admin.client, self._config, self.ids)
        if not wait(asked.values(), _DOUBTING_S).not_done:
            with self._lock:
                self._take(asked)
                self._asked_s = max(self._asked_s, asked_s)

    def topic_id(self, name: str) -> str | None:
        """As :func:`topic_id`, over the connection that stays between checks."""
        topic = self._config.topic(name)
        try:
            with self._lock:
                admin = self._admin.client if self._users else None
            if admin is not None:
                return told_id(ask_ids(admin, self._config, [topic])[topic], topic)
        except RetryableError as error:
            log.debug("%s", error)
            with self._lock:
                self._disconnect()  # it may be stranded, or its broker frozen
        finally:
            admin = None  # an error's traceback would keep its threads
        return topic_id(self._config, name)

    def doubt(self) -> None:
        """A log seems to have lost records: check ids and positions before they are used again."""
        self._doubted_s, self.positions_checked_s = suspended_clock(), {}

    def doubt_position(self, partition: int) -> None:
        """Check one partition's position before it is used again."""
        checked = self.positions_checked_s.copy()  # a check in progress notes in the old one
        checked.pop(partition, None)
        self.positions_checked_s = checked

    def saw_ends(self, seen: SeenEnds, topic: str, ends: Mapping[int, int]) -> None:
        """Check at once if a partition has become shorter, or is empty for the first time."""
        if topic not in self.ids:
            return
        for partition, end in ends.items():
            place = topic, partition
            before, seen[place] = seen.get(place, 0), end
            if end < before:
                self.doubt()
            elif end:
                self._empty.discard(place)
            elif place not in self._empty:
                self._doubted_s = suspended_clock()
        self.check()
        self._empty.update([(topic, partition) for partition, end in ends.items() if not end])

    def refuse(self, cause: str, advice: str = RECOVER) -> NoReturn:
        """Raise :class:`TopicsReplaced`, now and at each further check."""
        self.failure = self.failure or f"{cause}. {advice}"
        raise TopicsReplaced(self.failure)

    def note_rewound(self, partition: int, offset: int, reached: int) -> None:
        """Fail because an event was acknowledged below an offset that the log had ``reached``."""
        self.failure = self.failure or (
            f"{self._config.topic('events')}[{partition}] acknowledged a record at offset "
            f"{offset}, but had reached {reached} before: the topic was deleted and created again, "
            f"or the partition was truncated. {RECOVER}"
        )

    def watch(self, stop: threading.Event) -> None:
        """Check regularly until ``stop`` is set, for processes that may read nothing for long."""
        self.attach(stop)
        try:
            while not stop.wait(_WATCH_S):
                self.check()
        finally:
            self.detach(stop)

    def _compare(self) -> None:
        """Wait briefly for a new request. An unanswered one is only looked at again, so that a
        frozen broker does not hold up every check.
        """
        asked_s = suspended_clock()
        try:
            if self._asked is not None and all(each.done() for each in self._asked.values()):
                self._take(self._asked)
            if self._asked is None:
                self._asked = asked = ask_ids(self._admin.client, self._config, self.ids)
                patience_s = _DOUBTING_S if self._doubted_s >= self._asked_s else _PATIENCE_S
                if not wait(asked.values(), patience_s).not_done:
                    self._take(asked)
        except HeadwaterError as error:
            log.debug("%s", error)
            self.unanswered += 1
            self._disconnect()  # it may be stranded
        # A doubt during the request needs another one; time spent waiting does not.
        self._asked_s = asked_s if self._asked is None else suspended_clock()
        if not self._users:
            self._disconnect()

    def _disconnect(self) -> None:
        self._asked = None
        self._admin.close()

    def _take(self, asked: AskedIds) -> None:
        if asked is self._asked:
            self._asked = None
        told = told_ids(asked)
        self.unanswered = 0
        absent = {name for name, each in told.items() if each is None and self.ids[name]}
        self.missing, self._absent = absent & self._absent, absent
        if replaced := differing(self.ids, told):
            advice = advice_for(name.removeprefix(self._config.prefix) for name in replaced)
            self.failure = self.failure or (
                f"{', '.join(replaced)}: deleted and created again while this process ran, or it "
                f"now reaches a copy in another cluster. {advice}"
            )


def advice_for(lost: Iterable[str]) -> str:
    """How to recover from the loss of these topics, which are named without the prefix."""
    names = set(lost)
    return REBUILD if names and names <= set(TABLES) else RECOVER


def differing(ids: Mapping[str, str | None], others: Mapping[str, str | None]) -> list[str]:
    """The topics whose ids are both known, and not the same."""
    return [name for name, each in ids.items() if each and others.get(name) not in (None, "", each)]


_guards: dict[tuple[int, str, str], TopicGuard] = {}


def guard_of(config: Config) -> TopicGuard:
    """The guard of this process's last connect to these topics; else one that compares nothing."""
    return _guards.get(_key(config)) or TopicGuard(config, {})


def guard_topics(config: Config, ids: Mapping[str, str | None]) -> None:
    """After a connect. Earlier connections keep their guard, and fail if the ids have changed."""
    guard = guard_of(config)
    if guard.failure is None and guard.ids == ids:
        guard.positions_checked_s = {}
    else:
        guard.doubt()
        _guards[_key(config)] = TopicGuard(config, ids)


def _key(config: Config) -> tuple[int, str, str]:
    # A forked process must neither use nor free its parent's client.
    return os.getpid(), config.bootstrap_servers, config.prefix
