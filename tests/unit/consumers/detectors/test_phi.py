"""Phi-accrual: its mathematics, and how it adapts to a node."""

from __future__ import annotations

import math
import random
import statistics

import pytest
from hypothesis import given
from hypothesis import strategies as st

from consumers.detectors.phi import WINDOW, HeartbeatIntervals, deviations, phi_at


def test_phi_is_the_survival_function_of_the_normal_distribution() -> None:
    """Table values: 50 %, 15.87 %, 0.135 %, 6.22e-16."""
    assert phi_at(0.0) == pytest.approx(-math.log10(0.5))
    assert phi_at(1.0) == pytest.approx(-math.log10(0.158655254), abs=1e-8)
    assert phi_at(3.0) == pytest.approx(-math.log10(1.349898e-3), abs=1e-6)
    assert phi_at(8.0) == pytest.approx(-math.log10(6.220961e-16), abs=1e-6)


def test_phi_is_defined_where_the_survival_function_underflows() -> None:
    """Both formulas agree at 30 deviations."""
    assert phi_at(29.9999999) == pytest.approx(phi_at(30.0), rel=1e-6)
    assert phi_at(1e6) == pytest.approx(1e12 / 2 / math.log(10), rel=1e-9)


@given(st.floats(-8, 1e5), st.floats(0, 1e5))
def test_phi_increases_with_the_silence(z: float, more: float) -> None:
    assert phi_at(z + more) >= phi_at(z) - 1e-9 * abs(phi_at(z))


@given(st.floats(0.5, 1000))
def test_deviations_is_the_inverse_of_phi(phi: float) -> None:
    assert phi_at(deviations(phi)) == pytest.approx(phi, rel=1e-6)


@given(st.lists(st.floats(0.001, 30), min_size=0, max_size=3 * WINDOW))
def test_the_ring_has_mean_and_deviation_of_the_last_intervals(gaps: list[float]) -> None:
    """Like the statistics module, including the two initial values."""
    intervals, now_s = HeartbeatIntervals(0.2, 0.0), 0.0
    kept = [0.15, 0.25]
    for interval in gaps:
        before_s, now_s = now_s, now_s + interval
        intervals.beat(now_s)
        kept.append(now_s - before_s)
    kept = kept[-WINDOW:]
    assert intervals.mean_s == pytest.approx(statistics.fmean(kept), abs=2e-6)
    deviation = max(statistics.pstdev(kept), 0.05)
    assert intervals.deviation_s == pytest.approx(deviation, abs=1e-4)


def test_sums_stay_exact_after_a_million_beats() -> None:
    """Rounding errors do not accumulate."""
    rng, intervals, now_s = random.Random(5), HeartbeatIntervals(0.2, 0.0), 0.0
    for _ in range(200_000):
        now_s += rng.choice((1e-6, 0.2, 3600.0))
        intervals.beat(now_s)
    for _ in range(WINDOW):
        now_s += 0.2
        intervals.beat(now_s)
    assert intervals.mean_s == pytest.approx(0.2, abs=1e-5)
    assert intervals.deviation_s == pytest.approx(0.05, abs=1e-6)


def test_a_node_with_irregular_heartbeats_gets_more_time() -> None:
    """A regular one gets a minimum."""
    rng, regular, irregular = (
        random.Random(7),
        HeartbeatIntervals(0.2, 0.0),
        HeartbeatIntervals(0.2, 0.0),
    )
    at = [0.0, 0.0]
    for _ in range(WINDOW):
        at[0] += 0.2
        at[1] += max(0.01, rng.gauss(0.2, 0.1))
        regular.beat(at[0])
        irregular.beat(at[1])
    assert 0.4 < regular.patience_s() < 0.6 < irregular.patience_s()
    assert irregular.phi(at[1] + irregular.patience_s()) == pytest.approx(8, rel=0.01)


def test_delays_of_the_brokers_are_not_learned() -> None:
    intervals = HeartbeatIntervals(0.2, 0.0)
    before = intervals.patience_s()
    intervals.beat(5.0, learn=False)
    assert (intervals.patience_s(), intervals.last_s) == (before, 5.0)
    intervals.beat(10.0)
    assert intervals.patience_s() > before
