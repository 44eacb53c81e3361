"""`headwater feed` on a real broker. `fault/test_feed_consumers.py` kills and suspends it."""

import json
import time
from contextlib import closing
from datetime import date

import jsonschema
import pytest
from click.testing import CliRunner
from confluent_kafka.admin import NewTopic

import headwater
from headwater.backup.restore.exclusive import check_no_services
from headwater.cli import cli
from headwater.encryption import new_key
from headwater.errors import Conflict, TopicMismatch
from headwater.kafka import clients
from headwater.kafka.encryption.data_keys import rotate_keys
from headwater.kafka.errors import NEEDS_NEW_WRITER
from headwater.kafka.groups.feed_lag import read_feeds
from headwater.kafka.produce.writer import take_over_id
from headwater.kafka.topics.setup import connect_fleet, connect_topics, described_settings
from headwater.upgrade.topic_set import TopicSet
from streams.feed import writer as feed_writer
from streams.feed.rows import DEFAULT_FIELDS, row_schema
from streams.feed.topic import FeedTopic
from streams.feed.writer import PartitionWriter
from streams.rebuild import job, rebuild
from tests.integration.test_encryption import lagging
from tests.support.clusters import fresh_config
from tests.support.damage import erase_partition
from tests.support.living import Echo, node_in_process
from tests.support.processes import await_logged, environment, eventually
from tests.support.rebuilding import back_up, compact, lose, produce, prune, say
from tests.support.restoring import restored
from tests.support.stage import compacting
from tests.support.state_feeds import await_row, feed_records, feeding

pytestmark = pytest.mark.kafka


@pytest.fixture
def config(headwater_kafka, monkeypatch):
    monkeypatch.setattr(job, "LEASE_S", 0.5)
    return fresh_config(headwater_kafka, partitions=1, profile="default", lease="30s")


def run(config, *arguments):
    return CliRunner().invoke(cli, arguments, env=environment(config))


def feed_topic(config):
    return FeedTopic(config, config.topic("states"), connect_topics(config), DEFAULT_FIELDS)


def create_topic(config, partitions=1, **settings):
    admin, name = clients.admin(config), config.topic("states")
    settings = {key.replace("_", "."): value for key, value in settings.items()}
    admin.create_topics([NewTopic(name, partitions, 1, config=settings)])[name].result(60)
    eventually(lambda: name in admin.list_topics(timeout=10).topics, 30, "the topic exists")


def test_rows_follow_states_labels_and_deletions(config):
    with headwater.connect(config) as hw, compacting(config), feeding(config):
        say(hw, "a", "hello", date(2026, 1, 2))
        row = await_row(config, "a", version=2, lifecycle="active", kind=None, error=None)
        assert row["state"]["messages"] == ["hello", {"$date": "2026-01-02"}]
        jsonschema.validate(row, row_schema(DEFAULT_FIELDS))
        hw.set_labels("a", {"team": "x"})
        assert await_row(config, "a", version=2, labels={"team": "x"})["state"] == row["state"]
        written = len(feed_records(config))
        say(hw, "a")  # a claim and a release are no news
        say(hw, "large", "x" * 1_000_000)
        await_row(config, "large", version=1, error="too_large", state=None)
        assert [key for key, _ in feed_records(config)[written:] if key != "large"] == []
        hw.delete("a", erase=True)
        await_row(config, "a")


def test_a_change_of_lifecycle_alone_writes_a_row(config):
    with headwater.connect(config) as hw, compacting(config), feeding(config):
        hw.start("e", kind=Echo)
        await_row(config, "e", version=1, kind="Echo", lifecycle="active")
        hw.stop("e")
        await_row(config, "e", version=1, lifecycle="stopped")
        hw.start("e", kind=Echo)
        await_row(config, "e", version=1, lifecycle="active")
        with node_in_process(config, "node"):
            eventually(lambda: hw.status("e") == "waiting", 60, "the node has the agent")
            assert run(config, "pause", "e", "--yes").exit_code == 0
            await_row(config, "e", lifecycle="paused")
            hw.cancel("e")
            await_row(config, "e", lifecycle="cancelled")


