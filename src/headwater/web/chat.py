"""An AG-UI request: which of its parts reach the agent, and under which authorization."""

from __future__ import annotations

import json
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from contextlib import aclosing, suppress
from typing import Any

import msgspec
from ag_ui import core as ag
from pydantic import BaseModel, Field

from headwater.errors import AgentFailed, AgentNotFound, CallFailed, ReplyExpired, ResultTimeout
from headwater.functions.chat.preview import CHAT_KEY, id_in_key
from headwater.log.inboxes import id_of_key, inbox_id, messages_of
from headwater.log.waits import INTERRUPT
from headwater.state.inbox import InboxCursor, StoredMessage
from headwater.state.model import Document
from headwater.state.runtime import runtime_of
from headwater.state.stopping import STOP_TOPIC, TurnPlace
from headwater.state.types import Stored
from headwater.state.values import pack
from headwater.threads import in_thread
from headwater.web.agents import URL_ID, CallerAgents, asks, question_closed
from headwater.web.bodies import AnswerType, BodyType, ValidBody
from headwater.web.chat_run import RECONNECT, ChatRun
from headwater.web.conversation import OWN_ID
from headwater.web.declarations import Caller, Exposed, Verb
from headwater.web.responses import RequestRefused, as_json, invalid

_LONGEST_ID = 200


class ChatInputMessage(BaseModel):
    """A new message has the role `user`, and a text or a list of text parts."""

    id: str
    role: str
    content: Any = None


class ChatInput(ag.RunAgentInput):
    """Only `threadId`, `runId`, `resume` and the last of `messages` are used."""

    thread_id: str = Field(max_length=512, pattern=URL_ID)
    messages: list[ChatInputMessage]  # type: ignore[assignment]
    resume: list[ag.ResumeEntry] | None = Field(None, max_length=100)


def _text_of(content: object) -> str:
    """Empty if any part is not a text."""
    texts = []
    for part in content if isinstance(content, list) else [content]:
        match part:
            case str(text) | {"type": "text", "text": str(text)}:
                texts.append(text)
            case _:
                return ""
    return "\n".join(texts)


def _encoded(event: ag.BaseEvent) -> bytes:
    """Without lone surrogates: a client sends its history back, which would be invalid JSON."""
    if "\\ud" in (line := as_json(fields := event.model_dump(by_alias=True, exclude_none=True))):
        line = as_json(json.loads(json.dumps(fields, ensure_ascii=False).encode(errors="replace")))
    return f"data: {line}\n\n".encode()


class ChatType(BodyType):
    """The body of a run, and the declared types of its parts."""

    cut_short = _encoded(RECONNECT)
    """A client would take a stream that merely ends for a success."""

    def __init__(self, exposed: Exposed) -> None:
        super().__init__(exposed, ChatInput)
        declared = str if exposed.is_graph else exposed.topics.get(str(exposed.chat), str)
        self.text = BodyType(exposed, declared)
        self.answers = {topic: AnswerType(exposed, e) for topic, e in exposed.answers.items()}
        self.schemas = {topic: each.adapter.json_schema() for topic, each in self.answers.items()}

    def _stored(self, value: Any, text: bytes) -> Any:
        return value


