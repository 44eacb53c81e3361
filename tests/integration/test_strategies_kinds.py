"""The strategies for all types but NODE_FAILURE, with real states and scripted nodes."""

from __future__ import annotations

import time
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import msgspec
import pytest

import headwater
from consumers.strategies.data_inconsistency import DataInconsistencyStrategy
from consumers.strategies.network_partition import NetworkPartitionStrategy
from consumers.strategies.performance_degradation import PerformanceDegradationStrategy
from consumers.strategies.resource_exhaustion import ResourceExhaustionStrategy
from consumers.strategies.runs.recovery_run import RetryPolicy
from consumers.strategies.state_corruption import StateCorruptionStrategy
from consumers.strategies.timeout import TimeoutStrategy
from headwater import Client, Config
from headwater.fleet.failures.incidents import find, read_incidents
from headwater.fleet.records import (
    Command,
    CommandKind,
    FailureType,
    NodeMode,
    RecoveryStatus,
)
from tests.support.clusters import Kafka
from tests.support.damage import delete_events, flipped, spoil_snapshots
from tests.support.healing import QUICK, Detector, actions, failure, fleet_topics, healing
from tests.support.processes import eventually, programs
from tests.support.restoring import command as run_command
from tests.support.scripted import RESOURCES, ScriptedNode, scripted
from tests.support.stage import Stage, compacting

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(240)]


@pytest.fixture(scope="module")
def config(headwater_kafka: Kafka) -> Config:
    """Topics for all tests of the module; each test has its own nodes and kinds."""
    # A lease of 3 s: a busy machine must not make nodes look dead that are not.
    return fleet_topics(headwater_kafka, partitions=1, profile="default")


@pytest.fixture(scope="module")
def hw(config: Config) -> Iterator[Client]:
    """A client that creates the agents."""
    with headwater.connect(config.with_(node_id="maker")) as client:
        yield client


def make(hw: Client, name: str, *statuses: str) -> None:
    """Create an agent with a change for each status."""
    with hw.agent(name, session="s-1") as agent:
        for status in statuses:
            with agent.change() as state:
                state.status = status
                state.messages.append(status)


def commands_to(node: ScriptedNode) -> list[str]:
    """The kinds of commands that a node executed."""
    return [command.kind.value for command in node.obeyed]


def incident_of(config, reported):
    return find(read_incidents(config), reported.failure_id)


def test_an_undeclared_transition_is_reported_and_not_undone(config, hw, detector):
    make(hw, "strayed", "planned", "working", "planned", "working")
    with (
        scripted(config, "s-a", kinds=("Strayed",)) as (a,),
        healing(config, StateCorruptionStrategy(), patience=QUICK),
    ):
        a.has_many(["strayed"], kind="Strayed")
        bad = failure(FailureType.STATE_CORRUPTION, "agent:strayed", check="transitions", version=3)
        detector.report(bad)
        result = detector.ended(bad)
        assert result.status is RecoveryStatus.SUCCEEDED, result
        assert commands_to(a) == []
        assert hw.recover("strayed").version == 4
        assert incident_of(config, bad).needs_person


def test_an_inconsistency_that_is_not_confirmed_writes_nothing(config, hw, detector):
    class UnansweredAtFirst(DataInconsistencyStrategy):
        def _verify(self, context, agent):
            if context.attempt == 1:
                raise headwater.Unavailable("no answer")
            return super()._verify(context, agent)

    make(hw, "suspected", "planned")
    with healing(config, UnansweredAtFirst(), patience=QUICK):
        bad = failure(FailureType.DATA_INCONSISTENCY, "agent:suspected", subject="snapshots")
        detector.report(bad)
        assert detector.ended(bad).status is RecoveryStatus.SUCCEEDED
    assert hw.recover("suspected").version == 1


def make_unprovable(config: Config, hw: Client, name: str) -> None:
    """Create an agent, and lose its snapshots and all events."""
    stage = Stage(config)
    with compacting(config):
        make(hw, name, "planned", "working")
        stage.await_end()
    keys = {m.key() or b"" for m in stage.read("snapshots")}
    spoil_snapshots(config, 0, [k for k in keys if k.startswith(f"{name}\0".encode())], flipped)
    delete_events(config, 0, stage.end(0))
    stage.close()


