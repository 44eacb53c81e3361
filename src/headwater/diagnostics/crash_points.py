"""Named places at which a process can be told to kill itself, for drills and fault tests.

``HEADWATER_CRASH_AT=compactor.before_commit:3`` ends the process with SIGKILL, which nothing can
catch, when it reaches that place for the third time. ``headwater drill handler-crash`` sets it.
Unset, a place costs one comparison.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable


class _Countdown:
    """Kills the process when it reaches ``place`` for the ``left``-th time."""

    def __init__(self, place: str, left: int) -> None:
        self._place, self._left = place, left
        self._lock = threading.Lock()

    def __call__(self, name: str) -> None:
        if name != self._place:
            return
        with self._lock:
            self._left -= 1
            if self._left == 0:
                os.kill(os.getpid(), signal.SIGKILL)


def _from_environment() -> _Countdown | None:
    place, _, hit = os.environ.get("HEADWATER_CRASH_AT", "").partition(":")
    return _Countdown(place, int(hit or 1)) if place else None


hook: Callable[[str], object] | None = _from_environment()
"""Called with the name of each place that is reached."""


def crash_point(name: str) -> None:
    """End the process here, if it was started to end here."""
    if hook is not None:
        hook(name)
