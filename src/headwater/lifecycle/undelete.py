"""Keeps an agent's labels and unread messages at its deletion, and finds them to undo that."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass

from confluent_kafka import Message

from headwater.errors import (
    AgentNotFound,
    InDoubt,
    PointNotFound,
    Unavailable,
    UndecodableRecord,
    Unprovable,
    UnsupportedFormat,
)
from headwater.kafka.consume.transaction_outcomes import header_pairs
from headwater.log.fold import OUTSIDE, VERSIONED
from headwater.log.lifecycle.entry import LIFE_HEADER, decode_life_note
from headwater.log.messages.deleted_inboxes import DeletedContent, kept_labels, returning_part
from headwater.log.messages.inboxes import InboxRequest, inbox_id
from headwater.log.records import parse
from headwater.producer.sessions.context import Context
from headwater.recovery import Recovered, Recovery
from headwater.recovery.bulk import read_life
from headwater.recovery.history.time_travel import at, last_state
from headwater.state.model import Document
from headwater.state.runtime.belongings import PAGE_PREFIX, thread_labels
from headwater.state.runtime.entries import runtime_of
from headwater.state.runtime.inbox import InboxCursor
from headwater.state.runtime.lifecycle import start_of

_DELETING_MS = 600_000
"""The most time from `keep_labels` to the DELETE. An undoing reads the events of that time."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Returning:
    """What a deleted agent gets back besides its state. ``labels`` is None if they are those of its
    start. ``inbox`` is a `returning_part`.
    """

    labels: dict[str, str] | None = None
    inbox: Document | None = None


def keep_labels(context: Context, agent_id: str, document: Document, version: int) -> None:
    """Before a deletion: put the agent's labels into its inbox, unless its state has them."""
    if not document["session_id"] or agent_id.startswith(PAGE_PREFIX):
        return
    # None of these may prevent a deletion, and a sender would get the same error.
    with suppress(UndecodableRecord, Unprovable, AgentNotFound):
        life = read_life(context.recovery, agent_id)
        are_unknown = bool(life.damage) and not life.labels
        implied = thread_labels(agent_id, document) or _start_labels(document)
        if are_unknown or life.labels == implied:
            return
        try:
            context.inboxes.request(agent_id, InboxRequest.to_keep_labels(version, life.labels))
        except InDoubt as error:
            raise Unavailable(
                f"agent {agent_id!r} is not deleted yet, because the brokers did not answer; "
                "try again"
            ) from error


def check_labels_are_recent(context: Context, agent_id: str, began_ms: int) -> None:
    """Just before the DELETE: raise if an undoing could miss labels set since ``began_ms``."""
    if context.now_ms() - began_ms > _DELETING_MS // 2:
        raise Unavailable(
            f"agent {agent_id!r} is not deleted yet, because this process has stalled for "
            "minutes; try again"
        )


def find_returning(recovery: Recovery, target: Recovered, last: Recovered | None) -> Returning:
    """For restoring ``target`` of a deleted agent, whose ``last`` state may be gone. Raises
    :class:`PointNotFound` if it had labels or unread messages that are no longer kept.
    """
    agent_id, past = target.agent_id, target.agent.document
    is_last_kept, last = last is not None, last or target
    labels = thread_labels(agent_id, past)
    if start_of(past) not in (None, start_of(last.agent.document)):
        return Returning(labels=labels or None)  # a later agent with this id was deleted
    labels, returning = labels or _start_labels(last.agent.document), None
    if (inbox := _deleted_inbox(recovery, last)) is not None:
        kept = kept_labels(inbox, last.version)
        labels = labels if kept is None else kept
        returning = returning_part(inbox, InboxCursor.of(runtime_of(last.agent.document)))
    if is_last_kept:  # retention keeps the events for as long
        labels = _labels_at_deletion(recovery, agent_id, labels)
    with suppress(UndecodableRecord):  # its index entry is being repaired
        labels = read_life(recovery, agent_id).labels or labels  # any since the deletion win
    return Returning(labels=None if labels == _start_labels(past) else labels, inbox=returning)


def no_longer_kept(agent_id: str, what: str) -> PointNotFound:
    """The error for a deletion that can only be undone in part."""
    return PointNotFound(
        f"the deletion of agent {agent_id!r} cannot be undone, because retention has removed "
        f"{what}; read its state with at(), or fork it to another id"
    )


def _deleted_inbox(recovery: Recovery, last: Recovered) -> Document | None:
    """The last state of the inbox that was deleted with the agent whose state was ``last``."""
    name = inbox_id(last.agent_id, recovery.partitions)
    present = recovery.recover_or_empty(name)
    content = DeletedContent.of(present.agent)
    if content is not None and content.agent_version > last.version:
        try:
            return at(recovery, name, content.inbox_version).agent.document
        except (PointNotFound, AgentNotFound) as error:
            raise no_longer_kept(last.agent_id, "its labels or unread messages") from error
    # It had only keys, or an older release has deleted it, or it was an earlier agent's.
    deletion = recovery.deletions.last(name) if present.version > 1 else None
    if deletion is None or (found := last_state(recovery, name, deletion.version)) is None:
        return None
    with suppress(PointNotFound):
        if at(recovery, name, found.version + 1).next_offset > last.next_offset:
            return found.agent.document
    return None


def _labels_at_deletion(recovery: Recovery, agent_id: str, kept: dict[str, str]) -> dict[str, str]:
    """The ``kept`` labels, unless a note has replaced them between `keep_labels` and the DELETE."""
    if (deletion := recovery.deletions.last(agent_id)) is None:
        return kept
    labels, newest = kept, (0, 0)
    for event in _events_since(recovery, agent_id, deletion.at - _DELETING_MS):
        with suppress(UndecodableRecord, UnsupportedFormat):
            change = parse(event.key(), event.value(), recovery.skips)
            if change.digest == deletion.hash:
                return labels
            if change.kind in OUTSIDE:
                labels = _labels_after(event, labels)
            elif (change.epoch, change.sequence) > newest:  # neither late nor repeated
                newest = change.epoch, change.sequence
                # A start or a restore may replace labels, and `keep_labels` has read them since.
                labels = kept if change.kind in VERSIONED else labels
    return kept  # the events of the deletion are gone


def _labels_after(event: Message, labels: dict[str, str]) -> dict[str, str]:
    if not (header := dict(header_pairs(event)).get(LIFE_HEADER)):
        return labels
    note = decode_life_note(header)
    return labels if note.labels is None or note.is_imported else note.labels


def _events_since(recovery: Recovery, agent_id: str, at_ms: int) -> Iterable[Message]:
    partition = recovery.partition_of(agent_id)
    start = recovery.undecided.topic("events").first_kept_after(partition, at_ms)
    return () if start is None else recovery.events(partition, {agent_id.encode()}, start)


def _start_labels(document: Document) -> dict[str, str]:
    start = start_of(document)
    return {} if start is None else dict(start.labels)
