"""What a process's changes carry of its causal past."""

from __future__ import annotations

from typing import Any

from confluent_kafka import KafkaError

from headwater.log.causal_past import CausalPast, decode_past
from headwater.producer.consistency.causality import Causality

MESSAGE: Any = None


def report(error: KafkaError | None, message: object) -> None:
    """A change's own delivery report."""


def carried(causality: Causality, partition: int, *, lost: bool = False) -> CausalPast | None:
    """Send a change, and return the past that it carries."""
    headers, delivered = causality.stamp(partition, report)
    delivered(KafkaError(KafkaError._MSG_TIMED_OUT) if lost else None, MESSAGE)
    if headers is None:
        return None
    ((_, value),) = headers
    assert isinstance(value, bytes)
    return decode_past(value, 5.0)


def test_changes_carry_only_what_is_new() -> None:
    """In each partition, and nothing of the partition itself."""
    causality = Causality()
    assert carried(causality, 1) is None
    causality.saw(1, 10)
    assert carried(causality, 1) is None
    assert carried(causality, 2) == CausalPast({1: 10})
    assert carried(causality, 2) is None
    causality.saw(3, 7)
    assert carried(causality, 2) == CausalPast({3: 7})
    assert carried(causality, 1) == CausalPast({3: 7})


def test_what_a_lost_change_carried_is_sent_again() -> None:
    """Only an acknowledged one has carried it."""
    causality = Causality()
    causality.saw(1, 10)
    assert carried(causality, 2, lost=True) == CausalPast({1: 10})
    assert carried(causality, 2) == CausalPast({1: 10})
    assert carried(causality, 2) is None


def test_a_recovered_state_depends_on_what_nobody_knows() -> None:
    """But in its own partition."""
    causality = Causality(lambda: 3.0)
    causality.recovered(1, 10)
    assert causality.past.is_known(1) and not causality.past.is_known(2)
    assert carried(causality, 2) == CausalPast({1: 10}, 5.0, frozenset({1}))
    assert carried(causality, 2) is None
