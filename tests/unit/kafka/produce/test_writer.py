"""Writers: what waits to be sent, and takeovers."""

from __future__ import annotations

import warnings
from types import SimpleNamespace
from typing import Any, cast

import pytest
from confluent_kafka import KafkaError, KafkaException, Message, Producer

from headwater.errors import Unavailable
from headwater.kafka.produce.writer import OnDemandWriter, TransactionalWriter, Writer


class _Producer:
    """Notes how many records wait when they are flushed."""

    def __init__(self) -> None:
        self.waiting = 0
        self.flushed: list[int] = []

    def produce(self, *args: Any, **options: Any) -> None:
        """Take one record."""
        self.waiting += 1

    def flush(self, timeout_s: float) -> int:
        """Send all."""
        self.flushed.append(self.waiting)
        self.waiting = 0
        return 0


def test_no_more_records_wait_than_one_request_takes() -> None:
    """In a transaction; a larger record is sent alone."""
    producer = _Producer()
    writer = TransactionalWriter(lambda: cast(Producer, producer), 1.0)
    for _ in range(12):
        writer.put("snapshots", 0, b"k", bytes(190_000))
    writer.put("snapshots", 0, b"k", bytes(1_100_000))
    writer.put("snapshots", 0, b"k", b"")
    writer.settle()
    assert producer.flushed == [4, 4, 4, 1, 1]


class _Failing(_Producer):
    """Writes no record at first."""

    def produce(self, *args: Any, **options: Any) -> None:
        """Take one record, and report it."""
        error = None if self.flushed else KafkaError(KafkaError.NOT_ENOUGH_REPLICAS)
        options["on_delivery"](error, Message(offset=7))


def test_a_writer_can_be_used_again_after_an_error() -> None:
    """The error is that of the records before, not of the next ones."""
    producer = _Failing()
    offsets: list[int] = []
    writer = Writer(cast(Producer, producer), 1.0, "writing")
    writer.put("checkpoints", 0, b"k", b"1", offsets.append)
    with pytest.raises(Unavailable):
        writer.settle()
    writer.put("checkpoints", 0, b"k", b"2", offsets.append)
    writer.settle()
    assert offsets == [7]


def test_a_writer_on_demand_is_replaced_after_an_error_and_only_then():
    producers, closed = [], []

    def make():
        producers.append(producer := _Failing())
        producer.flushed = [0] * (len(producers) > 1)  # only the first one fails
        producer.purge, producer.close = lambda: None, lambda: closed.append(producer)
        return Writer(producer, 1.0)

    writer = OnDemandWriter(make)
    with pytest.raises(Unavailable):
        writer.write("chunks", 0, [(b"k", b"1")])
    assert closed == producers
    assert [writer.write("chunks", 0, [(b"k", b"2")]) for _ in range(2)] == [(7,), (7,)]
    assert (len(producers), len(closed)) == (2, 1)


def test_closing_hides_only_the_warnings_of_the_producer():
    def close():
        warnings.warn("Producer abort_transaction failed during close: x", RuntimeWarning, 1)
        warnings.warn("of another thread", RuntimeWarning, 1)

    with warnings.catch_warnings(record=True, action="always") as shown:
        Writer(SimpleNamespace(purge=lambda: None, close=close), 1.0).close()
    assert [str(each.message) for each in shown] == ["of another thread"]


def test_closing_does_not_hide_a_signal():
    def close():
        raise SystemError("returned a result with an exception set") from KeyboardInterrupt()

    with pytest.raises(KeyboardInterrupt):
        Writer(SimpleNamespace(purge=lambda: None, close=close), 1.0).close()


def test_a_failed_producer_without_transactions_is_not_fenced():
    def flush(timeout):
        raise SystemError("returned a result with an exception set")

    with pytest.raises(Unavailable, match="try again"):
        Writer(SimpleNamespace(flush=flush), 1.0).settle()


class _Starting:
    """A client that is initialised at once if it is ``ready``, else asks until it is closed."""

    def __init__(self, *, ready: bool) -> None:
        self.ready = ready
        self.closed = False

    def init_transactions(self, timeout_s: float) -> None:
        """Wait for the coordinator."""
        if not self.ready:
            raise KafkaException(KafkaError(KafkaError._TIMED_OUT, retriable=True))

    def list_topics(self, topic: str, timeout: float) -> None:
        """Connect."""

    def purge(self) -> None:
        """Nothing waits to be sent."""

    def close(self) -> None:
        """Stop asking."""
        self.closed = True


def test_producers_that_are_replaced_during_a_takeover_are_closed() -> None:
    """Their next attempts would fence the one that replaces them."""
    made: list[_Starting] = []

    def make() -> Producer:
        made.append(_Starting(ready=len(made) == 2))
        return cast(Producer, made[-1])

    writer = TransactionalWriter(make, 1.0)
    writer.take_over("snapshots")
    assert cast(_Starting, writer.producer) is made[2]
    assert [each.closed for each in made] == [True, True, False]
