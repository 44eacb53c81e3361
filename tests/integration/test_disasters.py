"""Data is read only in the topics that it was written in: not in copies, nor after a loss."""

import json
import re
import threading
from contextlib import closing

import httpx
import pytest

import headwater
from consumers.backup import run_once
from consumers.retention import Retention
from headwater import ConfigError, TopicsReplaced, Unavailable
from headwater.concurrency.clock import wall_ms
from headwater.fleet.records import ProcessRole
from headwater.kafka import clients
from headwater.kafka.consume.reader import Reader
from headwater.kafka.topics import binding, guard, identity
from headwater.kafka.topics.layout import read_layout
from headwater.kafka.topics.setup import ALL, _create, accept_topics, connect_topics
from headwater.process.program import serve
from headwater.tiers import open_tier
from headwater.upgrade.topic_set import TopicSet
from streams.snapshots.store import take_over_and_write
from tests.support.clusters import fresh_config
from tests.support.processes import eventually, programs
from tests.support.restoring import restored
from tests.support.stage import compacting
from tests.support.stored import command

pytestmark = pytest.mark.kafka

SAID = ["one", "two", "three", "four"]


def way_out(*lost):
    are_tables = set(lost) <= {"snapshots", "index"}
    return (
        "headwater rebuild.*docs/replay.md"
        if are_tables
        else "restore-cluster.*docs/backup.md#lost-topics"
    )


def say(hw, *texts, name="chat"):
    with hw.agent(name) as agent:
        for text in texts:
            with agent.change() as state:
                state.messages.append(text)


def said(config):
    with headwater.connect(config) as hw:
        return hw.recover("chat").state.messages


def dump(config):
    """The committed records of the bound topics, by offset."""
    with closing(Reader(config, clients.SCANS_TO_THE_END)) as reader:
        return {
            name: {
                m.offset(): (m.key(), m.value(), m.timestamp()[1], m.headers() or [])
                for batch in reader.scan(config.topic(name), 0, None)
                for m in batch
            }
            for name in binding.BOUND
        }


def settings(kafka):
    return fresh_config(kafka, partitions=1, profile="default")


@pytest.fixture(scope="module")
def original(headwater_kafka):
    """Transactions, two commits of the compactor, and a tail."""
    config = settings(headwater_kafka)
    with headwater.connect(config) as hw:
        for _ in range(3):
            with hw.transaction() as tx:
                tx.change("account").step += 1
        with compacting(config):
            for text in SAID[:2]:
                say(hw, text)
                eventually(lambda: not hw.recover("chat").tail_records, 60, "it is compacted")
        say(hw, *SAID[2:])
    return config, dump(config)


def write(config, name, records, *, keep_offsets=True, drop=()):
    """With ``keep_offsets``, placeholders take the offsets of markers."""
    producer, gap = clients.producer(config), (b"!gap", None, 1, [])
    producer.list_topics(config.topic(name), 60)
    for offset in range(max(records, default=-1) + 1) if keep_offsets else records:
        key, value, at, headers = records.get(offset, gap)
        kept = [each for each in headers if each[0] not in drop]
        producer.produce(config.topic(name), value, key, 0, timestamp=at, headers=kept)
    assert not producer.flush(60)


def copied(kafka, topics, **options):

    config = settings(kafka)
    _create(clients.admin(config), config, list(ALL))
    for name, records in topics.items():
        write(config, name, records, **options)
    return config


UNBOUND = ("headwater.topics", "headwater.anchor")


def installed(kafka, topics):
    """As if the data had been written there."""
    connect_topics(config := copied(kafka, topics, drop=UNBOUND[:1]))
    return config


def recreate(config, *names):
    topics = TopicSet(config)
    topics.recreate({name: topics.shape(name) for name in names})


def filler(count):
    return {n: (b"!filler", b"x", wall_ms(), []) for n in range(count)}


def cut(topics, name, end):
    return topics | {name: {at: each for at, each in topics[name].items() if at < end}}


def assert_doctor_names(config, cause, lost="events"):
    done = command(config, "doctor", "--json")
    found = json.loads(done.stdout)["findings"][-1]
    assert (done.returncode, found["check"], found["level"]) == (1, "data", "problem")
    assert cause in found["message"]
    assert re.search(way_out(lost), found["advice"])


def test_a_mirror_is_refused_and_cannot_be_accepted(headwater_kafka, original):
    config = copied(headwater_kafka, original[1], keep_offsets=False)
    before = dump(config)
    with pytest.raises(
        TopicsReplaced, match=f"a copy of {original[0].prefix}.*{way_out('layout')}"
    ):
        said(config)
    assert_doctor_names(config, "are a copy")
    with pytest.raises(TopicsReplaced, match="without their markers"):
        accept_topics(config)
    assert dump(config) == before


