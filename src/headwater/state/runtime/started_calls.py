"""A function's calls as a person decides them. A *start* is an idempotent effect without a result,
which has notes in the journal and no entry in the ledger.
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
"""The token of a start."""


def starts_of(tool_contexts: Mapping[str, Any], turn: int) -> list[RecordedEffect]:
    """The starts of a function's present turn; none for any other agent."""
    journal, entries = tool_contexts.get(JOURNAL, {}), LedgerEntries(tool_contexts)
    starts = (_start(journal, name, turn) for name in begun_calls(journal))
    return [each for each in starts if entries.get(each.key) is None]


def _start(journal: Mapping[str, Any], name: str, turn: int) -> RecordedEffect:
    noted = journal[NOTES].get(CALL.of(name))
    began_at = CallNote(*noted[: len(CallNote._fields)]).began_at if noted else 0
    key, (epoch, version) = call_key(name, turn), NO_TOKEN
    return RecordedEffect(
        key=key, name=name, epoch=epoch, version=version, began_at=began_at, step=turn
    )


def withdraw_call(tool_contexts: Any, turn: int, effect: RecordedEffect) -> None:
    """Remove an effect or a start from a draft, so that a function's rerun neither needs nor
    replays it. Raises :class:`ChangeRejected` if non-idempotent effects lie within it.
    """
    entries = LedgerEntries(tool_contexts)
    is_of_turn = effect.step == turn and JOURNAL in unwrap(tool_contexts)
    # The rerun makes an unknown effect again, and then replays the effects within it.
    if is_of_turn and (effect.finished or effect.token == NO_TOKEN):
        for each in _within(entries, effect):
            entries.withdraw(each)
        forget_call(tool_contexts[JOURNAL], effect.name, turn)
    entries.withdraw(effect)


def _within(entries: LedgerEntries, outer: RecordedEffect) -> list[RecordedEffect]:
    inner = [each for each in entries.keyless() if each.step == outer.step]
    inner = [each for each in inner if each.name.startswith(f"{outer.name}/")]
    if keys := [repr(each.key) for each in inner if not entries.call_of(each).idempotent]:
        raise ChangeRejected(
            f"effect {outer.key!r} has made the effects {', '.join(keys)}; withdraw these first"
        )
    return inner
