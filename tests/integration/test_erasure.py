"""Deleted agents leave nothing to their successors, and erased ones nothing at all."""

import secrets
import threading
import time
from contextlib import closing, suppress
from datetime import UTC, datetime

import pytest
from click.testing import CliRunner

import headwater
from consumers.retention import Retention
from consumers.retention.erasure_traces import TraceRemover
from consumers.retention.kafka import RetentionClient
from headwater.backup import Archive
from headwater.cli import cli
from headwater.concurrency.clock import wall_ms
from headwater.errors import AgentNotFound, AgentOwned, PointNotFound, Unavailable
from headwater.fleet.clients import FleetProducer
from headwater.fleet.failures.audit import audit, read_audit
from headwater.fleet.records import Escalation, FailureType, RecoveryResult
from headwater.local import LocalKafka
from headwater.node.hosted import kind_of
from headwater.node.node import Node, NodeSettings
from headwater.node.ownership.fencing import remove_erased, save_session
from headwater.recovery.history.replaced import read_letters
from headwater.recovery.replay import history
from headwater.tiers import open_tier
from headwater.tiers.files import open_files
from tests.integration.test_no_harm import compact, write
from tests.support.canary import exports_with, keys_with, topics_with
from tests.support.clusters import fresh_config
from tests.support.damage import erase_partition
from tests.support.healing import failure
from tests.support.processes import environment, eventually
from tests.support.pruned import live
from tests.support.restoring import command, once
from tests.support.sessions import append
from tests.support.stage import Stage, compacting

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(240)]

SECRET = secrets.token_hex(12)
CANARY = SECRET.encode()
GONE = (AgentNotFound, PointNotFound)
HOUR_MS = 3_600_000


def settings(kafka, **more):
    return fresh_config(kafka, partitions=1, profile="default", lease=20, **more)


@pytest.fixture(scope="module")
def config(headwater_kafka):
    return settings(headwater_kafka)


def confide(hw, name):
    with hw.agent(name) as agent:
        append(agent, SECRET)
        return agent.checkpoint(label=SECRET, self_contained=True).checkpoint_id


def assert_unreadable(hw, name, *moments):
    for moment in (1, *moments):
        for read in (hw.at, hw.restore, lambda *given: hw.fork(*given, "copy")):
            with pytest.raises(GONE):
                read(name, moment)
    seen = [*hw.checkpoints(name), *history(hw._recovery, name)]
    list(hw.rehearse([name], lambda state, event: seen.append(event.ops) or event.apply(state)))
    with suppress(AgentNotFound):
        seen += [each.to_json() for each in hw.watch(name, after=0, timeout=0.01)]
    assert SECRET not in repr(seen)
    assert all(each.version > 1 for each in hw.snapshots(name))


class Family(headwater.HostedAgent):
    """Spawns the children that its task names; finishes, unless its id says otherwise."""

    def step(self, agent):
        with agent.change() as state:
            state.data["secret"] = SECRET
            for child in state.task or ():
                state.spawn(child, kind=Family)
        if "raises" in agent.agent_id:
            raise headwater.TerminalError(SECRET)
        return headwater.Wait("never") if "waits" in agent.agent_id else headwater.Done(SECRET)


def started_node(config, data_dir=None):
    kinds = {"Family": kind_of(Family)}
    node = Node(config.with_(node_id="host"), kinds, NodeSettings(data_dir=data_dir))
    node.start()
    return closing(node)


def test_the_past_is_unreadable_at_once_and_stays_so(hw, other, config):
    checkpoint = confide(hw, "chat")
    moments = checkpoint, datetime.now(UTC)
    write(hw, "chat-2")
    compact(config)
    assert other.at("chat", 1).state.messages == [SECRET]
    hw.delete("chat", erase=True)
    assert_unreadable(other, "chat", *moments)
    write(hw, "chat", text="new")
    assert_unreadable(other, "chat", *moments)
    compact(config)
    assert_unreadable(other, "chat", *moments)
    with closing(Retention(config, 1)) as job, closing(Stage(config)) as stage:
        job.run(wall_ms() + HOUR_MS)
        left = {*live(stage, "snapshots"), *live(stage, "checkpoints")}
    assert not {b"chat\x001-1", f"chat\0{checkpoint}".encode()} & left
    assert b"chat-2\x001-1" in left
    assert hw.recover("chat").state.messages == ["new"]


