"""Which node gets an agent, and which keeps its warm replica."""

from __future__ import annotations

from collections import Counter
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from headwater.fleet.nodes import FleetNode
from headwater.fleet.records import NodeMode, Resources
from headwater.fleet.routes.assignment import Assignment
from headwater.fleet.routes.placement import HoldOff, UnplacedAgent, place_agents
from headwater.log.chain import partition_of

MINUTE = 60_000
AGENTS = [f"agent-{i}" for i in range(2000)]
RESOURCES = Resources(
    cpu=0.1,
    cpu_limit=2.0,
    memory_bytes=100,
    memory_limit_bytes=1000,
    disk_free_bytes=1,
    disk_total_bytes=2,
    open_files=1,
    open_files_limit=100,
    loop_lag_ms=0.1,
    broker_rtt_ms=1.0,
)


def node(name: str, *, used: float = 0.1, replicas: int = 0, **fields: Any) -> FleetNode:
    """A node that accepts agents."""
    resources = msgspec.structs.replace(
        RESOURCES, memory_bytes=round(1000 * used), replicas=replicas
    )
    defaults: dict[str, Any] = {
        "mode": NodeMode.RUNNING,
        "lease_s": 3.0,
        "kinds": frozenset({"Worker"}),
        "resources": resources,
    }
    return FleetNode(node_id=name, **(defaults | fields))


def agents(count: int, kind: str = "Worker") -> list[UnplacedAgent]:
    return [UnplacedAgent(agent_id=f"agent-{n:03}", kind=kind) for n in range(count)]


def spread(nodes: list[FleetNode], count: int = 90, **settings: Any) -> Counter[str]:
    """The number of agents for each node."""
    return Counter(place_agents(agents(count), nodes, 0, **settings).targets.values())


def fleet(count, **fields):
    return [node(f"node-{number}", **fields) for number in range(count)]


def starters(nodes, partitions=12, kind="Worker"):
    assignment = Assignment(nodes, partitions)
    return {agent: assignment.node(agent, kind) for agent in AGENTS}


def followed(targets, partitions=12):
    return {(name, partition_of(agent.encode(), partitions)) for agent, name in targets.items()}


@pytest.mark.parametrize(("count", "partitions"), [(4, 12), (5, 12), (11, 12), (7, 4), (6, 1)])
def test_nodes_get_even_shares_of_few_partitions(count, partitions):
    nodes = fleet(count)
    chosen = starters(nodes, partitions)
    assert chosen == starters(nodes[::-1], partitions)
    assert max(Counter(chosen.values()).values()) < 1.2 * len(AGENTS) / count
    assert len(followed(chosen, partitions)) < partitions + count
    own = Assignment(nodes, partitions).partitions_of
    pairs = {(each.node_id, p) for each in nodes for p in own(each.node_id, ["Worker"])}
    assert pairs == followed(chosen, partitions)


@pytest.mark.parametrize("count", [4, 12, 50])
def test_most_agents_keep_their_node_when_another_joins(count):
    before, after = starters(fleet(count)), starters(fleet(count + 1))
    assert sum(before[a] != after[a] for a in AGENTS) < min(0.4, 4 / count) * len(AGENTS)


def test_kinds_of_the_same_nodes_are_assigned_alike():
    nodes = [*fleet(4, kinds=frozenset("AB")), node("apart", kinds=frozenset("C"))]
    assert starters(nodes, kind="A") == starters(nodes, kind="B") == starters(fleet(4))
    assert set(starters(nodes, kind="C").values()) == {"apart"}
    assert set(starters(nodes, kind="D").values()) == {None}


def test_only_the_agents_of_a_saturated_node_go_to_others():
    before, after = starters(fleet(5)), starters([*fleet(4), node("node-4", saturated=True)])
    assert all((before[a] != after[a]) == (before[a] == "node-4") for a in AGENTS)
    assert starters(fleet(5, saturated=True)) == before


