"""Limits how many recoveries start, and decides which start first. Pure.

Recoveries must not do more harm than the failure, even after many failures or false alarms. So they
start at a limited rate, for the fleet and for each component. They are ordered by severity, then by
the priority of their strategies, then by age. Minor failures may be many, so half of the fleet's
burst and three quarters of the slots are reserved for HIGH and CRITICAL ones.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from headwater.fleet.records import Severity

_RANK = {Severity.CRITICAL: 0, Severity.HIGH: 1, Severity.MEDIUM: 2, Severity.LOW: 3}
_MINOR = frozenset({Severity.MEDIUM, Severity.LOW})
_PRUNE_BUCKETS_AT = 1024
"""With this many components, the full buckets are dropped: a new bucket is full, too."""


def is_worse(severity: Severity, than: Severity) -> bool:
    """Whether a severity is higher than another one."""
    return _RANK[severity] < _RANK[than]


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveryRate:
    """Up to ``burst`` at once, then one every ``every_s`` seconds."""

    burst: int
    every_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveryLimits:
    """The limits of one instance of the strategies."""

    fleet: RecoveryRate = field(default_factory=lambda: RecoveryRate(burst=50, every_s=0.2))
    component: RecoveryRate = field(default_factory=lambda: RecoveryRate(burst=5, every_s=20.0))
    at_once: int = 64
    """The most recoveries that may be in progress."""


@dataclass(slots=True)
class RateBucket:
    """A token bucket, full at first."""

    rate: RecoveryRate
    tokens: float
    """The level at the time ``at_s``."""
    at_s: float

    @classmethod
    def full(cls, rate: RecoveryRate, now_s: float) -> RateBucket:
        """A full bucket."""
        return cls(rate, float(rate.burst), now_s)

    def level(self, now_s: float) -> float:
        """The number of tokens in it."""
        filled = self.tokens + max(0.0, now_s - self.at_s) / self.rate.every_s
        return min(float(self.rate.burst), filled)

    def take(self, now_s: float) -> None:
        """Take a token; requires a :meth:`level` of 1 or more."""
        self.tokens = self.level(now_s) - 1.0
        self.at_s = now_s


@dataclass(frozen=True, slots=True, kw_only=True)
class AdmissionRequest:
    """A recovery that could start."""

    component: str
    severity: Severity
    number: int
    """Its place in the order of arrival."""
    priority: int = 0
    """The priority of its strategy: the lowest value comes first."""

    @property
    def rank(self) -> tuple[int, int, int]:
        """The sort key: the smallest starts first."""
        return _RANK[self.severity], self.priority, self.number


class RecoveryAdmission:
    """Decides which recoveries start now."""

    def __init__(self, limits: RecoveryLimits, now_s: float) -> None:
        self._limits = limits
        self._fleet = RateBucket.full(limits.fleet, now_s)
        self._components: dict[str, RateBucket] = {}

    def admit(
        self, waiting: Iterable[AdmissionRequest], running: Sequence[Severity], now_s: float
    ) -> list[AdmissionRequest]:
        """The recoveries to start now, in order. ``running`` has the severity of each recovery that
        is in progress.
        """
        admitted: list[AdmissionRequest] = []
        in_progress = list(running)
        for request in sorted(waiting, key=lambda request: request.rank):
            if not self._has_room(request.severity, in_progress, now_s):
                break  # the remaining requests are no more severe, so none of them has room
            bucket = self._bucket(request.component, now_s)
            if bucket.level(now_s) < 1:
                continue
            bucket.take(now_s)
            self._fleet.take(now_s)
            admitted.append(request)
            in_progress.append(request.severity)
        return admitted

    def _has_room(self, severity: Severity, in_progress: Sequence[Severity], now_s: float) -> bool:
        """Whether the fleet has a slot and a token for a recovery of this severity."""
        slots = self._limits.at_once
        reserved_tokens = 0
        if severity in _MINOR:
            minor_in_progress = sum(1 for other in in_progress if other in _MINOR)
            if minor_in_progress >= max(1, slots // 4):
                return False
            reserved_tokens = self._limits.fleet.burst // 2
        return len(in_progress) < slots and self._fleet.level(now_s) >= 1 + reserved_tokens

    def _bucket(self, component: str, now_s: float) -> RateBucket:
        if component not in self._components:
            if len(self._components) >= _PRUNE_BUCKETS_AT:
                self._drop_full_buckets(now_s)
            self._components[component] = RateBucket.full(self._limits.component, now_s)
        return self._components[component]

    def _drop_full_buckets(self, now_s: float) -> None:
        burst = self._limits.component.burst
        self._components = {
            name: bucket for name, bucket in self._components.items() if bucket.level(now_s) < burst
        }
