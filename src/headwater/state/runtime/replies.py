"""Replies to messages, as an agent's runtime entries hold them.

============= ========================================================================
replies       by the id of a message with a key, its `StoredReply`, oldest first
brief_replies the same for calls without a key, which cannot be repeated
deferred      by the id of a taken message that is answered later, whether it has a key
forgotten     for each of the first two, the highest id whose reply was removed; and
              ``at``, the time of the last reply to a key that was removed early
id_shift      what is added to a stored id for programs; see `headwater.state.runtime.kept_calls`
deferred_as   by the id of a deferred message, the one that the program got, if it differs
deferrer      a digest that identifies this life of the agent, set by its first deferral
undone        by id, the end time of each call that a replacement has removed from the state
============= ========================================================================

A reply adds one entry and removes only those that are past their retention, so its change does not
grow with earlier calls. A *life* is the versions of an agent's id between two deletions.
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
"""Text that occurs in the refusal of an answer that came too late."""
REPLIES, BRIEF_REPLIES, FORGOTTEN = "replies", "brief_replies", "forgotten"
SHIFT, DEFERRED_AS, DEFERRER, UNDONE = "id_shift", "deferred_as", "deferrer", "undone"
DISPLACED_AT = "at"
MAX_DEFERRED = 10_000


class RefusedReply(ABC):
    """The base of `Failed`. As a reply, it makes the call raise."""

    __slots__ = ()

    @abstractmethod
    def _entry(self) -> dict[str, Any]:
        """A map that has the reason under the key ``error``."""


class ReplyTerms(NamedTuple):
    """The time of a reply, the limit of its size, and the limit of its state's size."""

    now_ms: int
    max_bytes: int
    max_state_bytes: int


class ReplyRetention(NamedTuple):
    """The bounds on the replies in a state. The newest reply is kept regardless."""

    keep_ms: int
    max_count: int
    state_share: float
    """The share of ``max_state_bytes`` that the replies may take."""


RETENTION = {
    REPLIES: ReplyRetention(24 * 3_600_000, 10_000, 1 / 4),  # as long as an inbox keeps keys
    BRIEF_REPLIES: ReplyRetention(600_000, 100, 1 / 64),  # callers read these from the changes
}
_OVERHEAD_BYTES = 40
"""The size that is counted for a stored reply in addition to its value."""


class StoredReply(NamedTuple):
    """A reply as the runtime entries hold it."""

    value: bytes
    """The packed value, or the packed reason if the reply ``is_refusal``."""
    is_refusal: bool
    at: int
    """The time of the reply, in ms since 1970."""
    position_bytes: int = 0
    """The total size of all earlier replies, so that no change has to add them up."""

    @property
    def end_bytes(self) -> int:
        """The position of the next reply."""
        return self.position_bytes + len(self.value) + _OVERHEAD_BYTES


def store_reply(
    draft: RuntimeDraft, message_id: int, reply: StoredReply, max_state_bytes: int, *, has_key: bool
) -> None:
    """Add a reply, and remove the ones that are past their retention."""
    name = REPLIES if has_key else BRIEF_REPLIES
    id_text = str(message_id)
    if earlier := runtime_of(draft.document).get(name):
        last = StoredReply(*next(reversed(earlier.values())))
        reply = reply._replace(position_bytes=last.end_bytes)
    put_entry(draft, name, id_text, list(reply))

    # Changes go through the view. Reads use the document, which shows them at once.
    view = draft.tool_contexts[RUNTIME]
    runtime = runtime_of(draft.document)
    for entry_name in (DEFERRED, DEFERRED_AS):
        if id_text in runtime.get(entry_name, ()):
            del view[entry_name][id_text]

    kept = runtime[name]
    retention = RETENTION[name]
    keep_since_ms = reply.at - retention.keep_ms
    highest_removed_id = 0
    last_removed_at = 0
    while len(kept) > 1:
        oldest_id = next(iter(kept))
        oldest = StoredReply(*kept[oldest_id])
        size_bytes = reply.end_bytes - oldest.position_bytes
        has_room = size_bytes <= max_state_bytes * retention.state_share
        if has_room and len(kept) <= retention.max_count and oldest.at >= keep_since_ms:
            break
        del view[name][oldest_id]
        highest_removed_id = max(highest_removed_id, int(oldest_id))
        last_removed_at = oldest.at

    was_removed_early = last_removed_at != 0 and last_removed_at >= keep_since_ms
    if has_key and was_removed_early:
        put_entry(draft, FORGOTTEN, DISPLACED_AT, last_removed_at)
    if highest_removed_id > runtime.get(FORGOTTEN, {}).get(name, 0):
        put_entry(draft, FORGOTTEN, name, highest_removed_id)


def defer_reply(draft: RuntimeDraft, message_id: int, *, has_key: bool) -> None:
    """Record that a later change will reply to a message."""
    if len(runtime_of(draft.document).get(DEFERRED, ())) >= MAX_DEFERRED:
        raise ChangeRejected(f"{MAX_DEFERRED:,} replies are deferred already; reply to some first")
    put_entry(draft, DEFERRED, str(message_id), has_key)
    if shift := runtime_of(draft.document).get(SHIFT):
        put_entry(draft, DEFERRED_AS, str(message_id), message_id + shift)


def deferred_message(runtime: Mapping[str, Any], shown_id: int) -> int | None:
    """The stored id of the deferred message that the program knows as ``shown_id``, if any."""
    shift = runtime.get(SHIFT, 0)
    shown_ids = runtime.get(DEFERRED_AS, {})
    # The message was deferred under the current shift, or before there was any shift.
    candidates = [str(shown_id - shift), str(shown_id)]
    if shown_id <= shift:  # it may also have been deferred under an earlier shift
        candidates.extend(shown_ids)
    for candidate in candidates:
        is_deferred = candidate in runtime.get(DEFERRED, ())
        if is_deferred and shown_ids.get(candidate, int(candidate)) == shown_id:
            return int(candidate)
    return None


def reply_to(runtime: Mapping[str, Any], message_id: int) -> StoredReply | None:
    """The reply to a message, if it is kept."""
    for name in RETENTION:
        if entry := runtime.get(name, {}).get(str(message_id)):
            return StoredReply(*entry)
    return None


def may_be_forgotten(runtime: Mapping[str, Any], message_id: int, *, has_key: bool) -> bool:
    """Whether a taken message may have had a reply that was removed.

    If so, a caller that finds no reply gets `ReplyExpired`.
    """
    highest: int = runtime.get(FORGOTTEN, {}).get(REPLIES if has_key else BRIEF_REPLIES, 0)
    return message_id <= highest


def replies_in(ops: Iterable[Op]) -> dict[int, StoredReply]:
    """By message id, the replies that a patch adds, even if it removes them again.

    A waiting caller reads each change, so it gets its reply even if the state no longer has it.
    """
    replies = {}
    for code, path, *arguments in ops:
        if code == SET and len(path) == 4 and path[:2] == ["tool_contexts", RUNTIME]:
            name, message_id = path[2:]
            if name in RETENTION:
                replies[int(message_id)] = StoredReply(*arguments[0])
    return replies
