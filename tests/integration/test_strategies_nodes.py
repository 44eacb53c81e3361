"""The strategies with real nodes and real agents: what they ask for is what nodes do."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

import headwater
from consumers.strategies import NodeFailureStrategy
from consumers.strategies.app import built_in
from headwater import Client
from headwater.fleet.records import (
    FailureType,
    NodeMode,
    RecoveryStatus,
)
from tests.support.clusters import Kafka, fresh_config
from tests.support.healing import Detector, failure, healing
from tests.support.nodes import NodeFleet, nodes_on
from tests.support.processes import eventually

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(180)]

AGENTS = [f"agent-{n}" for n in range(6)]
PATIENCE_S = 40.0
STRATEGIES = [s for s in built_in() if not isinstance(s, NodeFailureStrategy)]
STRATEGIES.append(NodeFailureStrategy(patience_s=2.0))
(PARTITIONS,) = (each for each in STRATEGIES if each.can_handle(FailureType.NETWORK_PARTITION))


@pytest.fixture(scope="module")
def fleet(headwater_kafka: Kafka, tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeFleet]:
    """Two nodes, with agents that work on the first, and a handler of failures."""
    # A node whose lease expires is fenced, and neither accepts agents nor reports its mode.
    config = fresh_config(headwater_kafka, partitions=2, lease="3s")
    with (
        nodes_on(config, tmp_path_factory.mktemp("nodes")) as fleet,
        healing(config.with_(node_id="healer"), *STRATEGIES),
    ):
        for name in ("n-1", "n-2"):
            fleet.node(name)
        fleet.await_nodes("n-1", "n-2")
        fleet.start("n-1", *AGENTS)
        fleet.await_acks(AGENTS)
        yield fleet


@pytest.fixture(autouse=True)
def agents_on_the_first_node(fleet: NodeFleet) -> None:
    """Tests move the agents, and kill their node."""
    if not fleet.nodes["n-1"].running:
        fleet.running_node("n-1")
    fleet.move(AGENTS, "n-1")


@pytest.fixture(scope="module")
def detector(fleet: NodeFleet) -> Iterator[Detector]:
    """Reports failures to the handler."""
    made = Detector(fleet.config)
    yield made
    made.close()


@pytest.fixture(scope="module")
def hw(fleet: NodeFleet) -> Iterator[Client]:
    """A connection that only reads."""
    with headwater.connect(fleet.config.with_(node_id="reader")) as client:
        yield client


def owner(fleet: NodeFleet, agent: str) -> tuple[str, int]:
    """The node that reports an agent in its latest epoch, and that epoch."""
    eventually(lambda: bool(fleet.sight.holders(agent)), PATIENCE_S, f"a node has {agent}")
    return max(fleet.sight.holders(agent), key=lambda holder: holder[1])


def await_mode(fleet, node, mode):
    eventually(lambda: fleet.life(node).mode is mode, PATIENCE_S, f"{node} is {mode}")


@pytest.mark.long
def test_a_dead_clients_agents_continue_on_nodes_if_a_kind_was_given(
    fleet: NodeFleet, detector: Detector, hw: Client
) -> None:
    """One that its program has released in time is left alone; one without a kind waits."""
    agents = {"given": "AsyncAgent", "released": "AsyncAgent", "own": ""}
    with headwater.connect(fleet.config.with_(node_id="web")) as web:
        opened = {name: web.open(name, kind=kind) for name, kind in agents.items()}
        with opened["given"].change() as state:
            state.status = "begun"  # no node continues an agent without a change
        opened["released"].release()
        web.lease.stop(in_order=False)
        incarnation = web.lease.incarnation
        dead = failure(
            FailureType.NODE_FAILURE, "client:web", incarnation=incarnation.hex(), owned=agents
        )
        detector.report(dead)
        result = detector.ended(dead, PATIENCE_S)
        assert result.status is RecoveryStatus.ESCALATED, result
        assert {item.agent_id: item.ok for item in result.items} == {"given": True, "own": False}
        assert "wait for an owner (1): own" in result.message
        fleet.await_acks(["given"])
        assert hw.recover("own").head.incarnation == incarnation


def test_an_agent_whose_step_hangs_is_restarted_where_it_is(
    fleet: NodeFleet, detector: Detector
) -> None:
    """Its owner is asked, and it goes on from its last state, in the next epoch."""
    agent = AGENTS[0]
    before = owner(fleet, agent)
    late = failure(
        FailureType.TIMEOUT, f"agent:{agent}", epoch=before[1], step=10**9, version=10**9
    )
    detector.report(late)
    result = detector.ended(late, PATIENCE_S)
    assert result.status is RecoveryStatus.SUCCEEDED, result
    assert "resumed on n-1" in result.message, str(result.steps)
    fleet.await_acks([agent])

    def restarted() -> bool:
        node, epoch = owner(fleet, agent)
        return node == before[0] and epoch > before[1]

    eventually(restarted, PATIENCE_S, "its node says so")


def test_one_that_hangs_again_and_again_goes_to_the_other_node(
    fleet: NodeFleet, detector: Detector
) -> None:
    """Its owner gives it up; nobody overrules anybody."""
    agent = AGENTS[1]
    before = owner(fleet, agent)
    assert before[0] == "n-1"
    late = failure(
        FailureType.TIMEOUT,
        f"agent:{agent}",
        subject="restarts",
        epoch=before[1],
        step=10**9,
        version=10**9,
    )
    detector.report(late)
    result = detector.ended(late, PATIENCE_S)
    assert result.status is RecoveryStatus.SUCCEEDED, result
    assert [item.node_id for item in result.items] == ["n-2"]
    fleet.await_acks([agent])
    eventually(lambda: owner(fleet, agent)[0] == "n-2", PATIENCE_S, "the other node says so")


def test_a_running_agent_is_written_again_and_goes_on(
    fleet: NodeFleet, detector: Detector, hw: Client
) -> None:
    """Stopped, written in full, started."""
    agent = AGENTS[2]
    version = hw.recover(agent).version
    bad = failure(FailureType.STATE_CORRUPTION, f"agent:{agent}", check="snapshots")
    detector.report(bad)
    result = detector.ended(bad, PATIENCE_S)
    assert result.status is RecoveryStatus.SUCCEEDED, result
    assert result.metrics["version"] > version
    fleet.await_acks([agent])


def test_a_running_agent_is_rebuilt_and_its_owner_proves_it(
    fleet: NodeFleet, detector: Detector
) -> None:
    """The owner's own word is held against the log."""
    agent = AGENTS[3]
    bad = failure(FailureType.DATA_INCONSISTENCY, f"agent:{agent}")
    detector.report(bad)
    result = detector.ended(bad, PATIENCE_S)
    assert result.status is RecoveryStatus.SUCCEEDED, result
    assert "1.verify" in [step.name for step in result.steps]
    fleet.await_acks([agent])


