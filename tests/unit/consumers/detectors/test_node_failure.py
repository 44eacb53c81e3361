"""NODE_FAILURE without Kafka: time, brokers and the detector's own delays are simulated."""

from __future__ import annotations

import heapq
import random
from collections.abc import Iterator
from itertools import count
from typing import Any

import pytest

from consumers.detectors.health import Canary, LocalHealth
from consumers.detectors.node_failure import NodeFailureDetector, ProcessKey
from headwater.fleet.nodes import NodeTable, ReceivedHeartbeat
from headwater.fleet.records import FailureEvent, NodeMode, ProcessRole
from tests.support.fleetlings import INTERVAL_S, LEASE_S, TWO, agent, beat

_STEP_S = 0.01


class SimulatedPartition:
    """One partition with a detector and some nodes, in steps of 10 ms.

    ``gap`` returns the time until a node's next heartbeat. Until ``broker_until_s`` no record is
    written, and until ``asleep_until_s`` the detector is suspended.
    """

    def __init__(self, *nodes: str, seed: int = 1) -> None:
        self.rng = random.Random(seed)
        self.now_s = 0.0
        self.canary = Canary(INTERVAL_S, LEASE_S)
        self.health = LocalHealth(INTERVAL_S)
        self.has_work, self.without_work = True, set()
        self.table = NodeTable()
        self.failures = NodeFailureDetector(
            {0: self.canary},
            self.health,
            lambda node, inc: self.has_work and inc not in self.without_work,
            owns_agents=lambda event: self.has_work,
            table=self.table,
        )
        self.broker_until_s = 0.0
        self.asleep_until_s = 0.0
        self.latency_s = 0.004
        self.next_beat_s = dict.fromkeys(nodes, 0.0)
        self.dead: set[str] = set()
        self.sequences = dict.fromkeys(nodes, 0)
        self.fields: dict[str, dict[str, Any]] = {node: {} for node in nodes}
        self.failed_at: dict[ProcessKey, float] = {}
        self._log: list[tuple[float, int, str, int]] = []
        self._number = count(1)
        self._loop_s = 0.0

    def gap(self, node: str) -> float:
        return INTERVAL_S

    def run(self, seconds: float) -> None:
        until_s = self.now_s + seconds
        while self.now_s < until_s:
            self.now_s += _STEP_S
            self._beat()
            if self.now_s >= self.asleep_until_s:
                self._detect()

    def _write(self, who: str, sequence: int) -> None:
        at_s = max(self.now_s, self.broker_until_s) + self.latency_s
        heapq.heappush(self._log, (at_s, next(self._number), who, sequence))

    def _beat(self) -> None:
        for node in self.next_beat_s.keys() - self.dead:
            if self.now_s >= self.next_beat_s[node]:
                self.next_beat_s[node] = self.now_s + self.gap(node)
                self.sequences[node] += 1
                self._write(node, self.sequences[node])

    def _detect(self) -> None:
        late_s = self.now_s - self._loop_s - _STEP_S
        self._loop_s = self.now_s
        self.health.record_delay(late_s, self.now_s)
        if late_s > INTERVAL_S / 2:
            self.failures.ignore_suspension(late_s)
        for who, sequence in self._read():
            if who:
                record = beat(who, sequence, **self.fields[who])
                self.table.take(
                    ReceivedHeartbeat(record=record, partition=0, offset=0, read_s=self.now_s)
                )
                self.failures.take(record, 0, self.now_s)
            else:
                self.canary.received(sequence, self.now_s)
        wanted = self.failures.check(self.now_s)
        if wanted or self.now_s >= self.canary.sent_s + INTERVAL_S:
            number = next(self._number)
            self.canary.sent(number, self.now_s)
            self._write("", number)
        for node in self.failures.failed:
            self.failed_at.setdefault(node, self.now_s)

    def _read(self) -> Iterator[tuple[str, int]]:
        while self._log and self._log[0][0] <= self.now_s:
            _, _, who, sequence = heapq.heappop(self._log)
            yield who, sequence


