"""The state of the fleet in memory: nodes, routes, recoveries, escalations, commands and
metrics.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import takewhile
from typing import Any, NamedTuple

from msgspec.structs import replace

from headwater.concurrency.clock import suspended_clock, wall_ms
from headwater.config import Config
from headwater.errors import HeadwaterError
from headwater.fleet.clients import FeedStart, partitions_of
from headwater.fleet.components import isolated_nodes, nodes_of
from headwater.fleet.conditions import Condition
from headwater.fleet.failures.alerts import route_conditions
from headwater.fleet.failures.overdue import DueAgent, due_agents
from headwater.fleet.nodes import FleetNode, NodeProcess
from headwater.fleet.records import (
    UNDER_WAY,
    Command,
    CommandKind,
    CommandReply,
    Escalation,
    FailureType,
    Metric,
    ProcessRole,
    RecoveryResult,
    Route,
    RouteStatus,
)
from headwater.fleet.tables import TableUpdate, TopicTables
from headwater.kafka.consume.offset_survey import OffsetSurvey

_RESTING_CACHE_S = 1.0
"""How long the log's answer about an agent without a route is cached."""
_REPLIES_MS = 600_000
"""How far back commands and replies are read. A repeated command gets a new reply, so older ones
are not needed.
"""
_REPLIES_MAX = 20_000
"""The number of commands whose replies are kept."""
_EARLIER_STARTS_KEPT = 4
_METRICS_MS = 300_000
_DAY_MS = 86_400_000
_FAILURES_OF_NODES = (FailureType.NODE_FAILURE, FailureType.NETWORK_PARTITION)

# A process without a heartbeat is *overdue* after the first number of leases, and *silent* after
# the second.
_OVERDUE_LEASES = 0.6
_SILENT_LEASES = 3

# While the fleet is calm, the topics are read in batches, up to `_BATCH_S` late.
_BATCH_S = 0.5
_BATCHED_LEASE_MS = 3000
"""A shorter lease leaves no time to end the batches before a failure is reported."""
_CALM_AFTER_S = 10.0
_CALM_CHECK_S = 0.1


@dataclass(frozen=True, slots=True)
class StartedAgent:
    """A START command for an agent."""

    node_id: str
    kind: str
    at_ms: int
    """When the command was issued."""
    read_s: float
    """When this instance read the command; 0 if the command is older than this instance."""


class StrikeCount(NamedTuple):
    """The strikes of an agent; see :mod:`.actions.quarantine`."""

    at_ms: int
    """The start of the recovery that counted them. An older recovery's count is ignored."""
    strikes: int


def _is_overdue(process: NodeProcess, now_s: float) -> bool:
    """Whether a failure of the process may be reported soon, so that the topics must not be read in
    batches. With a short lease that is always so, until the process is silent.
    """
    is_long_lease = process.beat.lease_ms >= _BATCHED_LEASE_MS
    overdue_from_s = _OVERDUE_LEASES * process.lease_s if is_long_lease else 0.0
    return overdue_from_s <= now_s - process.read_s < _SILENT_LEASES * process.lease_s


