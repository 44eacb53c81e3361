"""NODE_FAILURE: starts the agents of the failed process on other nodes, from their latest states.

Of a client's agents only those are started that name the kind of node that may continue them. The
others wait for their program, which may only be suspended in a debugger. A failed service leaves
no agents: its work is done by another instance, if there is one.
"""

from __future__ import annotations

import itertools
import logging
import math
from collections.abc import Collection, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from typing import Any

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
from .actions.quarantine import LIMIT, confirmed_crashers, count_strikes
from .context import RecoveryContext
from .runs.journal import FOUND, MUST_FINISH
from .strategy import StrategyResult

log = logging.getLogger("headwater.strategies")

# Each round excludes the nodes that failed to start an agent.
_ROUNDS = 4
# Limits the agents in one step, since its record names them.
_WAVE_BYTES = 250_000
_FOUND_BYTES = 50_000
# How long to wait for a node, an owner or a service before the failure is escalated, and after.
_PATIENCE_S = 10.0
_LONGEST_S = 86_400.0
# How long to wait for a supervisor to restart the node.
_RESTART_S = 4.0
_READ_S = 2.0
_NAMED_BYTES = 500


class NodeFailureStrategy:
    """Places and starts the agents of the process; failed starts are repeated on other nodes. An
    agent that crashed ``limit`` nodes in a row is quarantined. After ``patience_s`` without a node,
    an owner or a service, the failure is escalated.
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

    def _recover_service(
        self, role: ProcessRole, failure: FailureEvent, context: RecoveryContext
    ) -> StrategyResult:
        name, failed = role.lower(), incarnation_of(failure)

        def others() -> list[str]:
            found = context.fleet.instances(role)
            return [process.node_id for process in found if process.incarnation != failed]

        if context.wait_for(lambda: context.cleared or bool(others()), self._patience_s):
            running = ", ".join(others()) or failure.component.partition(":")[2]
            return StrategyResult(success=True, message=f"{name} runs: {running}")
        return StrategyResult(
            success=context.after_person,
            message=f"no {name} runs"
            + (", as an operator accepted" if context.after_person else ""),
            error=f"start one with `headwater {SERVICES[role]}`",
            again=False,
        )

    def _recover_client(self, failure: FailureEvent, context: RecoveryContext) -> StrategyResult:
        incarnation = incarnation_of(failure)
        origins = self._left_by(failure, context)
        mover = AgentMover(context, origins, excluded=(), owner=incarnation)
        hosted = [agent for agent, origin in origins.items() if origin.kind]
        self._move(context, mover, hosted, rounds=_ROUNDS)
        if lacks_room(context, mover):
            await_room(context, mover, hosted, (), self._patience_s)
        if len(hosted) < len(origins):
            context.wait_for(lambda: context.cleared, self._patience_s)
        left = {} if context.cleared else _owned(context, origins, incarnation)
        for agent in left.keys() - set(hosted):
            mover.fail(agent, "it was opened without a kind, so no node continues it")
        owner = failure.component.replace(":", " ", 1)
        if not left or context.after_person:
            return StrategyResult(
                success=True,
                message=f"no agent of {owner} waits for an owner; nodes resumed {len(mover.moved)}",
                items=tuple(mover.items),
            )
        return StrategyResult(
            success=False,
            message=f"agents of {owner} wait for an owner ({len(left)}): "
            + clean_text(", ".join(fitting(sorted(left), _NAMED_BYTES))),
            error="open them in a program, or continue them on a node with "
            "`headwater start ID --kind KIND`",
            items=tuple(mover.items),
            again=not left.keys().isdisjoint(hosted),
        )

    @staticmethod
    def _left_by(failure: FailureEvent, context: RecoveryContext) -> Origins:
        """The agents that a failed client owned, by the log. The first attempt records them."""
        journal, incarnation = context.journal, incarnation_of(failure)
        known = journal.step(FOUND)
        kinds: dict[str, str] = dict(failure.context.get("owned", {}))
        if (client := context.fleet.client(incarnation)) is not None:
            kinds |= {agent: report.kind for agent, report in client.agents.items()}
        heads = _owned(context, kinds, incarnation)
        origins = {agent: Origin(kinds[agent], epoch) for agent, epoch in heads.items()}
        if known is not None:
            return {**origins, **origins_of(known.detail["agents"])}
        recorded = dict(fitting(origins.items(), _FOUND_BYTES))
        journal.note(FOUND, {"agents": msgspec.to_builtins(recorded)})
        return origins

    def _recover_node(self, failure: FailureEvent, context: RecoveryContext) -> StrategyResult:
        node_id = failure.component.removeprefix("node:")
        incarnation = incarnation_of(failure)
        origins, found = self._found(context, node_id, incarnation)
        process = _successor(context, node_id, incarnation)
        back = process is not None
        mover = AgentMover(context, origins, excluded=() if back else (node_id,))
        quarantined, trial = set(found["quarantined"]), set(found["trial"])
        simple = [agent for agent in origins if agent not in quarantined | trial]
        if back:
            # The new process claims the agents that have not caused the crash.
            steps = steps_of(context.fleet.process(node_id, incarnation))
            own = [agent for agent in simple if steps.get(agent, 0) > 0]
            context.wait_for(
                lambda: (
                    all(map(mover.elsewhere, own)) or context.fleet.process(node_id) is not process
                ),
                context.patience_s(self._patience_s),
            )
            mover.find_moved(simple)
            simple = [agent for agent in simple if not mover.has_moved(agent)]
        self._move(context, mover, simple, rounds=1)
        if quarantined:
            suspects = quarantined
            signal, other = self._other_causes(context, node_id, suspects)
            quarantined = confirmed_crashers(
                suspects, found["strikes"], self._limit, signal, other_suspect=other
            )
            trial |= suspects - quarantined
        if quarantined:
            self._quarantine(context, node_id, mover, sorted(quarantined))
        if trial:
            mover.find_moved(trial)
            mover.move_one_by_one("trial", sorted(trial - mover.moved))
        # Last, because agents that fit no node may wait for long.
        self._move(context, mover, simple, rounds=_ROUNDS)
        if lacks_room(context, mover) and not self._has_missed(context, node_id, origins):
            await_room(context, mover, simple, sorted(trial), self._patience_s)
        result = self._result(context, node_id, mover, quarantined)
        if (result.success or not result.again) and self._has_missed(context, node_id, origins):
            late = "the routes of further agents were read late"
            return replace(result, success=False, error=late, again=True, after_s=0.0)
        return result

    def _has_missed(self, context: RecoveryContext, node_id: str, origins: Origins) -> bool:
        """Whether the process had more agents than the tables showed at first. This comes last, so
        that no agent waits for its requests.
        """
        for turn in itertools.count():
            if context.cleared:
                return False
            if context.fleet.read_to_ends(("routes", "commands"), context.patience_s(_READ_S)):
                break
            context.sleep(back_off(turn + 1, _READ_S / 4, self._patience_s))
        found = affected(context, node_id, incarnation_of(context.failure))
        return not found.keys() <= origins.keys()

    def _found(
        self, context: RecoveryContext, node_id: str, incarnation: bytes
    ) -> tuple[Origins, dict[str, Any]]:
        """The agents to move, and those to quarantine or to start one at a time, as the first
        attempt recorded them. Its record only has agents without a route; the routes name all
        others.
        """
        journal = context.journal
        known = journal.step(FOUND)
        origins = origins_of(known.detail["agents"]) if known is not None else {}
        late = {
            a: p for a, p in affected(context, node_id, incarnation).items() if a not in origins
        }
        if known is None:
            process = context.fleet.process(node_id, incarnation)
            steps = steps_of(process)
            # Agents whose steps are unknown are not blamed, nor are paused ones.
            complete = process is not None and process.all_listed
            judged = [a for a in late if (complete or a in steps) and not _is_paused(context, a)]
            judged += _passed_through(context, process, late)
            if process is not None and process.mode in LEAVING:  # it was shut down
                judged = [a for a in judged if steps.get(a)]
            verdict = count_strikes(judged, steps, context.fleet.strikes(), self._limit)
            routed = {route.agent_id for route in context.fleet.routes(node_id)}
            unrouted = {a: p for a, p in late.items() if a not in routed}
            detail = {
                "agents": msgspec.to_builtins(dict(fitting(unrouted.items(), _FOUND_BYTES))),
                "strikes": noted_strikes(verdict.strikes),
                "quarantined": fitting((a for a in verdict.quarantined if a in late), _FOUND_BYTES),
                "trial": fitting((a for a in verdict.trial if a in late), _FOUND_BYTES),
            }
            if unrouted.keys() - set(verdict.quarantined):
                # Other recoveries leave them to this one, and the detector sees only routes.
                context.must_finish()
            journal.note(FOUND, detail)
            context.note(
                "node.unavailable",
                f"node {node_id} failed; agents to recover: {len(late)}",
                agents=len(late),
                strikes=detail["strikes"],
            )
            return late, detail
        return {**origins, **late}, known.detail

    def _other_causes(
        self, context: RecoveryContext, node_id: str, suspects: Collection[str]
    ) -> tuple[str, bool]:
        """A step: the signal that killed the failed process, as reported by the next process of its
        node (empty if that does not start soon, or does not know); and whether an agent other than
        the ``suspects`` has reached the limit since the process fell silent.
        """
        successor = partial(_successor, context, node_id, incarnation_of(context.failure))

        def ask(_: dict[str, Any]) -> dict[str, Any]:
            context.wait_for(lambda: successor() is not None, context.patience_s(_RESTART_S))
            process = successor()
            since = context.fleet.strikes(context.failure.first_symptom_at).items()
            return {
                "signal": "" if process is None else process.beat.predecessor_killed_by,
                "other": any(count >= self._limit and a not in suspects for a, count in since),
            }

        done = context.step("killed-by", ask)
        return str(done["signal"]), bool(done.get("other"))

    def _move(
        self, context: RecoveryContext, mover: AgentMover, agents: Sequence[str], *, rounds: int
    ) -> None:
        """Start agents on other nodes. After the first round, each one waits until a node accepts
        some of the remaining agents.
        """
        waves = list(enumerate(pieces(agents, _WAVE_BYTES)))
        escalated = False
        for turn in range(1, rounds + 1):
            if turn > 1:
                mover.find_moved(agents)
            left = [agent for agent in agents if not mover.has_moved(agent)]
            if not left:
                return
            names = {wave: f"move.{turn}" + (f".wave-{wave}" if wave else "") for wave, _ in waves}
            # The first round starts without a check, because it usually succeeds.
            begun = turn == 1 or any(map(context.begun, names.values()))
            if not begun and not self._targets(mover, left):
                if mover.tried_all_nodes(left):
                    return
                escalated = self._await_capacity(context, mover, left, escalated)
            if mover.owner and context.cleared:
                return
            for wave, some in waves:
                if some := [agent for agent in some if not mover.has_moved(agent)]:
                    mover.move(names[wave], some)

    def _await_capacity(
        self, context: RecoveryContext, mover: AgentMover, agents: Sequence[str], escalated: bool
    ) -> bool:
        """Wait until a node accepts some of the agents; escalate if that takes long."""
        if context.wait_for(lambda: self._targets(mover, agents), self._patience_s) or escalated:
            return escalated
        why = next(iter(mover.plan(agents)["refused"]), "no node takes them")
        owner = context.failure.component.replace(":", " ", 1)
        context.escalate(
            f"{len(agents)} agents of {owner} wait for a node: {why}; start "
            "one, and they resume by themselves"
        )
        may_clear = context.journal.step(MUST_FINISH) is None
        context.wait_for_person(
            lambda: (may_clear and context.cleared) or self._targets(mover, agents), _LONGEST_S
        )
        return True

    @staticmethod
    def _targets(mover: AgentMover, agents: Sequence[str]) -> bool:
        if any(mover.elsewhere(agent) for agent in agents) or mover.are_deleted(agents):
            return True
        return bool(mover.plan(agents)["targets"])

    def _quarantine(
        self, context: RecoveryContext, node_id: str, mover: AgentMover, agents: Sequence[str]
    ) -> None:
        why = f"{self._limit} nodes in a row failed before it completed a step there"

        def act(detail: dict[str, Any]) -> dict[str, Any]:
            for agent in detail["agents"]:
                route = context.fleet.route(agent)
                if route is not None and route.needs_node and not mover.elsewhere(agent):
                    context.publish_route(
                        msgspec.structs.replace(
                            route, status=RouteStatus.QUARANTINED, reason=why, cause=CRASHES
                        )
                    )
                    _tell_parent(context, agent, f"it is quarantined: {why}")
                    context.note("agent.quarantined", f"agent {agent}: {why}", agent_id=agent)
            return detail

        context.step("quarantine", act, lambda: {"agents": list(agents)})
        for agent in agents:
            mover.fail(agent, f"quarantined: {why}; `headwater start ID --force` continues it")
        mover.find_moved(agents)

    def _result(
        self, context: RecoveryContext, node_id: str, mover: AgentMover, quarantined: set[str]
    ) -> StrategyResult:
        mover.find_all_moved()
        errors = mover.errors()
        left = {agent: error for agent, error in errors.items() if agent not in quarantined}
        kept = quarantined & set(errors)
        agents = mover.moved.union(mover.origins)  # an earlier attempt may have moved some
        said = f"{len(mover.moved)} of {len(agents)} agents of {node_id} resumed"
        if kept:
            said += f"; quarantined: {clean_text(', '.join(sorted(kept)))}"
        if not left and (not kept or context.after_person):
            return StrategyResult(success=True, message=said, items=tuple(mover.items))
        reasons = sorted(set(left.values())) or sorted({errors[agent] for agent in kept})
        return StrategyResult(
            success=False,
            message=said,
            error="; ".join(reasons[:5]),
            items=tuple(mover.items),
            again=bool(left),
        )


def steps_of(process: NodeProcess | None) -> dict[str, int]:
    """The number of steps that each agent completed in a process."""
    return {} if process is None else {agent: r.step for agent, r in process.agents.items()}


def noted_strikes(strikes: Mapping[str, int]) -> dict[str, int]:
    """The strikes that fit into a record: first those that were reset to 0, then the highest."""
    by_weight = sorted(strikes.items(), key=lambda item: -item[1] if item[1] else -math.inf)
    return dict(fitting(by_weight, 2 * _FOUND_BYTES))


def _tell_parent(context: RecoveryContext, agent: str, error: str) -> None:
    # An agent whose state cannot be read is quarantined all the same.
    with suppress(TerminalError):
        document = context.client.recover(agent, upgrade=False).agent.document
        lifecycle_of(context.client).lives.report(agent, document, error)


def _is_paused(context: RecoveryContext, agent: str) -> bool:
    route = context.fleet.route(agent)
    return route is not None and route.status is RouteStatus.PAUSED


def _successor(context: RecoveryContext, node_id: str, incarnation: bytes) -> NodeProcess | None:
    """The process that has replaced a failed one under its node's name."""
    latest = context.fleet.process(node_id)
    return latest if latest is not None and incarnation not in (b"", latest.incarnation) else None


