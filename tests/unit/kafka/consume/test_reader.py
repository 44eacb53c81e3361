"""What a reader makes of a client's answers while brokers fail over."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from confluent_kafka import KafkaError, KafkaException, TopicPartition

from headwater import Config
from headwater.errors import Unavailable
from headwater.kafka import clients
from headwater.kafka.consume import reader
from tests.support.metadata import cluster_metadata

CONFIG = Config(bootstrap_servers="unused:9092")


class Leaderless:
    """A consumer that knows partition 0 of a topic, but no leader for its first questions.

    librdkafka then calls the partition unknown: see the conformance test of the simulation.
    """

    def __init__(self, questions: int) -> None:
        self._questions = questions

    def _answer(self) -> None:
        self._questions -= 1
        if self._questions >= 0:
            raise KafkaException(KafkaError(KafkaError._UNKNOWN_PARTITION))

    def get_watermark_offsets(self, place: TopicPartition, timeout: float) -> tuple[int, int]:
        self._answer()
        return 3, 7

    def offsets_for_times(
        self, places: list[TopicPartition], timeout: float
    ) -> list[TopicPartition]:
        self._answer()
        return [TopicPartition(places[0].topic, places[0].partition, 5)]

    def list_topics(self, topic: str, timeout: float) -> Any:
        return cluster_metadata(topic)


Ask = Callable[[reader.Reader], Any]
ASK: dict[str, Ask] = {
    "ends": lambda asking: asking.range("events", 0),
    "time": lambda asking: asking.first_after("events", 0, 1000),
}


@pytest.fixture
def connect(monkeypatch: pytest.MonkeyPatch) -> Callable[[int, float], reader.Reader]:
    """Makes readers whose first questions find no leader, with a read timeout in seconds."""

    def made(questions: int, timeout_s: float) -> reader.Reader:
        monkeypatch.setattr(reader, "consumer", lambda *_: Leaderless(questions))
        config = CONFIG.with_(read_timeout=timedelta(seconds=timeout_s))
        return reader.Reader(config, clients.POINT_READS)

    return made


@pytest.mark.parametrize("question", ASK)
def test_a_partition_without_a_leader_is_unavailable_and_not_unknown(
    question: str, connect: Callable[[int, float], reader.Reader]
) -> None:
    with pytest.raises(Unavailable, match="has no leader"):
        ASK[question](connect(1000, 0.1))


def test_a_question_is_answered_once_there_is_a_leader(
    connect: Callable[[int, float], reader.Reader],
) -> None:
    assert ASK["ends"](connect(2, 30)) == (3, 7)
    assert ASK["time"](connect(2, 30)) == 5
