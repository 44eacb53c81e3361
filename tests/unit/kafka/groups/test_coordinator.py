"""Questions about consumer groups while their coordinator does not answer."""

from concurrent.futures import Future
from types import SimpleNamespace
from weakref import WeakSet

import pytest
from confluent_kafka import KafkaError, KafkaException

from headwater import Config, Unavailable
from headwater.backup.restore import exclusive
from headwater.kafka import clients
from headwater.kafka.groups import coordinator
from headwater.kafka.topics.acls import _group_operations
from headwater.upgrade import stopped

CONFIG = Config(bootstrap_servers="127.0.0.1:1")


class Admin:
    """Answers one request with the next error; never, for None."""

    def __init__(self, codes, clients_alive):
        assert not clients_alive, "the client of an earlier request would free its memory twice"
        clients_alive.add(self)
        self.code = codes.pop(0)

    def describe_consumer_groups(self, groups, request_timeout, **_):
        assert request_timeout == 3600
        future = Future()
        if self.code is not None:
            future.set_exception(KafkaException(KafkaError(self.code)))
        return {groups[0]: future}


def answer_with(monkeypatch, *codes):
    monkeypatch.setattr(clients, "admin", lambda _: Admin(left, alive))
    monkeypatch.setattr(coordinator, "_FIRST_ATTEMPT_S", 0.01)
    left, alive = list(codes), WeakSet()


@pytest.mark.parametrize(
    "code", ["NOT_COORDINATOR", "COORDINATOR_LOAD_IN_PROGRESS", "COORDINATOR_NOT_AVAILABLE", None]
)
def test_rights_are_asked_for_again_by_a_new_client_until_the_timeout(monkeypatch, code):
    codes = code and getattr(KafkaError, code), KafkaError.GROUP_AUTHORIZATION_FAILED
    answer_with(monkeypatch, *codes)
    assert _group_operations(CONFIG, "g") == {"g": set()}
    answer_with(monkeypatch, *codes)
    with pytest.raises(KafkaException, match=code or "_TIMED_OUT"):
        coordinator.describe_group(CONFIG, "g", 0.01)


@pytest.mark.parametrize("command", [stopped, exclusive], ids=["upgrade", "restore-cluster"])
def test_a_command_does_not_take_unlisted_groups_for_empty(monkeypatch, command):
    listed = Future()
    listed.set_result(SimpleNamespace(valid=[], errors=[KafkaError(KafkaError._TRANSPORT)]))
    admin = SimpleNamespace(list_consumer_groups=lambda **_: listed)
    monkeypatch.setattr(clients, "admin", lambda _: admin)
    with pytest.raises(Unavailable, match="not all brokers"):
        command.check_no_services(CONFIG)
