"""The detectors as processes, on a real broker, with heartbeats from the test."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import headwater
from consumers.detectors import FailureEvent, FailureType, Finding, service
from headwater import Config
from headwater.concurrency.clock import wall_ms
from headwater.fleet.clients import FleetProducer
from headwater.fleet.failures.audit import read_audit
from headwater.fleet.processes import read_processes
from headwater.fleet.records import ProcessRole, Route, RouteStatus, Severity
from headwater.kafka.topics.setup import connect_fleet
from headwater.producer.ownership.lease import Heartbeats
from tests.support.audited import answering, spoil
from tests.support.clusters import Kafka, fresh_config
from tests.support.fleetlings import agent, has, kind, sees
from tests.support.hearts import Heart, Reports, beating
from tests.support.processes import Program, Programs, eventually, programs
from tests.support.sessions import append
from tests.support.stage import compacting

pytestmark = pytest.mark.kafka

PARTITIONS = 4
NODES = ("ada", "bob", "cyd", "dan")


@pytest.fixture
def fleet(headwater_kafka: Kafka) -> Config:
    """New topics for one test."""
    config = fresh_config(headwater_kafka)
    connect_fleet(config)
    return config


@pytest.fixture
def started(fleet: Config, tmp_path: Path) -> Iterator[Programs]:
    """The programs of one test."""
    with programs(fleet, tmp_path) as running:
        yield running


@pytest.fixture
def reports(fleet: Config) -> Iterator[Reports]:
    """The detectors' reports."""
    made = Reports(fleet)
    yield made
    made.close()


@pytest.fixture
def heart(fleet: Config) -> Iterator[Heart]:
    """Four nodes that send heartbeats."""
    with beating(fleet, *NODES) as made:
        yield made


def detector(started: Programs, name: str = "watcher", *options: str, **env: str) -> Program:
    """A detector that owns its partitions."""
    program = started.start(name, "headwater", ["-v", "detect", *options], **env)
    program.await_logged("has partitions")
    return program


def test_failures_of_other_detectors_stay_open_and_hide_none(
    fleet: Config, started: Programs, reports: Reports, heart: Heart
) -> None:
    foreign = [
        Finding(
            type=of, component=name, subject=subject, mark=(), description="", first_symptom_at=1
        )
        for of in FailureType
        for name in ("agent:a", "node:ada", "node:gone", "partition:gone", "client:c")
        for subject in ("", "no-progress", "step", "memory")
    ]
    with closing(FleetProducer(fleet)) as sender:
        events = (each.event(1, "mine") for each in foreign)
        sender.settle(*(sender.send("recovery", e.failure_id, e, by=e.component) for e in events))
    program = detector(started)

    def own(*, resolved: bool) -> list[FailureEvent]:
        return [e for e in reports.of("node:ada", resolved=resolved) if e.detected_by != "mine"]

    heart.kill("ada")
    eventually(lambda: own(resolved=False), 30, "the node's failure")
    heart.restart("ada")
    eventually(lambda: own(resolved=True), 30, "its end")
    program.end()
    reports.read()
    assert [each for each in reports.failures if each.resolved and each.detected_by == "mine"] == []


@pytest.mark.quick
def test_a_silent_node_is_reported_once_and_resolved(
    started: Programs, reports: Reports, heart: Heart
) -> None:
    """Its id follows from the last heartbeat. No other node is reported."""
    program = detector(started)
    time.sleep(1.0)
    for node_id in ("ada", "bob", "cyd"):
        heart.kill(node_id)
        failure = reports.wait(f"node:{node_id}")
        assert failure.context["sequence"] == heart.sequence(node_id)
        assert (failure.type, failure.detected_by) == ("NODE_FAILURE", "watcher")
    time.sleep(1.0)
    heart.silent.discard("ada")
    heart.restart("bob")
    assert (
        reports.wait("node:ada", resolved=True).failure_id == reports.of("node:ada")[0].failure_id
    )
    assert reports.wait("node:bob", resolved=True).resolved_at
    time.sleep(1.0)
    assert [len(reports.of(f"node:{n}")) for n in NODES] == [2, 2, 1, 0]
    reports.await_audited("failure.detected", 3)
    reports.await_audited("failure.resolved", 2)
    assert len([a for a in reports.audit if a.action == "failure.detected"]) == 3
    assert len([a for a in reports.audit if a.action == "failure.resolved"]) == 2
    program.end()


