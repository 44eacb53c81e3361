"""NODE_FAILURE: starts the agents of the failed process on other nodes, from their latest states.

The failed process is a node, a client or a service.

- A node's agents are all started elsewhere, except for agents that keep crashing their nodes; see
  :mod:`.actions.quarantine`.
- A client's agent is started only if it was opened with a kind, which says what node may continue
  it. The others wait for their program, which may only be suspended in a debugger.
- A service leaves no agents. Another instance does its work, if there is one.

An *incarnation* identifies one process of a node or a client. A *step* is either a recorded action
of the recovery, or a unit of an agent's work. An agent gets a *strike* if its node fails before it
has completed a step there.
"""

from __future__ import annotations

import itertools
import logging
import math
from collections.abc import Collection, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import msgspec

from headwater.client.internals import lifecycle_of
from headwater.concurrency.clock import back_off
from headwater.diagnostics.text import clean_text
from headwater.errors import HeadwaterError, TerminalError
from headwater.fleet.components import SERVICES, role_of
from headwater.fleet.nodes import NodeProcess
from headwater.fleet.records import (
    LEAVING,
    FailureEvent,
    FailureType,
    ProcessRole,
    RouteStatus,
)
from headwater.fleet.sizes import fitting, pieces
from headwater.log.lifecycle.causes import CRASHES
from headwater.producer.transactions.transaction import end_transaction, transactional_prefix
from headwater.recovery import Recovery
from headwater.recovery.bulk import owned_heads

from .actions.agent_mover import AgentMover, Origin, Origins
from .actions.full_nodes import await_room, lacks_room
from .actions.quarantine import LIMIT, CrashVerdict, confirmed_crashers, count_strikes
from .context import RecoveryContext
from .runs.journal import FOUND, MUST_FINISH
from .strategy import StrategyResult

log = logging.getLogger("headwater.strategies")

_ROUNDS = 4
"""How often agents are placed. Each round excludes the nodes that failed to start an agent."""
_BATCH_BYTES = 250_000
"""Limits the agents in one step, since its record names them."""
_FOUND_BYTES = 50_000
"""Limits each list of agents in the record of the step `FOUND`."""
_NAMED_BYTES = 500
"""Limits the agents that a message names."""
_ERRORS_SHOWN = 5
_PATIENCE_S = 10.0
"""How long to wait for a node, an owner or a service before the failure is escalated."""
_ESCALATED_WAIT_S = 86_400.0
"""How long to continue waiting for a node after the escalation."""
_RESTART_S = 4.0
"""How long to wait for a supervisor to restart the node."""
_READ_S = 2.0
"""How long to wait for the tables to catch up with their topics, in one try."""


class AffectedAgents(NamedTuple):
    """The agents of a failed node."""

    origins: Origins
    record: dict[str, Any]
    """The detail of the step `FOUND`, which the first attempt writes. It has the ``strikes``, the
    agents to be ``quarantined`` or put on ``trial``, and the ``agents`` without a route to the
    node. The routes name all others.
    """


class OtherCrashCauses(NamedTuple):
    """Evidence that the suspected agents may not have caused a crash."""

    signal: str
    """The signal that killed the process, as the next process of its node reports. It is empty if
    that process does not start soon, or does not know.
    """
    has_other_suspect: bool
    """Whether another agent has reached the limit of strikes since the process fell silent."""


