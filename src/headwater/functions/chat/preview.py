"""What a browser needs of a turn before ``ctx.messages`` is stored. No replay reads it."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from hashlib import sha256

from headwater.errors import HeadwaterError
from headwater.functions.copies import TurnCopies
from headwater.functions.journal import STREAM
from headwater.functions.replay import Replay
from headwater.state.draft import StateView
from headwater.state.inbox import Message
from headwater.state.journal import APPENDED, COVERED, JOURNAL, MESSAGE_IDS, NOTES, REPLACED
from headwater.state.values import pack

CHAT_KEY = "ag-ui:"
"""Begins the key of a browser's message, before its caller's digest, a colon, and its own id."""


def id_in_key(key: str | None) -> str:
    """The id that a browser has given its message; empty for any other message."""
    return key.split(":", 2)[-1] if key and key.startswith(CHAT_KEY) else ""


def text_digest(text: object) -> str:
    """Identifies a user's message among ``ctx.messages``, where providers allow no id."""
    return sha256(ascii(text).encode()).hexdigest()[:12]


class TurnPreview:
    """For one run. It stores nothing unless the turn has received a message from a browser."""

    def __init__(self, replay: Replay, copies: TurnCopies) -> None:
        self._journal, self._control, self._copies = replay.journal, replay.control, copies
        self._ids: dict[str, str] = {}
        self._old: list[object] = []
        """The copies of the stored messages, which the function may edit."""
        self._end: tuple[int, object] = 0, None
        self._received = self._covered = 0
        """The id of the last received message, and of the last one before a message was added."""
        self._is_due = False

    def note_received(self, message: Message | None) -> None:
        """For each result of ``ctx.receive``."""
        if message is None:
            return
        if id_ := id_in_key(message.key):
            if not self._ids:
                self._old = list(self._copies.messages)[: len(self._control.document["messages"])]
            self._ids[id_] = text_digest(message.payload)
            self.update(is_wait=True)
        self._received = message.id

    def update(self, *, is_wait: bool) -> None:
        """Before each call or wait. The messages are read when the next change is written."""
        if not self._ids:
            return
        end = len(messages := self._copies.messages), next(reversed(messages), None)
        if has_grown := end[0] != self._end[0] or end[1] is not self._end[1]:
            self._end, self._covered = end, self._received
        if (has_grown or is_wait) and not self._is_due:
            self._is_due = True
            self._journal.edit(self._write)

    def _write(self, _: object, state: StateView) -> None:
        self._is_due = False
        journal = state.tool_contexts[JOURNAL]
        ids = journal.setdefault(MESSAGE_IDS, {})
        ids.update({id_: digest for id_, digest in self._ids.items() if id_ not in ids})
        for trimmed in list(ids)[: -len(self._copies.messages) - len(self._ids)]:
            del ids[trimmed]
        stored = self._journal.stored.get(NOTES, {})
        old, new = stored.get(APPENDED, []), self._appended()
        is_same = new == old and (not new or stored.get(COVERED) == [self._covered])
        if is_same or not self._control.has_room(self._control.max_state_bytes // 2):
            return
        notes = journal.setdefault(NOTES, {})
        if old and new[: len(old)] == old:
            notes[APPENDED].extend(new[len(old) :])
        else:
            notes[APPENDED] = new
        notes[COVERED] = [self._covered]
        drafts = state.data.get(STREAM, {}).items()
        notes[REPLACED] = [key for key, e in drafts if self._journal.finished_call(e["node"])]

    def _appended(self) -> list[bytes]:
        """The function may have replaced old messages by equal ones."""
        kept, present = Counter(map(id, self._old)), set(map(id, self._copies.messages))
        pairs = zip(self._old, self._control.document["messages"], strict=False)
        before, new = Counter(pack(e) for own, e in pairs if id(own) not in present), []
        for message in self._copies.messages:
            kept[id(message)] -= 1
            if kept[id(message)] >= 0:
                continue
            with suppress(HeadwaterError):  # the function may yet replace it
                before[packed := self._control.types.store(message)[1]] -= 1
                if before[packed] < 0:
                    new.append(packed)
        return new if sum(map(len, new)) <= self._control.max_state_bytes // 8 else []
