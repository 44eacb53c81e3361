"""Messages as a chat. Pure.

Knows the shapes of OpenAI's Chat Completions and Responses, Anthropic, Pydantic AI and LangChain,
as plain data or as stored objects. Anything else is shown as data.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import groupby
from typing import Any

from headwater.state.runtime.chat_messages import call_id, field_of, listed, name_and_arguments
from headwater.state.values.previews import CUT, clipped, opened, preview

_TEXT = 8000
_MESSAGE = 30_000
_PARSED = 200_000
_NAME = 100
_PARTS = 50
_NO_ROLE = "message"
_ROLES = {
    **dict.fromkeys(("human", "request"), "user"),
    **dict.fromkeys(("ai", "model", "response"), "assistant"),
    **dict.fromkeys(("system", "developer"), "system"),
    **dict.fromkeys(("tool", "function"), "tool"),
}
_CALLS = ("tool_use", "_call", "tool-call", "function", "custom")
_RESULTS = ("tool_result", "_call_output", "tool-return", "retry-prompt")
_MEDIA = ("image", "audio", "video", "file", "document", "binary")


@dataclass(slots=True)
class ChatPart:
    """A "text", "system", "thinking", "call", "result", "attachment" or "data" in the message at
    ``index``. A call has its ``result`` if that is among the messages.
    """

    kind: str
    text: str
    name: str = ""
    call_id: str = ""
    failed: bool = False
    index: int = 0
    result: ChatPart | None = None


@dataclass(frozen=True, slots=True)
class ChatTurn:
    """Consecutive parts by one speaker."""

    role: str
    name: str
    parts: list[ChatPart]


def chat_of(messages: Sequence[Any], first: int = 0) -> list[ChatTurn]:
    """The turns of some messages, of which the first has the index ``first``."""
    spoken: list[tuple[tuple[str, str], ChatPart]] = []
    calls: dict[str, ChatPart] = {}
    for index, stored in enumerate(messages, first):
        message = _as_message(opened(stored))
        role = _role_of(message)
        for part in _bounded(_message_parts(message, role)) or [ChatPart("data", preview(stored))]:
            part.index = index
            if part.kind == "result" and part.call_id in calls:
                calls.pop(part.call_id).result = part
                continue
            if part.kind == "call" and part.call_id:
                if part.call_id in calls and calls[part.call_id].index == index:
                    continue  # LangChain has it in the content, too
                calls[part.call_id] = part
            speaker = {"result": "tool", "system": "system"}.get(part.kind, role)
            named = "role" in message and speaker != "tool"
            spoken.append(((speaker, _word(message, "name") if named else ""), part))
    grouped = groupby(spoken, key=_turn_key)
    return [ChatTurn(role, name, [part for _, part in parts]) for (role, name, _), parts in grouped]


def _turn_key(spoken: tuple[tuple[str, str], ChatPart]) -> tuple[str, str, int]:
    """A message without a speaker is a turn of its own."""
    (role, name), part = spoken
    return role, name, part.index if role == _NO_ROLE else 0


def _as_message(value: Any) -> dict[Any, Any]:
    match value:
        case {"choices": [choice]} if type(fields := opened(choice)) is dict:
            return _as_message(opened(fields.get("message")))
        case {"object": "response", "output": output}:
            return {"role": "assistant", "content": output}
        case dict():
            return value
        case [str(role), str(content)]:
            return {"role": role, "content": content}
    return {"content": value} if type(value) is str else {}


def _role_of(message: dict[Any, Any]) -> str:
    if role := _word(message, "role").lower():
        return _ROLES.get(role, role)
    kind = _word(message, "kind", "type")
    by_model = kind == "reasoning" or kind.endswith(_CALLS)
    return "assistant" if by_model else _ROLES.get(kind, _NO_ROLE)


def _bounded(parts: Iterator[ChatPart]) -> list[ChatPart]:
    found: list[ChatPart] = []
    for part in parts:
        if len(found) == _PARTS or sum(len(each.text) for each in found) > _MESSAGE:
            return [*found, ChatPart("text", CUT)]
        found.append(part)
    return found


def _message_parts(message: dict[Any, Any], role: str) -> Iterator[ChatPart]:
    kind = _word(message, "type")
    if kind == "reasoning" or kind.endswith(_CALLS + _RESULTS):
        yield from _parts(message)
    elif role == "tool" and "content" in message:
        yield _result(message)
    else:
        if thought := field_of(message, "reasoning_content", "reasoning"):
            yield ChatPart("thinking", _text(thought))
        yield from _parts(field_of(message, "content", "parts", "refusal", "text") or None)
        for call in map(opened, listed(field_of(message, "tool_calls", "function_call") or None)):
            yield _call(call) if type(call) is dict else ChatPart("data", preview(call))


def _parts(content: Any) -> Iterator[ChatPart]:
    content = opened(content)
    if type(content) in (list, tuple):
        for each in content:
            yield from _parts(each)
    elif type(content) is dict:
        if _word(content, "part_kind", "type") in ("user-prompt", "message"):
            yield from _parts(content.get("content"))
        else:
            yield _block(content)
    elif content is not None and content != "":
        yield ChatPart("text" if type(content) is str else "data", _text(content))


def _block(block: dict[Any, Any]) -> ChatPart:
    kind = _word(block, "part_kind", "type", "kind")
    text = field_of(block, "text", "thinking", "summary", "content", "refusal", "reasoning")
    if kind.endswith(_RESULTS):
        return _result(block)
    if kind.endswith(_CALLS):
        return _call(block)
    if kind.endswith(("thinking", "reasoning")):
        return ChatPart("thinking", _text(text or "(not readable)"))
    if any(word in kind for word in _MEDIA):
        return ChatPart("attachment", _word(block, "filename", "title", "media_type"), kind)
    if text and type(text) is str and (kind or len(block) == 1):
        return ChatPart("system" if kind == "system-prompt" else "text", _text(text))
    return ChatPart("data", preview(block, _TEXT))


def _call(block: dict[Any, Any]) -> ChatPart:
    name, given = name_and_arguments(block)
    return ChatPart("call", _formatted(given), clipped(name, _NAME), clipped(call_id(block), _NAME))


def _result(block: dict[Any, Any]) -> ChatPart:
    outcome = {_word(block, name) for name in ("status", "outcome", "part_kind")}
    failed = bool(block.get("is_error") or outcome & {"error", "failed", "denied", "retry-prompt"})
    text = _formatted(opened(block.get("content", block.get("output", ""))))
    name = _word(block, "name", "tool_name")
    return ChatPart("result", text, name, clipped(call_id(block), _NAME), failed)


def _formatted(value: Any) -> str:
    """Arguments or a result, which are often JSON in a string."""
    if type(value) is str and value.startswith(("{", "[")) and len(value) < _PARSED:
        with suppress(ValueError, RecursionError):
            return preview(json.loads(value), _TEXT)
    return _text(value)


def _text(value: Any) -> str:
    if type(value) is list and 0 < len(value) <= _PARTS:
        blocks = list(map(opened, value))
        if all(type(each) is dict and _word(each, "type").endswith("text") for each in blocks):
            value = "\n".join(_text(opened(each.get("text"))) for each in blocks)
    return clipped(value, _TEXT) if type(value) is str else preview(value, _TEXT)


def _word(fields: dict[Any, Any], *names: str) -> str:
    value = field_of(found := field_of(fields, *names), "value") or found  # of an enum
    return clipped(value, _NAME) if type(value) is str else ""