class NodeFailureStrategy:
    """Starts the agents of a failed process on other nodes, and tries further nodes if that fails.

    An agent that has crashed ``limit`` nodes in a row is quarantined. After ``patience_s`` without
    a node, an owner or a service, the failure is escalated.
    """

    name = "node-failure"
    priority = 1

    def __init__(self, limit: int = LIMIT, *, patience_s: float = _PATIENCE_S) -> None:
        self._limit = limit
        self._patience_s = patience_s

    def can_handle(self, failure_type: FailureType) -> bool:
        """Handles NODE_FAILURE."""
        return failure_type is FailureType.NODE_FAILURE

    def recover(self, failure: FailureEvent, context: RecoveryContext) -> StrategyResult:
        """Move the agents, or wait for another instance of the service."""
        role = role_of(failure.component)
        if role is ProcessRole.CLIENT:
            _end_transactions(context, incarnation_of(failure))
            return self._recover_client(failure, context)
        if role is not None and role in SERVICES:
            return self._recover_service(role, failure, context)
        return self._recover_node(failure, context)

    # -- a failed service

    def _recover_service(
        self, role: ProcessRole, failure: FailureEvent, context: RecoveryContext
    ) -> StrategyResult:
        """Wait for another instance of the service, since no strategy starts one. If none appears,
        the failure is escalated. Once a person has resolved that, the recovery succeeds without
        one.
        """
        service = role.lower()
        incarnation = incarnation_of(failure)

        def other_instances() -> list[str]:
            instances = context.fleet.instances(role)
            return [process.node_id for process in instances if process.incarnation != incarnation]

        if context.wait_for(lambda: context.cleared or bool(other_instances()), self._patience_s):
            # Without another instance the failure has cleared, so the failed one is named.
            running = ", ".join(other_instances()) or failure.component.partition(":")[2]
            return StrategyResult(success=True, message=f"{service} runs: {running}")
        message = f"no {service} runs"
        if context.after_person:
            message += ", as an operator accepted"
        return StrategyResult(
            success=context.after_person,
            message=message,
            error=f"start one with `headwater {SERVICES[role]}`",
            again=False,
        )

    # -- a failed client

    def _recover_client(self, failure: FailureEvent, context: RecoveryContext) -> StrategyResult:
        """Start the client's agents that have a kind on nodes. This fails while the log shows the
        client as the owner of any agent, unless a person has resolved the escalation.
        """
        incarnation = incarnation_of(failure)
        origins = self._find_client_agents(failure, context)
        mover = AgentMover(context, origins, excluded=(), owner=incarnation)
        hosted = [agent for agent, origin in origins.items() if origin.kind]
        self._move(context, mover, hosted, rounds=_ROUNDS)
        if lacks_room(context, mover):
            await_room(context, mover, hosted, suspects=(), patience_s=self._patience_s)
        if len(hosted) < len(origins):
            # No node takes the agents without a kind, so give their program time to return.
            context.wait_for(lambda: context.cleared, self._patience_s)
        stranded = {} if context.cleared else _owned_epochs(context, origins, incarnation)
        for agent in stranded.keys() - set(hosted):
            mover.fail(agent, "it was opened without a kind, so no node continues it")
        owner = failure.component.replace(":", " ", 1)
        if not stranded or context.after_person:
            return StrategyResult(
                success=True,
                message=f"no agent of {owner} waits for an owner; nodes resumed {len(mover.moved)}",
                items=tuple(mover.items),
            )
        names = clean_text(", ".join(fitting(sorted(stranded), _NAMED_BYTES)))
        return StrategyResult(
            success=False,
            message=f"agents of {owner} wait for an owner ({len(stranded)}): {names}",
            error="open them in a program, or continue them on a node with "
            "`headwater start ID --kind KIND`",
            items=tuple(mover.items),
            # Another attempt can help only an agent that a node may run.
            again=any(agent in stranded for agent in hosted),
        )

    @staticmethod
    def _find_client_agents(failure: FailureEvent, context: RecoveryContext) -> Origins:
        """The agents that a failed client owned according to the log. The first attempt records
        them, and later attempts add that record to the agents that the client still owns.
        """
        incarnation = incarnation_of(failure)
        found_step = context.journal.step(FOUND)
        kinds: dict[str, str] = dict(failure.context.get("owned", {}))
        client = context.fleet.client(incarnation)
        if client is not None:
            kinds |= {agent: report.kind for agent, report in client.agents.items()}
        epochs = _owned_epochs(context, kinds, incarnation)
        origins = {agent: Origin(kinds[agent], epoch) for agent, epoch in epochs.items()}
        if found_step is not None:
            return origins | _decode_origins(found_step.detail["agents"])
        context.journal.note(FOUND, {"agents": _encode_origins(origins)})
        return origins

    # -- a failed node

    def _recover_node(self, failure: FailureEvent, context: RecoveryContext) -> StrategyResult:
        """Move the ordinary agents first, and then quarantine the suspects or start them one at a
        time.
        """
        node_id = failure.component.removeprefix("node:")
        incarnation = incarnation_of(failure)
        origins, record = self._find_node_agents(context, node_id, incarnation)
        successor = _successor(context, node_id, incarnation)
        # A node that has restarted may get agents again.
        excluded = (node_id,) if successor is None else ()
        mover = AgentMover(context, origins, excluded=excluded)
        suspects = set(record["quarantined"])
        trial = set(record["trial"])
        ordinary = [agent for agent in origins if agent not in suspects and agent not in trial]
        if successor is not None:
            # The new process itself claims the agents that have not caused the crash.
            steps = steps_of(context.fleet.process(node_id, incarnation))
            harmless = [agent for agent in ordinary if steps.get(agent, 0) > 0]
            self._await_reclaim(context, mover, successor, harmless)
            mover.find_moved(ordinary)
            ordinary = mover.not_moved(ordinary)
        self._move(context, mover, ordinary, rounds=1)

        quarantined: set[str] = set()
        if suspects:
            causes = self._other_causes(context, node_id, suspects)
            quarantined = confirmed_crashers(
                suspects,
                record["strikes"],
                self._limit,
                causes.signal,
                other_suspect=causes.has_other_suspect,
            )
            trial |= suspects - quarantined
        if quarantined:
            self._quarantine(context, mover, sorted(quarantined))
        if trial:
            mover.find_moved(trial)
            mover.move_one_by_one("trial", sorted(trial - mover.moved))

        # The further rounds come last, because agents that fit no node may wait for long.
        self._move(context, mover, ordinary, rounds=_ROUNDS)
        # Waiting for room has no time limit, so agents that were missed get their attempt first.
        if lacks_room(context, mover) and not self._has_missed(context, node_id, origins):
            await_room(context, mover, ordinary, sorted(trial), self._patience_s)
        result = self._node_result(context, node_id, mover, quarantined)
        ends_recovery = result.success or not result.again
        if ends_recovery and self._has_missed(context, node_id, origins):
            error = "the routes of further agents were read late"
            return replace(result, success=False, error=error, again=True, after_s=0.0)
        return result

    def _await_reclaim(
        self,
        context: RecoveryContext,
        mover: AgentMover,
        successor: NodeProcess,
        agents: Sequence[str],
    ) -> None:
        """Wait until these agents have a new owner, the node has restarted once more, or the
        patience has run out. The caller moves the agents that are left.
        """

        def is_over() -> bool:
            if all(map(mover.elsewhere, agents)):
                return True
            return context.fleet.process(successor.node_id) is not successor

        context.wait_for(is_over, context.patience_s(self._patience_s))

    def _has_missed(self, context: RecoveryContext, node_id: str, origins: Origins) -> bool:
        """Whether the failed process had more agents than the tables showed at first, so that a
        further attempt is needed. False once the failure has cleared.

        This asks the brokers for the ends of two topics. It is called after the known agents were
        started, so that they do not wait for these requests.
        """
        for tries in itertools.count(1):
            if context.cleared:
                return False
            if context.fleet.read_to_ends(("routes", "commands"), context.patience_s(_READ_S)):
                break
            context.sleep(back_off(tries, _READ_S / 4, self._patience_s))
        current = _agents_of_process(context, node_id, incarnation_of(context.failure))
        return any(agent not in origins for agent in current)

    def _find_node_agents(
        self, context: RecoveryContext, node_id: str, incarnation: bytes
    ) -> AffectedAgents:
        """Find the agents of a failed node. Only the first attempt counts their strikes."""
        found_step = context.journal.step(FOUND)
        if found_step is None:
            origins = _agents_of_process(context, node_id, incarnation)
            verdict = self._count_strikes(context, node_id, incarnation, origins)
            return AffectedAgents(origins, _record_found(context, node_id, origins, verdict))
        origins = _decode_origins(found_step.detail["agents"])
        for agent, origin in _agents_of_process(context, node_id, incarnation).items():
            origins.setdefault(agent, origin)
        return AffectedAgents(origins, found_step.detail)

    def _count_strikes(
        self, context: RecoveryContext, node_id: str, incarnation: bytes, origins: Origins
    ) -> CrashVerdict:
        """Count a strike against each agent that may have crashed the failed process."""
        process = context.fleet.process(node_id, incarnation)
        steps = steps_of(process)
        has_listed_all = process is not None and process.all_listed
        # An agent gets no strike if its steps are unknown, or if it is paused.
        with_known_steps = [agent for agent in origins if has_listed_all or agent in steps]
        judged = [agent for agent in with_known_steps if not _is_paused(context, agent)]
        judged += _passed_through(context, process, origins)
        if process is not None and process.mode in LEAVING:
            # The process was shut down. That gives no strikes, but completed steps reset them.
            judged = [agent for agent in judged if steps.get(agent)]
        return count_strikes(judged, steps, context.fleet.strikes(), self._limit)

    def _other_causes(
        self, context: RecoveryContext, node_id: str, suspects: Collection[str]
    ) -> OtherCrashCauses:
        """Look for causes of the crash other than the ``suspects``, in a recorded step."""
        find_successor = partial(_successor, context, node_id, incarnation_of(context.failure))

        def act(_: dict[str, Any]) -> dict[str, Any]:
            context.wait_for(lambda: find_successor() is not None, context.patience_s(_RESTART_S))
            successor = find_successor()
            recent_strikes = context.fleet.strikes(context.failure.first_symptom_at)
            at_limit = [agent for agent, count in recent_strikes.items() if count >= self._limit]
            return {
                "signal": "" if successor is None else successor.beat.predecessor_killed_by,
                "other": any(agent not in suspects for agent in at_limit),
            }

        record = context.step("killed-by", act)
        return OtherCrashCauses(str(record["signal"]), bool(record.get("other")))

    def _quarantine(
        self, context: RecoveryContext, mover: AgentMover, agents: Sequence[str]
    ) -> None:
        """Quarantine agents in a recorded step, unless they have a new owner or need none."""
        reason = f"{self._limit} nodes in a row failed before it completed a step there"

        def act(detail: dict[str, Any]) -> dict[str, Any]:
            for agent in detail["agents"]:
                route = context.fleet.route(agent)
                if route is None or not route.needs_node or mover.elsewhere(agent):
                    continue
                context.publish_route(
                    msgspec.structs.replace(
                        route, status=RouteStatus.QUARANTINED, reason=reason, cause=CRASHES
                    )
                )
                _report_to_parent(context, agent, f"it is quarantined: {reason}")
                context.note("agent.quarantined", f"agent {agent}: {reason}", agent_id=agent)
            return detail

        context.step("quarantine", act, lambda: {"agents": list(agents)})
        for agent in agents:
            mover.fail(agent, f"quarantined: {reason}; `headwater start ID --force` continues it")
        mover.find_moved(agents)  # withdraws the error of an agent that has moved after all

    @staticmethod
    def _node_result(
        context: RecoveryContext, node_id: str, mover: AgentMover, quarantined: set[str]
    ) -> StrategyResult:
        mover.find_all_moved()
        errors = mover.errors()
        stranded = {agent: error for agent, error in errors.items() if agent not in quarantined}
        in_quarantine = quarantined & set(errors)
        agents = mover.moved.union(mover.origins)  # an earlier attempt may have moved some
        message = f"{len(mover.moved)} of {len(agents)} agents of {node_id} resumed"
        if in_quarantine:
            message += f"; quarantined: {clean_text(', '.join(sorted(in_quarantine)))}"
        # A quarantine fails the recovery, and so escalates it, until a person has resolved that.
        needs_person = bool(in_quarantine) and not context.after_person
        if not stranded and not needs_person:
            return StrategyResult(success=True, message=message, items=tuple(mover.items))
        reasons = {errors[agent] for agent in stranded or in_quarantine}
        return StrategyResult(
            success=False,
            message=message,
            error="; ".join(sorted(reasons)[:_ERRORS_SHOWN]),
            items=tuple(mover.items),
            again=bool(stranded),
        )

    # -- moving the agents of a node or a client

    def _move(
        self, context: RecoveryContext, mover: AgentMover, agents: Sequence[str], *, rounds: int
    ) -> None:
        """Start agents on other nodes. Each round after the first waits until there is a node for
        some of the remaining agents. Steps that the journal has as done are not repeated.
        """
        batches = list(pieces(agents, _BATCH_BYTES))
        has_escalated = False
        for round_number in range(1, rounds + 1):
            if round_number > 1:
                mover.find_moved(agents)
            remaining = mover.not_moved(agents)
            if not remaining:
                return
            steps = [_move_step(round_number, number) for number in range(len(batches))]
            # The first round needs no check, because it usually succeeds. A round that another
            # instance has begun is finished as it was recorded.
            skips_check = round_number == 1 or any(map(context.begun, steps))
            if not skips_check and not _can_proceed(mover, remaining):
                if mover.fits_any_node(remaining):
                    return  # there are nodes, but all of them were tried
                has_escalated = self._await_node(context, mover, remaining, has_escalated)
            if mover.owner and context.cleared:
                return  # the failure of the client is over
            for step, batch in zip(steps, batches, strict=True):
                if unmoved := mover.not_moved(batch):
                    mover.move(step, unmoved)

    def _await_node(
        self,
        context: RecoveryContext,
        mover: AgentMover,
        agents: Sequence[str],
        has_escalated: bool,
    ) -> bool:
        """Wait until there is a node for some of the agents. If that takes long, escalate once and
        continue to wait. Returns whether this call or an earlier one has escalated.
        """
        can_proceed = partial(_can_proceed, mover, agents)
        in_time = context.wait_for(can_proceed, self._patience_s)
        if in_time or has_escalated:
            return has_escalated
        reason = next(iter(mover.plan(agents)["refused"]), "no node takes them")
        owner = context.failure.component.replace(":", " ", 1)
        context.escalate(
            f"{len(agents)} agents of {owner} wait for a node: {reason}; start "
            "one, and they resume by themselves"
        )
        ends_when_cleared = context.journal.step(MUST_FINISH) is None
        context.wait_for_person(
            lambda: (ends_when_cleared and context.cleared) or can_proceed(), _ESCALATED_WAIT_S
        )
        return True


