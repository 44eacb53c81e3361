"""Moves agents between nodes: starts those of a failed node elsewhere, and relieves a live node of
its heaviest.

The routes decide whether an agent has moved, not only the replies: another process may have claimed
it meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import chain, count, filterfalse
from typing import Any

import msgspec

from headwater.concurrency.clock import suspended_clock, wall_ms
from headwater.fleet.commands import AgentReplies, awaits_calls, epochs_of
from headwater.fleet.components import node_component
from headwater.fleet.records import (
    UNDER_WAY,
    AgentMode,
    AgentReport,
    Command,
    CommandKind,
    FailureType,
    RecoveryItem,
    Route,
    RouteStatus,
    StepState,
)
from headwater.fleet.routes.placement import UnplacedAgent, place_agents
from headwater.fleet.sizes import fitting, pieces
from headwater.log.lifecycle.causes import ERROR, NO_ROOM, QUEUED, is_cause, parse_refusal
from headwater.producer.ownership.claim import ClaimPolicy

from ..context import HandedOver, RecoveryContext, unanswered
from ..runs.journal import FOUND

# For reading the state, after the previous owner's lease has expired.
_CLAIM_S = 15.0
_PATIENCE_S = 20.0
_TRIAL_S = 10.0
_HANDLED_S = 3.0
_IN_QUEUE = "(queued)"
"""In place of the node of an agent that was taken over, and then released to its queue."""
_AT_REST = "(needs no node)"
"""In place of the node of an agent that sleeps, has finished, or was stopped or deleted."""
WITHOUT_NODE = (_IN_QUEUE, _AT_REST)
_IN_VAIN_BYTES = 2000


class Origin(msgspec.Struct, frozen=True, array_like=True):
    """The kind of an agent, and its epoch before it moves."""

    kind: str
    epoch: int = 0

    @classmethod
    def of(cls, route: Route) -> Origin:
        """From a route."""
        return cls(route.kind, route.epoch)


Origins = dict[str, Origin]


def left_nodes(route: Route | None, epoch: int) -> str:
    """One of `WITHOUT_NODE` if an agent that a node had in ``epoch`` has left it in the ordinary
    way, so that a recovery has nothing to do for it; else empty.
    """
    if route is None:
        return ""
    if route.pending:
        was_woken = route.epoch > epoch and not route.needed_version
        return _IN_QUEUE if was_woken or is_cause(route.cause, QUEUED) else ""
    has_ended = route.status in (RouteStatus.DONE, RouteStatus.STOPPED)
    return _AT_REST if has_ended and route.epoch >= epoch else ""


def by_value(found: Mapping[str, str]) -> dict[str, list[str]]:
    """Invert a mapping: the keys for each value. That is shorter where values repeat."""
    turned: dict[str, list[str]] = {}
    for key, value in found.items():
        turned.setdefault(value, []).append(key)
    return turned


def _step_names(name: str) -> Iterator[str]:
    """The name of a step that places agents, and those of the steps that try other nodes."""
    return (f"{name}.other-{number}" if number else name for number in count())


class AgentMover:
    """Moves the agents of one failure to nodes that are not in ``excluded``. With ``claim``
    "steal", the new nodes request live owners to release them. With ``owner``, a process's
    incarnation, they claim only agents that it still owns by the log.
    """

    def __init__(
        self,
        context: RecoveryContext,
        origins: Origins,
        *,
        excluded: Collection[str],
        claim: ClaimPolicy = "wait",
        owner: bytes = b"",
    ) -> None:
        self.origins = origins
        self.owner = owner
        self._context = context
        self._excluded = frozenset(excluded)
        self._claim = claim
        self._items = {item.agent_id: item for item in context.journal.result.items}
        self._tried: dict[str, set[str]] = {}
        """For each agent, the nodes that have not started it."""
        self._refused: set[str] = set()
        """The agents that a full node has refused, or for which no node was left."""

    @property
    def items(self) -> list[RecoveryItem]:
        """The result for each agent so far."""
        return sorted(self._items.values(), key=lambda item: item.agent_id)

    @property
    def moved(self) -> set[str]:
        """The agents that run on another node."""
        return {agent for agent, item in self._items.items() if item.ok}

    @property
    def without_room(self) -> set[str]:
        """The agents that wait because nodes were full, or because none was left to try again."""
        return self._refused - self.moved

    def has_moved(self, agent: str) -> bool:
        """Whether the agent runs on another node."""
        item = self._items.get(agent)
        return item is not None and item.ok

    def errors(self) -> dict[str, str]:
        """The errors of the other agents."""
        unknown = dict.fromkeys(self.origins.keys() - self._items.keys(), "not started")
        return unknown | {agent: i.error for agent, i in self._items.items() if not i.ok}

    def tried_all_nodes(self, agents: Iterable[str]) -> bool:
        """Whether there are nodes for some of these agents, but all were tried."""
        return bool(self._plan(agents, {})["targets"])

    def plan(self, agents: Iterable[str]) -> dict[str, Any]:
        """Place agents on the present nodes; returns the result as a step records it."""
        return self._plan(agents, self._tried)

    def _plan(self, agents: Iterable[str], tried: Mapping[str, set[str]]) -> dict[str, Any]:
        fleet = self._context.fleet
        moving = [
            UnplacedAgent(
                agent_id=agent,
                kind=self.origins[agent].kind,
                excluded=frozenset(tried.get(agent, ())),
                owner="" if (route := fleet.route(agent)) is None else route.node_id,
            )
            for agent in agents
        ]
        excluded = self._excluded | fleet.exhausted()
        choice = place_agents(
            moving, fleet.nodes(), wall_ms(), partitions=fleet.partitions, excluded=excluded
        )
        return {"targets": choice.by_node(), "refused": by_value(choice.refused)}

    def move(self, name: str, agents: Iterable[str]) -> dict[str, Any]:
        """Steps: start agents on their new nodes, all at once. Returns the last one's record."""

        def act(name: str, plan: Mapping[str, Any]) -> dict[str, Any]:
            return self._send_starts(self._commands(name, plan["targets"]), plan["refused"])

        return self._until_placed(name, list(agents), act)

    def move_one_by_one(self, name: str, agents: Iterable[str]) -> None:
        """Steps: start agents one at a time on each node. The next one starts when the previous
        one has completed a step, or after a while.
        """
        self._until_placed(name, list(agents), self._start_one_by_one)

    def offer_again(self, agents: Sequence[str], *, one_by_one: bool = False) -> dict[str, int]:
        """Within a step: try all nodes once more. Returns the strikes that were reset."""
        strikes: dict[str, int] = {}
        self._tried |= {agent: set() for agent in agents}
        self.find_moved(agents)
        plan = self.plan(filterfalse(self.has_moved, agents))
        self._refused.update(*plan["refused"].values())
        self._refused.difference_update(*plan["targets"].values())
        while targets := plan["targets"]:
            name = f"again.{wall_ms()}"  # a node would not execute the same command again
            if one_by_one:
                strikes |= self._start_one_by_one(name, {"targets": targets, "refused": {}})[
                    "strikes"
                ]
            else:
                self._send_starts(self._commands(name, targets), {})
            plan = self.plan(filterfalse(self.has_moved, agents))
        return strikes

    def _until_placed(
        self, name: str, agents: list[str], act: Callable[[str, Mapping[str, Any]], dict[str, Any]]
    ) -> dict[str, Any]:
        """A step, and further ones while agents that were refused or left out have nodes to try."""
        done: dict[str, Any] = {}
        for step in _step_names(name):
            done = self._context.step(step, partial(act, step), partial(self.plan, agents))
            self._recall(done)
            refused = {a for a, item in self._items.items() if is_cause(item.cause, NO_ROOM)}
            refused.update(done.get("unplaced", ()))
            targets = self.plan(a for a in agents if a in refused)["targets"]
            if not (agents := [agent for some in targets.values() for agent in some]):
                break
        return done

    def elsewhere(self, agent: str) -> str:
        """The live node that owns the agent in a later epoch than before, or an empty string. Once
        the failure has cleared, an old node that is not asked to release it counts, too. For an
        agent that no longer needs to be moved, one of `WITHOUT_NODE`.
        """
        if place := self._left_nodes(agent):
            return place
        route, before = self._context.fleet.route(agent), self.origins.get(agent)
        if route is None or not route.needs_node:
            return ""
        if route.pending and is_cause(route.cause, QUEUED):
            return _IN_QUEUE
        if self._claim == "steal" and route.node_id in self._excluded:
            return ""  # it is asked to release the agent, also if the failure clears meanwhile
        process = self._context.fleet.process(route.node_id)
        if process is None:
            return ""
        if route.incarnation and route.incarnation != process.incarnation:
            return route.node_id if self._has_failed_again(route, before) else ""
        back = suspended_clock() - process.read_s <= process.lease_s
        if before is not None and route.epoch <= before.epoch:
            return route.node_id if self._context.cleared and back else ""
        # The failed node's own route and last heartbeats may have been read only now.
        failed = self._context.failure.context
        if failed.get("incarnation") == process.incarnation.hex():
            back &= process.beat.sequence > failed.get("sequence", -1)
        return route.node_id if back or route.node_id not in self._excluded else ""

    def _has_failed_again(self, route: Route, before: Origin | None) -> bool:
        """Whether the process of a route, which has been replaced, got the agent after this
        failure. The recovery of that process moves the agent, after it has counted the strike.
        """
        failure = self._context.failure
        if failure.type is not FailureType.NODE_FAILURE or self.owner or before is None:
            return False
        is_another = route.incarnation.hex() != failure.context.get("incarnation")
        return is_another and route.epoch > before.epoch

    def _left_nodes(self, agent: str) -> str:
        if self.owner:
            return ""  # a client may own an agent whatever its route says
        before = self.origins.get(agent)
        return left_nodes(self._context.fleet.route(agent), 0 if before is None else before.epoch)

    def _deleted(self, agent: str) -> str:
        """Not part of :meth:`elsewhere`, which waits call often, because it reads the log."""
        fleet = self._context.fleet
        return "" if self.owner or fleet.route(agent) or fleet.is_unknown(agent) else _AT_REST

    def are_deleted(self, agents: Iterable[str]) -> bool:
        """Whether all of them were deleted. It stops reading at the first one that was not."""
        return all(map(self._deleted, agents))

    def exclude(self, agent: str, node_id: str) -> None:
        """Do not start the agent on this node again."""
        self._tried.setdefault(agent, set()).add(node_id)

    def find_moved(self, agents: Iterable[str]) -> None:
        """Record agents that already run on another node, or no longer need one."""
        for agent in agents:
            if place := self.elsewhere(agent) or self._deleted(agent):
                self._items[agent] = RecoveryItem(agent_id=agent, ok=True, node_id=place)
        self._context.journal.update(items=self.items)

    def find_all_moved(self) -> None:
        """:meth:`find_moved` for all agents, and for those that another instance was moving when
        it ended: their routes may have changed.
        """
        agents = list(self.origins)
        for step in self._context.journal.result.steps:
            name = step.name.partition(".")[2]
            if step.state is StepState.BEGUN and name.startswith(("move.", "trial")):
                agents += chain.from_iterable(step.detail.get("targets", {}).values())
        self.find_moved(agents)

    def fail(self, agent: str, error: str) -> None:
        """Record an agent that does not run."""
        self._items[agent] = RecoveryItem(agent_id=agent, ok=False, error=error, cause=ERROR)
        self._context.journal.update(items=self.items)

    def _recall(self, done: Mapping[str, Any]) -> None:
        for target, agents in done.get("in_vain", {}).items():
            for agent in agents:
                self.exclude(agent, target)

    def _start_one_by_one(self, name: str, plan: Mapping[str, Any]) -> dict[str, Any]:
        targets: dict[str, list[str]] = plan["targets"]
        # An agent that completes a step did not crash its node.
        summed: dict[str, Any] = {"started": 0, "in_vain": {}, "strikes": {}, "unplaced": []}
        left = {node: list(agents) for node, agents in targets.items() if agents}
        while left:
            began_s = suspended_clock()
            now = {node: [agents.pop(0)] for node, agents in left.items()}
            result = self._send_starts(self._commands(name, now), {})
            summed["started"] += result["started"]
            for node, agents in result["in_vain"].items():
                summed["in_vain"].setdefault(node, []).extend(agents)
            alone = {agents[0]: node for node, agents in now.items()}
            proved = self._await_first_steps(alone, began_s)
            summed["strikes"].update(dict.fromkeys(proved, 0))
            for agent, node in alone.items():
                # That node may still start this agent, or get it again from its recovery.
                if not left[node] or self._is_lost(agent, node, began_s):
                    summed["unplaced"] += left.pop(node)
        for why, agents in plan["refused"].items():
            self._refuse(agents, why)
        return summed

    def _commands(self, name: str, targets: Mapping[str, Sequence[str]]) -> list[Command]:
        commands, suspects = [], self._context.fleet.strikes().keys() | self._tried.keys()
        for node_id in sorted(targets):
            # A claim would wake a sleeping agent, and take a queued one out of its queue.
            if gone := set(filter(self._left_nodes, targets[node_id])):
                self.find_moved(gone)
            agents = [(agent, self._kind(agent)) for agent in targets[node_id] if agent not in gone]
            if not agents:
                continue
            commands += self._context.command(
                node_id,
                CommandKind.START,
                agents,
                name=name,
                arguments={
                    "timeout_s": _CLAIM_S + self._context.lease_s,
                    "claim": self._claim,
                    "owner": self.owner.hex(),
                    "movable": self._context.failure.type is FailureType.NODE_FAILURE,
                    # If one crashes the node, its route lets that node's recovery take it over.
                    "routed_first": any(agent in suspects for agent, _ in agents),
                },
                epochs={a: self.origins[a].epoch for a, _ in agents if a in self.origins},
            )
        return commands

    def _kind(self, agent: str) -> str:
        if agent in self.origins:
            return self.origins[agent].kind
        # Another instance has started it, and its route has changed since.
        route = self._context.fleet.route(agent)
        return "" if route is None else route.kind

    def _refuse(self, agents: Sequence[str], why: str) -> None:
        for agent in agents:
            self._items[agent] = RecoveryItem(agent_id=agent, ok=False, error=why, cause=ERROR)
        self.find_moved(filter(self._left_nodes, agents))

    def _send_starts(
        self, commands: Sequence[Command], refused: Mapping[str, Sequence[str]]
    ) -> dict[str, Any]:
        """Send START commands, wait for their results, and record where each agent runs.

        ``refused`` has the agents that got no node, by reason. Returns the step's record: how many
        agents were ``started``, and by node those that were sent there ``in_vain``.
        """
        context, began_s = self._context, suspended_clock()
        targets = {
            each.agent_id: command.node_id for command in commands for each in command.agents
        }
        timeout_s = _PATIENCE_S + 2 * context.lease_s
        answers = context.ask(commands, timeout_s, partial(self._are_settled, commands, began_s))
        in_vain: dict[str, str] = {}
        for agent, place in self._places_after(targets, answers, began_s).items():
            if place:
                self._items[agent] = RecoveryItem(agent_id=agent, ok=True, node_id=place)
            else:
                in_vain[agent] = targets[agent]
                self._note_not_started(agent, targets[agent], answers)
        for why, agents in refused.items():
            self._refuse(agents, why)
        context.journal.update(items=self.items)
        # Only so many fit into the record. Another instance that continues may try the rest again.
        noted = dict(fitting(in_vain.items(), _IN_VAIN_BYTES))
        return {"started": len(targets) - len(in_vain), "in_vain": by_value(noted)}

    def _are_settled(self, commands: Sequence[Command], began_s: float) -> bool:
        """Whether no further reply is needed. A node that has failed sends none, and an agent's new
        route may arrive before the reply.
        """
        context, fleet = self._context, self._context.fleet
        present = [node.node_id for node in fleet.nodes() if node.present]
        live = {name for name in present if not fleet.failed_since(name, began_s)}
        awaited = [each for each in commands if not context.final(each) and each.node_id in live]
        return all(self.elsewhere(agent.agent_id) for each in awaited for agent in each.agents)

    def _places_after(
        self, targets: Mapping[str, str], answers: AgentReplies, began_s: float
    ) -> dict[str, str]:
        """The node of each agent after its START; empty if it was not started."""
        places = {
            agent: self.elsewhere(agent) or (target if agent in answers.ok else "")
            for agent, target in targets.items()
        }
        on_failed_nodes = {
            agent: target
            for agent, target in targets.items()
            if not places[agent] and self._context.fleet.failed_since(target, began_s)
        }
        for agent in self._moved_by_others(on_failed_nodes):
            places[agent] = self.elsewhere(agent) or targets[agent]
        return places

    def _note_not_started(self, agent: str, target: str, answers: AgentReplies) -> None:
        self.exclude(agent, target)
        if is_cause(answers.causes.get(agent), NO_ROOM):
            self._refused.add(agent)
        self._items[agent] = RecoveryItem(
            agent_id=agent,
            ok=False,
            error=answers.errors.get(agent, "not started"),
            cause=answers.causes.get(agent, ERROR),
        )

    def _moved_by_others(self, failed: Mapping[str, str]) -> set[str]:
        """The agents that the recoveries of their new nodes move, which have failed, too. Such a
        recovery misses an agent that was sent to the node after it had looked for its agents.
        """
        if not failed:
            return set()
        fleet = self._context.fleet

        def handled() -> set[str]:
            known = {
                (result.component, agent)
                for result in fleet.outcomes()
                if result.type is FailureType.NODE_FAILURE and result.status in UNDER_WAY
                for step in result.steps
                if step.name == FOUND
                for agent in step.detail["agents"]
            }
            return {
                agent
                for agent, node_id in failed.items()
                if (node_component(node_id), agent) in known
                or self.elsewhere(agent)
                or ((route := fleet.route(agent)) is not None and not route.needs_node)
            }

        self._context.wait_for(lambda: len(handled()) == len(failed), _HANDLED_S)
        return handled()

    def _is_lost(self, agent: str, node_id: str, began_s: float) -> bool:
        """Whether a node has not started an agent, or has failed or restarted since ``began_s``."""
        fleet = self._context.fleet
        process = fleet.process(node_id)
        has_restarted = process is not None and process.first_s > began_s
        return has_restarted or fleet.failed_since(node_id, began_s) or not self.has_moved(agent)

    def _await_first_steps(self, agents: Mapping[str, str], began_s: float) -> list[str]:
        """Wait until each agent has completed a step, or its node failed after ``began_s``. Returns
        the agents that completed one.
        """
        fleet = self._context.fleet

        def report_with_step(agent: str, node_id: str) -> AgentReport | None:
            process = fleet.process(node_id)
            report = process.agents.get(agent) if process is not None else None
            return report if report is not None and report.step > 0 else None

        def proved(agent: str, node_id: str) -> bool:
            # One that waits for a limit may still crash the node afterwards.
            report = report_with_step(agent, node_id)
            return report is not None and not is_cause(report.cause, QUEUED)

        def over(agent: str, node_id: str) -> bool:
            failed = self._is_lost(agent, node_id, began_s)
            if failed or report_with_step(agent, node_id):
                return True
            return self.elsewhere(agent) in WITHOUT_NODE

        self._context.wait_for(lambda: all(over(*each) for each in agents.items()), _TRIAL_S)
        return [agent for agent, node in agents.items() if proved(agent, node)]


