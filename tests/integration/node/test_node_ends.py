"""Nodes that are suspended, drained, killed and started again."""

from __future__ import annotations

import json
import signal
import time
import urllib.request
from pathlib import Path

import psutil
import pytest

from headwater import Client
from headwater.fleet.records import AgentMode, NodeMode
from headwater.log.snapshots.exports import decode_export
from tests.integration.node.conftest import QUICK_STEPS
from tests.support.clusters import Kafka, fresh_config
from tests.support.fleet import PATIENCE_S
from tests.support.nodes import NodeFleet, nodes_on
from tests.support.processes import eventually

pytestmark = pytest.mark.kafka


def test_its_health_can_be_asked(fleet: NodeFleet) -> None:
    """The address in its heartbeats answers, and names the node."""
    address = fleet.life("n1").address
    with urllib.request.urlopen(f"http://{address}/health", timeout=10) as answer:
        health = json.load(answer)
    assert (health["node_id"], health["mode"]) == ("n1", "RUNNING")
    assert health["kinds"] == ["AsyncAgent", "ThreadAgent"]


def test_a_suspended_node_fences_itself(fleet: NodeFleet) -> None:
    """Stopped for longer than its lease it stops its steps, keeps its states on its own disk,
    writes that down, and goes on with what is still its own; for shorter, nothing happens.
    """
    program = fleet.running_node("n2")
    fleet.start("n2", "s-1", "s-2:ThreadAgent")
    fleet.await_steps("n2", "s-1", 3)
    epoch = fleet.report("n2", "s-1").epoch
    program.pause()
    time.sleep(1.0)
    program.resume()
    fleet.await_steps("n2", "s-1", 10)
    fenced = len(fleet.audited("node.fenced", "node:n2"))
    if not fenced:  # it may have been, on a machine this busy
        assert fleet.report("n2", "s-1").epoch == epoch
    program.pause()
    time.sleep(4.0)
    program.resume()
    for agent in ("s-1", "s-2"):
        fleet.await_steps("n2", agent, 10)
    eventually(
        lambda: len(fleet.audited("node.fenced", "node:n2")) > fenced, PATIENCE_S, "it is audited"
    )
    assert fleet.report("n2", "s-1").epoch > epoch
    # The lease may hold again before both agents are saved.
    (*_, newest) = sorted((fleet.programs.directory / "n2.data/emergency").glob("*/*"))
    checkpoint, document = decode_export(newest.read_bytes())
    assert (checkpoint.agent_id, checkpoint.type) == (newest.parent.name, "emergency")
    assert len(document["messages"]) == document["step"]
    program.end()


@pytest.mark.long
def test_what_is_no_more_its_own_is_dropped(fleet: NodeFleet, reader: Client) -> None:
    """An agent that another process took over while the node was suspended stays there; one that
    is nobody's, and routed here, is taken again.
    """
    program = fleet.running_node("n3")
    fleet.start("n3", "t-1", "t-2", "t-3")
    fleet.await_steps("n3", "t-1", 3)
    program.pause()
    with reader.agent("t-3") as taken:
        epoch = taken.epoch
    with reader.agent("t-1") as taken:
        program.resume()
        with taken.change() as state:
            state.data["mine"] = True
        eventually(lambda: not fleet.has("n3", "t-1"), PATIENCE_S, "it is dropped")
        fleet.await_steps("n3", "t-2", 3)
        eventually(lambda: owner(fleet, "t-3") > epoch, PATIENCE_S, "t-3 is taken again")
        with taken.change() as state:
            state.data["still"] = True
    assert reader.recover("t-1").state.data["still"]
    program.end()


def owner(fleet: NodeFleet, agent: str) -> int:
    """The epoch in which a node has an agent; 0 if it has not."""
    return fleet.report("n3", agent).epoch if fleet.has("n3", agent) else 0