@pytest.mark.long
def test_a_minority_changes_nothing_until_its_links_are_back(
    fleet: NodeFleet, detector: Detector, hw: Client
) -> None:
    """Then all of its agents are compared with the log, and go on."""
    fleet.move([AGENTS[1]], "n-2")
    cut = failure(FailureType.NETWORK_PARTITION, "partition:n-1")
    detector.report(cut)
    await_mode(fleet, "n-1", NodeMode.READ_ONLY)
    held = fleet.on("n-1")
    before = {agent: hw.recover(agent).version for agent in held}
    fleet.await_acks([AGENTS[1]])
    assert {agent: hw.recover(agent).version for agent in held} == before
    detector.clears(cut)
    result = detector.ended(cut, PATIENCE_S)
    assert result.status is RecoveryStatus.SUCCEEDED, result
    assert result.metrics["compared"] >= len(AGENTS) and result.metrics["reconciled"] == 0
    fleet.await_acks(held)


@pytest.mark.long
def test_agents_of_a_lasting_minority_continue_on_the_other_side(
    fleet: NodeFleet, detector: Detector, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its node has the lease and reaches the brokers: it is asked to release them."""
    monkeypatch.setattr(PARTITIONS, "_patience_s", 1.0)
    held = fleet.on("n-1")
    assert len(held) >= 3
    cut = failure(FailureType.NETWORK_PARTITION, "partition:n-1")
    detector.report(cut)
    eventually(lambda: set(held) <= set(fleet.on("n-2")), PATIENCE_S, "the agents move")
    fleet.await_acks(held)
    await_mode(fleet, "n-1", NodeMode.READ_ONLY)
    detector.clears(cut)
    result = detector.ended(cut, PATIENCE_S)
    assert result.status is RecoveryStatus.SUCCEEDED, result
    assert {item.agent_id: item.node_id for item in result.items} == dict.fromkeys(held, "n-2")
    await_mode(fleet, "n-1", NodeMode.RUNNING)


@pytest.mark.quick
def test_the_agents_of_a_killed_node_go_on_elsewhere(fleet: NodeFleet, detector: Detector) -> None:
    """From their last acknowledged changes."""
    life = fleet.life("n-1")
    held = set(fleet.on("n-1"))
    assert len(held) >= 3
    fleet.nodes["n-1"].kill()
    dead = failure(FailureType.NODE_FAILURE, "node:n-1", incarnation=life.incarnation.hex())
    detector.report(dead)
    result = detector.ended(dead, PATIENCE_S)
    assert result.status is RecoveryStatus.SUCCEEDED, result
    assert {item.agent_id: item.node_id for item in result.items} == dict.fromkeys(held, "n-2")
    fleet.await_acks(AGENTS)
