"""A Kafka that is slow for the whole fleet is no failure of a node or an agent."""

import random

import pytest
from msgspec.structs import replace

from consumers.detectors.broker_delay import BrokerDelay
from consumers.detectors.performance_degradation import MetricSeries, PerformanceDegradationDetector
from consumers.detectors.timeout import TimeoutDetector
from headwater.fleet.latency import bucket_of
from headwater.fleet.records import LatencyBucket, Metric
from headwater.fleet.routes.table import RouteTable
from headwater.log.lifecycle.causes import TIMEOUT
from tests.support.fleetlings import agent, has, kind, process


def resources(rtt_ms):
    return replace(has(), broker_rtt_ms=rtt_ms)


class SteppingNode:
    """One node whose agent steps without a pause, and the detector that watches it."""

    def __init__(self):
        self.processes, self.brokers, self.latency = {}, BrokerDelay(), {}
        self.detector = PerformanceDegradationDetector(self.processes, brokers=self.brokers)
        self.now_ms = self.steps = 0

    def run(self, seconds, step_ms, node_ms, detector_ms=None):
        """What is reported at any time in so many seconds."""
        found, bucket = set(), bucket_of(step_ms)
        for _ in range(seconds):
            self.now_ms += 1000
            self.steps += 1000 // step_ms
            self.latency[bucket] = self.latency.get(bucket, 0) + 1000 // step_ms
            latency = [LatencyBucket(bucket=b, count=n) for b, n in self.latency.items()]
            node = self.processes["n"] = process(
                agents=[agent(step_started_at=self.now_ms)],
                kinds=[kind(steps=self.steps, latency=latency)],
                resources=resources(node_ms),
                sent_at=self.now_ms,
            )
            self.detector.take(node)
            self.brokers.sample([node], (detector_ms or node_ms) / 1000)
            found |= {each.subject for each in self.detector.findings(0.0)}
        return found

    def commit(self, windows, commit_ms):
        for _ in range(windows):
            self.now_ms += 5000
            times = dict.fromkeys(("sum", "min", "max", "p50"), commit_ms)
            window = {"window_start": self.now_ms, "window_ms": 5000, "complete": True}
            self.detector.take_metric(
                Metric(name="commit_ms", component="fleet", count=9, **window, **times)
            )
        return {each.subject for each in self.detector.findings(0.0)}


@pytest.fixture
def node():
    node = SteppingNode()
    assert not node.run(60, step_ms=5, node_ms=2)
    return node


@pytest.mark.parametrize(("rtt_ms", "step_ms"), [(12, 35), (80, 250), (300, 900)])
def test_steps_that_wait_for_kafka_are_no_degradation(node, rtt_ms, step_ms):
    """However long it lasts, and when it ends."""
    assert not node.run(400, step_ms, rtt_ms)
    assert not node.run(60, step_ms=5, node_ms=2)


def test_a_node_whose_own_round_trip_is_slow_is_reported(node):
    assert "step_ms:K" in node.run(10, step_ms=250, node_ms=80, detector_ms=2)


def test_a_slightly_slower_kafka_does_not_explain_much_slower_steps(node):
    assert "step_ms:K" in node.run(10, step_ms=250, node_ms=8)


def test_a_node_is_reported_on_a_kafka_that_is_always_far():
    node = SteppingNode()
    assert not node.run(60, step_ms=125, node_ms=120)
    assert "step_ms:K" in node.run(10, step_ms=333, node_ms=120)


def test_a_node_is_reported_on_a_kafka_whose_round_trips_always_vary():
    node, trips_ms = SteppingNode(), (30, 45, 90, 35, 70, 40, 85)
    assert not any(node.run(1, step_ms=100, node_ms=ms) for ms in trips_ms * 10)
    assert any(node.run(1, step_ms=1000, node_ms=ms) for ms in trips_ms * 2)


@pytest.mark.parametrize("usual", [12, 20, 40])
def test_an_uneven_throughput_is_a_degradation_only_when_it_collapses(usual):
    series, dice = MetricSeries(sign=-1, least=5), random.Random(1)
    for window in range(2000):
        series.take(window, sum(dice.random() < 0.1 for _ in range(10 * usual)))
        assert not series.degraded
    for window in range(2000, 2003):
        series.take(window, usual // 20)
    assert series.degraded


def test_metrics_of_a_slow_period_are_explained_although_they_come_late(node):
    node.commit(20, commit_ms=20)
    node.run(20, step_ms=250, node_ms=80)
    node.run(10, step_ms=5, node_ms=2)
    assert not node.commit(4, commit_ms=900)
    node.run(30, step_ms=5, node_ms=2)
    assert node.commit(3, commit_ms=900) == {"commit_ms"}


@pytest.mark.parametrize(
    ("rtt_ms", "deadline_ms", "reported"), [(300, 1000, False), (300, 60_000, True), (5, 100, True)]
)
def test_timeouts_are_no_failure_if_kafka_uses_up_the_deadline(rtt_ms, deadline_ms, reported):
    timed_out = agent(restarts=2, last_error="a step took longer than its deadline", cause=TIMEOUT)
    node = process(
        agents=[timed_out], kinds=[kind(deadline_ms=deadline_ms)], resources=resources(rtt_ms)
    )
    brokers = BrokerDelay()
    brokers.sample([node], rtt_ms / 1000)
    detector = TimeoutDetector({"n": node}, RouteTable(), brokers=brokers)
    assert [each.subject for each in detector.findings(0.0)] == ["restarts"] * reported


def test_a_slow_period_just_before_the_baseline_does_not_raise_it():
    node = SteppingNode()
    node.run(4, step_ms=5, node_ms=300)
    node.run(26, step_ms=5, node_ms=2)
    assert not node.run(20, step_ms=250, node_ms=100)