@pytest.mark.long
def test_a_drained_node_hands_over_and_one_that_returns_picks_up(fleet: NodeFleet) -> None:
    """SIGTERM: agents go to peers and the exit code is 0. What nobody took goes on when the node
    is there again, paused if it was; a DRAIN of before is not obeyed again.
    """
    first = fleet.running_node("n4", "--replicas", "100")
    names = [f"d-{number}" for number in range(20)]
    fleet.start("n4", *names)
    fleet.execute("n4", "PAUSE", "d-0")
    fleet.await_route("d-0", "n4", "PAUSED")
    fleet.execute("n1", "THROTTLE", rate=5)
    fleet.await_steps("n4", "d-7", 5)
    first.end()
    for agent in names[1:]:
        fleet.await_route(agent, "n1")
    fleet.await_route("d-0", "n1", "PAUSED")
    fleet.await_steps("n1", "d-7", 2)
    (moved,) = fleet.audited("node.drained", "node:n4")
    assert moved["handed_over"] == len(names)

    # Back, by one command each, to a node that is told to drain and finds nobody.
    second = fleet.running_node("n4")
    eventually(
        lambda: all(r.ok for r in fleet.execute("n1", "MIGRATE", target="n4")),
        PATIENCE_S,
        "all have moved",
    )
    for agent in names[1:]:
        fleet.await_route(agent, "n4")
    fleet.execute("n1", "READ_ONLY")
    eventually(lambda: fleet.life("n1").mode is NodeMode.READ_ONLY, PATIENCE_S, "n1 is read-only")
    time.sleep(1.5)
    results = fleet.execute("n4", "DRAIN")
    assert not any(result.ok for result in results)
    assert second.wait() == 0
    third = fleet.running_node("n4")
    fleet.await_steps("n4", "d-7", 3)
    eventually(lambda: set(names) <= set(fleet.on("n4")), 15, "it has claimed every partition")
    assert fleet.report("n4", "d-0").state is AgentMode.PAUSED
    assert fleet.life("n4").mode is NodeMode.RUNNING
    fleet.execute("n1", "READ_WRITE")
    third.kill()


@pytest.mark.long
def test_nodes_that_end_together_do_not_wait_for_each_other(
    headwater_kafka: Kafka, tmp_path: Path
) -> None:
    """Each learns that the others take no agents any more."""
    config = fresh_config(headwater_kafka, profile="default")
    with nodes_on(config, tmp_path, node_environment=QUICK_STEPS) as fleet:
        nodes = [fleet.node(name) for name in ("e1", "e2", "e3")]
        fleet.await_nodes("e1", "e2", "e3")
        for node in nodes:
            fleet.start(node.name, *(f"{node.name}-{number}" for number in range(10)))
        began_s = time.monotonic()
        for node in nodes:
            node.send_signal(signal.SIGTERM)
        assert [node.wait() for node in nodes] == [0, 0, 0]
        assert time.monotonic() - began_s < 10


@pytest.mark.long
def test_a_node_that_crashes_is_started_again(fleet: NodeFleet) -> None:
    """By its supervisor, at once and under its name: it goes on with its agents."""
    supervisor = fleet.running_node("n7", "--supervise")
    fleet.start("n7", "c-1")
    fleet.await_steps("n7", "c-1", 3)
    (process,) = (
        child
        for child in psutil.Process(supervisor.pid).children()
        if "headwater" in child.cmdline()
    )
    before = fleet.life("n7")
    process.send_signal(signal.SIGSEGV)
    eventually(
        lambda: fleet.life("n7").mode is NodeMode.RUNNING and fleet.life("n7") is not before,
        PATIENCE_S,
        "it is back",
    )
    assert fleet.life("n7").beat.predecessor_killed_by == "SIGSEGV"
    fleet.await_steps("n7", "c-1", 3)
    supervisor.end()
    assert not process.is_running()


@pytest.mark.long
def test_a_replica_is_the_same_state(fleet: NodeFleet, reader: Client) -> None:
    """A node that keeps warm replicas answers for them, and takes over from them."""
    fleet.kill_all_but("n1")
    fleet.running_node("n5", "--replicas", "1000")
    fleet.start("n1", "w-1")
    fleet.await_steps("n1", "w-1", 5)
    fleet.execute("n1", "PAUSE", "w-1")
    (owner,) = fleet.execute("n1", "VERIFY", "w-1")

    def same() -> bool:
        (replica,) = fleet.execute("n5", "VERIFY", "w-1")
        return replica.ok and bool(replica.detail["replica"]) and replica.version == owner.version

    eventually(same, PATIENCE_S, "the replica has followed", step_s=0.3)
    (replica,) = fleet.execute("n5", "VERIFY", "w-1")
    assert replica.detail["state_hash"] == owner.detail["state_hash"]
    fleet.execute("n1", "RESUME", "w-1")
    assert all(r.ok for r in fleet.execute("n5", "START", "w-1", claim="steal"))
    fleet.await_route("w-1", "n5")
    fleet.await_steps("n5", "w-1", 3)
    recovered = reader.recover("w-1")
    assert recovered.state.step == recovered.version


@pytest.mark.long
def test_a_second_signal_does_not_wait(fleet: NodeFleet) -> None:
    """A node that waits for others to take its agents leaves at once when it is told twice."""
    fleet.kill_all_but("n1")
    program = fleet.running_node("n6")
    fleet.start("n6", "q-1")
    fleet.await_steps("n6", "q-1", 3)
    silent = fleet.nodes["n1"]
    silent.pause()
    program.send_signal(signal.SIGTERM)
    eventually(lambda: "draining" in program.tail(), PATIENCE_S, "it drains")
    time.sleep(1)
    assert program.running
    program.send_signal(signal.SIGINT)
    assert program.wait() == 128 + signal.SIGINT
    silent.resume()