@pytest.mark.long
@pytest.mark.parametrize("names", [binding.BOUND, ("layout", "events")])
def test_a_mirror_of_an_earlier_release_shows_in_its_data(headwater_kafka, original, names):
    topics = {name: original[1][name] for name in names}
    config = copied(headwater_kafka, topics, keep_offsets=False, drop=UNBOUND)
    write(config, "events", filler(30))
    shown = "index" if "index" in names else "events"
    with pytest.raises(TopicsReplaced, match=rf"{shown}\[0\] has transactions without their"):
        said(config)


@pytest.mark.long
def test_a_mirror_is_refused_where_brokers_give_no_ids(headwater_kafka, monkeypatch):
    monkeypatch.setattr(identity, "told_id", lambda asked, _: asked.result() and identity._NO_ID)
    with headwater.connect(config := settings(headwater_kafka)) as hw:
        say(hw, "one")
    copy = copied(headwater_kafka, dump(config), keep_offsets=False)
    with pytest.raises(TopicsReplaced, match="are a copy"):
        said(copy)
    assert (said(config), len(read_layout(config))) == (["one"], 1)
    monkeypatch.undo()
    assert (said(config), len(read_layout(config))) == (["one"], 2)


@pytest.mark.long
def test_a_copy_with_the_same_offsets_is_read_once_it_is_accepted(headwater_kafka, original):
    config = copied(headwater_kafka, original[1])
    with pytest.raises(TopicsReplaced, match="topics accept"):
        said(config)
    assert command(config, "topics", "accept", "--yes").returncode == 0
    assert said(config) == SAID
    assert not accept_topics(config)


@pytest.mark.long
def test_an_earlier_installation_is_bound_by_a_role_that_may(
    headwater_kafka, original, monkeypatch
):
    def denied(*_):
        raise ConfigError("not authorized")

    config = copied(headwater_kafka, original[1], drop=UNBOUND)
    with monkeypatch.context() as patch:
        patch.setattr(binding, "append_layout", denied)
        assert (said(config), len(read_layout(config))) == (SAID, 1)
    monkeypatch.setattr(guard, "_guards", {})  # as in another process
    assert (said(config), len(read_layout(config))) == (SAID, 2)
    recreate(config, "checkpoints")
    with pytest.raises(TopicsReplaced, match="checkpoints: deleted and created again"):
        said(config)


@pytest.mark.long
@pytest.mark.parametrize("name", binding.BOUND)
def test_a_deleted_or_recreated_topic_is_refused(headwater_kafka, original, name):
    config = installed(headwater_kafka, original[1])
    topics = TopicSet(config)
    shape = topics.shape(name)
    topics.delete([name])
    with pytest.raises(TopicsReplaced, match=f"{name}.* deleted.*{way_out(name)}"):
        said(config)
    assert name not in topics.existing()
    topics.recreate({name: shape})
    with pytest.raises(TopicsReplaced, match=f"{name}.* created again.*{way_out(name)}"):
        said(config)
    assert_doctor_names(config, "created again", name)
    if name in ("events", "snapshots"):
        with pytest.raises(TopicsReplaced, match=rf"{name}\[0\] ends at offset 0"):
            accept_topics(config)
    else:
        assert accept_topics(config)
        assert said(config) == SAID


@pytest.mark.long
def test_events_without_their_beginning_are_not_accepted(headwater_kafka, original):
    events = original[1]["events"]
    last = {at: events[at] for at in sorted(events)[-4:]}
    config = copied(headwater_kafka, {"events": last}, keep_offsets=False)
    with pytest.raises(TopicsReplaced, match="lacks the first records"):
        accept_topics(config)


@pytest.mark.long
def test_other_topics_may_be_created_again(headwater_kafka, original):
    config = installed(headwater_kafka, original[1])
    TopicSet(config).delete(spec.name for spec in ALL if spec.name not in binding.BOUND)
    assert said(config) == SAID


def change(agent):
    with agent.change() as state:
        state.step += 1


CALLS = {
    "recover": lambda hw, *_: hw.recover("chat"),
    "get": lambda hw, *_: hw.get("chat", level="STRONG"),
    "claim": lambda hw, *_: say(hw, "five"),
    "change": lambda hw, owned, _: change(owned),
    "append": lambda hw, _, unclaimed: change(unclaimed),
}


@pytest.mark.parametrize(
    ("names", "call"),
    [
        (("events",), "change"),
        *(pytest.param(("events",), c, marks=pytest.mark.long) for c in ("get", "append")),
        *(pytest.param(("index",), c, marks=pytest.mark.long) for c in ("recover",)),
        *(pytest.param(binding.BOUND, c, marks=pytest.mark.long) for c in ("recover", "claim")),
    ],
)
def test_a_running_program_stops_at_recreated_topics(
    headwater_kafka, original, monkeypatch, names, call, either_distance
):
    monkeypatch.setattr(guard, "_VALID_S", 3600)
    config = installed(headwater_kafka, original[1])
    with headwater.connect(config) as hw:
        assert hw.get("chat", level="STRONG").state.messages == SAID
        sessions = hw.open("owned"), hw.open("account", claim=None)
        recreate(config, *names)
        with pytest.raises(TopicsReplaced, match=f"created again.*{way_out(*names)}"):
            CALLS[call](hw, *sessions)
        with pytest.raises(TopicsReplaced):
            hw.recover("account")


