"""Defects that let an agent wait in silence, or raise an alert without a cause."""

from __future__ import annotations

from tests.simulation.mutation import Mutation

OF_SILENCE = (
    Mutation(
        name="messages-to-sleepers-are-not-seen",
        module="headwater.lifecycle.queries.awaiting_compactor",
        replace={"self._values |= named": "pass"},
        seeds=3,
        only=("silence", "sleep", "no-compactor"),
    ),
    Mutation(
        name="a-queue-that-moves-alerts",
        module="headwater.fleet.failures.overdue",
        replace={"self.moved_s = now_s": "pass"},
        seeds=3,
        only=("silence",),
    ),
    Mutation(
        name="agents-of-a-dropped-kind-are-not-seen",
        module="headwater.fleet.failures.overdue",
        replace={"is None or node.all_listed:": "is None:"},
        seeds=10,
        found_by=6,
        only=("silence", "no-kind"),
    ),
)