def test_a_killed_node_is_detected_soon_after_its_lease_expires() -> None:
    """No other node is reported."""
    world = SimulatedPartition("a", "b", "c")
    world.run(10.0)
    world.dead.add("b")
    last_s = world.next_beat_s["b"] - INTERVAL_S
    world.run(3.0)
    assert set(world.failed_at) == {"b"}
    assert LEASE_S < world.failed_at["b"] - last_s < LEASE_S + 0.12


def test_the_failure_id_follows_from_the_last_heartbeat() -> None:
    """So another detector gives it the same id."""
    one, other = SimulatedPartition("a"), SimulatedPartition("a", seed=2)
    other.latency_s = 0.03
    other.run(0.05)
    for world in (one, other):
        world.run(4.0)
        world.dead.add("a")
        world.sequences["a"] = 17
        world._write("a", 17)
        world.run(3.0)
    (a,), (b,) = one.failures.findings(0), other.failures.findings(0)
    assert (a.failure_id, len(a.failure_id)) == (b.failure_id, 32)
    assert a.context["sequence"] == 17


def test_a_failure_ends_with_the_next_heartbeat() -> None:
    """Of the same process or of a new one."""
    world = SimulatedPartition("a")
    world.run(2.0)
    world.dead.add("a")
    world.run(2.0)
    (finding,) = world.failures.findings(0)
    event: FailureEvent = finding.event(0, "d")
    assert world.failures.cleared(event, world.now_s) == ""
    world.dead.clear()
    world.run(0.5)
    assert "again" in world.failures.cleared(event, world.now_s)
    assert list(world.failures.findings(0)) == []
    world.dead.add("a")
    world.run(2.0)
    (later,) = world.failures.findings(0)
    assert later.failure_id != finding.failure_id
    assert "again" in world.failures.cleared(event, world.now_s), "it was back in between"
    assert world.failures.cleared(later.event(0, "d"), world.now_s) == ""
    world.dead.clear()
    world.fields["a"] = {"incarnation": TWO}
    world.sequences["a"] = 0
    world.run(0.5)
    assert world.failures.cleared(event, world.now_s) == "", "it has agents that wait"
    world.has_work = False
    assert "restarted" in world.failures.cleared(event, world.now_s)
    world.dead.add("a")
    world.run(2.0)
    (second,) = world.failures.findings(0)
    assert second.failure_id != finding.failure_id


def test_a_replaced_process_has_failed() -> None:
    """Unless it was draining: its agents do not resume by themselves."""
    world = SimulatedPartition("a", "b")
    world.run(2.0)
    world.fields["b"] = {"mode": NodeMode.DRAINING}
    world.run(0.5)
    assert list(world.failures.findings(world.now_s)) == []
    for node in ("a", "b"):
        world.fields[node] = {"incarnation": TWO}
        world.sequences[node] = 0
    world.run(0.5)
    (finding,) = world.failures.findings(world.now_s)
    assert finding.component == "node:a"
    assert finding.context["incarnation"] != TWO.hex()
    event = finding.event(0, "d")
    assert world.failures.cleared(event, world.now_s) == ""
    world.has_work = False
    assert "restarted" in world.failures.cleared(event, world.now_s)


def test_delays_of_300_ms_are_not_a_failure() -> None:
    """Every few heartbeats, with jitter, for ten minutes."""

    class Stalling(SimulatedPartition):
        def gap(self, node: str) -> float:
            stall_s = 0.3 if self.rng.random() < 0.1 else 0.0
            return INTERVAL_S + stall_s + self.rng.uniform(0, 0.05)

    world = Stalling("a", "b", "c")
    world.run(600.0)
    assert world.failed_at == {}
    world.dead.add("a")
    killed_s = world.now_s
    world.run(3.0)
    assert world.failed_at["a"] - killed_s < 2.0


