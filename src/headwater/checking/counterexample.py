"""The operations that show why a history lacks a consistency level, as text and as a picture."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from html import escape

from headwater.checking.history import NEVER, Operation
from headwater.diagnostics.text import printable

_MAX_SPANS = 100


@dataclass(frozen=True, slots=True, kw_only=True)
class Counterexample:
    """Operations that contradict a level, whatever else the history has.

    Each of ``operations`` is necessary: without it, the others are consistent. ``context`` has
    updates that may have happened or not; some result would be wrong anyway if they were left out.
    Of `write(1)`, `write(2)` and a later `read = 1`, the first write is context: the contradiction
    is that the read came after the second one. Results of appends need no context: they show it.
    """

    operations: tuple[Operation, ...]
    context: tuple[Operation, ...] = ()
    minimal: bool = True
    """False if some of ``operations`` may be unnecessary: there was no time to find out."""

    def __str__(self) -> str:
        """An operation a line, with its span in time; ``>`` marks the necessary ones.

        Spans are left out if there are too many: the search for the necessary ones was stopped.
        """
        rows = self._in_order()
        if len(rows) > _MAX_SPANS:
            return "\n".join(f"> process {each.process}  {printable(each)}" for each in rows)
        moments = {time: 2 * place for place, time in enumerate(_times(rows))}
        processes = _aligned([f"process {each.process}" for each in rows])
        calls = _aligned([printable(each) for each in rows])
        lines = []
        for each, process, call in zip(rows, processes, calls, strict=True):
            start, end = moments[each.invoked], moments.get(each.completed, 2 * len(moments))
            mark = " " if each in self.context else ">"
            span = "├".rjust(start + 1) + "─" * (end - start - 1)
            last = "╌" if each.completed == NEVER else "┤"
            lines.append(f"{mark} {process}  {call}  {span}{last}")
        return "\n".join(lines)

    def to_svg(self, title: str) -> str:
        """A picture with one line for each process; time runs to the right."""
        return "\n".join(_draw(self, title, self._in_order()))

    def _in_order(self) -> list[Operation]:
        return sorted([*self.operations, *self.context], key=lambda each: each.invoked)


def _aligned(texts: list[str]) -> list[str]:
    width = max(map(len, texts))
    return [text.ljust(width) for text in texts]


def _times(operations: list[Operation]) -> list[float]:
    """When something was invoked or completed, in order."""
    times = {time for each in operations for time in (each.invoked, each.completed)}
    return sorted(times - {NEVER})


_CHARACTER, _GAP, _LANE, _BOX = 7.3, 14, 40, 26
"""Sizes in pixels: a character's width, the least distance of two moments, and two heights."""
_NECESSARY = "Without any one of the solid boxes, the others are consistent."
_CONTEXT = " Dashed: updates for context."
_STYLE = (
    "text{font:12px ui-monospace,Menlo,Consolas,monospace;fill:#222}"
    "path{fill:#fde8e6;stroke:#c0392b;stroke-width:1.5}"
    ".context{fill:#f4f4f4;stroke:#888;stroke-dasharray:4 3}"
    "line{stroke:#ddd}"
)


def _draw(shown: Counterexample, title: str, rows: list[Operation]) -> Iterator[str]:
    processes = dict.fromkeys(each.process for each in rows)
    lanes = {process: place for place, process in enumerate(processes)}
    names = {process: escape(printable(f"process {process}")) for process in lanes}
    left = _CHARACTER * max(map(len, names.values())) + 2 * _GAP
    moments = _scale(rows, left)
    legend = _NECESSARY if shown.minimal else "Some of these operations may be unnecessary."
    legend += _CONTEXT if shown.context else ""
    width = max(moments[NEVER] + _GAP, _CHARACTER * max(len(title), len(legend)) + 2 * _GAP)
    height = _LANE * (len(lanes) + 2)
    yield (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width:.0f}" height="{height}">'
        f'<style>{_STYLE}</style><rect width="100%" height="100%" fill="#fff"/>'
    )
    yield f'<text x="{_GAP}" y="25" style="font-weight:bold">{escape(printable(title))}</text>'
    for process, lane in lanes.items():
        middle = _LANE * (lane + 1.5)
        yield f'<line x1="{left:.0f}" x2="{width - _GAP:.0f}" y1="{middle}" y2="{middle}"/>'
        yield f'<text x="{_GAP}" y="{middle + 4}">{names[process]}</text>'
    for each in rows:
        start, end = moments[each.invoked], moments[each.completed]
        top = _LANE * (lanes[each.process] + 1.5) - _BOX / 2
        side = "" if each.completed == NEVER else "Z"  # no right side: it may still take effect
        kind = ' class="context"' if each in shown.context else ""
        box = f"M{end:.1f} {top}H{start:.1f}V{top + _BOX}H{end:.1f}{side}"
        yield f'<path{kind} d="{box}"/>'
        middle = (start + end) / 2
        text = escape(printable(each))
        yield f'<text x="{middle:.1f}" y="{top + 17}" text-anchor="middle">{text}</text>'
    yield f'<text x="{_GAP}" y="{height - 15}">{legend}</text></svg>'


def _scale(rows: list[Operation], left: float) -> dict[float, float]:
    """The x position of each moment, spaced so that each operation's label fits into its box."""
    places: dict[float, float] = {}
    place = left
    for time in [*_times(rows), NEVER]:
        ended = [each for each in rows if each.completed == time]
        ends = [places[each.invoked] + _CHARACTER * (len(str(each)) + 2) for each in ended]
        places[time] = place = max([place + _GAP, *ends])
    return places
