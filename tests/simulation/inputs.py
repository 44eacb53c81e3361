"""Members of a consumer group that book deposits in transactions, and poll while they hold some."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import closing, suppress

from confluent_kafka import Consumer, Message, Producer

import headwater
from headwater.errors import InputRevoked, RetryableError
from tests.simulation import kernel
from tests.simulation.broker import cluster as brokers
from tests.simulation.ledger import BrokenPromise

DEPOSITS = "deposits"
"""The application's own topic, its group, and the agent that has the offset of each deposit."""


class Deposits:
    """What the tellers do, and which deposits were reported as booked."""

    def __init__(self, is_closing: Callable[[], bool]) -> None:
        self._is_closing = is_closing
        self._booked: set[int] = set()

    def run_teller(self, config: headwater.Config) -> None:
        """One process, which joins the group again and again."""
        if DEPOSITS not in brokers.cluster.topics:
            brokers.cluster.create(DEPOSITS, 1, {})
        servers = {"bootstrap.servers": config.bootstrap_servers}
        group = {**servers, "group.id": DEPOSITS, "auto.offset.reset": "earliest"}
        producer = Producer(servers)
        while not self._is_closing():
            with (
                suppress(RetryableError),
                headwater.connect(config) as hw,
                closing(Consumer({**group, "max.poll.interval.ms": 2000})) as consumer,
            ):
                consumer.subscribe([DEPOSITS])
                self._work(hw, producer, consumer)

    def _work(self, hw: headwater.Client, producer: Producer, consumer: Consumer) -> None:
        held: deque[Message] = deque()
        while not self._is_closing():
            producer.produce(DEPOSITS, b"", None, 0)
            held += [each for each in consumer.consume(2, 0.3) if each.error() is None]
            if kernel.sim.rnd() < 0.1:
                kernel.sim.sleep(3)  # so slow that it loses the partition
            with suppress(RetryableError):  # also in doubt: a second attempt must not count again
                if held:
                    self._book(hw, consumer, held[0])
                    held.popleft()
            kernel.sim.sleep(0.3)

    def _book(self, hw: headwater.Client, consumer: Consumer, message: Message) -> None:
        with suppress(InputRevoked):
            with hw.transaction() as tx:
                tx.change(DEPOSITS).messages.append(message.offset())
                tx.consume(consumer, message)
            self._booked.add(message.offset() or 0)

    def check(self, hw: headwater.Client) -> None:
        """Each deposit that was reported as booked is there, and none twice."""
        found = list(hw.get(DEPOSITS).state.messages) if self._booked else []
        if len(set(found)) < len(found) or not self._booked.issubset(found):
            raise BrokenPromise(f"the deposits {sorted(self._booked)} were booked as {found}")
