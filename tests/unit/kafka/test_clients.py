"""Settings of Kafka clients."""

from __future__ import annotations

import subprocess
import sys
from typing import Any

import pytest
from confluent_kafka import KafkaError, KafkaException

from headwater import Config
from headwater.kafka import clients


def test_a_consumer_accepts_larger_messages_than_a_fetch_has_by_default() -> None:
    """A limit of fetches below that of messages would be refused by librdkafka."""
    large = Config(bootstrap_servers="none:1", kafka={"message.max.bytes": 10_000_000})
    clients.consumer(large, clients.SCANS).close()


def test_classes_that_a_tracing_library_has_replaced_are_not_used() -> None:
    """OpenTelemetry's instrumentation replaces them before the application is imported."""
    code = """
import confluent_kafka
plain = confluent_kafka.Consumer, confluent_kafka.Producer
confluent_kafka.Consumer, confluent_kafka.Producer = (type("Traced", (c,), {}) for c in plain)
from headwater import Config
from headwater.kafka import clients
config = Config(bootstrap_servers="127.0.0.1:1")
made = clients.consumer(config, {}), clients.producer(config).client
print(*(type(each).__name__ for each in made))
made[0].close()
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert done.stdout.split() == ["Consumer", "Producer"], done.stderr


class MortalProducer:
    """In place of librdkafka's producer. A fatal error ends it, and what was in flight."""

    def __init__(self) -> None:
        self.sent: list[str] = []
        self.fatal = False

    def produce(self, topic: str) -> None:
        """Take a record."""
        if self.fatal:
            raise KafkaException(KafkaError(KafkaError._FATAL))
        self.sent.append(topic)

    def flush(self, _: float) -> int:
        """The first call after the error raises it."""
        if self.fatal:
            raise KafkaException(KafkaError(KafkaError.OUT_OF_ORDER_SEQUENCE_NUMBER, fatal=True))
        return 0

    def purge(self) -> None:
        """Nothing is left."""

    def __len__(self) -> int:
        return 0


def test_a_producer_is_replaced_after_a_fatal_error(monkeypatch: pytest.MonkeyPatch) -> None:
    """Whichever call raises it; any other error is the caller's."""
    made: list[Any] = []

    def make(*_: object, **__: object) -> MortalProducer:
        made.append(MortalProducer())
        return made[-1]  # type: ignore[no-any-return]

    monkeypatch.setattr(clients, "producer", make)
    lasting = clients.LastingProducer(Config(bootstrap_servers="none:1"))
    lasting.produce("a")
    made[0].fatal = True
    lasting.produce("b")
    made[1].fatal = True
    assert lasting.flush(0) == 0
    lasting.produce("c")
    assert [each.sent for each in made] == [["a"], ["b"], ["c"]]
    other = KafkaException(KafkaError(KafkaError.MSG_SIZE_TOO_LARGE))
    assert not lasting.replace(lasting.client, other)