@pytest.mark.long
def test_an_agent_starts_empty_only_after_every_source_has_answered(config, hw, detector, tmp_path):
    """The loss stays open until a person acknowledges it."""
    make_unprovable(config, hw, "ruined")
    bad = failure(FailureType.STATE_CORRUPTION, "agent:ruined", check="snapshots")
    unmounted = config.with_(backup=str(tmp_path / "unmounted"))
    with healing(unmounted, StateCorruptionStrategy(), patience=QUICK):
        detector.report(bad)
        result = detector.ended(bad, 60)
    assert (result.status, result.attempt) == (RecoveryStatus.ESCALATED, 2)
    assert "unmounted" in result.error and hw.repair("ruined", dry_run=True).broken
    run_command(config, "resolve", bad.failure_id, "--yes")
    with healing(config, StateCorruptionStrategy(), patience=QUICK):
        eventually(
            lambda: detector.status(bad.failure_id) is RecoveryStatus.SUCCEEDED, 60, "its end"
        )
    assert detector.outcomes[bad.failure_id].metrics["versions_lost"] == 2
    assert "state.lost" in actions(config, bad)
    assert hw.recover("ruined").state.messages == []
    left = incident_of(config, bad)
    assert left.needs_person and "starts empty" in left.escalation.message
    run_command(config, "acknowledge", bad.failure_id, "--yes")
    assert not incident_of(config, bad).open


@pytest.mark.long
def test_an_agent_that_has_lost_versions_stays_stopped_until_a_person_starts_it(
    config, hw, detector
):
    """Its payment is among the lost versions, so a run would repeat it."""
    payments = []

    @headwater.loop
    def payer(agent):
        with agent.effect("pay", key="invoice-1") as effect:
            effect.run(lambda: payments.append(1) or None)
        return headwater.Wait("receipt")

    with headwater.host(payer, config=config.with_(node_id="paying")):
        hw.start("payer", kind=payer)
        eventually(lambda: hw.status("payer") == "waiting", 60, "it has paid")
    make_unprovable(config, hw, "payer")
    with healing(config, StateCorruptionStrategy(), patience=QUICK):
        bad = failure(FailureType.STATE_CORRUPTION, "agent:payer", check="snapshots")
        detector.report(bad)
        assert detector.ended(bad, 90).status is RecoveryStatus.SUCCEEDED
    assert hw.status("payer") == "stopped"
    assert "`headwater start payer`" in incident_of(config, bad).escalation.message
    with headwater.host(payer, config=config.with_(node_id="paying")):
        assert payments == [1]
        run_command(config, "start", "payer", "--yes")
        eventually(lambda: payments == [1, 1], 60, "it runs on a person's word")


@pytest.mark.long
def test_a_node_that_may_have_a_replica_must_answer(config, hw, detector):
    make_unprovable(config, hw, "warm")
    with (
        scripted(config, "w-a", "w-b", kinds=("Warm",)) as (a, b),
        healing(config, StateCorruptionStrategy(), patience=QUICK),
    ):
        a.has_many(["warm"], kind="Warm")
        b.script = lambda *_: "the brokers did not answer"
        bad = failure(FailureType.STATE_CORRUPTION, "agent:warm", check="snapshots")
        detector.report(bad)
        result = detector.ended(bad, 90)
    assert result.status is RecoveryStatus.ESCALATED and "may have the state" in result.error
    assert hw.repair("warm", dry_run=True).broken


DERIVATIONS = """
from headwater import AgentState
from headwater.recovery.derive import Derivation

def report(given):
    messages = given.agents["sources"].messages
    return AgentState("report", status="derived", data={"seen": list(messages)})

def derivations():
    return [Derivation(agent_id="report", derive=report, agents=["sources"])]
"""


