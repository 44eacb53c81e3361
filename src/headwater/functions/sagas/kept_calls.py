"""What a turn's failure means for the sagas that have ended: which of them it undoes, where that
cannot be told, and which calls stay without an undo.
"""

from __future__ import annotations

import sys
from traceback import walk_stack

from headwater.concurrency.threads import current_caller
from headwater.functions.call_sites import has_exited_outside, task_and_starters
from headwater.functions.calls.planned import PlannedCall
from headwater.functions.sagas.scope import SagaScope, current_saga, outwards
from headwater.state.runtime.lifecycle import Failed


class KeptCalls:
    """For one run."""

    def __init__(self) -> None:
        self._failures: list[tuple[Failed, SagaScope]] = []
        """Each `Failed`, with each open block around its construction."""
        self._last: list[SagaScope] = []
        """The blocks that have completed for good since the function's last operation."""
        self._effects: dict[SagaScope, dict[str, tuple[object, ...]]] = {}
        """Each block's finished effects that no ``undo`` line has followed, with their tasks."""

    # During the run.

    def note_failure(self, failure: Failed) -> None:
        """For each new `Failed`."""
        self._failures += ((failure, e) for e in outwards(current_saga.get()) if e.is_open)
        if self._last:  # a frame that still runs has not returned from its block
            running = {frame for frame, _ in walk_stack(sys._getframe())}
            self._last = [each for each in self._last if each.blocks[-1].frame not in running]

    def note_completed(self, scope: SagaScope) -> None:
        """For a block that no open one surrounds."""
        self._last.append(scope)

    def note_operation(self) -> None:
        """The function continues, so no ``return`` from a block has led directly to its end."""
        self._last.clear()

    def note_effect(self, scope: SagaScope, call: PlannedCall) -> None:
        """An effect in a block has its result."""
        self._effects.setdefault(scope, {})[call.name] = task_and_starters()

    def note_undo(self, scope: SagaScope) -> None:
        """An ``undo`` line follows the effects of its task, and of the tasks that this started."""
        task = current_caller()
        related = [e for e in self._effects if scope.contains(e) or e.contains(scope)]
        for each in [e for e in related if scope.is_aborted() or not e.is_aborted()]:
            left = {
                name: tasks for name, tasks in self._effects.pop(each).items() if task not in tasks
            }
            if left:
                self._effects[each] = left

    # At the end of the turn.

    def failed_by(self, outcome: object) -> list[SagaScope]:
        """The completed blocks that the turn's outcome undoes."""
        return [
            each for made, each in self._failures if made is outcome and each.blocks[0].may_return
        ]

    def with_other_failure(self) -> list[str]:
        """Where the blocks begin that keep their calls, although they may have returned a
        `Failed`. Those of ``ctx.gather`` are only results.
        """
        made = [each for made, each in self._failures if type(made) is Failed]
        return _places([each for each in made if _may_have_returned(each)])

    def directly_before_end(self) -> list[str]:
        """The same for the blocks whose ``return`` may have led to the turn's end."""
        return _places([each for each in self._last if _may_have_returned(each)])

    def remarks(self, *, has_failed: bool) -> list[str]:
        """For the agent's error and timeline: the calls that a user may expect to be undone."""
        made = [each for made, each in self._failures if type(made) is Failed and has_failed]
        remarks = [
            f"despite its Failed, the saga at {each} keeps its calls" for each in _places(made)
        ]
        for scope, calls in self._effects.items():
            if scope.is_aborted():
                names = ", ".join(sorted(calls))
                remarks.append(f"the saga at {scope.site.where} has no undo for {names}")
        return remarks


def _may_have_returned(scope: SagaScope) -> bool:
    frame, line, may_return = scope.blocks[-1]
    return may_return and not has_exited_outside(frame, line)


def _places(scopes: list[SagaScope]) -> list[str]:
    """Of the blocks that have undo calls, and keep their calls."""
    return sorted({each.site.where for each in scopes if each.undos and not each.is_aborted()})