def _move_step(round_number: int, batch_number: int) -> str:
    """The name of the step that moves a batch of agents. Journals store it, so it cannot change."""
    name = f"move.{round_number}"
    return f"{name}.wave-{batch_number}" if batch_number else name


def _can_proceed(mover: AgentMover, agents: Sequence[str]) -> bool:
    """Whether one of the agents has moved or has a node to try, or all of them were deleted. Only
    then can a further round make progress.
    """
    if any(mover.elsewhere(agent) for agent in agents) or mover.are_deleted(agents):
        return True
    return bool(mover.plan(agents)["targets"])


def _record_found(
    context: RecoveryContext, node_id: str, origins: Origins, verdict: CrashVerdict
) -> dict[str, Any]:
    """Note the step `FOUND` of a failed node, and return its detail; see `AffectedAgents`."""
    routed = {route.agent_id for route in context.fleet.routes(node_id)}
    unrouted = {agent: origin for agent, origin in origins.items() if agent not in routed}
    # The verdict also covers agents that have only passed through the process.
    quarantined = [agent for agent in verdict.quarantined if agent in origins]
    trial = [agent for agent in verdict.trial if agent in origins]
    detail = {
        "agents": _encode_origins(unrouted),
        "strikes": _strikes_to_record(verdict.strikes),
        "quarantined": fitting(quarantined, _FOUND_BYTES),
        "trial": fitting(trial, _FOUND_BYTES),
    }
    if unrouted.keys() - set(verdict.quarantined):
        # The detector sees only routes, so it may clear the failure while these agents still wait.
        # Other recoveries leave them to this one.
        context.must_finish()
    context.journal.note(FOUND, detail)
    context.note(
        "node.unavailable",
        f"node {node_id} failed; agents to recover: {len(origins)}",
        agents=len(origins),
        strikes=detail["strikes"],
    )
    return detail


