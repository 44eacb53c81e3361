"""DATA_INCONSISTENCY: the state of an owner, a replica or a snapshot differs from the log.

The verifier asks nodes for the hashes of their agents' states, and compares them with an
independent replay.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field

from headwater.fleet.commands import CommandClient, CommandResult
from headwater.fleet.components import agent_component
from headwater.fleet.records import (
    Command,
    CommandKind,
    FailureEvent,
    FailureType,
    Route,
    RouteStatus,
)
from headwater.fleet.routes.assignment import Assignment
from headwater.recovery import Recovery

from .audit.replay import replay
from .detector import Finding

# The subjects of these failures: the copy of the state that differs.
_OWNER = "owner"
_REPLICA = "replica:"  # followed by the node's id
SNAPSHOTS = "snapshots"

# Each check delays the agent's next step, so a token bucket limits them.
_BURST_AGENTS = 20
_AGENTS_A_SECOND = 1.0
_REPLY_TIMEOUT_S = 3.0
_HOSTED = frozenset({RouteStatus.RUNNING, RouteStatus.PAUSED})

Hashes = dict[int, frozenset[str]]
"""By version, the hashes that an agent's state had at that version in a replay. There are several
if records that make no version have changed the state.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class ReportedHash:
    """The hash of an agent's state, as a node reports it."""

    agent_id: str
    node_id: str
    version: int
    state_hash: str
    replica: bool

    @property
    def subject(self) -> str:
        """Which copy of the state it is."""
        return f"{_REPLICA}{self.node_id}" if self.replica else _OWNER


def reported_hashes(results: Sequence[CommandResult]) -> Iterator[ReportedHash]:
    """The hashes in the results of VERIFY commands."""
    for result in results:
        digest = result.detail.get("hash") or result.detail.get("state_hash")
        if result.ok and result.agent_id and digest:
            yield ReportedHash(
                agent_id=result.agent_id,
                node_id=result.node_id,
                version=result.version,
                state_hash=str(digest),
                replica=bool(result.detail.get("replica", False)),
            )


def agrees(reported: ReportedHash, replayed: Hashes) -> bool | None:
    """Whether a copy agrees with the log; None if the replay lacks the copy's version."""
    hashes = replayed.get(reported.version)
    return None if hashes is None else reported.state_hash in hashes


def copy_differs(reported: ReportedHash, replayed: Hashes, at_ms: int) -> Finding:
    """The finding for a copy that differs from the log."""
    node_id = reported.node_id
    holder = f"the replica on {node_id}" if reported.replica else f"the owner {node_id}"
    return Finding(
        type=FailureType.DATA_INCONSISTENCY,
        component=agent_component(reported.agent_id),
        subject=reported.subject,
        mark=(node_id, str(reported.version)),
        description=f"{holder} has a state of agent {reported.agent_id} that differs from the log "
        f"at version {reported.version}",
        first_symptom_at=at_ms,
        context={
            "agent_id": reported.agent_id,
            "node_id": node_id,
            "replica": reported.replica,
            "version": reported.version,
            "found": reported.state_hash,
            "expected": sorted(replayed[reported.version]),
        },
    )


def snapshots_differ(agent_id: str, version: int, problems: Sequence[str], at_ms: int) -> Finding:
    """The finding for snapshots with valid checksums that differ from the events."""
    return Finding(
        type=FailureType.DATA_INCONSISTENCY,
        component=agent_component(agent_id),
        subject=SNAPSHOTS,
        mark=(str(version),),
        description=f"the snapshots of agent {agent_id} differ from its events: {problems[0]}",
        first_symptom_at=at_ms,
        context={"agent_id": agent_id, "version": version, "problems": list(problems)},
    )


def is_comparison(event: FailureEvent) -> bool:
    """Whether a failure comes from :func:`copy_differs` or :func:`snapshots_differ`. The audit
    treats no other DATA_INCONSISTENCY as its own, and so ends no other.
    """
    is_copy = event.subject == _OWNER or event.subject.startswith(_REPLICA)
    return (is_copy or event.subject == SNAPSHOTS) and "version" in event.context


@dataclass(frozen=True, slots=True, kw_only=True)
class AuditScope:
    """What the audit needs to know of the fleet. The service replaces it as a whole, since the
    audit's thread reads it.
    """

    partitions: frozenset[int] = frozenset()
    """The partitions of agents that this instance audits."""
    live_nodes: frozenset[str] = frozenset()
    nodes_with_replicas: frozenset[str] = frozenset()
    standbys: Assignment = field(default_factory=lambda: Assignment((), 1))
    open_failures: tuple[FailureEvent, ...] = ()
    """The open failures that the audit of any instance has reported for these partitions."""
    client_failures: tuple[FailureEvent, ...] = ()
    """The open failures of clients that owned agents."""
    has_compactor: bool = False

    def agents_with_failures(
        self, failure_type: FailureType | None = None, *, about_snapshots: bool
    ) -> set[str]:
        """The agents that have an open failure, optionally of one type. ``about_snapshots`` selects
        either the failures about snapshots, or all the others.
        """
        agent_ids = set()
        for event in self.open_failures:
            has_type = failure_type is None or event.type == failure_type
            has_subject = (event.subject == SNAPSHOTS) == about_snapshots
            if has_type and has_subject and "agent_id" in event.context:
                agent_ids.add(str(event.context["agent_id"]))
        return agent_ids

    def nodes_with_failed_replica(self, agent_id: str) -> set[str]:
        """The nodes whose replica of an agent was reported to differ."""
        return {
            event.subject.removeprefix(_REPLICA)
            for event in self.open_failures
            if event.type is FailureType.DATA_INCONSISTENCY
            and event.component == f"agent:{agent_id}"
            and event.subject.startswith(_REPLICA)
        }