@pytest.mark.long
def test_one_of_two_detectors_reports_each_failure(
    started: Programs, reports: Reports, heart: Heart
) -> None:
    """Also after one of them is killed or restarted."""
    first, second = detector(started, "first"), detector(started, "second")
    heart.kill("ada")
    heart.kill("bob")
    reports.wait("node:ada")
    reports.wait("node:bob")
    first.kill()
    heart.kill("cyd")
    heart.kill("dan")
    reports.wait("node:cyd")
    reports.wait("node:dan")
    assert reports.wait("detector:first", resolved=True).type == "NODE_FAILURE"
    detector(started, "third")
    time.sleep(3.0)
    assert [len(reports.of(f"node:{n}")) for n in NODES] == [1, 1, 1, 1]
    heart.silent.clear()
    for node_id in NODES:
        reports.wait(f"node:{node_id}", resolved=True)
    second.end()


@pytest.mark.long
def test_a_detector_killed_while_it_reports_loses_and_repeats_nothing(
    started: Programs, reports: Reports, heart: Heart
) -> None:
    """Before the event was sent, and after it was acknowledged."""
    for node_id, place in (("ada", "detector.audited"), ("bob", "detector.after_emit")):
        doomed = detector(started, f"doomed-{node_id}", HEADWATER_CRASH_AT=place)
        heart.kill(node_id)
        doomed.await_crash()
    detector(started)
    for node_id in ("ada", "bob"):
        heart.repeat(node_id)  # they have no routes by which it could find them
        reports.wait(f"node:{node_id}")
    time.sleep(2.0)
    assert [len(reports.of(f"node:{n}")) for n in NODES] == [1, 1, 0, 0]
    reports.await_audited("failure.detected", 2)

    # The killed detectors are reported too, perhaps just now, and the audit record comes first.
    def is_all_sent():
        reports.read()
        return {a.failure_id for a in reports.audit} == {f.failure_id for f in reports.failures}

    eventually(is_all_sent, 30, "the audit and the reports have the same failures")


@pytest.mark.long
def test_a_suspended_detector_reports_no_failure_and_continues(
    started: Programs, reports: Reports, heart: Heart
) -> None:
    """With and without the nodes suspended, too."""
    program = detector(started)
    time.sleep(1.0)
    for with_nodes in (False, True):
        program.pause()
        if with_nodes:
            heart.silent |= set(NODES)
        time.sleep(2.0)
        heart.silent.clear()
        program.resume()
        time.sleep(2.0)
    assert reports.of("node:ada") == []
    assert reports.failures == []
    heart.kill("cyd")
    reports.wait("node:cyd")


@pytest.mark.long
def test_a_node_that_failed_while_no_detector_ran_is_found(
    started: Programs, reports: Reports, heart: Heart, fleet: Config
) -> None:
    """From its routes, and again if they show that it has restarted or run since."""
    sender = FleetProducer(fleet)
    for agent_id, node_id in (("a", "gone"), ("b", "gone"), ("c", "ada")):
        route = Route(agent_id=agent_id, kind="K", node_id=node_id, incarnation=b"x" * 16, epoch=1)
        sender.put("routes", agent_id, route)
    stopped = Route(agent_id="d", kind="K", node_id="done", epoch=1, status=RouteStatus.STOPPED)
    sender.put("routes", "d", stopped)
    detector(started)
    failure = reports.wait("node:gone")
    assert (failure.context["agents"], failure.context["sequence"]) == (2, -1)
    time.sleep(1.5)
    assert len(reports.failures) == 1
    for count, at in enumerate([1, wall_ms() + 60_000], 2):
        fields = {"incarnation": b"y" * 16, "epoch": count, "updated_at": at}
        sender.put("routes", "a", Route(agent_id="a", kind="K", node_id="gone", **fields))
        assert reports.wait("node:gone", count=count).first_symptom_at == at
    time.sleep(1.5)
    assert [each.resolved for each in reports.of("node:gone")] == [False, True] * 2 + [False]


