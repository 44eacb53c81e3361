"""A transactional writer on a real Kafka."""

import gc
import time
import weakref
from contextlib import closing

import pytest

from headwater.errors import Fenced
from headwater.kafka.produce.writer import take_over_id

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


@pytest.mark.parametrize("is_settled", [False, True], ids=["writing", "committing"])
def test_a_fenced_writer_is_freed(config, hw, is_settled):
    """Each client holds one of the process's 1,024 keys for thread-local storage."""
    name, topic = config.prefix + "freed", config.topic("events")

    def fenced_writer():
        writer = take_over_id(config, name, "events", "writing")
        try:
            with closing(writer), writer.transaction():
                if is_settled:
                    writer.put(topic, 0, b"key", None)
                    writer.settle()
                take_over_id(config, name, "events", "fencing").close()
                if not is_settled:
                    writer.put(topic, 0, b"key", None)
        except Fenced:
            return weakref.ref(writer)
        pytest.fail("the writer was not fenced")

    reference = fenced_writer()
    gc.collect()
    assert reference() is None
