"""One check of each topic's settings for all parts of a starting process.

Describing all topics takes a broker that has just started about 100 ms, and the services together
connect more than ten times.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Protocol

from headwater.concurrency.locks import SafeLock
from headwater.config import Config

_START_S = 10.0


class _Named(Protocol):
    @property
    def name(self) -> str: ...


@dataclass(slots=True)
class _CheckedTopics:
    until_s: float
    names: set[tuple[str, str]] = field(default_factory=set)
    lock: SafeLock = field(default_factory=SafeLock)


_active: list[_CheckedTopics] = []


@contextmanager
def checking_once() -> Iterator[None]:
    """In the first seconds of the block, a topic that has passed its check is not checked again.
    All connections of the process must have the same settings for topics.
    """
    _active.append(_CheckedTopics(time.monotonic() + _START_S))
    try:
        yield
    finally:
        _active.pop()


@contextmanager
def unchecked[T: _Named](config: Config, specs: tuple[T, ...]) -> Iterator[tuple[T, ...]]:
    """The topics that the block must check; they have passed unless it raises."""
    checked = next(reversed(_active), None)
    if checked is None or time.monotonic() > checked.until_s:
        yield specs
        return
    names = [(config.bootstrap_servers, config.topic(spec.name)) for spec in specs]
    with checked.lock:
        yield tuple(s for s, name in zip(specs, names, strict=True) if name not in checked.names)
        checked.names.update(names)
