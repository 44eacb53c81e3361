"""The records of a session that were sent: which are acknowledged, and which are in doubt."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum

from confluent_kafka import KafkaError, Message

from headwater.concurrency.locks import SafeLock
from headwater.concurrency.threads import Caller
from headwater.kafka.errors import NO_OFFSET
from headwater.kafka.offsets import offset_of
from headwater.producer.ownership.lease import Lease


class Delivery(Enum):
    """What a delivery report says of one record."""

    SENT = "sent"
    """There is no report yet."""
    ACKNOWLEDGED = "acknowledged"
    """Stored while the lease held, so no other process's claim precedes it."""
    UNPROVEN = "acknowledged, but not within the owner's lease"
    """Stored, but readers may refuse it. Also used if the partition has lost earlier records."""
    FAILED = "not acknowledged"
    """The report has an error. The record may be in the log nevertheless."""


# A member of an enum takes several times as long to look up as a global.
_SENT, _ACKNOWLEDGED = Delivery.SENT, Delivery.ACKNOWLEDGED


@dataclass(slots=True)
class Receipt:
    """Whether a report of outcomes has reached ``caller``."""

    caller: Caller
    delivered: bool = False


class PendingRecord:
    """One record that was sent. The producer calls it with the delivery report."""

    __slots__ = (
        "abandoned", "awaited", "caller", "checkpoint_id", "delivery", "dropped", "error", "flight",
        "hash", "notify", "offset", "receipts", "report", "settled", "version",
    )  # fmt: skip

    def __init__(
        self,
        flight: InFlightRecords,
        chain_hash: bytes,
        version: int,
        checkpoint_id: str | None = None,
        caller: Caller | None = None,
    ) -> None:
        self.flight = flight
        """The records that were sent under the same claim, among which it is settled in order."""
        self.hash = chain_hash
        """The hash of the agent's head if readers admit the record."""
        self.version = version
        """The agent's version after an owner's record. A checkpoint does not raise it."""
        self.delivery = _SENT
        # settled: readers admit the record. dropped: they never will. With neither, it is unknown.
        # awaited: its caller has begun to wait for that outcome, which it does not at WEAK.
        # abandoned: that wait has ended without the outcome, so any caller's flush may report it.
        self.settled = self.dropped = self.awaited = self.abandoned = False
        self.checkpoint_id = checkpoint_id
        """Set only for the record of an owner's checkpoint."""
        self.caller = caller
        """The thread or task that made the change."""
        self.receipts: tuple[Receipt, ...] = ()
        """One for each `OutcomeReport` that includes the record."""
        self.offset = -1
        """Negative until the record is acknowledged."""
        self.report: Message | None = None
        """The message of the delivery report, unless that report has an ``error``."""
        self.error: KafkaError | None = None
        self.notify: Callable[[], object] | None = None
        """Called when the record gets its outcome, and when a delivery report or `stop` ends the
        wait for it. That may happen on any thread, and more than once."""

    @property
    def reported(self) -> bool:
        """Whether any caller has learned its outcome after a doubt."""
        return any(receipt.delivered for receipt in self.receipts)

    def reported_to(self, caller: Caller) -> bool:
        """Whether ``caller`` has learned its outcome after a doubt."""
        return any(receipt.delivered and receipt.caller is caller for receipt in self.receipts)

    @property
    def has_failed(self) -> bool:
        """Whether its report has an error, and not merely no offset. An owner raises ``InDoubt``
        for such a record; after a report without an offset, it reads the log instead.
        """
        return self.delivery is Delivery.FAILED and self.error is not NO_OFFSET

    def wait_is_over(self) -> bool:
        """Whether it is settled, or waiting for its delivery report will not settle it."""
        return self.settled or self.flight.doubt is not None or self.flight.frozen

    def __call__(self, error: KafkaError | None, message: Message) -> None:
        """Take the delivery report."""
        self.flight.delivered(self, error, message)


@dataclass(frozen=True, slots=True, kw_only=True)
class Settled:
    """The outcome of changes that were in doubt: versions that are in the log, versions that are
    not, and ids of checkpoints that are not.
    """

    applied: tuple[int, ...] = ()
    dropped: tuple[int, ...] = ()
    dropped_checkpoints: tuple[str, ...] = ()

    @classmethod
    def of(cls, records: Sequence[PendingRecord]) -> Settled:
        """The outcome of these records."""
        dropped = [p for p in records if p.dropped]
        return cls(
            applied=tuple(p.version for p in records if p.settled and p.checkpoint_id is None),
            dropped=tuple(p.version for p in dropped if p.checkpoint_id is None),
            dropped_checkpoints=tuple(p.checkpoint_id for p in dropped if p.checkpoint_id),
        )


