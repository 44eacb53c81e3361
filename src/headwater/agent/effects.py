"""Effects: calls outside of Headwater that are made once, and recorded in their agent's state.

``with agent.effect("send_invoice", key="invoice-17") as effect: effect.run(send, 17)`` records an
intent, which is acknowledged before the call, and then the outcome. A recorded outcome is returned
instead of making the call again. An intent without outcome is *unknown*, unless this process runs
the call: it may have been made, or not, and is never repeated before that is decided. The same
holds for a new call of a repeated step that has diverged; see :mod:`headwater.agent.attempt`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from headwater._compat import FormerLedger
from headwater.agent.effect_blocks import AsyncEffect, Effect, effect_text, spend, stored_result
from headwater.agent.ledger_writer import LedgerWriter
from headwater.errors import (
    PointNotFound,
)
from headwater.log.records import IdLike
from headwater.state.draft import StateView
from headwater.state.ledger import CLEAN_UP, LedgerEntries, RecordedEffect
from headwater.state.ledger_notes import StepCall, Token
from headwater.state.types import Types


class EffectLedger(FormerLedger):
    """``agent.effect``: makes effects, lists the unknown ones, and decides them."""

    def __init__(
        self, writer: LedgerWriter, types: Types, require_format: Callable[[], object]
    ) -> None:
        self.session = writer.session
        self._writer = writer
        self._types = types
        self._context = writer, types, require_format

    def __call__(
        self,
        name: str,
        *,
        key: IdLike | None = None,
        idempotent: bool = False,
        result_type: Any = None,
        generated: bool = False,
    ) -> Effect:
        """One effect, for a ``with`` block, whose ``run()`` makes the call.

        ``key`` identifies it among all of the agent's effects, for ``Config.effects_keep``; a
        hosted agent also keeps it until the state's ``step`` changes, unless it is idempotent.
        Without a key, its name and the ``step`` identify it, until the step changes. Blocks of one
        key take turns. An ``idempotent`` call may be repeated: only its outcome is recorded.
        ``result_type`` names the classes in the result, as in ``list[Page]``. A ``generated`` key
        is made from a framework's ids, which may differ when the step is repeated: as without a
        key, the call is then not made while any are :meth:`unused`. Raises :class:`EffectUnknown`
        for an effect that must be decided first.
        """
        return Effect(*self._context, name, key, idempotent, result_type, generated)

    @property
    def token(self) -> Token:
        """The fencing token to pass when you ask a tool about an unknown effect. The tool must
        refuse lower tokens afterwards, or a delayed call could still take effect.
        """
        return self._writer.token

    def _entries(self) -> LedgerEntries:
        return self._writer.entries()

    def find(self, key: IdLike) -> RecordedEffect | None:
        """The effect of this key, as the state has it."""
        found = self._entries().get(effect_text(key, "an effect's key"))
        return found and self._loaded(found)

    def _loaded(self, effect: RecordedEffect) -> RecordedEffect:
        return replace(effect, result=self._types.load(effect.result))

    def unused(self) -> list[RecordedEffect]:
        """The calls that an interrupted attempt at this step made, and this attempt has not yet
        requested. Idempotent calls and calls with an explicit key are left out.
        """
        unused = self._writer.attempt().unused(self._entries())
        return [self._loaded(each) for each in unused if each.finished]

    def mark_used(self, key: IdLike) -> None:
        """Say that the program has the result of an :meth:`unused` call from elsewhere, such as a
        framework's checkpoint, and will not ask for it.
        """
        self._writer.attempt().use(effect_text(key, "an effect's key"))

    def pending(self) -> list[RecordedEffect]:
        """The effects whose outcome is unknown, oldest first: another process began them, their
        call raised, or their step has diverged. :meth:`confirm` or :meth:`withdraw` each.
        """
        self._writer.attempt()
        return [
            self._loaded(effect)
            for effect in self._entries().effects(with_result=False)
            if (effect.unused or not (effect.finished or self._writer.is_local(effect)))
            and self._entries().get(effect.key) == effect  # another thread may have finished it
        ]

    def confirm(self, key: IdLike, result: Any = None) -> None:
        """Decide that an unknown effect was made: it is never repeated, and returns ``result``."""
        self._writer.write(partial(self._confirm, key, result), None)

    def withdraw(self, key: IdLike) -> None:
        """Decide that an unknown effect was not made: it is made when the program comes to it
        again. An effect that was made and then undone stays recorded; repeat it with a new key.
        """
        self._writer.write(partial(self._withdraw, key), None)

    def _confirm(self, key: IdLike, result: Any, entries: LedgerEntries, _: StateView) -> None:
        effect, attempt = self._undecided(key, entries), self._writer.attempt()
        if effect.key == CLEAN_UP:
            entries.decide_clean_up(has_undone=False)
            return
        if effect.finished and effect.unused and result is None:
            result = self._loaded(effect).result
        # It stands for one of the unused calls; a further new call may stand for another.
        unused = [e for e in attempt.unused(entries) if (e.key, e.name) in effect.unused]
        unused.sort(key=lambda each: self._loaded(each).result != result)
        attempt.close([effect.key] if effect.finished else [each.key for each in unused[:1]])
        attempt.failures.confirmed(effect.key, effect.token)
        now_ms = self._writer.local.now_ms()
        self._record(replace(effect, ended_at=now_ms, result=result, lost=None), entries)

    def _record(self, effect: RecordedEffect, entries: LedgerEntries) -> None:
        stored, _size = stored_result(Types.any(), effect.key, effect.result)
        made = replace(effect, result=stored)
        position = entries.position_of(effect)
        entries.put(made, None if position is None else StepCall(position[0]))
        self._writer.schedule_expiry(entries, made)

    def _withdraw(self, key: IdLike, entries: LedgerEntries, _: StateView) -> None:
        attempt, text = self._writer.attempt(), effect_text(key, "an effect's key")
        if text in attempt.failures.withdrawn:
            attempt.failures.withdrawn.discard(text)
            return
        effect = self._undecided(key, entries)
        if effect.key == CLEAN_UP:
            entries.decide_clean_up(has_undone=True)
            return
        entries.withdraw(effect)
        attempt.close([text, *(each for each, _ in effect.unused)])

    def _decidable(self, key: IdLike, entries: LedgerEntries) -> RecordedEffect:
        effect = entries.get(effect_text(key, "an effect's key"))
        is_local = effect and not effect.finished and self._writer.is_local(effect)
        if not (effect and effect.decidable) or is_local:
            agent_id = self.session.agent_id
            hint = "; it was made, and stays recorded: repeat it with a new key"
            raise PointNotFound(
                f"agent {agent_id!r} has no effect {key!r} whose outcome is unknown"
                + hint * bool(effect and effect.finished)
            )
        return effect

    def _undecided(self, key: IdLike, entries: LedgerEntries) -> RecordedEffect:
        effect = self._decidable(key, entries)
        self._writer.local.forget(self._writer.id_of(effect))
        self._writer.mine.returned.pop(effect.key, None)
        return effect

    def _returned_in_step(self) -> list[str]:
        """The generated keys of the current step whose results the program has had."""
        if self._writer.mine.is_replayed:  # a function's turn outlasts its steps
            return []
        self._writer.mine.attempt.report_unused(self._entries())
        if not (returned := self._writer.mine.returned.copy()):
            return []
        entries, step = self.session._peek_ledger()
        now = entries.rounds.current, step
        return [key for key, (position, _) in returned.items() if position == now]

    def _end_step(self, keys: list[str]) -> None:
        """A hosted step has returned: no later one repeats these effects, even after a restart."""
        self._writer.write(lambda entries, _: spend(entries, *keys))

    async def _end_step_async(self, keys: list[str]) -> None:
        await self._writer.write_async(lambda entries, _: spend(entries, *keys))


class AsyncEffectLedger:
    """:class:`EffectLedger` for asyncio."""

    def __init__(self, ledger: EffectLedger) -> None:
        self._ledger = ledger

    def __call__(
        self,
        name: str,
        *,
        key: IdLike | None = None,
        idempotent: bool = False,
        result_type: Any = None,
        generated: bool = False,
    ) -> AsyncEffect:
        """One effect, for an ``async with`` block; see :meth:`EffectLedger.__call__`."""
        return AsyncEffect(*self._ledger._context, name, key, idempotent, result_type, generated)

    @property
    def token(self) -> Token:
        """The fencing token for questions; see :attr:`EffectLedger.token`."""
        return self._ledger.token

    def find(self, key: IdLike) -> RecordedEffect | None:
        """The effect of this key, as the state has it."""
        return self._ledger.find(key)

    def pending(self) -> list[RecordedEffect]:
        """The effects whose outcome is unknown; see :meth:`EffectLedger.pending`."""
        return self._ledger.pending()

    def unused(self) -> list[RecordedEffect]:
        """Calls of an interrupted attempt; see :meth:`EffectLedger.unused`."""
        return self._ledger.unused()

    def mark_used(self, key: IdLike) -> None:
        """Say that the program has a result; see :meth:`EffectLedger.mark_used`."""
        self._ledger.mark_used(key)

    async def confirm(self, key: IdLike, result: Any = None) -> None:
        """Decide that an unknown effect was made; see :meth:`EffectLedger.confirm`."""
        await self._ledger._writer.write_async(partial(self._ledger._confirm, key, result), None)

    async def withdraw(self, key: IdLike) -> None:
        """Decide that an unknown effect was not made; see :meth:`EffectLedger.withdraw`."""
        await self._ledger._writer.write_async(partial(self._ledger._withdraw, key), None)
