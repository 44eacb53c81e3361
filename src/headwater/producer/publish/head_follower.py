"""Reads an agent's log to learn whether readers admit a record that this process has sent."""

from __future__ import annotations

from headwater.log.fastpath import MovingHead
from headwater.log.fold import Head, advance
from headwater.log.records import StateChange, parse
from headwater.producer.publish.pending import PendingRecord
from headwater.producer.sessions.context import Context
from headwater.recovery.followers.followed_agent import FollowedAgent

_FAR = 20_000
"""If more records than this lie ahead, a recovery through the index replaces reading them all."""


class HeadFollower(FollowedAgent):
    """Follows an agent's head, without its state, to find out which records are in its chain.

    It starts from a known head, and subscribes to the log only once there is something to read.
    """

    def __init__(self, context: Context, head: Head, partition: int, start: int) -> None:
        super().__init__(context.recovery, head.agent_id)
        self.partition = partition
        self.next_offset = start
        self.is_loaded = True
        self._moving = MovingHead(head)
        # The question of the current call of `passes`, and its answer so far.
        self._sought_hash = b""
        self._sought_offset = 0
        self._has_passed: bool | None = False

    @property
    def head(self) -> Head:
        """The head after all that was read."""
        return self._moving.head

    def passes(self, pending: PendingRecord, offset: int) -> bool | None:
        """Whether the chain passes through ``pending`` on the way to ``offset``.

        Callers must ask for offsets in ascending order. If the records before ``offset`` were
        deleted, or are very many, a recovery skips them. The result is then None, for unknown, if
        it has skipped several of the agent's records.
        """
        self._sought_hash, self._sought_offset, self._has_passed = pending.hash, offset, False
        # All in-sync replicas have a reported record, so only what precedes it has to be read.
        report = pending.report if pending.offset == offset else None
        own_value = None if report is None else report.value()
        last_to_read = offset if own_value is None else offset - 1
        if offset - self.next_offset > _FAR or not self.is_loaded:
            self.recover()
        elif self.next_offset <= last_to_read:
            self.read_through(last_to_read)
        if own_value is not None and self.next_offset <= offset:
            self._take_own_record(own_value, offset)
        return self._moving.hash == pending.hash or self._has_passed

    def _take(self, change: StateChange, offset: int) -> None:
        self._moving = MovingHead(advance(self.head, change))
        self._has_passed = self._has_passed or self._moving.hash == self._sought_hash

    def _take_own_record(self, value: bytes, offset: int) -> None:
        """Advance over this process's own record, whose bytes come from its delivery report."""
        if self._moving.extend(value) is None:  # the fast path does not apply
            key = self._agent_id.encode()
            self._moving.take(parse(key, value, self._recovery.skips), value)
        if self._log is not None and self._log.subscription.next_offset == offset:
            self._log.subscription.next_offset += 1  # or it would be decoded, as a repetition
        self.next_offset = offset + 1

    def recover(self, until: int | None = None) -> None:
        """Skip ahead by a recovery that ends with the sought offset."""
        self.close()
        recovered = self._recovery.recover_or_empty(self._agent_id, until=self._sought_offset + 1)
        if not self._has_passed and recovered.head.sequence > self.head.sequence + 1:
            self._has_passed = None  # the sought record may be any of the skipped ones
        self._moving, self.next_offset = MovingHead(recovered.head), recovered.next_offset
        self.is_loaded = True
