"""What follows a failed step: retry, defer, pause, stop or fail. Pure."""

from __future__ import annotations

import math
from dataclasses import dataclass
from enum import StrEnum
from typing import NamedTuple

from msgspec.structs import replace

from headwater.diagnostics.text import clean_text, error_text
from headwater.errors import CodeMismatch, EffectUnknown, StateTooNew, TerminalError, UpgradeFailed
from headwater.log.lifecycle import causes
from headwater.log.lifecycle.causes import Cause

_LONGEST_REASON = 1200
_MOST_TERMINAL_STEPS = 3
_MOST_BLOCKS = 3


class FailureAction(StrEnum):
    """What a host does with an agent whose step has failed."""

    RETRY = "retry"
    """Repeat the step after a back-off."""
    DEFER = "defer"
    """Repeat it when its error says so. This costs no attempt."""
    PAUSE = "pause"
    STOP = "stop"
    """Release it, so that a person can decide its effects."""
    FAIL = "fail"
    """Make the failure its outcome: its parent waits, and decides what follows."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StepFault:
    """How a step failed. ``error`` is the exception that counts, if it raised one."""

    text: str
    cause: Cause
    error: BaseException | None = None
    retry_s: float = 0.0


class FailureStreak(NamedTuple):
    """How many steps in a row have failed, and how many of the last raised a terminal error."""

    failed: int = 0
    terminal: int = 0


class FailureVerdict(NamedTuple):
    """An action with its message and its cause, and the streak after this failure."""

    action: FailureAction
    reason: str
    cause: Cause
    streak: FailureStreak


BLOCKED = StepFault(
    text="it blocked the event loop, and its node had to restart", cause=causes.BLOCKED_LOOP
)


def timed_out(deadline_s: float, awaited: str = "") -> StepFault:
    """The fault of a step that exceeded its deadline, perhaps while it waited for something."""
    text = f"a step took longer than {deadline_s:g} s"
    if awaited:
        text += f", waiting for {awaited}"
    return StepFault(text=text, cause=causes.TIMEOUT)


def raised(problem: BaseException, retry_s: float | None = None) -> StepFault:
    """The fault of a step that raised ``problem``, which may ask for a retry after ``retry_s``."""
    error = _terminal_error(problem) or problem
    if retry_s is not None:
        cause = causes.DEFERRED
    elif isinstance(error, EffectUnknown):
        cause = causes.UNKNOWN_EFFECT
    elif isinstance(error, CodeMismatch | StateTooNew | UpgradeFailed):
        cause = causes.OTHER_CODE
    else:
        cause = causes.ERROR
    return StepFault(text=error_text(error), cause=cause, error=error, retry_s=retry_s or 0.0)


def after_failure(
    fault: StepFault,
    before: FailureStreak,
    *,
    max_attempts: int | None,
    is_child: bool,
    is_paused: bool = False,
) -> FailureVerdict:
    """Decide what follows a ``fault``, after the failures ``before`` it."""
    cause = fault.cause
    if cause == causes.DEFERRED:
        return FailureVerdict(FailureAction.DEFER, fault.text, cause, before)
    if cause == causes.UNKNOWN_EFFECT:
        return FailureVerdict(FailureAction.STOP, str(fault.error), cause, before)
    is_terminal = isinstance(fault.error, TerminalError)
    streak = FailureStreak(before.failed + 1, before.terminal + 1 if is_terminal else 0)
    most = min(max_attempts or math.inf, _MOST_BLOCKS if cause == causes.BLOCKED_LOOP else math.inf)
    if streak.terminal >= _MOST_TERMINAL_STEPS:
        attempts = streak.terminal
    else:
        attempts = streak.failed if streak.failed >= most else 0
    needs_other_code = cause == causes.OTHER_CODE
    # A pause for other code ends with the next move, so it must not replace a person's.
    if not attempts or (is_paused and needs_other_code):
        return FailureVerdict(FailureAction.RETRY, fault.text, cause, streak)
    steps = "a step" if attempts == 1 else f"{attempts} steps in a row"
    reason = f"{steps} failed: {clean_text(fault.text, _LONGEST_REASON)}"
    action = FailureAction.FAIL if is_child and not needs_other_code else FailureAction.PAUSE
    return FailureVerdict(action, reason, replace(cause, attempts=attempts), streak)


def _terminal_error(problem: BaseException) -> TerminalError | None:
    """The terminal error that a step raised, also from within a task group."""
    if isinstance(problem, BaseExceptionGroup):
        return next(filter(None, map(_terminal_error, problem.exceptions)), None)
    return problem if isinstance(problem, TerminalError) else None
