"""The properties that each kind of client gets, and which errors are refused logins."""

import pytest
from confluent_kafka import KafkaError

from headwater import Config
from headwater.errors import ConfigError
from headwater.kafka import clients
from headwater.kafka.errors import is_refused_login, is_retryable


def properties(kind, given, own=()):
    return clients._properties(Config(bootstrap_servers="unused", kafka=given), kind, dict(own))


@pytest.mark.parametrize(
    ("kind", "own", "kept"),
    [
        ("admin", {}, set()),
        ("producer", {}, {"linger.ms"}),
        ("consumer", {}, {"session.timeout.ms"}),
        ("consumer", {"group.protocol": "consumer"}, {"group.remote.assignor"}),
    ],
)
def test_each_client_gets_what_applies_to_it(kind, own, kept):
    given = {"linger.ms": 1, "session.timeout.ms": 45000, "group.remote.assignor": "range"}
    given |= {"group.id": "theirs", "enable.auto.commit": True, "schema.registry.url": "x"}
    assert properties(kind, given, own).keys() & given.keys() == kept


def test_other_spellings_of_a_property_follow_the_same_rules():
    given = {"topic.auto.offset.reset": "latest", "topic.blacklist": ".*"}
    given |= {"default.topic.config": {"auto.offset.reset": "latest"}}
    assert properties("consumer", given) == properties("consumer", {})
    with pytest.raises(ConfigError, match="acks"):
        properties("producer", {"default.topic.config": {"acks": 0}})


def test_repeating_a_reserved_value_changes_nothing():
    given = {"isolation.level": "read_committed", "acks": -1, "enable.idempotence": True}
    assert properties("consumer", given, clients.UNDECIDED)["isolation.level"] == "read_uncommitted"


@pytest.mark.parametrize(
    "name", ["acks", "delivery.report.only.error", "transactional.id", "reconnect.backoff.ms"]
)
def test_other_values_are_refused(name):
    with pytest.raises(ConfigError, match=name):
        properties("producer", {name: "other"})


@pytest.mark.parametrize(
    ("given", "bounds"),
    [
        ({}, (10, 500)),
        ({"security.protocol": "ssl"}, (500, 2000)),
        ({"reconnect.backoff.ms": 1000}, (1000, 1000)),
        ({"security.protocol": "ssl", "reconnect.backoff.max.ms": 100}, (100, 100)),
    ],
)
def test_reconnect_back_off(given, bounds):
    found = properties("admin", given)
    assert (found["reconnect.backoff.ms"], found["reconnect.backoff.max.ms"]) == bounds


@pytest.mark.parametrize(
    ("code", "text"),
    [
        (KafkaError._AUTHENTICATION, "handshake failed: Local: Broker transport failure"),
        (KafkaError._AUTHENTICATION, "SASL authentication error: Too many connects"),
        (KafkaError._SSL, "SSL handshake failed: Disconnected"),
    ],
)
def test_an_interrupted_login_is_not_a_refusal(code, text):
    assert is_retryable(KafkaError(code, text)) and not is_refused_login(KafkaError(code, text))
