"""Background loops: their threads, and what happens when one of them raises.

A loop that raises a retryable error always starts again. For any other error, its policy decides:
:class:`Restart` or :class:`End`. No loop ends without its owner being informed.
"""

from __future__ import annotations

import logging
import threading
from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

from headwater.concurrency.clock import back_off, jittered, next_in_phase, suspended_clock
from headwater.concurrency.locks import SafeEvent
from headwater.diagnostics.text import Throttle
from headwater.errors import (
    ConfigError,
    HeadwaterError,
    RetryableError,
    TerminalError,
    TopicMismatch,
    Unavailable,
)

log = logging.getLogger("headwater")

Loop = Callable[[threading.Event], object]
"""Runs until the event is set, or until it has nothing left to do."""

_RETRY_S = 0.5
_STEADY_S = 60.0
"""After a run of this length, the back-off begins anew."""
_ERROR_LOG_S = 60.0


class Restart(NamedTuple):
    """Log the error, and start the loop again after a back-off of up to ``longest_s``; after a
    retryable error, of up to ``longest_retry_s``.

    ``report`` gets each error that is not retryable, so that callers need not wait for the restart.
    An unexpected exception reaches it as :class:`Unavailable`.
    """

    report: Callable[[HeadwaterError], object] = lambda _: None
    longest_s: float = 30.0
    longest_retry_s: float = _RETRY_S


class End(NamedTuple):
    """End the loop, and pass the error to ``report``, whose owner raises it to its callers. An
    unexpected exception is logged, and reaches it as :class:`TerminalError`.
    """

    report: Callable[[HeadwaterError], object]


def as_headwater_error(
    name: str, error: BaseException, kind: type[HeadwaterError] = TerminalError
) -> HeadwaterError:
    """Return a Headwater error unchanged. Log any other as a bug, and return a ``kind`` for it."""
    if isinstance(error, HeadwaterError):
        return error
    log.error("%s failed unexpectedly", name, exc_info=error)
    # Only its type: its text may quote a state, and its frames would keep clients connected.
    return kind(f"{name} failed unexpectedly with {type(error).__name__}; see the log")


