"""Services join their groups by the protocol that works, or say why they cannot."""

from contextlib import ExitStack, closing, suppress

import pytest
from confluent_kafka import KafkaException

from headwater.errors import ConfigError
from headwater.kafka import clients
from headwater.kafka.groups import membership
from headwater.kafka.groups.coordinator import describe_group
from headwater.kafka.topics.setup import connect_fleet, connect_topics
from headwater.local import LocalKafka
from tests.support.clusters import fresh_config
from tests.support.processes import eventually, programs

pytestmark = pytest.mark.kafka

CLASSIC = {"group.protocol": "classic"}


@pytest.fixture
def join(request):
    with ExitStack() as stack:

        def make(config, properties=None, topic="heartbeats"):
            connect_topics(config)
            own = config.with_(kafka=properties or {})
            group = config.prefix + request.node.name
            return stack.enter_context(closing(membership.Membership(own, group, topic)))

        yield make


def poll_until(true, *shares):
    def polled():
        for share in shares:
            share.poll()
        return true()

    eventually(polled, 60, "the group has settled")


@pytest.mark.parametrize("protocol", ["consumer", "classic"])
def test_a_member_shares_with_those_of_either_protocol(config, join, protocol):
    first = join(config, {"group.protocol": protocol})
    poll_until(lambda: len(first.owned) == 4, first)
    second = join(config)
    poll_until(lambda: len(first.owned) == len(second.owned) == 2, first, second)
    assert not first.owned & second.owned
    assert protocol == "classic" or second.member.protocol == "consumer"


def test_a_member_without_partitions_has_joined(config, join, monkeypatch):
    first = join(config, topic="audit")
    poll_until(lambda: first.owned, first)
    monkeypatch.setattr(membership, "_CHECK_S", 0.5)
    spare = join(config, topic="audit")
    poll_until(lambda: spare.member.joined, first, spare)
    assert (spare.owned, spare.member.protocol) == (set(), "consumer")


@pytest.mark.parametrize("polled", [False, True], ids=["queued", "assigned"])
@pytest.mark.parametrize("protocol", ["consumer", "classic"])
def test_no_callback_runs_in_a_terminating_client(config, monkeypatch, protocol, polled):
    """There, librdkafka may never answer the callback's request."""
    calls, group = [], f"{config.prefix}closing-{protocol}-{polled}"

    class Noting(clients.Consumer):
        def close(self):
            calls.append("close")
            super().close()

    def is_assigned():
        with suppress(KafkaException):
            members = describe_group(config, group, 30).members
            return any(each.assignment.topic_partitions for each in members)

    connect_topics(config)
    monkeypatch.setattr(clients, "Consumer", Noting)
    monkeypatch.setattr(membership, "_LEAVE_S", 60)
    share = membership.Membership(
        config.with_(kafka={"group.protocol": protocol}),
        group,
        "heartbeats",
        assigned=lambda _: calls.append("assign"),
        revoked=lambda _: calls.append("revoke"),
    )
    with closing(share):
        eventually(is_assigned, 60, "the coordinator has assigned partitions")
        if polled:
            poll_until(lambda: share.owned, share)
    share.close()  # closing twice is allowed
    if polled:
        assert calls == ["assign", "revoke", "close"]
        assert not is_assigned()
    else:
        assert calls in (["revoke", "close"], ["close"])


@pytest.mark.long
def test_every_service_exits_after_a_fatal_error(config, tmp_path):
    connect_fleet(config)
    env = {"HEADWATER_KAFKA_GROUP_REMOTE_ASSIGNOR": "none", "HEADWATER_BACKUP": f"{tmp_path}/to"}
    with programs(config, tmp_path) as started:
        commands = (["compact"], ["detect"], ["heal"], ["backup", "run"])
        for service in [started.start(words[0], "headwater", words, **env) for words in commands]:
            assert service.wait(90) > 0
            assert "cannot join the consumer group" in service.tail()


@pytest.mark.long
def test_a_missing_coordinator_is_an_error_and_an_outage_is_not(join, monkeypatch, caplog):
    monkeypatch.setattr(membership, "_CHECK_S", 0.1)
    monkeypatch.setattr(membership, "_CHECKS", 2)
    with LocalKafka(properties={"offsets.topic.replication.factor": "3"}) as kafka:
        share = join(fresh_config(kafka), CLASSIC)
        kafka.kill(1)
        poll_until(lambda: caplog.text.count("not joined yet") > 2, share)
        kafka.start_node(node=1)
        with pytest.raises(ConfigError, match="no coordinator admits"):
            poll_until(lambda: False, share)