def steps_of(process: NodeProcess | None) -> dict[str, int]:
    """The number of steps that each agent completed in a process."""
    if process is None:
        return {}
    return {agent: report.step for agent, report in process.agents.items()}


def _strikes_to_record(strikes: Mapping[str, int]) -> dict[str, int]:
    """The strikes that fit into a record: first the resets to 0, then the highest counts."""

    def rank(item: tuple[str, int]) -> float:
        _, count = item
        return -count if count else -math.inf

    return dict(fitting(sorted(strikes.items(), key=rank), 2 * _FOUND_BYTES))


def _report_to_parent(context: RecoveryContext, agent: str, error: str) -> None:
    """If the agent is a child, send ``error`` to its parent as its outcome, since a quarantined
    child does not finish.
    """
    # An agent whose state cannot be read is quarantined all the same.
    with suppress(TerminalError):
        document = context.client.recover(agent, upgrade=False).agent.document
        lifecycle_of(context.client).lives.report(agent, document, error)


def _is_paused(context: RecoveryContext, agent: str) -> bool:
    route = context.fleet.route(agent)
    return route is not None and route.status is RouteStatus.PAUSED


def _successor(context: RecoveryContext, node_id: str, incarnation: bytes) -> NodeProcess | None:
    """The process that has replaced a failed one under its node's name. None if there is none, or
    if the failed ``incarnation`` is unknown.
    """
    latest = context.fleet.process(node_id)
    if latest is None or not incarnation:
        return None
    return latest if latest.incarnation != incarnation else None