@pytest.mark.long
def test_a_service_ends_and_the_compactor_commits_nothing(headwater_kafka, original, monkeypatch):
    monkeypatch.setattr(guard, "_WATCH_S", 0.05)
    monkeypatch.setattr(guard, "_PATIENCE_S", 60)
    config = installed(headwater_kafka, original[1]).with_(metrics_listen="off")

    def commit(store, _):
        recreate(config, "checkpoints")
        store.put_index(b"!late", b"x")

    def work(stop):
        with pytest.raises(TopicsReplaced):
            take_over_and_write(config, 0, commit)
        assert stop.wait(60)

    with pytest.raises(TopicsReplaced, match="checkpoints: deleted and created again"):
        serve(config, ProcessRole.COMPACTOR, work, stop=threading.Event())
    assert b"!late" not in [each[0] for each in dump(config)["index"].values()]


def truncated(kafka, topics, name, grown=0):
    """The same topics, of which one has lost its last records. The broker cannot do that on
    request, so they are bound before they are filled.
    """
    connect_topics(config := settings(kafka))
    for each, records in cut(topics, name, 1).items():
        if each != "layout":
            write(config, each, records)
    write(config, name, filler(grown))
    return config


@pytest.mark.parametrize(
    ("name", "grown", "cause"),
    [
        ("events", 50, "truncated and written to again"),
        pytest.param("events", 0, "events[0] ends at offset 1", marks=pytest.mark.long),
        pytest.param("snapshots", 0, "snapshots[0] ends at offset 1", marks=pytest.mark.long),
    ],
)
def test_a_truncated_partition_is_neither_read_nor_changed(
    headwater_kafka, original, tmp_path, name, grown, cause, either_distance
):
    config = truncated(headwater_kafka, original[1], name, grown)
    before = dump(config)

    def prune():
        with closing(Retention(config, connect_topics(config))) as retention:
            retention.run(wall_ms() + 10**10)

    def back_up():
        with open_tier(tmp_path) as tier:
            run_once(config, tier)

    def claim():
        with headwater.connect(config) as hw:
            say(hw, "five")

    for act in (prune, back_up, claim, lambda: take_over_and_write(config, 0, print)):
        with pytest.raises(TopicsReplaced, match=f"truncated.*{way_out(name)}"):
            act()
    assert_doctor_names(config, cause, name)
    assert dump(config) == before


def test_a_short_log_is_unknown_while_another_broker_may_have_more(
    headwater_kafka, original, monkeypatch
):
    monkeypatch.setattr(Reader, "replicas", lambda *_: 3)
    config = truncated(headwater_kafka, original[1], "events")
    with headwater.connect(config) as hw:
        with pytest.raises(Unavailable, match=f"may be outdated.*truncated.*{way_out('events')}"):
            hw.recover("chat")
        rest = {at - 1: each for at, each in original[1]["events"].items() if at}
        write(config, "events", rest)
        assert hw.recover("chat").state.messages == SAID


@pytest.mark.long
def test_a_backup_is_restored_under_the_same_names(headwater_kafka, original, tmp_path):
    config = installed(headwater_kafka, original[1])
    with open_tier(tmp_path) as tier:
        run_once(config, tier)
    recreate(config, "events")
    with pytest.raises(TopicsReplaced):
        restored(config, str(tmp_path))
    TopicSet(config).delete(spec.name for spec in ALL)
    restored(config, str(tmp_path))
    assert said(config) == SAID


@pytest.mark.long
@pytest.mark.parametrize("lost", ["index", "snapshots", "events"])
def test_a_deleted_topic_fires_an_alert_until_it_is_rebuilt(headwater_kafka, tmp_path, lost):
    config, names = settings(headwater_kafka), ["services", "compactor", "strategies"]
    with headwater.connect(config) as hw:
        say(hw, *SAID)
    with programs(config, tmp_path) as started:
        services = started.start(
            "before", "headwater", ["-v", *names], HEADWATER_METRICS_LISTEN="127.0.0.1:0"
        )
        services.await_logged("started: node-failure")
        TopicSet(config).delete([lost])
        services.await_logged(f"the brokers no longer have {config.topic(lost)}")
        for url in set(re.findall(r"(http://\S+)/metrics", services.log.read_text())):
            assert f"no longer have {config.topic(lost)}" in httpx.get(f"{url}/readyz").text
        eventually(
            lambda: "no longer have" in command(config, "failures", "--json").stdout,
            30,
            "the alert is listed",
        )
        if lost != "events":
            services.end()
            assert command(config, "rebuild", "--yes").returncode == 0
            assert "no longer have" in command(config, "failures", "--json").stdout
            started.start("after", "headwater", names)
            eventually(
                lambda: "no longer have" not in command(config, "failures", "--json").stdout,
                90,
                "the alert resolves",
            )
            assert said(config) == SAID
