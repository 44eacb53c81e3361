"""Compares this process's wall clock with the brokers', which is the reference.

The topic ``heartbeats`` has ``LogAppendTime``, so each delivery report has the broker's time. A
process without heartbeats sends a probe there. See docs/decisions/kafka.md.

Notes:
- A process measures before its first write, and again after its wall clock has jumped. A change
  waits for no other measurement.
- A topic that keeps the sender's time proves nothing, so then nothing is refused.
- If a machine is paused and its clocks resume where they stopped, only the next measurement shows
  that. Until then, its writes have the old time.
"""

from __future__ import annotations

import logging
import math
import os
import time
from contextlib import closing, suppress
from typing import NamedTuple

from confluent_kafka import TIMESTAMP_LOG_APPEND_TIME, KafkaError, Message

from headwater.concurrency.clock import suspended_clock, wall_ms, wall_s
from headwater.concurrency.threads import check_cancelled, pause
from headwater.config import Config
from headwater.errors import HeadwaterError, RetryableError, Unavailable, WrongClock
from headwater.kafka import clients
from headwater.kafka.errors import mapped
from headwater.kafka.health.clock_skew import REFUSED_MS, WARNED_MS, Skew, describe_skew
from headwater.kafka.health.quotas import quota_clause
from headwater.kafka.produce.delivery import DeliveryReport
from headwater.kafka.topics.specs import HEARTBEATS
from headwater.log.chain import partition_of
from headwater.wire import codec

log = logging.getLogger("headwater.clock")

SKEW_HEADER = "skew"
"""On heartbeats and probes: by how many ms the sender's clock is ahead, if that is notable."""

_JUMP_S = 5.0
_FRESH_S = 60.0
_REFUSING_S = 1.0
"""A refusal is repeated for so long without a measurement. The broker's clock may be corrected."""
_SHARED_S = 0.25
"""Threads that need a measurement at once wait so long for each other's probe."""
_STEP_S = 0.01


class _Measurement(NamedTuple):
    skew: Skew
    origin_s: float
    """The wall clock less the steady one, at the sending. It changes when the wall clock jumps."""
    reported_s: float
    fresh_until_s: float
    """Until then a write needs no other measurement, unless the wall clock jumps."""
    behind_ms: int


def _origin_s() -> float:
    return wall_s() - suspended_clock()


class BrokerClock:
    """The last measurement of a process. Thread-safe."""

    def __init__(self) -> None:
        self.last = _Measurement(Skew(), math.inf, -math.inf, -math.inf, 0)

    @property
    def skew(self) -> Skew:
        """Unknown before the first measurement, and after a jump of the wall clock."""
        last = self.last
        return last.skew if abs(_origin_s() - last.origin_s) < _JUMP_S else Skew()

    @property
    def age_s(self) -> float:
        """The age of the measurement; infinite without one, and after a jump."""
        last, now_s = self.last, suspended_clock()
        has_jumped = abs(wall_s() - now_s - last.origin_s) >= _JUMP_S
        return math.inf if has_jumped else now_s - last.reported_s

    @property
    def was_refused(self) -> bool:
        """Whether the last measurement was beyond the limit, whatever the clock has done since."""
        return self.last.skew.is_refused

    @property
    def may_write(self) -> bool:
        """Whether the present clock has been measured, and was not refused."""
        return self.age_s < math.inf and not self.was_refused

    def refusal(self) -> WrongClock:
        """The error for the last measurement."""
        return WrongClock(
            f"this machine's clock is {describe_skew(self.last.skew.proven_ms)}, and may be off "
            f"by {REFUSED_MS // 60_000} minutes at most; correct the one that is wrong, and try "
            "again"
        )

    def headers(self) -> list[tuple[str, bytes]]:
        """The headers by which ``doctor`` learns of this clock."""
        ahead_ms = self.skew.proven_ms
        return [(SKEW_HEADER, b"%d" % ahead_ms)] if abs(ahead_ms) > WARNED_MS else []

    def take(self, sending: Sending, report: Message) -> None:
        """Measure by the report of a record that was stored in ``heartbeats``."""
        if abs(_origin_s() - sending.origin_s) >= _JUMP_S:  # it says nothing of either clock
            return
        kind, stamp_ms = report.timestamp()
        skew = Skew()
        if kind == TIMESTAMP_LOG_APPEND_TIME:
            skew = self.skew.updated(Skew.between(sending.at_ms, stamp_ms, wall_ms()))
        was_refused, now_s = self.was_refused, suspended_clock()
        fresh_until_s = -math.inf if skew.is_refused else now_s + _FRESH_S
        self.last = _Measurement(skew, sending.origin_s, now_s, fresh_until_s, skew.behind_ms)
        if skew.is_refused and not was_refused:
            log.error("writing and deleting are suspended: %s", self.refusal())
        elif was_refused and not skew.is_refused:
            log.info("this machine's clock agrees with Kafka's again")