@pytest.mark.parametrize("latency_s", [0.1, 0.3, 2.0])
def test_a_slow_kafka_is_no_failure_and_hides_none(latency_s: float) -> None:
    world = SimulatedPartition("a", "b", "c")
    world.run(10.0)
    world.latency_s = latency_s
    world.run(60.0)
    assert world.failed_at == {}
    world.dead.add("a")
    world.run(15.0)
    assert world.failed_at.keys() == {"a"}


@pytest.mark.parametrize("outage_s", [0.2, 0.5, 0.9, 1.6, 12.6])
def test_a_brokers_failover_is_not_a_failure(outage_s: float) -> None:
    """The partition's nodes are silent, and so is the canary. The nodes find the new leader up to
    half a second after it.
    """
    world = SimulatedPartition("a", "b", "c")
    world.run(10.0)
    for _ in range(5):
        world.broker_until_s = world.now_s + outage_s
        for number, node in enumerate(world.next_beat_s):
            world.next_beat_s[node] = world.broker_until_s + min(0.25, outage_s / 2) * number
        world.run(outage_s + 8.0)
        assert world.failed_at == {}


def test_a_node_that_fails_during_a_failover_is_detected_after_it() -> None:
    world = SimulatedPartition("a", "b")
    world.run(10.0)
    world.broker_until_s = world.now_s + 0.9
    world.dead.add("a")
    world.run(0.9)
    back_s = world.now_s
    world.run(5.0)
    assert set(world.failed_at) == {"a"}
    assert world.failed_at["a"] - back_s < 3.0


@pytest.mark.parametrize("asleep_s", [0.1, 0.5, 3.0, 60.0])
def test_a_suspended_detector_reports_no_failure(asleep_s: float) -> None:
    """It reads the heartbeats that were written meanwhile, or the nodes were suspended, too."""
    world = SimulatedPartition("a", "b")
    world.run(5.0)
    for stopped_too in (False, True):
        world.asleep_until_s = world.now_s + asleep_s
        if stopped_too:
            world.next_beat_s = dict.fromkeys(world.next_beat_s, world.asleep_until_s + 0.2)
        world.run(asleep_s + 4.0)
        assert world.failed_at == {}
    world.dead.add("a")
    world.run(4.0)
    assert set(world.failed_at) == {"a"}


def test_a_disconnected_detector_reports_no_failure() -> None:
    """Canaries do not arrive either. Once connected again, it waits for the nodes."""
    world = SimulatedPartition("a", "b")
    world.run(5.0)
    world.broker_until_s = world.now_s + 30
    world.run(29.9)
    assert world.failed_at == {}
    world.run(10.0)
    assert world.failed_at == {}


def test_a_slow_detector_extends_its_timeouts() -> None:
    """Up to three times (Lifeguard)."""
    world = SimulatedPartition("a")
    world.run(5.0)
    node = world.failures._processes["a"]
    usual_s = world.failures.patience_s(node, world.now_s)
    for _ in range(20):
        world.asleep_until_s = world.now_s + 0.15
        world.run(0.2)
    assert world.health.stretch == 3.0
    assert world.failures.patience_s(node, world.now_s) >= 3 * usual_s
    world.run(4.0)
    assert world.health.stretch == 1.0


def test_a_drained_node_has_not_failed() -> None:
    """One that stops while it drains has."""
    for with_work, expected in ((False, set()), (True, {"a"})):
        world = SimulatedPartition("a", "b")
        world.has_work = with_work
        world.fields["a"] = {"mode": NodeMode.DRAINING}
        world.run(2.0)
        world.dead.add("a")
        world.run(3.0)
        assert set(world.failed_at) == expected


def test_a_node_that_drains_before_it_claims_its_previous_agents_has_failed():
    world = SimulatedPartition("a", "b")
    world.fields["a"] = {"mode": NodeMode.DRAINING}
    world.run(2.0)
    world.fields["a"]["incarnation"], world.sequences["a"] = TWO, 0
    world.without_work = {TWO.hex()}
    world.run(0.5)
    world.dead.add("a")
    world.run(3.0)
    assert set(world.failed_at) == {"a"}


