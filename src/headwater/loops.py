"""Threads for loops that run until they are stopped, and start again after an error."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable

from headwater.clock import back_off, suspended_clock
from headwater.errors import HeadwaterError, RetryableError

log = logging.getLogger("headwater")

Loop = Callable[[threading.Event], object]
"""Runs until the event is set."""

_RETRY_S = 0.5
_LONGEST_S = 30.0
_STEADY_S = 60.0
"""After a run of this length, the back-off begins anew."""


class LoopThreads:
    """A thread for each loop. A loop starts again after a retryable error. After any other error
    it ends with a call of ``on_failure``; without that, it starts again after a back-off.
    """

    def __init__(self, on_failure: Callable[[str, BaseException], None] | None = None) -> None:
        self.stopping = threading.Event()
        self._on_failure = on_failure
        self._threads: list[threading.Thread] = []

    @property
    def running(self) -> bool:
        """Whether no loop has ended."""
        return all(thread.is_alive() for thread in self._threads)

    def start(self, name: str, loop: Loop) -> None:
        """Run a loop on its own thread."""
        thread = threading.Thread(
            target=self._run, args=(name, loop), name=f"headwater-{name}", daemon=True
        )
        thread.start()
        self._threads.append(thread)

    def stop(self, timeout_s: float | None = 5.0) -> None:
        """Stop all loops, and wait so long for each of their threads."""
        self.stopping.set()
        for thread in self._threads:
            thread.join(timeout_s)

    def _run(self, name: str, loop: Loop) -> None:
        failures = 0
        while not self.stopping.is_set():
            began_s, wait_s = suspended_clock(), _RETRY_S
            try:
                loop(self.stopping)
                return
            except RetryableError as error:
                log.warning("%s thread failed, retrying: %s", name, error)
            except BaseException as error:
                if self._on_failure is not None:
                    log.exception("%s thread failed", name)
                    self._on_failure(name, error)
                    return
                failures = 1 if suspended_clock() - began_s >= _STEADY_S else failures + 1
                wait_s = back_off(failures, _RETRY_S, _LONGEST_S)
                log.error(
                    "%s failed, and starts again in %g s: %s", name, wait_s, error,
                    exc_info=not isinstance(error, HeadwaterError),
                )  # fmt: skip
            self.stopping.wait(wait_s)
