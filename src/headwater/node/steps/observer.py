"""What a node records about a step: its marks in the log, its span, and how it failed."""

from __future__ import annotations

import asyncio
import threading
import traceback
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, suppress
from types import FrameType, TracebackType
from typing import Any

from headwater.concurrency.clock import wall_ms
from headwater.concurrency.threads import newest_frame
from headwater.diagnostics.text import clean_text
from headwater.diagnostics.tracing import is_tracing, step_span
from headwater.log.lifecycle.step_marks import StepFailure
from headwater.producer.sessions.session import Session
from headwater.producer.steps.session_control import SessionControl
from headwater.producer.steps.traces import step_parent

MOST_TRACEBACKS, TRACEBACKS_MS = 10, 3_600_000
"""An agent gets so many in this time; further failures have only their error."""
LONGEST_TRACEBACK = 8000
_LONGEST_PART = 2000
_BEGINNING = 2000


class ObservedStep:
    """The block of one step."""

    __slots__ = ("_control", "_kind", "_session", "_span")

    def __init__(self, session: Session, kind: str) -> None:
        self._session, self._control, self._kind = session, SessionControl(session), kind
        self._span: AbstractContextManager[None] | None = None

    def __enter__(self) -> None:
        session, control = self._session, self._control
        control.step_marks.begin(wall_ms())
        if is_tracing():
            # The inbox is followed by now if the agent has waited for a message.
            parent = step_parent(control.document, control.arrived() if control.uses_inbox else ())
            self._span = step_span(session.agent_id, self._kind, parent)
            self._span.__enter__()

    def __exit__(self, *raised: Any) -> None:
        self._control.step_marks.end(wall_ms())
        if self._span is not None:
            self._span.__exit__(*raised)


class FailureNotes:
    """Describes the failed steps of a node's agents."""

    def __init__(self) -> None:
        self._counts: Counter[str] = Counter()
        self._since_ms = 0

    def describe(self, session: Session, error: str, cause: object, now_ms: int) -> StepFailure:
        """The session's last step. ``cause`` is its exception, or the thread or task in which it
        still runs; None for a step that only asked to be repeated later.
        """
        if not 0 <= now_ms - self._since_ms < TRACEBACKS_MS:
            self._counts, self._since_ms = Counter(), now_ms
        if cause is not None:
            self._counts[session.agent_id] += 1
        marks, text = SessionControl(session).step_marks, ""
        if self._counts[session.agent_id] <= MOST_TRACEBACKS:
            with suppress(Exception):  # an exception's own code runs, and a stack may change
                text = _bounded(_format(cause))
        return StepFailure(
            epoch=session.epoch, number=marks.number, began_at=marks.began_at,
            error=clean_text(error), traceback=text,
        )  # fmt: skip


def step_frames(frames: TracebackType | None) -> TracebackType | None:
    """A traceback without the node's own frames at its beginning."""
    while frames and frames.tb_next and _calls_steps(frames.tb_frame):
        frames = frames.tb_next
    return frames


def _calls_steps(frame: FrameType) -> bool:
    module = str(frame.f_globals.get("__name__"))
    return module.startswith(("headwater.node.", "headwater.functions.", "headwater.loops."))


def _format(cause: object) -> Iterable[str]:
    if isinstance(cause, BaseException):
        return traceback.format_exception(type(cause), cause, step_frames(cause.__traceback__))
    # Without source lines: the watchdog must not wait for a file.
    lines = [
        f'  File "{frame.f_code.co_filename}", line {frame.f_lineno}, in {frame.f_code.co_name}\n'
        for frame in _frames(cause)
    ]
    return lines and ["Stack at the deadline (most recent call last):\n", *lines]


def _frames(running: object) -> Iterator[FrameType]:
    if isinstance(running, threading.Thread):
        if (frame := newest_frame(running)) is not None:
            yield from reversed([each for each, _ in traceback.walk_stack(frame)])
    elif isinstance(running, asyncio.Task):
        awaited: Any = running.get_coro()
        while (frame := getattr(awaited, "cr_frame", None)) is not None:
            yield frame
            awaited = awaited.cr_await


def _bounded(parts: Iterable[str]) -> str:
    """The beginning has the first cause, and the end the error itself."""
    text = "\n".join(clean_text(part.rstrip("\n"), _LONGEST_PART) for part in parts)
    if len(text) <= LONGEST_TRACEBACK:
        return text
    return f"{text[:_BEGINNING]}\n…\n{text[_BEGINNING + 3 - LONGEST_TRACEBACK :]}"