class LoopThreads:
    """The loops of one owner, each on a daemon thread that is named ``prefix`` plus its name.

    ``on_failure`` is the policy of loops that name none: the loop ends, and the function gets its
    name and its exception. Without it, such loops restart. Start loops from one thread at a time.
    """

    def __init__(
        self,
        on_failure: Callable[[str, BaseException], None] | None = None,
        *,
        prefix: str = "headwater-",
    ) -> None:
        self.stopping = SafeEvent()
        self.running = True
        """Whether no loop has ended."""
        self._on_failure = on_failure
        self._prefix = prefix
        self._threads: list[threading.Thread] = []
        self._wakes: list[threading.Event] = []
        self._serving: dict[str, threading.Thread] = {}
        """The present thread of each loop that runs on demand."""
        self._demanded: set[str] = set()

    def start(
        self,
        name: str,
        loop: Loop,
        policy: Restart | End | None = None,
        on_end: Callable[[], object] = lambda: None,
    ) -> threading.Thread:
        """Run a loop on its own thread, which calls ``on_end`` last, after all restarts."""

        def run() -> None:
            try:
                self._run(name, loop, policy)
            finally:
                self.running = False
                on_end()

        thread = threading.Thread(target=run, name=self._prefix + name, daemon=True)
        thread.start()
        self._threads = [*filter(threading.Thread.is_alive, self._threads), thread]
        return thread

    def every(
        self,
        name: str,
        check: Callable[[], float | None],
        policy: Restart | End,
        interval_s: float,
        wake: threading.Event | None = None,
        on_end: Callable[[], object] = lambda: None,
    ) -> None:
        """Call ``check`` after each pause of ``interval_s``, or of the seconds that it returns.
        Setting ``wake`` ends a pause at once.
        """
        wake = wake or SafeEvent()
        self._wakes.append(wake)

        def loop(stop: threading.Event) -> None:
            pause_s = None
            while not stop.is_set():
                wake.wait(interval_s if pause_s is None else pause_s)
                wake.clear()  # before the check, so that a wake-up during it is not lost
                pause_s = None if stop.is_set() else check()

        self.start(name, loop, policy, on_end)

    def on_demand(
        self, name: str, loop: Loop, policy: Restart, lock: AbstractContextManager[Any]
    ) -> None:
        """Have ``loop`` run, which returns when it is idle. Call this with ``lock``, which guards
        the loop's work, after adding work. The thread ends when the loop has returned and there was
        no demand since it began.
        """
        self._demanded.add(name)
        thread = self._serving.get(name)
        if self.stopping.is_set() or (thread is not None and thread.is_alive()):
            return

        def serve(stop: threading.Event) -> None:
            while not stop.is_set():
                with lock:
                    # An exception in the caller during the start can leave a second thread.
                    if self._serving.get(name) is not threading.current_thread():
                        return
                    self._demanded.discard(name)
                loop(stop)
                with lock:  # so a demand either is seen here, or starts the next thread
                    if name not in self._demanded:
                        del self._serving[name]

        self._serving[name] = self.start(name, serve, policy)

    def join(self, timeout_s: float | None) -> None:
        """Wait for the loops to end by themselves, for ``timeout_s`` each."""
        for thread in self._threads:
            thread.join(timeout_s)

    def stop(self, timeout_s: float | None = 5.0) -> None:
        """Stop all loops, and wait for ``timeout_s`` for each."""
        self.stopping.set()
        for wake in self._wakes:
            wake.set()
        self.join(timeout_s)

    def _run(self, name: str, loop: Loop, policy: Restart | End | None) -> None:
        restart = policy if isinstance(policy, Restart) else Restart()
        # By type, so that the retries of an outage do not delay the restart after another error.
        failures: Counter[type] = Counter()
        while not self.stopping.is_set():
            began_s = suspended_clock()
            try:
                loop(self.stopping)
                return
            except BaseException as error:
                if suspended_clock() - began_s >= _STEADY_S:
                    failures.clear()
                failures[type(error)] += 1
                count = failures[type(error)]
                if isinstance(error, RetryableError):
                    log.warning("%s thread failed, retrying: %s", name, error)
                    wait_s = jittered(back_off(count, _RETRY_S, restart.longest_retry_s))
                elif isinstance(policy, End):
                    policy.report(as_headwater_error(name, error))
                    return
                elif policy is None and self._on_failure is not None:
                    log.exception("%s thread failed", name)
                    self._on_failure(name, error)
                    return
                else:
                    wait_s = back_off(count, _RETRY_S, restart.longest_s)
                    restart.report(as_headwater_error(name, error, Unavailable))
                    log.error("%s failed, and starts again in %g s: %s", name, wait_s, error)
            self.stopping.wait(wait_s)


class GuardedTask:
    """A task whose errors are counted in ``errors`` and logged, at most one a minute, so that it
    does not stop the other tasks of its thread. Configuration errors are raised.
    """

    def __init__(self, name: str, work: Callable[[Any], None]) -> None:
        self.name = name
        self.errors = 0
        self._work = work
        self._throttle = Throttle(_ERROR_LOG_S)

    def __call__(self, argument: Any) -> None:
        """Run the task."""
        try:
            self._work(argument)
        except ConfigError, TopicMismatch:
            raise
        except Exception:
            self.errors += 1
            if self._throttle.allow() is not None:
                log.exception("task %s failed (%d errors so far)", self.name, self.errors)


class PeriodicTask(GuardedTask):
    """A guarded task that runs at intervals, with the time as its argument."""

    def __init__(self, name: str, work: Callable[[float], None], every_s: float) -> None:
        super().__init__(name, work)
        self.due_s = float("-inf")
        self._every_s = every_s

    def run(self, now_s: float) -> None:
        """Run the task if it is due."""
        if now_s >= self.due_s:
            # Counted from now: after a delay, missed runs are not repeated.
            self.due_s = next_in_phase(now_s, self._every_s)
            self(now_s)