# An agent's memory in addition to its state: session, task, buffers.
_BASE_BYTES = 64 << 10


@dataclass(frozen=True, slots=True, kw_only=True)
class ShedPolicy:
    """How much load a node gives away: down to a share of ``goal``, but at most the part ``most``
    of its agents at a time.
    """

    goal: float = 0.7
    most: float = 0.5


def weight_of(agent: AgentReport) -> int:
    """The approximate memory of an agent, in bytes."""
    return agent.size_bytes + _BASE_BYTES


def heaviest(
    agents: Iterable[AgentReport], share: float, shed: ShedPolicy | None = None
) -> list[str]:
    """The agents that a node should give away, heaviest first, while it uses ``share`` of a
    resource.

    The resource is taken to be in proportion to the agents' weight. At least one agent is chosen,
    if there is any.
    """
    shed = shed or ShedPolicy()
    movable = [a for a in agents if a.state not in (AgentMode.DONE, AgentMode.GONE)]
    movable.sort(key=lambda a: (-weight_of(a), a.agent_id))
    if not movable or share <= shed.goal:
        return []
    wanted = sum(map(weight_of, movable)) * (share - shed.goal) / share
    most = max(1, int(len(movable) * shed.most))
    chosen: list[str] = []
    given = 0
    for agent in movable:
        if len(chosen) >= most or (chosen and given >= wanted):
            break
        chosen.append(agent.agent_id)
        given += weight_of(agent)
    return chosen


