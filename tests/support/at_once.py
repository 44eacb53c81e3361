"""Calls that are made at the same time, each on a thread."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor

from headwater import HeadwaterError


def at_once[T](calls: Iterable[Callable[[], T]]) -> list[T]:
    """The results, once all have ended. An error of Headwater's hides no failed check."""
    with ThreadPoolExecutor(64) as threads:
        futures = [threads.submit(call) for call in calls]
    for future in futures:
        if not isinstance(future.exception(), HeadwaterError):
            future.result()
    return [future.result() for future in futures]