@pytest.mark.long
def test_a_successor_inherits_nothing_and_a_deleted_agent_can_be_erased_later(hw):
    checkpoint, calls = confide(hw, "reused"), []
    for text in ("old", "new"):
        with hw.agent("reused") as agent:
            hw.send("reused", text, key="same")
            with agent.effect("pay", key="same", idempotent=True) as effect:
                effect.run(calls.append, text)
        assert [each.payload for each in hw.inbox("reused")] == [text]
        assert (hw.labels("reused"), len(hw.checkpoints("reused"))) == ({}, text == "old")
        hw.set_labels("reused", {"user": text})
        hw.delete("reused")
    assert calls == ["old", "new"]
    hw.restore("reused", checkpoint)
    assert checkpoint in [each.checkpoint_id for each in hw.checkpoints("reused")]
    hw.delete("reused")
    command(hw.config, "delete", "reused", "--erase", "--yes")
    assert_unreadable(hw, "reused", checkpoint)


def test_nothing_is_deleted_without_an_agent_its_claim_or_consent(hw, other):
    with pytest.raises(AgentNotFound):
        hw.delete("unknown", erase=True)
    with other.agent("busy"), pytest.raises(AgentOwned):
        hw.delete("busy", erase=True, timeout=0.1)
    with pytest.raises(headwater.errors.ConfigError):
        hw.delete("busy", erase="perhaps")
    for options, code in ((["--dry-run"], 0), (["--erase"], 2)):
        done = CliRunner().invoke(cli, ["delete", "busy", *options], env=environment(hw.config))
        assert done.exit_code == code, done.output
    assert {"unknown", "busy"} & set(hw.agents()) == {"busy"}


def expire(config, now_ms):
    with closing(Retention(config, 1)) as job:
        return job.expire(now_ms)


@pytest.mark.long
def test_running_children_go_with_their_parent_and_finished_families_expire(hw, config):
    families = {"a-waits": ["a1", "a2-waits", "a3-waits"], "b": ["b1"], "c": ["c1-waits"]}
    with started_node(config):
        for name, children in families.items():
            hw.start(name, kind=Family, task=children, labels={"user": "u"})

        def has_settled():
            routes = {each.agent_id: each.status for each in hw.routes() if each.node_id}
            return len(routes) == 8 and all(
                (s == "DONE") ^ ("waits" in a) for a, s in routes.items()
            )

        eventually(has_settled, 90, "all have started", 0.3)
        hw.delete("a3-waits")
        assert "deleted" in hw.inbox("a-waits")[-1].payload["error"]
        hw.delete("a-waits", erase=True)
        compact(config)
        expiring = config.with_(finished_keep="1h")
        assert expire(expiring, wall_ms()) == 0
        assert expire(config, wall_ms() + 2 * HOUR_MS) == 0
        assert expire(expiring, wall_ms() + 2 * HOUR_MS) >= 1
    assert list(hw.agents(labels={"user": "u"})) == ["c"]
    assert [each.agent_id for each in hw.routes()] == ["c", "c1-waits"]
    for name in ("a-waits", *families["a-waits"], "b", "b1"):
        with pytest.raises(AgentNotFound, match="erased"):
            hw.at(name, 1)


@pytest.mark.long
def test_neither_a_repair_nor_a_backup_brings_an_erased_state_back(headwater_kafka, tmp_path):
    config, place = settings(headwater_kafka), str(tmp_path / "backup")
    with headwater.connect(config) as hw:
        confide(hw, "chat")
        compact(config)
        once(config, place)
        hw.delete("chat", erase=True)
        write(hw, "chat", "broken", text="lost")
        compact(config)
        erase_partition(config, 0)
        hw.repair("chat")
        assert hw.recover("chat").state.messages == []
        hw.delete("broken", erase=True)
        assert list(hw.agents()) == ["chat"]