_ANSWER_S = 30.0
_THROTTLE = "throttle"


def origins_on(context: RecoveryContext, node_id: str, agents: Collection[str]) -> Origins:
    """The origins of those agents that the node still has."""
    routes = context.fleet.routes(node_id)
    return {r.agent_id: Origin.of(r) for r in routes if r.agent_id in agents and r.needs_node}


def move_away(
    context: RecoveryContext, name: str, node_id: str, agents: Sequence[str], *, waits: bool = True
) -> list[RecoveryItem]:
    """Steps: move agents from a live node to others. Agents without a new node stay. Returns the
    result for each, except for agents that have left the node by themselves.

    The node moves an agent in a call that is not idempotent when the call has ended. Unless this
    ``waits`` for that, such an agent has no result.
    """
    items: list[RecoveryItem] = []
    for number, some in enumerate(pieces(agents) if agents else [[]]):
        step = f"{name}.{number}" if number else name
        items += _move_some_away(context, step, node_id, some, waits)
    return items


def _move_some_away(
    context: RecoveryContext, name: str, node_id: str, agents: Sequence[str], waits: bool
) -> list[RecoveryItem]:
    origins = origins_on(context, node_id, set(agents))
    epochs = epochs_of(map(context.fleet.route, origins))
    mover = AgentMover(context, origins, excluded={node_id})

    def act(name: str, detail: dict[str, Any]) -> dict[str, Any]:
        fleet = context.fleet
        commands = []
        for target, moving in sorted(detail["targets"].items()):
            kinds = [(a, "" if (r := fleet.route(a)) is None else r.kind) for a in moving]
            commands += context.command(
                node_id,
                CommandKind.MIGRATE,
                kinds,
                name=name,
                arguments={"target": target},
                epochs=epochs,
            )
        answers = _ask_to_move(context, commands, waits)
        at = {a.agent_id: c.arguments["target"] for c in commands for a in c.agents}
        for agent, target in at.items():
            mover.exclude(agent, target)
        errors = {
            a: e for a, e in answers.errors.items() if "absent" not in answers.details.get(a, ())
        }
        return {
            "moved": {agent: target for agent, target in at.items() if agent in answers.ok},
            "errors": errors
            | {agent: why for why, refused in detail["refused"].items() for agent in refused},
            "no_room": [a for a, cause in answers.causes.items() if is_cause(cause, NO_ROOM)],
        }

    items: dict[str, RecoveryItem] = {}
    left = list(origins)
    for step in _step_names(name):
        done = context.step(step, partial(act, step), partial(mover.plan, left))
        for agent, target in done["moved"].items():
            items[agent] = RecoveryItem(agent_id=agent, ok=True, node_id=target)
        no_room = _without_room(done)
        for agent, error in done["errors"].items():
            cause = NO_ROOM if agent in no_room else ERROR
            items[agent] = RecoveryItem(
                agent_id=agent, ok=False, node_id=node_id, error=error, cause=cause
            )
        refused = (a for a in done["errors"] if a in origins and a in no_room)
        left = [agent for some in mover.plan(refused)["targets"].values() for agent in some]
        if not left:
            break
    others = (item for item in context.journal.result.items if item.agent_id not in items)
    context.journal.update(items=[*others, *items.values()])
    return list(items.values())


