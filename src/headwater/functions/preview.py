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
from headwater.state.journal import APPENDED, JOURNAL, MESSAGE_IDS, NOTES, REPLACED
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
        self._journal, self._session, self._copies = replay.journal, replay.session, copies
        self._ids: dict[str, str] = {}
        self._shown: object = None
        self._is_due = False

    def note_received(self, message: Message | None) -> None:
        """For each result of ``ctx.receive``."""
        if message is not None and (id_ := id_in_key(message.key)):
            self._ids[id_], self._shown = text_digest(message.payload), None
            self.update()

    def update(self) -> None:
        """Before each call or wait. The next change gets the messages as they are by then."""
        if self._ids and not self._is_due and self._shape() != self._shown:
            self._is_due = True
            self._journal.edit(self._write)

    def _shape(self) -> object:
        return [id(each) for each in self._copies.messages]

    def _write(self, _: object, state: StateView) -> None:
        self._is_due, self._shown = False, self._shape()
        journal = state.tool_contexts[JOURNAL]
        ids = journal.setdefault(MESSAGE_IDS, {})
        ids.update({id_: digest for id_, digest in self._ids.items() if id_ not in ids})
        for trimmed in list(ids)[: -len(self._copies.messages) - len(self._ids)]:
            del ids[trimmed]
        old, new = self._journal.get(APPENDED) or [], self._appended()
        if new == old or not self._session._has_room(self._session._max_state_bytes // 2):
            return
        notes = journal.setdefault(NOTES, {})
        if old and new[: len(old)] == old:
            notes[APPENDED].extend(new[len(old) :])
        else:
            notes[APPENDED] = new
        drafts = state.data.get(STREAM, {}).items()
        notes[REPLACED] = [key for key, e in drafts if self._journal.finished_call(e["node"])]

    def _appended(self) -> list[bytes]:
        before, new = Counter(map(pack, self._session._document["messages"])), []
        for message in self._copies.messages:
            with suppress(HeadwaterError):  # the function may yet replace it
                before[packed := self._session._types.store(message)[1]] -= 1
                new += [packed] * (before[packed] < 0)
        return new if sum(map(len, new)) <= self._session._max_state_bytes // 8 else []