@dataclass(frozen=True, slots=True, kw_only=True)
class CopyVerdict:
    """Whether one copy of an agent's state agrees with the replay of its events."""

    agent_id: str
    subject: str
    agrees: bool
    reported: ReportedHash | None = None
    """None if the copy no longer exists. It then counts as agreeing, so that its failure ends."""
    replayed: Hashes


class CopyVerifier:
    """Verifies the copies of states that nodes hold as owners or as replicas. For one thread."""

    def __init__(
        self, recovery: Recovery, commands: CommandClient, route: Callable[[str], Route | None]
    ) -> None:
        self._recovery = recovery
        self._commands = commands
        self._route = route
        self._next_index: dict[int, int] = {}
        """By partition: where in its list of agents :meth:`verify_next` continues."""
        self._tokens = float(_BURST_AGENTS)
        self._refilled_s = time.monotonic()

    def verify_next(
        self, partition: int, ids: Sequence[str], scope: AuditScope
    ) -> Iterator[CopyVerdict]:
        """Verify as many of these agents as the rate limit allows, round-robin across calls."""
        now_s = time.monotonic()
        refill = (now_s - self._refilled_s) * _AGENTS_A_SECOND
        self._tokens = min(_BURST_AGENTS, self._tokens + refill)
        self._refilled_s = now_s
        start = self._next_index.get(partition, 0) % max(1, len(ids))
        rotated = [*ids[start:], *ids[:start]]
        chosen = rotated[: int(self._tokens)]
        self._next_index[partition] = start + len(chosen)
        self._tokens -= len(chosen)
        return self.verify(partition, chosen, scope)

    def verify(
        self, partition: int, ids: Sequence[str], scope: AuditScope
    ) -> Iterator[CopyVerdict]:
        """Verify these agents of a partition, regardless of the rate limit."""
        commands = [
            self._verify_command(node_id, agents)
            for node_id, agents in self._agents_by_node(ids, scope).items()
        ]
        if not commands:
            return
        # The client follows the replies to all senders. Discard those that arrived since the last
        # call, or `ask` would spend its timeout on reading them.
        self._commands.read(0)
        results = self._commands.ask(commands, _REPLY_TIMEOUT_S).outcomes
        yield from self._compare_with_replay(partition, list(reported_hashes(results)))
        yield from _absent_replicas(results, scope)

    def _compare_with_replay(
        self, partition: int, copies: Sequence[ReportedHash]
    ) -> Iterator[CopyVerdict]:
        """Yields no verdict for a copy whose version the replay lacks."""
        if not copies:
            return
        versions: dict[str, set[int]] = {}
        for copy in copies:
            versions.setdefault(copy.agent_id, set()).add(copy.version)
        replays = replay(self._recovery, partition, versions)
        for copy in copies:
            replayed = replays[copy.agent_id].hashes
            is_equal = agrees(copy, replayed)
            if is_equal is not None:
                yield CopyVerdict(
                    agent_id=copy.agent_id,
                    subject=copy.subject,
                    agrees=is_equal,
                    reported=copy,
                    replayed=replayed,
                )

    def _agents_by_node(
        self, ids: Sequence[str], scope: AuditScope
    ) -> dict[str, list[tuple[str, str]]]:
        """For each live node, the id and kind of the agents to verify there. An agent is verified
        on its owner, on its standby, and on the nodes whose replica of it was reported to differ.
        The standby is the node that would take the agent over, and so keeps its replica.
        """
        by_node: dict[str, list[tuple[str, str]]] = {}
        for agent_id in ids:
            route = self._route(agent_id)
            if route is None or route.status not in _HOSTED:
                continue
            standby = scope.standbys.standby(agent_id, route.kind, route.node_id)
            holders = {route.node_id} | scope.nodes_with_failed_replica(agent_id)
            if standby is not None and standby in scope.nodes_with_replicas:
                holders.add(standby)
            for node_id in holders & scope.live_nodes:
                by_node.setdefault(node_id, []).append((agent_id, route.kind))
        return by_node

    def _verify_command(self, node_id: str, agents: list[tuple[str, str]]) -> Command:
        return self._commands.command(
            node_id,
            CommandKind.VERIFY,
            agents,
            # A running function is skipped: it would have to end its step and rerun its turn.
            {"timeout_s": _REPLY_TIMEOUT_S / 2, "spares_turns": True},
            reason="audit",
            expires_in_s=2 * _REPLY_TIMEOUT_S,
        )


def _absent_replicas(results: Sequence[CommandResult], scope: AuditScope) -> Iterator[CopyVerdict]:
    """Verdicts for the replicas that were reported to differ and no longer exist. They count as
    agreeing, so that their failures end.
    """
    for result in results:
        agent_id = result.agent_id or ""
        has_no_copy = result.reported and not result.ok
        if has_no_copy and result.node_id in scope.nodes_with_failed_replica(agent_id):
            subject = f"{_REPLICA}{result.node_id}"
            yield CopyVerdict(agent_id=agent_id, subject=subject, agrees=True, replayed={})
