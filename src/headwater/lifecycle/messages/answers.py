"""Sends that may answer a question, and are checked against the agent's state first."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any

from headwater.concurrency.staged import Staged, apart
from headwater.errors import AnswerRefused, UndecodableRecord, Unprovable
from headwater.lifecycle.queries.confirmation import confirmed
from headwater.log.lifecycle.rules import RULES, LifeEvent, Reaction, situation_in
from headwater.log.lifecycle.waits import is_question_id
from headwater.log.messages.answers import refusal_of
from headwater.producer.messages.inbox_writer import MayBeAnswer
from headwater.producer.messages.inboxes import message_key, message_types
from headwater.producer.sessions.context import Context


def sending(
    context: Context, agent_id: str, payload: Any, topic: str, key: object, sender: object
) -> Staged[int]:
    """``Client.send`` without a start. An ordinary message needs no read of the state."""
    send = partial(context.inboxes.sending_checked, agent_id, payload, topic, key, sender)
    if not is_question_id(topic):
        with suppress(MayBeAnswer):
            return (yield from send(screens_name=True))
    yield from checking(context, agent_id, payload, topic, key)
    return (yield from send())


def checking(
    context: Context, agent_id: str, payload: Any, topic: str, key: object
) -> Staged[None]:
    """Raise `AnswerRefused`, unless the message may be sent. The send itself reports an agent
    that is missing or cancelled.
    """
    types = message_types(context.config, context.recovery.types, agent_id)
    stored, name = types.store(payload, ("payload",))[0], message_key(key)

    def read() -> str | None:
        found = context.replica.newest(agent_id)
        document = found.agent.document
        is_cancelled = RULES[situation_in(document), LifeEvent.MESSAGE] is Reaction.REFUSE
        if is_cancelled or not found.head.exists:
            return None
        reason = refusal_of(document, topic, stored, context.now_ms())
        # A repetition is never refused, since its first message may have closed the question.
        return None if reason and name and context.inboxes.has_key(agent_id, name) else reason

    yield from apart()
    with suppress(UndecodableRecord, Unprovable):  # it gets its messages after its repair
        reason = confirmed(context, agent_id, read, is_terminal=lambda found: found is not None)
        if reason:
            raise AnswerRefused(f"the answer to agent {agent_id!r} was not sent: {reason}")
