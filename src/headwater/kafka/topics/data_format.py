"""The format in which this process may write to a cluster.

A connect reads it from the layout. While it is older than this release's, writers read the layout
again in the background, and so notice ``headwater upgrade``. A cluster's format never falls, so a
stale answer costs only bytes. Topics that are created again are another cluster, and may be older.
"""

from __future__ import annotations

import os
from dataclasses import dataclass, field

from headwater.concurrency.clock import suspended_clock
from headwater.concurrency.renewal import Renewal
from headwater.config import Config
from headwater.kafka.topics.guard import TopicGuard, guard_of
from headwater.kafka.topics.layout import INSPECTION_TIMEOUT, read_layout, writable_format
from headwater.wire import FORMAT, PREVIOUS_FORMAT

IN_MEMORY = "memory"
"""The ``bootstrap_servers`` of a Harness, which has no layout and the newest format."""

_VALID_S = 120.0
"""The layout is read again after half of this time."""


@dataclass(slots=True)
class _KnownFormat:
    number: int
    config: Config
    guard: TopicGuard
    read_s: float = field(default_factory=suspended_clock)
    renewal: Renewal = field(default_factory=lambda: Renewal(_VALID_S))

    def read_again(self) -> None:
        timeout = min(self.config.read_timeout, INSPECTION_TIMEOUT)
        self.number = writable_format(read_layout(self.config.with_(read_timeout=timeout)))
        self.read_s = suspended_clock()


_known: dict[tuple[int, str, str], _KnownFormat] = {}


def data_format(config: Config) -> int:
    """The newest format that every reader of the cluster knows: 5, or else 4, also while it is
    unknown. It waits for nothing, so call it for each change.
    """
    known = _known.get(_key(config))
    if known is None:
        return FORMAT if config.bootstrap_servers == IN_MEMORY else PREVIOUS_FORMAT
    if known.guard.failure is not None:
        return PREVIOUS_FORMAT
    if known.number < FORMAT:
        known.renewal.start_if_due(suspended_clock() - known.read_s, known.read_again)
    return min(known.number, FORMAT)


def note_format(config: Config, number: int) -> None:
    """After a connect, note the layout's :func:`writable_format`."""
    _known[_key(config)] = _KnownFormat(number, config, guard_of(config))


def _key(config: Config) -> tuple[int, str, str]:
    # A forked process connects again, and lacks its parent's threads.
    return os.getpid(), config.bootstrap_servers, config.prefix
