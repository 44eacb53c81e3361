"""What the worker logs of its Kafka client's lines."""

import logging
from logging.handlers import BufferingHandler

import pytest

from streams.insights.worker import summarise_client_logs


@pytest.fixture
def handler(monkeypatch):
    logger = logging.getLogger("aiokafka")
    monkeypatch.setattr(logger, "handlers", [])
    monkeypatch.setattr(logger, "propagate", True)
    summarise_client_logs()
    (added,) = logger.handlers
    yield added
    added.flush()


def test_an_outage_is_logged_once_and_hides_no_other_error(handler, monkeypatch):
    monkeypatch.setattr(logging.root, "handlers", [shown := BufferingHandler(10_000)])
    client, fetcher = logging.getLogger("aiokafka"), logging.getLogger("aiokafka.consumer.fetcher")
    for attempt in range(3000):
        client.error("Unable connect to node with id %s: %s", attempt % 3, "Connection refused")
    client.error("Unable connect to node with id %s: %s", 1, "SASL authentication failed")
    fetcher.error("Unexpected error", exc_info=ValueError("first"))
    fetcher.error("Unexpected error", exc_info=ValueError("second"))
    handler.flush()
    assert [each.getMessage() for each in shown.buffer] == [
        "aiokafka: Unable connect to node with id 0: Connection refused",
        "aiokafka: Unable connect to node with id 1: SASL authentication failed",
        "Unexpected error",
        "Unexpected error",
        "2999 more lines like this one: aiokafka: Unable connect to node with id 2: "
        "Connection refused",
    ]
    assert str(shown.buffer[3].exc_info[1]) == "second"
