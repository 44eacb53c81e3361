"""Listing and withdrawing a function's calls, for an operator who decides them.

A *start* is an idempotent effect that has begun and has no result. It has notes in the journal, and
no entry in the ledger.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from headwater.errors import ChangeRejected
from headwater.state.drafts.views import unwrap
from headwater.state.runtime.journal import (
    CALL,
    JOURNAL,
    NOTES,
    CallNote,
    begun_calls,
    call_key,
    forget_call,
)
from headwater.state.runtime.ledger import LedgerEntries, RecordedEffect

NO_TOKEN = 0, 0
"""The epoch and version of a start, which has no intent and so no fencing token."""


def starts_of(tool_contexts: Mapping[str, Any], turn: int) -> list[RecordedEffect]:
    """The starts of a function's current turn; empty for an agent that is not a function."""
    journal = tool_contexts.get(JOURNAL, {})
    entries = LedgerEntries(tool_contexts)
    begun = (_as_effect(journal, name, turn) for name in begun_calls(journal))
    return [effect for effect in begun if entries.get(effect.key) is None]


def _as_effect(journal: Mapping[str, Any], name: str, turn: int) -> RecordedEffect:
    """Describe a start as an unfinished effect."""
    began_at = 0
    if stored := journal[NOTES].get(CALL.of(name)):
        known_fields = stored[: len(CallNote._fields)]  # a later release may have added some
        began_at = CallNote(*known_fields).began_at
    epoch, version = NO_TOKEN
    key = call_key(name, turn)
    return RecordedEffect(
        key=key, name=name, epoch=epoch, version=version, began_at=began_at, step=turn
    )


def withdraw_call(tool_contexts: Any, turn: int, effect: RecordedEffect) -> None:
    """Remove an effect or a start from a draft, so that a function's rerun neither needs nor
    replays it. Raises :class:`ChangeRejected` if it has made non-idempotent effects itself.
    """
    entries = LedgerEntries(tool_contexts)
    is_of_turn = effect.step == turn and JOURNAL in unwrap(tool_contexts)
    is_start = effect.token == NO_TOKEN
    # An unknown effect keeps its notes: the rerun makes it again, and replays its nested effects.
    if is_of_turn and (effect.finished or is_start):
        for nested in _withdrawable_nested(entries, effect):
            entries.withdraw(nested)
        forget_call(tool_contexts[JOURNAL], effect.name, turn)
    entries.withdraw(effect)


def _withdrawable_nested(entries: LedgerEntries, outer: RecordedEffect) -> list[RecordedEffect]:
    """The effects that the call of ``outer`` has made. Raises unless all are idempotent."""
    of_step = [effect for effect in entries.keyless() if effect.step == outer.step]
    nested = [effect for effect in of_step if effect.name.startswith(f"{outer.name}/")]
    keys = [repr(effect.key) for effect in nested if not entries.call_of(effect).idempotent]
    if keys:
        raise ChangeRejected(
            f"effect {outer.key!r} has made the effects {', '.join(keys)}; withdraw these first"
        )
    return nested
