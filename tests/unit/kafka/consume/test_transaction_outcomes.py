"""Which events of transactions count, with a partition in memory."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import pytest
from confluent_kafka import Message

from headwater.errors import Unavailable, Unprovable
from headwater.kafka.consume import transaction_outcomes as transactions
from headwater.kafka.consume.reader import LogEndsEarlier
from headwater.kafka.consume.transaction_outcomes import (
    HEADER,
    TransactionOutcomes,
    transactional_id,
)


class Partition:
    """A partition, and the readers of it: ``committed`` are offsets that committed reads return."""

    def __init__(self, committed: Sequence[int], start: int, stable: int) -> None:
        self.committed, self.start, self.stable = committed, start, stable
        self.asked = 0
        self.beyond: Sequence[int] = ()
        """Offsets that a leader that was replaced does not have yet."""
        self.late: Sequence[int] = ()
        """Offsets that such a leader did not have when it was asked first."""

    @contextmanager
    def lend(self) -> Iterator[Any]:
        """A reader."""
        yield self

    def range(self, *_: object) -> tuple[int, int]:
        """The first offset, and the last stable one."""
        self.asked += 1
        return self.start, self.stable

    def get_many(self, _: str, __: int, offsets: Sequence[int], *___: object) -> dict[int, bytes]:
        """Committed records."""
        return {offset: b"" for offset in offsets if offset in self.committed}

    def get_strict(self, _: str, __: int, offset: int) -> Message | None:
        """A committed record, of a log that may end before or begin after it."""
        if offset < self.start:
            raise Unprovable("it was deleted")
        if offset in self.beyond:
            raise LogEndsEarlier("try again")
        return event(offset) if offset in self.late else None

    def get(self, _: str, __: int, offset: int) -> Message:
        """A record in any state."""
        return event(offset, f"writer-of-{offset}")


def event(offset: int, name: str | None = None) -> Message:
    """An event, in a transaction if that has a name."""
    headers: Any = None if name is None else [("other", b""), (HEADER, name.encode())]
    return Message(offset=offset, headers=headers)


def outcomes(partition: Any, timeout_s: float = 1.0) -> TransactionOutcomes:
    """Those of the partition's transactions."""
    return TransactionOutcomes("events", timeout_s, partition, partition)


def test_events_outside_of_transactions_need_no_read() -> None:
    """As almost all events do not."""
    partition, events = Partition([], 0, 0), [event(1), event(2)]
    assert outcomes(partition).counted(0, events) is events
    assert partition.asked == 0


def test_events_of_aborted_transactions_are_left_out() -> None:
    """In any order with others."""
    partition = Partition([2], 0, 9)
    events = [event(1), event(2, "a"), event(3, "b"), event(4)]
    assert [m.offset() for m in outcomes(partition).counted(0, events)] == [1, 2, 4]


def test_a_deleted_event_is_not_taken_for_an_aborted_one() -> None:
    """Else an older state would be returned as the newest."""
    with pytest.raises(Unprovable, match="it was deleted"):
        outcomes(Partition([], 3, 9)).counted(0, [event(2, "a")])


def test_the_oldest_open_transaction_is_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    """One after another, as long as they hide the event. Without rights this is waited for."""
    monkeypatch.setattr(transactions, "LONGEST_S", 0.01)
    partition, ended = Partition([5], 0, 2), []
    waiting = outcomes(partition, 0.1)
    with pytest.raises(Unavailable, match="open since offset 2"):
        waiting.counted(0, [event(5, "mine")])

    def end(name: str) -> None:
        ended.append(name)
        partition.stable = {2: 4, 4: 6}[partition.stable]

    waiting.end = end
    assert len(waiting.counted(0, [event(5, "mine")])) == 1
    assert ended == ["writer-of-2", "writer-of-4"]


def test_a_header_of_another_application_is_no_error() -> None:
    """Its name may not be UTF-8, which the client reports by a SystemError."""

    class Foreign:
        def headers(self) -> None:
            raise SystemError

        def set_headers(self, headers):
            self.headers = lambda: headers

    foreign: Any = Foreign()
    assert transactional_id(foreign) is None
    assert transactional_id(event(1, "name")) == "name"


def test_an_event_that_an_old_leader_does_not_have_is_not_taken_for_an_aborted_one() -> None:
    """The outcome may be known from the new leader, and the event be asked of the old one."""
    partition = Partition([], 0, 9)
    partition.late = [2]
    assert outcomes(partition).committed(0, [2, 3]) == {2}
    partition.beyond = [2]
    with pytest.raises(LogEndsEarlier):
        outcomes(partition).committed(0, [2, 3])
