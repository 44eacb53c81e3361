"""An acknowledged record is on two replicas, or on the disk. The shared broker does not sync, and
other tests have ``disk_sync`` off: their topics are like those of earlier releases.
"""

import json

import pytest
from click.testing import CliRunner

import headwater
from headwater.cli import cli
from headwater.cli.run import local as commands
from headwater.encryption.keys import new_key
from headwater.errors import TopicMismatch
from headwater.kafka import clients
from headwater.kafka.topics.durability import CONSUMER_OFFSETS, TRANSACTION_STATE
from headwater.kafka.topics.setup import (
    connect_fleet,
    connect_topics,
    fetch_topic_settings,
    partition_counts,
)
from headwater.local import LocalKafka, data_dir
from headwater.upgrade.cluster import upgrade_cluster
from headwater.upgrade.topic_set import TopicSet, TopicShape
from tests.fault.conftest import CALM
from tests.support.clusters import fresh_config, ours
from tests.support.company import company_with
from tests.support.managed import config_on, managed_kafka
from tests.support.processes import environment
from tests.support.rebuilding import lose, say
from tests.support.stored import installed
from tools.write_fixture import read_fixture

pytestmark = pytest.mark.kafka

FLUSH, MIN_IN_SYNC = "flush.messages", "min.insync.replicas"


@pytest.fixture(autouse=True)
def up_ends_at_once(monkeypatch):
    monkeypatch.setattr(commands, "_supervise", lambda *_: None)


def strict(config):
    return config.with_(disk_sync=True)


def values(config, key, names=None):
    """The values of a setting in these topics, or else in all of the prefix."""
    admin = clients.admin(config)
    described = fetch_topic_settings(admin, config, names or [*partition_counts(admin, config)])
    return {each[key].value for each in described}


def doctor(config, *options):
    """The findings that are not ok, as check, level and topics."""
    variables = environment(config) | {"HEADWATER_DISK_SYNC": "true"}
    done = CliRunner().invoke(cli, ["doctor", "--json", *options], env=variables)
    findings = json.loads(done.stdout)["findings"]
    return [
        (each["check"], each["level"], each["details"].get("topics"))
        for each in findings
        if each["level"] == "problem" or (each["check"], each["level"]) == ("durability", "warning")
    ]


def assert_refused(config):
    with pytest.raises(TopicMismatch, match=r"power cut.*events.*`headwater doctor --fix`"):
        headwater.connect(strict(config)).open()


@pytest.mark.parametrize("topics", [{}, {MIN_IN_SYNC: ""}, {MIN_IN_SYNC: 2}])
def test_new_topics_with_one_replica_sync(headwater_kafka, topics):
    config = fresh_config(headwater_kafka, partitions=1, replication=1, topics=topics)
    connect_topics(strict(config))
    assert values(config, FLUSH) == {"1"}


def test_topics_that_do_not_sync_are_refused_until_doctor_corrects_them(headwater_kafka):
    connect_topics(config := fresh_config(headwater_kafka, partitions=1, replication=1))
    assert_refused(config)
    assert doctor(config, "--fix", "--role", "backup") == []  # which leaves Kafka's own topics
    connect_fleet(strict(config))


def test_the_topics_of_a_rebuild_or_an_upgrade_sync(headwater_kafka):
    config = strict(fresh_config(headwater_kafka))
    TopicSet(config).create({"index": TopicShape(replication=1, settings={}, ranges=[(0, 0)])})
    assert values(config, FLUSH) == {"1"}


@pytest.mark.long
def test_a_rebuild_succeeds_before_doctor_has_corrected_the_other_topics(headwater_kafka):
    config = fresh_config(headwater_kafka, partitions=1, replication=1, profile="default")
    with headwater.connect(config) as hw:
        say(hw, "chat", "hello")
    lose(config)
    variables = environment(config) | {"HEADWATER_DISK_SYNC": "true"}
    done = CliRunner().invoke(cli, ["rebuild", "--yes"], env=variables)
    assert done.exit_code == 0 and "doctor --fix" in done.output
    assert values(config, FLUSH, [config.topic("snapshots"), config.topic("index")]) == {"1"}


@pytest.mark.long
def test_all_topics_sync_after_an_upgrade_from_format_1(headwater_kafka):
    config = strict(installed(headwater_kafka, read_fixture(1)["whole"]["topics"]))
    upgrade_cluster(config)
    connect_topics(config)


def test_an_override_does_not_waive_the_sync(headwater_kafka):
    topics = {FLUSH: 1000, "flush.ms": 0}
    assert_refused(fresh_config(headwater_kafka, partitions=1, replication=1, topics=topics))


