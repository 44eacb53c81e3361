"""Defects that make a loop repeat a paid call, or finish without its approval."""

from __future__ import annotations

from tests.simulation.mutation import Mutation

OF_LOOPS = (
    Mutation(
        name="loop-interrupted-after-a-weak-change",
        module="headwater.node.steps.loop_call",
        replace={
            "if not is_streaming and self._is_asked() and (is_stored or self._is_late()):": (
                "if self._is_asked():"
            )
        },
        seeds=10,
        found_by=2,
        only=("loops",),
    ),
    Mutation(
        name="loop-never-interrupted",
        module="headwater.node.steps.loop_call",
        replace={"return not _is_in_call.get()": "return False"},
        seeds=10,
        found_by=2,
        only=("loops",),
    ),
    Mutation(
        name="none-outranks-a-loops-stored-wait",
        module="headwater.loops.decorator",
        replace={"if result is None or isinstance(result, Wait": "if isinstance(result, Wait"},
        seeds=10,
        found_by=3,
        only=("loops",),
    ),
)
