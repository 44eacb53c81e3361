"""Runs a call's own code, and converts its result or refusal to and from its record."""

from __future__ import annotations

import inspect
import logging
from contextlib import nullcontext, suppress
from typing import Any

from headwater.agent.call_errors import causes_of, dump_error, load_error
from headwater.agent.call_inputs import without_inputs
from headwater.agent.effect_blocks import running_call, stored_result
from headwater.agent.turn_effects import TurnBlock
from headwater.errors import ConfigError, EffectUnknown, SessionClosed
from headwater.functions.planned import PlannedCall
from headwater.state.journal import REFUSAL
from headwater.state.types import Types
from headwater.text import Content, error_text

log = logging.getLogger("headwater.effects")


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


def stored_form(call: PlannedCall, result: Any) -> Any:
    """Of the result that a check has found."""
    with suppress(TypeError):
        return stored_result(call.types, call.name, result)[0]
    return stored_result(Types.any(), call.name, result)[0]


def as_refusal(call: PlannedCall, error: Exception) -> dict[str, Any]:
    """The result that stands for a declared error. Raises any other."""
    if not isinstance(error, call.raises):
        call.errors.append(error)
        raise error
    if any(isinstance(each, EffectUnknown | SessionClosed) for each in causes_of(error)):
        raise error  # even under `raises=Exception`: it is about the step
    if call.is_undo:
        log.warning(
            "%s was refused at %s: %s",
            without_inputs(call.name),
            call.site.where,
            Content(error_text(error)),
        )
    declared = next(each for each in call.raises if isinstance(error, each))
    return {REFUSAL: declared.__name__, "text": error_text(error), "error": dump_error(error)}


def load_refusal(call: PlannedCall, result: dict[str, Any]) -> Exception | None:
    """None if the call's ``raises`` no longer has its class."""
    text = result["error"] or dump_error(Exception()) or ""
    # By name, since its class may have moved to another module, or be defined anew in each run.
    named = [each for each in call.raises if each.__name__ == result[REFUSAL]]
    error = load_error(text, base=named[0] if len(named) == 1 else None)
    return error if isinstance(error, call.raises) else None
