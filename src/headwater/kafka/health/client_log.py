"""librdkafka's own log lines, without the repetition.

While brokers are away, each client reports each attempt to reach each of them: hundreds of lines a
second from one process.
"""

from __future__ import annotations

import logging
import re
import threading
from dataclasses import dataclass

WINDOW_S = 30.0
_MOST_KINDS = 1000
# Durations and counters; addresses and broker ids, which have dots or slashes, tell lines apart.
_COUNTER = re.compile(r"(?<!\S)[^\s./]*\d[^\s./]*(?!\S)")


@dataclass(slots=True)
class _Repeated:
    """How many lines of a kind were left out since the last summary, and the newest of them."""

    count: int = 0
    last: str = ""


class ClientLog:
    """What confluent-kafka takes as a logger: passes on the first line of each kind, then, for as
    long as more come, a summary every ``window_s``.

    Lines are of one kind where they differ only in the client's name and in numbers. With the
    target's level at DEBUG every line is passed on.
    """

    def __init__(self, target: logging.Logger, window_s: float = WINDOW_S) -> None:
        self._target = target
        self._window_s = window_s
        self._kinds: dict[tuple[int, str, str], _Repeated] = {}
        self._timer: threading.Timer | None = None

    # Without a lock, on purpose. confluent-kafka may log while an exception is under way. A lock
    # that is taken then can stay taken, and every other thread that logs would wait for ever.
    # Threads that log the same kind at once may miscount, which is harmless.

    def log(self, level: int, text: str, facility: str, client: str, message: str) -> None:
        """A line of librdkafka's; confluent-kafka calls this."""
        if self._target.isEnabledFor(logging.DEBUG) or not self._target.isEnabledFor(level):
            self._target.log(level, text, facility, client, message)
            return
        kinds = self._kinds
        kind = (level, facility, _COUNTER.sub("#", message))
        if len(kinds) >= _MOST_KINDS:
            kind = (level, facility, "")
        repeated = kinds.get(kind)
        if repeated is not None:
            repeated.count += 1
            repeated.last = text % (facility, client, message)
            return
        kinds[kind] = _Repeated()
        if self._timer is None:
            self._start_timer()
        self._target.log(level, text, facility, client, message)

    def summarise(self) -> None:
        """Report what was left out since the last summary. The next line of a kind that has ended
        is passed on again.
        """
        kinds = {kind: repeated for kind, repeated in self._kinds.copy().items() if repeated.count}
        self._kinds = {kind: _Repeated() for kind in kinds}
        for (level, _, _), repeated in kinds.items():
            self._target.log(
                level, "%d more lines like this one: %s", repeated.count, repeated.last
            )

    def flush(self) -> None:
        """Summarise now, and keep no thread for a later summary."""
        timer, self._timer = self._timer, None
        if timer is not None:
            timer.cancel()
        self.summarise()
        self._kinds = {}

    def _end_window(self) -> None:
        if threading.current_thread() is not self._timer:
            return  # two threads had started one
        self.summarise()
        self._timer = None
        if self._kinds:
            self._start_timer()

    def _start_timer(self) -> None:
        timer = threading.Timer(self._window_s, self._end_window)
        timer.daemon = True
        self._timer = timer
        timer.start()
