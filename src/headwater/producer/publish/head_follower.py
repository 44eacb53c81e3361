"""Tells a session whether readers admit a record that it has sent."""

from __future__ import annotations

from headwater.log.fastpath import MovingHead
from headwater.log.fold import Head, advance
from headwater.log.records import StateChange, parse
from headwater.producer.publish.pending import PendingRecord
from headwater.producer.sessions.context import Context
from headwater.recovery.followers.followed_agent import FollowedAgent

_FAR = 20_000
"""Records after which the index is asked for a later head, instead of reading them all."""


class HeadFollower(FollowedAgent):
    """Follows an agent's head from a known one on, and tells which records its chain holds. It
    subscribes to the log only once there is something to read.
    """

    def __init__(self, context: Context, head: Head, partition: int, start: int) -> None:
        super().__init__(context.recovery, head.agent_id)
        self.partition, self.next_offset, self.is_loaded = partition, start, True
        self._moving = MovingHead(head)
        self._sought = b"", 0
        """The hash and the offset that :meth:`passes` was asked about."""
        self._passed: bool | None = False

    @property
    def head(self) -> Head:
        """The head after all that was read."""
        return self._moving.head

    def passes(self, pending: PendingRecord, offset: int) -> bool | None:
        """Whether the chain passes through ``pending`` on the way to ``offset``. Callers ask
        for offsets in ascending order.

        Where records before ``offset`` were deleted, or are very many, snapshots lead there. They
        cannot tell, which gives None, if several other records have come since.
        """
        self._sought, self._passed = (pending.hash, offset), False
        own = pending.report if pending.offset == offset else None
        # All in-sync replicas have a reported record, so only what precedes it has to be read.
        value = None if own is None else own.value()
        last = offset if value is None else offset - 1
        if offset - self.next_offset > _FAR or not self.is_loaded:
            self.recover()
        elif self.next_offset <= last:
            self.read_through(last)
        if value is not None and self.next_offset <= offset:
            self._take_own(value, offset)
        return self._moving.hash == pending.hash or self._passed

    def _take(self, change: StateChange, offset: int) -> None:
        self._moving = MovingHead(advance(self.head, change))
        self._passed = self._passed or self._moving.hash == self._sought[0]

    def _take_own(self, value: bytes, offset: int) -> None:
        if self._moving.extend(value) is None:
            key = self._agent_id.encode()
            self._moving.take(parse(key, value, self._recovery.skips), value)
        if self._log is not None and self._log.subscription.next_offset == offset:
            self._log.subscription.next_offset += 1  # or it would be decoded, as a repetition
        self.next_offset = offset + 1

    def recover(self, until: int | None = None) -> None:
        """Begin anew, with the record that is sought."""
        self.close()
        found = self._recovery.recover_or_empty(self._agent_id, until=self._sought[1] + 1)
        if not self._passed and found.head.sequence > self.head.sequence + 1:
            self._passed = None
        self._moving, self.next_offset = MovingHead(found.head), found.next_offset
        self.is_loaded = True
