"""The state of the fleet in memory: nodes, routes, recoveries, escalations, commands and
metrics.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable
from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import takewhile
from typing import Any

import msgspec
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

_RESTED_S = 1.0
"""For so long, what the log has said about an agent without a route counts."""
# A repeated command gets a new reply, so older ones are not needed.
_REPLIES_MS = 600_000
_REPLIES_MAX = 20_000
_STARTS_KEPT = 4
_METRICS_MS = 300_000
_DAY_MS = 86_400_000
_BATCH_S, _BATCHED_LEASE_MS = 0.5, 3000
"""A shorter lease leaves no time to end the batches before a failure is reported."""
_OVERDUE_LEASES = 0.6
_CALM_AFTER_S, _LOOK_S = 10.0, 0.1
_SILENT_LEASES = 3
_NODES = (FailureType.NODE_FAILURE, FailureType.NETWORK_PARTITION)


@dataclass(frozen=True, slots=True)
class StartedAgent:
    """A START command for an agent: the node, the kind, and when it was issued and read; 0 if that
    was before this instance started.
    """

    node_id: str
    kind: str
    at_ms: int
    read_s: float


def _is_overdue(process: NodeProcess, now_s: float) -> bool:
    least = _OVERDUE_LEASES if process.beat.lease_ms >= _BATCHED_LEASE_MS else 0.0
    return least * process.lease_s <= now_s - process.read_s < _SILENT_LEASES * process.lease_s


class FleetView:
    """Tables that a thread keeps up to date from the topics. Its methods return copies."""

    def __init__(self, config: Config, partitions: int = 1) -> None:
        self.partitions = partitions
        """The number of the agents' partitions."""
        self._config = config
        self._tables = tables = TopicTables(
            {
                "routes": lambda update: self._acquit(update.key),
                "outcomes": self._take_outcome,
                "escalations": self._take_escalation,
                "commands": self._take_command,
                "replies": self._take_reply,
                "metrics": self._take_metric,
            }
        )
        self._changed, self._heartbeats, self._routes = tables.lock, tables.nodes, tables.routes
        self._outcomes, self._escalations = tables.outcomes, tables.escalations
        self._by_partition: defaultdict[int, set[str]] = defaultdict(set)
        self._replies: dict[str, list[CommandReply]] = {}
        # The last few commands for each agent, the newest last.
        self._started: dict[str, tuple[StartedAgent, ...]] = {}
        self._metrics: dict[tuple[str, str], Metric] = {}
        self._exhausting: set[str] = set()
        self._strikes: dict[str, tuple[int, int]] = {}
        self._failed_s: dict[str, float] = {}
        self._failures: defaultdict[str, list[int]] = defaultdict(list)
        self.on_outcome: Callable[[int, RecoveryResult], None] = lambda partition, result: None
        self.on_escalation: Callable[[Escalation], None] = lambda escalation: None
        self.exists: Callable[[str], bool] = lambda agent_id: False
        self.resting: Callable[[str], Route | None] = lambda agent_id: None
        self._rested: dict[str, Route | None] = {}
        self._rested_s = self._calm_s = self._looked_s = 0.0
        self.on_receipt: Callable[[str], None] = lambda key: None

    def start(self) -> None:
        """Read all topics to their ends, and follow them from then on."""
        now, lease_ms = wall_ms(), self._config.timing.lease_ms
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
        for agent_id in self.strikes():
            self._acquit(agent_id)
        self.hurry()
        if lease_ms >= _BATCHED_LEASE_MS:
            self._tables.read_in_batches(_BATCH_S, self._is_calm)
        self._tables.start()

    def read_to_ends(self, topics: Iterable[str], timeout_s: float) -> bool:
        """Wait until the tables have all that these topics hold now; whether they do."""
        self.hurry()
        with suppress(HeadwaterError), closing(OffsetSurvey(self._config)) as survey:
            ends = {name: survey.ends(name, range(partitions_of(name))) for name in topics}
            places = [(name, *each) for name, found in ends.items() for each in found.items()]
            return len(places) == sum(map(partitions_of, ends)) and self.wait_for(
                lambda: all(self._tables.position(t, p) >= end for t, p, end in places), timeout_s
            )
        return False

    def hurry(self) -> None:
        """Read each record at once for a while, because a recovery runs or may begin soon."""
        self._calm_s = suspended_clock() + _CALM_AFTER_S

    def _is_calm(self) -> bool:
        """A process is overdue before its failure is reported, so no takeover waits for a batch."""
        now_s, table = suspended_clock(), self._heartbeats
        if now_s >= self._looked_s + _LOOK_S:
            self._looked_s = now_s
            processes = (*tuple(table.latest.values()), *tuple(table.others.values()))
            if any(_is_overdue(each, now_s) for each in processes):
                self.hurry()
        return now_s >= self._calm_s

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
        """Have all waiting threads check again."""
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
        """The process of a node with this incarnation, or the latest one."""
        latest, before = (
            self._heartbeats.latest.get(node_id),
            self._heartbeats.previous.get(node_id),
        )
        if not incarnation:
            return latest
        found = [
            process
            for process in (latest, before)
            if process and process.incarnation == incarnation
        ]
        return found[0] if found else None

    def client(self, incarnation: bytes) -> NodeProcess | None:
        """A client process, until it stops or was silent for long."""
        return self._heartbeats.others.get(incarnation)

    def instances(self, role: ProcessRole) -> list[NodeProcess]:
        """The live processes of a service."""
        return self._heartbeats.instances(role, suspended_clock())

    def live_and_silent(self) -> tuple[list[NodeProcess], list[NodeProcess]]:
        """The processes with a heartbeat in the last three leases, and those without."""
        now_s, table = suspended_clock(), self._heartbeats
        live, silent = [], []
        for each in (*self.processes().values(), *tuple(table.others.values())):
            if now_s - each.read_s > _SILENT_LEASES * each.lease_s:
                silent.append(each)
            elif each.read_s > table.live_since_s:
                live.append(each)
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
        # Without any new heartbeat, the brokers or this process may be the cause.
        read_s = max(process.read_s for process in (*others, *self.processes().values()))
        return last if now_s - read_s < last.lease_s else None

    def nodes(self) -> list[FleetNode]:
        """The present status of each node."""
        now_s = suspended_clock()
        return [
            FleetNode.of(
                process,
                now_s,
                failed=self._failed_s.get(process.node_id, 0.0) >= process.read_s,
                failures=self._failures_of(process.node_id),
            )
            for process in self.processes().values()
        ]

    def route(self, agent_id: str) -> Route | None:
        """The route of an agent. For one that sleeps it says DONE: no node has to run it."""
        with self._changed:
            route = self._routes.get(agent_id)
        if route is not None:
            return route
        if (now_s := suspended_clock()) > self._rested_s + _RESTED_S:
            self._rested, self._rested_s = {}, now_s
        if agent_id not in (rested := self._rested):
            with suppress(HeadwaterError):
                route = self.resting(agent_id)
            rested[agent_id] = route and replace(route, status=RouteStatus.DONE)
        return rested[agent_id]

    def is_unknown(self, agent_id: str) -> bool:
        """Whether an agent has no route, although the log does not say that it has finished or was
        deleted: the topic may be incomplete.
        """
        try:
            return self.route(agent_id) is None and self.exists(agent_id)
        except HeadwaterError:
            return True

    def route_conditions(self) -> list[tuple[str, Condition]]:
        """The conditions that routes show, each with its agent's kind."""
        with self._changed:
            return route_conditions(self._routes)

    def due_agents(
        self, live: Collection[NodeProcess], unwoken: Iterable[DueAgent]
    ) -> list[DueAgent]:
        """The agents that should run, and wait. Takes no lock: a backlog delays no recovery."""
        return due_agents(self._routes, live, unwoken)

    def is_routed(self, agent_id: str) -> bool:
        """Whether an agent has a route that asks for a node, or names one."""
        with self._changed:
            return self._routes.needs_node(agent_id)

    def routes(self, node_id: str | None = None) -> list[Route]:
        """The routes to a node, or all."""
        with self._changed:
            return self._routes.all() if node_id is None else self._routes.on(node_id)

    def starting(self, node_id: str, until_s: float = float("inf")) -> dict[str, str]:
        """Agents that a START command before ``until_s`` sent to this node, and whose routes have
        not changed since; with their kinds. A node that crashes at once publishes no routes.
        """
        with self._changed:
            commanded = {a: s[-1] for a, s in self._started.items() if s[-1].node_id == node_id}
            return {
                agent: started.kind
                for agent, started in commanded.items()
                if started.read_s < until_s
                and (route := self._routes.get(agent)) is not None
                and route.updated_at < started.at_ms
            }

    def sent_to(self, node_id: str, since_s: float, until_s: float) -> set[str]:
        """Agents that a START command sent to this node in that time, wherever they are now."""
        with self._changed:
            return {
                agent
                for agent, starts in self._started.items()
                if any(s.node_id == node_id and since_s <= s.read_s < until_s for s in starts)
            }

    def failed_since(self, node_id: str, since_s: float) -> bool:
        """Whether a recovery has started for a process that this node had then, or later."""
        return self._failed_s.get(node_id, 0.0) >= since_s

    def replies(self, command_id: str) -> list[CommandReply]:
        """The replies to a command so far."""
        with self._changed:
            return list(self._replies.get(command_id, ()))

    def metric(self, name: str, component: str) -> Metric | None:
        """The latest window of a metric."""
        with self._changed:
            return self._metrics.get((name, component))

    def outcome(self, failure_id: str) -> RecoveryResult | None:
        """The record of a failure's recovery."""
        with self._changed:
            return self._outcomes.get(failure_id)

    def outcomes(self, partition: int | None = None) -> list[RecoveryResult]:
        """The records of all recoveries, or of those in a partition."""
        with self._changed:
            if partition is None:
                return list(self._outcomes.values())
            return [self._outcomes[each] for each in self._by_partition[partition]]

    def outcomes_read(self, partition: int) -> int:
        """The next offset to read in a partition of the outcomes."""
        return self._tables.position("outcomes", partition)

    def escalation(self, failure_id: str) -> Escalation | None:
        """A failure's escalation."""
        with self._changed:
            return self._escalations.get(failure_id)

    def escalations(self) -> list[Escalation]:
        """All escalations, resolved ones too."""
        with self._changed:
            return list(self._escalations.values())

    def exhausted(self) -> frozenset[str]:
        """The nodes that lack a resource, and get no agents until that is resolved."""
        with self._changed:
            open_ = [self._outcomes[each] for each in self._exhausting]
        return frozenset(node for each in open_ for node in nodes_of(each.component))

    def isolated(self) -> frozenset[str]:
        """The nodes that a network partition isolates."""
        return frozenset(node for each in self.outcomes() for node in isolated_nodes(each))

    def strikes(self, since_ms: int = 0) -> dict[str, int]:
        """For each agent, the number of nodes in a row that failed before it completed a step
        there; only for agents whose last strike was counted at ``since_ms`` or later.
        """
        with self._changed:
            return {
                a: count for a, (at, count) in self._strikes.items() if count and at >= since_ms
            }

    def _acquit(self, agent_id: str) -> None:
        """End the strikes of an agent that sleeps, has finished or was deleted. No later failure
        would, since each wake begins without a completed step.
        """
        at, count = self._strikes.get(agent_id, (0, 0))
        if count and self._tables.caught_up:
            route = self._routes.get(agent_id)
            if route is None or route.status is RouteStatus.DONE:
                self._strikes[agent_id] = at + 1, 0

    def _failures_of(self, node_id: str) -> list[int]:
        since = wall_ms() - _DAY_MS
        with self._changed:
            return sorted(each for each in self._failures.get(node_id, ()) if each >= since)

    def _take_outcome(self, update: TableUpdate) -> None:
        result: RecoveryResult | None = update.record
        partition = update.partition
        if result is None:
            self._by_partition[partition].discard(update.key)
            self._exhausting.discard(update.key)
            return
        if update.before is None and result.type in _NODES:
            for node_id in nodes_of(result.component):
                since = result.started_at - _DAY_MS
                times = [at for at in self._failures[node_id] if at >= since]
                self._failures[node_id] = [*times, result.started_at]
                if result.type is FailureType.NODE_FAILURE:
                    self._note_failure(node_id)
        if result.type is FailureType.RESOURCE_EXHAUSTION:
            under_way = result.status in UNDER_WAY
            (self._exhausting.add if under_way else self._exhausting.discard)(result.failure_id)
        self._by_partition[partition].add(result.failure_id)
        for step in result.steps:
            for agent, count in strikes_in(step.detail):
                known = self._strikes.get(agent)
                if known is None or known[0] <= result.started_at:
                    self._strikes[agent] = (result.started_at, count)
        if result.status not in UNDER_WAY:
            # The details of a recovery that has ended are not needed.
            result = msgspec.structs.replace(result, steps=[], items=[])
        self._outcomes[result.failure_id] = result
        self.on_outcome(partition, result)

    def _note_failure(self, node_id: str) -> None:
        """If the node has restarted and is sending heartbeats, an earlier process has failed. The
        present one still executes its commands, so their agents must not go elsewhere, too.
        """
        table, at_s = self._heartbeats, suspended_clock()
        if node_id in table.previous:
            process = table.latest[node_id]
            if process.read_s > max(table.live_since_s, at_s - _OVERDUE_LEASES * process.lease_s):
                at_s = math.nextafter(process.first_s, -math.inf)
        self._failed_s[node_id] = max(at_s, self._failed_s.get(node_id, at_s))

    def _take_escalation(self, update: TableUpdate) -> None:
        if update.record is None:
            self.on_receipt(update.key)
        else:
            self.on_escalation(update.record)

    def _take_command(self, update: TableUpdate) -> None:
        command: Command | None = update.record
        if command is None or command.kind is not CommandKind.START:
            return
        # Old commands and old heartbeats are read in any order.
        now_s = suspended_clock() if self._tables.is_complete("commands") else 0.0
        for agent in command.agents:
            earlier = self._started.pop(agent.agent_id, ())
            self._started[agent.agent_id] = (
                *earlier[-_STARTS_KEPT:],
                StartedAgent(command.node_id, agent.kind, command.issued_at, now_s),
            )
        since = command.issued_at - _REPLIES_MS
        for agent_id in list(
            takewhile(lambda a: self._started[a][-1].at_ms < since, self._started)
        ):
            del self._started[agent_id]

    def _take_reply(self, update: TableUpdate) -> None:
        reply: CommandReply | None = update.record
        if reply is not None:
            self._replies.setdefault(reply.command_id, []).append(reply)
            while len(self._replies) > _REPLIES_MAX:
                del self._replies[next(iter(self._replies))]

    def _take_metric(self, update: TableUpdate) -> None:
        metric: Metric | None = update.record
        if metric is not None and metric.complete:
            known = self._metrics.get((metric.name, metric.component))
            if known is None or known.window_start <= metric.window_start:
                self._metrics[metric.name, metric.component] = metric


def strikes_in(detail: dict[str, Any]) -> Iterable[tuple[str, int]]:
    """The strikes in a step's record."""
    found = detail.get("strikes", {})
    return [(str(agent), int(count)) for agent, count in found.items()]
