"""The state of insights: panes by source, and the windows to publish. Pure.

Ticks are the only clock, so the log of samples and ticks determines all results. Each change of
the state is returned as records to store, from which the next board is loaded.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import timedelta

import msgspec

from headwater.config.services import PUBLISHING_STRATEGIES
from headwater.fleet.records import Metric

from .aggregates import Total
from .samples import CommitSample, NodeSample, OutcomeSample
from .sources import (
    Pane,
    SourceState,
    components,
    source_of,
    take_beat,
    take_commit,
    take_outcome,
    withdraw,
)
from .strategies import PERIODIC, PublishingStrategy

_encode = msgspec.msgpack.Encoder().encode
_FORGOTTEN_MS = 3_600_000
_LEAST_ELAPSED_MS = 1000
"""A heartbeat has the counts of the second before it."""
_SETTLED = "settled"
Write = tuple[str, bytes | None]


# The record of a longer one could exceed the size limit of a message.
_LONGEST_PANE_MS = 600_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Windows:
    """Lengths of windows: tumbling ones of ``pane_ms``, and sliding ones of ``sliding_ms`` that
    start with each pane.

    A window closes ``grace_ms`` after its end. Panes are kept for ``keep_ms``, for late samples
    and for catching up after an outage. ``strategy`` says when open windows are published.
    """

    pane_ms: int = 5_000
    sliding_ms: int = 60_000
    grace_ms: int = 2_000
    keep_ms: int = 300_000
    strategy: str = PERIODIC

    def __post_init__(self) -> None:
        if self.strategy not in PUBLISHING_STRATEGIES:
            raise ValueError(f"the strategy must be one of {', '.join(PUBLISHING_STRATEGIES)}")
        if self.pane_ms <= 0 or self.sliding_ms % self.pane_ms or self.sliding_ms <= 0:
            raise ValueError("the sliding window must be a multiple of the tumbling one")
        if self.pane_ms > _LONGEST_PANE_MS:
            raise ValueError("the tumbling window may be 10 minutes long at most")
        if self.keep_ms < 2 * self.sliding_ms:
            raise ValueError("panes must be kept for two sliding windows at least")

    @classmethod
    def from_options(
        cls,
        window: timedelta,
        sliding: timedelta,
        strategy: str = PERIODIC,
    ) -> Windows:
        """The windows of a command line."""
        window_ms = round(window.total_seconds() * 1000)
        sliding_ms = round(sliding.total_seconds() * 1000)
        keep_ms = max(cls().keep_ms, 3 * sliding_ms)
        return cls(pane_ms=window_ms, sliding_ms=sliding_ms, keep_ms=keep_ms, strategy=strategy)

    def pane_of(self, at_ms: int) -> int:
        """Start of the pane that contains a time."""
        return at_ms - at_ms % self.pane_ms

    def of(self, pane: int) -> Iterator[tuple[int, int]]:
        """Length and start of each window that contains a pane."""
        yield self.pane_ms, pane
        if self.sliding_ms > self.pane_ms:
            for start in range(pane - self.sliding_ms + self.pane_ms, pane + 1, self.pane_ms):
                yield self.sliding_ms, start


class _Source:
    def __init__(self) -> None:
        self.memory = SourceState()
        self.panes: dict[int, Pane] = {}


class Board:
    """Aggregates samples, and publishes on ticks. ``records``: as stored by an earlier board."""

    def __init__(self, windows: Windows, records: Iterable[tuple[str, bytes]] = ()) -> None:
        self._windows = windows
        self._sources: defaultdict[str, _Source] = defaultdict(_Source)
        self._pending: defaultdict[tuple[int, int], set[str]] = defaultdict(set)
        self._settled_ms = 0
        self._strategy = PublishingStrategy(windows.strategy, windows.pane_ms)
        self._unpublished: dict[int, set[str]] = {}
        """By pane, the components with samples since the last preview."""
        for key, value in records:
            self._load(key, value)
        for name, source in self._sources.items():
            for start, pane in source.panes.items():
                self._await(name, start, pane, everything=pane.late)

    def _load(self, key: str, value: bytes) -> None:
        kind, _, rest = key.partition("|")
        if kind == _SETTLED:
            self._settled_ms = msgspec.msgpack.decode(value, type=int)
        elif kind == "memory":
            self._sources[rest].memory = msgspec.msgpack.decode(value, type=SourceState)
        else:
            name, _, start = rest.rpartition("|")
            self._sources[name].panes[int(start)] = msgspec.msgpack.decode(value, type=Pane)

    def _await(self, name: str, start: int, pane: Pane, *, everything: bool) -> None:
        """Schedule the windows that contain a pane: ``everything``, or only those still open."""
        parts = {part for cells in pane.entries.values() for part in cells}
        wanted = {each for part in parts for each in components(name, part)}
        self._unpublished.setdefault(start, set()).update(wanted)
        for length, first in self._windows.of(start):
            if everything or not self._is_over(length, first):
                self._pending[length, first] |= wanted

    def _is_over(self, length: int, start: int) -> bool:
        return start + length + self._windows.grace_ms <= self._settled_ms

    def take(self, sample: NodeSample | CommitSample | OutcomeSample) -> list[Write]:
        """Aggregate a sample. Returns the records to store, in the order to write them."""
        start = self._windows.pane_of(sample.at_ms)
        name = source_of(sample)
        source = self._sources[name]
        gone = start < self._settled_ms - self._windows.keep_ms
        # Too old for any pane: not counted, but the next sample is compared with it.
        pane = Pane() if gone else source.panes.get(start) or Pane()
        replaced: int | None = None
        if isinstance(sample, NodeSample):
            if not take_beat(sample, source.memory, pane):
                return []
        elif isinstance(sample, CommitSample):
            replaced = take_commit(sample, source.memory, pane, start)
        else:
            take_outcome(sample, pane)
        source.memory.last_ms = sample.at_ms
        self._strategy.take(sample, sample.at_ms)
        writes: list[Write] = []
        if replaced is not None and (other := source.panes.get(replaced)) is not None:
            withdraw(other, str(source.memory.start))
            writes.append(self._changed(name, replaced, other))
        if not gone:
            source.panes[start] = pane
            writes.append(self._changed(name, start, pane))
        writes.append((f"memory|{name}", _encode(source.memory)))
        return writes

    def _changed(self, name: str, start: int, pane: Pane) -> Write:
        pane.late = pane.late or self._is_over(self._windows.pane_ms, start)
        self._await(name, start, pane, everything=True)
        return f"pane|{name}|{start}", _encode(pane)

    def tick(self, now_ms: int) -> list[Metric]:
        """The metrics of closed windows that changed since they were last published."""
        over = [
            window
            for window in self._pending
            if window[0] + window[1] + self._windows.grace_ms <= now_ms
        ]
        found: list[Metric] = []
        for window in sorted(over, key=lambda each: (each[1], each[0])):
            wanted = self._pending.pop(window)
            # Panes of older windows may be deleted; their last published metrics stay.
            if window[1] >= self._settled_ms - self._windows.keep_ms:
                found += self._metrics(*window, wanted)
        return found

    def preview(self, now_ms: int) -> list[Metric]:
        """If the strategy says so: the metrics so far of the windows that end with an open pane.
        They change no stored state, and the complete ones replace them.
        """
        if not self._strategy.is_due(now_ms):
            return []
        windows, unpublished, self._unpublished = self._windows, self._unpublished, {}
        found: list[Metric] = []
        for pane, wanted in sorted(unpublished.items()):
            end = pane + windows.pane_ms
            if end + windows.grace_ms > max(now_ms, self._settled_ms):
                for length in sorted({windows.pane_ms, windows.sliding_ms}):
                    elapsed_ms = min(length, max(now_ms - end + length, _LEAST_ELAPSED_MS))
                    found += self._metrics(length, end - length, wanted, elapsed_ms)
        return found

    def _metrics(
        self, length: int, start: int, wanted: set[str], elapsed_ms: int | None = None
    ) -> Iterator[Metric]:
        totals: defaultdict[str, Total] = defaultdict(Total)
        for name, source in self._sources.items():
            panes = range(start, start + length, self._windows.pane_ms)
            held = [source.panes[each] for each in panes if each in source.panes]
            for number, pane in enumerate(held, start=1):
                last = number == len(held)
                expired = 0 < pane.expires_ms < start + (elapsed_ms or length)
                for cells in pane.entries.values():
                    for part, cell in cells.items():
                        for component in wanted.intersection(components(name, part)):
                            totals[component].add(name, cell, last=last, expired=expired)
        for component in sorted(totals):
            yield from totals[component].metrics(component, start, length, elapsed_ms)

    def settle(self, now_ms: int) -> list[Write]:
        """Mark the metrics of ``tick(now_ms)`` as published. Returns the records to store."""
        if now_ms <= self._settled_ms:
            return []
        self._settled_ms = now_ms
        oldest = now_ms - self._windows.keep_ms
        self._unpublished = {at: each for at, each in self._unpublished.items() if at >= oldest}
        writes: list[Write] = []
        for name, source in list(self._sources.items()):
            for start in [each for each in source.panes if each < oldest]:
                del source.panes[start]
                writes.append((f"pane|{name}|{start}", None))
            if not source.panes and source.memory.last_ms < now_ms - _FORGOTTEN_MS:
                del self._sources[name]
                writes.append((f"memory|{name}", None))
        writes.append((f"{_SETTLED}|", _encode(now_ms)))
        return writes
