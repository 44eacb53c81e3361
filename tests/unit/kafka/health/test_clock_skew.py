"""What the broker's timestamp in a delivery report proves about a clock."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from headwater.errors import WrongClock
from headwater.kafka.health.clock_skew import REFUSED_MS, Skew, describe_skew
from headwater.node.limits.permit_waits import deferral_s

DAY_MS = 86_400_000
delays = st.integers(0, 30 * DAY_MS)
errors = st.integers(-400 * DAY_MS, 400 * DAY_MS)


@given(errors, delays, delays)
def test_no_delay_or_sleep_overstates_a_skew(ahead_ms, there_ms, back_ms):
    skew = Skew.between(ahead_ms, there_ms, there_ms + back_ms + ahead_ms)
    assert min(ahead_ms, 0) <= skew.proven_ms <= max(ahead_ms, 0)
    assert abs(skew.proven_ms - ahead_ms) <= max(there_ms, back_ms)


@given(errors, st.booleans())
def test_a_clock_that_was_right_at_either_end_is_not_refused(jump_ms, was_right_first):
    times = (0, 1, 2 + jump_ms) if was_right_first else (jump_ms, 1, 2)
    assert abs(Skew.between(*times).proven_ms) <= 1


@pytest.mark.parametrize("sign", [-1, 1])
def test_the_limit_is_fifteen_minutes(sign):
    assert not Skew.between(0, sign * REFUSED_MS, 0).is_refused
    assert Skew.between(0, sign * (REFUSED_MS + 1), 0).is_refused


def test_a_slow_answer_does_not_end_a_refusal():
    wrong = Skew(DAY_MS, DAY_MS + 2)
    assert wrong.updated(Skew(-5, 2 * DAY_MS)).is_refused
    assert not wrong.updated(Skew(-1, 1)).is_refused
    assert not wrong.updated(Skew()).is_refused  # the topic no longer stamps


def test_the_difference_is_named():
    assert describe_skew(-2 * DAY_MS + 3) == "2 days behind Kafka's"
    assert describe_skew(70_000) == "70 seconds ahead of Kafka's"


def test_a_refused_step_costs_no_attempt():
    assert deferral_s(WrongClock("it is off"), 0) is not None
