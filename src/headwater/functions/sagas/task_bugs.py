"""The bug for which asyncio has cancelled a task.

asyncio has no API for that, so this reads private attributes. Where one is missing, it finds none.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

from headwater.functions.call_sites import suspended_frames
from headwater.functions.replay import Replay


class TaskBugs:
    """For one run. The cost of a search does not grow with the number of a task's siblings."""

    def __init__(self, replay: Replay, is_bug: Callable[[BaseException | None], bool]) -> None:
        self._replay, self._is_bug = replay, is_bug
        self._read: dict[object, tuple[int, BaseException | None]] = {}
        """For each owner of errors: how many have been read, and the last bug among them."""

    def cause_of_cancellation(self, task: object) -> BaseException | None:
        """The bug of a TaskGroup around the task, or else the last bug of any task."""
        tasks = self._replay.tasks
        bugs = (bug for each in _waiters(task, self._replay.main) for bug in self._bugs_of(each))
        return next(filter(self._is_bug, bugs), self._last_bug(tasks, tasks.errors))

    def _bugs_of(self, waiter: object) -> Iterator[BaseException | None]:
        if isinstance(waiter, asyncio.TaskGroup):
            yield self._last_bug(waiter, getattr(waiter, "_errors", None) or [])
        elif isinstance(waiter, asyncio.Task):
            for frame in suspended_frames(waiter):
                if frame.f_code.co_qualname == "TaskGroup.__aexit__":
                    yield from self._bugs_of(frame.f_locals.get("self"))
                    yield frame.f_locals.get("exc")

    def _last_bug(self, owner: object, errors: list[BaseException]) -> BaseException | None:
        count, bug = self._read.get(owner, (0, None))
        bug = next(filter(self._is_bug, reversed(errors[count:])), bug)
        self._read[owner] = len(errors), bug
        return bug


def _waiters(task: object, main: object) -> Iterator[object]:
    """The groups, futures and tasks that wait for a task, up to the function's own task."""
    pending, seen = [task], {main}
    while pending:
        each = pending.pop()
        if isinstance(each, asyncio.Future | asyncio.TaskGroup) and each not in seen:
            seen.add(each)
            yield each
            pending.append(getattr(each, "_parent_task", None))
            for callback, _ in getattr(each, "_callbacks", None) or ():
                pending += _bound_values(callback)
    yield main


def _bound_values(callback: object) -> list[Any]:
    """Of a method, a partial or a closure."""
    found = [getattr(callback, "__self__", None), *getattr(callback, "args", ())]
    for cell in getattr(callback, "__closure__", None) or ():
        with suppress(ValueError):  # it is empty
            found.append(cell.cell_contents)
    return found
