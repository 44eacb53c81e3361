"""Which agents may have crashed the node's previous process, and what it knows of its peers."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from headwater.concurrency.clock import suspended_clock
from headwater.config import Config
from headwater.fleet import nodes as nodes_module
from headwater.fleet.nodes import NodeProcess, NodeTable
from headwater.fleet.records import AgentReport, KindReport, NodeMode, Route, RouteStatus
from headwater.fleet.routes.assignment import Assignment
from headwater.fleet.routes.table import RouteTable
from headwater.node.fleet_follower import FleetFollower
from headwater.node.ownership import replicas
from tests.support.fleetlings import ONE, TWO, beat, has, kind
from tests.support.fleetlings import agent as report


def process(incarnation: bytes, mode: NodeMode = NodeMode.RUNNING, **steps: int) -> NodeProcess:
    """A process of node "n", with the number of steps that its agents completed."""
    record = beat("n", incarnation=incarnation, mode=mode)
    made = NodeProcess("n", incarnation, 0, 0.0, 0.0, record)
    made.agents = {
        agent: AgentReport(agent_id=agent, kind="K", epoch=1, step=step)
        for agent, step in steps.items()
    }
    made.all_listed = True
    return made


def follower(latest: NodeProcess | None, previous: NodeProcess | None = None) -> FleetFollower:
    """What process TWO knows after it read heartbeats of these."""
    made = FleetFollower(Config(bootstrap_servers="none:1", node_id="n"), TWO)
    nodes = NodeTable()
    nodes.latest = {} if latest is None else {"n": latest}
    nodes.previous = {} if previous is None else {"n": previous}
    made._crashed = made._find_crashed(nodes)
    return made


def route(agent: str, status: RouteStatus = RouteStatus.RUNNING) -> Route:
    return Route(agent_id=agent, kind="K", node_id="n", incarnation=ONE, epoch=1, status=status)


@pytest.mark.parametrize("own_beat", [False, True], ids=["before", "after its first heartbeat"])
def test_agents_without_a_completed_step_may_have_crashed_the_node(own_beat: bool) -> None:
    """Also one that the process had not reported yet, but not one that was paused."""
    crashed = process(ONE, a=3, b=0)
    fleet = follower(process(TWO), crashed) if own_beat else follower(crashed)
    assert fleet.follows_crash
    assert [agent for agent in "abc" if fleet.may_have_caused_crash(route(agent))] == ["b", "c"]
    assert not fleet.may_have_caused_crash(route("b", RouteStatus.PAUSED))


@pytest.mark.parametrize(
    "before",
    [None, process(ONE, NodeMode.DRAINING, a=0), process(TWO, a=0)],
    ids=["no process", "it drained", "this process"],
)
def test_without_a_crash_no_agent_is_suspected(before: NodeProcess | None) -> None:
    fleet = follower(before)
    assert not fleet.follows_crash
    assert not fleet.may_have_caused_crash(route("a"))


def following():
    fleet = follower(None)
    fleet.kinds, fleet._nodes.detailed, fleet._routes = frozenset("K"), "n", RouteTable()
    fleet.heartbeats_read.set()
    return fleet


def message_of(name, **fields):
    usual = {"agents_complete": True, "kinds": [kind()], "saturated": False}
    record = beat(name, incarnation=name.encode().ljust(16), lease_ms=600_000, **usual | fields)
    value, headers = record.to_message()
    message = SimpleNamespace(key=name.encode, value=lambda: value, headers=lambda: headers)
    message.partition = message.offset = int
    return message


def receive(fleet, name, **fields):
    fleet._nodes.take_message(message_of(name, **fields), suspended_clock())


def test_a_reader_that_is_behind_skips_lists_that_later_ones_replace():
    lists = [[report(f"agent-{n}", step=at) for n in range(at, at + 200)] for at in range(5)]
    messages = [message_of("m", agents=each) for each in lists[:4]]
    messages.append(message_of("m", agents=lists[4], agents_after="z"))
    table, slow = NodeTable(), NodeTable()
    beats = table.take_messages(messages, float)
    assert [len(each.record.agents) for each in beats] == [200, 0, 0, 200, 200]
    for each in messages:
        slow.take_message(each, 0.0)
    assert table.latest["m"].agents == slow.latest["m"].agents


def test_only_the_first_heartbeat_of_a_peer_is_decoded_whole(monkeypatch):
    fleet = following()
    receive(fleet, "n", agents=[report()])
    receive(fleet, "m", agents=[report()], resources=has())
    assert (list(fleet.peer("n").agents), fleet.peer("m").agents) == (["a"], {})
    assert {fleet.assignment().node(name, "K") for name in "abcdefgh"} == {"m", "n"}
    monkeypatch.delattr(nodes_module, "decoded")
    receive(fleet, "m", saturated=True, hosted=7, resources=has(memory=0.5))
    assert {fleet.assignment().node(name, "K") for name in "abcdefgh"} == {"n"}
    (peer,) = fleet.peer_details()
    assert (peer.agents, peer.resources, peer.kinds) == (7, has(memory=0.5), {"K"})


def test_a_node_is_crowded_only_beside_nodes_that_could_take_its_agents():
    fleet = following()
    receive(fleet, "full", hosted=1, saturated=True)
    receive(fleet, "apart", hosted=0, kinds=[KindReport(kind="Other")])
    assert not fleet.is_crowded(1000)
    receive(fleet, "m", hosted=100)
    assert fleet.is_crowded(1000) and not fleet.is_crowded(300)


def test_standbys_are_computed_only_for_new_routes_or_nodes(monkeypatch):
    fleet, asked, standby = following(), [], Assignment.standby
    monkeypatch.setattr(replicas, "lifecycle_of", lambda _: SimpleNamespace(recovery=None))
    monkeypatch.setattr(Assignment, "standby", lambda *a: asked.append(a[1]) or standby(*a))
    kept = replicas.WarmReplicas(SimpleNamespace(node_id="n"), fleet, 100, 1000, bool)

    def host(names, of="K"):
        for name in names:
            fleet._routes.take(name, Route(agent_id=name, kind=of, node_id="m", epoch=1))
            kept.rerouted(name)

    receive(fleet, "m")
    host("abcdefgh")
    assert kept._wanted() == list("abcdefgh")
    host("i", "OnlyThere")
    fleet._routes.take("a", None)
    assert (kept._wanted(), asked) == (list("bcdefghi"), list("abcdefghi"))
    receive(fleet, "third")
    assert 0 < len(kept._wanted()) < 8
