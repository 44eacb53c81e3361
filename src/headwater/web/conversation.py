"""A chat's messages in the form of AG-UI. Pure.

Only the texts of users and assistants, tool calls and their results are shown. So system prompts,
reasoning and anything unknown stay on the server.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping
from typing import Any

from headwater.functions.chat.preview import id_in_key, text_digest
from headwater.functions.journal import STREAM
from headwater.state.json_patch import json_value
from headwater.state.model import Document
from headwater.state.runtime import chat_messages as sdk
from headwater.state.runtime.chat_messages import call_id, field_of, listed, turn_messages, type_of
from headwater.state.runtime.inbox import StoredMessage
from headwater.state.runtime.journal import (
    COVERED,
    MESSAGE_IDS,
    NOTES,
    RECORDS,
    REPLACED,
    journal_of,
)
from headwater.state.runtime.turn_stop import STOP_REPORT, STOP_REPORT_PARTS
from headwater.state.values.codec import unpack

ChatMessage = dict[str, Any]

OWN_ID = "headwater-"
"""Begins the id of a message that has none, before its position."""
_ROLES = {
    **dict.fromkeys(("user", "human", "request"), "user"),
    **dict.fromkeys(("assistant", "ai", "AIMessageChunk", "response"), "assistant"),
}
_TEXTS = "text", "input_text", "output_text", "user-prompt"
_STOP_REPORTS = tuple(f"{STOP_REPORT} {each}: " for each in STOP_REPORT_PARTS)


class Conversation:
    """One agent's messages. A token does not make it convert the earlier ones again."""

    def __init__(self, topic: str, *, show_tools: bool) -> None:
        self._topic, self._show_tools = topic, show_tools
        self._finished: list[ChatMessage] = []
        self._source: object = None
        self._stored: tuple[object, list[ChatMessage]] = None, []
        self._sent: Mapping[str, str] = {}
        """By id, the digest of each text that the agent has taken from a browser."""
        self._thread_ids: Container[str] = ()

    def read_graph(self, document: Document, thread: list[Any]) -> None:
        """The input of a new turn may not be in the thread yet."""
        self._thread_ids = ids = {str(field_of(each, "id")) for each in thread}
        match document["data"].get("input"):
            case {"messages": [{"id": str(id_)} as given]} if id_ not in ids:
                thread = [*thread, given]
                ids.add(id_)
        self._sent = {own: id_.split(":")[1] for id_ in ids if (own := id_in_key(id_))}
        found = (each for each in self._converted(thread) if each["role"])
        self._finished = _numbered(e | {"id": id_in_key(e["id"]) or e["id"]} for e in found)

    def read_function(self, document: Document) -> None:
        """The stored messages, the turn's own, and the inputs that it has yet to append."""
        journal, stored = journal_of(document), document["messages"]
        if self._source == (source := (journal, stored)):
            return
        if self._stored[0] is not stored:
            self._stored = stored, self._converted(map(json_value, stored))
        self._source, self._sent = source, (digests := journal.get(MESSAGE_IDS, {}))
        new = _with_roles(self._converted(map(json_value, turn_messages(document))), digests)
        [covered] = journal[NOTES][COVERED] if any(e["role"] == "user" for e in new) else [0]
        inputs = list(self._received(journal, covered))
        ids: dict[str, list[str]] = {}
        for id_, digest in digests.items():
            if all(id_ != each["id"] for each in inputs):
                ids.setdefault(digest, []).append(id_)
        messages = _with_roles(self._stored[1], digests) + new
        for each in reversed(messages):
            own = each["role"] == "user" and ids.get(text_digest(each["content"]))
            each["id"] = own.pop() if own else None
        self._finished = _numbered(messages + inputs)

    def _received(self, journal: Mapping[str, Any], after: int) -> Iterator[ChatMessage]:
        for name, record in journal.get(RECORDS, {}).items():
            if name.startswith("receive(") and (record.get("over") or [0])[0] > after:
                yield from self._inputs([StoredMessage(*record["over"])])

    def _inputs(self, messages: Iterable[StoredMessage]) -> Iterator[ChatMessage]:
        for each in messages:
            match unpack(each.payload) if each.topic == self._topic else None:
                case str(text) | {"messages": [{"role": "user", "content": str(text)}]}:
                    yield {"id": id_in_key(each.key), "role": "user", "content": text}

    def shown(
        self, document: Document, unread: Iterable[StoredMessage]
    ) -> tuple[list[ChatMessage], set[str]]:
        """All messages, and the ids of the drafts among them."""
        journal, messages, drafts = journal_of(document), list(self._finished), set()
        replaced = journal.get(NOTES, {}).get(REPLACED, ()) if journal else self._thread_ids
        for key, draft in document["data"].get(STREAM, {}).items():
            if key in replaced or draft.get("internal"):
                continue
            text = json_value(draft["text"])
            said = messages and messages[-1]["role"] == "assistant" and messages[-1]["content"]
            # Outside of calls, a function has one draft for all of its turn. A graph may store a
            # draft under another id, and its thread may be read before the last token.
            is_own = draft["node"] == "turn"
            if not (said and (text.endswith(said) if is_own else said.startswith(text))):
                drafts.add(id_ := f"{OWN_ID}{len(messages)}" if journal else key)
                messages.append({"id": id_, "role": "assistant", "content": text})
        queued = [e for e in self._inputs(unread) if e["id"] and e["id"] not in self._sent]
        return messages + queued, drafts

    def digests(self, document: Document, inbox: list[StoredMessage]) -> dict[str, set[str]]:
        """By message id, the digests of the sent and the displayed text. Only a user's has any."""
        found = defaultdict(set, {id_: {digest} for id_, digest in self._sent.items()})
        for each in inbox:
            if id_ := id_in_key(each.key):
                found[id_].add(text_digest(unpack(each.payload)))
        for message in self.shown(document, inbox)[0]:
            digests = found[known_as(message["id"])]
            if message["role"] == "user":
                digests.add(text_digest(message["content"]))
        return found

    def _converted(self, stored: Iterable[Any]) -> list[ChatMessage]:
        found = [each for message in stored for each in _messages_in(message)]
        if self._show_tools:
            return found
        texts = (each for each in found if each["role"] != "tool" and each["content"])
        return list(map(_without_calls, texts))


