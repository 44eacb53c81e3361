"""``ctx.produce``: an effect whose record for a user's topic commits with its entry in the ledger.

It needs no intent, since a crash leaves both or neither. The run's other edits go into an ordinary
change before it. A failed transaction would take them back, and parallel calls rely on them.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from functools import partial
from typing import Any

from headwater.client import Client
from headwater.config import Config
from headwater.errors import AuthenticationFailed, ConfigError, TopicMismatch, Unavailable
from headwater.functions.calls.planned import PlannedCall, StatedCall, state_call
from headwater.functions.replay import Halt, Replay
from headwater.kafka.produce.user_records import RecordData, RecordHeaders, as_parts, as_topic
from headwater.kafka.topics.specs import ALL, FLEET, KEYS
from headwater.producer.effects.ledger_writer import OutcomeId
from headwater.producer.transactions.async_transaction import AsyncTransaction
from headwater.producer.transactions.transaction import Transaction
from headwater.state.drafts.draft import StateView
from headwater.state.runtime.journal import EFFECT
from headwater.state.runtime.ledger import LedgerEntries
from headwater.state.runtime.ledger_notes import StepCall


def produce(*_: object) -> None:
    """Stands for the called function, whose name is stored data. `OutputWriter` makes the call."""


def state_output(
    config: Config,
    topic: object,
    value: RecordData,
    *,
    key: RecordData = None,
    headers: RecordHeaders = None,
) -> StatedCall:
    """The call for the arguments of ``ctx.produce``. Raises :class:`ConfigError` for wrong ones."""
    topic = as_topic(topic)
    if topic in (config.topic(each.name) for each in (*ALL, *FLEET, KEYS)):
        raise ConfigError(f"the topic {topic!r} is Headwater's; produce to a topic of your own")
    parts = as_parts(value, key, headers, ConfigError)
    return state_call(EFFECT, produce, [topic, *parts], {}, is_async=False)


class OutputWriter:
    """For one run."""

    def __init__(self, replay: Replay, client: Client) -> None:
        self._replay, self._writer, self._client = replay, replay.writer, client
        self._queue = asyncio.Lock()

    async def commit(self, call: PlannedCall) -> None:
        """Write the record of a call, and its entry. Parallel calls keep their order, so none
        follows one that has failed.
        """
        async with self._queue:
            if isinstance(self._replay.halt, BaseException):
                self._replay.check()
            await self._commit(call)

    async def _commit(self, call: PlannedCall) -> None:
        replay = self._replay
        await replay.write(replay.journal.write, expires=True)
        try:
            sent = await self._transact(call)
        except (AuthenticationFailed, TopicMismatch) as error:  # an administrator can mend these
            raise Unavailable(f"producing to {call.bound.args[0]}: {error}") from None
        self._writer.memory.writes += 1
        self._writer.local.forget(*sent)
        replay.note_progress()

    async def _transact(self, call: PlannedCall) -> list[OutcomeId]:
        transaction = self._client.transaction()
        session: Any = self._replay.session
        if self._replay.is_async:
            async with AsyncTransaction(transaction) as block:
                return self._draft(call, transaction, await block.change(session))
        with transaction:
            return self._draft(call, transaction, transaction.change(session))

    def _draft(
        self, call: PlannedCall, transaction: Transaction, state: StateView
    ) -> list[OutcomeId]:
        if self._replay.is_outdated:  # the new claim may have dropped the run's edits
            self._replay.stop(Halt.GIVES_WAY)
        topic, value, key, headers = call.bound.args
        if key is None:  # not among the arguments, or a fork would miss its original's records
            key = self._replay.session.agent_id.encode()
        transaction.send(topic, value, key, headers=headers)
        transaction._required_topics.add(topic)
        return self._writer.draft(state, partial(self._record, call.name), expires=False)

    def _record(self, name: str, entries: LedgerEntries, _: StateView) -> None:
        begun = self._replay.intent_of(name)
        made = replace(begun, ended_at=begun.began_at)
        if self._writer.memory.cleans_up:
            entries.note_clean_up(made)
        entries.put(made, StepCall(entries.rounds.current, False))
        self._writer.attempt().count_rounds()
        self._writer.schedule_expiry(entries, made)