def test_a_restart_writes_only_news_and_other_fields_need_a_new_topic(config):
    with headwater.connect(config) as hw, compacting(config):
        for name in "ab":
            say(hw, name, 1)
            with feeding(config, ("step",)):
                await_row(config, name, version=1, state={"step": 0})
                compact(config)
                await_idle(config)
        assert [key for key, _ in feed_records(config)] == ["a", "b"]
        with pytest.raises(TopicMismatch, match="--fields step,"), feeding(config):
            pass
        TopicSet(config).delete(["states"])
        eventually(lambda: not has_topic(config), 60, "the topic is deleted")
        with feeding(config, ("messages",)):
            await_row(config, "a", state={"messages": [1]})


def has_topic(config):
    return config.topic("states") in clients.admin(config).list_topics(timeout=10).topics


def await_idle(config):
    admin = clients.admin(config)
    eventually(lambda: [e.lag for e in read_feeds(admin, config)[0]] == [0], 60, "no lag", 0.1)


def test_an_unprovable_agent_gets_a_row_that_says_so(config):
    with headwater.connect(config) as hw:
        say(hw, "lost", 1)
        compact(config)
        erase_partition(config, 0)
        say(hw, "sound", 1)
        with compacting(config), feeding(config):
            await_row(config, "lost", version=1, error="unprovable", state=None)
            await_row(config, "sound", version=1, error=None)


def test_a_former_writer_adds_no_record_not_even_an_aborted_one(config):
    with closing(feed_topic(config)) as topic:
        topic.prepare()
        with closing(PartitionWriter(config, topic, 0)) as former:
            former.write([(b"a", b"1")])
            with closing(PartitionWriter(config, topic, 0)) as successor:
                successor.write([(b"a", None)])
                with pytest.raises(NEEDS_NEW_WRITER):
                    former.write([(b"a", b"2")])
    assert feed_records(config) == [("a", 1), ("a", None)]


def test_an_idle_feed_disconnects_its_producers_and_still_writes(config, monkeypatch):
    taken = []
    monkeypatch.setattr(feed_writer, "_IDLE_S", 0)
    monkeypatch.setattr(feed_writer, "take_over_id", lambda *a: taken.append(a) or take_over_id(*a))
    with headwater.connect(config) as hw, compacting(config), feeding(config):
        for version in (1, 2):
            say(hw, "a", version)
            await_row(config, "a", version=version)
    assert len(taken) >= 2


def test_an_idle_partition_gets_a_record_also_across_restarts(config):
    config = config.with_(snapshots_keep="1h", erase_within="9h")
    with closing(feed_topic(config)) as topic:
        topic.prepare()
        assert described_settings(config, "states")["max.compaction.lag.ms"].value == "3600000"

        def restart():
            with closing(PartitionWriter(config, topic, 0)) as writer:
                writer.tend()
            return [key for key, _ in feed_records(config)]

        assert restart() == []
        then_ms = int(time.time() - 1900) * 1000
        produce(config, "states", b"a", None, headers=topic.headers, timestamp=then_ms)
        assert restart() == restart() == ["a", "!erasure"]


def test_an_existing_topic_gets_the_limit_for_erasure_and_keeps_its_tombstones(config):
    create_topic(config, cleanup_policy="compact", max_compaction_lag_ms=str(10**10))
    refusal = pytest.raises(TopicMismatch, match=r"max\.compaction\.lag\.ms")
    connect_topics(config)
    with refusal, feeding(config.with_(create_topics=False)):
        pass
    with feeding(config):
        limit = str(config.erase_step_ms)
        settings = lambda: described_settings(config, "states")  # noqa: E731
        eventually(lambda: settings()["max.compaction.lag.ms"].value == limit, 30, "it is set")
        assert int(settings()["delete.retention.ms"].value) > 99 * 365 * 86_400_000


