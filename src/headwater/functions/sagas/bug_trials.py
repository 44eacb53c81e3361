"""Rule 4: a bug that nothing catches makes no call in ``finally``, since its turn is retried.

Whether an exception is caught shows only afterwards. So it first passes its ``finally`` blocks with
all calls barred. If a handler then catches it, the next step makes them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from headwater.concurrency.threads import current_caller
from headwater.functions.call_sites import Clause, Surroundings
from headwater.functions.replay import Halt, Replay, Unwinding
from headwater.functions.sagas.task_bugs import TaskBugs
from headwater.producer.effects.call_errors import causes_of
from headwater.state.runtime.journal import CAUGHT, CAUGHT_FROM_TASK, NoteKey


class BugTrials:
    """For one run."""

    def __init__(self, replay: Replay, is_bug: Callable[[BaseException | None], bool]) -> None:
        self._replay, self._journal, self._is_bug = replay, replay.journal, is_bug
        self._task_bugs = TaskBugs(replay, is_bug)
        self._notes: dict[tuple[str, int], tuple[NoteKey[bool], BaseException]] = {}
        """By the id of each exception in a ``finally`` block, the note that it is caught."""
        self._on_trial: tuple[NoteKey[bool], BaseException | None] = CAUGHT, None
        """That note for the exception on trial, and the exception if it is another task's."""

    def let_bug_pass(self, around: Surroundings) -> None:
        """At each operation of the context. Raises the exception that is on trial."""
        replay, error = self._replay, around.error
        if error is None or Clause.EXCEPT in around.clauses or Clause.FINALLY not in around.clauses:
            return
        in_main, bug = current_caller() is replay.main, _without_unwinding(error)
        if replay.is_async and isinstance(error, asyncio.CancelledError):  # as by a TaskGroup
            bug = self._task_bugs.cause_of_cancellation(current_caller())
        if bug is None or not self._is_bug(bug):
            return
        if replay.halt is Halt.ON_TRIAL:
            raise error
        stem = CAUGHT if in_main else CAUGHT_FROM_TASK
        if (key := (stem, id(bug))) not in self._notes:
            self._notes[key] = NoteKey(self._journal.numbered(stem)), bug
        if not self._journal.get(note := self._notes[key][0]):
            self._on_trial = note, None if in_main else bug
            replay.note_halt(Halt.ON_TRIAL)
            raise error

    def note_uncaught(self, error: BaseException) -> None:
        """An exception has left the function during a trial. If it is the bug, the step fails."""
        if isinstance(bug := _without_unwinding(error), Exception):
            # With `return_exceptions`, the function may only have failed on an `Unwinding`.
            on_trial = self._on_trial[1]
            if on_trial is None or on_trial in causes_of(bug):
                self._replay.halt = bug

    def note_caught(self) -> None:
        """The run has ended without the exception on trial."""
        self._journal.put(self._on_trial[0], True)


def _without_unwinding(error: BaseException) -> BaseException | None:
    """A TaskGroup also reports the tasks that a halt has ended."""
    if isinstance(error, BaseExceptionGroup) and not isinstance(error, Exception):
        return error.split(Unwinding)[1]
    return error
