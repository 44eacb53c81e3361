"""What people see of a turn before ``ctx.messages`` is stored. No replay reads it."""

from __future__ import annotations

from collections import Counter
from hashlib import sha256
from itertools import zip_longest
from typing import Any

from headwater.errors import HeadwaterError
from headwater.functions.copies import TurnCopies
from headwater.functions.journal import STREAM
from headwater.functions.replay import Replay
from headwater.state.drafts.draft import StateView
from headwater.state.runtime.inbox import Message
from headwater.state.runtime.journal import APPENDED, COVERED, JOURNAL, MESSAGE_IDS, NOTES, REPLACED
from headwater.state.values.codec import pack

CHAT_KEY = "ag-ui:"
"""Begins the key of a browser's message, before its caller's digest, a colon, and its own id."""
_LEFT_OUT = pack(None)
_COMPARED = 20
"""If so many messages in a row are unchanged, the preview assumes the same of the older ones. So it
misses a later edit of these, and a wait in a long turn encodes little more than what is new."""


def id_in_key(key: str | None) -> str:
    """The id that a browser has given its message; empty for any other message."""
    return key.split(":", 2)[-1] if key and key.startswith(CHAT_KEY) else ""


def text_digest(text: object) -> str:
    """Identifies a user's message among ``ctx.messages``, where providers allow no id."""
    return sha256(ascii(text).encode()).hexdigest()[:12]


class TurnPreview:
    """For one run. It stores the turn's new messages with each wait that is not over, and also with
    the calls once the turn has received a message from a browser.
    """

    def __init__(self, replay: Replay, copies: TurnCopies) -> None:
        self._journal, self._control, self._copies = replay.journal, replay.control, copies
        self._ids: dict[str, str] = {}
        self._end: tuple[int, object] = 0, None
        self._received = self._covered = 0
        """The id of the last received message, and of the last one before a message was added."""
        self._latest_calls: set[str] = set()
        """The calls since a message was added. No message replaces their drafts yet."""
        self._is_due = False

    def note_received(self, message: Message | None) -> None:
        """For each result of ``ctx.receive``."""
        if message is None:
            return
        if id_ := id_in_key(message.key):
            self._ids[id_] = text_digest(message.payload)
            self.update(is_wait=True)
        self._received = message.id

    def note_call(self, name: str) -> None:
        """For each planned call."""
        self.update(is_wait=False)
        self._latest_calls.add(name)

    def update(self, *, is_wait: bool) -> None:
        """Before each call or wait. It takes constant time, since each rerun repeats it."""
        end = len(messages := self._copies.used_messages), next(reversed(messages), None)
        if has_grown := end[0] != self._end[0] or end[1] is not self._end[1]:
            self._end, self._covered, self._latest_calls = end, self._received, set()
        if self._ids and (has_grown or is_wait):
            self.store()

    def store(self) -> None:
        """Add the preview to the next change. The messages are read when that is written."""
        if not self._is_due:
            self._is_due = True
            self._journal.edit(self._write)

    def _write(self, _: object, state: StateView) -> None:
        self._is_due = False
        if self._ids:
            self._write_ids(state.tool_contexts[JOURNAL].setdefault(MESSAGE_IDS, {}))
        if self._copies.has_messages:
            self._write_messages(state)

    def _write_ids(self, ids: Any) -> None:
        ids.update({id_: digest for id_, digest in self._ids.items() if id_ not in ids})
        for trimmed in list(ids)[: -len(self._copies.messages) - len(self._ids)]:
            del ids[trimmed]

    def _write_messages(self, state: StateView) -> None:
        stored = self._journal.stored.get(NOTES, {})
        old = list(stored.get(APPENDED, ()))
        new = self._within_limit(self._packed_after(old, self._added()))
        if new == old and (not new or stored.get(COVERED) == [self._covered]):
            return
        notes = state.tool_contexts[JOURNAL].setdefault(NOTES, {})
        if old and len(old) <= len(new):
            for place, packed in enumerate(old):
                if new[place] != packed:
                    notes[APPENDED][place] = new[place]
            notes[APPENDED].extend(new[len(old) :])
        else:
            notes[APPENDED] = new
        notes[COVERED] = [self._covered]
        notes[REPLACED] = [
            key
            for key, draft in state.data.get(STREAM, {}).items()
            if draft["node"] not in self._latest_calls
            if self._journal.finished_call(draft["node"])
        ]

    def _added(self) -> list[object]:
        """The messages that the state lacks. The function may have edited the old ones, or replaced
        them by equal ones, which then come first.
        """
        kept, added = Counter(map(id, self._copies.old_messages)), []
        for message in self._copies.messages:
            kept[id(message)] -= 1
            if kept[id(message)] < 0:
                added.append(message)
        pairs = zip_longest(self._copies.old_messages, self._control.document["messages"])
        gone = Counter(pack(stored) for own, stored in pairs if own is None or kept[id(own)] > 0)
        if not gone:
            return added
        count, first = gone.total() + _COMPARED, []
        for message in added[:count]:
            gone[packed := self._packed(message)] -= 1
            if gone[packed] < 0:
                first.append(message)
        return first + added[count:]

    def _packed_after(self, old: list[bytes], added: list[object]) -> list[bytes]:
        """Encodes from the newest message back, until `_COMPARED` in a row are as in ``old``. It
        compares only their sizes, since a rerun may give a message a new timestamp or UUID.
        """
        new, unchanged = [], 0
        for place in reversed(range(len(added))):
            new.append(packed := self._packed(added[place]))
            is_same = place < len(old) and len(old[place]) in (len(packed), len(_LEFT_OUT))
            unchanged = unchanged + 1 if is_same else 0
            if unchanged == _COMPARED:
                break
        return old[: len(added) - len(new)] + new[::-1]

    def _packed(self, message: object) -> bytes:
        try:
            return self._control.types.store(message)[1]
        except HeadwaterError:  # the function may yet replace it
            return _LEFT_OUT

    def _within_limit(self, packed: list[bytes]) -> list[bytes]:
        """Keeps the newest that fit an eighth of the limit, and none in a half-full state."""
        limit_bytes = self._control.max_state_bytes
        room_bytes = limit_bytes // 8 if self._control.has_room(limit_bytes // 2) else 0
        kept = []
        for each in reversed(packed):
            kept.append(each if len(each) <= room_bytes else _LEFT_OUT)
            room_bytes -= len(kept[-1])
        return kept[::-1]
