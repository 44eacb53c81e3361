"""Questions about consumer groups while their coordinator does not answer."""

from concurrent.futures import Future
from types import SimpleNamespace

import pytest
from confluent_kafka import KafkaError, KafkaException

from headwater import Config, Unavailable
from headwater.kafka import clients
from headwater.kafka.access import _group_operations
from headwater.upgrade.stopped import check_no_services


def answering(*codes):
    left = list(codes)

    def describe(groups, **_):
        future = Future()
        future.set_exception(KafkaException(KafkaError(left.pop(0))))
        return {groups[0]: future}

    return SimpleNamespace(describe_consumer_groups=describe)


@pytest.mark.parametrize(
    "code", ["NOT_COORDINATOR", "COORDINATOR_LOAD_IN_PROGRESS", "COORDINATOR_NOT_AVAILABLE"]
)
def test_rights_are_asked_for_again_until_the_timeout(code):
    codes = getattr(KafkaError, code), KafkaError.GROUP_AUTHORIZATION_FAILED
    assert _group_operations(answering(*codes), "g", {"request_timeout": 60}) == {"g": set()}
    with pytest.raises(KafkaException, match=code):
        _group_operations(answering(*codes), "g", {"request_timeout": -1})


def test_an_upgrade_does_not_take_unlisted_groups_for_empty(monkeypatch):
    listed = Future()
    listed.set_result(SimpleNamespace(valid=[], errors=[KafkaError(KafkaError._TRANSPORT)]))
    admin = SimpleNamespace(list_consumer_groups=lambda **_: listed)
    monkeypatch.setattr(clients, "admin", lambda _: admin)
    with pytest.raises(Unavailable, match="not all brokers"):
        check_no_services(Config(bootstrap_servers="127.0.0.1:1"))
