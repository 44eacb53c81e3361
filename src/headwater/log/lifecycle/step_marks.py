"""Steps as the log holds them, in headers of records. No state depends on them.

A step's first record says when it began, and the session's next record after its end how long it
took. So a step that writes nothing leaves nothing, unless it fails.
"""

from __future__ import annotations

import msgspec

from headwater.state.values.codec import shallow

STEP_HEADER = "step"
"""The header of a record of the chain that holds a `StepMark`."""
FAILURE_HEADER = "headwater.failure"
"""The header of an empty BARRIER that holds a `StepFailure`."""


class StepMark(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The session's step ``number`` began at ``began_at``; number 0 is no step.
    ``took_ms`` is the duration of the step that was marked before. A mark may be repeated.
    """

    number: int
    began_at: int
    took_ms: int | None


class StepFailure(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A step that raised or timed out. ``began_at`` is in ms since 1970."""

    epoch: int
    number: int
    began_at: int
    error: str
    traceback: str = ""


encode_step = msgspec.msgpack.Encoder().encode
_marks, _failures = msgspec.msgpack.Decoder(StepMark), msgspec.msgpack.Decoder(StepFailure)


def decode_mark(header: object) -> StepMark | None:
    """The mark in a header; None if there is none, or it is undecodable."""
    try:
        return _marks.decode(shallow(header)) if isinstance(header, bytes) else None
    except msgspec.DecodeError:
        return None


def decode_failure(header: object) -> StepFailure | None:
    """As :func:`decode_mark`."""
    try:
        return _failures.decode(shallow(header)) if isinstance(header, bytes) else None
    except msgspec.DecodeError, UnicodeDecodeError:
        return None


class StepMarks:
    """What one session's records have yet to say about its steps. Times are in ms since 1970."""

    __slots__ = ("_is_marked", "_is_running", "_took_ms", "began_at", "is_due", "number")

    def __init__(self) -> None:
        self.number = self.began_at = 0
        self.is_due = False
        """Whether the next record has :meth:`headers`."""
        self._is_running = self._is_marked = False
        self._took_ms: int | None = None

    def begin(self, now_ms: int) -> None:
        """A step begins."""
        self.number, self.began_at = self.number + 1, now_ms
        self._is_marked, self._is_running, self.is_due = False, True, True

    def end(self, now_ms: int) -> None:
        """The step has returned."""
        if self._is_marked:
            self._took_ms = max(0, now_ms - self.began_at)
        self._is_running, self.is_due = False, self._took_ms is not None

    def headers(self) -> list[tuple[str, bytes]]:
        """Those of the next record."""
        if not self.is_due:
            return []
        self._is_marked = is_running = self._is_running
        number, began_at = (self.number, self.began_at) if is_running else (0, 0)
        return [(STEP_HEADER, encode_step(StepMark(number, began_at, self._took_ms)))]

    def sent(self) -> None:
        """A record with the header is on its way, and no abort can take it back."""
        self.is_due, self._took_ms = False, None