class InFlightRecords:
    """A *flight*: the unsettled records that a session has sent under one claim.

    A record is *settled* once it and all before it were acknowledged while the lease held. At the
    first that was not, the flight is in *doubt*: what is behind it extends a record that may not
    be in the log, so that Kafka's acknowledgement of it says nothing.
    """

    __slots__ = (
        "_generation",
        "_lease",
        "_lock",
        "_on_rewound",
        "doubt",
        "frozen",
        "interrupted",
        "next_offset",
        "queue",
        "sending",
    )  # fmt: skip

    def __init__(
        self,
        lease: Lease,
        generation: int,
        *,
        interrupted: bool = False,
        start: int = 0,
        on_rewound: Callable[[int, int], None] | None = None,
    ) -> None:
        self._on_rewound = on_rewound
        """Called with a record's offset and ``next_offset`` if the record is acknowledged below
        that, which means that the partition has lost records."""
        self._lease = lease
        self._generation = generation
        """The lease's generation in which the claim was made. Each expiry begins a new one."""
        self._lock = SafeLock()
        self.queue: deque[PendingRecord] = deque()
        """The unsettled records, oldest first. Each extends the one before."""
        self.doubt: PendingRecord | None = None
        """The first record whose report did not prove it, or whose wait ended early. While this is
        set, the session settles the flight before it sends another record."""
        self.interrupted = interrupted
        """Set while a record is handed to the producer and the session advances past it. It stays
        set if an exception, which a signal can raise at any instruction, ends that early: the
        record may then have been sent or not. It is also set once a new claim must decide."""
        self.sending: PendingRecord | None = None
        """The record that is being handed over. After an interruption it stays, even once it is
        settled, since the session's state does not have it yet."""
        self.frozen = False
        """Whether acknowledgements no longer settle records, because a new claim or a release may
        precede these records in the log. It is never cleared."""
        self.next_offset = start
        """An offset that the log has reached: ``start``, then after the last settled record."""

    def add(
        self,
        chain_hash: bytes,
        version: int,
        checkpoint_id: str | None = None,
        caller: Caller | None = None,
    ) -> PendingRecord:
        """A new record, behind all others, that is about to be sent."""
        self.interrupted = True
        pending = PendingRecord(self, chain_hash, version, checkpoint_id, caller)
        self.queue.append(pending)
        self.sending = pending
        return pending

    def withdraw(self) -> None:
        """Forget the newest record: it was certainly not sent, or its transaction has ended."""
        self.queue.pop()
        self.interrupted, self.sending = False, None

    @property
    def reported(self) -> bool:
        """Whether every record has its delivery report."""
        with self._lock:
            return all(p.delivery is not _SENT for p in self.queue)

    def calm(self) -> bool:
        """Whether all records are settled and no send was interrupted, so that no new claim is
        needed. Once all are settled, this clears ``doubt``.
        """
        with self._lock:
            self._settle()
            if not self.queue:
                self.doubt = None
            return not self.queue and not self.interrupted

    def freeze(self) -> tuple[PendingRecord, ...]:
        """Stop settling by acknowledgements, and return the unsettled records. A record that is
        acknowledged from now on may be behind the new claim by which the session settles them.
        """
        with self._lock:
            self._settle()
            self.stop()
            return tuple(self.queue)

    def unknown_to_callers(self) -> list[PendingRecord]:
        """Of a frozen flight: the records without an outcome, and one that was settled though its
        sending was interrupted.
        """
        found = [p for p in self.queue if not (p.settled or p.dropped)]
        return [*found, self.sending] if self.sending and self.sending.settled else found

    def reopen(self, pending: PendingRecord) -> None:
        """Make the newest record unsettled again, and leave its outcome to a new claim. It was
        acknowledged, but a STRONG change's read of the log did not find it in the chain.
        """
        with self._lock:
            self.interrupted = self.frozen = True
            pending.settled = False
            self.queue.appendleft(pending)

    def stop(self) -> None:
        """Let no further acknowledgement settle a record. Takes no lock."""
        self.frozen = True
        self._notify_all()

    def _notify_all(self) -> None:
        for waiting in tuple(self.queue):  # another thread may be adding one
            if waiting.notify is not None:
                waiting.notify()

    def suspect(self, pending: PendingRecord) -> None:
        """The wait for ``pending`` ended early: nothing may follow before it is settled."""
        with self._lock:
            if self.doubt is None:
                self.doubt = pending

    def delivered(self, pending: PendingRecord, error: KafkaError | None, message: Message) -> None:
        """Take a delivery report; it may come from any thread."""
        with self._lock:
            if error is not None:
                pending.error = error
                pending.delivery = Delivery.FAILED
            else:
                pending.report = message
                pending.offset = offset_of(message)
                held = self._lease.holds(self._generation)
                if 0 <= pending.offset < self.next_offset and self._on_rewound is not None:
                    self._on_rewound(pending.offset, self.next_offset)
                    held = False
                pending.delivery = _ACKNOWLEDGED if held else Delivery.UNPROVEN
            self._settle()
            if self.doubt is None and pending.delivery is not _ACKNOWLEDGED:
                self.doubt = pending
                self._notify_all()

    def _settle(self) -> None:
        """Settle the oldest records, as far as they are acknowledged."""
        queue = self.queue
        while not self.frozen and queue and queue[0].delivery is _ACKNOWLEDGED:
            first = queue[0]
            first.settled = True
            self.next_offset = first.offset + 1
            if first.notify is not None:
                first.notify()
            queue.popleft()
