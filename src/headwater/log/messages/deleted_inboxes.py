"""What a deleted inbox keeps so that its agent's deletion can be undone, and how it is restored.

The inbox's last version has the unread messages and the keys. The agent's labels are added to it
just before the deletion. So retention removes all three together with the agent's own last version.
Only a `DeletedContent` stays, which says that there was something to restore.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from headwater.log.fold import FoldedAgent
from headwater.log.messages.inboxes import (
    DELETION_ENTRY,
    ID_FIELD,
    LABELS_ENTRY,
    RETURNED_ENTRY,
    TRANSIENT_ENTRIES,
    first_ops,
    former_offsets,
    is_report,
    messages_of,
)
from headwater.state.model import Document
from headwater.state.patch import SET, Op
from headwater.state.runtime.inbox import InboxCursor


class DeletedContent(NamedTuple):
    """Says that a deleted inbox had unread messages or labels.

    It is stored among the offsets of sources, which every release passes on to the next inbox.
    """

    agent_version: int
    """The version at which the agent was deleted."""
    inbox_version: int
    """The inbox's last version before its own deletion."""

    @classmethod
    def of(cls, inbox: FoldedAgent) -> DeletedContent | None:
        """The entry of the id's last deletion that had such content; None if there was none."""
        entry = former_offsets(inbox).get(DELETION_ENTRY)
        return None if entry is None else cls(*entry)


def deletion_entries(inbox: FoldedAgent, version: int, cursor: InboxCursor) -> dict[str, list[int]]:
    """What the DELETE of an inbox adds to its offsets, if its agent was deleted at ``version``.

    That is a `DeletedContent`, if the inbox has this agent's labels or messages that are unread by
    the agent's ``cursor``. Otherwise it adds nothing, and an earlier entry stays.
    """
    document = inbox.document
    earlier = DeletedContent.of(inbox)
    created_version = document["step"]  # the agent's version when the inbox was created
    # A stalled sender can create the inbox again after the agent's deletion. That inbox must not
    # replace the entry for the real one.
    is_from_stalled_sender = earlier is not None and earlier.agent_version > created_version
    if not inbox.head.exists or is_from_stalled_sender:
        return {}
    labelled_version, _ = document["metadata"].get(LABELS_ENTRY, (-1, None))
    # Undoing a deletion copies its labels into the new inbox. So labels that are older than their
    # inbox were kept for that earlier deletion, not for this one.
    has_labels = labelled_version >= created_version
    if not has_labels and not _unread_ids(document, cursor):
        return {}
    return {DELETION_ENTRY: list(DeletedContent(version, inbox.head.version))}


def kept_labels(inbox: Document, version: int) -> dict[str, str] | None:
    """The labels of the agent that was deleted after it had ``version``; None if it kept none.

    Labels of a lower version were kept for an earlier deletion, which was undone or did not happen.
    """
    labelled_version, labels = inbox["metadata"].get(LABELS_ENTRY, (-1, None))
    return dict(labels) if labelled_version >= version else None


def returning_part(inbox: Document, cursor: InboxCursor) -> Document | None:
    """The part of a deleted inbox that is restored; None if that has no messages and no keys.

    Children's reports are left out, because the restore has them sent again under new keys.
    """
    unread_ids = _unread_ids(inbox, cursor)
    report_ids = {message.id for message in messages_of(inbox) if is_report(message)}
    messages = [fields for fields in inbox["messages"] if fields[ID_FIELD] in unread_ids]
    keys = {
        digest: entry
        for digest, entry in inbox["data"].items()
        if entry[ID_FIELD] not in report_ids
    }
    if not messages and not keys:
        return None
    metadata = {
        name: value for name, value in inbox["metadata"].items() if name not in TRANSIENT_ENTRIES
    }
    return {"messages": messages, "data": keys, "metadata": metadata}


def returning_ops(agent_id: str, inbox: FoldedAgent, returning: Document, version: int) -> list[Op]:
    """The patch that adds a :func:`returning_part` to the inbox of an agent that is still deleted
    at ``version``. Applying it again adds nothing. Messages keep their ids, and so their order.
    """
    present = inbox.document
    by_id = {fields[ID_FIELD]: fields for fields in (*returning["messages"], *present["messages"])}
    ops: list[Op] = [
        (SET, ("messages",), [by_id[message_id] for message_id in sorted(by_id)]),
        (SET, ("data",), returning["data"] | present["data"]),
        (SET, ("metadata", RETURNED_ENTRY), version),
    ]
    for name, value in returning["metadata"].items():
        ops.append((SET, ("metadata", name), _merged(value, present["metadata"].get(name))))
    return ops + first_ops(agent_id, inbox, version)


def has_returned(inbox: FoldedAgent, version: int) -> bool:
    """Whether an inbox has the messages of the agent that was deleted at ``version``.

    Messages are restored before their agent. If the undoing stops in between, they must be deleted
    again before a new agent uses the id.
    """
    return bool(inbox.document["metadata"].get(RETURNED_ENTRY) == version)


def _unread_ids(inbox: Document, cursor: InboxCursor) -> set[int]:
    """The ids of the unread messages, except for children's reports."""
    return {
        message.id
        for message in messages_of(inbox)
        if cursor.is_unread(message.id) and not is_report(message)
    }


def _merged(former: Any, present: Any) -> Any:
    """Merge two values of an entry of ``metadata``. The present one wins, in a map for each key."""
    if isinstance(present, dict):
        return former | present
    return former if present is None else present