def test_failures_in_heartbeats_are_reported_and_resolved(
    started: Programs, reports: Reports, heart: Heart
) -> None:
    """A broken link, exhausted memory, and a step that hangs."""

    def say(cut: str = "", memory: float = 0.1, began: int = 0) -> None:
        seen = {node_id: node_id != cut for node_id in NODES if node_id != "ada"}
        busy = agent("busy", epoch=2, step=5, step_started_at=began)
        own: dict[str, dict[str, Any]] = {
            "ada": {"peers": sees(**seen)},
            "bob": {"resources": has(memory=memory)},
            "dan": {"kinds": [kind(deadline_ms=1000)], "agents": [busy]},
        }
        for node_id in NODES:
            heart.says[node_id] = {"agents_complete": True} | own.get(node_id, {})

    say()
    detector(started)
    say(cut="cyd", memory=0.97, began=wall_ms())
    # Of two that do not reach each other the rest still reaches both: that is no partition.
    assert reports.wait("node:bob").severity is Severity.CRITICAL
    hung = reports.wait("agent:busy")
    assert (hung.type, hung.context["deadline_ms"]) == ("TIMEOUT", 1000)
    say()
    reports.wait("node:bob", resolved=True)
    reports.wait("agent:busy", resolved=True)
    for node_id in NODES:
        others = {other: "cyd" not in (node_id, other) for other in NODES if other != node_id}
        heart.says[node_id] = {"agents_complete": True, "peers": sees(**others)}
    assert reports.wait("partition:cyd").context["majority"] == ["ada", "bob", "dan"]
    say()
    reports.wait("partition:cyd", resolved=True)
    assert len(reports.failures) == 6
    reports.await_audited("failure.resolved", 3)
    assert [a.action for a in reports.audit].count("failure.resolved") == 3


def test_states_are_audited(
    started: Programs, reports: Reports, heart: Heart, fleet: Config
) -> None:
    """A damaged snapshot, an undeclared transition, and an owner whose state differs from the log
    are each reported once.
    """
    ways = {"new": ["thinking"], "thinking": ["acting", "done"], "acting": ["thinking"]}
    kinds = [kind(transitions=ways)]
    heart.says["ada"] = {"agents_complete": True, "kinds": kinds}
    before = heart.sequence("ada")
    eventually(lambda: heart.sequence("ada") > before + 1, 30, "the transitions are declared")
    sender = FleetProducer(fleet)
    with headwater.connect(fleet) as client, compacting(fleet):
        for name, statuses in {
            "fine": ("thinking", "acting", "thinking", "done"),
            "strays": ("thinking", "done", "acting"),
            "spoilt": ("thinking",),
            "differs": ("thinking",),
        }.items():
            with client.agent(name) as session:
                for status in statuses:
                    with session.change() as state:
                        state.status = status
            route = Route(agent_id=name, kind="K", node_id="ada", epoch=1)
            sender.put("routes", name, route)
        wrong = {"differs": "0" * 64}
        with answering(fleet, PARTITIONS, "ada", wrong):
            detector(started, "watcher", "--audit-after", "1s")
            eventually(lambda: spoil(fleet, PARTITIONS, "spoilt"), 60, "it has a snapshot")
            assert reports.wait("agent:spoilt").type == "STATE_CORRUPTION"
            strayed = reports.wait("agent:strays")
            assert (strayed.context["check"], strayed.context["version"]) == ("transitions", 3)
            differs = reports.wait("agent:differs")
            assert (differs.type, differs.context["found"]) == ("DATA_INCONSISTENCY", "0" * 64)
            assert reports.of("agent:fine") == []
            wrong.clear()
            reports.wait("agent:differs", resolved=True)
    sender.close()


