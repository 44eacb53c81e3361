"""When samples and ticks are written, and what a batch of them changes. Pure.

The periodic strategy publishes nothing before a pane has ended, so its samples are held until then.
Written together they compress to a fraction, and so do the changes that they make to the table.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from headwater.fleet.records import Metric

from .samples import CommitSample, NodeSample, OutcomeSample, Sample, Tick
from .strategies import PERIODIC
from .windows import Board, Windows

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


@dataclass(slots=True)
class TakenSamples:
    """What to do for a batch, in this order: store ``writes``, publish ``metrics``, and store
    ``once_published``. Of the records of one key only the last is left; None deletes the key.
    """

    writes: dict[str, bytes | None] = field(default_factory=dict)
    metrics: list[Metric] = field(default_factory=list)
    once_published: dict[str, bytes | None] = field(default_factory=dict)
    has_tick: bool = False


def take_samples(board: Board, samples: Iterable[Sample], now_ms: int) -> TakenSamples:
    """Apply samples and ticks to a board."""
    taken = TakenSamples()
    for sample in samples:
        if isinstance(sample, Tick):
            # An instance whose clock is ahead must not close windows that others still fill.
            closed_ms = min(sample.now_ms, now_ms)
            taken.metrics += board.tick(closed_ms)
            taken.once_published.update(board.settle(closed_ms))
            taken.has_tick = True
            continue
        for key, record in board.take(sample):
            taken.once_published.pop(key, None)
            # Moved to the end: a source's memory must be stored after its panes.
            taken.writes.pop(key, None)
            taken.writes[key] = record
    taken.metrics += board.preview(now_ms)
    return taken
