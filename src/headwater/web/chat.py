"""An AG-UI request: which of its parts reach the agent, and under which authorization."""

from __future__ import annotations

import json
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from contextlib import aclosing, suppress
from typing import Any, NamedTuple

import msgspec
from ag_ui import core as ag

from headwater.concurrency.threads import in_thread
from headwater.errors import AgentFailed, AgentNotFound, CallFailed, ReplyExpired, ResultTimeout
from headwater.functions.chat.preview import CHAT_KEY, text_digest
from headwater.log.lifecycle.waits import INTERRUPT
from headwater.log.messages.inboxes import id_of_key, inbox_id, messages_of
from headwater.state.model import Document
from headwater.state.requests import ParsedJson
from headwater.state.runtime.entries import runtime_of
from headwater.state.runtime.inbox import InboxCursor, StoredMessage
from headwater.state.runtime.turn_stop import STOP_TOPIC, TurnPlace, was_stopped
from headwater.state.values.codec import pack
from headwater.web.agents import CallerAgents, asks
from headwater.web.bodies import ValidBody
from headwater.web.chat_events import ClientMessages
from headwater.web.chat_input import ChatType, unanswered
from headwater.web.chat_run import RECONNECT, ChatRun
from headwater.web.declarations import Caller, Verb
from headwater.web.responses import RequestRefused, as_json, invalid


def _encoded(event: ag.BaseEvent) -> bytes:
    """Without lone surrogates: a client sends its history back, which would be invalid JSON."""
    if "\\ud" in (line := as_json(fields := event.model_dump(by_alias=True, exclude_none=True))):
        line = as_json(json.loads(json.dumps(fields, ensure_ascii=False).encode(errors="replace")))
    return f"data: {line}\n\n".encode()


CUT_SHORT = _encoded(RECONNECT)
"""Ends an interrupted stream, which a client would otherwise treat as a success."""


class _Answer(NamedTuple):
    topic: str
    question: str
    key: str
    payload: ParsedJson


def _graph_input(id_: str, text: str) -> dict[str, Any]:
    """LangGraph replaces any message that has the same id, so a caller's ids get a prefix."""
    own_id = f"{CHAT_KEY}{text_digest(text)}:{id_}"
    return {"messages": [{"role": "user", "content": text, "id": own_id}]}


