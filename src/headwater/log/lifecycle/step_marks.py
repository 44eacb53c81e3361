"""Steps as the log holds them, in headers of records. No state depends on them.

A step's first record says when the step began. The session's first record after the step says how
long it took. So a step that writes nothing leaves no trace, unless it fails.
"""

from __future__ import annotations

import msgspec

from headwater.state.values.codec import shallow

STEP_HEADER = "step"
"""The header of a record of the chain that holds a `StepMark`."""
FAILURE_HEADER = "headwater.failure"
"""The header of an empty BARRIER that holds a `StepFailure`."""


class StepMark(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Marks the beginning of a step, the end of the previous one, or both. It may be repeated."""

    number: int
    """The step's number within its session; 0 if no step is running."""
    began_at: int
    """When the step began, in ms since 1970."""
    took_ms: int | None
    """The duration of the previously marked step."""


class StepFailure(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A step that raised or timed out. ``began_at`` is in ms since 1970."""

    epoch: int
    number: int
    began_at: int
    error: str
    traceback: str = ""


encode_step = msgspec.msgpack.Encoder().encode
_mark_decoder = msgspec.msgpack.Decoder(StepMark)
_failure_decoder = msgspec.msgpack.Decoder(StepFailure)


def decode_mark(header: object) -> StepMark | None:
    """The mark in a header; None if there is none, or it is undecodable."""
    try:
        return _mark_decoder.decode(shallow(header)) if isinstance(header, bytes) else None
    except msgspec.DecodeError:
        return None


def decode_failure(header: object) -> StepFailure | None:
    """The failure in a header; None if there is none, or it is undecodable."""
    try:
        return _failure_decoder.decode(shallow(header)) if isinstance(header, bytes) else None
    except msgspec.DecodeError, UnicodeDecodeError:
        return None


class StepMarks:
    """Tracks which `StepMark` a session's next record must carry. Times are in ms since 1970."""

    __slots__ = ("_is_marked", "_is_running", "_took_ms", "began_at", "is_due", "number")

    def __init__(self) -> None:
        self.number = 0
        self.began_at = 0
        self.is_due = False
        """Whether the next record must carry :meth:`headers`."""
        self._is_running = False
        self._is_marked = False
        """Whether a record has marked the step's beginning. Only then is its duration written."""
        self._took_ms: int | None = None
        """The duration of the last marked step, until a record has carried it."""

    def begin(self, now_ms: int) -> None:
        """Record that a step begins."""
        self.number += 1
        self.began_at = now_ms
        self._is_marked = False
        self._is_running = True
        self.is_due = True

    def end(self, now_ms: int) -> None:
        """Record that the step has returned."""
        if self._is_marked:
            self._took_ms = max(0, now_ms - self.began_at)
        self._is_running = False
        self.is_due = self._took_ms is not None

    def headers(self) -> list[tuple[str, bytes]]:
        """The headers for the session's next record. A running step counts as marked from this call
        on, but the headers stay due until :meth:`sent`.
        """
        if not self.is_due:
            return []
        is_running = self._is_running
        self._is_marked = is_running
        if is_running:
            mark = StepMark(self.number, self.began_at, self._took_ms)
        else:
            mark = StepMark(0, 0, self._took_ms)
        return [(STEP_HEADER, encode_step(mark))]

    def sent(self) -> None:
        """Record that the header is on its way, in a record that no abort can take back."""
        self.is_due = False
        self._took_ms = None
