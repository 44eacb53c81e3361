"""DATA_INCONSISTENCY: the state of an owner, a replica or a snapshot differs from the log.

The verifier asks nodes for the hashes of their agents' states, and compares them with an
independent replay.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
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

_OWNER, _REPLICA = "owner", "replica:"
SNAPSHOTS = "snapshots"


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


def answers(results: Sequence[CommandResult]) -> Iterator[ReportedHash]:
    """The hashes in the results of VERIFY."""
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


def agrees(answer: ReportedHash, replayed: Mapping[int, frozenset[str]]) -> bool | None:
    """Whether a copy agrees with the log. ``replayed`` has the hashes from the replay, by version;
    None if it lacks the copy's version.
    """
    hashes = replayed.get(answer.version)
    return None if hashes is None else answer.state_hash in hashes


def copy_differs(
    answer: ReportedHash, replayed: Mapping[int, frozenset[str]], at_ms: int
) -> Finding:
    """The finding for a copy that differs from the log."""
    who = f"the replica on {answer.node_id}" if answer.replica else f"the owner {answer.node_id}"
    return Finding(
        type=FailureType.DATA_INCONSISTENCY,
        component=agent_component(answer.agent_id),
        subject=answer.subject,
        mark=(answer.node_id, str(answer.version)),
        description=f"{who} has a state of agent {answer.agent_id} that differs from the log "
        f"at version {answer.version}",
        first_symptom_at=at_ms,
        context={
            "agent_id": answer.agent_id,
            "node_id": answer.node_id,
            "replica": answer.replica,
            "version": answer.version,
            "found": answer.state_hash,
            "expected": sorted(replayed[answer.version]),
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
    """Whether a failure comes from :func:`copy_differs` or :func:`snapshots_differ`."""
    is_copy = event.subject == _OWNER or event.subject.startswith(_REPLICA)
    return (is_copy or event.subject == SNAPSHOTS) and "version" in event.context


@dataclass(frozen=True, slots=True, kw_only=True)
class AuditScope:
    """What the audit needs to know of the fleet: the partitions to audit, the live nodes, those
    with replicas, the open failures of states, and those of clients that left agents. Replaced as a
    whole, since another thread reads it.
    """

    partitions: frozenset[int] = frozenset()
    living: frozenset[str] = frozenset()
    with_replicas: frozenset[str] = frozenset()
    standbys: Assignment = field(default_factory=lambda: Assignment((), 1))
    open: tuple[FailureEvent, ...] = ()
    left: tuple[FailureEvent, ...] = ()
    has_compactor: bool = False

    def agents_with(self, of: FailureType | None = None, *, snapshots: bool) -> set[str]:
        """The agents of open failures, optionally of one type: those about snapshots, or all
        others.
        """
        return {
            str(event.context["agent_id"])
            for event in self.open
            if of in (None, event.type)
            and "agent_id" in event.context
            and (event.subject == SNAPSHOTS) == snapshots
        }


_AT_ONCE = 20
_A_SECOND = 1.0
_ANSWER_S = 3.0
_HELD = frozenset({RouteStatus.RUNNING, RouteStatus.PAUSED})

Hashes = dict[int, frozenset[str]]


@dataclass(frozen=True, slots=True, kw_only=True)
class CopyVerdict:
    """The result for one copy: what a node reported, the hashes from the replay, and whether they
    agree. ``answer`` is None if the copy no longer exists.
    """

    agent_id: str
    subject: str
    agrees: bool
    answer: ReportedHash | None = None
    hashes: Hashes


class CopyVerifier:
    """Verifies copies of states on nodes. For one thread. Each check delays the agent's next step,
    so it checks at most one agent a second.
    """

    def __init__(
        self, recovery: Recovery, control: CommandClient, route: Callable[[str], Route | None]
    ) -> None:
        self._recovery = recovery
        self._control = control
        self._route = route
        self._turns: dict[int, int] = {}
        self._credit = float(_AT_ONCE)
        self._credited_s = time.monotonic()

    def verify_next(
        self, number: int, ids: Sequence[str], scope: AuditScope
    ) -> Iterator[CopyVerdict]:
        """Verify the next agents of a partition."""
        now_s = time.monotonic()
        self._credit = min(_AT_ONCE, self._credit + (now_s - self._credited_s) * _A_SECOND)
        self._credited_s = now_s
        at = self._turns.get(number, 0) % max(1, len(ids))
        asked = [*ids[at:], *ids[:at]][: int(self._credit)]
        self._turns[number] = at + len(asked)
        self._credit -= len(asked)
        return self.verify(number, asked, scope)

    def verify(self, number: int, ids: Sequence[str], scope: AuditScope) -> Iterator[CopyVerdict]:
        """Verify these agents of a partition now."""
        commands = [
            self._command(node_id, agents)
            for node_id, agents in self._nodes_to_ask(ids, scope).items()
        ]
        if not commands:
            return
        self._control.read(0)
        results = self._control.ask(commands, _ANSWER_S).outcomes
        reported = list(answers(results))
        wanted: dict[str, set[int]] = {}
        for answer in reported:
            wanted.setdefault(answer.agent_id, set()).add(answer.version)
        replayed = replay(self._recovery, number, wanted) if wanted else {}
        for answer in reported:
            hashes = replayed[answer.agent_id].hashes
            verdict = agrees(answer, hashes)
            if verdict is not None:
                yield CopyVerdict(
                    agent_id=answer.agent_id,
                    subject=answer.subject,
                    agrees=verdict,
                    answer=answer,
                    hashes=hashes,
                )
        yield from self._absent(results, scope)

    def _nodes_to_ask(
        self, ids: Sequence[str], scope: AuditScope
    ) -> dict[str, list[tuple[str, str]]]:
        """The agents to verify on each node: on their owner, on the node that should keep their
        replica, and on those whose replica was reported to differ.
        """
        by_node: dict[str, list[tuple[str, str]]] = {}
        for agent_id in ids:
            route = self._route(agent_id)
            if route is None or route.status not in _HELD:
                continue
            likely = scope.standbys.standby(agent_id, route.kind, route.node_id)
            keepers = ({likely} & scope.with_replicas) | _reported(agent_id, scope)
            for node_id in ({route.node_id} | keepers) & scope.living:
                if node_id is not None:
                    by_node.setdefault(node_id, []).append((agent_id, route.kind))
        return by_node

    def _command(self, node_id: str, agents: list[tuple[str, str]]) -> Command:
        return self._control.command(
            node_id,
            CommandKind.VERIFY,
            agents,
            {"timeout_s": _ANSWER_S / 2, "spares_turns": True},
            reason="audit",
            expires_in_s=2 * _ANSWER_S,
        )

    def _absent(self, results: Sequence[CommandResult], scope: AuditScope) -> Iterator[CopyVerdict]:
        """The replicas that were reported to differ and no longer exist."""
        for each in results:
            agent_id, subject = each.agent_id or "", f"{_REPLICA}{each.node_id}"
            if each.reported and not each.ok and each.node_id in _reported(agent_id, scope):
                yield CopyVerdict(agent_id=agent_id, subject=subject, agrees=True, hashes={})


def _reported(agent_id: str, scope: AuditScope) -> set[str | None]:
    """The nodes whose replica of an agent was reported to differ."""
    return {
        event.subject.removeprefix(_REPLICA)
        for event in scope.open
        if event.type is FailureType.DATA_INCONSISTENCY
        and event.component == f"agent:{agent_id}"
        and event.subject.startswith(_REPLICA)
    }
