"""An agent in memory that is kept up to date from its log."""

from __future__ import annotations

from contextlib import suppress
from functools import cached_property

from confluent_kafka import Message

from headwater.concurrency.threads import CallCancelled
from headwater.errors import RetryableError, Unprovable
from headwater.kafka.consume.follower import Notify
from headwater.log.fold import Admission, Head, admit, fold, new_agent
from headwater.log.records import StateChange
from headwater.recovery.followers.agent_log import AgentLog, Records
from headwater.recovery.recover import Recovered, Recovery


class FollowedAgent:
    """``agent`` with the records below ``next_offset``, for one thread at a time. ``notify`` is
    called when there may be more to read.

    A read recovers the agent at first, where its next events were deleted, and after an exception
    between reading a record and folding it. Subclasses override :meth:`recover` and :meth:`_take`.
    """

    def __init__(self, recovery: Recovery, agent_id: str, notify: Notify | None = None) -> None:
        self._recovery = recovery
        self._agent_id = agent_id
        self._notify = notify
        self._log: AgentLog | None = None
        self.agent = new_agent(agent_id)
        self.next_offset = 0
        self.is_loaded = False
        """Whether the next read continues from ``agent``."""

    @cached_property
    def partition(self) -> int:
        """The agent's partition of events."""
        return self._recovery.partition_of(self._agent_id)

    @property
    def head(self) -> Head:
        """The head after all that was read."""
        return self.agent.head

    def recover(self, until: int | None = None) -> None:
        """Begin anew: at the end of the log, or with at least the records below ``until``."""
        self.is_loaded = False
        self.adopt(self._recovery.recover_or_empty(self._agent_id, until=until))

    def glance(self) -> bool:
        """Begin where the follower is, if the agent is not loaded and that is enough to load it;
        whether it is loaded now. See :meth:`Recovery.recover_recent`.
        """
        if not self.is_loaded and (
            found := self._recovery.recover_recent(self._agent_id, self.next_offset)
        ):
            self.adopt(found)
        return self.is_loaded

    def adopt(self, found: Recovered) -> None:
        """Continue from a recovery of the agent."""
        self.load(found)
        self.is_loaded = False
        self._follow()
        self.is_loaded = True

    def load(self, found: Recovered) -> None:
        """:meth:`adopt`, but only the next read subscribes to the log."""
        self.close()
        self.agent, self.next_offset = found.agent, found.next_offset
        self.partition = found.partition
        self.is_loaded = True

    def read_through(self, offset: int, own: Message | None = None) -> None:
        """Take in the records up to ``offset``; see :meth:`AgentLog.read_through`."""
        if self.is_loaded:
            with suppress(Unprovable):  # the next events were deleted; snapshots have their changes
                self._take_all(self._follow().read_through(offset, own))
                self.next_offset = max(self.next_offset, offset + 1)
                return
        self.recover(offset + 1)

    def read_arrived(self, *, block: bool = False) -> bool:
        """Take in what has arrived. False if that needs the brokers, without ``block``."""
        while self._wants_more():
            if self.is_loaded:
                with suppress(Unprovable):
                    log = self._follow()
                    self._take_all(log.read(self.agent, block=block))
                    return not log.is_behind
            if not block:
                return False
            self.recover()
        return True

    def close(self) -> None:
        """Stop following."""
        log, self._log, self.is_loaded = self._log, None, False
        if log is not None:
            log.close()

    def _follow(self) -> AgentLog:
        log = self._log
        if log is None:
            place = self._agent_id, self.partition, self.next_offset
            log = self._log = AgentLog(self._recovery, *place, self._notify)
        return log

    def _take_all(self, records: Records) -> None:
        self.is_loaded = is_taking = False
        try:
            for offset, change in records:
                is_taking = True
                admission = admit(self.head, change)
                self._note(change, admission)
                if admission is Admission.ADMITTED:
                    self._take(change, offset)
                self.next_offset, is_taking = max(self.next_offset, offset + 1), False
                if not self._wants_more():
                    break
        except RetryableError, CallCancelled:
            self.is_loaded = not is_taking  # the log raises these before it gives up a record
            raise
        self.is_loaded = True

    def _note(self, change: StateChange, admission: Admission) -> None:
        """Called with every record, before it is taken."""

    def _take(self, change: StateChange, offset: int) -> None:
        """Fold an admitted record."""
        fold(self.agent, self._recovery.joined(self.head, change, offset))

    def _wants_more(self) -> bool:
        """False ends :meth:`read_arrived` early."""
        return True