class ChatRequest(CallerAgents):
    """All parts are validated and authorized before the first is sent."""

    _run: ChatRun
    _inbox: Document

    def __init__(
        self,
        agents: CallerAgents,
        types: ChatType,
        body: ValidBody,
        authorize: Callable[[Verb, str | None], Awaitable[Caller]],
    ) -> None:
        super().__init__(agents._hw, agents._exposed, agents._caller, agents.limits)
        self._types, self._authorize = types, authorize
        self._given, self._messages = body.stored, body.given
        self._url_id, self._topic = self._given.thread_id, str(self._exposed.chat)
        self._name = self._agent_id(self._url_id, ("body", "threadId"))

    async def begin(self) -> AsyncGenerator[bytes]:
        """Store what is new in the request, and return the run's events."""
        await self._allow("read")
        try:
            await self._open()
        except AgentNotFound:
            texts = self._types.new_texts(self._messages, {})
            if self._given.resume or (texts and self._exposed.task not in (..., None)):
                raise
            if not texts:
                return self._stream(self._no_turn())
            await self._allow("call", self._topic)
            await self._allow("start")
            await self.start(self._url_id, None)
            await self._open()
        try:
            await self._submit_or_close()
        except AgentFailed, CallFailed:
            if not self._given.resume:
                raise
            await self._open()  # if the agent has just ended, its questions are now closed
            await self._submit_or_close()
        client = ClientMessages(each.id for each in self._messages)
        self._messages.clear()  # they would keep the whole body in memory until the run ends
        return self._stream(self._run.events(client, self.limits._seconds("stream_time")))

    async def _stream(self, events: AsyncGenerator[ag.BaseEvent]) -> AsyncGenerator[bytes]:
        ids: dict[str, Any] = {"thread_id": self._url_id, "run_id": self._given.run_id}
        async with aclosing(events):
            yield _encoded(ag.RunStartedEvent(**ids, protocol_version=ag.PROTOCOL_VERSION))
            async for event in events:
                yield _encoded(event)

    async def _no_turn(self) -> AsyncGenerator[ag.BaseEvent]:
        yield ag.MessagesSnapshotEvent(messages=[])
        outcome = ag.RunFinishedSuccessOutcome()
        yield ag.RunFinishedEvent(
            thread_id=self._url_id, run_id=self._given.run_id, outcome=outcome
        )

    async def _allow(self, verb: Verb, topic: str | None = None) -> None:
        if await self._authorize(verb, topic) != self._caller:
            detail = f"authorize must return the same caller for {verb!r} as for 'chat'"
            raise RequestRefused(403, "Forbidden", detail)

    async def _open(self) -> None:
        """The inbox is read before the state, so a message is in at least one of them."""

        def read() -> Document:
            self._reached(self._url_id)
            name = inbox_id(self._name, self._life.recovery.partitions)
            return self._life.context.replica.newest(name).agent.document

        async with self._admitted():
            self._inbox = await self._in_time(in_thread(read))
            self._run = ChatRun(
                self._hw, self._exposed, self._name, self._given, self._types.schemas
            )
            self._run.unread = list(messages_of(self._inbox))
            await self._in_time(self._run.open())

    async def _submit_or_close(self) -> None:
        try:
            await self._submit()
        except BaseException:
            await self._run.close()
            raise

    async def _submit(self) -> None:
        abandoned, answers, texts = self._abandoned(), list(self._new_answers()), self._new_texts()
        for topic in {each.topic for each in answers}:
            await self._allow("answer", topic)
        if texts:
            await self._allow("call", self._topic)
        if abandoned is not None:
            await self._allow("stop")
            self._note_sent(
                await self.stop_turn(self._url_id, None, abandoned), STOP_TOPIC, "", None
            )
        for _, question, key, payload in answers:
            self._run.answers[question] = await self._send(question, key, payload)
        for key, payload in texts.items():
            self._run.texts.append(await self._send(self._topic, key, payload))

    def _new_texts(self) -> dict[str, ParsedJson]:
        """The payloads to send, by key. If the last message was sent before, the run reports its
        reply. It ignores the replies to earlier ones, whose turns may have failed or been stopped.
        """
        run, prefix = self._run, f"{CHAT_KEY}{self._key()[-12:]}:"
        known = run.conversation.digests(run.document, run.unread)
        new = self._types.new_texts(self._messages, known)
        for number in unanswered(self._messages)[-1:]:
            if repeated := id_of_key(self._inbox, prefix + self._messages[number].id):
                run.repeated.append(repeated)
        if self._exposed.is_graph:
            new = {id_: _graph_input(id_, payload) for id_, payload in new.items()}
        # If another request sends the same id meanwhile, the texts are compared as they were typed.
        typed = {each.id: each.text() for each in self._messages if each.id in new}
        return {
            prefix + id_: ParsedJson(payload, typed[id_], typed[id_])
            for id_, payload in new.items()
            if id_of_key(self._inbox, prefix + id_) is None
        }

    def _abandoned(self) -> TurnPlace | None:
        """The turn to stop, if the request cancels an open question."""
        asked = {e.status for e in self._given.resume or () if self._topic_of(e.interrupt_id)}
        if len(asked) > 1:
            why = "a cancelled entry stops the whole turn; answer all questions, or cancel all"
            raise invalid([{"loc": ["resume"], "msg": why}], "body")
        return TurnPlace.of(self._run.document) if "cancelled" in asked else None

    def _topic_of(self, question: str) -> str | None:
        """While a graph runs on one answer, it does not show its other open questions."""
        if self._exposed.is_graph and INTERRUPT in self._types.answers:
            data = self._run.document["data"]
            others = (e["id"] for e in data.get("questions", ()) if not (e["answers"] or e["used"]))
            if question in others and question != data.get("answer", [question])[0]:
                return INTERRUPT
        return next((e for e in self._types.answers if asks(self._run.state, e, question)), None)

    def _new_answers(self) -> Iterator[_Answer]:
        """The keys are those of :meth:`answer`."""
        run = self._run
        for number, entry in enumerate(self._given.resume or ()):
            question, topic = entry.interrupt_id, self._topic_of(entry.interrupt_id)
            if entry.status == "cancelled":
                if topic is None and not was_stopped(run.document):
                    run.closed.append(question)
            elif topic is None:
                sent = (self._last_sent(e, question, entry.payload)[0] for e in self._types.answers)
                if last := max(sent, default=0):
                    run.answers[question] = last
                else:
                    run.closed.append(question)
            else:
                text, place = msgspec.json.encode(entry.payload), ("resume", number, "payload")
                body = self._types.answers[topic].parse(text, "body", *place)
                last, key = self._last_sent(topic, question, entry.payload)
                if last and InboxCursor.of(runtime_of(run.document)).is_unread(last):
                    run.answers[question] = last
                else:
                    yield _Answer(topic, question, key, body.payload)

    def _last_sent(self, topic: str, question: str, answer: Any) -> tuple[int, str]:
        """The id under which this answer was last sent, or 0; and its next key."""
        last, key = 0, self._key(topic, question, ValidBody(None, answer).digest)
        while (known := id_of_key(self._inbox, key)) is not None:
            last, key = known, self._key(key)
        return last, key

    async def _send(self, topic: str, key: str, payload: ParsedJson) -> int:
        """The id of a call that does not wait. The run reads its reply from the state."""
        end, self._deadline_s = self._run.state.next_offset, self._new_deadline_s()
        call = self._hw.client._call(self._name, payload, topic, key, 0, end)
        try:
            with suppress(ResultTimeout):
                await self._in_time(call.wait_async())
        except AgentFailed, CallFailed, ReplyExpired:
            if not call.message_id:
                raise
        self._note_sent(call.message_id, topic, key, payload._stored())
        return call.message_id

    def _note_sent(self, message_id: int, topic: str, key: str, payload: Any) -> None:
        self._run.unread.append(StoredMessage(message_id, topic, pack(payload), key, "", 0))
        self._run.is_live = True
