"""The numbers of a function's parallel tasks, which are part of the names of their values."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cached_property
from itertools import count
from typing import Any

from headwater.concurrency.threads import current_caller
from headwater.functions.journal import TurnJournal
from headwater.state.runtime.journal import BRANCH_OF, notes_like


class TaskNumbers:
    """A task gets its *branch* at its first use of the context. That may follow a limit's permit,
    so a replay finds the branch by the task's *arrival* at the limit or the context.
    """

    def __init__(self, journal: TurnJournal) -> None:
        self._journal = journal
        self._arrivals: dict[object, int] = {}
        self._branches: dict[object, int] = {}
        self.errors: list[BaseException] = []
        """Of the tasks that have failed, in that order."""

    def __iter__(self) -> Iterator[Any]:
        return iter(self._arrivals)

    def arrival(self) -> int:
        """The running task's place in the order of arrival."""
        task: Any = current_caller()
        if task not in self._arrivals:
            self._arrivals[task] = len(self._arrivals) + 1
            task.add_done_callback(self._note_end)
        return self._arrivals[task]

    def _note_end(self, task: Any) -> None:
        """A bug stays unretrieved, so that asyncio logs it if the task is never awaited."""
        if isinstance(error := _error_of(task), Exception):
            self.errors.append(error)
        elif not task.cancelled():
            task.exception()

    def branch(self) -> int:
        """The running task's number, from 1."""
        if (task := current_caller()) not in self._branches:
            noted = self._journal.get(BRANCH_OF.of(self.arrival()))
            self._branches[task] = noted[0] if noted else next(self._free)
        return self._branches[task]

    def note_branch(self) -> None:
        """Before the running task draws a value."""
        if branch := self._branches.get(current_caller()):
            self._journal.put(BRANCH_OF.of(self.arrival()), [branch])

    @cached_property
    def _free(self) -> Iterator[int]:
        taken = {note[0] for note in notes_like(self._journal.stored, BRANCH_OF).values()}
        return (each for each in count(1) if each not in taken)


def _error_of(task: object) -> BaseException | None:
    """What a task has raised. Unlike ``exception()``, this leaves it unretrieved."""
    return getattr(task, "_exception", None)