def known_as(id_: str) -> str:
    """The key of an id in `Conversation.digests`. All positional ids share one, since trimming
    renumbers them. A graph's prefix is removed, since workers of 0.11.0 send it to clients.
    """
    return OWN_ID if id_.startswith(OWN_ID) else id_in_key(id_) or id_


def _without_calls(message: ChatMessage) -> ChatMessage:
    role, text = message["role"], message["content"]
    is_report = role == "assistant" and text.startswith(_STOP_REPORTS)
    return {"id": message["id"], "role": role, "content": STOP_REPORT if is_report else text}


def _numbered(messages: Iterable[ChatMessage]) -> list[ChatMessage]:
    found: dict[str, ChatMessage] = {}
    for position, each in enumerate(messages):
        id_ = f"{OWN_ID}result-{each['toolCallId']}" if each["role"] == "tool" else each["id"]
        id_ = id_ if id_ and id_ not in found else f"{OWN_ID}{position}"
        found[id_] = {**each, "id": id_}
    return list(found.values())


def _with_roles(messages: list[ChatMessage], digests: Mapping[str, str]) -> list[ChatMessage]:
    """A bare text is the user's if a browser has sent it, and the assistant's if it follows one."""
    found, sent, is_answer = [], set(digests.values()), False
    for each in messages:
        is_sent = not each["role"] and text_digest(each["content"]) in sent
        role = each["role"]
        if is_sent:
            role = "user"
        elif is_answer and not role:
            role = "assistant"
        if role:
            found.append({**each, "role": role})
        is_answer = is_sent
    return found


def _messages_in(message: Any) -> Iterator[ChatMessage]:
    """For the formats of OpenAI, Anthropic, LangChain and Pydantic AI, as tagged JSON."""
    match message:
        case str():
            yield {"id": None, "role": "", "content": message}
        case [str(role), content] | {"$tuple": [str(role), content]}:
            message = {"role": role, "content": content}
    kind, id_ = type_of(message), str(field_of(message, "id") or "")
    for block in sdk.blocks_in(message, sdk.RESULTS):
        result = field_of(block, "content", "output")
        text = _text(result) if any(type_of(e) in _TEXTS for e in listed(result)) else result
        yield {"id": "", "role": "tool", "content": _as_text(text), "toolCallId": call_id(block)}
    shown = {"id": id_, "role": _ROLES.get(kind), "content": _text(sdk.blocks_in(message))}
    if (calls := sdk.calls_in(message)) and (shown["role"] == "assistant" or kind in sdk.CALLS):
        yield shown | {"role": "assistant", "toolCalls": list(map(_tool_call, calls))}
    elif shown["role"] and shown["content"]:
        yield shown


def _tool_call(block: Any) -> dict[str, Any]:
    name, arguments = sdk.name_and_arguments(block)
    function = {"name": name, "arguments": _as_text(arguments)}
    return {"id": call_id(block), "type": "function", "function": function}


def _text(content: Any) -> str:
    blocks = listed(content)
    texts = (_text(field_of(e, "text", "content")) if type_of(e) in _TEXTS else e for e in blocks)
    return "".join(each for each in texts if isinstance(each, str))


def _as_text(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
