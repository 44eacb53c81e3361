"""The drills, their targets, and their reports. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, fields
from typing import Any, Self

from headwater.fleet.failures.drills import FAILED, INTERRUPTED, PASSED, DrillVerdict
from headwater.fleet.records import FailureType

NODE_FAILURE = "node-failure"
PARTITION = "partition"
CORRUPTION = "corruption"
LAYERS = "layers"
SLOW_NODE = "slow-node"
DISK_FULL = "disk-full"
HANDLER_CRASH = "handler-crash"

TYPES: Mapping[str, FailureType] = {
    NODE_FAILURE: FailureType.NODE_FAILURE,
    PARTITION: FailureType.NETWORK_PARTITION,
    CORRUPTION: FailureType.STATE_CORRUPTION,
    LAYERS: FailureType.STATE_CORRUPTION,
    SLOW_NODE: FailureType.PERFORMANCE_DEGRADATION,
    DISK_FULL: FailureType.RESOURCE_EXHAUSTION,
    HANDLER_CRASH: FailureType.NODE_FAILURE,
}
"""The drills, and the failure type that each must be detected as."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DrillTargets:
    """The longest times for detection and recovery, from the start of the failure."""

    detect_ms: float
    recover_ms: float


def default_targets(kind: str, lease_ms: float) -> DrillTargets:
    """The default targets of a drill.

    Failures that show in heartbeats are detected within some leases. A slow node must be slow for
    several windows, and states are audited at intervals.
    """
    leases: dict[str, tuple[float, float, float, float]] = {
        # (leases, milliseconds) for detection, and for recovery.
        NODE_FAILURE: (2, 1_000, 3, 3_000),
        HANDLER_CRASH: (2, 1_000, 4, 15_000),
        # The agents move after 30 s, by default.
        PARTITION: (4, 2_000, 8, 38_000),
        CORRUPTION: (0, 45_000, 0, 90_000),
        LAYERS: (0, 5_000, 0, 90_000),
        SLOW_NODE: (0, 90_000, 0, 180_000),
        DISK_FULL: (0, 20_000, 0, 60_000),
    }
    per_lease, more, per_lease_recovery, more_recovery = leases[kind]
    return DrillTargets(
        detect_ms=per_lease * lease_ms + more,
        recover_ms=per_lease_recovery * lease_ms + more_recovery,
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class DrillReport:
    """The result of a drill. A time is None if its event did not happen.

    ``detected_ms`` and ``recovered_ms`` count from the start of the failure. ``lost`` and
    ``doubled`` count acknowledged changes, ``repeated`` steps that were started again because their
    result was unknown. ``course`` has what happened, each with its time in milliseconds, and
    ``layers_ms`` the time that each recovery layer took, in a drill of these. ``sleeping`` counts
    the copied agents that slept, and ``woken_ms`` is the longest time from a message to a sleeping
    shadow's step. ``problems`` has a sentence for each missed target; the drill has ``passed`` if
    there is none. A drill that its user has ended is ``interrupted``: it has not passed, and raises
    no alert.
    """

    drill_id: str
    kind: str
    shadow: bool
    node_id: str
    agents: int
    started_at: int
    targets: DrillTargets
    detected_ms: float | None = None
    recovered_ms: float | None = None
    woken_ms: float | None = None
    sleeping: int = 0
    changes: int = 0
    lost: int = 0
    doubled: int = 0
    repeated: int = 0
    failure_ids: tuple[str, ...] = ()
    course: tuple[tuple[float, str], ...] = ()
    layers_ms: dict[str, float] = field(default_factory=dict)
    problems: tuple[str, ...] = field(default=())
    interrupted: bool = False

    @property
    def passed(self) -> bool:
        """Whether every target was met."""
        return not self.problems

    @property
    def verdict(self) -> DrillVerdict:
        """The report in short."""
        result = PASSED if self.passed else FAILED
        return DrillVerdict(
            kind=self.kind,
            result=INTERRUPTED if self.interrupted else result,
            started_at=self.started_at,
            node_id="" if self.shadow else self.node_id,
            detected_ms=self.detected_ms,
            recovered_ms=self.recovered_ms,
            failure_ids=self.failure_ids,
        )

    def to_json(self) -> dict[str, Any]:
        """The report as a JSON object."""
        return {**asdict(self), "passed": self.passed}

    @classmethod
    def from_json(cls, value: Mapping[str, Any]) -> Self | None:
        """The inverse of :meth:`to_json`; None for an object that is not a report."""
        known = {each.name for each in fields(cls)}
        try:
            given = {name: each for name, each in value.items() if name in known}
            given["targets"] = DrillTargets(**given["targets"])
            for name in ("failure_ids", "problems"):
                given[name] = tuple(given.get(name, ()))
            given["course"] = tuple((at_ms, what) for at_ms, what in given.get("course", ()))
            return cls(**given)
        except KeyError, TypeError, ValueError:
            return None


def handler_name(drill_id: str) -> str:
    """The name of the instance of the strategies that the drill ``handler-crash`` starts."""
    return f"drill-{drill_id}-handler"


def judge(report: DrillReport) -> tuple[str, ...]:
    """The missed targets, a sentence for each."""
    wrong = []
    targets = report.targets
    if report.detected_ms is None:
        wrong.append(
            f"no {TYPES[report.kind].value} was detected within {targets.detect_ms:.0f} ms and "
            "some time more: does a detector run (headwater detect)?"
        )
    elif report.detected_ms > targets.detect_ms:
        wrong.append(
            f"detection took {report.detected_ms:.0f} ms, more than {targets.detect_ms:.0f}"
        )
    if report.recovered_ms is None:
        wrong.append(
            f"not every agent was at work again within {targets.recover_ms:.0f} ms and some time "
            "more: do the strategies run (headwater heal)?"
        )
    elif report.recovered_ms > targets.recover_ms:
        wrong.append(
            f"recovery took {report.recovered_ms:.0f} ms, more than {targets.recover_ms:.0f}"
        )
    if report.lost:
        wrong.append(f"{report.lost} acknowledged changes were lost")
    if report.doubled:
        wrong.append(f"{report.doubled} changes were applied twice")
    return tuple(wrong)
