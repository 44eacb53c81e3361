"""Replies to messages, as an agent's runtime entries hold them.

============= ========================================================================
replies       by the id of a message with a key, its `StoredReply`, oldest first
brief_replies the same for calls without a key, which cannot be repeated
deferred      by the id of a taken message that is answered later, whether it has a key
forgotten     for each of the first two, the highest id whose reply was removed; and
              ``at``, the time of the last reply to a key that was removed early
id_shift      what is added to a stored id for programs; see `headwater.state.runtime.kept_calls`
deferred_as   by the id of a deferred message, the one that the program got, if it differs
deferrer      names this life, from its first deferral on
undone        by id, when a call ended that the state has not known since its replacement
============= ========================================================================

A reply adds one entry and removes the oldest, so its change does not grow with earlier calls.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from headwater.errors import ChangeRejected
from headwater.state.patch import SET, Op
from headwater.state.runtime.child_reports import put_entry
from headwater.state.runtime.entries import DEFERRED, RUNTIME, RuntimeDraft, runtime_of

CALLER = "headwater.call"
"""The sender of a message whose caller waits for a reply."""
CLOSED_QUESTION = "the question was answered before"
"""Is part of the refusal of an answer that came too late."""
REPLIES, BRIEF_REPLIES, FORGOTTEN = "replies", "brief_replies", "forgotten"
SHIFT, DEFERRED_AS, DEFERRER, UNDONE = "id_shift", "deferred_as", "deferrer", "undone"
DISPLACED_AT = "at"
MAX_DEFERRED = 10_000


class RefusedReply(ABC):
    """The base of `Failed`. As a reply, it makes the call raise."""

    __slots__ = ()

    @abstractmethod
    def _entry(self) -> dict[str, Any]:
        """Has the reason as ``error``."""


class ReplyTerms(NamedTuple):
    """The time of a reply, the limit of its size, and the limit of its state's size."""

    now_ms: int
    max_bytes: int
    max_state_bytes: int


class ReplyRetention(NamedTuple):
    """Replies are kept for ``keep_ms``, within a number and a ``share`` of the state's limit."""

    keep_ms: int
    most: int
    share: float


RETENTION = {
    REPLIES: ReplyRetention(24 * 3_600_000, 10_000, 1 / 4),  # as long as an inbox keeps keys
    BRIEF_REPLIES: ReplyRetention(600_000, 100, 1 / 64),  # callers read these from the changes
}
_OVERHEAD_BYTES = 40


class StoredReply(NamedTuple):
    """A packed ``value``, which is a reason if it ``is_refusal``. ``at`` is in ms since 1970.
    ``position_bytes`` is the size of all earlier replies, so that no change has to add them up.
    """

    value: bytes
    is_refusal: bool
    at: int
    position_bytes: int = 0

    @property
    def end_bytes(self) -> int:
        """The position of the next reply."""
        return self.position_bytes + len(self.value) + _OVERHEAD_BYTES


def store_reply(
    draft: RuntimeDraft, message_id: int, reply: StoredReply, max_state_bytes: int, *, has_key: bool
) -> None:
    """Add a reply, and remove the ones that are past their retention."""
    name = REPLIES if has_key else BRIEF_REPLIES
    if earlier := runtime_of(draft.document).get(name):
        last = StoredReply(*next(reversed(earlier.values())))
        reply = reply._replace(position_bytes=last.end_bytes)
    put_entry(draft, name, str(message_id), list(reply))
    entries, runtime = draft.tool_contexts[RUNTIME], runtime_of(draft.document)
    for each in (DEFERRED, DEFERRED_AS):
        if str(message_id) in runtime.get(each, ()):
            del entries[each][str(message_id)]
    kept, (keep_ms, most, share) = runtime[name], RETENTION[name]
    forgotten = displaced_at = 0
    while len(kept) > 1:
        oldest = StoredReply(*kept[oldest_id := next(iter(kept))])
        has_room = reply.end_bytes - oldest.position_bytes <= max_state_bytes * share
        if has_room and len(kept) <= most and oldest.at >= reply.at - keep_ms:
            break
        del entries[name][oldest_id]
        forgotten, displaced_at = max(forgotten, int(oldest_id)), oldest.at
    if has_key and displaced_at and displaced_at >= reply.at - keep_ms:
        put_entry(draft, FORGOTTEN, DISPLACED_AT, displaced_at)
    if forgotten > runtime.get(FORGOTTEN, {}).get(name, 0):
        put_entry(draft, FORGOTTEN, name, forgotten)


def defer_reply(draft: RuntimeDraft, message_id: int, *, has_key: bool) -> None:
    """Note that a later change replies."""
    if len(runtime_of(draft.document).get(DEFERRED, ())) >= MAX_DEFERRED:
        raise ChangeRejected(f"{MAX_DEFERRED:,} replies are deferred already; reply to some first")
    put_entry(draft, DEFERRED, str(message_id), has_key)
    if shift := runtime_of(draft.document).get(SHIFT):
        put_entry(draft, DEFERRED_AS, str(message_id), message_id + shift)


def deferred_message(runtime: Mapping[str, Any], shown_id: int) -> int | None:
    """The stored id of the deferred message that the program knows by this one."""
    shift, shown = runtime.get(SHIFT, 0), runtime.get(DEFERRED_AS, {})
    for each in (str(shown_id - shift), str(shown_id), *(shown if shown_id <= shift else ())):
        if each in runtime.get(DEFERRED, ()) and shown.get(each, int(each)) == shown_id:
            return int(each)
    return None


def reply_to(runtime: Mapping[str, Any], message_id: int) -> StoredReply | None:
    """The reply to a message, if it is kept."""
    for name in RETENTION:
        if entry := runtime.get(name, {}).get(str(message_id)):
            return StoredReply(*entry)
    return None


def may_be_forgotten(runtime: Mapping[str, Any], message_id: int, *, has_key: bool) -> bool:
    """Whether a taken message may have had a reply that was removed."""
    highest: int = runtime.get(FORGOTTEN, {}).get(REPLIES if has_key else BRIEF_REPLIES, 0)
    return message_id <= highest


def replies_in(ops: Iterable[Op]) -> dict[int, StoredReply]:
    """The replies that a patch adds, even if it removes them again."""
    return {
        int(path[3]): StoredReply(*rest[0])
        for code, path, *rest in ops
        if code == SET and len(path) == 4 and path[:2] == ["tool_contexts", RUNTIME]
        if path[2] in RETENTION
    }
