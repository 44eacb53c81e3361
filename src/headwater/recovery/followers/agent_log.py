"""One agent's records as they arrive, as every other reader sees them."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterator
from contextlib import closing, suppress

from confluent_kafka import Message

from headwater.concurrency.threads import pause
from headwater.errors import UndecodableRecord
from headwater.kafka.consume.follower import Notify
from headwater.kafka.consume.reader import LogEndsEarlier
from headwater.kafka.consume.transaction_outcomes import transactional_id
from headwater.kafka.offsets import offset_of
from headwater.log.fold import PATCHING, Admission, FoldedAgent, admit, is_in_parts
from headwater.log.records import StateChange
from headwater.recovery.recover import Recovery

Records = Iterator[tuple[int, StateChange]]
"""Records, each with its offset."""

_AHEAD_BYTES = 1 << 20
_AGAIN_S = 0.05


class AgentLog:
    """An agent's records from one offset on, each returned once; for one thread at a time. They
    come from the connection's follower, or from the brokers where that does not have them.

    Reading raises :class:`Unprovable` once the next record was deleted, as events are when their
    changes are in snapshots: then a new recovery of the agent says where to follow it from.
    ``notify`` and ``relaxed`` are those of
    :meth:`~headwater.kafka.consume.follower.EventFollower.subscribe`.
    """

    def __init__(
        self,
        recovery: Recovery,
        agent_id: str,
        partition: int,
        start: int,
        notify: Notify | None = None,
        *,
        relaxed: bool = False,
    ) -> None:
        self._recovery = recovery
        self._partition = partition
        self._key = agent_id.encode()
        self._ahead: deque[Message] = deque()
        self.is_behind = False
        """Whether the last read without ``block`` ended at something that needs the brokers."""
        self.subscription = recovery.follower.subscribe(
            partition, self._key, start, notify, relaxed=relaxed
        )

    @property
    def next_offset(self) -> int:
        """Where the records begin that were not returned yet."""
        return offset_of(self._ahead[0]) if self._ahead else self.subscription.next_offset

    @property
    def has_read_ahead(self) -> bool:
        """Whether the next record is one that the follower may not have seen."""
        return bool(self._ahead)

    def read(
        self, agent: FoldedAgent | None = None, until: int = 0, *, block: bool = True
    ) -> Records:
        """The records that have arrived or are below ``until``, whether admitted or not. Those that
        extend ``agent`` have their whole patches; the caller folds each before it reads the next.
        """
        return self._records(max(until, self._arrived()), block, agent)

    def read_through(self, offset: int, own: Message | None = None) -> Records:
        """The records up to ``offset``, whether admitted or not; waits for them.

        ``own`` is the delivery report of the record there, sent outside of a transaction. All
        in-sync replicas have it, so only what precedes it has to be read.
        """
        if own is not None:
            yield from self._records(offset, True, None)
            if not self._ahead and self.subscription.next_offset == offset == own.offset():
                if own.key() == self._key:
                    self._ahead.append(own)
                self.subscription.next_offset = offset + 1
        yield from self._records(offset + 1, True, None)

    def close(self) -> None:
        """Stop following."""
        self.subscription.close()

    def _arrived(self) -> int:
        self._recovery.follower.check()
        return max(self.subscription.position, self.subscription.next_offset)

    def _records(self, until: int, block: bool, agent: FoldedAgent | None) -> Records:
        """All that may fail comes before a record is taken, so a later read can continue."""
        recovery = self._recovery
        self.is_behind = False
        while (message := self._next(until, block)) is not None:
            offset, change = offset_of(message), None
            if not block and transactional_id(message) is not None:
                self.is_behind = True
                return
            if recovery.transactions.counted(self._partition, [message]):
                with suppress(UndecodableRecord):  # the compactor sets it aside
                    change = self.subscription.parse(message, recovery.skips)
            if change is not None and agent is not None and _needs_parts(agent, change):
                if not block:
                    self.is_behind = True
                    return
                change = recovery.joined(agent.head, change, offset)
            if self._ahead:
                self._ahead.popleft()
            else:
                self.subscription.next_offset = offset + 1
            if change is not None:
                yield offset, change

    def _next(self, until: int, block: bool) -> Message | None:
        subscription = self.subscription
        while self.next_offset < until:
            message = self._ahead[0] if self._ahead else subscription.peek()
            if self.next_offset >= until:
                break
            if message is not None:
                return message
            if not block:
                self.is_behind = True
                break
            if subscription.next_offset < subscription.buffered_since:
                self._fetch(min(until, subscription.buffered_since))
            elif not subscription.wait(until):
                self._fetch(until)
        return None

    def _fetch(self, until: int) -> None:
        """Read ahead from the brokers, to before ``until`` or until that takes much memory."""
        deadline_s = time.monotonic() + self._recovery.config.read_timeout.total_seconds()
        while True:
            try:
                return self._scan(until)
            except LogEndsEarlier:  # another leader has the records
                if time.monotonic() > deadline_s:
                    raise
            self._recovery.doubt_leaders()
            pause(_AGAIN_S)

    def _scan(self, until: int) -> None:
        subscription, size_bytes = self.subscription, 0
        span = self._partition, subscription.next_offset, until
        with closing(self._recovery.undecided.topic("events").batches(*span)) as batches:
            for message in (m for batch in batches for m in batch if m.key() == self._key):
                self._ahead.append(message)
                subscription.next_offset = offset_of(message) + 1
                size_bytes += len(message)
                if size_bytes > _AHEAD_BYTES:
                    return
        subscription.next_offset = max(subscription.next_offset, until)


def _needs_parts(agent: FoldedAgent, change: StateChange) -> bool:
    is_large = change.kind in PATCHING and is_in_parts(change.patch)
    return is_large and admit(agent.head, change) is Admission.ADMITTED
