"""Agents that wait or have finished cost no node and no route, and answer as before."""

from contextlib import ExitStack
from datetime import timedelta

import pytest

import headwater
from headwater import LifeStatus
from headwater.fleet.commands import CommandClient
from headwater.fleet.records import ProcessRole, RouteStatus
from headwater.fleet.routes.table import read_routes
from headwater.lifecycle.queries.finder import Selection
from headwater.log.snapshots.index_lists import LifeStage
from headwater.node.ownership import sleepers
from headwater.process.program import heartbeats_of
from headwater.recovery.bulk import read_life
from streams.snapshots.index import page_writer
from streams.snapshots.routes import spare_routes
from tests.support.clusters import fresh_config
from tests.support.living import Echo, Search, Sleeper, node_in_process
from tests.support.processes import eventually
from tests.support.restoring import command
from tests.support.stage import compacting

pytestmark = pytest.mark.kafka


@pytest.fixture(scope="module")
def running(headwater_kafka):
    config = fresh_config(headwater_kafka, partitions=2, lease=timedelta(seconds=30))
    with ExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setattr(page_writer, "TAIL", 20)
        patch.setattr(page_writer, "MOST_LISTED", (8, 32))
        patch.setattr(page_writer, "LIST_PAGE_BYTES", 100)
        patch.setattr(spare_routes, "MOST_KEPT", 0)
        patch.setattr(sleepers, "_SHORTEST_S", 2.0)
        stack.enter_context(heartbeats_of(config.with_(node_id="c"), ProcessRole.COMPACTOR))
        stack.enter_context(compacting(config, cache_bytes=20_000))  # one agent a partition
        node = stack.enter_context(node_in_process(config, "n1", max_agents=10, sleep_after_s=0.3))
        yield stack.enter_context(headwater.connect(config)), node


@pytest.fixture
def hw(running):
    return running[0]


def soon(condition, what):
    eventually(condition, 60, what, step_s=0.1)


def falls_asleep(hw, name):
    soon(lambda: read_life(hw._recovery, name).sleep and not hw._directory.route(name), "it sleeps")


def test_a_message_or_a_due_time_wakes_an_agent(running):
    hw, node = running
    hw.start("echo", kind=Echo)
    hw.start("timer", kind=Sleeper, task=5)
    falls_asleep(hw, "echo")
    assert "echo" not in node.host.slots
    assert hw.status("echo") is LifeStatus.WAITING
    assert "echo" in hw.agents(status="waiting")
    route = hw.locate("echo")
    assert (route.status, route.kind, route.node_id) == (RouteStatus.RUNNING, "Echo", "n1")
    assert not hw.start("echo", kind=Echo)
    with pytest.raises(headwater.ResultTimeout, match="waits for any message"):
        hw.result("echo", timeout=0.01)

    hw.send("echo", "hello")
    soon(lambda: hw.get("echo").state.messages == ["hello"], "the message is taken")
    falls_asleep(hw, "echo")
    hw.send("echo", "bye")
    assert hw.result("echo", timeout=60) == ["hello", "bye"]
    hw.result("timer", timeout=60)
    first, second = hw.get("timer").state.messages
    assert second - first >= timedelta(seconds=5)


@pytest.mark.long
def test_more_agents_wait_than_the_node_has_places(hw):
    names = [f"many-{number:02}" for number in range(25)]
    for name in names:
        hw.start(name, kind=Echo, labels={"crowd": "yes", "odd": int(name[-1]) % 2})
    for name in names:
        falls_asleep(hw, name)
    assert list(hw.agents(labels={"crowd": ..., "odd": 1}, status="waiting")) == names[1::2]
    assert list(hw.agents(kind=Echo, after="many-04", limit=3)) == names[5:8]
    for name in names:
        hw.send(name, "bye")
    assert [hw.result(name, timeout=60) for name in names] == [["bye"]] * len(names)


def test_a_finished_agent_leaves_routes_and_answers_as_before(hw):
    hw.start("found", kind=Search, task="x", labels={"user": "a"})
    hw.start("lost", kind=Search, task="fail", labels={"user": "a"})
    hw.result("found", timeout=60)

    def has_records():
        routes, labels = hw._directory.recorded()
        return {"found", "lost"} & {*routes, *labels}

    soon(lambda: hw.status("lost") == "failed" and not has_records(), "their records are removed")
    route = hw.locate("found")
    assert (route.status, route.kind, route.node_id) == (RouteStatus.DONE, "Search", "n1")
    assert route in hw.routes()
    assert hw.labels("found") == {"user": "a"}
    assert list(hw.agents(labels={"user": "a"})) == ["found", "lost"]
    assert list(hw.agents(status="failed")) == ["lost"]
    assert not hw.start("found", kind=Search)
    hw.stop("found")
    assert hw.status("found") is LifeStatus.DONE
    assert read_routes(hw.config).get("found") is None

    hw.set_labels("found", {})
    hw.delete("lost")
    assert list(hw.agents(labels={"user": "a"})) == []
    finder = hw._life.statuses.finder
    soon(lambda: not finder.counts()[LifeStage.FAILED], "the deletion is committed")
    assert list(finder.sorted(Selection(stages=[LifeStage.FAILED]))) == []


def test_a_command_reaches_an_agent_that_falls_asleep_before_it_arrives(hw, monkeypatch):
    def send_late(*arguments):
        falls_asleep(hw, "drowsy")
        monkeypatch.undo()
        CommandClient.send(*arguments)

    hw.start("drowsy", kind=Echo)
    falls_asleep(hw, "drowsy")
    monkeypatch.setattr(CommandClient, "send", send_late)
    assert [each["ok"] for each in command(hw.config, "pause", "drowsy", "--yes")] == [True]
    soon(lambda: hw.status("drowsy") is LifeStatus.PAUSED, "it is paused")
    hw.stop("drowsy")


@pytest.mark.long
def test_a_sleeping_agent_is_paused_resumed_stopped_and_woken_by_kind(hw):
    def order(verb):
        assert [each["ok"] for each in command(hw.config, verb, "ordered", "--yes")] == [True]

    hw.start("ordered", kind=Echo)
    falls_asleep(hw, "ordered")
    with hw.agent("ordered"):
        assert hw.locate("ordered").kind == "Echo"
    falls_asleep(hw, "ordered")
    command(hw.config, "start", "ordered", "--yes")
    falls_asleep(hw, "ordered")
    assert hw.locate("ordered").kind == "Echo"
    order("pause")
    soon(lambda: hw.status("ordered") is LifeStatus.PAUSED, "it is paused")
    order("resume")
    falls_asleep(hw, "ordered")
    order("stop")
    hw.send("ordered", "later")
    assert hw.status("ordered") is LifeStatus.STOPPED
    hw.start("ordered", kind=Echo)
    falls_asleep(hw, "ordered")
    assert hw.get("ordered").state.messages == ["later"]
    epoch = hw.locate("ordered").epoch
    assert "ordered" in hw.wake(kind=Echo)
    soon(lambda: hw.recover("ordered").head.epoch > epoch, "a node has claimed it")
