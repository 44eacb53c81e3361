"""The causes of degradations, and which agents a node gives away."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from consumers.strategies.actions.load_shedding import ShedPolicy, heaviest, weight_of
from consumers.strategies.performance_degradation import ACTIONS, Action, DegradationCause, diagnose
from consumers.strategies.timeout import back_off_s
from headwater.fleet.latency import quantile_ms
from headwater.fleet.nodes import FleetNode
from headwater.fleet.records import AgentMode, AgentReport, NodeMode, Resources


def node(
    name: str, *, cpu: float = 0.2, lag_ms: float = 1.0, rtt_ms: float = 2.0, silent_s: float = 0.0
) -> FleetNode:
    """A node with two cores."""
    return FleetNode(
        node_id=name,
        mode=NodeMode.RUNNING,
        lease_s=3.0,
        silent_s=silent_s,
        kinds=frozenset({"Worker"}),
        resources=Resources(
            cpu=cpu,
            cpu_limit=2.0,
            memory_bytes=1,
            memory_limit_bytes=10,
            disk_free_bytes=1,
            disk_total_bytes=2,
            open_files=1,
            open_files_limit=10,
            loop_lag_ms=lag_ms,
            broker_rtt_ms=rtt_ms,
        ),
    )


def test_slow_brokers_explain_a_slow_fleet() -> None:
    """Even if a node is overloaded, too."""
    nodes = [node("a", rtt_ms=300.0, cpu=2.0), node("b", rtt_ms=250.0), node("c")]
    found = diagnose("node:a", "step_ms", nodes, {})
    assert (found.cause, found.nodes) == (DegradationCause.BROKERS, ("a", "b", "c"))
    assert diagnose("fleet", "commit_ms", [node("a")], {}).cause is DegradationCause.BROKERS


def test_an_overloaded_node_is_distinguished_from_a_slow_one() -> None:
    """By its CPU and the delay of its event loop; silent nodes are ignored."""
    for busy in (node("a", cpu=1.9), node("a", lag_ms=400.0)):
        found = diagnose("node:a", "step_ms", [busy, node("b")], {"a": 90.0, "b": 10.0})
        assert (found.cause, found.nodes) == (DegradationCause.OVERLOADED_NODE, ("a",))
    nodes = [node("a"), node("b"), node("c", cpu=2.0, silent_s=9.0)]
    found = diagnose("node:a", "step_ms", nodes, {"a": 90.0, "b": 10.0})
    assert (found.cause, found.nodes) == (DegradationCause.SLOW_NODE, ("a",))


def test_a_kind_that_is_slow_everywhere_is_not_a_nodes_fault() -> None:
    """Moving its agents would not help."""
    nodes = [node("a"), node("b"), node("c")]
    times = {"a": 90.0, "b": 80.0, "c": 85.0}
    assert diagnose("node:a", "step_ms", nodes, times).cause is DegradationCause.SLOW_KIND
    assert diagnose("kind:Worker", "step_ms", nodes, times).cause is DegradationCause.SLOW_KIND
    found = diagnose("kind:Worker", "step_ms", nodes, {"a": 90.0, "b": 9.0, "c": 10.0})
    assert (found.cause, found.nodes) == (DegradationCause.SLOW_NODE, ("a",))
    assert diagnose("fleet", "step_ms", nodes, {}).cause is DegradationCause.UNKNOWN


def test_a_node_is_slow_only_beside_a_faster_live_one() -> None:
    nodes = [node("a"), node("b"), node("dead", silent_s=9.0)]
    for times in ({}, {"a": 90.0}, {"b": 10.0}, {"a": 90.0, "dead": 10.0}):
        found = diagnose("node:a", "step_ms", nodes, times)
        assert (found.cause, found.nodes) == (DegradationCause.SLOW_KIND, ("a",))


def test_only_a_node_that_is_slower_than_others_has_its_agents_restarted() -> None:
    assert [cause for cause in DegradationCause if Action.RESTART in ACTIONS[cause]] == [
        DegradationCause.SLOW_NODE
    ]


def test_every_cause_has_actions_and_evidence() -> None:
    assert set(ACTIONS) == set(DegradationCause)
    assert all(ACTIONS.values())


def report(name: str, size: int, state: AgentMode = AgentMode.RUNNING) -> AgentReport:
    """An agent with a state of this size."""
    return AgentReport(agent_id=name, kind="Worker", size_bytes=size, state=state)


def test_the_heaviest_agents_move_first() -> None:
    """Agents that are done do not move."""
    some = [report("small", 1), report("large", 60 << 20), report("done", 1 << 30, AgentMode.DONE)]
    assert heaviest(some, 0.95) == ["large"]
    assert heaviest(some, 0.6) == []
    assert heaviest([report("only", 1)], 0.95) == ["only"]
    assert heaviest([], 0.95) == []


@given(
    st.lists(st.integers(0, 10**8), max_size=30),
    st.floats(0, 1),
    st.floats(0.1, 1),
    st.floats(0.05, 1),
)
def test_a_node_gives_away_no_more_than_necessary(
    sizes: list[int], share: float, goal: float, most: float
) -> None:
    """Enough to reach its goal, or as many as allowed."""
    agents = [report(f"a-{n}", size) for n, size in enumerate(sizes)]
    shed = ShedPolicy(goal=goal, most=most)
    chosen = heaviest(agents, share, shed)
    if not agents or share <= goal:
        assert not chosen
        return
    weights = {a.agent_id: weight_of(a) for a in agents}
    wanted = sum(weights.values()) * (share - goal) / share
    given_ = [weights[a] for a in chosen]
    assert given_ == sorted(given_, reverse=True)
    assert len(chosen) == max(1, int(len(agents) * most)) or sum(given_) >= wanted
    assert len(chosen) == 1 or sum(given_[:-1]) < wanted


def test_the_median_of_a_histogram() -> None:
    """The middle of its bucket, which is 9 % wide."""
    assert quantile_ms({}, 0.5) == 0.0
    assert abs(quantile_ms({24: 9, 80: 8}, 0.5) - 8 * 2 ** (0.5 / 8)) < 1e-9


def test_the_wait_between_attempts_grows_up_to_a_minute() -> None:
    assert [back_off_s(n) for n in (1, 2, 3, 9)] == [2.0, 4.0, 8.0, 60.0]
