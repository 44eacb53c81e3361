"""Effects: calls outside of Headwater that are made once, and recorded in their agent's state.

``with agent.effect("send_invoice", key="invoice-17") as effect: effect.run(send, 17)`` records an
intent, which is acknowledged before the call, and then the outcome. A recorded outcome is returned
instead of making the call again. An intent without an outcome is *unknown*, unless this process is
running the call. An unknown call may or may not have been made, and is not repeated until that is
decided. The same holds for a new call of a repeated step that has diverged; see
:mod:`headwater.producer.effects.attempt`.

Notes:
- The ledger is ``state.tool_contexts["headwater.effects"]``. Changes, ``replace()``, restores and
  repairs keep it. If a repair has lost effects with a key, restoring a version that has them brings
  them back.
- A fork or an imported checkpoint gets the original's newest ledger. With ``later_effects=False``,
  it gets the ledger of the version that it copies. Unknown effects stay unknown.
- A fork's effects without a key behave as in the original's next attempt. If the original is done
  or has failed, they return the results of the current ``state.step``.
- A fork makes these calls anew: effects whose key contains the agent's id, effects without a key in
  a later ``state.step``, and the effects of children that it spawns.
- A fork of a cancelled agent returns to the interrupted step, if that had effects. It lacks the
  clean-up's finished effects without a key, so cancelling it makes those again. A clean-up can
  withdraw an effect without a key that it has undone, so that a fork makes it again.
- If a clean-up has removed a result of the interrupted step, as by an effect of the same name, a
  fork reads it from the version before the cancellation. If that version is gone, or you import a
  checkpoint, the effect is unknown.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any

from headwater.errors import PointNotFound
from headwater.log.records import IdLike
from headwater.producer.effects.blocks import AsyncEffect, Effect, effect_text, spend, stored_result
from headwater.producer.effects.ledger_writer import LedgerWriter
from headwater.state.drafts.draft import StateView
from headwater.state.drafts.views import unwrap
from headwater.state.runtime.ledger import CLEAN_UP, LedgerEntries, RecordedEffect
from headwater.state.runtime.ledger_notes import StepCall, Token
from headwater.state.runtime.started_calls import starts_of, withdraw_call
from headwater.state.values.conversion import Types


class EffectLedger:
    """``agent.effect``: makes effects, lists the unknown ones, and decides them.

    Notes:
    - Each block makes one call. Its result is sent without waiting, and is acknowledged with your
      next change at the latest. Calls with different keys can run concurrently.
    - Wrong arguments, an async function in a plain ``with``, and an effect inside your own change
      are refused before the call.
    - A call that has returned is recorded, even if its task is then cancelled. A call that is
      cancelled while it runs is unknown. Releasing an agent waits up to 5 s for running calls.
    - A function in ``run(asyncio.to_thread, ...)`` keeps running when its task is cancelled, so do
      not withdraw its effect meanwhile. The next effect or the release records its result, unless
      it is idempotent.
    - A result can have up to 16 MiB, and counts towards ``max_state_bytes``. The logger
      ``headwater.effects`` warns at three quarters of that. An effect raises ``TooLarge`` before
      its call if the state lacks room for 64 KiB, or for the session's last result of that name.
    - A call that has returned counts as made, whatever its result. If you have not named the
      result's class, ``run()`` raises ``UnsupportedValue``, and returns the result once you have.
    - A result that cannot be stored raises ``UnsupportedValue`` or ``TooLarge``. One that only does
      not fit into the state is returned with a warning. In both cases, a later ``run()`` raises
      ``ChangeRejected`` until you confirm a result or withdraw the effect.
    - A repeated step gets the exceptions of its interrupted attempt again; see
      :mod:`headwater.producer.effects.failed_calls`. For restores and forks, see
      :mod:`headwater.producer.effects.ledger`.
    - An *attempt* is one call of a hosted ``step()``, one ``hw.agent()`` block, or one session from
      ``hw.open()`` to ``release()``. It is *interrupted* if it raises or its process dies.
    """

    def __init__(self, writer: LedgerWriter, types: Types) -> None:
        self.session = writer.session
        self._writer = writer
        self._types = types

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
        key run one at a time. An ``idempotent`` call may be repeated: only its outcome is recorded.
        ``result_type`` names the classes in the result, as in ``list[Page]``. A ``generated`` key
        is made from a framework's ids, which may differ when the step is repeated: as without a
        key, the call is then not made while any are :meth:`unused`. Raises :class:`EffectUnknown`
        for an effect that must be decided first.

        Notes:
        - Your code must produce the same key after a crash. Using a recorded key with another name
          raises ``ChangeRejected``. With other arguments or captured variables it raises
          ``CodeMismatch``, unless it is ``generated``. A confirmed key compares only immutable
          values, with those of its first repetition. The key ``headwater.clean-up`` and keys that
          begin with ``headwater.note`` are reserved.
        - An effect expires when the agent next makes an effect after its time is over. A class with
          ``on_failure`` keeps its non-idempotent effects with a key until the agent has finished.
          With ``keeps_effects = False`` in the class, or a generated key, only ``effects_keep``
          counts. If kept effects would fill the state, the oldest ones past ``effects_keep`` expire
          with a warning.
        - Without a key, asking again in the same ``state.step`` raises ``ChangeRejected`` in the
          same session, or once a hosted ``step()`` has returned. After a restore to before that
          return, the step counts as not having returned.
        - After a restart or restore, an effect without a key returns its result if the inputs are
          the same (see :mod:`headwater.producer.effects.call_inputs`). With other inputs, an
          idempotent call is made again, and any other raises ``ChangeRejected``.
        - Lowering ``state.step`` makes effects without a key new. After a restore to a step whose
          results were removed, an idempotent call is made again, and any other is unknown.
        - If a later hosted step reuses a non-idempotent effect with a key, the effect is kept until
          ``state.step`` changes again. Once the agent has finished, only ``effects_keep`` counts.
        - After a restore to before the agent's first effect, lowering ``state.step`` makes effects
          new only once the agent has come to an effect again.
        """
        return Effect(self._writer, self._types, name, key, idempotent, result_type, generated)

    @property
    def token(self) -> Token:
        """The fencing token to pass when you ask a tool about an unknown effect. The tool must
        refuse lower tokens afterwards, or a delayed call could still take effect.

        Notes:
        - A suspended process could make its call after a new owner has decided the effect. So
          ``run()`` checks the lease right before the call. If that has expired, it claims the agent
          again, or raises ``Fenced``. Only the called service can rule out every late call.
        - The token is ``(epoch, version)``, and never decreases for an agent. The service should
          store the highest one in the same transaction as the effect. If the agent makes concurrent
          calls, it should compare only the epochs.
        - Alternatively, send an idempotency key made from the agent's id and an explicit ``key``. A
          key that Headwater generates recurs if you lower ``state.step``.
        """
        return self._writer.token

    def _entries(self) -> LedgerEntries:
        return self._writer.entries()

    def find(self, key: IdLike) -> RecordedEffect | None:
        """The effect of this key, as the state has it."""
        effect = self._entries().get(effect_text(key, "an effect's key"))
        return None if effect is None else self._loaded(effect)

    def _loaded(self, effect: RecordedEffect) -> RecordedEffect:
        """The effect with its result converted from the stored form."""
        return replace(effect, result=self._types.load(effect.result))

    def unused(self) -> list[RecordedEffect]:
        """The calls that an interrupted attempt at this step made, and this attempt has not yet
        requested. Idempotent calls and calls with an explicit key are left out.

        Notes:
        - A repeated step that skips such a call and comes to a new one has diverged. The new call
          is not made, and becomes unknown; its ``unused`` has the earlier keys and names. A node
          stops the agent at once, and calls ``decide_effects`` only at its next start.
        - If the new call is an earlier one under another name, confirm it with that result.
          Withdraw it if it is a different call, or after a rollback. Do not withdraw it just
          because the service does not know its key. Decide an unknown earlier call first.
        - Confirming accounts for one unused call: the one with an equal result, or else the oldest.
          The step stops again if the new key differs in each attempt, so remove that cause first.
        - If only an effect's inputs differ, confirm it without a result to use the recorded one.
          Withdrawing it makes the call again, even after a rollback.
        - A call no longer counts as unused if the interrupted attempt made any change after it,
          because the step may continue from that change. Only a key protects it then. Calls nested
          in an effect whose result was reused do not count either.
        - Parallel calls may come in another order. A new call waits for the others, until
          ``effects_wait`` passes without one of them asking for its result.
        - Give a key to any call that a correct repetition may skip or reach late. A step that
          leaves a result unused and makes no new call logs a warning.
        - If a repeated step asks for such a call with other inputs, the effect is listed as
          unknown. The error is then both an ``EffectUnknown`` and a ``ChangeRejected``.
        """
        unused = self._writer.attempt().unused(self._entries())
        return [self._loaded(effect) for effect in unused if effect.finished]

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
        candidates = self._entries().effects(with_result=False)
        return [self._loaded(effect) for effect in candidates if self._is_pending(effect)]

    def _is_pending(self, effect: RecordedEffect) -> bool:
        has_diverged = bool(effect.unused)
        if not has_diverged and (effect.finished or self._writer.is_local(effect)):
            return False
        return self._entries().get(effect.key) == effect  # another thread may have finished it

    def confirm(self, key: IdLike, result: Any = None) -> None:
        """Decide that an unknown effect was made: it is never repeated, and returns ``result``.

        Notes:
        - ``headwater effects confirm`` and ``withdraw`` also close the alert of a stopped agent. If
          your code decides the effect instead, close the alert with ``headwater resolve``.
        - The alert's component is ``effects:AGENT_ID``.
        """
        self._writer.write(partial(self._confirm, key, result), level=None)

    def withdraw(self, key: IdLike) -> None:
        """Decide that an unknown effect was not made: it is made when the program comes to it
        again. An effect that was made and then undone stays recorded; repeat it with a new key.

        Notes:
        - In a function, you can withdraw any effect of the present turn, also a finished or an
          idempotent one. The rerun then neither needs nor replays it.
        """
        self._writer.write(partial(self._withdraw, key), level=None)

    def _confirm(self, key: IdLike, result: Any, entries: LedgerEntries, _: StateView) -> None:
        """The edit of :meth:`confirm`."""
        effect = self._take_for_decision(key, entries)
        attempt = self._writer.attempt()
        if effect.key == CLEAN_UP:
            entries.decide_clean_up(has_undone=False)
            return
        had_other_inputs = effect.finished and bool(effect.unused)
        if had_other_inputs and result is None:
            result = self._loaded(effect).result
        # The effect stands for only one of the unused calls, so a further new call may stand for
        # another. A call with an equal result is preferred, and then the oldest.
        unused = [
            call for call in attempt.unused(entries) if (call.key, call.name) in effect.unused
        ]
        unused.sort(key=lambda call: self._loaded(call).result != result)
        if effect.finished:
            attempt.close([effect.key])
        elif unused:
            attempt.close([unused[0].key])
        attempt.failures.confirmed(effect.key, effect.token)
        now_ms = self._writer.local.now_ms()
        self._record(replace(effect, ended_at=now_ms, result=result, lost=None), entries)

    def _record(self, effect: RecordedEffect, entries: LedgerEntries) -> None:
        """Store a confirmed effect. Its note has no inputs, so it matches any repetition."""
        stored, _size = stored_result(Types.any(), effect.key, effect.result)
        made = replace(effect, result=stored)
        call = None
        if (position := entries.position_of(effect)) is not None:
            round_, _step = position
            call = StepCall(round_)
        entries.put(made, call)
        self._writer.schedule_expiry(entries, made)

    def _withdraw(self, key: IdLike, entries: LedgerEntries, state: StateView) -> None:
        """The edit of :meth:`withdraw`."""
        attempt = self._writer.attempt()
        key_text = effect_text(key, "an effect's key")
        if key_text in attempt.failures.withdrawn:
            # The failure was only replayed, and the interrupted attempt has withdrawn its call.
            attempt.failures.withdrawn.discard(key_text)
            return
        effect = self._take_for_decision(key, entries)
        if effect.key == CLEAN_UP:
            entries.decide_clean_up(has_undone=True)
            return
        withdraw_call(state.tool_contexts, state.step, effect)
        unused_keys = [unused_key for unused_key, _name in effect.unused]
        attempt.close([key_text, *unused_keys])

    def _find_decidable(self, key: IdLike, entries: LedgerEntries) -> RecordedEffect:
        """The effect or the function's start with this key. Raises `PointNotFound` unless it can be
        confirmed or withdrawn.
        """
        key_text = effect_text(key, "an effect's key")
        effect = entries.get(key_text)
        if effect is None:
            state = self.session.state
            starts = starts_of(unwrap(state.tool_contexts), state.step)
            effect = next((start for start in starts if start.key == key_text), None)
        if effect is not None:
            is_local = not effect.finished and self._writer.is_local(effect)
            if effect.decidable and not is_local:
                return effect
        problem = f"agent {self.session.agent_id!r} has no effect {key!r} whose outcome is unknown"
        if effect is not None and effect.finished:
            problem += "; it was made, and stays recorded: repeat it with a new key"
        raise PointNotFound(problem)

    def _take_for_decision(self, key: IdLike, entries: LedgerEntries) -> RecordedEffect:
        """Find an effect that is about to be decided, and drop what memory holds about it."""
        effect = self._find_decidable(key, entries)
        self._writer.local.forget(self._writer.id_of(effect))
        self._writer.memory.returned.pop(effect.key, None)
        return effect

    def _returned_in_step(self) -> list[str]:
        """The keys that were made from the current step, and whose results the program has had.

        The node passes them to :meth:`_end_step`. This also warns of calls that were left unused.
        """
        memory = self._writer.memory
        if memory.is_replayed:  # a function's turn outlasts its steps
            return []
        memory.attempt.report_unused(self._entries())
        returned = memory.returned.copy()
        if not returned:
            return []
        entries, step = self.session._peek_ledger()
        current = entries.rounds.current, step
        return [key for key, (position, _) in returned.items() if position == current]

    def _end_step(self, keys: list[str]) -> None:
        """Mark the effects of a hosted step that has returned as spent, so that no later step gets
        their results, even after a restart.
        """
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
        writer, types = self._ledger._writer, self._ledger._types
        return AsyncEffect(writer, types, name, key, idempotent, result_type, generated)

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
        await self._ledger._writer.write_async(
            partial(self._ledger._confirm, key, result), level=None
        )

    async def withdraw(self, key: IdLike) -> None:
        """Decide that an unknown effect was not made; see :meth:`EffectLedger.withdraw`."""
        await self._ledger._writer.write_async(partial(self._ledger._withdraw, key), level=None)
