"""Admission control: an overloaded node begins less work, before it loses its lease.

Late heartbeats, or a late watchdog, limit the rate of steps, claims and deliveries. A backlog of
begun work holds new agents back. No limit is ever zero (docs/decisions/nodes.md).
"""

from __future__ import annotations

import logging
import math
from collections import OrderedDict, deque
from collections.abc import Callable

from headwater.concurrency.locks import SafeLock
from headwater.diagnostics.text import Throttle
from headwater.node.host import AgentHost
from headwater.node.steps.agent_slot import AgentSlot
from headwater.producer.ownership.lease import Lease

log = logging.getLogger("headwater.node")

_CALM, _LATE = 1 / 8, 1 / 3
"""Shares of the time by which a heartbeat may be later than usual before the lease expires."""
_USUAL_BEATS = 30
_LEAST_RATE, _FIRST_RATE, _MOST_RATE = 10.0, 100.0, 10_000.0
"""Per second: the lowest limit, the lowest first one, and the one at which limiting ends."""
_KEPT = 0.7
_CALM_BEATS = 8
"""A limit grows ever faster, and doubles with each heartbeat after so many calm ones."""
_LONGEST_TURN_S = 30.0
"""A node with many agents has a higher lowest limit, so that no step waits for longer."""
_BEHIND_S = 1.0
_STARTS_WHILE_BEHIND = 5.0
_FEW, _BUSY_S, _YIELD_S = 8, 0.03, 2.0
_STEP_BURST_S, _BURST_S = 0.1, 1.0
_WARN_EVERY_S = 60.0


class TokenBucket:
    """Saves what a rate allows, for ``burst_s`` at most. A caller that wants many gets none until
    the bucket is half full, since work in batches takes fewer requests.
    """

    def __init__(self, burst_s: float) -> None:
        self._burst_s = burst_s
        self._tokens = 0.0
        self._filled_s = -math.inf

    def take(self, wanted: int, rate: float, now_s: float) -> int:
        """How many of ``wanted`` may begin now."""
        if rate == math.inf:
            return wanted
        tokens = self._tokens + min(now_s - self._filled_s, self._burst_s) * rate
        tokens = min(tokens, full := rate * self._burst_s)
        taken = min(wanted, int(tokens)) if tokens >= min(wanted, full / 2) else 0
        self._tokens, self._filled_s = tokens - taken, now_s
        return taken


