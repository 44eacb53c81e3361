"""Defects that make a loop repeat a paid call, or finish without its approval."""

from __future__ import annotations

from tests.simulation.mutation import Mutation

OF_LOOPS = (
    Mutation(
        name="loop-interrupted-after-a-weak-change",
        module="headwater.node.steps.loop_call",
        replace={"elif is_stored and self._may_stop():": "elif self._may_stop():"},
        seeds=10,
        found_by=2,
        only=("loops",),
    ),
    Mutation(
        name="loop-never-interrupted",
        module="headwater.node.steps.loop_call",
        replace={"is_asked = slot.awaits_step_end(session)": "is_asked = False"},
        seeds=10,
        found_by=2,
        only=("loops",),
    ),
    Mutation(
        name="none-outranks-a-loops-stored-wait",
        module="headwater.loops.decorator",
        replace={"if result is None or isinstance(result, Wait": "if isinstance(result, Wait"},
        seeds=10,
        found_by=2,
        only=("loops",),
    ),
)
