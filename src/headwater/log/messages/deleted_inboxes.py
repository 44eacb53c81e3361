"""What a deleted inbox keeps for the undoing of its agent's deletion, and how it returns.

The inbox's last version has the unread messages and the keys, and gets the agent's labels just
before the deletion. So all of them leave the topics together with the agent's own last version.
Only a `DeletedContent` stays, which says that there was something to bring back.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from headwater.log.fold import FoldedAgent
from headwater.log.messages.inboxes import (
    DELETION_ENTRY,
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
    """The agent was deleted at ``agent_version``, and its inbox had unread messages or labels at
    ``inbox_version``. It is stored among the offsets of sources, which every release passes on.
    """

    agent_version: int
    inbox_version: int

    @classmethod
    def of(cls, inbox: FoldedAgent) -> DeletedContent | None:
        """That of the id's last deletion that had any."""
        entry = former_offsets(inbox).get(DELETION_ENTRY)
        return None if entry is None else cls(*entry)


def deletion_entries(inbox: FoldedAgent, version: int, cursor: InboxCursor) -> dict[str, list[int]]:
    """What the DELETE of an inbox adds to its offsets, if its agent was deleted at ``version``."""
    document, earlier = inbox.document, DeletedContent.of(inbox)
    created_version = document["step"]
    if not inbox.head.exists or (earlier and earlier.agent_version > created_version):
        return {}  # at most a stalled sender has written since the agent's deletion
    labelled_version, _ = document["metadata"].get(LABELS_ENTRY, (-1, None))
    if labelled_version < created_version and not _unread_ids(document, cursor):
        return {}
    return {DELETION_ENTRY: list(DeletedContent(version, inbox.head.version))}


def kept_labels(inbox: Document, version: int) -> dict[str, str] | None:
    """The labels of the agent that was deleted after it had ``version``; None if it kept none."""
    labelled_version, labels = inbox["metadata"].get(LABELS_ENTRY, (-1, None))
    return dict(labels) if labelled_version >= version else None


def returning_part(inbox: Document, cursor: InboxCursor) -> Document | None:
    """What returns of a deleted inbox; None if it has no such messages or keys. Children's reports
    do not: the restore has them sent again, under new keys.
    """
    unread = _unread_ids(inbox, cursor)
    reports = {each.id for each in messages_of(inbox) if is_report(each)}
    messages = [each for each in inbox["messages"] if each[0] in unread]
    keys = {digest: entry for digest, entry in inbox["data"].items() if entry[0] not in reports}
    metadata = {k: v for k, v in inbox["metadata"].items() if k not in TRANSIENT_ENTRIES}
    return {"messages": messages, "data": keys, "metadata": metadata} if messages or keys else None


def returning_ops(agent_id: str, inbox: FoldedAgent, returning: Document, version: int) -> list[Op]:
    """The patch that adds a :func:`returning_part` to the inbox of an agent that is still deleted
    at ``version``. Applying it again adds nothing. Messages keep their ids, and so their order.
    """
    present = inbox.document
    messages = {each[0]: each for each in (*returning["messages"], *present["messages"])}
    ops: list[Op] = [
        (SET, ("messages",), [messages[each] for each in sorted(messages)]),
        (SET, ("data",), returning["data"] | present["data"]),
        (SET, ("metadata", RETURNED_ENTRY), version),
    ]
    for name, value in returning["metadata"].items():
        ops.append((SET, ("metadata", name), _merged(value, present["metadata"].get(name))))
    return ops + first_ops(agent_id, inbox, version)


def has_returned(inbox: FoldedAgent, version: int) -> bool:
    """Whether an inbox has the messages of the agent that was deleted at ``version``."""
    return bool(inbox.document["metadata"].get(RETURNED_ENTRY) == version)


def _unread_ids(inbox: Document, cursor: InboxCursor) -> set[int]:
    messages = messages_of(inbox)
    return {each.id for each in messages if cursor.is_unread(each.id) and not is_report(each)}


def _merged(former: Any, present: Any) -> Any:
    if isinstance(present, dict):
        return former | present
    return former if present is None else present