@pytest.mark.parametrize(("count", "partitions"), [(2, 12), (4, 12), (12, 12), (50, 12), (3, 1)])
def test_the_agents_of_a_dead_node_go_to_their_replicas(count, partitions):
    nodes = fleet(count, replicas=1, agents=len(AGENTS) // count)
    owners, standbys = starters(nodes, partitions), Assignment.of_standbys(nodes, partitions)
    replicas = {a: standbys.standby(a, "Worker", owners[a]) for a in AGENTS}
    assert all(replicas[a] not in (None, owners[a]) for a in AGENTS)
    pairs = followed(owners, partitions) | followed(replicas, partitions)
    assert len(pairs) <= partitions + max(partitions, count)
    lost = [a for a in AGENTS if owners[a] == "node-0"]
    nodes[0] = node("node-0", failed=True, silent_s=4.0)
    moving = [UnplacedAgent(agent_id=a, kind="Worker", owner="node-0") for a in lost]
    placement = place_agents(moving, nodes, 0, partitions=partitions)
    assert placement.targets == {a: replicas[a] for a in lost}


@pytest.mark.parametrize("renames", [False, True])
def test_rolling_restarts_keep_the_agents_of_a_partition_together(renames):
    names, owners = [each.node_id for each in fleet(4)], starters(fleet(4))
    for _ in range(12):
        leaving, loads = names.pop(0), Counter(owners.values())
        names.append(leaving + "+" * renames)
        nodes = [node(name, agents=loads[name]) for name in names if name != leaving]
        moving = [UnplacedAgent(agent_id=a, kind="Worker") for a in AGENTS if owners[a] == leaving]
        owners |= place_agents(moving, nodes, 0, partitions=12).targets
        assert len(followed(owners)) <= 24


def test_agents_of_one_partition_do_not_all_go_to_one_node():
    skewed = [each for each in agents(4000) if not partition_of(each.agent_id.encode(), 4)]
    by = Counter(place_agents(skewed, fleet(4), 0, partitions=4).targets.values())
    assert len(by) == 4 and max(by.values()) < 0.6 * len(skewed)


@pytest.mark.parametrize("why", [{"used": 0.8}, {"saturated": True}, {"failures": (-1, 0)}])
def test_an_assigned_node_without_room_to_spare_gets_no_agents(why):
    assert spread([*fleet(3), node("tight", **why)], partitions=12)["tight"] == 0


def test_agents_are_placed_so_that_nodes_have_equal_numbers() -> None:
    assert spread([node("a"), node("b"), node("c")]) == {"a": 30, "b": 30, "c": 30}
    assert spread([node("a", agents=60), node("b"), node("c", agents=30)]) == {"b": 60, "c": 30}


def test_nodes_with_little_memory_or_recent_failures_get_fewer_agents() -> None:
    """A node without memory gets none."""
    by = spread([node("a", used=0.8), node("b"), node("c", failures=(0,))])
    assert by["b"] > by["c"] > 0 and by["b"] > by["a"] > 0
    assert spread([node("a", used=0.95), node("b")]) == {"b": 90}


def test_nodes_that_accept_no_agents_get_none() -> None:
    """If no node is left, the error names each and its reason."""
    others = [
        node("silent", silent_s=4.0),
        node("failed", failed=True),
        node("draining", mode=NodeMode.DRAINING),
        node("frozen", mode=NodeMode.READ_ONLY),
        node("full", used=0.95),
        node("out"),
        node("other", kinds=frozenset({"Other"})),
    ]
    assert spread([node("good"), *others], excluded={"out"}) == {"good": 90}
    (why,) = place_agents(agents(1), others, 0, excluded={"out"}).refused.values()
    for reason in (
        "silent (silent)", "failed (silent)", "draining (draining)", "full (out of memory)",
        "out (excluded)",
    ):  # fmt: skip
        assert reason in why
    (why,) = place_agents(agents(1, "Unknown"), others, 0).refused.values()
    assert why == "no live node runs agents of kind 'Unknown'"
    tried = UnplacedAgent(agent_id="x", kind="Worker", excluded=frozenset({"good"}))
    (why,) = place_agents([tried], [node("good")], 0).refused.values()
    assert "already tried on good" in why


def test_a_node_with_a_late_heartbeat_is_used_if_the_caller_allows_it() -> None:
    late = [node("late", silent_s=4.0)]
    assert not spread(late)
    assert spread(late, max_silent_leases=2.0) == {"late": 90}


def test_a_node_that_fails_repeatedly_is_used_only_if_there_is_no_other() -> None:
    flapping = node("flapping", failures=(8 * MINUTE, 9 * MINUTE, 10 * MINUTE))
    now = 10 * MINUTE
    placement = place_agents(agents(9), [flapping, node("good")], now)
    assert set(placement.targets.values()) == {"good"}
    placement = place_agents(agents(9), [flapping], now)
    assert set(placement.targets.values()) == {"flapping"}


@given(
    st.lists(
        st.builds(
            node,
            st.sampled_from([f"node-{n}" for n in range(6)]),
            used=st.floats(0, 1),
            agents=st.integers(0, 100),
            silent_s=st.sampled_from([0.0, 5.0]),
            replicas=st.integers(0, 5),
            failures=st.lists(st.integers(0, 10**6), max_size=4).map(tuple),
        ),
        max_size=6,
        unique_by=lambda n: n.node_id,
    ),
    st.integers(0, 40),
)
def test_each_agent_gets_a_live_node_or_a_reason(nodes: list[FleetNode], count: int) -> None:
    """The same nodes in another order give the same result."""
    placement = place_agents(agents(count), nodes, 10**6)
    assert placement.targets.keys().isdisjoint(placement.refused)
    ids = {agent.agent_id for agent in agents(count)}
    assert placement.targets.keys() | placement.refused.keys() == ids
    assert set(placement.targets.values()) <= {n.node_id for n in nodes if n.alive}
    assert place_agents(agents(count), nodes[::-1], 10**6) == placement


def test_the_hold_off_doubles_with_each_failure() -> None:
    """It starts with the second failure, and ignores old ones."""
    hold = HoldOff(first_s=10.0, longest_s=60.0, window_s=3600.0)
    assert hold.remaining_s([0], 0) == 0.0
    assert hold.remaining_s([0, MINUTE], MINUTE) == 10.0
    assert hold.remaining_s([0, MINUTE], MINUTE + 4000) == 6.0
    assert hold.remaining_s([0, MINUTE], MINUTE + 10_000) == 0.0
    assert hold.remaining_s([0, MINUTE, 2 * MINUTE], 2 * MINUTE) == 20.0
    assert hold.remaining_s([n * MINUTE for n in range(30)], 29 * MINUTE) == 60.0
    assert hold.remaining_s([0, 70 * MINUTE], 70 * MINUTE) == 0.0


@given(st.lists(st.integers(0, 10**7), max_size=20), st.integers(0, 10**7))
def test_a_further_failure_never_shortens_the_hold_off(times: list[int], now: int) -> None:
    hold = HoldOff()
    before = hold.remaining_s(times, now)
    assert 0.0 <= before <= hold.longest_s
    assert hold.remaining_s([*times, now], now) >= before
