"""A signal that arrives while confluent-kafka converts headers."""

import os
import signal
import time

import pytest
from confluent_kafka import Producer

from headwater.kafka.headers import with_headers


class SoftTimeLimit(Exception):
    pass


class SignallingName:
    def __str__(self):
        os.kill(os.getpid(), signal.SIGUSR1)
        time.sleep(0.05)
        return "name"


def soft_limit(*_):
    raise SoftTimeLimit


@pytest.mark.timeout(60, method="thread")  # the other method is a handler of its own
@pytest.mark.parametrize(
    ("handler", "raised"),
    [(soft_limit, SoftTimeLimit), (signal.default_int_handler, KeyboardInterrupt)],
)
def test_the_exception_reaches_the_caller_as_itself(handler, raised):
    producer = Producer({"log_level": 0})
    before = signal.signal(signal.SIGUSR1, handler)
    try:
        with pytest.raises(raised):
            with_headers(producer.produce, "topic", b"", headers=[(SignallingName(), b"")])
        with pytest.raises(TypeError, match="header value"):
            with_headers(producer.produce, "topic", b"", headers=[("name", 1)])
    finally:
        signal.signal(signal.SIGUSR1, before)
        producer.purge()