class WorkAdmission:
    """Decides how much work a node begins. The watchdog calls :meth:`tick`; any thread may call the
    other methods. ``backlog_s`` returns for how long begun work has waited for a thread.
    """

    def __init__(self, host: AgentHost, lease: Lease, backlog_s: Callable[[], float]) -> None:
        self._host = host
        self._lease = lease
        self._backlog_s = backlog_s
        self._clock = lease.clock.now
        self._interval_s = lease.config.timing.heartbeat.total_seconds()
        self.rate = math.inf
        """The limit per second for steps; and separately for claims, starts, deliveries, and the
        first steps of agents that come from another node."""
        self._lock = SafeLock()
        self._queue: OrderedDict[AgentSlot, None] = OrderedDict()
        self._steps = TokenBucket(_STEP_BURST_S)
        self._claims, self._starts, self._deliveries = (TokenBucket(_BURST_S) for _ in range(3))
        self._moved = TokenBucket(_BURST_S)
        self._round_trips: deque[float] = deque(maxlen=_USUAL_BEATS)
        self._since_s, self._begun, self._late_s = self._clock(), 0, 0.0
        """Since the rate was last set: the steps that began, and the longest delay."""
        self._calm = 0
        self._delivered_s: dict[object, float] = {}
        self._resume_rate, self._is_fenced = _FIRST_RATE, False
        self._warnings = Throttle(_WARN_EVERY_S)

    @property
    def waiting(self) -> int:
        """The number of steps that wait for admission."""
        return len(self._queue)

    @property
    def is_behind(self) -> bool:
        """Whether begun work waits for so long that new agents are held back."""
        return bool(self._queue) or self._backlog_s() > _BEHIND_S

    def step(self, slot: AgentSlot) -> bool:
        """Whether a step may begin now. If not, the slot is scheduled again once it is admitted."""
        with self._lock:
            # It has stood still since it left its last node, and has waited long enough.
            is_moved, now_s = not (slot.steps or slot.restarts) and slot.epoch > 1, self._clock()
            if (is_moved and self._moved.take(1, self.rate, now_s)) or (
                not self._queue and self._steps.take(1, self.rate, now_s)
            ):
                self._queue.pop(slot, None)
                self._begun += 1
                return True
            self._queue[slot] = None
            if is_moved:
                self._queue.move_to_end(slot, last=False)
            return False

    def claims(self, wanted: int) -> int:
        """How many of its own agents the node may claim again now."""
        return self._take(self._claims, wanted, self.rate)

    def deliveries(self, wanted: int, source: object = None) -> int:
        """To how many agents the node may deliver records of a source now. A backlog lets
        begun work go first for a while: side by side, both would send smaller requests.
        """
        if wanted > _FEW:
            due_s = self._delivered_s.get(source, -math.inf) + _YIELD_S
            if self._backlog_s() > _BUSY_S and self._clock() < due_s:
                return 0
            self._delivered_s[source] = self._clock()
        return self._take(self._deliveries, wanted, self.rate)

    def starts(self, wanted: int) -> int:
        """How many new agents the node may claim now."""
        rate = _STARTS_WHILE_BEHIND if self.is_behind else self.rate
        return self._take(self._starts, wanted, rate)

    def _take(self, bucket: TokenBucket, wanted: int, rate: float) -> int:
        with self._lock:
            return bucket.take(wanted, rate, self._clock())

    def tick(self, late_s: float) -> None:
        """Adjust the rate, and schedule the steps that are admitted next; ``late_s`` too late."""
        self._late_s = max(self._late_s, self._lease.late_s, late_s)
        self._adjust(self._clock())
        with self._lock:
            if self._host.fenced:
                self._queue.clear()  # their runs have ended
            count = self._steps.take(len(self._queue), self.rate, self._clock())
            due = [self._queue.popitem(last=False)[0] for _ in range(count)]
            self._begun += count
        for slot in due:
            slot.give_turn()
            self._host.schedule(slot)

    def _adjust(self, now_s: float) -> None:
        """Once for each heartbeat; but the first limit is set at once."""
        was_fenced, self._is_fenced = self._is_fenced, self._host.fenced
        strain, passed_s = self._strain(), now_s - self._since_s
        if self._is_fenced:
            self._resume_rate /= 1 if was_fenced else 2
            rate = self._resume_rate
            self._calm = _CALM_BEATS // 2 if rate >= _FIRST_RATE / 2 else 0
        elif passed_s >= self._interval_s or (self.rate == math.inf and strain > _LATE):
            rate = self._next_rate(self._begun / max(passed_s, self._interval_s), strain)
        else:
            return
        self.rate = max(rate, _LEAST_RATE, len(self._host.slots) / _LONGEST_TURN_S)
        if self.rate == math.inf:
            self._resume_rate = _FIRST_RATE
        elif self._queue and self._warnings.allow() is not None:
            log.warning(
                "the node is overloaded; it begins at most %.0f steps a second, and %d wait",
                self.rate, len(self._queue),
            )  # fmt: skip
        if passed_s >= self._interval_s and self._lease.round_trip_s is not None:
            self._round_trips.append(self._lease.round_trip_s)
        self._since_s, self._begun, self._late_s = now_s, 0, 0.0

    def _next_rate(self, used: float, strain: float) -> float:
        """The next limit, after ``used`` steps a second have begun."""
        if strain <= _LATE:
            self._calm = min(self._calm + 1, _CALM_BEATS) if strain <= _CALM else 2
            grown = self.rate * (1 + (self._calm / _CALM_BEATS) ** 2)
            return math.inf if grown >= _MOST_RATE else grown
        if self.rate == math.inf or used < _LEAST_RATE / 2:
            # Steps may not be the cause, and a takeover that follows must not find a low limit.
            return min(self.rate, max(used * _KEPT, _FIRST_RATE))
        self._calm = 0
        return min(self.rate, used) * _KEPT

    def _strain(self) -> float:
        """0 for heartbeats as fast as the fastest recent one, and 1 where the lease expires. Less
        work would not shorten the round trip to a distant broker.
        """
        usual_s = min(self._round_trips, default=0.0)
        spare_s = self._lease.lease_ms / 1000 - self._interval_s - usual_s
        return (self._late_s - usual_s) / spare_s if spare_s > 0 else 1.0