@pytest.mark.long
def test_a_lost_state_is_derived_again_as_an_installed_package_declares(
    config: Config,
    hw: Client,
    detector: Detector,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The process that recovers it never called `derive`."""
    (tmp_path / "our_agents.py").write_text(DERIVATIONS)
    installed = tmp_path / "our_agents-1.0.dist-info"
    installed.mkdir()
    (installed / "METADATA").write_text("Metadata-Version: 2.1\nName: our-agents\nVersion: 1.0\n")
    (installed / "entry_points.txt").write_text(
        "[headwater.derivations]\nours = our_agents:derivations\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    make(hw, "sources", "one", "two")
    make_unprovable(config, hw, "report")
    with healing(config, StateCorruptionStrategy(), patience=QUICK):
        bad = failure(FailureType.STATE_CORRUPTION, "agent:report", check="snapshots")
        detector.report(bad)
        result = detector.ended(bad, 60)
        assert result.status is RecoveryStatus.SUCCEEDED, result
        assert result.message == "report was derived again from sources"
    assert hw.recover("report").state.data == {"seen": ["one", "two"]}


@pytest.mark.parametrize("owner_knows", [True, False])
def test_a_state_that_differs_from_the_log_is_rebuilt(
    config: Config, hw: Client, detector: Detector, owner_knows: bool
) -> None:
    """If the owner still differs afterwards, the failure is escalated."""
    name = f"unlike-{owner_knows}".lower()
    make(hw, name, "planned", "working")
    right = hw.recover(name)
    with (
        scripted(config, f"u-{name}", kinds=(name,)) as (a,),
        healing(config, DataInconsistencyStrategy(), patience=QUICK),
    ):
        a.has_many([name], kind=name)
        digest = right.state_hash.hex() if owner_knows else "00" * 32
        a.verified[name] = (right.version, digest)
        bad = failure(FailureType.DATA_INCONSISTENCY, f"agent:{name}")
        detector.report(bad)
        result = detector.ended(bad)
        assert commands_to(a)[:4] == ["READ_ONLY", "STOP", "START", "VERIFY"]
        wanted = RecoveryStatus.SUCCEEDED if owner_knows else RecoveryStatus.ESCALATED
        assert result.status is wanted, result
    again = hw.recover(name)
    assert again.state_hash == right.state_hash and again.version > right.version


def test_a_minority_is_frozen_reconciled_and_thawed(
    config: Config, hw: Client, detector: Detector
) -> None:
    """All copies are compared with the log, on both sides, and different ones are read again."""
    for name in ("cut-1", "cut-2", "kept"):
        make(hw, name, "planned", "working")
    with (
        scripted(config, "p-a", "p-b", kinds=("Cut",)) as (a, b),
        healing(config, NetworkPartitionStrategy(), patience=QUICK),
    ):
        a.has_many(["cut-1", "cut-2"], kind="Cut")
        b.has_many(["kept"], kind="Cut")
        right = {}
        for node, name in ((a, "cut-1"), (a, "cut-2"), (b, "kept")):
            found = hw.recover(name)
            right[name] = node.verified[name] = (found.version, found.state_hash.hex())
        a.verified["cut-2"] = b.verified["kept"] = (1, "00" * 32)

        def reads_again(node: ScriptedNode, command: Command, agent: str) -> str:
            if command.kind is CommandKind.RESTART:
                node.verified[agent] = right[agent]
            return ""

        a.script = b.script = reads_again
        cut = failure(FailureType.NETWORK_PARTITION, "partition:p-a")
        detector.report(cut)
        eventually(lambda: a.mode is NodeMode.READ_ONLY, 10, "the minority is frozen")
        assert not b.obeyed
        detector.clears(cut)
        result = detector.ended(cut)
        assert result.status is RecoveryStatus.SUCCEEDED, result
        assert commands_to(a) == ["READ_ONLY", "VERIFY", "RESTART", "VERIFY", "READ_WRITE"]
        # The node may have been suspended for long.
        assert a.obeyed[-1].expires_at == 0
        assert commands_to(b) == ["VERIFY", "RESTART", "VERIFY"]
        assert {i.agent_id: i.error.partition(":")[0] for i in result.items} == {
            "cut-2": "reconciled",
            "kept": "reconciled",
        }
        assert a.mode is NodeMode.RUNNING
        audited = actions(config, cut, "checkpoints.resumed")
        assert audited.index("checkpoints.paused") < audited.index("checkpoints.resumed")
        assert audited.count("checkpoints.paused") == 1
        assert "escalated" not in audited


@pytest.mark.long
def test_a_state_that_stays_different_alerts_a_person(
    config: Config, hw: Client, detector: Detector
) -> None:
    """The node is writable all the same: the agent is claimed again, from the log."""
    make(hw, "odd", "planned", "working")
    with (
        scripted(config, "o-a", "o-b", kinds=("Odd",)) as (a, _),
        healing(config, NetworkPartitionStrategy(), patience=QUICK),
    ):
        a.has_many(["odd"], kind="Odd")
        a.verified["odd"] = (1, "00" * 32)
        cut = failure(FailureType.NETWORK_PARTITION, "partition:o-a")
        detector.report(cut)
        eventually(lambda: a.mode is NodeMode.READ_ONLY, 10, "the minority is frozen")
        detector.clears(cut)
        result = detector.ended(cut)
        assert result.status is RecoveryStatus.ESCALATED, result
        assert "odd on o-a: its state at version 1 differs" in result.error
        assert "escalated" in actions(config, cut, "escalated") and a.mode is NodeMode.RUNNING


@pytest.mark.long
def test_the_agents_of_a_minority_move_if_the_partition_lasts(
    config: Config, hw: Client, detector: Detector
) -> None:
    """Not to another isolated node. A node that restarts is frozen again, and a person notified."""
    for name in ("far-1", "far-2"):
        make(hw, name, "planned")
    strategy = NetworkPartitionStrategy(timedelta(seconds=1.5))
    with (
        scripted(config, "l-a", "l-b", "l-c", kinds=("Far",)) as (a, b, c),
        healing(config, strategy, patience=QUICK),
    ):
        a.has_many(["far-1", "far-2"], kind="Far")
        a.verified = c.verified = dict.fromkeys(["far-1", "far-2"], (1, ""))
        for name in a.agents:
            a.verified[name] = (hw.recover(name).version, hw.recover(name).state_hash.hex())
        cuts = [failure(FailureType.NETWORK_PARTITION, f"partition:{n}") for n in ("l-a", "l-b")]
        detector.report(*cuts)
        eventually(lambda: a.mode is b.mode is NodeMode.READ_ONLY, 10, "both are frozen")
        a.restart()
        eventually(lambda: a.mode is NodeMode.READ_ONLY, 10, "it is frozen again")
        eventually(lambda: c.agents.keys() == {"far-1", "far-2"}, 20, "the agents move")
        (start,) = [command for command in c.obeyed if command.kind is CommandKind.START]
        assert start.arguments["claim"] == "steal" and not b.agents
        eventually(lambda: "escalated" in actions(config, cuts[0]), 10, "a person is notified")
        assert detector.status(cuts[0].failure_id) is RecoveryStatus.RUNNING
        a.agents.clear()
        for cut in cuts:
            detector.clears(cut)
        result = detector.ended(cuts[0])
        assert result.status is RecoveryStatus.SUCCEEDED, result
        assert {i.agent_id: i.node_id for i in result.items} == {"far-1": "l-c", "far-2": "l-c"}
        assert detector.ended(cuts[1]).status is RecoveryStatus.SUCCEEDED
        assert a.mode is b.mode is NodeMode.RUNNING
        assert "escalation.closed" in actions(config, cuts[0], "escalation.closed")


@pytest.mark.long
def test_a_move_during_which_the_partition_ends_is_in_the_outcome(config, hw, detector):
    make(hw, "late", "planned")
    cut = failure(FailureType.NETWORK_PARTITION, "partition:e-a")

    def slow(node, command, agent):
        if command.kind is CommandKind.START:
            detector.clears(cut)
            time.sleep(1.0)
        return ""

    with (
        scripted(config, "e-a", "e-b", kinds=("Late",)) as (a, b),
        healing(config, NetworkPartitionStrategy(timedelta()), patience=QUICK),
    ):
        a.has_many(["late"], kind="Late")
        found = hw.recover("late")
        a.verified = b.verified = {"late": (found.version, found.state_hash.hex())}
        b.script = slow
        detector.report(cut)
        result = detector.ended(cut)
        assert {i.agent_id: i.node_id for i in result.items} == {"late": "e-b"}, result


def test_a_node_without_memory_gives_away_its_heaviest_agents(
    config: Config, detector: Detector
) -> None:
    """Until it has enough; meanwhile it gets no new ones."""
    with (
        scripted(config, "x-a", "x-b", kinds=("Heavy",)) as (a, b),
        healing(config, ResourceExhaustionStrategy(), patience=QUICK),
    ):
        a.has_many([f"heavy-{n}" for n in range(6)], kind="Heavy")
        a.agents["heavy-4"] = msgspec.structs.replace(a.agents["heavy-4"], size_bytes=50 << 20)
        full = msgspec.structs.replace(RESOURCES, memory_bytes=950 << 20)
        a.resources = full

        def relieved(node: ScriptedNode, command: Command, agent: str) -> str:
            if command.kind is CommandKind.MIGRATE:
                node.resources = RESOURCES
            return ""

        a.script = relieved
        time.sleep(1.3)
        short = failure(
            FailureType.RESOURCE_EXHAUSTION,
            "node:x-a",
            node_id="x-a",
            resource="memory",
            share=0.93,
        )
        detector.report(short)
        result = detector.ended(short)
        assert result.status is RecoveryStatus.SUCCEEDED, result
        (moved,) = a.obeyed
        assert moved.arguments["target"] == "x-b"
        assert [each.agent_id for each in moved.agents] == ["heavy-4"]
        assert not b.obeyed


def test_a_node_that_will_soon_be_full_gives_away_agents(
    config: Config, detector: Detector
) -> None:
    """Until the detector reports the end."""
    with (
        scripted(config, "y-a", "y-b", kinds=("Growing",)) as (a, _),
        healing(config, ResourceExhaustionStrategy(check_s=1.0), patience=QUICK),
    ):
        a.has_many([f"growing-{n}" for n in range(6)], kind="Growing")
        soon = failure(
            FailureType.RESOURCE_EXHAUSTION,
            "node:y-a",
            node_id="y-a",
            resource="memory",
            share=0.1,
            full_in_s=40.0,
        )
        detector.report(soon)
        eventually(lambda: commands_to(a)[:1] == ["MIGRATE"], 20, "agents move away")
        detector.clears(soon)
        result = detector.ended(soon)
        assert result.status is RecoveryStatus.SUCCEEDED, result


def test_a_damaged_snapshot_is_replaced_from_the_log(
    config: Config, hw: Client, detector: Detector
) -> None:
    """The agent loses nothing."""
    make(hw, "scratched", "planned", "working")
    before = hw.recover("scratched")
    with healing(config, StateCorruptionStrategy(), patience=QUICK):
        bad = failure(FailureType.STATE_CORRUPTION, "agent:scratched", check="snapshots")
        detector.report(bad)
        result = detector.ended(bad)
        assert result.status is RecoveryStatus.SUCCEEDED, result
        assert result.metrics["versions_lost"] == 0
    after = hw.recover("scratched")
    assert after.state_hash == before.state_hash and after.version > before.version


def test_the_actions_for_a_degradation_follow_from_its_cause(
    config: Config, detector: Detector
) -> None:
    """An overloaded node gives agents away until the detector reports the end."""
    with (
        scripted(config, "d-a", "d-b", kinds=("Slow",)) as (a, _),
        healing(config, PerformanceDegradationStrategy(check_s=1.0), patience=QUICK),
    ):
        a.resources = msgspec.structs.replace(RESOURCES, cpu=2.0)
        a.has_many([f"slow-{n}" for n in range(6)], kind="Slow")
        slow = failure(FailureType.PERFORMANCE_DEGRADATION, "node:d-a", figure="step_ms:Slow")
        detector.report(slow)
        # Moving some is not enough; the nodes are slowed down next, and that is.
        eventually(lambda: "THROTTLE" in commands_to(a), 20, "the second action")
        detector.clears(slow)
        result = detector.ended(slow)
        assert result.status is RecoveryStatus.SUCCEEDED, result
        assert "a node is overloaded" in result.message
        # The recovery ends once this command is stored, without waiting for a reply.
        eventually(lambda: len(a.obeyed) > 2, 20, "the limit is removed")
        assert commands_to(a) == ["MIGRATE", "THROTTLE", "THROTTLE"]
        assert [c.arguments.get("rate") for c in a.obeyed[1:]] == [5.0, 0.0]
        assert len(a.obeyed[0].agents) == 2


def test_a_node_restarts_an_agent_whose_step_hangs(config: Config, detector: Detector) -> None:
    """The recovery ends with the next completed step."""
    with (
        scripted(config, "t-a", "t-b", kinds=("Hung",)) as (a, b),
        healing(config, TimeoutStrategy(), patience=QUICK),
    ):
        a.has_many(["hung"], kind="Hung")
        a.steps["hung"] = 1
        late = failure(FailureType.TIMEOUT, "agent:hung", epoch=1, step=1, version=1)
        detector.report(late)
        result = detector.ended(late)
        assert result.status is RecoveryStatus.SUCCEEDED, result
        assert commands_to(a) == ["RESTART"] and not b.obeyed


def test_an_attempt_without_a_route_does_not_count_as_a_restart(config, hw, detector):
    make(hw, "unrouted", "planned")
    with (
        scripted(config, "u-a", "u-b", kinds=("Unrouted",)) as (a, b),
        healing(config, TimeoutStrategy(), patience=RetryPolicy(attempts=5)),
    ):
        a.steps["unrouted"] = b.steps["unrouted"] = 1
        late = failure(FailureType.TIMEOUT, "agent:unrouted", epoch=1, step=1, version=1)
        detector.report(late)
        actions(config, late, "attempt.failed")
        a.has_many(["unrouted"], kind="Unrouted")
        assert detector.ended(late).status is RecoveryStatus.SUCCEEDED
        assert commands_to(a) == ["RESTART"] and not b.obeyed


@pytest.mark.long
def test_an_agent_moves_after_a_restart_that_did_not_help(config, detector):
    with (
        scripted(config, "w-a", "w-b", kinds=("Unhelped",)) as (a, b),
        healing(config, TimeoutStrategy(), patience=QUICK),
    ):
        a.has_many(["unhelped"], kind="Unhelped")
        a.steps["unhelped"], b.steps["unhelped"] = 0, 1
        late = failure(FailureType.TIMEOUT, "agent:unhelped", epoch=1, step=1, version=1)
        detector.report(late)
        assert detector.ended(late, 90).status is RecoveryStatus.SUCCEEDED
        assert commands_to(a) == ["RESTART", "STOP"] and commands_to(b) == ["START"]


def test_an_agent_that_hangs_again_moves_to_another_node(
    config: Config, detector: Detector
) -> None:
    with (
        scripted(config, "v-a", "v-b", kinds=("Stuck",)) as (a, b),
        healing(config, TimeoutStrategy(), patience=QUICK),
    ):
        a.has_many(["stuck"], kind="Stuck")
        b.steps["stuck"] = 1
        late = failure(
            FailureType.TIMEOUT, "agent:stuck", subject="restarts", epoch=1, step=1, version=1
        )
        detector.report(late)
        result = detector.ended(late)
        assert result.status is RecoveryStatus.SUCCEEDED, result
        assert commands_to(a) == ["STOP"] and commands_to(b) == ["START"]
        assert result.items[0].node_id == "v-b"


@pytest.mark.long
def test_an_agent_that_no_other_node_can_run_is_not_stopped(config, detector):
    with (
        scripted(config, "only", kinds=("Lonely",)) as (node,),
        healing(config, TimeoutStrategy(), patience=QUICK),
    ):
        node.has_many(["lonely"], kind="Lonely")
        late = failure(
            FailureType.TIMEOUT, "agent:lonely", subject="restarts", epoch=1, step=1, version=1
        )
        detector.report(late)
        result = detector.ended(late)
        assert result.status is RecoveryStatus.ESCALATED, result
        assert "no other node accepts lonely" in result.message and not node.obeyed


@pytest.mark.fault
@pytest.mark.parametrize(
    "crash",
    [
        "step_taken:2",
        *(
            pytest.param(other, marks=pytest.mark.long)
            for other in ("step_taken:1", "step_begun:2", "step_taken:3")
        ),
    ],
)
def test_a_state_is_restored_wherever_the_instance_is_killed(
    config: Config, hw: Client, detector: Detector, tmp_path: Path, crash: str
) -> None:
    """Another instance continues."""
    name = "killed-" + crash.replace(":", "-")
    make(hw, name, "planned", "working", "planned")
    with (
        scripted(config, f"k-{name}", kinds=(name,)) as (a,),
        programs(config, tmp_path) as started,
    ):
        env = {"HEADWATER_CRASH_AT": f"strategy.{crash}"}
        first = started.start("first", "headwater", ["-v", "heal"], **env)
        eventually(lambda: "assigned" in first.tail(), 60, "the first handler has partitions")
        a.has_many([name], kind=name)
        bad = failure(FailureType.STATE_CORRUPTION, f"agent:{name}", check="snapshots")
        detector.report(bad)
        first.await_crash()
        with healing(config.with_(node_id="second"), StateCorruptionStrategy()):
            result = detector.ended(bad)
    assert result.status is RecoveryStatus.SUCCEEDED, result
    assert commands_to(a) == ["STOP", "START"]
    found = hw.recover(name)
    assert found.state.messages == ["planned", "working", "planned"]
    # A step that was taken and not recorded writes the same state again.
    assert found.version == (5 if crash == "step_taken:2" else 4)
