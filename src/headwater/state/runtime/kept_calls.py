"""Calls over an agent's life: which survive a replacement of its state, and whose keys are kept.

A program keeps message ids in its state, and those of another life mean nothing here. So an agent
that gets such a state shows its own messages under higher ids, by the entry `SHIFT`. Inboxes, the
cursor and replies keep the stored ids, which all releases compute alike.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Any, NamedTuple

from headwater.state.model import Document
from headwater.state.runtime.entries import DEFERRED, RUNTIME, runtime_of
from headwater.state.runtime.inbox import InboxCursor
from headwater.state.runtime.replies import (
    DEFERRED_AS,
    DEFERRER,
    DISPLACED_AT,
    FORGOTTEN,
    REPLIES,
    RETENTION,
    SHIFT,
    UNDONE,
    StoredReply,
    reply_to,
)

Runtime = Mapping[str, Any]


def keep_calls(
    document: Document,
    given: Runtime,
    now_ms: int,
    *,
    is_foreign: bool = False,
    is_past: bool = False,
) -> None:
    """The rule for every replacement: a call is deferred if the new state had deferred it in this
    life, and it has no reply. ``document`` came with the entries ``given``, and has the agent's
    present ones now. Unless it ``is_past``, a program may have built it without any.
    """
    present = runtime_of(document)
    own, other = InboxCursor.of(present), InboxCursor.of(given)
    is_ahead = other.last > own.last or other.shift > own.shift
    changed: dict[str, Any] = {}
    if is_foreign or is_ahead or given.get(DEFERRER) not in (None, present.get(DEFERRER)):
        if highest := other.last + other.shift:
            changed[SHIFT] = max(highest, own.last + own.shift)
        given = {}
    elif not (given or is_past):
        given = _as_mentioned(document, present)
    deferred = {k: v for k, v in given.get(DEFERRED, {}).items() if not reply_to(present, int(k))}
    changed[DEFERRED] = deferred
    changed[DEFERRED_AS] = {k: v for k, v in given.get(DEFERRED_AS, {}).items() if k in deferred}
    changed[UNDONE] = _undone(given, present, now_ms)
    for name, value in changed.items():
        if value or name in present:
            document["tool_contexts"].setdefault(RUNTIME, {})[name] = value


def _as_mentioned(document: Document, present: Runtime) -> Runtime:
    """For a state without entries: the present ones, without the calls whose ids it lacks."""
    if not (deferred := present.get(DEFERRED)):
        return present
    contexts = {k: v for k, v in document["tool_contexts"].items() if k != RUNTIME}
    found = set(_id_texts({**document, "tool_contexts": contexts}))
    shown = present.get(DEFERRED_AS, {})
    return {
        **present,
        DEFERRED: {k: v for k, v in deferred.items() if str(shown.get(k, k)) in found},
    }


def _id_texts(value: Any) -> Iterator[str]:
    left = [value]
    while left:
        if isinstance(each := left.pop(), dict):
            left += [*each, *each.values()]
        elif isinstance(each, list | tuple):
            left += each
        elif isinstance(each, int | str):
            yield str(each)


def _undone(given: Runtime, present: Runtime, now_ms: int) -> dict[str, int]:
    """The entry `UNDONE`."""
    known = given.get(REPLIES, {}).keys() - given.get(UNDONE, ()) | given.get(DEFERRED, {}).keys()
    before = present.get(UNDONE, {})
    ended = dict.fromkeys(present.get(DEFERRED, ()), now_ms)
    ended |= {k: StoredReply(*v).at for k, v in present.get(REPLIES, {}).items() if k not in known}
    if ended.keys() - known - before.keys():  # it grows, so the oldest make room
        before = {k: at for k, at in before.items() if _lasts(at, now_ms)}
    return {k: at for k, at in (before | ended).items() if k not in known}


def released_calls(runtime: Runtime, now_ms: int) -> Collection[int]:
    """The undone calls whose time is over: the key of each stands for a new call."""
    return {int(k) for k, at in runtime.get(UNDONE, {}).items() if not _lasts(at, now_ms)}


class HeldKeys(NamedTuple):
    """The ``ids`` of the taken messages whose keys an inbox must keep. Replies up to the id
    ``displaced`` may have had to make room before their time was over.
    """

    ids: Collection[int] = ()
    displaced: int = 0

    @classmethod
    def of(cls, runtime: Runtime, now_ms: int) -> HeldKeys:
        """Those of an agent's present state. They do not expire, since a restore may follow."""
        ended = {k: StoredReply(*v).at for k, v in runtime.get(REPLIES, {}).items()}
        recent = (k for k, at in (runtime.get(UNDONE, {}) | ended).items() if _lasts(at, now_ms))
        forgotten = runtime.get(FORGOTTEN, {})
        is_displaced = DISPLACED_AT in forgotten and _lasts(forgotten[DISPLACED_AT], now_ms)
        ids = set(map(int, (*recent, *runtime.get(DEFERRED, ()))))
        return cls(ids, forgotten.get(REPLIES, 0) if is_displaced else 0)

    def includes(self, message_id: int, *, has_room: bool = True) -> bool:
        """Whether a key is held; that of a displaced reply only if the inbox ``has_room``."""
        return message_id in self.ids or (has_room and message_id <= self.displaced)


def _lasts(ended_ms: int, now_ms: int) -> bool:
    return now_ms <= ended_ms + RETENTION[REPLIES].keep_ms
