"""`doctor` behind a relay that delays each request."""

import pytest

import headwater
from headwater.cli.doctor import diagnose
from headwater.kafka.access import OPERATOR
from headwater.kafka.topics import connect_topics
from headwater.local import LocalKafka
from tests.support.relay import Relay

pytestmark = [pytest.mark.kafka, pytest.mark.long]


def test_doctor_names_a_slow_kafka_and_finds_no_problem():
    with Relay() as relay, LocalKafka(port=relay.broker, advertised=[relay.address]):
        config = headwater.Config(bootstrap_servers=relay.address, partitions=1)
        connect_topics(config)
        relay.delay(far_s=0.15)
        found = {each.check: each for each in diagnose(config, OPERATOR)}
        relay.delay()
    assert found["round trip"].message.startswith("Kafka is slow: ")
    assert (found["round trip"].level, found["round trip"].details["broker"]) == ("warning", 1)
    assert [each for each in found.values() if each.level == "problem"] == []
