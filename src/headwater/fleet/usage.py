"""What a node's heartbeats say about its sources and limits."""

from __future__ import annotations

import msgspec

KIND_USAGE = ("max_running", "max_running_per_label", "sources")
"""The fields of a kind's report that a heartbeat may leave out while they stay the same."""


class SourceReport(msgspec.Struct, frozen=True, kw_only=True):
    """A source of a kind. ``lags`` has each partition that this node reads, with the number of
    offsets from its first undelivered record to its end.
    """

    topic: str
    lags: list[tuple[int, int]] = []


class LimitReport(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A limit, and how many calls of this process hold or await a permit, over all of its keys. It
    allows ``concurrency`` permits at once and ``starts`` in any period; 0 means any number.
    """

    name: str
    has_keys: bool = False
    concurrency: int = 0
    starts: int = 0
    period_ms: int = 0
    held: int = 0
    waiting: int = 0
