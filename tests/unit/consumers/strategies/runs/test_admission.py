"""How many recoveries may start, and which start first."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from consumers.strategies.runs.admission import (
    AdmissionRequest,
    RecoveryAdmission,
    RecoveryLimits,
    RecoveryRate,
)
from headwater.fleet.records import Severity


def waiting(
    number: int, severity: Severity = Severity.HIGH, component: str | None = None
) -> AdmissionRequest:
    """A recovery that could start."""
    return AdmissionRequest(
        component=component or f"node:{number}", severity=severity, number=number
    )


def test_severe_failures_start_first_then_older_ones() -> None:
    limits = RecoveryLimits(fleet=RecoveryRate(burst=3, every_s=1.0))
    admission = RecoveryAdmission(limits, 0.0)
    some = [
        waiting(1, Severity.LOW),
        waiting(4, Severity.CRITICAL),
        waiting(3),
        waiting(2),
    ]
    assert [w.number for w in admission.admit(some, [], 0.0)] == [4, 2, 3]
    assert admission.admit([waiting(1)], [], 0.5) == []
    assert len(admission.admit([waiting(1)], [], 1.1)) == 1


def test_many_minor_failures_leave_room_for_a_major_one() -> None:
    """The agents of a failed node move at once, however many steps time out."""
    admission = RecoveryAdmission(RecoveryLimits(), 0.0)
    flood = [waiting(n, Severity.MEDIUM) for n in range(200)]
    begun = [w.severity for w in admission.admit(flood, [], 0.0)]
    assert len(begun) == 16
    assert admission.admit(flood, begun, 100.0) == []
    assert len(admission.admit([waiting(900 + n) for n in range(20)], begun, 0.0)) == 20
    # Nor do those that end quickly use up the rate.
    admission = RecoveryAdmission(RecoveryLimits(), 0.0)
    for _ in range(10):
        admission.admit(flood, [], 0.0)
    assert len(admission.admit([waiting(900 + n) for n in range(20)], [], 0.0)) == 20


def test_one_component_does_not_use_the_rate_of_others() -> None:
    limits = RecoveryLimits(component=RecoveryRate(burst=2, every_s=10.0))
    admission = RecoveryAdmission(limits, 0.0)
    assert len(admission.admit([waiting(1, component="node:x")], [], 0.0)) == 1
    assert len(admission.admit([waiting(2, component="node:x")], [], 0.0)) == 1
    assert admission.admit([waiting(3, component="node:x")], [], 1.0) == []
    assert len(admission.admit([waiting(3, component="node:x"), waiting(4)], [], 1.0)) == 1
    assert len(admission.admit([waiting(3, component="node:x")], [], 10.0)) == 1


def test_the_number_of_recoveries_in_progress_is_limited() -> None:
    admission = RecoveryAdmission(RecoveryLimits(at_once=3), 0.0)
    assert len(admission.admit([waiting(n) for n in range(9)], [Severity.HIGH], 0.0)) == 2


@given(st.lists(st.floats(0, 3), max_size=60), st.integers(1, 5), st.floats(0.1, 3))
def test_no_more_recoveries_start_than_the_rate_allows(
    gaps: list[float], burst: int, every_s: float
) -> None:
    """In any period: the burst, and one for each ``every_s``."""
    limits = RecoveryLimits(fleet=RecoveryRate(burst=burst, every_s=every_s), at_once=1000)
    admission, now, begun = RecoveryAdmission(limits, 0.0), 0.0, []
    for number, gap in enumerate(gaps):
        now += gap
        begun += [now for _ in admission.admit([waiting(number), waiting(-number - 1)], [], now)]
    for at, first in enumerate(begun):
        for count, last in enumerate(begun[at:], start=1):
            assert count <= burst + (last - first) / every_s + 1e-6
