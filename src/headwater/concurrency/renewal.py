"""Renews a check in the background before it expires, so that no call waits for it.

Only calls start renewals, so an idle connection sends nothing. A check that has expired
nevertheless is made by the call that needs it.
"""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Callable
from contextlib import suppress

from headwater.concurrency.clock import suspended_clock
from headwater.concurrency.locks import SafeLock
from headwater.errors import HeadwaterError

log = logging.getLogger("headwater")


class Renewal:
    """Renews a check that holds for ``valid_s``: one attempt at a time, and at most two in that
    time. ``renew`` must not hold up the callers for which the check still holds. Thread-safe.
    """

    def __init__(self, valid_s: float) -> None:
        self._half_s = valid_s / 2
        self._began_s = -math.inf
        self._thread: threading.Thread | None = None
        self._lock = SafeLock()

    def start_if_due(self, age_s: float, renew: Callable[[], object]) -> None:
        """Call ``renew`` on another thread if the check has reached half of its lifetime."""
        if age_s < self._half_s:
            return
        with self._lock, suppress(RuntimeError):  # the program is ending, and starts no thread
            is_running = self._thread is not None and self._thread.is_alive()
            if not is_running and suspended_clock() - self._began_s >= self._half_s:
                self._began_s = suspended_clock()
                thread = threading.Thread(None, _try, "headwater-renewal", (renew,), daemon=True)
                thread.start()
                self._thread = thread

    def close(self, timeout_s: float = 0.25) -> None:
        """Start no further attempt, and wait briefly for the present one."""
        with self._lock:
            self._began_s = math.inf
        if self._thread is not None:
            self._thread.join(timeout_s)


def _try(renew: Callable[[], object]) -> None:
    try:
        renew()
    except HeadwaterError as error:  # the next call that needs the check reports it
        log.debug("a check was not renewed: %s", error)
