"""Limits how many recoveries start, and decides which start first. Pure.

Recoveries must not do more harm than the failure, even after many failures or false alarms. So they
start at a limited rate, for the fleet and for each component; the most severe first, then by the
priority of their strategies, then the oldest. The less severe ones, which may be many, leave half
of the rate and three quarters of the places to the others.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from headwater.fleet.records import Severity

_RANK = {Severity.CRITICAL: 0, Severity.HIGH: 1, Severity.MEDIUM: 2, Severity.LOW: 3}
_MINOR = frozenset({Severity.MEDIUM, Severity.LOW})
_FORGET = 1024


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
    """The limits of one instance; ``at_once`` is the number of recoveries in progress."""

    fleet: RecoveryRate = field(default_factory=lambda: RecoveryRate(burst=50, every_s=0.2))
    component: RecoveryRate = field(default_factory=lambda: RecoveryRate(burst=5, every_s=20.0))
    at_once: int = 64


@dataclass(slots=True)
class Bucket:
    """A token bucket, full at first."""

    rate: RecoveryRate
    tokens: float
    at_s: float

    @classmethod
    def full(cls, rate: RecoveryRate, now_s: float) -> Bucket:
        """A full bucket."""
        return cls(rate, float(rate.burst), now_s)

    def level(self, now_s: float) -> float:
        """The number of tokens in it."""
        filled = self.tokens + max(0.0, now_s - self.at_s) / self.rate.every_s
        return min(float(self.rate.burst), filled)

    def take(self, now_s: float) -> None:
        """Take a token; requires a :meth:`level` of 1 or more."""
        self.tokens, self.at_s = self.level(now_s) - 1.0, now_s


@dataclass(frozen=True, slots=True, kw_only=True)
class AdmissionRequest:
    """A recovery that could start. ``number`` is its place in the order of arrival."""

    component: str
    severity: Severity
    number: int
    priority: int = 0

    @property
    def rank(self) -> tuple[int, int, int]:
        """The sort key: the smallest starts first."""
        return _RANK[self.severity], self.priority, self.number


class RecoveryAdmission:
    """Decides which recoveries start now."""

    def __init__(self, limits: RecoveryLimits, now_s: float) -> None:
        self._limits = limits
        self._fleet = Bucket.full(limits.fleet, now_s)
        self._components: dict[str, Bucket] = {}

    def admit(
        self, waiting: Iterable[AdmissionRequest], running: Sequence[Severity], now_s: float
    ) -> list[AdmissionRequest]:
        """The recoveries to start now, in order, while recoveries of the severities ``running`` are
        in progress.
        """
        admitted: list[AdmissionRequest] = []
        under_way = list(running)
        for each in sorted(waiting, key=lambda w: w.rank):
            if not self._room(each.severity, under_way, now_s):
                break
            bucket = self._bucket(each.component, now_s)
            if bucket.level(now_s) < 1:
                continue
            bucket.take(now_s)
            self._fleet.take(now_s)
            admitted.append(each)
            under_way.append(each.severity)
        return admitted

    def _room(self, severity: Severity, under_way: Sequence[Severity], now_s: float) -> bool:
        at_once, spare = self._limits.at_once, 0
        if severity in _MINOR:
            if sum(each in _MINOR for each in under_way) >= max(1, at_once // 4):
                return False
            spare = self._limits.fleet.burst // 2
        return len(under_way) < at_once and self._fleet.level(now_s) >= 1 + spare

    def _bucket(self, component: str, now_s: float) -> Bucket:
        if component not in self._components:
            if len(self._components) >= _FORGET:
                burst = self._limits.component.burst
                self._components = {
                    name: b for name, b in self._components.items() if b.level(now_s) < burst
                }
            self._components[component] = Bucket.full(self._limits.component, now_s)
        return self._components[component]
