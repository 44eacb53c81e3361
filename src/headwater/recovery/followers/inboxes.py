"""Reads inboxes: once, or by following the log."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from headwater.log.messages.inboxes import inbox_id, messages_of
from headwater.recovery.followers.agent_log import Records
from headwater.recovery.followers.followed_agent import FollowedAgent
from headwater.recovery.recover import Recovered, Recovery
from headwater.state.runtime.entries import runtime_of
from headwater.state.runtime.inbox import InboxCursor, Message, StoredMessage


def unread_messages(recovery: Recovery, agent_id: str) -> list[Message]:
    """The messages that an agent has not taken, oldest first, including those that are set aside.

    This writes nothing. Raises :class:`AgentNotFound`.
    """
    inbox = recovery.recover_or_empty(inbox_id(agent_id, recovery.partitions))
    cursor = InboxCursor.of(runtime_of(recovery.recover(agent_id).agent.document))
    stored = messages_of(inbox.agent.document)
    return [
        cursor.load(message, recovery.types) for message in stored if cursor.is_unread(message.id)
    ]


class InboxCopy(FollowedAgent):
    """An agent's inbox in memory. Any thread may read ``messages``."""

    def __init__(
        self, recovery: Recovery, agent_id: str, notify: Callable[[], None] | None = None
    ) -> None:
        self.inbox_id = inbox_id(agent_id, recovery.partitions)
        super().__init__(recovery, self.inbox_id, notify)
        self.messages: Sequence[StoredMessage] = ()
        self._messages_head = self.head
        """The head at which ``messages`` was taken. It is assigned after ``messages``, so another
        thread never sees a version that is ahead of them.
        """

    @property
    def version(self) -> int:
        """The inbox's version as of ``messages``, or an earlier one."""
        return self._messages_head.version

    def adopt(self, found: Recovered) -> None:
        """Continue from a recovery of the inbox."""
        super().adopt(found)
        self._update_messages()

    def read(self, until: int = 0) -> None:
        """Fold the records that have arrived, and wait for the records below ``until``."""
        # `read_arrived` may recover the inbox from an isolated broker, which has an older log. The
        # result must still include all that was read before.
        until = max(until, self.next_offset)
        self.read_arrived(block=True)
        if self.next_offset < until:
            self.read_through(until - 1)

    def as_recovered(self) -> Recovered:
        """A loaded inbox as far as it was read, for the caller to advance."""
        return Recovered(
            agent=self.agent.share(),
            partition=self.partition,
            next_offset=self._follow().next_offset,
            records=0,
            size_bytes=0,
            snapshots=0,
            tail_records=0,
            seconds=0.0,
        )

    def has_read(self, until: int) -> bool:
        """Whether ``messages`` has the records below an offset."""
        # Unlike `self.next_offset`, the log's offset also moves past the records of other agents.
        return self.is_loaded and self._follow().next_offset >= until

    def _take_all(self, records: Records) -> None:
        super()._take_all(records)
        self._update_messages()

    def _update_messages(self) -> None:
        if self._messages_head is not self.head:
            self.messages, self._messages_head = messages_of(self.agent.document), self.head
