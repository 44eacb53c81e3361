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
    """The block of a function's call, without the checks by which a class detects divergence."""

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
        # It has no key, but the turn identifies it as well as a key does: it is never an open call.
        self._explicit = True
        self._stamp = stamp
        """Gives the times of the call's start and end."""
        self._objection = objection
        """Returns the reason against storing a result, which is then recorded in its place; empty
        if there is none.
        """
        self._before_call = before
        """An edit that shares the change before the call."""
        self._with_outcome = after

    def end_if_abandoned(self, result: Any) -> None:
        """If the session was abandoned, leave the result to this process's next session.

        This runs on the call's thread, which outlasts the abandoned step. An idempotent call is
        repeated instead.
        """
        if self._session._invalidated is not None and not self._idempotent:
            self._end_call(result)

    def _scoped(self, name: str, has_key: bool) -> str:
        return name

    def _level(self) -> Level:
        # The edit has journal entries that must be acknowledged before even an idempotent call.
        return super()._level() if self._before_call is None else EVENTUAL

    def _decide(self, entries: LedgerEntries, state: StateView) -> None:
        if self._before_call is not None:
            self._before_call(entries, state)
        super()._decide(entries, state)

    def _unfinished(self, epoch: int, version: int) -> RecordedEffect:
        return replace(super()._unfinished(epoch, version), began_at=self._stamp())

    def _with_result(self, made: RecordedEffect, result: Any) -> tuple[RecordedEffect, int]:
        effect, size_bytes = super()._with_result(replace(made, ended_at=self._stamp()), result)
        self._error = None  # the turn reports it when it reads the result, as a replay does
        if reason := self._objection(effect.result):
            return replace(effect, result=None, lost=clean_text(reason, _LONGEST_OBJECTION)), 0
        return effect, size_bytes

    def _must_call(self, call: partial[Any]) -> bool:
        return not self.finished

    def _recorded_result(self) -> None:
        pass  # the turn reads the result from the ledger itself

    def _note_failure(self, error: Exception) -> None:
        pass

    def _note_returned(self) -> None:
        pass


class TurnEffect(TurnBlock, Effect):
    """The block of a call in a plain function."""


class AsyncTurnEffect(TurnBlock, AsyncEffect):
    """The block of a call in an async function."""
