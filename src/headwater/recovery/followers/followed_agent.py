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
    """Keeps ``agent`` up to date: it includes the records below ``next_offset``.

    Use it from one thread at a time. ``notify`` is called when there may be more to read.
    Subclasses override :meth:`recover` and :meth:`_take`.

    A read recovers the agent in three cases: at the first read, if its next events were deleted,
    and after an exception between reading a record and folding it.
    """

    def __init__(self, recovery: Recovery, agent_id: str, notify: Notify | None = None) -> None:
        self._recovery = recovery
        self._agent_id = agent_id
        self._notify = notify
        self._log: AgentLog | None = None
        self.agent = new_agent(agent_id)
        self.next_offset = 0
        self.is_loaded = False
        """Whether the next read continues from ``agent``. It is cleared during every update, so
        that after an interrupted one the agent is recovered again.
        """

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
        """Load the agent from the follower's events, unless it is loaded or they are not enough.

        Returns whether the agent is loaded. See :meth:`Recovery.recover_recent`.
        """
        if not self.is_loaded:
            recovered = self._recovery.recover_recent(self._agent_id, self.next_offset)
            if recovered is not None:
                self.adopt(recovered)
        return self.is_loaded

    def adopt(self, found: Recovered) -> None:
        """Continue from a recovery of the agent."""
        self.load(found)
        self.is_loaded = False
        self._follow()
        self.is_loaded = True

    def load(self, found: Recovered) -> None:
        """Like :meth:`adopt`, but leaves subscribing to the log to the next read."""
        self.close()
        self.agent, self.next_offset = found.agent, found.next_offset
        self.partition = found.partition
        self.is_loaded = True

    def read_through(self, offset: int, own: Message | None = None) -> None:
        """Fold the records up to and including ``offset``; see :meth:`AgentLog.read_through`."""
        if self.is_loaded:
            with suppress(Unprovable):  # the next events were deleted; snapshots have their changes
                self._take_all(self._follow().read_through(offset, own))
                self.next_offset = max(self.next_offset, offset + 1)
                return
        self.recover(offset + 1)

    def read_arrived(self, *, block: bool = False) -> bool:
        """Fold the records that have arrived.

        Without ``block``, this returns False if it would have to ask the brokers.
        """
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
        """The agent's log, to which the first call subscribes."""
        log = self._log
        if log is None:
            log = self._log = AgentLog(
                self._recovery, self._agent_id, self.partition, self.next_offset, self._notify
            )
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
            # The log raises these before it consumes a record, so the next read can continue. If
            # they came while a record was being folded, the agent must be recovered again.
            self.is_loaded = not is_taking
            raise
        self.is_loaded = True

    def _note(self, change: StateChange, admission: Admission) -> None:
        """A hook that sees every record, admitted or not, before it is folded."""

    def _take(self, change: StateChange, offset: int) -> None:
        """Fold an admitted record."""
        fold(self.agent, self._recovery.joined(self.head, change, offset))

    def _wants_more(self) -> bool:
        """A hook that returns False to end :meth:`read_arrived` early."""
        return True
