"""Defects that let a wrong clock decide what is kept."""

from __future__ import annotations

from tests.simulation.mutation import Mutation

OF_CLOCKS = (
    Mutation(
        name="a-jump-of-the-clock-goes-unnoticed",
        module="headwater.kafka.health.broker_clock",
        replace={"_JUMP_S = 5.0": "_JUMP_S = 1e12"},
        seeds=10,
        found_by=2,
        only=("skews", "unclaimed"),
    ),
    Mutation(
        name="a-wrong-clock-is-not-refused",
        module="headwater.kafka.health.clock_skew",
        replace={"return abs(self.proven_ms) > REFUSED_MS": "return False"},
        seeds=10,
        only=("skews", "retention", "checkpoints"),
    ),
)