def _passed_through(
    context: RecoveryContext, process: NodeProcess | None, remaining: Collection[str]
) -> list[str]:
    """The suspects that a failed process was given, but that are not among its ``remaining``
    agents. They have completed no step there, nor on their present nodes.

    Another recovery can move an agent on before the failure that the agent caused is reported.
    """
    if process is None:
        return []
    fleet = context.fleet
    successor = _successor(context, process.node_id, process.incarnation)
    until_s = math.inf if successor is None else successor.first_s
    given = fleet.sent_to(process.node_id, process.first_s, until_s).union(process.agents)

    def has_stepped_in(host: NodeProcess | None, agent: str) -> bool:
        return host is not None and agent in host.agents and bool(host.agents[agent].step)

    def is_suspect(agent: str) -> bool:
        route = fleet.route(agent)
        if route is None or route.status is not RouteStatus.RUNNING:
            return False
        present_host = fleet.process(route.node_id)
        return not has_stepped_in(process, agent) and not has_stepped_in(present_host, agent)

    return [agent for agent in given.difference(remaining) if is_suspect(agent)]


def _agents_of_process(context: RecoveryContext, node_id: str, incarnation: bytes) -> Origins:
    """The agents that a failed process of a node has left, as the tables show them now."""
    fleet = context.fleet
    successor = _successor(context, node_id, incarnation)
    until_s = math.inf if successor is None else successor.first_s
    new_incarnation = None if successor is None else successor.incarnation
    # The routes to the node, except for the successor's. Earlier processes of the node may have
    # failed, too, and left agents.
    origins = {
        route.agent_id: Origin.of(route)
        for route in fleet.routes(node_id)
        if route.moves_on_failure and route.incarnation != new_incarnation
    }
    # Agents without a route, from the heartbeats.
    process = fleet.process(node_id, incarnation)
    if process is not None:
        for agent, report in process.agents.items():
            if agent not in origins and fleet.route(agent) is None:
                origins[agent] = Origin(report.kind, report.epoch)
    # Agents from recent START commands, whose new routes the process has not published.
    for agent, kind in fleet.starting(node_id, until_s).items():
        route = fleet.route(agent)
        if agent not in origins and route is not None and route.needs_node:
            origins[agent] = Origin(kind or route.kind, route.epoch)
    return origins


