"""Alerts that a process sends directly, because Kafka or the strategies are down.

These alerts exist only in the sender's memory. After its restart they may fire again, or their
resolution may never be sent.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from headwater.concurrency.clock import suspended_clock, wall_ms
from headwater.concurrency.loops import LoopThreads, Restart
from headwater.config import Config
from headwater.fleet.conditions import Condition
from headwater.fleet.failures.alerts import escalation_of, resolved
from headwater.fleet.records import Escalation

from .delivery import REPEAT_S, DeliveryQueue
from .notifiers import Notifier

_LOOK_S = 0.5
_LEASES = 5
_LEAST_S = 10.0
_OVER_S = 2.0


class LocalAlarm:
    """Fires once ``observe`` has returned a condition for five leases, and for at least ten
    seconds. Resolves once ``observe`` has returned None for two seconds. All instances give the
    alert the same id.
    """

    def __init__(
        self,
        config: Config,
        notifiers: Sequence[Notifier],
        observe: Callable[[], Condition | None],
        on_resolved: Callable[[Escalation], None] = lambda _: None,
    ) -> None:
        self._config = config
        self._queues = [DeliveryQueue(notifier) for notifier in notifiers]
        self._observe = observe
        self._on_resolved = on_resolved
        self._after_s = max(_LEAST_S, _LEASES * config.timing.lease.total_seconds())
        self._open: Escalation | None = None
        """The escalation, while the alert fires."""
        self._differs_since_s: float | None = None
        """Since when the observation has disagreed with the alert; None while they agree."""
        self._repeat_at_s = 0.0

    @contextmanager
    def running(self) -> Iterator[None]:
        """Observe from a thread of its own, within the block."""
        loops = LoopThreads()
        loops.every("alarm", lambda: self.tend(suspended_clock()), Restart(), _LOOK_S)
        try:
            yield
        finally:
            loops.stop(0.0)
            for queue in self._queues:
                queue.close()

    def tend(self, now_s: float) -> None:
        """Observe once, and send what is due."""
        condition = self._observe()
        open_, config = self._open, self._config
        alert_agrees = (condition is None) == (open_ is None)
        if alert_agrees:
            self._differs_since_s = None
            if open_ is not None and now_s >= self._repeat_at_s:
                self._send(open_, now_s, again=True)
        elif self._differs_since_s is None:
            self._differs_since_s = now_s
        elif condition is not None and now_s - self._differs_since_s >= self._after_s:
            mark = config.bootstrap_servers + config.prefix
            self._open = escalation_of(condition, mark, wall_ms(), config.node_id)
            self._send(self._open, now_s)
        elif open_ is not None and now_s - self._differs_since_s >= _OVER_S:
            resolution = resolved(open_, wall_ms(), config.node_id)
            self._open = None
            self._send(resolution, now_s)
            self._on_resolved(resolution)

    def _send(self, escalation: Escalation, now_s: float, *, again: bool = False) -> None:
        self._differs_since_s = None
        self._repeat_at_s = now_s + REPEAT_S
        for queue in self._queues:
            if queue.notifier.repeats or not again:
                queue.put(escalation)
