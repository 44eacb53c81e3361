"""Background threads of a node: pools for tasks that may block."""

from __future__ import annotations

import heapq
import itertools
import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from headwater.concurrency.clock import back_off, jittered, suspended_clock
from headwater.concurrency.locks import SafeCondition, SafeLock
from headwater.errors import RetryableError

log = logging.getLogger("headwater.node")

Task = Callable[[], object]

_RETRY_S, _LONGEST_RETRY_S = 0.5, 4.0
_RETRIES = 120


class DueTasks:
    """Runs tasks when they are due, on up to ``limit`` daemon threads, which are created as needed.
    Tasks must not raise. One that returns False ends its thread; see :meth:`replace_thread`.
    """

    def __init__(self, limit: int, name: str, lock: SafeLock | None = None) -> None:
        self.lock = SafeCondition(lock)
        """Reentrant; while it is held, no task begins or is cancelled."""
        self._limit = limit
        self._name = name
        self._due: list[tuple[float, int]] = []
        self._tasks: dict[int, Callable[[], bool]] = {}
        self._numbers = itertools.count()
        self._idle = self._threads = self._spare = 0
        self._stopped = False

    def schedule(self, due_s: float, task: Callable[[], bool]) -> int:
        """Run a task at a time of :func:`suspended_clock`; returns its number."""
        with self.lock:
            number = next(self._numbers)
            self._tasks[number] = task
            heapq.heappush(self._due, (due_s, number))
            if len(self._due) > 2 * len(self._tasks) + 100:  # of cancelled tasks
                self._due = sorted(each for each in self._due if each[1] in self._tasks)
            self._call_thread()
            return number

    def cancel(self, number: int) -> None:
        """Release a task that has not begun."""
        with self.lock:
            self._tasks.pop(number, None)

    def replace_thread(self) -> None:
        """Stop counting a thread whose task hangs; that task must return False."""
        with self.lock:
            self._threads -= 1
            self._call_thread()

    @contextmanager
    def spare_thread(self) -> Iterator[None]:
        """Allow one more thread within the block, in which a task only waits."""
        with self.lock:
            self._spare += 1
        try:
            with self.lock:
                self._call_thread()
            yield
        finally:
            with self.lock:
                self._spare -= 1

    @property
    def _room(self) -> int:
        return self._limit + self._spare - self._threads

    def stop(self) -> None:
        """Start no more tasks."""
        with self.lock:
            self._stopped = True
            self.lock.notify_all()

    def _call_thread(self) -> None:
        """Have a thread wait for the next task, if there is one."""
        if not self._tasks or self._stopped:
            return
        if self._idle:
            self.lock.notify()
        elif self._room > 0:
            threading.Thread(target=self._run, name=self._name, daemon=True).start()
            self._threads += 1

    def _run(self) -> None:
        while self._run_next():
            pass

    def _run_next(self) -> bool:
        # A function of its own, so that a thread that waits does not hold the last task.
        task = self._take()
        return task is not None and task()

    def _take(self) -> Callable[[], bool] | None:
        with self.lock:
            while not self._stopped:
                if self._room < 0:
                    self._threads -= 1
                    self._call_thread()  # this one may have been woken for a task
                    return None
                now_s = suspended_clock()
                if (task := self._pop_due(now_s)) is not None:
                    self._call_thread()  # also for a later task: this one may take longer
                    return task
                self._idle += 1
                self.lock.wait(self._due[0][0] - now_s if self._due else None)
                self._idle -= 1
            return None

    def _pop_due(self, now_s: float) -> Callable[[], bool] | None:
        while self._due and self._due[0][0] <= now_s:
            if (task := self._tasks.pop(heapq.heappop(self._due)[1], None)) is not None:
                return task
        return None


class TaskPool(DueTasks):
    """Runs tasks that may block or fail: a task that hangs does not keep the process alive."""

    def __init__(self, limit: int = 8) -> None:
        super().__init__(limit, "headwater-tasks")

    def submit(self, task: Task) -> None:
        """Run a task soon. After a retryable error it runs again, after a back-off."""
        self._schedule(suspended_clock(), _RETRIES, task)

    @property
    def delay_s(self) -> float:
        """For how long the next task has waited for a thread."""
        with self.lock:
            return max(0.0, suspended_clock() - self._due[0][0]) if self._due else 0.0

    def run_all(self, tasks: list[Task], timeout_s: float) -> bool:
        """Run tasks in parallel, each once; whether all ended in time."""
        ended = threading.Semaphore(0)

        def counted(task: Task) -> Task:
            def run() -> None:
                try:
                    task()
                finally:
                    ended.release()

            return run

        for task in tasks:
            self._schedule(suspended_clock(), 0, counted(task))
        deadline = suspended_clock() + timeout_s
        return all(ended.acquire(timeout=max(0.0, deadline - suspended_clock())) for _ in tasks)

    def _schedule(self, due_s: float, retries: int, task: Task) -> None:
        self.schedule(due_s, partial(self._attempt, retries, task))

    def _attempt(self, retries: int, task: Task) -> bool:
        try:
            task()
        except RetryableError as error:
            if retries > 0:
                pause_s = jittered(back_off(_RETRIES - retries + 1, _RETRY_S, _LONGEST_RETRY_S))
                self._schedule(suspended_clock() + pause_s, retries - 1, task)
            log.warning("background task failed%s: %s",
                        ", will be retried" if retries > 0 else "", error)  # fmt: skip
        except BaseException:  # the thread has other tasks to run
            log.exception("background task failed unexpectedly")
        return True
