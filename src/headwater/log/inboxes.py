"""Inboxes as the log holds them: for each agent that was sent a message, a state without an owner.

============ ==============================================================================
``task``     the agent's id
``step``     the agent's version when the inbox was created
``messages`` the fields of each `StoredMessage`, oldest first; senders remove taken ones
``data``     by the digest of a key, the id and time of the message that was sent with it
============ ==============================================================================
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from hashlib import sha256
from itertools import count, groupby
from typing import NamedTuple

from headwater.errors import InboxFull
from headwater.log.chain import partition_of
from headwater.log.fold import Agent
from headwater.state.inbox import InboxCursor, StoredMessage
from headwater.state.model import Document
from headwater.state.patch import APPEND, REMOVE, SET, SPLICE, Op

INBOX_PREFIX = "headwater.inbox:"

MAX_BATCH = 100
"""Messages in one change. An id is the inbox's version times this, plus the place in the change.
Versions never decrease, so no id is used again after a deletion or a repair.
"""
KEYS_KEEP_MS = 24 * 3_600_000
MAX_KEYS = 10_000

_KEY_PREFIX = INBOX_PREFIX.encode()


@lru_cache(1 << 14)
def inbox_id(agent_id: str, partitions: int) -> str:
    """The id of an agent's inbox. It is in the agent's partition, so that every copy of the log
    that has the taking of a message also has the message.
    """
    key = agent_id.encode()
    digest, partition = _digest(agent_id), partition_of(key, partitions)
    names = (f"{INBOX_PREFIX}{digest}:{number}" for number in count())
    return next(name for name in names if partition_of(name.encode(), partitions) == partition)


def is_inbox(name: str | bytes) -> bool:
    """Whether an id, or the key of a record, is that of an inbox."""
    return name.startswith(INBOX_PREFIX) if isinstance(name, str) else name.startswith(_KEY_PREFIX)


def messages_of(inbox: Document) -> list[StoredMessage]:
    """All messages that an inbox holds."""
    return list(map(StoredMessage._make, inbox["messages"]))


def predates(inbox: Agent, version: int) -> bool:
    """Whether an inbox exists, and was created before this version of its agent."""
    return inbox.head.exists and bool(inbox.document["step"] < version)


class InboxLimits(NamedTuple):
    """How many unread messages an inbox may hold, and how many bytes of payload."""

    messages: int
    size_bytes: int


class InboxChange:
    """The operations that add messages to an inbox, which itself is not changed. They also remove
    old keys, and the messages that ``cursor`` has taken; an old cursor only removes fewer.
    """

    def __init__(self, agent_id: str, inbox: Agent, cursor: InboxCursor) -> None:
        self._agent_id = agent_id
        self._inbox = inbox
        self._cursor = cursor
        unread = [each for each in messages_of(inbox.document) if cursor.is_unread(each.id)]
        self._keys = {each.key: each.id for each in unread}
        self._added: list[StoredMessage] = []
        self.count = len(unread)
        self.size_bytes = sum(len(each.payload) for each in unread)

    def add(self, message: StoredMessage, limits: InboxLimits | None) -> int | InboxFull:
        """The id that the message gets, or that an earlier one with its key has."""
        if (known := self._sent_before(message)) is not None:
            return known
        size_bytes = self.size_bytes + len(message.payload)
        if limits and (self.count >= limits.messages or size_bytes > limits.size_bytes):
            return InboxFull(
                f"agent {self._agent_id!r} has {self.count:,} unread messages with "
                f"{self.size_bytes:,} bytes; the limits are max_inbox_messages="
                f"{limits.messages} and max_inbox_bytes={limits.size_bytes}. Nothing was sent: "
                "try again once it has taken some"
            )
        assert len(self._added) < MAX_BATCH
        message_id = (self._inbox.head.version + 1) * MAX_BATCH + len(self._added)
        self._added.append(message._replace(id=message_id))
        self._keys[message.key] = message_id
        self.count, self.size_bytes = self.count + 1, size_bytes
        return message_id

    def _sent_before(self, message: StoredMessage) -> int | None:
        if message.key is None:
            return None
        known = self._inbox.document["data"].get(_digest(message.key))
        return known[0] if known else self._keys.get(message.key)

    def ops(self, agent_version: int = 0) -> list[Op]:
        """The patch; empty if no message was added."""
        if not self._added:
            return []
        ops = self._without_taken() + self._without_old_keys(self._added)
        if not self._inbox.document["session_id"]:
            fields = {"session_id": "inbox", "status": "inbox", "task": self._agent_id}
            ops += [(SET, (name,), value) for name, value in fields.items()]
            ops.append((SET, ("step",), agent_version))
        for message in self._added:
            ops.append((APPEND, ("messages",), list(message)))
            if message.key is not None:
                ops.append((SET, ("data", _digest(message.key)), [message.id, message.sent_at]))
        return ops

    def _without_taken(self) -> list[Op]:
        ops: list[Op] = []
        index, stored = 0, self._inbox.document["messages"]
        for unread, run in groupby(self._cursor.is_unread(each[0]) for each in stored):
            length = len(list(run))
            if unread:
                index += length
            else:
                ops.append((SPLICE, ("messages",), index, length, []))
        return ops

    def _without_old_keys(self, added: Sequence[StoredMessage]) -> list[Op]:
        keys = self._inbox.document["data"]
        surplus = len(keys) + sum(each.key is not None for each in added) - MAX_KEYS
        ops: list[Op] = []
        for digest, (_, sent_at) in keys.items():
            if len(ops) >= surplus and sent_at >= added[0].sent_at - KEYS_KEEP_MS:
                break
            ops.append((REMOVE, ("data", digest)))
        return ops


def _digest(text: str) -> str:
    return sha256(text.encode()).hexdigest()[:32]