def test_a_node_that_died_in_its_drain_has_failed_once_its_route_is_read():
    world = SimulatedPartition("a", "b")
    world.has_work, world.fields["a"] = False, {"mode": NodeMode.DRAINING}
    world.run(2.0)
    world.dead.add("a")
    world.run(10.0)
    assert not world.failed_at
    world.has_work = True
    world.run(3.0)
    assert set(world.failed_at) == {"a"}


def test_a_client_that_did_not_end_in_order_has_failed() -> None:
    """The failure names its agents, and ends when others have them, or when the client is back."""
    world = SimulatedPartition("a", "b", "c")
    for name, fields in world.fields.items():
        fields |= {"role": ProcessRole.CLIENT, "incarnation": name.encode() * 16}
    world.fields["a"] |= {"agents_complete": True, "agents": [agent("hers", epoch=3)]}
    world.run(2.0)
    world.fields["b"]["mode"] = NodeMode.STOPPED
    world.run(0.3)
    world.dead |= {"a", "b"}
    world.run(3.0)
    (finding,) = world.failures.findings(world.now_s)
    assert (finding.component, finding.context["owned"]) == ("client:a", {"hers": "K"})
    assert finding.description.endswith("it owned hers")
    event = finding.event(0, "d")
    assert world.failures.cleared(event, world.now_s) == ""
    world.has_work = False
    assert world.failures.cleared(event, world.now_s) == "it owns no agents any more"
    world.has_work = True
    world.dead.clear()
    world.run(0.3)
    assert "again" in world.failures.cleared(event, world.now_s)
    world.failures.forget_silent(world.now_s + 1)
    assert len(world.failures) == 0


def test_the_failure_of_a_service_ends_when_another_instance_runs() -> None:
    """Two of them may have one name."""
    world = SimulatedPartition("one", "two", "backup")
    for name, fields in world.fields.items():
        role = ProcessRole.BACKUP if name == "backup" else ProcessRole.COMPACTOR
        fields |= {"role": role, "incarnation": name.ljust(16).encode()}
    world.run(2.0)
    world.dead.add("one")
    world.run(2.0)
    (first,) = world.failures.findings(world.now_s)
    assert first.component == "compactor:one"
    assert world.failures.cleared(first.event(0, "d"), world.now_s) == "compactor two runs"
    world.dead.add("two")
    world.run(2.0)
    for finding in world.failures.findings(world.now_s):
        assert world.failures.cleared(finding.event(0, "d"), world.now_s) == ""
    world.dead.remove("one")
    world.fields["one"]["incarnation"] = TWO
    world.run(0.3)
    for finding in world.failures.findings(world.now_s):
        assert world.failures.cleared(finding.event(0, "d"), world.now_s) == "compactor one runs"


def test_a_node_that_returns_is_monitored_again() -> None:
    """Also after it was suspected or forgotten."""
    world = SimulatedPartition("a")
    for times in range(1, 6):
        world.run(3.0)
        world.dead.add("a")
        world.run(2.0)
        assert set(world.failed_at) == {"a"}, times
        world.failed_at.clear()
        world.dead.clear()
        if times == 3:
            world.failures.forget("a")
    assert len(world.failures._heap) < 10


def test_a_lost_canary_counts_from_when_it_was_sent() -> None:
    """It does not delay detection forever, and shows how long the outage was."""
    canary = Canary(INTERVAL_S, LEASE_S)
    canary.sent(1, 0.0)
    canary.sent(2, 0.9)
    canary.received(2, 0.91)
    assert canary.verified_until_s == 0.9
    assert canary.held_up_s(1.0) == pytest.approx(0.91)
    assert canary.allowance_s(1.0) == pytest.approx(1.82)
    assert canary.allowance_s(60.0) == pytest.approx(0.0)


