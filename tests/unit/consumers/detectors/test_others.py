"""Network partitions, resource exhaustion, timeouts and degradation, detected from heartbeats."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from consumers.detectors.detector import Finding
from consumers.detectors.network_partition import (
    NetworkPartitionDetector,
    PartitionSides,
    UnionFind,
    split,
)
from consumers.detectors.performance_degradation import (
    MetricSeries,
    PerformanceDegradationDetector,
)
from consumers.detectors.resource_exhaustion import ResourceExhaustionDetector
from consumers.detectors.robust_statistics import rising, slope, spread
from consumers.detectors.timeout import TimeoutDetector
from headwater.fleet.latency import bucket_of, quantile_ms
from headwater.fleet.nodes import NodeProcess
from headwater.fleet.records import AgentMode, LatencyBucket, Metric, Route, RouteStatus, Severity
from headwater.fleet.routes.table import RouteTable
from headwater.log.lifecycle.causes import TIMEOUT
from tests.support.fleetlings import (
    ONE,
    TWO,
    agent,
    has,
    kind,
    process,
    sees,
)

NAMES = st.sampled_from("abcdefgh")


@given(st.lists(st.tuples(NAMES, NAMES)))
def test_union_find_finds_the_connected_components(edges: list[tuple[str, str]]) -> None:
    """Compared with a search along the edges."""
    sets = UnionFind("abcdefgh")
    colour = {name: name for name in "abcdefgh"}
    for one, other in edges:
        sets.union(one, other)
        old, new = colour[one], colour[other]
        colour = {name: new if c == old else c for name, c in colour.items()}
    expected = {frozenset(n for n in colour if colour[n] == c) for c in colour.values()}
    found = sets.sets()
    assert set(found) == expected
    assert [len(s) for s in found] == sorted((len(s) for s in found), reverse=True)


@given(st.sets(st.tuples(NAMES, NAMES)))
def test_a_link_that_works_in_one_direction_is_broken(cut: set[tuple[str, str]]) -> None:
    nodes = {n: {o: (n, o) not in cut for o in "abcdefgh" if o != n} for n in "abcdefgh"}
    expected = UnionFind("abcdefgh")
    for n in nodes:
        for o in nodes:
            if n != o and nodes[n][o] and nodes[o][n]:
                expected.union(n, o)
    sides = split(nodes)
    assert [sides.majority, *sides.minorities] == expected.sets()


def test_of_two_halves_the_one_with_the_smallest_name_is_the_majority() -> None:
    """Both sides must agree."""
    sides = split({n: {o: (n in "ab") == (o in "ab") for o in "abcd"} for n in "abcd"})
    assert (sides.majority, sides.minorities) == (frozenset("ab"), (frozenset("cd"),))


def partitioned(
    **peers: dict[str, bool],
) -> tuple[dict[str, NodeProcess], NetworkPartitionDetector]:
    processes = {name: process(name, peers=sees(**seen)) for name, seen in peers.items()}
    detector = NetworkPartitionDetector(processes)
    for each in processes.values():
        detector.take(each)
    return processes, detector


def test_delayed_heartbeats_do_not_end_a_partition() -> None:
    """Silence counts only as far as a canary proves it."""
    processes, detector = partitioned(
        a={"b": False, "c": False}, b={"a": False, "c": True}, c={"a": False, "b": True}
    )
    for each in processes.values():
        each.first_s = -10.0
    detector._silent_s = lambda process, now_s: min(now_s, 1.0) - process.read_s
    assert list(detector.findings(0.0)) == []
    for now_s in (0.5, 0.9):
        for each in processes.values():
            each.read_s = now_s
        found = list(detector.findings(now_s))
    assert [each.component for each in found] == ["partition:a"]
    event = found[0].event(0, "d")
    for now_s in (2.0, 5.0, 10.0):
        assert list(detector.findings(now_s)) == found
        assert detector.cleared(event, now_s) == ""


def test_a_partition_is_reported_after_a_lease() -> None:
    """It ends once the nodes have reached each other for a lease."""
    processes, detector = partitioned(
        a={"b": True, "c": True}, b={"a": True, "c": True}, c={"a": False, "b": False}
    )
    for each in processes.values():
        each.first_s = -10.0
    processes["c"].first_s = -1.0
    for now_s in (0.0, 0.7):
        for each in processes.values():
            each.read_s = now_s
        assert list(detector.findings(now_s)) == [], "one has just been started"
    processes["c"].first_s = -10.0
    for each in processes.values():
        each.read_s = 0.0
    assert list(detector.findings(0.0)) == []
    for each in processes.values():
        each.read_s = 0.7
    (finding,) = detector.findings(0.7)
    assert finding.component == "partition:c"
    assert finding.context["cut"] == [["c", "a"], ["c", "b"]]
    assert finding.context["majority"] == ["a", "b"]
    event = finding.event(0, "d")
    assert detector.cleared(event, 0.7) == ""
    healed = process("c", at_s=1.0, peers=sees(a=True, b=True))
    processes["c"].take(healed.beat, 1.0)
    detector.take(processes["c"])
    processes["a"].read_s = processes["b"].read_s = 1.0
    assert list(detector.findings(1.0)) == []
    assert detector.cleared(event, 1.0) == ""
    for each in processes.values():
        each.read_s = 1.7
    assert list(detector.findings(1.7)) == []
    assert "belong to the majority" in detector.cleared(event, 1.7)


def test_the_longest_lease_decides_when_a_partition_is_reported() -> None:
    """A node with a long lease is not silent between its heartbeats, and probes rarely."""
    processes, detector = partitioned(a={"b": False, "c": True}, b={"a": False, "c": False}, c={})
    slow = process("c", peers=sees(a=True, b=False), lease_ms=30_000)
    processes["c"] = slow
    for each in processes.values():
        each.first_s = -100.0
    found = []
    for now_s in (0.0, 1.0, 10.0, 29.0, 30.0):
        processes["a"].read_s = processes["b"].read_s = now_s
        found.append([finding.component for finding in detector.findings(now_s)])
    assert found == [[], [], [], [], ["partition:b"]]


def test_links_that_never_worked_separate_no_minority() -> None:
    """On machines of their own, nodes that advertise 127.0.0.1 cannot reach each other."""
    machine = dict(zip("abcde", "xxyyz", strict=True))
    seen: dict[str, dict[str, bool | None]] = {
        n: {o: machine[n] == machine[o] or None for o in machine if o != n} for n in machine
    }
    assert split(seen) == PartitionSides(frozenset("abcde"), ())
    seen["c"]["d"] = False  # and `d`, which was restarted, never reached `c`
    seen["d"]["c"] = None
    assert split(seen) == PartitionSides(frozenset("abce"), (frozenset("d"),))


def test_a_partition_does_not_end_because_its_node_was_restarted() -> None:
    processes, detector = partitioned(a={"b": True, "c": False}, b={"a": True, "c": False}, c={})

    def found(now_s: float, restarted_s: float = -100.0) -> list[Finding]:
        for name, each in processes.items():
            each.first_s, each.read_s = restarted_s if name == "c" else -100.0, now_s
        return list(detector.findings(now_s))

    found(0.0)
    (finding,) = found(0.7)
    event = finding.event(0, "d")
    lease_s = processes["c"].lease_s
    for after_s in (0.0, 1.1 * lease_s, 2.0):
        assert found(1.0 + after_s, restarted_s=1.0) == []
        assert detector.cleared(event, 1.0 + after_s) == ""
    found(4.0, restarted_s=1.0)
    (again,) = found(5.0, restarted_s=1.0)
    assert again.failure_id == finding.failure_id


@pytest.mark.parametrize(("dead", "survivor"), ["ab", "ba"])
def test_a_dead_node_is_on_no_side_while_slow_canaries_hide_its_silence(dead, survivor):
    processes, detector = partitioned(**{dead: {survivor: True}, survivor: {dead: False}})
    for each in processes.values():
        each.first_s = -10.0
    detector._silent_s = lambda *_: 0.0
    for now_s in (0.0, 0.5, 1.0, 2.0):
        processes[survivor].read_s = now_s
        assert list(detector.findings(now_s)) == []


def test_a_silent_node_is_not_a_partition() -> None:
    processes, detector = partitioned(a={"b": True, "c": False}, b={"a": True, "c": False}, c={})
    for now_s in (0.0, 0.5, 1.0, 2.0):
        processes["a"].read_s = processes["b"].read_s = now_s
        found = list(detector.findings(now_s))
    assert found == []


def fed(
    detector: ResourceExhaustionDetector,
    processes: dict[str, NodeProcess],
    samples: Iterable[float],
) -> list[Finding]:
    found: list[Finding] = []
    for number, memory in enumerate(samples):
        processes["n"] = process(
            resources=has(memory=memory), sequence=number, sent_at=1_000_000 + 1000 * number
        )
        detector.take(processes["n"])
        found = list(detector.findings(0.0))
    return found


def test_memory_is_exhausted_above_a_threshold() -> None:
    """85 % twice in a row is HIGH, 95 % CRITICAL; the failure ends below 80 % and keeps its id."""
    processes: dict[str, NodeProcess] = {}
    detector = ResourceExhaustionDetector(processes)
    assert fed(detector, processes, [0.5, 0.86]) == []
    (high,) = fed(detector, processes, [0.5] * 10 + [0.86, 0.86])
    assert (high.severity, high.component, high.subject) == (Severity.HIGH, "node:n", "memory")
    detector = ResourceExhaustionDetector(processes)
    (critical,) = fed(detector, processes, [0.5] * 10 + [0.86, 0.86, 0.96])
    assert (critical.severity, critical.failure_id) == (Severity.CRITICAL, high.failure_id)
    assert detector.cleared(critical.event(0, "d"), 0.0) == ""
    fed(detector, processes, [0.5] * 20 + [0.82] * 3)
    assert detector.cleared(critical.event(0, "d"), 0.0) == ""
    detector = ResourceExhaustionDetector(processes)
    fed(detector, processes, [0.6] * 20)
    assert detector.cleared(critical.event(0, "d"), 0.0) != ""


def test_memory_is_exhausted_if_it_will_soon_be_full() -> None:
    """Noise around a constant level is not a trend."""
    processes: dict[str, NodeProcess] = {}
    (finding,) = fed(
        ResourceExhaustionDetector(processes), processes, [0.5 + 0.01 * n for n in range(10)]
    )
    assert finding.context["full_in_s"] == pytest.approx(41, abs=2)
    assert (
        fed(ResourceExhaustionDetector(processes), processes, [0.6, 0.62, 0.58, 0.61, 0.64]) == []
    )
    rng = random.Random(3)
    for _ in range(20):
        assert (
            fed(
                ResourceExhaustionDetector(processes),
                processes,
                [0.7 + rng.gauss(0, 0.03) for _ in range(40)],
            )
            == []
        )


def test_a_slow_leak_is_detected_from_metrics() -> None:
    """It fills the memory in ten minutes, too slowly for the trend of the heartbeats."""
    processes = {"n": process(resources=has(memory=0.6))}
    detector = ResourceExhaustionDetector(processes)
    for number in range(60):
        share = 0.6 + 0.003 * number
        start = 5000 * number
        detector.take_metric(
            Metric(
                name="memory_share", component="node:n", window_start=start, window_ms=5000,
                count=5, sum=5 * share, min=share, max=share, p50=share,
            )
        )  # fmt: skip
    (finding,) = detector.findings(0.0)
    assert finding.subject == "memory"
    assert finding.context["full_in_s"] < 600


def test_a_restarted_node_has_no_old_samples() -> None:
    processes: dict[str, NodeProcess] = {}
    detector = ResourceExhaustionDetector(processes)
    assert fed(detector, processes, [0.96])
    processes["n"] = process(resources=has(memory=0.1), incarnation=TWO, sequence=1)
    detector.take(processes["n"])
    assert list(detector.findings(0.0)) == []


def hung(**fields: Any) -> tuple[dict[str, NodeProcess], TimeoutDetector, RouteTable]:
    processes = {
        "n": process(agents=[agent(**fields)], kinds=[kind(deadline_ms=1000)], sent_at=10_000)
    }
    routes = RouteTable()
    detector = TimeoutDetector(processes, routes)
    detector.take(processes["n"])
    return processes, detector, routes


def test_a_step_beyond_its_deadline_is_a_timeout() -> None:
    """After a lease of grace, in which the node should abandon it. The failure ends with the step
    or with a new owner.
    """
    processes, detector, _ = hung(epoch=3, step=7, step_started_at=8500)
    detector.take(processes["n"])
    assert list(detector.findings(0.0)) == []
    processes, detector, routes = hung(epoch=3, step=7, step_started_at=8300)
    assert list(detector.findings(0.0)) == [], "its node may just have been held up"
    detector.take(processes["n"])
    (finding,) = detector.findings(0.0)
    assert (finding.component, finding.subject) == ("agent:a", "step")
    event = finding.event(0, "d")
    assert detector.cleared(event, 0.0) == ""
    processes["n"].agents["a"] = agent(epoch=3, step=8, step_started_at=0)
    assert "end" in detector.cleared(event, 0.0)
    processes["n"].agents["a"] = agent(epoch=4)
    assert "claimed again" in detector.cleared(event, 0.0)
    processes["n"].agents.clear()
    assert detector.cleared(event, 0.0) == "no node runs agent a"
    routes.take("a", Route(agent_id="a", kind="K", node_id="n"))
    assert detector.cleared(event, 0.0) == ""
    routes.take("a", Route(agent_id="a", kind="K", node_id="n", status=RouteStatus.STOPPED))
    assert "should no longer run" in detector.cleared(event, 0.0)


def test_repeated_timeouts_are_a_failure() -> None:
    """Other errors are not. The failure ends with the first completed step."""
    error = "a step took longer than 1 s"
    state = AgentMode.BACKING_OFF
    _, detector, _ = hung(restarts=5, state=state, last_error="ValueError()")
    assert list(detector.findings(0.0)) == []
    processes, detector, _ = hung(
        epoch=4, step=7, version=9, restarts=2, state=state, last_error=error, cause=TIMEOUT
    )
    (finding,) = detector.findings(0.0)
    again = hung(
        epoch=6, step=7, version=9, restarts=4, state=state, last_error=error, cause=TIMEOUT
    )
    assert [f.failure_id for f in again[1].findings(0.0)] == [finding.failure_id]
    event = finding.event(0, "d")
    processes["n"].agents["a"] = agent(epoch=6, step=7, restarts=3)
    assert detector.cleared(event, 0.0) == ""
    processes["n"].agents["a"] = agent(epoch=7, step=8, restarts=0)
    assert "completes steps" in detector.cleared(event, 0.0)


def test_a_clock_that_jumps_does_not_stall_agents() -> None:
    processes: dict[str, NodeProcess] = {}
    detector = TimeoutDetector(processes, RouteTable())
    for second in range(40):
        jump_ms = 3_600_000 if second >= 35 else 0
        report = agent(epoch=1, version=min(second, 30))
        processes["n"] = process(
            agents=[report], at_s=float(second), sent_at=second * 1000 + jump_ms
        )
        detector.take(processes["n"])
        assert not list(detector.findings(float(second)))


def test_a_version_that_stalls_is_compared_with_the_agents_own_pace() -> None:
    """A minute without a change is a failure for an agent that changed every second, but not for a
    slow or a paused one.
    """
    for gap_ms, state, expected in (
        (1000, AgentMode.RUNNING, True),
        (5000, AgentMode.RUNNING, False),
        (1000, AgentMode.PAUSED, False),
    ):
        processes: dict[str, NodeProcess] = {}
        detector = TimeoutDetector(processes, RouteTable())
        now_ms = 0
        for version in range(25):
            now_ms = gap_ms * version
            own = agent(epoch=1, version=version)
            processes["n"] = process(agents=[own], at_s=now_ms / 1000, sent_at=now_ms)
            detector.take(processes["n"])
        for _ in range(62):
            now_ms += 1000
            report = agent(epoch=1, version=24, state=state)
            processes["n"] = process(agents=[report], at_s=now_ms / 1000, sent_at=now_ms)
            detector.take(processes["n"])
        now_s = now_ms / 1000
        found = list(detector.findings(now_s))
        assert bool(found) == expected
        if found:
            assert found[0].subject == "version"
            own = agent(epoch=1, version=25)
            processes["n"] = process(agents=[own], at_s=now_s, sent_at=now_ms)
            assert "changes again" in detector.cleared(found[0].event(0, "d"), now_s)


@pytest.mark.parametrize(("is_one_step", "expected"), [(True, []), (False, ["version"])])
def test_a_slow_step_after_quick_changes_is_no_standstill(is_one_step, expected):
    """Its deadline limits it. Many steps without a change have no such limit."""
    processes = {}
    detector = TimeoutDetector(processes, RouteTable())
    for second in range(1, 120):
        began_s = min(second, 25) if is_one_step else second
        report = agent(epoch=1, version=min(second, 25), step_started_at=1000 * began_s)
        processes["n"] = process(agents=[report], at_s=second, sent_at=1000 * second)
        detector.take(processes["n"])
    assert [
        each.subject for each in detector.findings(second) if each.subject != "step"
    ] == expected


@given(st.lists(st.floats(-1e6, 1e6), min_size=3, max_size=60), st.floats(-1e9, 1e9))
def test_an_outlier_hardly_changes_median_and_deviation(values: list[float], wild: float) -> None:
    """The median stays between two neighbours of the previous one."""
    moved, _ = spread([*values, wild])
    ordered = sorted(values)
    assert ordered[len(values) // 2 - 1] <= moved <= ordered[(len(values) + 1) // 2]
    assert spread([1, 2, 3, 4, 5 + abs(wild)]) == pytest.approx((3, 1.4826), abs=1e-3)


@given(st.floats(-100, 100), st.floats(-100, 100), st.integers(0, 2), st.integers(5, 30))
def test_outliers_hardly_change_the_slope(pace: float, start: float, wild: int, count: int) -> None:
    """Least squares would be far off."""
    points = [(float(n), start + pace * n) for n in range(count + 6)]
    for number in range(wild):
        points[2 + number] = (points[2 + number][0], 1e6)
    assert slope(points) == pytest.approx(pace, abs=1e-6)
    assert not wild or rising(points) > 0 or pace <= 0


def test_quantiles_of_a_histogram() -> None:
    """Buckets are 9 % wide, so the middle of one is within 5 %."""
    counts = {80: 50, 90: 45, 120: 5}
    assert quantile_ms(counts, 0.5) == pytest.approx(2 ** (80 / 8), rel=0.05)
    assert quantile_ms(counts, 0.9) == pytest.approx(2 ** (90 / 8), rel=0.05)
    assert quantile_ms(counts, 0.99) == pytest.approx(2 ** (120 / 8), rel=0.05)


def test_three_bad_windows_in_a_row_are_a_degradation() -> None:
    """Bad windows do not change the baseline."""
    rng = random.Random(11)
    series = MetricSeries(1, 5.0)
    for number in range(40):
        series.take(number, rng.gauss(100, 5))
    series.take(40, 260)
    series.take(41, 101)
    assert not series.degraded
    for number in range(42, 45):
        series.take(number, 260)
    assert series.degraded
    assert series.onset_ms == 42
    for number in range(45, 80):
        series.take(number, 260)
    assert series.limit() < 230
    for number in range(80, 300):
        series.take(number, 260)
    assert not series.degraded, "it is usual by now"


def steps_in_windows(
    processes: dict[str, NodeProcess],
    detector: PerformanceDegradationDetector,
    windows: Iterable[tuple[int, int]],
) -> None:
    """Windows of (steps, bucket of their duration), with one running agent."""
    steps, latency = 0, dict[int, int]()
    for count, bucket in windows:
        steps += count
        latency[bucket] = latency.get(bucket, 0) + count
        at_ms = 1000 + 2000 * len(_SENT)
        _SENT.append(at_ms)
        buckets = [LatencyBucket(bucket=b, count=n) for b, n in latency.items()]
        processes["n"] = process(
            agents=[agent(step_started_at=at_ms)],
            kinds=[kind(steps=steps, latency=buckets)],
            sent_at=at_ms,
        )
        detector.take(processes["n"])


_SENT: list[int] = []


@pytest.mark.parametrize(("count", "expected"), [(1, []), (5, ["steps_per_s:K"])])
def test_a_long_call_is_a_degradation_only_if_many_agents_are_in_one(count, expected):
    processes = {}
    detector = PerformanceDegradationDetector(processes)
    for window in range(1, 40):
        done = min(window, 30)
        agents = [agent(f"a{n}", step_started_at=2000 * done - 1) for n in range(count)]
        kinds = [kind(steps=20 * count * done)]
        processes["n"] = process(agents=agents, kinds=kinds, sent_at=2000 * window)
        detector.take(processes["n"])
    assert [each.subject for each in detector.findings(0.0)] == expected


def test_slower_steps_and_fewer_steps_are_a_degradation() -> None:
    """Compared with the same node before; the failure ends after three good windows."""
    processes: dict[str, NodeProcess] = {}
    detector = PerformanceDegradationDetector(processes)
    usual = [(20, 40)] * 30
    steps_in_windows(processes, detector, [*usual, (20, 60), (20, 60)])
    assert list(detector.findings(0.0)) == []
    detector, processes["n"] = PerformanceDegradationDetector(processes), processes["n"]
    steps_in_windows(processes, detector, [*usual, *[(20, 60)] * 4])
    (finding,) = detector.findings(0.0)
    assert (finding.component, finding.subject) == ("node:n", "step_ms:K")
    assert (
        finding.description
        == "the median step time of K agents on node n has risen from 33 to 189 ms"
    )
    event = finding.event(0, "d")
    assert detector.cleared(event, 0.0) == ""

    detector = PerformanceDegradationDetector(processes)
    steps_in_windows(processes, detector, [*usual, *[(1, 40)] * 4])
    assert {f.subject: f.description for f in detector.findings(0.0)} == {
        "steps_per_s:K": "the pace of K agents on node n has fallen from 10 to 0.5 steps a second "
        "for each agent"
    }

    detector = PerformanceDegradationDetector(processes)
    steps_in_windows(processes, detector, usual)
    assert "is back at" in detector.cleared(event, 0.0)
    assert ONE


@pytest.mark.parametrize("slow_share", [0.15, 0.3, 0.45, 0.6])
@pytest.mark.parametrize("component", ["node:n", "kind:K"])
def test_a_mix_of_quick_and_slow_steps_is_degraded_only_if_they_slow_down(component, slow_share):
    chance, processes, latency = random.Random(1), {}, Counter()
    detector = PerformanceDegradationDetector(processes)

    def degraded_after_window(factor):
        times = [factor * (225 if chance.random() < slow_share else 20) for _ in range(7)]
        counts = Counter(map(bucket_of, times))
        latency.update(counts)
        at_ms = 1000 * latency.total()
        if component == "node:n":
            buckets = [LatencyBucket(bucket=b, count=n) for b, n in latency.items()]
            report = kind(steps=latency.total(), latency=buckets)
            processes["n"] = process(kinds=[report], sent_at=at_ms)
            detector.take(processes["n"])
        else:
            metric = Metric(
                name="step_ms", component=component, window_start=at_ms, window_ms=5000,
                count=len(times), sum=sum(times), min=min(times), max=max(times),
                p50=quantile_ms(counts, 0.5), p95=quantile_ms(counts, 0.95),
            )  # fmt: skip
            detector.take_metric(metric)
        return [each.component for each in detector.findings(0.0)]

    assert not any(degraded_after_window(1) for _ in range(1000))
    assert [component] in [degraded_after_window(3) for _ in range(20)]