def _passed_through(
    context: RecoveryContext, process: NodeProcess | None, left: Collection[str]
) -> list[str]:
    """Agents other than ``left`` that a failed process was given, and that have not completed a
    step there or where they are now. Another recovery can move an agent on before the failure that
    it caused is reported.
    """
    if process is None:
        return []
    fleet, successor = context.fleet, _successor(context, process.node_id, process.incarnation)
    until_s = math.inf if successor is None else successor.first_s
    given = fleet.sent_to(process.node_id, process.first_s, until_s).union(process.agents)

    def is_unproved(agent: str) -> bool:
        route = fleet.route(agent)
        if route is None or route.status is not RouteStatus.RUNNING:
            return False
        places = filter(None, (process, fleet.process(route.node_id)))
        return not any(agent in place.agents and place.agents[agent].step for place in places)

    return [agent for agent in given.difference(left) if is_unproved(agent)]


def affected(context: RecoveryContext, node_id: str, incarnation: bytes) -> Origins:
    """The agents of a failed process: by the routes to its node, by heartbeats for agents without a
    route, and by recent START commands.
    """
    fleet = context.fleet
    successor = _successor(context, node_id, incarnation)
    until_s = math.inf if successor is None else successor.first_s
    # Earlier processes of the node may have failed, too, and left agents.
    new = None if successor is None else successor.incarnation
    found = {
        route.agent_id: Origin.of(route)
        for route in fleet.routes(node_id)
        if route.moves_on_failure and route.incarnation != new
    }
    process = fleet.process(node_id, incarnation)
    if process is not None:
        for agent, report in process.agents.items():
            if agent not in found and fleet.route(agent) is None:
                found[agent] = Origin(report.kind, report.epoch)
    for agent, kind in fleet.starting(node_id, until_s).items():
        route = fleet.route(agent)
        if agent not in found and route is not None and route.needs_node:
            found[agent] = Origin(kind or route.kind, route.epoch)
    return found