@pytest.mark.long
def test_doctor_reports_and_corrects_what_a_connect_refuses():
    with LocalKafka() as kafka:
        connect_topics(config := fresh_config(kafka, partitions=1))
        assert values(config, FLUSH) != {"1"}
        assert_refused(config)
        ours, *internal = doctor(config)
        assert ours[:2] == ("topics", "problem") and config.topic("events") in ours[2]
        assert internal == [
            ("durability", "problem", [TRANSACTION_STATE]),
            ("durability", "problem", [CONSUMER_OFFSETS]),
        ]
        assert doctor(config, "--fix") == []  # it also has the fleet's topics to create
        connect_fleet(strict(config))
        assert values(config, FLUSH, [TRANSACTION_STATE, CONSUMER_OFFSETS]) == {"1"}


@pytest.mark.long
def test_the_first_fix_leaves_nothing_to_correct():
    with LocalKafka() as kafka:
        assert doctor(fresh_config(kafka, partitions=1, encryption_key=new_key()), "--fix") == []


@pytest.mark.parametrize(
    ("command", "brokers"),
    [
        ("up", 1),
        pytest.param("kafka start", 1, marks=pytest.mark.long),
        pytest.param("kafka start --brokers 3", 3, marks=pytest.mark.long),
    ],
)
def test_a_running_local_broker_is_corrected(command, brokers, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    with LocalKafka(brokers, data_dir=data_dir(brokers), properties=CALM) as kafka:
        connect_topics(config := fresh_config(kafka, partitions=1))
        words = ["up", "--compactors", "0"] if command == "up" else command.split()
        variables = environment(config) | {"HEADWATER_DISK_SYNC": "true"}
        done = CliRunner().invoke(cli, words, env=variables)
        assert done.exit_code == 0, done.output
        connect_topics(strict(config))
        connect_topics(later := fresh_config(kafka, partitions=1))
        assert values(later, FLUSH) == {"1"}


@pytest.mark.long
def test_a_local_broker_syncs_the_topics_that_its_directory_has(tmp_path, monkeypatch):
    with LocalKafka(data_dir=tmp_path) as kafka:
        connect_topics(config := fresh_config(kafka, partitions=1))
    monkeypatch.delenv("HEADWATER_DISK_SYNC")
    with LocalKafka(data_dir=tmp_path) as kafka:
        connect_topics(strict(config.with_(bootstrap_servers=kafka.bootstrap_servers)))


def test_up_changes_no_other_broker(headwater_kafka):
    connect_topics(config := fresh_config(ours(headwater_kafka), partitions=1))
    variables = environment(config) | {"HEADWATER_DISK_SYNC": "true"}
    done = CliRunner().invoke(cli, ["up", "--compactors", "0"], env=variables)
    assert done.exit_code != 0 and "doctor --fix" in done.output
    assert values(config, FLUSH, [config.topic("events")]) != {"1"}


@pytest.mark.long
def test_three_brokers_whose_default_min_isr_is_one():
    lax = {MIN_IN_SYNC: "1", "transaction.state.log.min.isr": "1"}
    with LocalKafka(3, properties=CALM | lax) as kafka:
        for settings in ({"replication": 2}, *({"topics": {MIN_IN_SYNC: n}} for n in ("", 1))):
            connect_topics(config := strict(fresh_config(kafka, partitions=1, **settings)))
            assert values(config, FLUSH) == {"1"}

        config = fresh_config(kafka, partitions=1)
        connect_topics(config.with_(topics={MIN_IN_SYNC: 1}))
        assert_refused(config)
        assert doctor(config, "--fix") == []
        connect_fleet(strict(config))
        for names in (None, [TRANSACTION_STATE, CONSUMER_OFFSETS]):
            assert values(config, MIN_IN_SYNC, names) == {"2"}
            assert "1" not in values(config, FLUSH, names)


@pytest.mark.long
def test_doctor_says_that_hidden_internal_topics_are_not_checked():
    with company_with(["operator"]) as company:
        company.carry_out_plan("operator")
        config = company.config("operator")
        variables = environment(config) | company.credentials("operator")
        words = ["doctor", "--fix"]  # which this login may not do
        done = CliRunner().invoke(cli, words, env=variables | {"HEADWATER_DISK_SYNC": "true"})
    assert done.exit_code == 1 and "--add-config flush.messages=1" in done.stdout
    assert f"warning  durability: {TRANSACTION_STATE} is not checked" in done.stdout


@pytest.mark.long
def test_a_service_that_refuses_the_sync_needs_the_explicit_setting():
    with managed_kafka() as kafka:
        assert_refused(config := config_on(kafka, "serverless"))
        connect_topics(config)