def _owned_epochs(
    context: RecoveryContext, agents: Collection[str], incarnation: bytes
) -> dict[str, int]:
    """The epoch of each of these agents that a process owns according to the log."""
    if not agents:
        return {}
    with closing(Recovery(context.config, context.client.partitions)) as recovery:
        heads = owned_heads(recovery, agents, incarnation)
    return {agent: head.epoch for agent, head in heads.items()}


def _end_transactions(context: RecoveryContext, incarnation: bytes) -> None:
    """Abort the transactions that a client left open, because consumers of their outputs, and the
    compactors, wait for them. Kafka aborts them, too, but only after 10 to 20 s.
    """
    if not incarnation:
        return
    try:
        config = context.config
        partitions = context.client.partitions
        with closing(Recovery(config, partitions)) as recovery:
            prefix = transactional_prefix(config, incarnation)
            for transactional_id in recovery.transactions.left_open(prefix, partitions):
                end_transaction(config, transactional_id)
    except HeadwaterError as error:
        log.warning("transactions of a failed client are left to Kafka's timeout: %s", error)


def incarnation_of(failure: FailureEvent) -> bytes:
    """The incarnation of the failed process; empty if the failure does not name it."""
    try:
        return bytes.fromhex(str(failure.context.get("incarnation", "")))
    except ValueError:
        return b""


def _encode_origins(origins: Origins) -> Any:
    """As many origins as fit into a step's record, in the form in which it stores them."""
    return msgspec.to_builtins(dict(fitting(origins.items(), _FOUND_BYTES)))


def _decode_origins(recorded: dict[str, Any]) -> Origins:
    return {agent: Origin(*fields) for agent, fields in recorded.items()}
