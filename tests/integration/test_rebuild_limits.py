"""On brokers with limits, a rebuild succeeds, or refuses before it deletes a table."""

import random
import time

import pytest
from confluent_kafka.admin import (
    AclBinding,
    AclOperation,
    AclPermissionType,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    ResourcePatternType,
    ResourceType,
)

import headwater
from headwater import ConfigError
from headwater.kafka import clients
from headwater.kafka.topics.setup import described_settings, present_binding
from headwater.local import LocalKafka
from headwater.upgrade.topic_set import TopicSet
from streams.rebuild import job, rebuild
from tests.support.clusters import fresh_config
from tests.support.company import add_rights, company_with
from tests.support.managed import config_on, managed_kafka
from tests.support.processes import eventually
from tests.support.rebuilding import BOTH, back_up, compact, lose, prune, say, states
from tests.support.restoring import restored

pytestmark = pytest.mark.kafka


@pytest.fixture(autouse=True)
def short_lease(monkeypatch):
    monkeypatch.setattr(job, "LEASE_S", 0.5)


def config_of(kafka, **settings):
    return fresh_config(kafka, partitions=1, profile="default", lease="30s", **settings)


def written(config, agents=1, size_bytes=10):
    with headwater.connect(config) as hw:
        for number in range(agents):
            say(hw, f"chat-{number}", random.Random(number).randbytes(size_bytes))
        hw.checkpoint("chat-0")
    compact(config)
    return states(config)


def alter(config, name, key, value):
    entry = ConfigEntry(key, str(value), incremental_operation=AlterConfigOpType.SET)
    change = ConfigResource(ResourceType.TOPIC, config.topic(name), incremental_configs=[entry])
    admin = clients.admin(config)
    admin.incremental_alter_configs([change])[change].result(60)
    eventually(lambda: described_settings(config, name)[key].value == str(value), 60, key)


def assert_refused(config, cause, **options):
    before = present_binding(config)
    for is_dry in (True, False):
        with pytest.raises(ConfigError, match=f"{cause}.*No table was deleted"):
            rebuild(config, dry_run=is_dry, **options)
    assert present_binding(config) == before


@pytest.mark.long
def test_a_rebuild_and_a_restore_succeed_where_old_timestamps_are_refused(tmp_path):
    with LocalKafka(properties={"log.message.timestamp.before.max.ms": "15000"}) as kafka:
        before = written(config := config_of(kafka))
        back_up(config, tmp_path)
        prune(config)
        time.sleep(15)
        assert rebuild(config).replaced
        restored(copy := config.with_(prefix=f"copy-{config.prefix}"), str(tmp_path))
        assert states(config) == states(copy) == before


def test_batches_fit_a_lower_size_limit_and_a_larger_record_is_refused(headwater_kafka):
    before = written(config := config_of(headwater_kafka), agents=4, size_bytes=60_000)
    alter(config, "snapshots", "max.message.bytes", 50_000)
    assert_refused(config, "max.message.bytes=50000")
    alter(config, "snapshots", "max.message.bytes", 100_000)
    assert rebuild(config).replaced
    assert states(config) == before


@pytest.mark.long
def test_a_mend_that_events_would_refuse_shows_before_any_advice_to_delete(headwater_kafka):
    written(config := config_of(headwater_kafka))
    with headwater.connect(config) as hw:
        hw.send("chat-0", "lost")
        compact(config)
        prune(config)
        for number in range(4):
            hw.send("chat-0", random.Random(number).randbytes(50_000))
    alter(config, "events", "max.message.bytes", 100_000)
    assert_refused(config, "events has max.message.bytes", partial=True)


@pytest.mark.long
def test_a_missing_table_would_inherit_the_size_limit_of_the_brokers():
    with LocalKafka(properties={"message.max.bytes": "50000"}) as kafka:
        written(config := config_of(kafka), size_bytes=60_000)
        lose(config, ["snapshots"])
        assert_refused(config.with_(topics={"max.message.bytes": ""}), "max.message.bytes=50000")


@pytest.mark.long
def test_replicas_that_the_brokers_cannot_provide_are_found_first(headwater_kafka):
    written(config := config_of(headwater_kafka))
    lose(config, ["index"])
    assert_refused(config.with_(replication=9), "[Rr]eplication")
    alter(config, "snapshots", "min.insync.replicas", 9)
    assert_refused(config, "min.insync.replicas=9")


@pytest.mark.long
def test_a_policy_that_came_after_the_tables_is_asked_first():
    with managed_kafka(limits_changes=False) as kafka:
        before = written(config := config_on(kafka, "express", profile="default", lease="30s"))
        alter(config, "snapshots", "segment.bytes", 1 << 26)
        assert_refused(config.with_(topics={"snapshots.segment.bytes": 1 << 26}), "cannot be")
        assert "segment.bytes" in rebuild(config).warnings[0]
        assert "segment.bytes" not in TopicSet(config).shape("snapshots").settings
        assert states(config) == before


@pytest.mark.long
def test_the_rights_to_create_and_delete_the_two_tables_are_enough():
    def allow(operations, names, pattern="LITERAL", kind=ResourceType.TOPIC):
        who = ResourcePatternType[pattern], "User:keeper", "*"
        rights = [
            AclBinding(kind, config.prefix + name, *who, AclOperation[op], AclPermissionType.ALLOW)
            for op in operations.split()
            for name in names
        ]
        add_rights(company.admin(), rights)

    with company_with(["keeper"]) as company:
        before = written(config := config_of(company.kafka).with_(prefix=company.prefix))
        keeper = company.config("keeper")
        allow("READ WRITE DESCRIBE_CONFIGS", [""], "PREFIXED")
        allow("WRITE", [""], "PREFIXED", ResourceType.TRANSACTIONAL_ID)
        allow("READ", [""], "PREFIXED", ResourceType.GROUP)
        allow("CREATE", BOTH)
        allow("DELETE", ["layout", "index"])
        assert_refused(keeper, "right to Delete topic company.snapshots")
        allow("DELETE", ["snapshots"])
        assert "are not tried" in rebuild(keeper).warnings[0]
        assert states(config) == before
