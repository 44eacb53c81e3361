"""The numbers of a function's parallel tasks, which are part of the names of their values."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cached_property
from itertools import count
from typing import Any

from headwater.functions.journal import TurnJournal
from headwater.state.journal import BRANCH_OF, NOTES
from headwater.threads import current_caller


class TaskNumbers:
    """A task gets its *branch* at its first use of the context. That may follow a limit's permit,
    so a replay finds the branch by the task's *arrival* at the limit or the context.
    """

    def __init__(self, journal: TurnJournal) -> None:
        self._journal = journal
        self._arrivals: dict[object, int] = {}
        self._branches: dict[object, int] = {}

    def __iter__(self) -> Iterator[Any]:
        return iter(self._arrivals)

    def errors(self) -> list[BaseException]:
        """Retrieve the exceptions of the tasks that have failed."""
        ended = (each for each in self if each.done() and not each.cancelled())
        return [error for each in ended if (error := each.exception()) is not None]

    def arrival(self) -> int:
        """The running task's place in the order of arrival."""
        return self._arrivals.setdefault(current_caller(), len(self._arrivals) + 1)

    def branch(self) -> int:
        """The running task's number, from 1."""
        if (task := current_caller()) not in self._branches:
            noted = self._journal.get(f"{BRANCH_OF}{self.arrival()}")
            self._branches[task] = noted[0] if noted else next(self._free)
        return self._branches[task]

    def note_branch(self) -> None:
        """Before the running task draws a value."""
        if branch := self._branches.get(current_caller()):
            self._journal.put(f"{BRANCH_OF}{self.arrival()}", [branch])

    @cached_property
    def _free(self) -> Iterator[int]:
        notes = self._journal.stored.get(NOTES, {})
        taken = {note[0] for name, note in notes.items() if name.startswith(BRANCH_OF)}
        return (each for each in count(1) if each not in taken)