class Sending(NamedTuple):
    """The wall clock just before a record is sent."""

    origin_s: float
    at_ms: int

    @classmethod
    def now(cls) -> Sending:
        """The present moment."""
        return cls(_origin_s(), wall_ms())


_clocks: dict[tuple[int, str, str], BrokerClock] = {}


def broker_clock(config: Config) -> BrokerClock:
    """The measurement that all connections of this process to these topics share."""
    key = os.getpid(), config.bootstrap_servers, config.prefix
    return _clocks.get(key) or _clocks.setdefault(key, BrokerClock())


class ClockGuard:
    """Refuses while the clock is wrong, and sends probes by a writer's ``producer``. Safe for use
    by several threads.
    """

    def __init__(self, config: Config, producer: clients.LastingProducer) -> None:
        self._config, self._producer = config, producer
        self._clock = broker_clock(config)
        self._topic = config.topic(HEARTBEATS.name)
        self._search = clients.leader_search(config, producer)
        self._is_connected = False
        self._probed_s = -math.inf

    def connect(self) -> None:
        """Look up the leaders, which a connected producer would do only a second later."""
        if not self._is_connected:
            self._search.ask(self._topic)
            self._is_connected = True

    def check(self, block: bool = True) -> int:
        """Raise :class:`WrongClock` if the clock is too far off, and :class:`Unavailable` if that
        cannot be measured. Without ``block``, raises BufferError where it would wait.

        Returns :attr:`Skew.behind_ms`.
        """
        last, now_s = self._clock.last, suspended_clock()
        if now_s < last.fresh_until_s and abs(wall_s() - now_s - last.origin_s) < _JUMP_S:
            return last.behind_ms
        if _needs_measuring(self._clock):
            if not block:
                raise BufferError
            self._measure()
        elif now_s > self._probed_s + _FRESH_S and not self._clock.was_refused:
            with suppress(BufferError, HeadwaterError):
                self._probe()  # for later writes
        if self._clock.was_refused:
            raise self._clock.refusal()
        return self._clock.skew.behind_ms

    def _measure(self) -> None:
        self.connect()
        timeout_s, began_s = self._config.send_timeout.total_seconds(), time.monotonic()
        report: DeliveryReport | None = None
        while _needs_measuring(self._clock):
            check_cancelled()
            if report is not None and report.error is not None:
                self._producer.check_rights()
                if not isinstance(report.error, RetryableError):
                    raise report.error
            if (waited_s := time.monotonic() - began_s) > timeout_s:
                raise Unavailable(
                    f"{self._topic} has acknowledged nothing in {timeout_s:g} s{quota_clause()}; "
                    "nothing was sent: try again"
                )
            # An exception from a signal can take a report's place.
            is_under_way = report is not None and not report.done and len(self._producer) > 0
            if not is_under_way and suspended_clock() > self._probed_s + _SHARED_S:
                with suppress(BufferError):
                    report = self._probe()
            if self._producer.flush(_STEP_S):
                self._search.waited(self._topic, waited_s)
            elif _needs_measuring(self._clock):
                pause(_STEP_S)

    def _probe(self) -> DeliveryReport:
        self._probed_s, node_id, clock = suspended_clock(), self._config.node_id, self._clock
        report, sending = DeliveryReport(f"writing to {self._topic}"), Sending.now()

        def delivered(error: KafkaError | None, message: Message) -> None:
            if error is None:
                clock.take(sending, message)
            report(error, message)

        who = {"node_id": node_id, "incarnation": bytes(16), "sequence": 0, "lease_ms": 0}
        value = codec("Heartbeat").encode({**who, "kind": "PROBE", "sent_at": sending.at_ms})
        place = node_id.encode(), partition_of(node_id.encode(), HEARTBEATS.partitions or 1)
        with mapped(report.doing):
            self._producer.produce(self._topic, value, *place, delivered, headers=clock.headers())
        return report


def _needs_measuring(clock: BrokerClock) -> bool:
    age_s = clock.age_s
    return age_s == math.inf or (clock.was_refused and age_s > _REFUSING_S)


def check_clock(config: Config) -> None:
    """:meth:`ClockGuard.check` for a service, whose heartbeats renew the measurement, or for a
    short command. Connects only if it has to measure.
    """
    clock = broker_clock(config)
    if _needs_measuring(clock):
        with closing(clients.LastingProducer(config, linger_ms=0)) as producer:
            ClockGuard(config, producer).check()
    elif clock.was_refused:
        raise clock.refusal()


def deletion_time_ms(config: Config) -> int:
    """The present, for a process that deletes by age: the earlier of its own time and the broker's.
    Raises as :func:`check_clock`.
    """
    while True:
        sending = Sending.now()
        check_clock(config)
        skew = broker_clock(config).skew
        if abs(_origin_s() - sending.origin_s) < _JUMP_S:  # else the check was of another clock
            return sending.at_ms - max(skew.proven_ms, 0)
