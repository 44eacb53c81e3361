"""A thread's messages as plain data, for people. No class is imported or instantiated."""

from __future__ import annotations

from typing import Any

from msgspec import DecodeError, msgpack

from headwater import AgentState, HeadwaterError, PointNotFound
from headwater.ext.graph_threads.history import PageSummary, ThreadHistory, blocks_of
from headwater.ext.graph_threads.segment import BlockCodec, HistorySegment, Serialized
from headwater.state.runtime.belongings import LAYOUT_KEY

_CHANNEL = "messages"
_LAST_OBJECT_CODE = 5  # LangGraph's extension types up to it are module, class and content
_ROLES = {"human": "user", "ai": "assistant", "AIMessageChunk": "assistant"}


def thread_messages(state: AgentState) -> list[dict[str, Any]] | None:
    """The channel ``messages`` at a thread's latest checkpoint; None for any other agent.

    Each has ``role`` and ``content``, and perhaps ``name``, ``tool_calls`` and ``tool_call_id``.
    If they cannot be read, as in an encrypted thread, one with the role ``headwater`` says why.
    """
    if not (state.agent_id.startswith("langgraph/") and LAYOUT_KEY in state.data):
        return None
    try:
        head = HistorySegment(BlockCodec(), blocks_of(state.data))
        pages = msgpack.decode(state.data["pages"], type=list[PageSummary])
        return [_shown(message) for message in _latest(ThreadHistory(head, pages, _no_page, 0))]
    except (HeadwaterError, DecodeError, LookupError, TypeError, ValueError, RecursionError) as why:
        return [{"role": "headwater", "content": f"messages are not shown: {why}"}]


def _no_page(agent_id: str) -> HistorySegment:
    raise PointNotFound("they are too large for one state; use graph.get_state()")


def _latest(history: ThreadHistory) -> list[dict[str, Any]]:
    if (found := history.find("", history.latest(""))) is None:
        return []
    segment, entry = found
    if _CHANNEL in entry.info.pointers:
        id_, count = entry.info.pointers[_CHANNEL]
        return _as_messages([_plain(value) for _, value in segment.transcripts["", id_][:count]])
    if _CHANNEL in entry.values:
        return _as_messages(_plain(segment.value(entry.values[_CHANNEL])))
    seed, writes = history.past(entry.info.key, [_CHANNEL])[_CHANNEL]
    return _merged([_plain(value) for value in (seed, *(v for _, v in writes)) if value])


def _merged(updates: list[Any]) -> list[dict[str, Any]]:
    """A delta channel's messages, assuming that its reducer works like ``add_messages``."""
    merged: dict[object, dict[str, Any]] = {}
    for update in updates:
        if isinstance(update, dict) and "__overwrite__" in update:
            merged, update = {}, update["__overwrite__"]
        for message in _as_messages(update):
            if message.get("type") != "remove":
                merged[message.get("id") or object()] = message
            elif message["id"] == "__remove_all__":
                merged.clear()
            else:
                merged.pop(message["id"], None)
    return list(merged.values())


def _plain(value: Serialized) -> Any:
    if value[0] not in ("msgpack", "null"):
        raise ValueError(f"they are serialized as {value[0]!r}")
    return msgpack.decode(value[1], ext_hook=_content) if value[1] else []


def _content(code: int, data: memoryview) -> Any:
    inner = msgpack.decode(data, ext_hook=_content)
    if code > _LAST_OBJECT_CODE:
        return inner
    return {"__overwrite__": inner[2]["value"]} if inner[1] == "Overwrite" else inner[2]


def _as_messages(value: Any) -> list[dict[str, Any]]:
    return [_as_message(each) for each in (value if isinstance(value, list) else [value])]


def _as_message(value: Any) -> dict[str, Any]:
    match value:
        case {"content": _}:
            return dict(value)
        case [str(role), content]:
            return {"role": role, "content": content}
    return {"content": value}


def _shown(message: dict[str, Any]) -> dict[str, Any]:
    role = str(message.get("role") or message.get("type") or "user")
    more = {key: message[key] for key in ("name", "tool_calls", "tool_call_id") if message.get(key)}
    return {"role": _ROLES.get(role, role), "content": message["content"], **more}