@pytest.mark.long
def test_a_client_that_dies_is_reported_until_others_have_its_agents(
    started: Programs, reports: Reports, fleet: Config
) -> None:
    """By the log: the new owner may be gone again before a heartbeat lists the agent."""
    detector(started)
    with (
        headwater.connect(fleet.with_(node_id="web")) as web,
        headwater.connect(fleet.with_(node_id="in-order")) as other,
    ):
        # A session that is dropped would be released.
        left, _ended = [c.open(f"of-{c.node_id}", kind="K") for c in (web, other)]
        other.close()
        web.lease.stop(in_order=False)
        failure = reports.wait("client:web")
        assert failure.context.get("owned") == {left.agent_id: "K"}
        with headwater.connect(fleet.with_(node_id="next")) as following:
            with following.agent("of-web"):
                pass
            assert reports.wait("client:web", resolved=True).failure_id == failure.failure_id
    assert reports.of("client:in-order") == []


@pytest.mark.long
def test_a_client_or_detector_that_died_unobserved_is_reported(
    reports: Reports, fleet: Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As after a machine that ran everything has restarted."""
    monkeypatch.setattr(service, "_HISTORY_LEASES", 0)
    monkeypatch.setattr(service, "_SHORTEST_HISTORY_S", 0.1)
    interval_s = fleet.timing.heartbeat.total_seconds()
    with (
        headwater.connect(fleet.with_(node_id="gone")) as gone,
        headwater.connect(fleet.with_(node_id="alive")) as alive,
    ):
        left, _kept = [c.open(f"of-{c.node_id}", kind="K") for c in (gone, alive)]
        former = Heartbeats(fleet.with_(node_id="former"))
        former.report = lambda _: {"role": ProcessRole.DETECTOR.value}
        former.begin()
        eventually(lambda: "former" in {p.node_id for p in read_processes(fleet)}, 60, "it beats")
        time.sleep(3 * interval_s)  # until a heartbeat lists it
        former.stop(in_order=False)
        gone.lease.stop(in_order=False)
        time.sleep(0.5)
        stop = threading.Event()
        running = threading.Thread(target=service.DetectionService(fleet).run, args=(stop,))
        running.start()
        try:
            assert reports.wait("client:gone").context["owned"] == {left.agent_id: "K"}
            assert reports.of("client:alive") == []
            eventually(
                lambda: "detector:former" in {each.component for each in read_audit(fleet)},
                60,
                "the audit has the detector's death",
            )
        finally:
            stop.set()
            running.join()


def test_an_error_in_the_check_of_nodes_is_counted(fleet, monkeypatch):
    def broken(self, now_s):
        raise ValueError

    def errors():
        (family,) = [each for each in detection.metrics() if each.name.endswith("detector_errors")]
        ((_, _, count),) = family.samples
        return count

    monkeypatch.setattr(service.NodeFailureDetector, "check", broken)
    detection, stop = service.DetectionService(fleet), threading.Event()
    running = threading.Thread(target=detection.run, args=(stop,))
    running.start()
    try:
        eventually(lambda: errors() > 0, 60, "the metric counts the error")
    finally:
        stop.set()
        running.join()


def test_a_client_that_reads_old_states_is_reported_with_a_counterexample(
    started: Programs, reports: Reports, fleet: Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A healthy client reads the same agents, and is not reported."""
    detector(started)
    sampled = fleet.with_(operations_sampled=1.0, level=headwater.STRONG)
    with (
        headwater.connect(sampled.with_(node_id="writer")) as writer,
        headwater.connect(sampled.with_(node_id="healthy")) as healthy,
        headwater.connect(sampled.with_(node_id="broken")) as broken,
        writer.agent("fine") as fine,
        writer.agent("stale") as stale,
    ):
        append(stale, 0)
        old = broken.get("stale")
        monkeypatch.setattr(broken._reads, "_get", lambda *_: old)
        for number in range(5):
            for each in (fine, stale):
                append(each, number)
                assert healthy.get(each.agent_id).version == each.version
            assert broken.get("stale").version == 1
            time.sleep(0.05)
        failure = reports.wait("agent:stale")
        assert reports.of("agent:fine") == []
    assert (failure.type, failure.context["subject"]) == ("DATA_INCONSISTENCY", "operations")
    assert "broken" in failure.context["nodes"]
    assert 'read("stale") = 1' in failure.context["counterexample"]
