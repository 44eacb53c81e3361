"""Offsets from an admin client."""

from concurrent.futures import Future
from types import SimpleNamespace

from confluent_kafka import OFFSET_INVALID

from headwater.kafka.offsets import LATEST, list_offsets, told_offsets
from tests.support.metadata import cluster_metadata


class Admin:
    """Gives the next of ``offsets`` for each partition that it is asked for, and then the last."""

    def __init__(self, *offsets):
        self.offsets = list(offsets)

    def list_topics(self, topic, timeout):
        return cluster_metadata(topic)

    def list_offsets(self, places, **_):
        answers = {place: Future() for place in places}
        for answer in answers.values():
            offset = self.offsets.pop(0) if len(self.offsets) > 1 else self.offsets[0]
            answer.set_result(SimpleNamespace(offset=offset))
        return answers


def test_an_invalid_offset_is_no_answer():
    """Librdkafka gives it for some partitions of a topic that was just created."""
    assert list_offsets(Admin(0, OFFSET_INVALID, 7), "new", [0, 1], LATEST, 60) == {0: 0, 1: 7}
    assert told_offsets(Admin(0, OFFSET_INVALID), "new", [0, 1], LATEST, 0.1) == {0: 0}
