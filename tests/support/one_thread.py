"""Finds consumers that two threads call at once: the second waits until the first one's call, which
may be a long poll, has returned.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

from confluent_kafka import Consumer

overlaps: list[str] = []
"""What was found so far."""


class OneThreadConsumer(Consumer):
    """A consumer that notes which thread is inside one of its calls."""

    inside: tuple[int, str] | None = None


def _noting(name: str) -> Callable[..., Any]:
    method = getattr(Consumer, name)

    def call(self: OneThreadConsumer, *args: Any, **options: Any) -> Any:
        thread, inside = threading.current_thread(), self.inside
        if inside is not None:  # by the same thread: from a callback
            if inside[0] != thread.ident:
                overlaps.append(f"{name} in {thread.name} during another thread's {inside[1]}")
            return method(self, *args, **options)
        self.inside = thread.ident or 0, f"{name} of {thread.name}"
        try:
            return method(self, *args, **options)
        finally:
            self.inside = None

    return call


for _name in (
    *("poll", "consume", "close", "assign", "unassign", "subscribe", "unsubscribe", "commit"),
    *("incremental_assign", "incremental_unassign", "pause", "resume", "seek", "position"),
    *("committed", "assignment", "get_watermark_offsets", "offsets_for_times", "list_topics"),
):
    setattr(OneThreadConsumer, _name, _noting(_name))
