"""A transactional writer on a real Kafka."""

import time
from contextlib import closing

import pytest

from headwater.errors import Fenced
from headwater.kafka.writer import take_over_id

pytestmark = pytest.mark.kafka


def test_a_writer_that_is_fenced_between_two_records_says_so(config, hw):
    """Callers repeat their transaction after `Fenced`, and give up after other terminal errors."""
    topic = config.topic("events")

    def write_for_long(writer):
        for _ in range(3000):
            writer.put(topic, 0, b"key", None)
            time.sleep(0.01)

    with closing(take_over_id(config, "twice", "events", "writing")) as writer:
        take_over_id(config, "twice", "events", "fencing").close()
        writer.begin()
        with pytest.raises(Fenced):
            write_for_long(writer)
