"""One agent's records as they arrive, without those of aborted transactions."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterator
from contextlib import closing, suppress
from itertools import chain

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
"""A read from the brokers stops once it holds this many bytes of the agent's records."""
_RETRY_PAUSE_S = 0.05


class AgentLog:
    """An agent's records from one offset on, each returned once. Use it from one thread at a time.

    The records come from the connection's follower, or from the brokers if the follower lacks them.
    ``notify`` and ``relaxed`` are passed to
    :meth:`~headwater.kafka.consume.follower.EventFollower.subscribe`.

    A read raises :class:`Unprovable` if retention has deleted the next record. Snapshots then have
    its change, so the caller must recover the agent again, and follow it from there.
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
        """Records from outside the follower that were not returned yet. They all precede
        ``subscription.next_offset``.
        """
        self.is_behind = False
        """Whether the last read without ``block`` ended at something that needs the brokers."""
        self.subscription = recovery.follower.subscribe(
            partition, self._key, start, notify, relaxed=relaxed
        )

    @property
    def next_offset(self) -> int:
        """The offset from which records were not returned yet."""
        return offset_of(self._ahead[0]) if self._ahead else self.subscription.next_offset

    @property
    def has_read_ahead(self) -> bool:
        """Whether the next record is one that the follower may not have seen."""
        return bool(self._ahead)

    def read(
        self, agent: FoldedAgent | None = None, until: int = 0, *, block: bool = True
    ) -> Records:
        """The records that have arrived or are below ``until``, whether admitted or not.

        A record that extends ``agent`` has its whole patch. For that, the caller must fold each
        record before it takes the next.
        """
        return self._records(max(until, self._arrived_until()), block=block, agent=agent)

    def read_through(self, offset: int, own: Message | None = None) -> Records:
        """The records up to ``offset``, whether admitted or not; waits for them.

        ``own`` is the delivery report of the record there, sent outside of a transaction. All
        in-sync replicas have it, so only what precedes it has to be read.
        """
        if own is not None:
            yield from self._records(offset)
            is_next = not self._ahead and self.subscription.next_offset == offset
            if is_next and own.offset() == offset:
                if own.key() == self._key:
                    self._ahead.append(own)
                self.subscription.next_offset = offset + 1
        yield from self._records(offset + 1)

    def close(self) -> None:
        """Stop following."""
        self.subscription.close()

    def _arrived_until(self) -> int:
        """The offset below which records have arrived. Raises the error of a failed follower."""
        self._recovery.follower.check()
        return max(self.subscription.position, self.subscription.next_offset)

    def _records(
        self, until: int, *, block: bool = True, agent: FoldedAgent | None = None
    ) -> Records:
        """Yield the records below ``until``.

        Every step that may fail comes before the record is consumed, so that a later read can
        continue with the same record.
        """
        recovery = self._recovery
        self.is_behind = False
        while (message := self._peek(until, block)) is not None:
            offset = offset_of(message)
            if not block and transactional_id(message) is not None:
                self.is_behind = True  # the outcome of its transaction may need a request
                return
            change = None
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

    def _peek(self, until: int, block: bool) -> Message | None:
        """The next record below ``until``, without consuming it. None if there is none, or if it
        would take a wait and ``block`` is false.
        """
        subscription = self.subscription
        while self.next_offset < until:
            message = self._ahead[0] if self._ahead else subscription.peek()
            if self.next_offset >= until:  # `peek` moves past the records of other agents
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
        """Read ahead from the brokers, up to before ``until`` or up to ``_AHEAD_BYTES``."""
        deadline_s = time.monotonic() + self._recovery.config.read_timeout.total_seconds()
        while True:
            try:
                return self._scan(until)
            except LogEndsEarlier:  # another leader has the records
                if time.monotonic() > deadline_s:
                    raise
            self._recovery.doubt_leaders()
            pause(_RETRY_PAUSE_S)

    def _scan(self, until: int) -> None:
        subscription = self.subscription
        topic = self._recovery.undecided.topic("events")
        size_bytes = 0
        with closing(topic.batches(self._partition, subscription.next_offset, until)) as batches:
            for message in chain.from_iterable(batches):
                if message.key() != self._key:
                    continue
                self._ahead.append(message)
                subscription.next_offset = offset_of(message) + 1
                size_bytes += len(message)
                if size_bytes > _AHEAD_BYTES:
                    return
        subscription.next_offset = max(subscription.next_offset, until)


def _needs_parts(agent: FoldedAgent, change: StateChange) -> bool:
    """Whether folding a change needs a read from the brokers: its patch is stored in other records.
    The patch of a refused change is never applied, so its parts are not read.
    """
    is_large = change.kind in PATCHING and is_in_parts(change.patch)
    return is_large and admit(agent.head, change) is Admission.ADMITTED
