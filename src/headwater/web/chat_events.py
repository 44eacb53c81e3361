"""The AG-UI events that bring a client's messages up to date. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from typing import Any

from ag_ui import core as ag

from headwater.web.conversation import ChatMessage

_Events = Iterator[ag.BaseEvent]


class ClientMessages:
    """Mirrors one run's client. What events cannot express is sent as a snapshot."""

    def __init__(self, ids: Iterable[str]) -> None:
        self._has: dict[str, ChatMessage] = {each: {} for each in ids}
        self._open: set[str] = set()
        """The texts that have started, and not ended."""
        self._calls: set[str] = set()
        self._last_snapshot: list[ChatMessage] | None = None

    def begin(
        self, messages: list[ChatMessage], drafts: Collection[str], *, will_change: bool
    ) -> _Events:
        """Replace the client's history, which may end with a part of a draft. If the client has
        all messages and they ``will_change``, the snapshot at the end is enough.
        """
        finished = [each for each in messages if each["id"] not in drafts]
        if will_change and list(self._has) == [each["id"] for each in finished]:
            self._replace(finished)
        else:
            yield from self.snapshot(finished)

    def update(self, messages: list[ChatMessage], drafts: Collection[str]) -> _Events:
        """A draft is withdrawn if its call begins again, or its text is not kept."""
        new = {each["id"]: each for each in messages}
        withdrawn = {id_ for id_ in self._open if not _continues(self._has[id_], new.get(id_))}
        yield from self._end_texts(withdrawn)
        if stale := [id_ for id_ in drafts if id_ in self._has and id_ not in self._open]:
            yield from self.snapshot([e for e in self._has.values() if e["id"] not in stale])
        is_renamed = bool(withdrawn or self._has.keys() - new.keys())
        for id_, message in new.items():
            if (old := self._has.get(id_)) is message:
                continue
            is_new = id_ in self._open or (old is None and not is_renamed)
            if id_ in drafts or (is_new and message["role"] == "assistant"):
                yield from self._text(id_, message["content"])
            if id_ not in drafts:
                yield from self._end_texts({id_})
                yield from self._tools(message, is_new)
        if list(self._has.values()) != messages:
            yield from self.snapshot(messages)
        self._has = new

    def finish(self) -> _Events:
        """No text may be open when a run ends."""
        yield from self._end_texts(self._open)
        if (messages := list(self._has.values())) != self._last_snapshot:
            yield from self.snapshot(messages)

    def snapshot(self, messages: list[Any]) -> _Events:
        """A client leaves the messages that it knows in their places, and appends the others. So
        a first snapshot removes any that have to move.
        """
        new = dict.fromkeys(each["id"] for each in messages)
        pairs = zip((id_ for id_ in self._has if id_ in new), new, strict=False)
        if (moved := next((n for n, (a, b) in enumerate(pairs) if a != b), None)) is not None:
            yield ag.MessagesSnapshotEvent(messages=messages[:moved])
        self._replace(messages)
        self._last_snapshot = messages
        yield ag.MessagesSnapshotEvent(messages=messages)

    def _replace(self, messages: list[ChatMessage]) -> None:
        self._has = {each["id"]: each for each in messages}
        self._calls = {call["id"] for each in messages for call in each.get("toolCalls", ())}

    def _text(self, id_: str, text: str) -> _Events:
        sent = len(self._has[id_]["content"]) if id_ in self._open else 0
        if text and id_ not in self._open:
            self._open.add(id_)
            yield ag.TextMessageStartEvent(message_id=id_, role="assistant")
        if text[sent:]:
            yield ag.TextMessageContentEvent(message_id=id_, delta=text[sent:])
        self._has[id_] = {"id": id_, "role": "assistant", "content": text}

    def _end_texts(self, ids: set[str]) -> _Events:
        for id_ in sorted(ids & self._open):
            self._open.remove(id_)
            yield ag.TextMessageEndEvent(message_id=id_)

    def _tools(self, message: ChatMessage, is_new: bool) -> _Events:
        """A provider may number its calls anew in each turn, and a trimmed history renumbers its
        messages. So a call is new if its own id is, or that of its message.
        """
        id_, old = message["id"], self._has.get(message["id"])
        for call in message.get("toolCalls", ()):
            if is_new or call["id"] not in self._calls:
                name, arguments = call["function"]["name"], call["function"]["arguments"]
                self._calls.add(call["id"])
                self._has[id_] = (old or {"id": id_}) | {"toolCalls": message["toolCalls"]}
                yield ag.ToolCallStartEvent(
                    tool_call_id=call["id"], tool_call_name=name, parent_message_id=id_
                )
                yield ag.ToolCallArgsEvent(tool_call_id=call["id"], delta=arguments)
                yield ag.ToolCallEndEvent(tool_call_id=call["id"])
        if message["role"] == "tool" and old is None:
            self._has[id_], call_id = message, message["toolCallId"]
            yield ag.ToolCallResultEvent(
                message_id=id_, tool_call_id=call_id, content=message["content"]
            )


def _continues(old: ChatMessage, new: ChatMessage | None) -> bool:
    return bool(new and new["role"] == old["role"] and new["content"].startswith(old["content"]))
