"""Reads inboxes: once, or by following the log."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

import confluent_kafka

from headwater.errors import Unprovable
from headwater.log.fold import Admission, fold, is_in_parts, new_agent
from headwater.log.inboxes import inbox_id, messages_of
from headwater.log.records import StateChange
from headwater.recovery.agent_log import AgentLog
from headwater.recovery.recover import Recovered, Recovery
from headwater.state.inbox import InboxCursor, Message, StoredMessage
from headwater.state.runtime import runtime_of


def unread_messages(recovery: Recovery, agent_id: str) -> list[Message]:
    """The messages that an agent has not taken, oldest first, with those that are set aside.
    Writes nothing. Raises :class:`AgentNotFound`.
    """
    inbox = recovery.look(inbox_id(agent_id, recovery.partitions))
    cursor = InboxCursor.of(runtime_of(recovery.recover(agent_id).agent.document))
    stored = messages_of(inbox.agent.document)
    return [cursor.load(each, recovery.types) for each in stored if cursor.is_unread(each.id)]


class InboxCopy:
    """An agent's inbox in memory, with the records below ``next_offset``. ``notify`` is called when
    there may be more to read. Not thread-safe, but any thread may read ``messages``.
    """

    def __init__(
        self, recovery: Recovery, agent_id: str, notify: Callable[[], None] | None = None
    ) -> None:
        self._recovery = recovery
        self._notify = notify
        self.inbox_id = inbox_id(agent_id, recovery.partitions)
        self.partition = recovery.partition_of(agent_id)
        self.agent = new_agent(self.inbox_id)
        self.messages: Sequence[StoredMessage] = ()
        self.next_offset = 0
        self.successor: bytes | None = None
        """The hash of the first record that was admitted since :meth:`await_successor`."""
        self._awaited = 0
        self._log: AgentLog | None = None
        self._refused_at: dict[bytes, int] = {}

    @property
    def is_loaded(self) -> bool:
        """Whether the next read continues from this copy."""
        return self._log is not None

    def adopt(self, found: Recovered) -> None:
        """Continue from a recovery of the inbox."""
        self.agent, self.next_offset = found.agent, found.next_offset
        self.messages = messages_of(found.agent.document)
        self._note_head()
        place = self.inbox_id, self.partition, found.next_offset
        self._log = AgentLog(self._recovery, *place, self._notify)

    def read(self, until: int = 0, own: confluent_kafka.Message | None = None) -> None:
        """Take in what has arrived, and wait for the records below ``until``. ``own`` is the
        delivery report of the last of these.
        """
        try:
            self._read(until, own)
        except Unprovable:  # the next events were deleted; snapshots have their changes
            self._read(until, None)

    def _read(self, until: int, own: confluent_kafka.Message | None) -> None:
        until = max(until, self.next_offset)  # an isolated broker has an older log
        if self._log is None:
            self.adopt(self._recovery.look(self.inbox_id))
        # Put back only at the end: after an exception, a record may be read and not folded.
        log, self._log = self._log, None
        assert log is not None
        if self.next_offset < until:
            self._fold(log.read_through(until - 1, own))
        self._fold(log.read())
        self._log, self.next_offset = log, max(until, self.next_offset)

    def read_arrived(self) -> bool:
        """:meth:`read` without I/O; False if some is needed."""
        log, self._log = self._log, None
        if log is None:
            return False
        records = list(log.read(block=False))
        if any(change.kind != "PART" and is_in_parts(change.patch) for _, change in records):
            return False
        self._fold(records)
        self._log = log
        return not log.is_behind

    def _fold(self, records: Iterable[tuple[int, StateChange]]) -> None:
        before = self.agent.head
        for offset, change in records:
            admission = fold(self.agent, self._recovery.joined(self.agent.head, change, offset))
            self.next_offset = offset + 1
            self._note_head()
            if self._awaited and admission in (Admission.CONFLICT, Admission.STALE):
                self._refused_at[change.incarnation[:8]] = change.created_at
        if self.agent.head is not before:
            self.messages = messages_of(self.agent.document)

    def await_successor(self) -> None:
        """Note in ``successor`` which record extends the present head."""
        self.successor, self._awaited = None, self.agent.head.sequence + 1

    def _note_head(self) -> None:
        if self.agent.head.sequence == self._awaited:
            self.successor = self.agent.head.hash

    def count_rivals(self, now_ms: int, within_ms: float) -> int:
        """How many connections have recently lost a compare-and-set."""
        refused = self._refused_at.items()
        self._refused_at = {who: at for who, at in refused if abs(now_ms - at) < within_ms}
        return len(self._refused_at)
