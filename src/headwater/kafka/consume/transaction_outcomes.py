"""Which records of transactions count, for readers that wait for no other transactions.

A reader of committed records stops at the partition's oldest open transaction, whatever that one
changes. So the events of agents are read uncommitted, and only where one of them has the header of
a transaction, its outcome is waited for.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Collection, Sequence

from confluent_kafka import Message

from headwater.concurrency.clock import back_offs
from headwater.concurrency.threads import pause
from headwater.errors import HeadwaterError, Unavailable
from headwater.kafka.consume.reader import ReaderPool
from headwater.kafka.headers import ATTEMPT_HEADER, HEADER, headers_of, raw_headers
from headwater.kafka.offsets import offset_of
from headwater.log.messages.dead_letters import Header

__all__ = [
    "ATTEMPT_HEADER",
    "HEADER",
    "LONGEST_S",
    "TransactionOutcomes",
    "header_pairs",
    "headers_of",
    "raw_headers",
    "transactional_id",
]

log = logging.getLogger("headwater.kafka")

LONGEST_S = 1.0
"""A transaction that keeps a reader waiting for longer is aborted. Its writer makes it again."""

_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.002, 0.02
# Records of a transaction are often near each other; starting anew costs a millisecond.
_GAP = 200


def header_pairs(message: Message) -> tuple[Header, ...]:
    """The headers of a record. Call it once for each record."""
    try:
        headers = raw_headers(message) or []
    except SystemError:
        # The client raises this for a name that is not UTF-8; a second call returns a null pointer.
        return (("(headers whose names are not UTF-8)", None),)
    pairs = headers.items() if isinstance(headers, dict) else headers
    return tuple(
        (name, value.encode() if isinstance(value, str) else value) for name, value in pairs
    )


def transactional_id(message: Message) -> str | None:
    """The transactional id that a record's header names."""
    headers = headers_of(message)
    if HEADER not in headers:
        return None
    value = headers[HEADER]
    return value.decode(errors="replace") if isinstance(value, bytes) else str(value)


class TransactionOutcomes:
    """Tells which records of one topic's transactions were committed. Thread-safe.

    ``end`` ends the transaction of a transactional id: one that was not decided yet is aborted.
    Without it, an open transaction is waited for until it ends by itself.
    """

    def __init__(self, topic: str, timeout_s: float, every: ReaderPool, stable: ReaderPool) -> None:
        self._topic = topic
        self._timeout_s = timeout_s
        self._every, self._stable = every, stable
        self.end: Callable[[str], None] | None = None

    def counted(self, partition: int, messages: Sequence[Message]) -> Sequence[Message]:
        """``messages`` of a partition, in order, without those of aborted transactions.

        Waits while the outcome is open. Raises :class:`Unavailable` if that takes too long, and
        :class:`Unprovable` if the records were deleted meanwhile.
        """
        marked = [offset_of(m) for m in messages if transactional_id(m) is not None]
        if not marked:
            return messages
        aborted = set(marked) - self.committed(partition, marked)
        return [m for m in messages if m.offset() not in aborted]

    def committed(self, partition: int, offsets: Collection[int]) -> set[int]:
        """Those of ``offsets``, each of a record in a transaction, whose transaction was committed.
        Waits and raises as :meth:`counted`.
        """
        self._await_decided(partition, max(offsets))
        with self._stable.lend() as reader:
            found = reader.get_many(self._topic, partition, offsets, _GAP)
            return {
                offset
                for offset in offsets
                if offset in found or reader.get_strict(self._topic, partition, offset) is not None
            }

    def left_open(self, prefix: str, partitions: int) -> set[str]:
        """The transactional ids that begin with ``prefix`` and have records behind the last stable
        offset of one of the ``partitions``: their transactions may be open.
        """
        found: set[str] = set()
        for partition in range(partitions):
            with self._every.lend() as every, self._stable.lend() as stable:
                start = stable.range(self._topic, partition)[1]
                end = every.range(self._topic, partition)[1]
                for batch in every.scan(self._topic, partition, start, end):
                    found.update(name for m in batch if (name := transactional_id(m)) is not None)
        return {name for name in found if name.startswith(prefix)}

    def _await_decided(self, partition: int, offset: int) -> None:
        """Wait until no transaction is open that began before or at ``offset``."""
        began_s = since_s = time.monotonic()
        known, pauses = -1, back_offs(_FIRST_PAUSE_S, _LONGEST_PAUSE_S)
        while True:
            with self._stable.lend() as reader:
                stable = reader.range(self._topic, partition)[1]
            if stable > offset:
                return
            now_s = time.monotonic()
            if stable != known:
                known, since_s = stable, now_s
            elif now_s - since_s > LONGEST_S and self.end is not None:
                self._end_oldest(partition, stable, self.end)
                since_s = time.monotonic()
            if now_s - began_s > self._timeout_s:
                raise Unavailable(
                    f"{self._topic}[{partition}]: a transaction is open since offset {stable}, and "
                    f"did not end in {self._timeout_s:g} s; try again, or run `headwater doctor`"
                )
            pause(next(pauses))

    def _end_oldest(self, partition: int, offset: int, end: Callable[[str], None]) -> None:
        """End the transaction whose first record is at ``offset``."""
        with self._every.lend() as reader:
            first = reader.get(self._topic, partition, offset)
        name = None if first is None else transactional_id(first)
        if name is None:
            return
        log.warning(
            "%s[%d]: aborting transaction %s, open for %g s",
            self._topic,
            partition,
            name,
            LONGEST_S,
        )
        try:
            end(name)
        except HeadwaterError as error:
            log.warning("transaction %s was not aborted: %s", name, error)
