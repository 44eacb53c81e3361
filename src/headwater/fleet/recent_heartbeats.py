"""The newest heartbeats of one partition, for calls that ask about a few processes."""

from __future__ import annotations

import math

from headwater.concurrency.clock import suspended_clock, wall_ms
from headwater.concurrency.locks import SafeLock
from headwater.fleet.clients import heartbeat_spans
from headwater.fleet.nodes import NodeProcess, NodeTable
from headwater.fleet.processes import HISTORY_S, process_views
from headwater.kafka.consume.reader import ReaderPool

_FEW = 128
"""To read so many records costs less than the request that would skip them."""


class RecentHeartbeats:
    """Reads only during calls, and no further back than they ask. If it ``is_brief``, its ``table``
    has no agents. Thread-safe.
    """

    def __init__(self, readers: ReaderPool, partition: int, *, is_brief: bool = False) -> None:
        self.table = NodeTable()
        self._readers, self._partition, self._is_brief = readers, partition, is_brief
        self._position = self._read_ms = 0
        self._since_s, self._read_s = math.inf, -math.inf
        """The table has the heartbeats between these times."""
        self._asked_s = 0.0
        """The longest history that a call has needed of this table; the next may need it again."""
        self._lock = SafeLock()

    def live(self, history_s: float = HISTORY_S) -> dict[bytes, NodeProcess]:
        """The live processes by incarnation, from the heartbeats of at least ``history_s``."""
        called_s = suspended_clock()
        with self._lock:
            # Callers that waited for the lock share a read that began after their calls.
            if self._read_s <= called_s or self._since_s > self._read_s - history_s:
                self._read(history_s)
            self._asked_s = max(self._asked_s, history_s)
            views = process_views(self.table, self._read_ms)
            return {v.process.incarnation: v.process for v in views if v.process and v.is_live}

    def _read(self, history_s: float) -> None:
        topic, partition = self._readers.topic("heartbeats"), self._partition
        # How long reading takes does not count as silence.
        now_ms, now_s = wall_ms(), suspended_clock()
        first, end = topic.range(partition)
        table, start, since_s = self.table, self._position, self._since_s
        asked_s = max(self._asked_s, history_s)
        is_near = now_s - self._read_s <= (HISTORY_S if end - start <= _FEW else asked_s)
        if not (is_near and first <= start <= end and since_s <= now_s - history_s):
            table, start = NodeTable(), self._first_since(now_ms - round(history_s * 1000), end)
            table.detailed = "" if self._is_brief else None
            since_s, asked_s = now_s - history_s, history_s
        for message in topic.scan(partition, start, end):
            table.take_message(message, now_s)
        self.table, self._position, self._asked_s = table, end, asked_s
        self._since_s, self._read_s, self._read_ms = since_s, now_s, now_ms

    def _first_since(self, since_ms: int, end: int) -> int:
        topic, partition = self._readers.topic("heartbeats"), self._partition

        def search(time_ms: int) -> dict[int, tuple[int, int]]:
            found = topic.first_after(partition, time_ms)
            return {partition: (end if found is None else found, end)}

        return heartbeat_spans(self._readers.config, since_ms, search, topic.get)[partition][0]

    def has_kind(self, kind: str) -> bool:
        """Whether a node had reported this kind at the last read."""
        return any(kind in each.kinds for each in list(self.table.latest.values()))