def _ask_to_move(context: RecoveryContext, commands: list[Command], waits: bool) -> AgentReplies:
    def is_left(command: Command) -> bool:
        return not waits and awaits_calls(context.fleet.replies(command.command_id))

    answers = context.ask(
        commands, _ANSWER_S, lambda: all(context.final(c) or is_left(c) for c in commands)
    )
    for command in commands:
        if not waits and (replies := answers[command.command_id]) and not replies[-1].final:
            for agent in {each.agent_id for each in command.agents} - answers.details.keys():
                del answers.errors[agent]
    return answers


def _without_room(done: Mapping[str, Any]) -> set[str]:
    """The agents whose new nodes accepted none. An older release's step has only their errors."""
    parsed = (agent for agent, error in done["errors"].items() if parse_refusal(error) == NO_ROOM)
    return set(done.get("no_room", parsed))


@contextmanager
def temporary_limits(context: RecoveryContext) -> Iterator[None]:
    """Remove the limits that :func:`throttle` has set, however the block ends. If another instance
    continues the recovery, that one does it.
    """
    try:
        yield
    except HandedOver:
        raise
    except BaseException:
        _remove_limits(context)
        raise
    _remove_limits(context)


def _remove_limits(context: RecoveryContext) -> None:
    steps = context.journal.result.steps
    # Those of earlier attempts, too: one that failed may have left them.
    limited = {
        (node, s.detail.get("kind", ""))
        for s in steps
        if s.name.endswith(f".{_THROTTLE}")
        for node in s.detail["nodes"]
    }
    if not limited:
        return
    context.send_last(
        *(
            command
            for node_id, kind in sorted(limited)
            for command in context.command(
                node_id,
                CommandKind.THROTTLE,
                name=f"unthrottle{kind}",
                arguments={"rate": 0.0, "kind": kind},
                expires_in_s=None,
            )
        )
    )


def throttle(context: RecoveryContext, node_ids: Sequence[str], rate: float, kind: str = "") -> str:
    """A step, within :func:`temporary_limits`: limit the steps per second of each agent on these
    nodes, or of each agent of ``kind``. Returns the errors of nodes that did not.
    """

    def act(detail: dict[str, Any]) -> dict[str, Any]:
        arguments = {"rate": rate, "kind": detail.get("kind", "")}
        commands = [
            command
            for node_id in detail["nodes"]
            for command in context.command(
                node_id, CommandKind.THROTTLE, name=_THROTTLE, arguments=arguments
            )
        ]
        return {**detail, "problem": unanswered(commands, context.ask(commands, _ANSWER_S))}

    done = context.step(
        _THROTTLE, act, lambda: {"nodes": list(node_ids), "rate": rate, "kind": kind}
    )
    return str(done["problem"])
