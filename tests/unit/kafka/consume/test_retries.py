"""The setting `retries`."""

from unittest.mock import Mock

import pytest
from confluent_kafka import KafkaError, KafkaException

from headwater import Config, ConfigError, Unavailable
from headwater.kafka import clients
from headwater.kafka.consume import reader


def configured(retries):
    return Config.load({"HEADWATER_RETRIES": retries}, bootstrap_servers="unused:1")


@pytest.mark.parametrize(("retries", "calls"), [("0", 1), ("3", 4), ("5", 6), ("", 6)])
def test_a_read_asks_a_failing_leader_so_often(monkeypatch, retries, calls):
    failure = KafkaException(KafkaError(KafkaError.NOT_LEADER_FOR_PARTITION))
    consumer = Mock(list_topics=Mock(side_effect=failure))
    consumer.get_watermark_offsets.side_effect = [*[failure] * 5, (0, 7)]
    monkeypatch.setattr(clients, "Consumer", Mock(return_value=consumer))
    reading = reader.Reader(configured(retries), {})
    if calls == 6:
        assert reading.range("events", 0) == (0, 7)
    else:
        with pytest.raises(Unavailable):
            reading.range("events", 0)
    assert consumer.get_watermark_offsets.call_count == calls


@pytest.mark.parametrize(("retries", "given"), [("0", 1), ("3", 3), ("", None)])
def test_producers_get_the_limit(monkeypatch, retries, given):
    monkeypatch.setattr(clients, "Producer", made := Mock())
    clients.producer(configured(retries))
    assert made.call_args.args[0].get("retries") == given


@pytest.mark.parametrize("retries", ["-1", "often", "9999999999"])
def test_a_wrong_limit_is_refused(retries):
    with pytest.raises(ConfigError, match="retries"):
        configured(retries)
