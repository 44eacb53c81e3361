"""Runs a call's own code, and decides whether its error is a refusal."""

from __future__ import annotations

import inspect
from contextlib import nullcontext, suppress
from typing import Any

from headwater.diagnostics.text import counted, error_text
from headwater.errors import (
    AttemptsExhausted,
    ChangesDropped,
    CodeMismatch,
    ConfigError,
    EffectUnknown,
    Fenced,
    SessionClosed,
)
from headwater.functions.calls.identity import name_of
from headwater.functions.calls.planned import PlannedCall
from headwater.functions.calls.refusals import dump_refusal
from headwater.functions.checks.changed_inputs import InputWatch
from headwater.producer.effects.blocks import running_call, stored_result
from headwater.producer.effects.call_errors import causes_of
from headwater.producer.effects.turn_effects import TurnBlock
from headwater.state.runtime.journal import is_refusal
from headwater.state.values.conversion import Types
from headwater.state.values.previews import preview

ABOUT_THE_STEP = ChangesDropped, CodeMismatch, EffectUnknown, Fenced, SessionClosed
"""These errors are never those of a call, even if its own code raises them."""
CHANGED, UNDO_REFUSED = "has changed", "was refused"
"""Begin the reasons that a record has in place of a result with which no turn may continue."""
_LONGEST_RESULT = 800


def call_plain(call: PlannedCall, effect: TurnBlock | None, *, may_await: bool = False) -> Any:
    """Make a call on this thread. Returns its result, or what stands for its refusal."""
    token = running_call.set(call.name)
    try:
        with effect.on_thread() if effect else nullcontext():
            try:
                result = call.bound()
            except Exception as error:  # noqa: BLE001 - it is raised again
                result = as_refusal(call, error)
            if not inspect.isawaitable(result):
                if effect is not None:
                    effect.end_if_abandoned(result)
            elif not may_await:
                raise ConfigError(f"{call.name} returned an awaitable, so its agent must be async")
            return result
    finally:
        running_call.reset(token)


def objection_to(call: PlannedCall, watch: InputWatch, stored: Any) -> str:
    """Why the turn must not continue with this result; empty if it may."""
    if call.is_undo and is_refusal(stored):
        return f"{UNDO_REFUSED}: {stored['text']}"
    if changed := watch.changed():
        return f"{CHANGED} {changed}, and returned {preview(stored, _LONGEST_RESULT, None)}"
    return ""


def stored_form(call: PlannedCall, result: Any) -> Any:
    """Of the result that a check has found."""
    with suppress(TypeError):
        return stored_result(call.types, call.name, result)[0]
    return stored_result(Types.any(), call.name, result)[0]


def as_refusal(call: PlannedCall, error: Exception) -> dict[str, Any]:
    """The result that stands for a declared error, or for the last attempt's. Raises any other."""
    is_declared = isinstance(error, call.raises)
    if not is_declared:
        call.errors.append(error)
    # Even under `raises=Exception`, these are about the step.
    is_about_step = any(isinstance(e, EffectUnknown | SessionClosed) for e in causes_of(error))
    if is_about_step or not (is_declared or call.is_last_attempt):
        raise error
    if not is_declared:
        return _exhausted(call, error)
    return dump_refusal(call, error)


def _exhausted(call: PlannedCall, error: Exception) -> dict[str, Any]:
    if isinstance(error, ABOUT_THE_STEP):
        raise error
    attempts = counted(call.attempts or 0, "attempt")
    refusal = AttemptsExhausted(f"{name_of(call.bound)} failed in {attempts}: {error_text(error)}")
    refusal.__cause__ = error
    return dump_refusal(call, refusal)