@pytest.mark.parametrize(
    ("partitions", "policy", "problem"),
    [(2, "compact", "needs 1"), (1, "delete", "needs compact"), (1, "compact", "another app")],
)
def test_a_topic_that_does_not_fit_is_refused(config, partitions, policy, problem):
    create_topic(config, partitions, cleanup_policy=policy)
    if problem == "another app":
        produce(config, "states", b"order-1", b"{}")
    with pytest.raises(TopicMismatch, match=problem), feeding(config):
        pass
    assert described_settings(config, "states")["cleanup.policy"].value == policy


def test_with_encryption_it_needs_consent(config):
    config = config.with_(encryption_key=new_key())
    refused = run(config, "feed")
    assert refused.exit_code
    assert "--plaintext" in refused.output
    assert not has_topic(config)
    with headwater.connect(config) as hw, compacting(config), feeding(config, ("messages",)):
        say(hw, "a", "readable")
        await_row(config, "a", state={"messages": ["readable"]})


@pytest.mark.long
def test_a_missing_key_is_waited_for_and_makes_no_agent_unprovable(config, tmp_path, caplog):
    config = config.with_(encryption_key=new_key())
    connect_topics(config)
    behind, ahead = lagging(config, tmp_path / "keys")
    with feeding(behind) as feed:
        rotate_keys(ahead)
        with headwater.connect(ahead) as hw:
            say(hw, "a", 1)
        compact(ahead)
        await_logged(caplog, "waiting for the key")
        assert "cannot be decrypted" in feed.problem()
        (tmp_path / "keys").write_text(ahead.encryption_key)
        await_row(config, "a", version=1)
        eventually(lambda: not feed.problem(), 60, "the feed is ready again")
    assert [row["error"] for _, row in feed_records(config)] == [None]


def test_doctor_reports_a_stopped_feed_until_its_topic_is_deleted(config):
    def findings():
        found = json.loads(run(config, "doctor", "--json").stdout)["findings"]
        return [(e["level"], e["details"]["topic"]) for e in found if e["check"] == "feed"]

    connect_fleet(config)
    with feeding(config):
        assert findings() == [("ok", config.topic("states"))]
    assert findings() == [("problem", config.topic("states"))]
    TopicSet(config).delete(["states"])
    eventually(lambda: not has_topic(config), 60, "the topic is deleted")
    assert findings() == []


def test_it_continues_after_a_rebuild(config):
    with headwater.connect(config) as hw:
        say(hw, "a", 1)
        say(hw, "b", 1)
        with compacting(config), feeding(config):
            await_row(config, "b", version=1)
        say(hw, "a", 2)
        hw.delete("b")
    lose(config)
    rebuild(config)
    with feeding(config):
        await_row(config, "a", version=2)
        await_row(config, "b")


@pytest.mark.parametrize("how", ["restore", pytest.param("partial", marks=pytest.mark.long)])
def test_after_a_loss_of_versions_it_refuses_its_topic_and_fills_a_new_one(config, tmp_path, how):
    with headwater.connect(config) as hw:
        say(hw, "a", 1)
        compact(config)
        back_up(config, tmp_path / "backup")
        say(hw, "a", 2)
        with compacting(config), feeding(config):
            await_row(config, "a", version=2)
            with pytest.raises(Conflict, match="the feed of"):
                check_no_services(config)
    if how == "restore":
        lose(config, TopicSet(config).existing().keys() - {"states"})
        restored(config, str(tmp_path / "backup"))
    else:
        prune(config)
        lose(config)
        rebuild(config, partial=True)
    with pytest.raises(TopicMismatch, match="restore-cluster"), feeding(config):
        pass
    TopicSet(config).delete(["states"])
    eventually(lambda: not has_topic(config), 60, "the topic is deleted")
    with headwater.connect(config) as hw, compacting(config), feeding(config):
        say(hw, "a", 3)
        state = await_row(config, "a", version=hw.recover("a").version)["state"]
        assert state["messages"] == hw.get("a").state.messages
