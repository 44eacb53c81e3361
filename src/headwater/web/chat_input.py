"""The body of an AG-UI run, and the messages in it that are new."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Annotated, Any, Literal

import msgspec
from ag_ui import core as ag
from fastapi import Request
from msgspec import Raw
from pydantic import BaseModel, Field

from headwater.functions.chat.preview import text_digest
from headwater.web.agents import URL_ID
from headwater.web.bodies import AnswerType, BodyType, ValidBody, check_size, read_json
from headwater.web.conversation import OWN_ID, known_as
from headwater.web.declarations import Exposed, WebLimits
from headwater.web.responses import RequestRefused, invalid

_LONGEST_ID, _MOST_NEW, _MOST_MESSAGES = 200, 100, 100_000


class ChatInputMessage(BaseModel):
    """A new message has the role `user`, and a text or a list of text parts."""

    id: str
    role: str
    content: Any = None


class ChatInput(ag.RunAgentInput):
    """Only `threadId`, `runId`, `resume` and the user's `messages` are used and validated."""

    thread_id: str = Field(max_length=512, pattern=URL_ID)
    messages: list[ChatInputMessage] = Field(max_length=_MOST_MESSAGES)  # type: ignore[assignment]
    resume: list[ag.ResumeEntry] | None = Field(None, max_length=100)
    protocol_version: Any = None
    parent_run_id: Any = None
    tools: Any = None
    context: Any = None


class _TextPart(msgspec.Struct, gc=False):
    type: Literal["text"]
    text: str


_CONTENT = msgspec.json.Decoder(str | list[str | _TextPart])


class UploadedMessage(msgspec.Struct, gc=False, rename="camel"):
    """A message of the client's history. Its content is decoded only when it is needed."""

    id: str
    role: str
    content: Raw = Raw()
    tool_calls: Raw = Raw()

    def text(self) -> str:
        """Empty if any part is not a text."""
        try:
            content = _CONTENT.decode(self.content)
        except ValueError, RecursionError:
            return ""
        parts = content if isinstance(content, list) else [content]
        return "\n".join(each if isinstance(each, str) else each.text for each in parts)

    def is_answer(self) -> bool:
        """False for the empty assistant message that a front end adds after a failed request."""
        return self.role == "assistant" and (b"{" in bytes(self.tool_calls) or bool(self.text()))


class _UsedFields(msgspec.Struct, omit_defaults=True):
    """The decoder skips all other fields. AG-UI accepts names in camel case and in snake case."""

    messages: Annotated[list[UploadedMessage], msgspec.Meta(max_length=_MOST_MESSAGES)]
    resume: Raw = Raw()
    threadId: Raw = Raw()  # noqa: N815
    runId: Raw = Raw()  # noqa: N815
    thread_id: Raw = Raw()
    run_id: Raw = Raw()


class ChatType(BodyType):
    """The body of a run, and the declared types of its parts."""

    def __init__(self, exposed: Exposed, limits: WebLimits) -> None:
        super().__init__(exposed, ChatInput)
        declared = str if exposed.is_graph else exposed.topics.get(str(exposed.chat), str)
        self._text, self._part_bytes = BodyType(exposed, declared), limits.body_bytes
        self.answers = {topic: AnswerType(exposed, e) for topic, e in exposed.answers.items()}
        self.schemas = {topic: each.adapter.json_schema() for topic, each in self.answers.items()}

    async def read(self, request: Request, limits: WebLimits) -> ValidBody:
        """``stored`` is a `ChatInput` without messages, and ``given`` the list of messages."""
        text = await read_json(request, limits, limits._run_bytes)
        try:
            fields = msgspec.json.decode(text, type=_UsedFields)
        except (ValueError, RecursionError) as error:
            problem, _, path = str(error).partition(" - at `$")
            raise RequestRefused(422, "InvalidInput", f"body{path[:-1]}: {problem}") from None
        others = msgspec.json.encode(msgspec.structs.replace(fields, messages=[]))
        check_size(len(others), self._part_bytes, "body.resume")
        return ValidBody(self.parse(others, "body").stored, fields.messages)

    def _stored(self, value: Any, text: bytes) -> Any:
        return value

    def new_texts(
        self, messages: Sequence[UploadedMessage], known: Mapping[str, set[str]]
    ) -> dict[str, Any]:
        """The payload of each new message, by id and in order. ``known`` is what
        `Conversation.digests` returns. Raises `RequestRefused` for an edit.
        """
        new: dict[str, Any] = {}
        known = {OWN_ID: set(), **known}
        for number, message in _candidates(messages, known):
            digests = known.get(name := known_as(message.id), set())
            if (digest := text_digest(message.text())) in digests:
                continue
            place = "body", "messages", number
            payload = self._payload(message, *place)
            if name not in known:
                new[message.id], known[name] = payload, {digest}
            elif digests.isdisjoint(map(text_digest, (payload, self._types.load(payload)))):
                detail = "its id has another text; reload the chat, and send a new message"
                raise RequestRefused(409, "MessageEdited", f"body.messages[{number}]: {detail}")
            if len(new) > _MOST_NEW:
                raise invalid([{"loc": (), "msg": f"a run takes {_MOST_NEW} new messages"}], *place)
        return new

    def _payload(self, message: UploadedMessage, *place: str | int) -> Any:
        if not 0 < len(message.id) <= _LONGEST_ID:
            raise invalid([{"loc": ["id"], "msg": f"use 1 to {_LONGEST_ID} characters"}], *place)
        if not (text := message.text()).strip():
            raise invalid([{"loc": ["content"], "msg": "send a text, without files"}], *place)
        encoded = msgspec.json.encode(text)
        check_size(len(encoded), self._part_bytes, f"body.messages[{place[-1]}].content")
        return self._text.parse(encoded, *place, "content").stored


def unanswered(messages: Sequence[UploadedMessage]) -> list[int]:
    """The positions of the user's messages that follow the assistant's last answer."""
    answers = (n for n in reversed(range(len(messages))) if messages[n].is_answer())
    return [n for n in range(next(answers, -1) + 1, len(messages)) if messages[n].role == "user"]


def _candidates(
    messages: Sequence[UploadedMessage], known: Mapping[str, set[str]]
) -> Iterator[tuple[int, UploadedMessage]]:
    """The unanswered messages, and the earlier user messages that need a check for edits."""
    latest = set(unanswered(messages))
    for number, each in enumerate(messages):
        if number in latest or (each.role == "user" and each.content and each.id in known):
            yield number, each