def test_only_a_canary_sent_after_the_deadline_proves_silence() -> None:
    canary, health = Canary(INTERVAL_S, LEASE_S), LocalHealth(INTERVAL_S)
    failures = NodeFailureDetector({0: canary}, health, lambda node, process: True)
    failures.take(beat("a"), 0, 0.0)
    canary.sent(1, 0.6)
    assert failures.check(0.66) == {0}
    canary.received(1, 0.67)
    assert failures.check(0.67) == {0}
    canary.sent(2, 0.67)
    assert failures.check(0.68) == set()
    assert not failures.failed
    canary.received(2, 0.69)
    failures.check(0.69)
    assert set(failures.failed) == {"a"}


def test_a_recent_gap_does_not_cause_an_alarm_when_it_repeats() -> None:
    """Nor does one that is a third longer."""
    world = SimulatedPartition("a")
    world.run(30.0)
    node = world.failures._processes["a"]
    usual_s = world.failures.patience_s(node, world.now_s)
    world.next_beat_s["a"] += 0.38
    world.run(1.0)
    assert world.failures.patience_s(node, world.now_s) > 1.1 * usual_s
    world.run(10.0)
    assert world.failures.patience_s(node, world.now_s) == pytest.approx(usual_s)


def test_a_detector_with_constant_delays_still_detects_failures() -> None:
    """Later, since the time in which it was suspended does not count."""
    world = SimulatedPartition("a", "b")
    world.run(5.0)
    world.dead.add("a")
    killed_s = world.now_s
    for _ in range(30):
        world.asleep_until_s = world.now_s + 0.45
        world.run(0.5 + world.rng.uniform(0, 0.3))
    assert set(world.failed_at) == {"a"}
    assert world.failed_at["a"] - killed_s < 12.0


def test_the_agents_of_a_client_that_died_in_a_long_outage_are_known() -> None:
    """Others are heard first when the brokers are back."""
    world = SimulatedPartition("a", "b")
    for name in "ab":
        world.fields[name] |= {"role": ProcessRole.CLIENT, "incarnation": name.encode() * 16}
    world.fields["a"] |= {"agents_complete": True, "agents": [agent("hers", epoch=3)]}
    world.run(2.0)
    world.dead.update("ab")
    world.run(0.1)
    world.broker_until_s = world.now_s + 700.0
    world.now_s += 699.0
    world.fields["c"] = {"role": ProcessRole.CLIENT, "incarnation": b"c" * 16}
    world.next_beat_s["c"], world.sequences["c"] = world.now_s, 0
    world.run(30.0)
    found = {each.component: each.context for each in world.failures.findings(world.now_s)}
    assert found["client:a"]["owned"] == {"hers": "K"}


def test_an_old_crash_is_not_reported_by_an_instance_that_takes_over() -> None:
    """By then another failure may be the node's last one."""
    nodes = NodeFailureDetector({0: Canary(INTERVAL_S, LEASE_S)}, LocalHealth(1.0), lambda *_: True)
    nodes.take(beat("n", 5), 0, 0.0)
    nodes.take(beat("n", 1, incarnation=TWO), 0, 1.0)
    assert [each.component for each in nodes.findings(2.0)] == ["node:n"]
    assert list(nodes.findings(1000.0)) == []


@pytest.mark.parametrize("suspensions", [1, 3])
def test_a_detector_that_is_suspended_in_an_outage_still_allows_for_the_outage(suspensions):
    world = SimulatedPartition("alive", "dead")
    world.run(5)
    world.broker_until_s = world.now_s + 20 * LEASE_S
    world.dead |= {"alive", "dead"}  # their heartbeats time out
    world.run(15 * LEASE_S)
    for _ in range(suspensions):
        world.asleep_until_s = world.now_s + INTERVAL_S
        world.run(LEASE_S)
    world.run(world.broker_until_s - world.now_s + LEASE_S)
    world.dead.remove("alive")
    world.run(4 * LEASE_S)
    assert list(world.failed_at) == ["dead"]
