"""A function's waits for time, messages and answers, and its replies."""

from __future__ import annotations

import logging
import secrets
from collections.abc import Callable, Iterable
from dataclasses import fields
from functools import cached_property, partial
from types import GenericAlias
from typing import Any

from headwater.concurrency.threads import current_caller
from headwater.diagnostics.text import Content
from headwater.errors import ConfigError, HeadwaterError, TooLarge, UnsupportedValue
from headwater.functions.call_sites import CallSite
from headwater.functions.calls.actions import Mode
from headwater.functions.chat.turn_stop import TurnStop
from headwater.functions.inputs import from_json, is_json
from headwater.functions.replay import Cancelled, Replay, Suspension
from headwater.log.lifecycle.waits import INTERRUPT, QUESTION, is_input
from headwater.log.messages.answers import DEFAULT_TEXT, NOT_ASKED, SCHEMA, SENT_EARLY, TYPE_NAME
from headwater.producer.steps.cycle import Wait
from headwater.state.answer_schemas import schema_of_type
from headwater.state.drafts.draft import StateView
from headwater.state.runtime.asked_questions import NEEDS_ID, AskedNames
from headwater.state.runtime.entries import runtime_of
from headwater.state.runtime.inbox import InboxCursor, Message, StoredMessage
from headwater.state.runtime.journal import (
    CLEAN_UP_WAIT,
    CLOSED,
    OPENING,
    RECORDS,
    STOPPED,
    UNUSED_ANSWERS,
    UnusedAnswer,
)
from headwater.state.runtime.lifecycle import Failed
from headwater.state.runtime.replies import CALLER, SHIFT
from headwater.state.runtime.turn_stop import STOPPED_REPLY, topics_of
from headwater.state.values.codec import unpack
from headwater.state.values.conversion import Stored, Types
from headwater.state.values.previews import clipped, preview

log = logging.getLogger("headwater.node")

_MOST_CLOSED = 3
_MOST_UNUSED = 3
_SHOWN = 300
NO_REPLY = Failed("the turn ended without ctx.reply()")


class _EndOfLoop(BaseException):
    """Ends a stopped turn whose loop catches `Cancelled`, and would do so for ever."""


class ReceivedMessage(Message):
    """A message that is neither true nor false, so that a "no" cannot pass for an approval."""

    __slots__ = ()

    def __bool__(self) -> bool:
        raise ConfigError(
            "a message is neither true nor false: test `message is None` for a timeout, and "
            "`message.payload` for what it says. For an approval, use ctx.ask()"
        )

    def __eq__(self, other: object) -> bool:
        if isinstance(other, str | int):
            raise ConfigError("a message is not its payload: compare `message.payload`")
        return isinstance(other, Message) and self.id == other.id

    def __hash__(self) -> int:
        return hash(self.id)


