"""Signal handlers for the length of a block, and the exit that a signal may ask for."""

from __future__ import annotations

import math
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any, NoReturn

from headwater.concurrency.locks import SafeEvent

STOPS = (signal.SIGTERM, signal.SIGINT)
_LONGEST_SLEEP_S = 1.0

_blocks: list[tuple[object, dict[int, Any]]] = []
"""The handler of each open block, and the handlers that it has replaced."""
_wakeup_fds: list[int] = []
"""The descriptor that each open block of :func:`noticing_stops` has replaced."""
_forking = threading.local()


class SignalEvent(SafeEvent):
    """An event that a signal handler sets while the main thread waits for it.

    Handlers run only on the main thread. If the kernel delivers the signal to another thread, as it
    may to one that starts a thread, the main thread is not woken. So it wakes itself each second.
    The event's lock is reentrant, so the handler may interrupt :meth:`wait`.
    """

    def wait(self, timeout: float | None = None) -> bool:
        """Whether the event was set within the timeout."""
        if threading.current_thread() is not threading.main_thread():
            return super().wait(timeout)
        left_s = math.inf if timeout is None else timeout
        ends_s = time.monotonic() + left_s
        while not super().wait(min(left_s, _LONGEST_SLEEP_S)):
            if (left_s := ends_s - time.monotonic()) <= 0:
                break
        return self.is_set()


def terminations() -> list[signal.Signals]:
    """SIGTERM, and SIGHUP unless it is ignored, as under ``nohup``."""
    is_nohup = signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    return [signal.SIGTERM] if is_nohup else [signal.SIGTERM, signal.SIGHUP]


@contextmanager
def handling(
    numbers: Iterable[int], handler: Callable[[int, FrameType | None], object]
) -> Iterator[None]:
    """Handle these signals within the block, and as before after it. Main thread only.

    A forked child gets the former handlers, or a step could not terminate its process pool.
    """
    before = {number: signal.signal(number, handler) for number in numbers}
    _blocks.append((handler, before))
    try:
        yield
    finally:
        _blocks.remove((handler, before))
        for number, former in before.items():
            signal.signal(number, former)


@contextmanager
def noticing_stops() -> Iterator[Callable[[], bool]]:
    """Yields a function for another thread, which waits until one of :data:`STOPS` arrives, and
    returns False if the block ends first. A handler has to wait for the main thread, which may be
    blocked in librdkafka. Main thread only.
    """
    reading, writing = os.pipe()
    os.set_blocking(writing, False)

    def wait() -> bool:
        while number := os.read(reading, 1):
            if number[0] in STOPS:
                return True  # the pipe stays open for further signals
        os.close(reading)
        return False

    _wakeup_fds.append(signal.set_wakeup_fd(writing, warn_on_full_buffer=False))
    try:
        yield wait
    finally:
        signal.set_wakeup_fd(_wakeup_fds.pop())
        os.close(writing)


def exit_now(code: int) -> NoReturn:
    """End the process, whatever its threads do."""
    try:
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        os._exit(code)


def _before_fork() -> None:
    # Python drops a signal that reaches the child before its handlers are restored.
    numbers = {number for _, before in list(_blocks) for number in before}
    _forking.held = numbers - signal.pthread_sigmask(signal.SIG_BLOCK, numbers)


def _after_fork() -> None:
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _forking.held)


def _in_child() -> None:
    if _wakeup_fds:  # or the child's signals would end the parent
        signal.set_wakeup_fd(-1)
    for handler, before in reversed(_blocks):
        for number, former in before.items():
            if signal.getsignal(number) == handler:  # the application may have set its own
                signal.signal(number, former)
    _after_fork()


os.register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_in_child)