def _owned(context: RecoveryContext, agents: Collection[str], incarnation: bytes) -> dict[str, int]:
    """Those agents that a process owns by the log, with their epochs."""
    if not agents:
        return {}
    with closing(Recovery(context.config, context.client.partitions)) as recovery:
        heads = owned_heads(recovery, agents, incarnation)
    return {agent: head.epoch for agent, head in heads.items()}


def _end_transactions(context: RecoveryContext, incarnation: bytes) -> None:
    """Abort the transactions that a client left open, because consumers of their outputs, and the
    compactors, wait for them. Kafka does that, too, but only after 10 to 20 s.
    """
    if not incarnation:
        return
    try:
        config, partitions = context.config, context.client.partitions
        with closing(Recovery(config, partitions)) as recovery:
            prefix = transactional_prefix(config, incarnation)
            for name in recovery.transactions.left_open(prefix, partitions):
                end_transaction(config, name)
    except HeadwaterError as error:
        log.warning("transactions of a failed client are left to Kafka's timeout: %s", error)


def incarnation_of(failure: FailureEvent) -> bytes:
    """The incarnation of the failed process; empty if the failure does not name it."""
    try:
        return bytes.fromhex(str(failure.context.get("incarnation", "")))
    except ValueError:
        return b""


def origins_of(recorded: dict[str, Any]) -> Origins:
    """Origins from a step's record."""
    return {agent: Origin(*fields) for agent, fields in recorded.items()}