class FleetView:
    """Tables that a thread keeps up to date from the topics. Its methods return copies of
    collections, but a returned `NodeProcess` keeps changing with its heartbeats.
    """

    def __init__(self, config: Config, partitions: int = 1) -> None:
        self.partitions = partitions
        """The number of the agents' partitions."""
        self._config = config
        self._tables = tables = TopicTables(
            {
                "routes": lambda update: self._reset_strikes(update.key),
                "outcomes": self._take_outcome,
                "escalations": self._take_escalation,
                "commands": self._take_command,
                "replies": self._take_reply,
                "metrics": self._take_metric,
            }
        )
        self._lock = tables.lock
        self._heartbeats = tables.nodes
        self._routes = tables.routes
        self._outcomes = tables.outcomes
        self._escalations = tables.escalations

        # Further tables, which the callbacks above maintain.
        self._failure_ids: defaultdict[int, set[str]] = defaultdict(set)
        """The keys of ``_outcomes``, by partition."""
        self._open_exhaustions: set[str] = set()
        """The ids of the RESOURCE_EXHAUSTION failures whose recoveries are under way."""
        self._replies: dict[str, list[CommandReply]] = {}
        """By command id, in the order of the first replies."""
        self._started: dict[str, tuple[StartedAgent, ...]] = {}
        """The last few START commands for each agent, the newest last. The agents are in the order
        of their newest commands, so the expired ones come first.
        """
        self._metrics: dict[tuple[str, str], Metric] = {}
        """The latest complete window, by the metric's name and component."""
        self._strikes: dict[str, StrikeCount] = {}
        self._failed_s: dict[str, float] = {}
        """For each node, the time up to which its processes count as failed."""
        self._failure_times_ms: defaultdict[str, list[int]] = defaultdict(list)
        """For each node, when the recoveries of its recent failures started."""

        self._resting_routes: dict[str, Route | None] = {}
        """The results of ``resting`` since ``_resting_since_s``."""
        self._resting_since_s = 0.0
        self._hurry_until_s = 0.0
        self._checked_s = 0.0
        """When the processes were last checked for overdue heartbeats."""

        # The service sets these callbacks before it calls `start`.
        self.on_outcome: Callable[[int, RecoveryResult], None] = lambda partition, result: None
        self.on_escalation: Callable[[Escalation], None] = lambda escalation: None
        self.on_receipt: Callable[[str], None] = lambda key: None
        """Gets the key of each tombstone in ``escalations``. Some are receipts of notifications."""
        self.exists: Callable[[str], bool] = lambda agent_id: False
        """Reads from the log whether an agent exists."""
        self.resting: Callable[[str], Route | None] = lambda agent_id: None
        """Derives a route from the log for an agent that sleeps or has finished."""

    def start(self) -> None:
        """Read all topics to their ends, and follow them from then on."""
        now = wall_ms()
        lease_ms = self._config.timing.lease_ms
        starts: dict[str, FeedStart] = {
            "heartbeats": now - 2 * lease_ms - 2000,
            "routes": "beginning",
            "outcomes": "beginning",
            "escalations": "beginning",
            "commands": now - _REPLIES_MS,
            "replies": now - _REPLIES_MS,
            "metrics": now - _METRICS_MS,
        }
        self._tables.follow(self._config, starts).catch_up()
        # Strikes could not be reset while the tables were incomplete.
        for agent_id in self.strikes():
            self._reset_strikes(agent_id)
        self.hurry()
        if lease_ms >= _BATCHED_LEASE_MS:
            self._tables.read_in_batches(_BATCH_S, self._is_calm)
        self._tables.start()

    def read_to_ends(self, topics: Iterable[str], timeout_s: float) -> bool:
        """Wait until the tables have all records that these topics hold now. Returns False after
        the timeout, or if the end of a partition is unknown.
        """
        self.hurry()
        with suppress(HeadwaterError), closing(OffsetSurvey(self._config)) as survey:
            ends = {topic: survey.ends(topic, range(partitions_of(topic))) for topic in topics}
            known_ends = sum(map(len, ends.values()))
            if known_ends != sum(map(partitions_of, ends)):
                return False
            return self.wait_for(lambda: self._has_read_to(ends), timeout_s)
        return False

    def _has_read_to(self, ends: Mapping[str, Mapping[int, int]]) -> bool:
        """Whether the tables have reached these offsets, which are by topic and partition."""
        return all(
            self._tables.position(topic, partition) >= end
            for topic, offsets in ends.items()
            for partition, end in offsets.items()
        )

    def hurry(self) -> None:
        """Read each record at once for a while, because a recovery runs or may begin soon."""
        self._hurry_until_s = suspended_clock() + _CALM_AFTER_S

    def _is_calm(self) -> bool:
        """Whether records may be read in batches. A process is overdue before its failure is
        reported, which ends the batches, so no takeover waits for one.
        """
        now_s = suspended_clock()
        table = self._heartbeats
        if now_s >= self._checked_s + _CALM_CHECK_S:
            self._checked_s = now_s
            processes = (*tuple(table.latest.values()), *tuple(table.others.values()))
            if any(_is_overdue(process, now_s) for process in processes):
                self.hurry()
        return now_s >= self._hurry_until_s

    def check(self) -> None:
        """Raise the error that ended the thread: decisions need tables that are up to date."""
        if self._tables.fault is not None:
            raise self._tables.fault

    def close(self) -> None:
        """Stop the thread."""
        self._tables.close()

    def wait_for(self, true: Callable[[], bool], timeout_s: float) -> bool:
        """Wait until ``true`` returns True; it is called again after each change. Returns its last
        result.
        """
        return self._tables.wait_for(true, timeout_s)

    def wake(self) -> None:
        """Make all waiting threads check their conditions again."""
        self._tables.wake()

    @property
    def lease_s(self) -> float:
        """The longest lease of any process, this one included."""
        own_s = self._config.timing.lease.total_seconds()
        known = [*self._heartbeats.latest.values(), *self._heartbeats.others.values()]
        return max([own_s, *(process.lease_s for process in known)])

    def processes(self) -> dict[str, NodeProcess]:
        """The latest process of each node."""
        return dict(self._heartbeats.latest)

    def process(self, node_id: str, incarnation: bytes = b"") -> NodeProcess | None:
        """The latest process of a node. With an ``incarnation``, that process if it is the latest
        or the previous one, and otherwise None.
        """
        latest = self._heartbeats.latest.get(node_id)
        previous = self._heartbeats.previous.get(node_id)
        if not incarnation:
            return latest
        for process in (latest, previous):
            if process is not None and process.incarnation == incarnation:
                return process
        return None

    def client(self, incarnation: bytes) -> NodeProcess | None:
        """A client process, until it stops or was silent for long."""
        return self._heartbeats.others.get(incarnation)

    def instances(self, role: ProcessRole) -> list[NodeProcess]:
        """The live processes of a service."""
        return self._heartbeats.instances(role, suspended_clock())

    def live_and_silent(self) -> tuple[list[NodeProcess], list[NodeProcess]]:
        """The processes with a heartbeat in the last three leases, and the processes without. A
        recent one is in neither list if its last heartbeat was read while the tables were catching
        up.
        """
        now_s = suspended_clock()
        table = self._heartbeats
        live, silent = [], []
        for process in (*self.processes().values(), *tuple(table.others.values())):
            if now_s - process.read_s > _SILENT_LEASES * process.lease_s:
                silent.append(process)
            elif process.read_s > table.live_since_s:  # a heartbeat read before that may be old
                live.append(process)
        return live, silent

    def lost(self, role: ProcessRole) -> NodeProcess | None:
        """The last process of a service, if it was silent for several leases without shutting down
        cleanly, and no other one runs.
        """
        now_s = suspended_clock()
        others = tuple(self._heartbeats.others.values())
        last = max(
            (process for process in others if process.beat.role is role),
            key=lambda process: process.read_s,
            default=None,
        )
        if last is None or now_s - last.read_s < _SILENT_LEASES * last.lease_s:
            return None
        # If no process has a new heartbeat, the brokers or this process may be the cause.
        newest_s = max(process.read_s for process in (*others, *self.processes().values()))
        return last if now_s - newest_s < last.lease_s else None

    def nodes(self) -> list[FleetNode]:
        """The present status of each node."""
        now_s = suspended_clock()
        return [
            FleetNode.of(
                process,
                now_s,
                failed=self._failed_s.get(process.node_id, 0.0) >= process.read_s,
                failures=self._recent_failures(process.node_id),
            )
            for process in self.processes().values()
        ]

    def route(self, agent_id: str) -> Route | None:
        """The route of an agent. An agent that sleeps or has finished may have none in the topic.
        It then gets one from the log, with the status DONE, since no node has to run it. None does
        not prove that the agent is deleted; see :meth:`is_unknown`.
        """
        with self._lock:
            route = self._routes.get(agent_id)
        if route is not None:
            return route
        now_s = suspended_clock()
        if now_s > self._resting_since_s + _RESTING_CACHE_S:
            self._resting_routes = {}
            self._resting_since_s = now_s
        cache = self._resting_routes  # another thread may replace the attribute meanwhile
        if agent_id not in cache:
            with suppress(HeadwaterError):
                route = self.resting(agent_id)
            cache[agent_id] = None if route is None else replace(route, status=RouteStatus.DONE)
        return cache[agent_id]

    def is_unknown(self, agent_id: str) -> bool:
        """Whether an agent's missing route proves nothing: the agent exists according to the log,
        or the log cannot be read. The topic of routes may be incomplete.

        This does not mean that there is no such agent. It is False for an agent that has a route,
        and for one that the log shows as deleted or never created.
        """
        try:
            return self.route(agent_id) is None and self.exists(agent_id)
        except HeadwaterError:
            return True

    def route_conditions(self) -> list[tuple[str, Condition]]:
        """The conditions that routes show, each with its agent's kind."""
        with self._lock:
            return route_conditions(self._routes)

    def due_agents(
        self, live: Collection[NodeProcess], unwoken: Iterable[DueAgent]
    ) -> list[DueAgent]:
        """The agents that should run, but wait. This takes no lock, so that a long backlog delays
        no recovery.
        """
        return due_agents(self._routes, live, unwoken)

    def is_routed(self, agent_id: str) -> bool:
        """Whether an agent has a route that asks for a node, or names one."""
        with self._lock:
            return self._routes.needs_node(agent_id)

    def routes(self, node_id: str | None = None) -> list[Route]:
        """The routes to a node, or all."""
        with self._lock:
            return self._routes.all() if node_id is None else self._routes.on(node_id)

    def starting(self, node_id: str, until_s: float = float("inf")) -> dict[str, str]:
        """The kind of each agent whose last START command sent it to this node before ``until_s``,
        and whose route is older than that command. A node that crashes at once publishes no routes.
        Agents without a route are left out.
        """
        kinds = {}
        with self._lock:
            for agent, starts in self._started.items():
                last = starts[-1]
                if last.node_id != node_id or last.read_s >= until_s:
                    continue
                route = self._routes.get(agent)
                if route is not None and route.updated_at < last.at_ms:
                    kinds[agent] = last.kind
        return kinds

    def sent_to(self, node_id: str, since_s: float, until_s: float) -> set[str]:
        """Agents that a START command sent to this node in that time, wherever they are now."""

        def matches(start: StartedAgent) -> bool:
            return start.node_id == node_id and since_s <= start.read_s < until_s

        with self._lock:
            return {agent for agent, starts in self._started.items() if any(map(matches, starts))}

    def failed_since(self, node_id: str, since_s: float) -> bool:
        """Whether a recovery of a node failure has started for a process that the node has had
        since that time.
        """
        return self._failed_s.get(node_id, 0.0) >= since_s

    def replies(self, command_id: str) -> list[CommandReply]:
        """The replies to a command so far."""
        with self._lock:
            return list(self._replies.get(command_id, ()))

    def metric(self, name: str, component: str) -> Metric | None:
        """The latest window of a metric."""
        with self._lock:
            return self._metrics.get((name, component))

    def outcome(self, failure_id: str) -> RecoveryResult | None:
        """The record of a failure's recovery."""
        with self._lock:
            return self._outcomes.get(failure_id)

    def outcomes(self, partition: int | None = None) -> list[RecoveryResult]:
        """The records of all recoveries, or of the recoveries in a partition."""
        with self._lock:
            if partition is None:
                return list(self._outcomes.values())
            return [self._outcomes[failure_id] for failure_id in self._failure_ids[partition]]

    def outcomes_read(self, partition: int) -> int:
        """The next offset to read in a partition of the outcomes."""
        return self._tables.position("outcomes", partition)

    def escalation(self, failure_id: str) -> Escalation | None:
        """A failure's escalation."""
        with self._lock:
            return self._escalations.get(failure_id)

    def escalations(self) -> list[Escalation]:
        """All escalations, resolved ones too."""
        with self._lock:
            return list(self._escalations.values())

    def exhausted(self) -> frozenset[str]:
        """The nodes that lack a resource. They get no agents while that recovery runs or is
        escalated.
        """
        with self._lock:
            results = [self._outcomes[failure_id] for failure_id in self._open_exhaustions]
        return frozenset(node for result in results for node in nodes_of(result.component))

    def isolated(self) -> frozenset[str]:
        """The nodes that a network partition isolates."""
        return frozenset(node for result in self.outcomes() for node in isolated_nodes(result))

    def strikes(self, since_ms: int = 0) -> dict[str, int]:
        """For each agent, the number of nodes in a row that failed before it completed a step
        there; only for agents whose last strike was counted at ``since_ms`` or later.
        """
        with self._lock:
            return {
                agent: count.strikes
                for agent, count in self._strikes.items()
                if count.strikes and count.at_ms >= since_ms
            }

    def _reset_strikes(self, agent_id: str) -> None:
        """Reset the strikes of an agent that sleeps, has finished or was deleted.

        No later failure would reset them, since each wake begins without a completed step.
        """
        count = self._strikes.get(agent_id)
        if count is None or not count.strikes or not self._tables.caught_up:
            return
        route = self._routes.get(agent_id)
        if route is None or route.status is RouteStatus.DONE:
            # With the later time, further records of the same recovery do not restore the strikes.
            self._strikes[agent_id] = StrikeCount(count.at_ms + 1, strikes=0)

    def _recent_failures(self, node_id: str) -> list[int]:
        """The times of a node's failures within the last day, in order."""
        since_ms = wall_ms() - _DAY_MS
        with self._lock:
            times_ms = self._failure_times_ms.get(node_id, ())
            return sorted(at_ms for at_ms in times_ms if at_ms >= since_ms)

    # -- callbacks of the tables

    def _take_outcome(self, update: TableUpdate) -> None:
        result: RecoveryResult | None = update.record
        partition = update.partition
        if result is None:
            self._failure_ids[partition].discard(update.key)
            self._open_exhaustions.discard(update.key)
            return
        is_new = update.before is None
        if is_new and result.type in _FAILURES_OF_NODES:
            self._count_failure(result)
        is_under_way = result.status in UNDER_WAY
        if result.type is FailureType.RESOURCE_EXHAUSTION:
            if is_under_way:
                self._open_exhaustions.add(result.failure_id)
            else:
                self._open_exhaustions.discard(result.failure_id)
        self._failure_ids[partition].add(result.failure_id)
        self._take_strikes(result)
        if not is_under_way:
            # The details of a recovery that has ended are not needed.
            result = replace(result, steps=[], items=[])
        self._outcomes[result.failure_id] = result
        self.on_outcome(partition, result)

    def _take_strikes(self, result: RecoveryResult) -> None:
        for step in result.steps:
            for agent, strikes in _strikes_in(step.detail):
                known = self._strikes.get(agent)
                if known is None or known.at_ms <= result.started_at:
                    self._strikes[agent] = StrikeCount(result.started_at, strikes)

    def _count_failure(self, result: RecoveryResult) -> None:
        """Add a new failure to the history of its nodes, and drop entries older than a day."""
        since_ms = result.started_at - _DAY_MS
        for node_id in nodes_of(result.component):
            kept = [at_ms for at_ms in self._failure_times_ms[node_id] if at_ms >= since_ms]
            self._failure_times_ms[node_id] = [*kept, result.started_at]
            if result.type is FailureType.NODE_FAILURE:
                self._mark_failed(node_id)

    def _mark_failed(self, node_id: str) -> None:
        """Mark the node's processes until now as failed.

        If the node has restarted and is sending heartbeats, only its earlier processes are marked.
        The present one still executes its commands, so their agents must not go elsewhere, too.
        """
        table = self._heartbeats
        failed_s = now_s = suspended_clock()
        has_restarted = node_id in table.previous
        if has_restarted:
            process = table.latest[node_id]
            fresh_after_s = max(table.live_since_s, now_s - _OVERDUE_LEASES * process.lease_s)
            if process.read_s > fresh_after_s:
                # The last instant before the present process's first heartbeat.
                failed_s = math.nextafter(process.first_s, -math.inf)
        self._failed_s[node_id] = max(failed_s, self._failed_s.get(node_id, failed_s))

    def _take_escalation(self, update: TableUpdate) -> None:
        if update.record is None:
            self.on_receipt(update.key)
        else:
            self.on_escalation(update.record)

    def _take_command(self, update: TableUpdate) -> None:
        command: Command | None = update.record
        if command is None or command.kind is not CommandKind.START:
            return
        # Old commands and old heartbeats are read in any order, so an old command gets a time
        # before all heartbeats.
        read_s = suspended_clock() if self._tables.is_complete("commands") else 0.0
        for agent in command.agents:
            start = StartedAgent(command.node_id, agent.kind, command.issued_at, read_s)
            # Removing the agent first moves it to the end of the dict.
            earlier = self._started.pop(agent.agent_id, ())
            self._started[agent.agent_id] = (*earlier[-_EARLIER_STARTS_KEPT:], start)
        self._forget_starts(before_ms=command.issued_at - _REPLIES_MS)

    def _forget_starts(self, before_ms: int) -> None:
        def has_expired(agent_id: str) -> bool:
            return self._started[agent_id][-1].at_ms < before_ms

        for agent_id in list(takewhile(has_expired, self._started)):
            del self._started[agent_id]

    def _take_reply(self, update: TableUpdate) -> None:
        reply: CommandReply | None = update.record
        if reply is not None:
            self._replies.setdefault(reply.command_id, []).append(reply)
            while len(self._replies) > _REPLIES_MAX:
                oldest = next(iter(self._replies))
                del self._replies[oldest]

    def _take_metric(self, update: TableUpdate) -> None:
        metric: Metric | None = update.record
        if metric is not None and metric.complete:
            known = self._metrics.get((metric.name, metric.component))
            if known is None or known.window_start <= metric.window_start:
                self._metrics[metric.name, metric.component] = metric


def _strikes_in(detail: dict[str, Any]) -> Iterable[tuple[str, int]]:
    """Each agent in a step's record, with its strikes."""
    strikes = detail.get("strikes", {})
    return [(str(agent), int(count)) for agent, count in strikes.items()]
