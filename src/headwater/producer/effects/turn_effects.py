"""The effect of one ``ctx.run``. Its function's turn decides what is replayed and what has
diverged, so the block keeps no inputs, failures or attempt notes of its own.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from headwater.config.levels import EVENTUAL, Level
from headwater.diagnostics.text import clean_text
from headwater.producer.effects.blocks import AsyncEffect, Effect, EffectBlock
from headwater.producer.effects.ledger_writer import LedgerEdit
from headwater.producer.sessions.session import Session
from headwater.state.drafts.draft import StateView
from headwater.state.runtime.ledger import LedgerEntries, RecordedEffect
from headwater.state.values.conversion import Types

_LONGEST_OBJECTION = 1000


class TurnBlock(EffectBlock):
    """The edit ``before`` shares the change before the call, and ``after`` the change that records
    the outcome. ``stamp`` gives the call's start and its end. If ``objection`` returns a text for
    the stored result, the record has that text instead.
    """

    def __init__(
        self,
        session: Session,
        name: str,
        idempotent: bool,
        types: Types,
        before: LedgerEdit | None,
        after: LedgerEdit,
        stamp: Callable[[], int],
        objection: Callable[[Any], str],
    ) -> None:
        super().__init__(session._ledger_writer(), types, name, None, idempotent)
        self._explicit, self._stamp, self._objection = True, stamp, objection
        self._edit, self._with_outcome = before, after

    def end_if_abandoned(self, result: Any) -> None:
        """Leave the result to the agent's next session in this process."""
        if self._session._invalidated is not None and not self._idempotent:
            self._end_call(result)

    def _scoped(self, name: str, has_key: bool) -> str:
        return name

    def _level(self) -> Level:
        return super()._level() if self._edit is None else EVENTUAL

    def _decide(self, entries: LedgerEntries, state: StateView) -> None:
        if self._edit is not None:
            self._edit(entries, state)
        super()._decide(entries, state)

    def _unfinished(self, epoch: int, version: int) -> RecordedEffect:
        return replace(super()._unfinished(epoch, version), began_at=self._stamp())

    def _with_result(self, made: RecordedEffect, result: Any) -> tuple[RecordedEffect, int]:
        found = super()._with_result(replace(made, ended_at=self._stamp()), result)
        self._error = None  # the turn reports it when it reads the result, as a replay does
        if reason := self._objection(found[0].result):
            return replace(found[0], result=None, lost=clean_text(reason, _LONGEST_OBJECTION)), 0
        return found

    def _must_call(self, call: partial[Any]) -> bool:
        return not self.finished

    def _recorded_result(self) -> None:
        pass

    def _note_failure(self, error: Exception) -> None:
        pass

    def _note_returned(self) -> None:
        pass


class TurnEffect(TurnBlock, Effect):
    """For a plain function."""


class AsyncTurnEffect(TurnBlock, AsyncEffect):
    """For an async function."""
