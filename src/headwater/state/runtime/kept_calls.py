"""The calls to an agent that survive a replacement of its state, and the keys that stay reserved.

A program keeps message ids in its state. If that state comes from another agent or another life,
its ids must not match any message of this one. So the agent shows its own messages under higher
ids from then on, by adding the entry `SHIFT`. Inboxes, the cursor and replies keep the stored ids,
which all releases compute alike. A *life* is the versions of an agent's id between two deletions.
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
    """Adjust the entries about calls after any replacement of the state.

    A call stays deferred if the new state had deferred it in this life, and it has no reply.

    ``document`` already has the agent's present runtime entries, and ``given`` are the entries that
    it came with. ``is_foreign`` says that it is another agent's state. ``is_past`` says that it is
    an earlier version; otherwise a program may have built it without any entries.
    """
    present = runtime_of(document)
    own, other = InboxCursor.of(present), InboxCursor.of(given)
    # Within one life, neither the cursor nor the shift ever decreases.
    is_ahead = other.last > own.last or other.shift > own.shift
    has_other_deferrer = given.get(DEFERRER) not in (None, present.get(DEFERRER))
    changed: dict[str, Any] = {}
    if is_foreign or is_ahead or has_other_deferrer:
        # The new shift puts every later id above all that either state has shown to a program.
        if highest := other.last + other.shift:
            changed[SHIFT] = max(highest, own.last + own.shift)
        given = {}  # the calls of another life cannot be answered in this one
    elif not given and not is_past:
        given = _with_mentioned_calls(document, present)

    deferred = {
        id_: has_key
        for id_, has_key in given.get(DEFERRED, {}).items()
        if not reply_to(present, int(id_))
    }
    shown_ids = given.get(DEFERRED_AS, {})
    changed[DEFERRED] = deferred
    changed[DEFERRED_AS] = {id_: shown for id_, shown in shown_ids.items() if id_ in deferred}
    changed[UNDONE] = _undone_calls(given, present, now_ms)
    for name, value in changed.items():
        if value or name in present:
            document["tool_contexts"].setdefault(RUNTIME, {})[name] = value


def _with_mentioned_calls(document: Document, present: Runtime) -> Runtime:
    """The entries to assume for a state that came without any: the ``present`` ones, with only the
    deferred calls whose ids occur somewhere in that state.
    """
    deferred = present.get(DEFERRED)
    if not deferred:
        return present
    contexts = {name: value for name, value in document["tool_contexts"].items() if name != RUNTIME}
    mentioned = set(_possible_ids({**document, "tool_contexts": contexts}))
    shown_ids = present.get(DEFERRED_AS, {})
    still_deferred = {
        id_: has_key
        for id_, has_key in deferred.items()
        if str(shown_ids.get(id_, id_)) in mentioned
    }
    return {**present, DEFERRED: still_deferred}


def _possible_ids(root: Any) -> Iterator[str]:
    """Every integer and string in a value, including the keys of maps, as text."""
    stack = [root]
    while stack:
        value = stack.pop()
        if isinstance(value, dict):
            stack.extend(value.keys())
            stack.extend(value.values())
        elif isinstance(value, list | tuple):
            stack.extend(value)
        elif isinstance(value, int | str):
            yield str(value)


def _undone_calls(given: Runtime, present: Runtime, now_ms: int) -> dict[str, int]:
    """The entry `UNDONE`: by id, the end time of each call that the new state does not know."""
    answered = given.get(REPLIES, {}).keys() - given.get(UNDONE, ())
    known = answered | given.get(DEFERRED, {}).keys()

    ended_at = dict.fromkeys(present.get(DEFERRED, ()), now_ms)  # an open call ends now
    for id_, reply in present.get(REPLIES, {}).items():
        if id_ not in known:
            ended_at[id_] = StoredReply(*reply).at

    earlier = present.get(UNDONE, {})
    is_growing = bool(ended_at.keys() - known - earlier.keys())
    if is_growing:  # the calls that are past their retention make room
        earlier = {id_: at for id_, at in earlier.items() if _is_retained(at, now_ms)}
    return {id_: at for id_, at in (earlier | ended_at).items() if id_ not in known}


def released_calls(runtime: Runtime, now_ms: int) -> Collection[int]:
    """The ids of the undone calls that are past their retention. Their keys begin new calls."""
    undone = runtime.get(UNDONE, {})
    return {int(id_) for id_, at in undone.items() if not _is_retained(at, now_ms)}


class HeldKeys(NamedTuple):
    """The taken messages whose keys an inbox must keep."""

    ids: Collection[int] = ()
    """The ids of the deferred calls, and of the calls that were answered or undone recently."""
    displaced: int = 0
    """Replies up to this id may have been removed early, to make room for newer ones."""

    @classmethod
    def of(cls, runtime: Runtime, now_ms: int) -> HeldKeys:
        """The keys that the present state holds at ``now_ms``. The inbox keeps them beyond its own
        limits on keys, since a restore may follow.
        """
        replies = runtime.get(REPLIES, {})
        replied_at = {id_: StoredReply(*reply).at for id_, reply in replies.items()}
        ended_at = runtime.get(UNDONE, {}) | replied_at
        recent = (id_ for id_, at in ended_at.items() if _is_retained(at, now_ms))
        ids = {int(id_) for id_ in (*recent, *runtime.get(DEFERRED, ()))}

        forgotten = runtime.get(FORGOTTEN, {})
        is_displaced = DISPLACED_AT in forgotten and _is_retained(forgotten[DISPLACED_AT], now_ms)
        return cls(ids, forgotten.get(REPLIES, 0) if is_displaced else 0)

    def includes(self, message_id: int, *, has_room: bool = True) -> bool:
        """Whether a message's key is held. The key of a displaced reply is held only while the
        inbox ``has_room``.
        """
        return message_id in self.ids or (has_room and message_id <= self.displaced)


def _is_retained(ended_ms: int, now_ms: int) -> bool:
    return now_ms <= ended_ms + RETENTION[REPLIES].keep_ms
