"""Defects of partial rebuilds."""

from __future__ import annotations

from tests.simulation.mutation import Mutation

_PARTIAL = ("lives", "rebuilds", "losses")
OF_DISASTERS = (
    Mutation(
        name="inbox-restarts-below-its-cursor",
        module="headwater.log.messages.inboxes",
        replace={"return max(highest // MAX_BATCH, woken)": "return 0"},
        seeds=100,
        found_by=14,
        only=_PARTIAL,
    ),
    Mutation(
        name="second-rebuild-forgets-repairs",
        module="streams.rebuild.junctions",
        replace={"yield from self._repair(key, offset, head)": "pass"},
        seeds=20,
        only=_PARTIAL,
    ),
)
