"""Carries out an action on a call: makes it, checks it, or leaves it to a person."""

from __future__ import annotations

import asyncio
import inspect
from dataclasses import replace
from functools import partial
from typing import Any

from headwater.client import Client
from headwater.errors import ConfigError, EffectUnknown, Unavailable
from headwater.functions.call_sites import started_in
from headwater.functions.calls.outputs import OutputWriter, produce
from headwater.functions.calls.planned import PlannedCall
from headwater.functions.calls.results import as_refusal, call_plain, objection_to, stored_form
from headwater.functions.calls.unknown_effects import TurnDoubts
from headwater.functions.chat.drafts import TurnDrafts
from headwater.functions.chat.turn_stop import TurnStop
from headwater.functions.checks.changed_inputs import InputWatch
from headwater.functions.copies import TurnCopies
from headwater.functions.replay import Replay
from headwater.producer.effects.blocks import running_call
from headwater.producer.effects.turn_effects import AsyncTurnEffect, TurnBlock, TurnEffect
from headwater.state.drafts.draft import StateView
from headwater.state.runtime.journal import ATTEMPTS, DOUBTED
from headwater.state.runtime.ledger import LedgerEntries, RecordedEffect, unknown_effects


class CallMaker:
    """For one run. Each action leaves a record, from which `next_action` decides again."""

    def __init__(
        self,
        replay: Replay,
        doubts: TurnDoubts,
        stop: TurnStop,
        drafts: TurnDrafts,
        copies: TurnCopies,
        client: Client,
    ) -> None:
        self._replay, self._journal = replay, replay.journal
        self._doubts, self._stop, self._drafts = doubts, stop, drafts
        self._copies, self._outputs = copies, OutputWriter(replay, client)
        self._watches: dict[str, InputWatch] = {}
        """Of the running calls."""

    def note_use(self, name: str) -> None:
        """Before any code reads or sets ``ctx.data`` or ``ctx.messages``."""
        if (watch := self._watches.get(running_call.get())) is not None:
            watch.note_use(name)

    async def make(self, call: PlannedCall) -> None:
        """Store what must precede a call, make it, and record its result."""
        await (self._produce if call.bound.func is produce else self._call)(call)

    async def _produce(self, call: PlannedCall) -> None:
        """A restore may have led to a turn whose records are gone, as for any other effect."""
        self._doubts.note_start(call)
        entries, journal = self._replay.writer.entries(), self._journal
        if entries.may_have_expired(journal.key(call.name), (entries.rounds.current, journal.turn)):
            await self.doubt(call)
        else:
            await self._outputs.commit(call)

    async def _call(self, call: PlannedCall) -> None:
        replay, journal, control = self._replay, self._journal, self._replay.control
        self._stop.note_call(call)
        self._doubts.note_start(call)
        is_urgent = journal.is_urgent or not call.idempotent
        before, after = (journal.write, self._drafts.write) if is_urgent else (None, self._write)
        self._watches[call.name] = watch = InputWatch(call, replay, self._copies)
        objection = partial(objection_to, call, watch)
        block = call.name, call.idempotent, call.types, before, after, replay.stamp, objection
        effect = (AsyncTurnEffect if replay.is_async else TurnEffect)(replay.session, *block)
        # A crash must not lose a result on which this call relies, so a read flushes too.
        try:
            if isinstance(effect, AsyncTurnEffect):
                async with effect:
                    await control.settle_async()
                    await effect.run(self._invoke, call, effect)
            else:
                with effect:
                    control.settle()
                    effect.run(call_plain, call, effect)
        except EffectUnknown as error:
            if [each.key for each in error.effects] != [journal.key(call.name)]:
                raise
            return  # a restore has led to a turn whose records are gone, so it is unknown now
        finally:
            del self._watches[call.name]
        # A lost result is no progress, or its call would be repeated without end.
        if (made := journal.call(call.name)) is None or made.lost is None:
            replay.note_progress()

    def _write(self, entries: LedgerEntries, state: StateView) -> None:
        self._drafts.write(entries, state)
        self._journal.write(entries, state)

    async def _invoke(self, call: PlannedCall, effect: TurnBlock | None) -> Any:
        if not self._replay.is_async:
            return call_plain(call, effect)
        running_call.set(call.name)  # this task ends with the call
        started_in.set(None)  # its tasks cannot use the context, so no SDK's source is read
        try:
            with self._stop.cancellable(call):
                if inspect.iscoroutinefunction(call.bound):
                    return await call.bound()
                result = await asyncio.to_thread(call_plain, call, effect, may_await=True)
                return await result if inspect.isawaitable(result) else result
        except Exception as error:  # noqa: BLE001 - it is raised again
            return as_refusal(call, error)

    async def doubt(self, call: PlannedCall) -> None:
        """Give a call the intent that a check or a person decides."""
        await self._replay.write(partial(self._doubts.record, call))

    async def ask_person(self, call: PlannedCall, intent: RecordedEffect) -> None:
        """Have the agent stopped, unless this process knows the outcome."""
        if not await self._is_known(call, intent):
            self._doubts.require_person(call, intent)
            error = unknown_effects(self._replay.session.agent_id, [intent])
            text = f"{error}; check= at {call.site.where} can decide it"
            if call.bound.func is produce:
                text = f"{error}; look in {call.bound.args[0]} for the record of {call.site.where}"
            if self._journal.get(DOUBTED.of(call.name)) == list(intent.token):
                text += ". Before a restore, it may have been made, perhaps with other arguments"
            raise EffectUnknown(text, error.effects)

    async def check(self, call: PlannedCall, intent: RecordedEffect | None) -> None:
        """Find out whether a call was made. An idempotent one has a start, and no intent."""
        replay = self._replay
        if await self._is_known(call, intent):
            return
        assert call.check is not None
        check = partial(call.check, *call.bound.args, **call.bound.keywords)
        result = await self._invoke(replace(call, bound=check, raises=()), None)
        if result is False or (type(result) is list and not result):
            raise ConfigError(
                f"{call.site.where}: the check of {call.name} returned {result}; return None if "
                "the call was not made, and otherwise its result"
            )
        if result is not None:
            await replay.write(replay.recording(call.name, stored_form(call, result), intent))
            replay.note_progress()
        elif intent is not None:
            self._doubts.require_person(call, intent)
            await replay.write(lambda entries, _: entries.withdraw(intent))
            replay.check_attempts()
        else:
            self._journal.put(ATTEMPTS.of(call.name), 0)

    async def _is_known(self, call: PlannedCall, intent: RecordedEffect | None) -> bool:
        """Whether this process has the outcome. If so, it is in the ledger afterwards."""
        writer = self._replay.writer
        if self._journal.call(call.name) != intent:
            return True  # a sibling's change has brought it
        if intent is None:
            return False
        if (id_ := writer.id_of(intent)) in writer.local.running:
            raise Unavailable(f"{call.name} is still running on the thread of an earlier step")
        if writer.local.get(id_) is None:
            return False
        writer.memory.unsent.add(id_)
        await self._replay.write(lambda *_: None)
        return True
