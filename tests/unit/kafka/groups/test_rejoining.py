"""A member joins its group again, although calls of its stranded consumer never return."""

import threading
from unittest.mock import Mock

import pytest
from confluent_kafka import KafkaException, TopicPartition

from headwater import Config, Unavailable
from headwater.kafka.groups import membership

PLACES = [TopicPartition("t", 0)]


def consumer():
    return Mock(poll=lambda _: None)


def call_back(client, name):
    client.subscribe.call_args.kwargs[name](client, PLACES)


@pytest.fixture
def group(monkeypatch):
    def hang(**_):
        ended.wait(30)
        returned.append(True)

    ended, returned, old = threading.Event(), [], consumer()
    old.close = old.commit = hang
    monkeypatch.setattr(membership, "clients", clients := Mock(FOLLOWING={}))
    clients.consumer.side_effect = [old, consumer()]
    clients.stranded_check().finds.return_value = False
    config = Config(bootstrap_servers="127.0.0.1:1", kafka={"group.protocol": "consumer"})
    group = membership.Membership(config, "group", "t")
    call_back(old, "on_assign")
    yield group
    group.close()
    assert not returned
    ended.set()


def test_a_stranded_member_loses_its_partitions_once(group):
    old = group.member.consumer
    membership.clients.stranded_check().finds.return_value = True
    group.poll()
    call_back(old, "on_assign")
    assert not (group.owned or group.member.joined)
    call_back(group.member.consumer, "on_assign")
    call_back(old, "on_revoke")
    call_back(old, "on_lost")
    assert group.owned == {0}


def test_a_commit_without_an_answer_fails_and_the_member_joins_again(group, monkeypatch):
    monkeypatch.setattr(membership, "_COMMIT_S", 0)
    membership.clients.consumer.side_effect = [Unavailable("no token"), new := consumer()]
    for _ in range(2):
        with pytest.raises(KafkaException):
            group.member.commit(PLACES)
    with pytest.raises(Unavailable):
        group.poll()
    assert not group.owned
    group.poll()
    assert group.member.consumer is new
