"""A node's readiness and metrics, by kind of agent.

``agents_failed_total`` is approximate: a node that dies before the next scrape loses its count, and
starting a failed agent counts it again. Programs that open agents themselves have no endpoint, but
their changes count in ``compactor_events_total``.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from operator import attrgetter

from headwater.fleet.latency import bucket_of
from headwater.fleet.records import NodeMode
from headwater.node.fleet_follower import FleetFollower
from headwater.node.host import AgentHost
from headwater.node.sources.intake import SourceIntake
from headwater.process.endpoint import STARTING, MetricFamily, counter, gauge

# Powers of two are bounds of the node's own, finer buckets, so the counts are exact.
_BOUNDS_MS = [2**power for power in range(21)]
_COUNTERS = (
    ("transitions", "changes", "New versions of the states of hosted agents."),
    ("steps", "steps", "Steps that completed."),
    ("step_errors", "errors", "Steps that raised an exception."),
    ("step_timeouts", "timeouts", "Steps that exceeded their deadline."),
    ("agents_failed", "agents_failed", "Agents that returned Failed, or children out of attempts."),
)
_OF_SOURCES = (
    ("source_records", "delivered", "Records that were delivered to agents, with repeats."),
    ("source_skipped", "skipped", "Records that a source skips."),
    ("source_dead_letters", "dead_letters", "Records that became dead letters."),
)


class NodeMetrics:
    """Reads the statistics that a node keeps for its heartbeats."""

    def __init__(
        self,
        node_id: str,
        host: AgentHost,
        fleet: FleetFollower,
        intakes: Sequence[SourceIntake] = (),
    ) -> None:
        self._intakes = intakes
        self._node_id = node_id
        self._host = host
        self._fleet = fleet

    def problem(self) -> str:
        """Why the node takes no steps or no commands; empty if it does."""
        if not (self._fleet.routes_read.is_set() and self._fleet.heartbeats_read.is_set()):
            return STARTING
        mode = self._host.mode
        return "" if mode is NodeMode.RUNNING else f"its mode is {mode}"

    def metrics(self) -> Iterator[MetricFamily]:
        """Its metrics, with the labels ``node`` and ``kind``."""
        for family in (*self._by_kind(), *self._of_sources()):
            for _, labels, _ in family.samples:
                labels["node"] = self._node_id
            yield family

    def _by_kind(self) -> Iterator[MetricFamily]:
        kinds, slots = self._host.kinds, list(self._host.slots.values())
        slots = [slot for slot in slots if slot.was_claimed]
        for name, about, counted in (
            ("states", "Hosted agents.", slots),
            ("states_failing", "Agents whose last step failed.", [s for s in slots if s.restarts]),
            ("states_paused", "Paused agents.", [s for s in slots if s.paused]),
        ):
            counts = Counter(map(attrgetter("kind.name"), counted))
            yield gauge(name, about, {kind: counts[kind] for kind in kinds}, "kind")
        for name, field, about in _COUNTERS:
            totals = {kind: getattr(each.statistics, field) for kind, each in kinds.items()}
            yield counter(name, about, totals, "kind")
        samples = [sample for kind in kinds for sample in self._durations(kind)]
        yield MetricFamily("step_duration_seconds", "histogram", "Completed steps.", samples)

    def _of_sources(self) -> Iterator[MetricFamily]:
        named = {
            each: {"kind": each.kind.name, "topic": each.source.topic} for each in self._intakes
        }
        for name, field, about in _OF_SOURCES:
            totals = [("_total", dict(at), getattr(each, field)) for each, at in named.items()]
            yield MetricFamily(name, "counter", about, totals)
        lags = [
            ("", labels | {"partition": str(number)}, lag)
            for each, labels in named.items()
            for number, lag in each.lags.items()
        ]
        about = "Offsets from the first record that was not delivered to the partition's end."
        yield MetricFamily("source_lag_records", "gauge", about, lags)

    def _durations(self, kind: str) -> Iterator[tuple[str, dict[str, str], float]]:
        statistics = self._host.kinds[kind].statistics
        latency = statistics.latency()
        for bound_ms in _BOUNDS_MS:
            limit = bucket_of(bound_ms)
            below = sum(count for bucket, count in latency if bucket < limit)
            yield "_bucket", {"kind": kind, "le": str(bound_ms / 1000)}, below
        total = sum(count for _, count in latency)
        yield "_bucket", {"kind": kind, "le": "+Inf"}, total
        yield "_count", {"kind": kind}, total
        yield "_sum", {"kind": kind}, statistics.seconds
