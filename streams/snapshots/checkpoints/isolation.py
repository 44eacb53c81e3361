"""The nodes that a network partition isolates. Their agents get no checkpoints by time."""

from __future__ import annotations

import logging
import threading
from contextlib import closing

from headwater.concurrency.clock import back_off
from headwater.concurrency.loops import LoopThreads, Restart
from headwater.config import Config
from headwater.errors import HeadwaterError
from headwater.fleet.components import isolated_nodes
from headwater.fleet.records import RecoveryResult
from headwater.fleet.tables import TableUpdate, TopicTables
from headwater.kafka import clients
from headwater.kafka.errors import mapped

log = logging.getLogger("headwater.compactor")

_READ_S = 0.5
_AGAIN_S = 30.0


class IsolatedNodes:
    """A collection of node ids, which a thread keeps up to date from the topic ``outcomes``.

    It stays empty without that topic, since agents may be used without nodes and strategies.
    """

    def __init__(self, config: Config) -> None:
        self._config = config
        self._by_failure: dict[str, list[str]] = {}
        self._loops = LoopThreads(prefix="compactor-")

    def __contains__(self, node_id: object) -> bool:
        return any(node_id in nodes for nodes in tuple(self._by_failure.values()))

    def start(self) -> None:
        """Start the thread, also after :meth:`close`."""
        self._loops = LoopThreads(prefix="compactor-")
        self._loops.start("isolation", self._run, Restart())

    def close(self) -> None:
        """Stop the thread, without waiting: it may be asking brokers that do not answer."""
        self._loops.stop(0.0)

    def take(self, result: RecoveryResult) -> None:
        """Apply the newest record of a recovery."""
        if nodes := isolated_nodes(result):
            self._by_failure[result.failure_id] = nodes
        else:
            self._by_failure.pop(result.failure_id, None)

    def _run(self, stop: threading.Event) -> None:
        while not stop.is_set():
            try:
                if self._await_topic(stop):
                    self._follow(stop)
            except HeadwaterError as error:
                log.debug("recoveries are not followed: %s", error)
                stop.wait(_AGAIN_S)

    def _await_topic(self, stop: threading.Event) -> bool:
        """Wait until the topic ``outcomes`` exists. Returns False if ``stop`` is set first.

        A feed would also wait for its topic, but that wait cannot be stopped.
        """
        admin = clients.admin(self._config)
        topic = self._config.topic("outcomes")
        attempt = 0
        timeout_s = self._config.read_timeout.total_seconds()
        with mapped(f"looking for {topic}"):
            while topic not in admin.list_topics(timeout=timeout_s).topics:
                attempt += 1
                if stop.wait(back_off(attempt, _READ_S, _AGAIN_S)):
                    return False
        return True

    def _follow(self, stop: threading.Event) -> None:
        tables = TopicTables({"outcomes": self._take}, keep_records=False)
        with closing(tables.follow(self._config, {"outcomes": "beginning"}, long_fetches=True)):
            while not stop.is_set():
                tables.read(_READ_S)

    def _take(self, update: TableUpdate) -> None:
        if update.record is None:
            self._by_failure.pop(update.key, None)
        else:
            self.take(update.record)
