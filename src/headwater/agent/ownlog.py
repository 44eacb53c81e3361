"""Tells a session whether readers admit a record that it has sent."""

from __future__ import annotations

from headwater.agent.context import Context
from headwater.agent.pending import Pending
from headwater.errors import Unprovable
from headwater.log.fastpath import MovingHead
from headwater.log.fold import Admission, Head, admit, advance
from headwater.log.records import parse
from headwater.recovery.agent_log import AgentLog

_FAR = 20_000
"""Records after which the index is asked for a later head, instead of reading them all."""


class HeadFollower:
    """Follows an agent's head from a known one on, and tells which records its chain holds."""

    def __init__(self, context: Context, head: Head, partition: int, start: int) -> None:
        self._recovery = context.recovery
        self._partition = partition
        self._next_offset = start
        self._log: AgentLog | None = None
        self._moving = MovingHead(head)

    @property
    def head(self) -> Head:
        """The head after all that was read."""
        return self._moving.head

    def passes(self, pending: Pending, offset: int) -> bool | None:
        """Whether the chain passes through ``pending`` on the way to ``offset``. Callers ask
        for offsets in ascending order.

        Where records before ``offset`` were deleted, or are very many, snapshots lead there. They
        cannot tell, which gives None, if several other records have come since.
        """
        chain_hash, own = pending.hash, pending.report if pending.offset == offset else None
        if offset - self._next_offset > _FAR:
            return self._renew(chain_hash, offset)
        # All in-sync replicas have a reported record, so only what precedes it has to be read.
        value = None if own is None else own.value()
        try:
            passed = self._read(chain_hash, offset + 1 if value is None else offset)
        except Unprovable:
            return self._renew(chain_hash, offset)
        if value is not None:
            self._take_own(value, offset)
        self._next_offset = offset + 1
        return passed or self._moving.hash == chain_hash

    def _read(self, chain_hash: bytes, until: int) -> bool:
        """Take in the records below ``until``; whether one of them made ``chain_hash``."""
        if until <= self._next_offset:
            return False
        if self._log is None:
            agent_id = self.head.agent_id
            self._log = AgentLog(self._recovery, agent_id, self._partition, self._next_offset)
        passed = False
        for _, change in self._log.read_through(until - 1):
            if admit(self.head, change) is Admission.ADMITTED:
                self._moving = MovingHead(advance(self.head, change))
                passed |= self._moving.hash == chain_hash
        return passed

    def _take_own(self, value: bytes, offset: int) -> None:
        if self._moving.extend(value) is None:
            key = self.head.agent_id.encode()
            self._moving.take(parse(key, value, self._recovery.skips), value)
        if self._log is not None and self._log.subscription.next_offset == offset:
            self._log.subscription.next_offset += 1  # or it would be decoded, as a repetition

    def _renew(self, chain_hash: bytes, offset: int) -> bool | None:
        self.close()
        known = self.head
        recovered = self._recovery.look(known.agent_id, until=offset + 1)
        self._moving, self._next_offset = MovingHead(recovered.head), recovered.next_offset
        if self.head.hash == chain_hash:
            return True
        return False if self.head.sequence <= known.sequence + 1 else None

    def close(self) -> None:
        """Stop following."""
        if self._log is not None:
            self._log.close()
            self._log = None