class TurnWaits:
    """A wait's record has its deadline as ``until``, and ``over`` once it has ended."""

    def __init__(
        self, replay: Replay, stop: TurnStop, *on_receive: Callable[[Message | None], None]
    ) -> None:
        self._stop, self._on_receive = stop, on_receive
        self._replay, self._journal, self._control = replay, replay.journal, replay.control
        self._types = replay.control.types
        self._callers: dict[int, int] = {}
        """For each call without a reply: its own id, or that of the answer that gets the reply."""
        self._answers: list[int] = []
        """The calls that have answered a question."""
        self.closed: list[str] = list(self._journal.stored.get(CLOSED, ()))
        self._unused = list(map(list, self._journal.stored.get(UNUSED_ANSWERS, ())))

    async def open(self, name: str, site: CallSite, timeout: Any) -> dict[str, Any]:
        """The record of a wait. After a cancellation, only its handlers can wait."""
        replay = self._replay
        if current_caller() is not replay.main:
            raise ConfigError(
                f"{site.where}: only the function's own task can wait. Usually a tool that waits "
                "runs in parallel with others, or has a decorator that starts a task, such as "
                "LangSmith's @traceable. Await that tool directly, without the decorator. Use "
                "children for parallel waits"
            )
        replay.records += 1
        replay.check_handler(name, site)
        replay.unused.reach(name)
        record: dict[str, Any] = self._journal.record(name) or {}
        if replay.mode is not Mode.RUNNING and "over" not in record:
            if not replay.is_clean_up(site):
                await replay.cancel(name)
            record = self._journal.get(CLEAN_UP_WAIT.of(name), record)
        if "over" in record:
            await replay.branches.share_loop()
            await replay.branches.drain()
            return record
        await replay.branches.let_tasks_begin()
        await replay.admit(name, site)
        await replay.branches.settle()
        replay.check()
        replay.check_limit(site)
        await replay.end_dry_run()
        if not record:
            ends = {} if timeout is None else Wait(until=timeout)._entry()
            after_ms = ends.get("after_ms")
            until = ends.get("until") if after_ms is None else self._control.now_ms() + after_ms
            self._put(name, record := {"until": until}, is_urgent=False)
        return record

    def _put(self, name: str, record: dict[str, Any], *, is_urgent: bool = True) -> None:
        if self._replay.mode is Mode.RUNNING:
            self._journal.put_record(name, record, is_urgent=is_urgent)
        else:
            self._journal.put(CLEAN_UP_WAIT.of(name), record, is_urgent=is_urgent)

    def is_due(self, record: dict[str, Any]) -> bool:
        """Whether a wait's time is over."""
        return record["until"] is not None and record["until"] <= self._control.now_ms()

    def close(self, name: str, over: Any, *, is_urgent: bool = True) -> dict[str, Any]:
        """Record how a wait has ended."""
        self._replay.unused.pass_wait()
        self._put(name, record := {"over": over}, is_urgent=is_urgent)
        return record

    async def sleep(self, site: CallSite, until: Any) -> None:
        """See ``ctx.sleep``."""
        if until is None:
            raise ConfigError("ctx.sleep() takes a duration or a time, not None")
        record = await self.open(name := self._journal.numbered("sleep"), site, until)
        if "over" not in record:
            if not self.is_due(record):
                self._replay.stop(Suspension(site.where, (), record["until"]))
            self.close(name, None)

    async def receive(self, site: CallSite, topics: tuple[str, ...], timeout: Any) -> Any:
        """See ``ctx.receive``. A replay finds the same message, so its change can wait."""
        replay, stem = self._replay, f"receive({','.join(topics)})"
        name = self._journal.numbered(stem)
        is_next = stem == self._journal.get(OPENING) and self._journal.record(name) is None
        if is_next:
            if replay.journal.stopped_at and replay.was_cancelled and not replay.is_clean_up(site):
                raise _EndOfLoop from Cancelled()
            self._stop.take_late()
            if self._journal.stored.get(STOPPED) is not None:  # a loop is past a later message
                self._journal.set_entry(STOPPED, None)
        record = await self.open(name, site, timeout)
        self._stop.note_opening(stem)
        if "over" not in record:
            wait = Suspension(site.where, topics, record["until"])
            found = await self._next(wait, record, _if_for_function)
            # The caller of a stop must see that a loop has come to its next message.
            record = self.close(name, found, is_urgent=found is None or is_next)
        if (message := self._load(record["over"])) is not None and message.sender == CALLER:
            self._callers[message.id] = message.id
        for notify in self._on_receive:
            notify(message)
        self._stop.check()
        return message

    async def ask(
        self,
        site: CallSite,
        name: str,
        topic: str,
        value: Any,
        *,
        timeout: Any,
        expected: Any,
        default: Any,
    ) -> Message | None:
        """See ``ctx.ask``."""
        self._types = self._types.including(GenericAlias(tuple, expected))

        if "over" not in (record := await self.open(name, site, timeout)):
            record = await self._open_question(name, record, topic, expected, default)
            shown = {"id": record["id"], "topic": topic, "value": Types.any().store(value)[0]}
            wait = Suspension(site.where, (topic, record["id"]), record["until"], shown)
            accept = partial(self._as_answer, expected, record["id"])
            record = self.close(name, await self._next(wait, record, accept))
            self._close_question(shown["id"], wait.topics)
        if (answer := self._load(record["over"])) is not None and answer.sender == CALLER:
            self._callers = dict.fromkeys(self._callers, answer.id)
            self._answers.append(answer.id)
        return answer

    @cached_property
    def _asked(self) -> AskedNames:
        return AskedNames(self._control.document)

    async def _open_question(
        self, name: str, record: dict[str, Any], topic: str, expected: Any, default: Any
    ) -> dict[str, Any]:
        """Its record, with an id and a schema. A deploy may have changed the schema."""
        id_ = record.get("id") or QUESTION + secrets.token_hex(8)
        if "id" not in record:
            await self._replay.blocking(self._control.sync_inbox)
            reason = SENT_EARLY if self._asked.answers(topic, id_) else NEEDS_ID
            self._refuse(self._journal.unread([topic]), reason)
        if self._asked.add(topic, id_):
            self._journal.edit(lambda _, state: self._asked.write(state._recorder))
        record = {"until": record["until"], "id": id_}
        if schema := schema_of_type(expected):
            record[SCHEMA] = schema
        if expected is not object:
            record[TYPE_NAME] = expected.__name__ if isinstance(expected, type) else str(expected)
        if record["until"] is not None:
            record[DEFAULT_TEXT] = _text_of(default)
        self._put(name, record)
        return record

    def _close_question(self, id_: str, topics: tuple[str, ...]) -> None:
        self._refuse(self._journal.unread(topics), NOT_ASKED)
        self.closed = [*self.closed, id_][-_MOST_CLOSED:]
        self._journal.set_entry(CLOSED, self.closed)

    def close_for_stop(self) -> None:
        """Close the open question. If it has the chat's own topic, those messages stay."""
        inputs = topics_of(self._journal.get(OPENING, ""))
        for name in self._journal.stored.get(RECORDS, ()):
            if name.startswith("ask(") and (id_ := self._journal.record(name).get("id")):
                topic = name.removeprefix("ask(").partition(")#")[0]
                self._close_question(id_, (id_,) if topic in inputs else (id_, topic))

    def refuse_callers(self) -> None:
        """At the end of a stopped turn."""
        self._send([*self._callers.values(), *self._answers], Failed(STOPPED_REPLY))

    def _as_answer(self, expected: Any, id_: str, message: StoredMessage) -> StoredMessage | None:
        """The message with a payload of the expected type; None if it has to be refused."""
        if message.topic != id_ and not self._asked.answers(message.topic, id_):
            self._refuse([message], NEEDS_ID)
            return None
        if isinstance(payload := self._types.load(unpack(message.payload)), expected):
            return message
        reason = f"the answer must be a {getattr(expected, '__name__', expected)}"
        try:
            if is_json(payload):
                return message._replace(payload=self._types.store(from_json(payload, expected))[1])
        except (ValueError, UnsupportedValue) as problem:
            reason += f" ({problem})"
        self._refuse([message], reason)
        return None

    async def _next(
        self,
        wait: Suspension,
        record: dict[str, Any],
        accept: Callable[[StoredMessage], StoredMessage | None],
    ) -> list[Any] | None:
        """Take the message that ends a wait. Only the brokers can confirm that there is none."""
        if is_due := self.is_due(record):
            await self._replay.blocking(self._control.sync_inbox)
        found = next(filter(None, map(accept, self._journal.unread(wait.topics))), None)
        if found is None and not is_due:
            self._replay.stop(wait)
        self._stop.check()  # after the search, so that no answer overtakes a stop
        if found is None or (is_due and record["until"] < found.sent_at <= self._control.now_ms()):
            return None
        self._journal.take(found)
        return [self._shown_id(found), *found[1:6]]

    def _shown_id(self, message: StoredMessage) -> int:
        return message.id + int(runtime_of(self._control.document).get(SHIFT, 0))

    def _load(self, stored: list[Any] | None) -> Message | None:
        if stored is None:
            return None
        message = InboxCursor.of(None).load(StoredMessage(*stored), self._types)
        return ReceivedMessage(**{f.name: getattr(message, f.name) for f in fields(Message)})

    def _refuse(self, answers: Iterable[StoredMessage], reason: str) -> None:
        for each in list(answers):
            text = "agent %s: an answer on %s was not used: %s"
            log.warning(
                text, self._replay.session.agent_id, Content(repr(each.topic)), Content(reason)
            )
            self._journal.take(each)
            self._note_unused(each, reason)
            if each.sender == CALLER:
                self._send([self._shown_id(each)], Failed(f"the answer was not used: {reason}"))

    def _note_unused(self, answer: StoredMessage, reason: str) -> None:
        note = UnusedAnswer(answer.id, answer.sent_at, self._journal.turn, clipped(reason, _SHOWN))
        self._unused = [*self._unused, list(note)][-_MOST_UNUSED:]
        self._journal.set_entry(UNUSED_ANSWERS, self._unused)

    def reply(self, message: Message, value: Any) -> None:
        """See ``ctx.reply``."""
        if (caller := self._callers.get(message.id)) is not None:
            is_value = not isinstance(value, Failed)
            stored = Stored(self._control.types.store(value, ("reply",))[0]) if is_value else value
            self._send([caller], stored)

    def _send(self, callers: Iterable[int], value: Any) -> None:
        """A call that has its reply is no longer deferred, so a replay does not answer it again."""
        if not (ids := sorted(set(callers))):
            return
        self._callers = {own: to for own, to in self._callers.items() if to not in ids}
        self._answers = [each for each in self._answers if each not in ids]

        def send(_: object, state: StateView) -> None:
            for each in ids:
                try:
                    state.inbox.reply(each, value)
                except TooLarge as error:
                    state.inbox.reply(each, Failed(error))

        self._journal.edit(send)

    def suspend(self, wait: Suspension) -> tuple[str, ...]:
        """Reply to the callers that need not wait any longer. Returns the topics to wait for."""
        self._refuse_late(wait.topics)
        if wait.question is None:
            self._send(set(self._answers) - set(self._callers.values()), None)
            return *wait.topics, *self.closed
        asking = Stored({"__interrupt__": [wait.question]})
        self._send([*self._callers.values(), *self._answers], asking)
        return *wait.topics, *self.closed, INTERRUPT

    def end(self, result: Any, *, continues: bool) -> None:
        """Reply to the callers that are left when the turn ends."""
        self._refuse_late(())
        self._send(self._callers.values(), NO_REPLY if continues else result)
        self._send(self._answers, None if continues else result)

    def _refuse_late(self, wanted: tuple[str, ...]) -> None:
        if self.closed:
            answers = (m for m in self._journal.unread(()) if m.topic.startswith(QUESTION))
            self._refuse((each for each in answers if each.topic not in wanted), NOT_ASKED)


def _text_of(default: Any) -> str:
    """A default is never stored, so it may be of any class."""
    try:
        return preview(Types.any().store(default)[0], _SHOWN, None)
    except HeadwaterError:
        return f"a {type(default).__name__}"


def _if_for_function(message: StoredMessage) -> StoredMessage | None:
    return message if is_input(message.topic) else None
