"""Which format the running services and nodes read.

A process announces its format in a header of its heartbeats; one without the header reads format 2.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Mapping
from contextlib import suppress

from confluent_kafka import Message

from headwater.clock import Clock, suspended_clock, wall_ms
from headwater.config import Config
from headwater.errors import OutdatedService, Unprovable
from headwater.fleet.components import SERVICES
from headwater.fleet.feed import decoded, partitions_of
from headwater.fleet.records import Heartbeat, NodeMode, ProcessRole
from headwater.kafka.offsets import offset_of
from headwater.kafka.reader import LogEndsEarlier, ReaderPool
from headwater.wire import FORMAT

_HEADER = "format"
FORMAT_HEADERS = [(_HEADER, str(FORMAT).encode())]

LIVES_FORMAT = 4
"""From this format on, processes find finished and sleeping agents, and labels, in the log."""
_GATED = 3
"""The last format that added something which earlier ones misread."""
_VALID_S = 5.0
_HISTORY_MS = 60_000
_SKEW_MS = 5_000
"""How far the clock of a heartbeat's sender may be behind."""


class FormatGate:
    """Holds values of format 3 back while a service or node cannot read them. Thread-safe.

    It reads heartbeats only when asked, so it costs nothing while all values are plain.
    """

    def __init__(self, config: Config, readers: ReaderPool, clock: Clock = suspended_clock) -> None:
        self._topic = readers.topic("heartbeats")
        self._history_ms = max(_HISTORY_MS, config.timing.lease_ms)
        self._clock = clock
        self._lock = threading.Lock()
        self._open_until_s = -math.inf
        self._positions: dict[int, int] = {}
        self._read_ms = 0
        self._outdated: dict[bytes, Heartbeat] = {}
        self._newest: dict[bytes | None, tuple[int, Message]] = {}

    @property
    def is_open(self) -> bool:
        """Whether :meth:`require` would return without reading."""
        return self._clock() < self._open_until_s

    def require(self) -> None:
        """Raise :class:`OutdatedService` while a running service or node reads an older format, and
        :class:`Unavailable` if that cannot be determined.
        """
        with self._lock:
            if self.is_open:
                return
            if names := self._look():
                raise OutdatedService(
                    f"a value needs format {_GATED}, which these running processes cannot read: "
                    f"{', '.join(names)}. Upgrade or stop them, and try again; nothing was "
                    "changed, and plain values can be written meanwhile"
                )
            self._open_until_s = self._clock() + _VALID_S

    def running(self) -> list[tuple[ProcessRole, int]]:
        """The role and the format of each running process, clients included. Raises
        :class:`Unavailable`.
        """
        with self._lock:
            self._look()
            beats = [(decoded(Heartbeat, each), known) for known, each in self._newest.values()]
        now_ms = wall_ms()
        return [(beat.role, known) for beat, known in beats if beat and _runs(beat, now_ms)]

    def _look(self) -> list[str]:
        now_ms = wall_ms()
        self._catch_up(now_ms - self._history_ms)
        self._read_ms = now_ms
        self._outdated = {key: beat for key, beat in self._outdated.items() if _runs(beat, now_ms)}
        since_ms = now_ms - self._history_ms
        self._newest = {k: v for k, v in self._newest.items() if v[1].timestamp()[1] >= since_ms}
        return sorted(set(map(_process_name, self._outdated.values())))

    def _catch_up(self, since_ms: int) -> None:
        """After a recent read, continue without asking for offsets: callers wait meanwhile."""
        if self._read_ms > since_ms:
            with suppress(Unprovable, LogEndsEarlier):
                self._read({number: (at, None) for number, at in self._positions.items()})
                return
        self._read_ms = 0
        self._read(self._unread(since_ms))

    def _read(self, spans: Mapping[int, tuple[int, int | None]]) -> None:
        for partition, messages, _ in self._topic.scan_many(spans):
            for message in messages:
                self._take(message)
                self._positions[partition] = offset_of(message) + 1

    def _unread(self, since_ms: int) -> dict[int, tuple[int, int]]:
        spans = {}
        for partition in range(partitions_of("heartbeats")):
            end = self._topic.end(partition)
            position = self._positions.get(partition, 0)
            first = self._topic.first_after(partition, since_ms) if position < end else None
            if first is not None and first < end:
                spans[partition] = max(first, position), end
            else:
                self._positions[partition] = end
        return spans

    def _take(self, message: Message) -> None:
        announced = dict(message.headers() or ()).get(_HEADER)
        known = int(announced) if announced and announced.isdigit() else _GATED - 1
        self._newest[message.key()] = known, message
        if known >= _GATED:
            return
        beat = decoded(Heartbeat, message)
        if beat is not None and beat.kind == "BEAT" and beat.role is not ProcessRole.CLIENT:
            self._outdated[beat.incarnation] = beat


def _runs(beat: Heartbeat, now_ms: int) -> bool:
    is_recent = now_ms <= beat.sent_at + beat.lease_ms + _SKEW_MS
    return is_recent and beat.kind == "BEAT" and beat.mode is not NodeMode.STOPPED


def _process_name(beat: Heartbeat) -> str:
    if beat.role is ProcessRole.NODE:
        return f"node {beat.node_id!r}"
    return f"{beat.role.lower()} {beat.node_id!r} (`headwater {SERVICES[beat.role]}`)"
