"""Topics and groups on a broker with the limits and defaults of managed services."""

import json
from contextlib import closing

import pytest
from click.testing import CliRunner

from headwater.cli import cli
from headwater.concurrency.clock import wall_ms
from headwater.errors import ConfigError, TopicMismatch
from headwater.kafka import clients
from headwater.kafka.consume.reader import Reader
from headwater.kafka.groups.membership import Membership
from headwater.kafka.topics.setup import connect_fleet, connect_topics, find_problems
from tests.support.clusters import SENDERS_TIMES
from tests.support.managed import config_on, managed_kafka
from tests.support.processes import environment, eventually

pytestmark = pytest.mark.kafka

UNCLEAN, LAG, RATIO = (
    "unclean.leader.election.enable",
    "min.compaction.lag.ms",
    "min.cleanable.dirty.ratio",
)


@pytest.fixture(scope="module")
def kafka():
    with managed_kafka() as started:
        yield started


def doctor(config, *options, **env):
    """The level of each finding about topics, by its setting; else by its message."""
    words = ["doctor", "--json", "--role", "backup", *options]
    done = CliRunner().invoke(cli, words, env=environment(config) | env)
    found = [each for each in json.loads(done.stdout)["findings"] if each["check"] == "topics"]
    return {each["details"].get("setting", each["message"]): each["level"] for each in found}


@pytest.mark.parametrize(
    ("service", "refused"),
    [
        ("confluent", {"segment.bytes", RATIO}),
        (
            "serverless",
            {"segment.bytes", "segment.ms", "max.compaction.lag.ms", RATIO, LAG, UNCLEAN},
        ),
    ],
)
@pytest.mark.long
def test_only_refused_settings_are_left_out(kafka, service, refused):
    config = config_on(kafka, service)
    connect_fleet(config)
    levels = {key: "problem" if key == UNCLEAN else "warning" for key in refused}
    assert doctor(config, "--fix") == levels


@pytest.mark.parametrize(
    ("service", "topics", "reason"),
    [
        ("eventhubs", {}, "retention.ms cannot be -1"),
        ("express", {"segment.bytes": 1 << 26}, "segment.bytes cannot be 67108864"),
        ("any", {"evnts.segment.ms": 1}, "Unknown topic config name: evnts"),
    ],
)
def test_required_and_overridden_settings_are_never_left_out(kafka, service, topics, reason):
    config = config_on(kafka, service, topics=topics)
    with pytest.raises(ConfigError, match=reason):
        connect_topics(config)
    assert config.topic("events") not in clients.metadata(clients.admin(config), config).topics


def test_topics_with_unsafe_settings_work_and_doctor_corrects_them(kafka, caplog):
    config = config_on(kafka, "any")
    as_made = {
        UNCLEAN: "",
        "segment.ms": "",
        "snapshots": {"max.message.bytes": 262144, LAG: 0},
        "checkpoints.delete.retention.ms": 1000,
        "recovery.cleanup.policy": "delete,compact",
    }
    connect_fleet(config.with_(topics=as_made))
    assert connect_fleet(config) == 1
    assert f"{UNCLEAN}=true" in caplog.text
    assert doctor(config) == {
        **dict.fromkeys([UNCLEAN, "max.message.bytes", "delete.retention.ms"], "problem"),
        **dict.fromkeys([LAG, "segment.ms"], "warning"),
    }
    doctor(config, "--fix")
    eventually(lambda: not find_problems(config), 30, "the broker has the new settings")
    assert doctor(config) == {"all 19 exist with correct settings": "ok"}


def test_a_required_setting_can_be_overridden_and_doctor_warns(kafka):
    config = config_on(kafka, "any")
    connect_topics(config.with_(topics={"audit.retention.ms": 86400000}))
    with pytest.raises(TopicMismatch, match=r"audit has retention\.ms=86400000 and needs -1"):
        connect_topics(config)
    found = doctor(config, HEADWATER_TOPICS_AUDIT_RETENTION_MS="86400000")
    assert found["retention.ms"] == "warning"


def test_old_records_are_deleted_while_new_ones_arrive(kafka):
    config = config_on(kafka, "any", topics=SENDERS_TIMES)
    connect_topics(config)
    producer = clients.producer(config)
    hours = {config.topic("heartbeats"): 1, config.topic("commits"): 24}
    for topic, kept in hours.items():
        # The first record expires only after the second was written.
        for age_ms in (kept * 3_600_000 - 1000, 0):
            producer.produce(topic, b"", partition=0, timestamp=wall_ms() - age_ms)
            producer.flush(30)
    with closing(Reader(config, clients.POINT_READS)) as reader:
        eventually(lambda: all(reader.range(t, 0) == (1, 2) for t in hours), 30, "deleted", 0.2)


def test_groups_where_the_new_protocol_is_switched_off(kafka):
    config = config_on(kafka, "any")
    connect_topics(config)

    def join(properties):
        with closing(Membership(config.with_(kafka=properties), "group", "heartbeats")) as share:
            eventually(lambda: share.poll(0.1) or len(share.owned) == 4, 30, "it has joined")

    join({})
    with pytest.raises(ConfigError, match=r"cannot join .* with group\.protocol=consumer"):
        join({"group.protocol": "consumer"})
    with pytest.raises(ConfigError, match="Invalid session timeout"):
        join({"session.timeout.ms": 2000})
