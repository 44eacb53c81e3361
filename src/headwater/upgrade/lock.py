"""The lease in the ``layout`` topic that lets one upgrade or rebuild run at a time.

The holder appends a record regularly. Another process may claim the lease after a whole lease
without a record. Its claim names the offset that it must get, so of two claims only one counts.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress

import msgspec
from confluent_kafka import Message

from headwater.concurrency.clock import ClockReading
from headwater.concurrency.locks import SafeLock
from headwater.concurrency.loops import LoopThreads, Restart
from headwater.config import Config
from headwater.errors import Conflict, Fenced, HeadwaterError
from headwater.kafka import clients
from headwater.kafka.consume.reader import Reader
from headwater.kafka.offsets import delete_before, offset_of
from headwater.kafka.produce.writer import Headers, open_writer
from headwater.kafka.topics.layout import format_headers, read_layout

_KEY = b"!lease"
_RENEWALS = 4
"""How often the holder renews within one lease."""


class _Renewal(msgspec.Struct, frozen=True):
    lease_s: float = 0.0
    claims: int = -1


def _renewal(message: Message) -> _Renewal:
    is_one = message.key() == _KEY
    return msgspec.json.decode(message.value() or b"", type=_Renewal) if is_one else _Renewal()


class UpgradeLock:
    """The right to change an installation. Thread-safe."""

    def __init__(self, config: Config, lease_s: float, command: str = "upgrade") -> None:
        self._rival = f"another `headwater {command}`"
        self._config, self._lease_s = config, lease_s
        self._topic = config.topic("layout")
        self._timeout_s = config.send_timeout.total_seconds()
        self._writer = open_writer(config, "locking the topics")
        self._reader = Reader(config, clients.POINT_READS)
        self._mutex = SafeLock()
        self._next_offset = 0
        self._renewed = ClockReading(-math.inf, -math.inf)

    def acquire(self) -> None:
        """Wait for a lease, and claim it. Raises :class:`Conflict` if another process has it."""
        records = read_layout(self._config)
        end = offset_of(records[-1]) + 1
        time.sleep(max(self._lease_s, *(_renewal(each).lease_s for each in records)))
        if self._append(_KEY, msgspec.json.encode(_Renewal(self._lease_s, end))) != end:
            raise Conflict(f"{self._rival} is running; wait until it has ended")
        self._next_offset = end + 1

    def renew(self) -> None:
        """Extend the lease. Raises :class:`Fenced` if another process has claimed it."""
        self._append_as_holder(_KEY, msgspec.json.encode(_Renewal(self._lease_s)))

    def check(self) -> None:
        """Like :meth:`renew`, but free of cost while at least half of the lease is left."""
        if self._renewed.age_s > self._lease_s / 2:
            self.renew()

    def set_layout(self, value: bytes, format_number: int, *further: Headers) -> None:
        """Replace the layout record atomically: it counts once it is the first. A copy follows it
        with each of the ``further`` headers.
        """
        offset = self._append_as_holder(None, value, format_headers(format_number))
        for headers in further:
            self._append_as_holder(None, value, headers)
        delete_before(clients.admin(self._config), self._topic, {0: offset}, self._timeout_s)

    def close(self) -> None:
        """Disconnect."""
        self._writer.close()
        self._reader.close()

    def _append_as_holder(self, key: bytes | None, value: bytes, headers: Headers = None) -> int:
        with self._mutex:
            sent = ClockReading.now()
            offset = self._append(key, value, headers)
            if offset != self._next_offset and self._was_claimed(offset):
                raise Fenced(f"{self._rival} has taken over; this one has stopped")
            self._next_offset, self._renewed = offset + 1, sent
            return offset

    def _was_claimed(self, until: int) -> bool:
        if self._reader.range(self._topic, 0)[0] > self._next_offset:
            return True
        batches = list(self._reader.scan(self._topic, 0, self._next_offset, until))
        return any(_renewal(each).claims == each.offset() for batch in batches for each in batch)

    def _append(self, key: bytes | None, value: bytes, headers: Headers = None) -> int:
        offsets: list[int] = []
        self._writer.put(self._topic, 0, key, value, offsets.append, headers=headers)
        self._writer.settle()
        return offsets[0]


@contextmanager
def locked(config: Config, lease_s: float, command: str = "upgrade") -> Iterator[UpgradeLock]:
    """Hold the lock for the length of the block. Acquiring it takes at least ``lease_s``."""
    loops, pause_s = LoopThreads(), lease_s / _RENEWALS

    def keep() -> None:
        with suppress(HeadwaterError):  # the holder's next check raises it, if it lasts
            lock.renew()

    with closing(UpgradeLock(config, lease_s, command)) as lock:
        lock.acquire()
        loops.every("upgrade-lease", keep, Restart(longest_s=pause_s), pause_s)
        try:
            yield lock
        finally:
            loops.stop(None)
