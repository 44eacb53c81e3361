"""A broker that does not answer is asked for leaders less and less often."""

from types import SimpleNamespace
from unittest.mock import Mock

from confluent_kafka import KafkaError, KafkaException

from headwater.kafka import clients


def test_unanswered_requests_back_off(monkeypatch):
    client = Mock()
    client.list_topics.side_effect = KafkaException(KafkaError(KafkaError._TIMED_OUT))
    search = clients.LeaderSearch(client)
    for step in range(300):
        monkeypatch.setattr(clients, "time", SimpleNamespace(monotonic=lambda s=step: s / 100))
        search.waited("events", step / 100)
    assert 3 <= client.list_topics.call_count <= 10