def test_backup_replica_and_emergency_files_lose_only_the_erased(
    headwater_kafka, tmp_path, monkeypatch
):
    config, place = settings(headwater_kafka), tmp_path / "backup"
    files, stop = open_files(str(tmp_path / "node")), threading.Event()
    with headwater.connect(config) as hw, open_tier(str(tmp_path / "replica")) as replica:

        def places(text):
            tiers = keys_with(place, text), keys_with(tmp_path / "replica", text)
            return list(map(bool, (*tiers, exports_with(tmp_path / "node", text))))

        confide(hw, "chat")
        hw.send("chat", SECRET)
        write(hw, "chat/other")
        for name in ("chat", "chat/other"):
            with hw.agent(name) as agent:
                assert save_session(files, agent, "test")
        compact(config)
        once(config, str(place), replica=replica)
        assert all(places(CANARY))
        hw.delete("chat", erase=True)
        compact(config)
        with monkeypatch.context() as patch, pytest.raises(Unavailable):
            patch.setattr(Archive, "delete", lambda _, names: names and unavailable())
            once(config, str(place), replica=replica)
        once(config, str(place), replica=replica)
        stop.set()
        remove_erased(files, hw._recovery, stop)
        assert not any(places(CANARY)) and all(places(b"paid"))
    restored = settings(headwater_kafka)
    command(restored, "restore-cluster", "--from", str(place), "--yes")
    with headwater.connect(restored) as hw:
        assert [each.state.messages for each in hw.recover_many()] == [["paid"]]
        assert_unreadable(hw, "chat")


def unavailable(*_):
    raise Unavailable("an outage")


@pytest.mark.long
def test_rewritten_topics_keep_all_other_records_once_and_in_order(hw, config, monkeypatch):
    with closing(FleetProducer(config)) as sender, closing(Stage(config)) as stage:
        for name, text in (("x", "first"), ("gone", SECRET), ("y", "last")):
            sender.settle(audit(sender, "test", "agent.restarted", f"agent:{name}", message=text))
            stage.write(name, text.encode())
        compact(config)
        later = wall_ms() + 24 * HOUR_MS
        monkeypatch.setattr("consumers.retention.erasure_traces.wall_ms", lambda: later)
        for interrupted in (True, False):
            with closing(RetentionClient(config)) as broker:
                remover = TraceRemover(config, broker)
                if interrupted:
                    remover._delete = lambda _, below: below[0] and unavailable()
                remover.run({"gone": later}, [], later)
            texts = [each.message for each in read_audit(config) if each.actor == "test"]
            assert texts == ["first", "(erased)", "last"]
            assert [each.value for each in read_letters(hw._recovery)] == [b"first", None, b"last"]
            for topic in ("audit", "dead-letters"):
                assert any(CANARY in each.value() for each in stage.read(topic)) == interrupted


def report_failure(config, name):
    event = failure(FailureType.TIMEOUT, f"agent:{name}", error=SECRET)
    same = {key: getattr(event, key) for key in ("failure_id", "type", "severity", "component")}
    records = {
        "recovery": event,
        "outcomes": RecoveryResult(**same, error=SECRET, started_at=wall_ms()),
        "escalations": Escalation(**same, message=SECRET, opened_at=wall_ms()),
    }
    with closing(FleetProducer(config)) as sender:
        for topic, record in records.items():
            sender.put(topic, event.failure_id, record, by=event.component)


@pytest.mark.long
def test_a_canary_leaves_every_file_of_an_idle_broker(tmp_path):
    prompt = ("log.retention.check.interval.ms", "log.segment.delete.delay.ms")
    with LocalKafka(
        properties=dict.fromkeys((*prompt, "log.initial.task.delay.ms"), "500")
    ) as kafka:
        config = settings(kafka, snapshots_keep="5s", erase_within="45s")
        files, name = kafka.status.data_dir, "it-raises"
        with headwater.connect(config) as hw, compacting(config), started_node(config):
            write(hw, "other")
            hw.start(name, kind=Family, task=["child"], labels={"user": SECRET})
            hw.send(name, SECRET, key=SECRET)
            hw.checkpoint(name, label=SECRET, self_contained=True)
            report_failure(config, name)
            with closing(Stage(config)) as stage:
                stage.write(name, CANARY)
            topics = {"events", "snapshots", "checkpoints", "routes", "dead-letters", "audit"}
            topics |= {"heartbeats", "recovery", "outcomes", "escalations"}
            eventually(lambda: topics <= topics_with(files, CANARY), 60, "it has spread", 0.5)
            once(config, str(tmp_path))
            assert keys_with(tmp_path, CANARY)  # a route is there only until its life reflects it
            hw.delete(name, erase=True)
            began = time.monotonic()
            with closing(Retention(config, 1)) as job:
                while left := topics_with(files, CANARY):
                    assert time.monotonic() - began < 3 * 45, left
                    job.run(wall_ms())
                    once(config, str(tmp_path))
                    time.sleep(config.erase_step_ms / 2000)
            print(f"gone after {time.monotonic() - began:.0f} s")
            assert not keys_with(tmp_path, CANARY)
            assert hw.recover("other").state.messages == ["paid"]
