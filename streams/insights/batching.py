"""When samples and ticks are written. Pure.

The periodic strategy publishes nothing before a pane has ended, so its samples are held until then.
Written together they compress to a fraction, and so do the changes that they make to the table.
"""

from __future__ import annotations

from .board import Windows
from .samples import CommitSample, NodeSample, OutcomeSample, Sample, Tick
from .strategies import PERIODIC

_MOST_HELD = 100
_LONGEST_GAP_MS = 5_000
"""Between ticks, which also publish corrections and show that the worker makes progress."""


class SampleBatch:
    """The samples that were read and not written yet."""

    def __init__(self, windows: Windows) -> None:
        self._windows = windows
        self._held: list[Sample] = []
        self._due_ms: int | None = None
        self._ticked_ms = 0

    def add(self, sample: NodeSample | CommitSample | OutcomeSample) -> None:
        """Hold a sample until its pane ends."""
        until_ms = self._windows.pane_of(sample.at_ms) + self._windows.pane_ms
        if self._windows.strategy != PERIODIC:
            until_ms = 0
        self._held.append(sample)
        self._due_ms = until_ms if self._due_ms is None else min(self._due_ms, until_ms)

    def tick(self, now_ms: int) -> Tick | None:
        """A tick to write after the samples that are due: if it closes a window, or if the last
        one is old.
        """
        pane_of, grace_ms = self._windows.pane_of, self._windows.grace_ms
        closes = pane_of(now_ms - grace_ms) != pane_of(self._ticked_ms - grace_ms)
        if (
            self._windows.strategy == PERIODIC
            and not closes
            and abs(now_ms - self._ticked_ms) < _LONGEST_GAP_MS
        ):
            return None
        self._ticked_ms = now_ms
        return Tick(now_ms)

    def is_due(self, now_ms: int) -> bool:
        """Whether they have to be written now."""
        return len(self._held) >= _MOST_HELD or (
            self._due_ms is not None and now_ms >= self._due_ms
        )

    def take(self) -> list[Sample]:
        """Remove all, in the order in which they were added."""
        held, self._held, self._due_ms = self._held, [], None
        return held