class ChatRequest(CallerAgents):
    """All parts are validated and authorized before the first is sent."""

    _run: ChatRun
    _inbox: Document

    def __init__(
        self,
        agents: CallerAgents,
        types: ChatType,
        given: ChatInput,
        authorize: Callable[[Verb, str | None], Awaitable[Caller]],
    ) -> None:
        super().__init__(agents._hw, agents._exposed, agents._caller, agents.limits)
        self._types, self._given, self._authorize = types, given, authorize
        self._url_id, self._topic = given.thread_id, str(self._exposed.chat)
        self._name = self._agent_id(given.thread_id, ("body", "threadId"))

    async def begin(self) -> AsyncGenerator[bytes]:
        """Store what is new in the request, and return the run's events."""
        message = self._last_message()
        await self._allow("read")
        try:
            await self._open()
        except AgentNotFound:
            if self._given.resume or (message and self._exposed.task not in (..., None)):
                raise
            if message is None:
                return self._stream(self._no_turn())
            await self._allow("call", self._topic)
            await self._allow("start")
            await self.start(self._url_id, None)
            await self._open()
        try:
            await self._submit(message)
        except BaseException:
            await self._run.close()
            raise
        return self._stream(self._run.events(self.limits._seconds("stream_time")))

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

    def _last_message(self) -> tuple[str, Any] | None:
        """Its id and payload, if it is the user's and the client has named it."""
        last = next(reversed(self._given.messages), None)
        if last is None or last.role != "user" or last.id.startswith(OWN_ID):
            return None
        place = "body", "messages", len(self._given.messages) - 1
        if not 0 < len(last.id) <= _LONGEST_ID:
            raise invalid([{"loc": ["id"], "msg": f"use 1 to {_LONGEST_ID} characters"}], *place)
        if not (text := _text_of(last.content)).strip():
            raise invalid([{"loc": ["content"], "msg": "send a text, without files"}], *place)
        payload = self._types.text.parse(msgspec.json.encode(text), *place, "content").stored
        if self._exposed.is_graph:
            payload = {"messages": [{"role": "user", "content": payload, "id": last.id}]}
        return last.id, payload

    async def _open(self) -> None:
        """The inbox is read before the state, so a message is in at least one of them."""

        def read() -> Document:
            self._reached(self._url_id)
            name = inbox_id(self._name, self._life.recovery.partitions)
            return self._life.context.replica.newest(name).agent.document

        async with self._turn():
            self._inbox = await self._in_time(in_thread(read))
            self._run = ChatRun(
                self._hw, self._exposed, self._name, self._given, self._types.schemas
            )
            self._run.unread = list(messages_of(self._inbox))
            await self._in_time(self._run.open())

    async def _submit(self, message: tuple[str, Any] | None) -> None:
        run, abandoned = self._run, self._abandoned()
        calls = list(self._new_answers())
        for topic in {each[0] for each in calls}:
            await self._allow("answer", topic)
        if message is not None:
            key = f"{CHAT_KEY}{self._key()[-12:]}:{message[0]}"
            queued = {id_in_key(each.key) for each in run.unread}  # perhaps by another caller
            if (known := id_of_key(self._inbox, key)) is not None:
                run.calls.append(known)
            elif message[0] not in run.conversation.ids and message[0] not in queued:
                await self._allow("call", self._topic)
                calls.append((self._topic, self._topic, key, message[1]))
        if abandoned is not None:
            await self._allow("stop")
            self._note_sent(
                await self.stop_turn(self._url_id, None, abandoned), STOP_TOPIC, "", None
            )
        for _, topic, key, payload in calls:
            await self._send(topic, key, payload)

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

    def _new_answers(self) -> Iterator[tuple[str, str, str, Any]]:
        """Topic, question, key and payload of each. The keys are those of :meth:`answer`."""
        cursor = InboxCursor.of(runtime_of(self._run.document))
        for number, entry in enumerate(self._given.resume or ()):
            if entry.status == "cancelled":
                continue
            question, text = entry.interrupt_id, msgspec.json.encode(entry.payload)
            if (topic := self._topic_of(question)) is None:
                sent = (self._last_sent(e, question, entry.payload)[0] for e in self._types.answers)
                if not (known := list(filter(None, sent))):
                    raise question_closed()
                self._run.calls += known
                continue
            body = self._types.answers[topic].parse(text, "body", "resume", number, "payload")
            last, key = self._last_sent(topic, question, entry.payload)
            if last and cursor.is_unread(last):
                self._run.calls.append(last)
            else:
                yield topic, question, key, body.stored

    def _last_sent(self, topic: str, question: str, answer: Any) -> tuple[int, str]:
        """The id under which this answer was last sent, or 0; and its next key."""
        last, key = 0, self._key(topic, question, ValidBody(None, answer).digest)
        while (known := id_of_key(self._inbox, key)) is not None:
            last, key = known, self._key(key)
        return last, key

    async def _send(self, topic: str, key: str, payload: Any) -> None:
        """A call that does not wait. The run reads its reply from the state."""
        end, self._deadline_s = self._run.state.next_offset, self._new_deadline_s()
        call = self._hw.client._call(self._name, Stored(payload), topic, key, 0, end)
        try:
            with suppress(ResultTimeout):
                await self._in_time(call.wait_async())
        except (AgentFailed, CallFailed, ReplyExpired):
            if not call.message_id:
                raise
        self._run.calls.append(call.message_id)
        self._note_sent(call.message_id, topic, key, payload)

    def _note_sent(self, message_id: int, topic: str, key: str, payload: Any) -> None:
        self._run.unread.append(StoredMessage(message_id, topic, pack(payload), key, "", 0))
        self._run.is_live = True
