"""Starts agents on other nodes after their owner has failed, was isolated, or has released them.

The routes decide whether an agent has moved, not only the replies to the START commands: another
process may have claimed the agent meanwhile.

A *step* of a recovery is an action that its journal records, so that another instance can continue.
An agent gets a *strike* if its node fails before the agent has completed a step of its own there,
and is then a *suspect*; see :mod:`.quarantine`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import count, filterfalse
from typing import Any, TypedDict

import msgspec

from headwater.concurrency.clock import suspended_clock, wall_ms
from headwater.fleet.commands import AgentReplies
from headwater.fleet.components import node_component
from headwater.fleet.records import (
    UNDER_WAY,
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
from headwater.fleet.sizes import fitting
from headwater.log.lifecycle.causes import ERROR, NO_ROOM, QUEUED, is_cause
from headwater.producer.ownership.claim import ClaimPolicy

from ..context import RecoveryContext
from ..runs.journal import FOUND

_CLAIM_S = 15.0
"""The time that a node gets to read a state, after the previous owner's lease has expired."""
_START_REPLY_S = 20.0
"""How long to wait for the replies to START commands, in addition to two leases."""
_FIRST_STEP_S = 10.0
"""How long an agent that was started alone may take for its first step."""
_ADOPTION_S = 3.0
"""How long to wait for the recovery of a failed target node to list the agents sent there."""
_IN_VAIN_BYTES = 2000
"""Limits the list of failed starts in a step's record."""

# Pseudo-nodes, which a `RecoveryItem` has in place of a node id.
_IN_QUEUE = "(queued)"
"""The agent was taken over, and then released to its queue."""
_AT_REST = "(needs no node)"
"""The agent sleeps, has finished, or was stopped or deleted."""
WITHOUT_NODE = (_IN_QUEUE, _AT_REST)


class Origin(msgspec.Struct, frozen=True, array_like=True):
    """The kind of an agent, and its epoch before it moves."""

    kind: str
    epoch: int = 0

    @classmethod
    def of(cls, route: Route) -> Origin:
        """The kind and the epoch that a route names."""
        return cls(route.kind, route.epoch)


Origins = dict[str, Origin]
"""Origins by agent id."""


class MovePlan(TypedDict):
    """Where agents are to go. A step records this before it sends its commands."""

    targets: dict[str, list[str]]
    """The agents for each node."""
    refused: dict[str, list[str]]
    """The agents for which no node was found, by reason."""


def planned_agents(plan: MovePlan) -> list[str]:
    """The agents that a plan has a node for."""
    return [agent for agents in plan["targets"].values() for agent in agents]


def placement_steps(name: str) -> Iterator[str]:
    """The name of a step that places agents, then the names of the steps that try other nodes."""
    yield name
    for number in count(1):
        yield f"{name}.other-{number}"


def _pseudo_node_of(route: Route | None, epoch: int) -> str:
    """One of `WITHOUT_NODE` if an agent that a node had in ``epoch`` has left that node in the
    ordinary way, so that a recovery has nothing to do for it. Otherwise an empty string.
    """
    if route is None:
        return ""
    if route.pending:
        # A pending route waits for any node to claim the agent. That is ordinary if the agent is
        # queued or was woken, but not if it waits for newer code (`needed_version`).
        was_woken = route.epoch > epoch and not route.needed_version
        return _IN_QUEUE if was_woken or is_cause(route.cause, QUEUED) else ""
    has_ended = route.status in (RouteStatus.DONE, RouteStatus.STOPPED)
    return _AT_REST if has_ended and route.epoch >= epoch else ""


def _keys_by_value(mapping: Mapping[str, str]) -> dict[str, list[str]]:
    """Invert a mapping. The result makes a shorter record where values repeat."""
    inverted: dict[str, list[str]] = {}
    for key, value in mapping.items():
        inverted.setdefault(value, []).append(key)
    return inverted


class AgentMover:
    """Moves the agents of one failure to nodes that are not in ``excluded``.

    With ``claim="steal"``, the new nodes request live owners to release the agents.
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
        """The agents to move."""
        self.owner = owner
        """The incarnation of a failed client, or empty. If it is set, the new nodes claim only
        agents that this client still owns according to the log.
        """
        self._context = context
        self._excluded = frozenset(excluded)
        self._claim = claim
        self._items = {item.agent_id: item for item in context.journal.result.items}
        """The latest result for each agent. It begins with the journal's, so it may have agents
        that are not in ``origins``.
        """
        self._tried: dict[str, set[str]] = {}
        """For each agent, the nodes that were asked to start it and did not."""
        self._crowded_out: set[str] = set()
        """The agents that a full node has refused, or for which no node was left."""

    # -- results

    @property
    def items(self) -> list[RecoveryItem]:
        """The result for each agent so far."""
        return sorted(self._items.values(), key=lambda item: item.agent_id)

    @property
    def moved(self) -> set[str]:
        """The agents that run on another node, or need none."""
        return {agent for agent, item in self._items.items() if item.ok}

    @property
    def without_room(self) -> set[str]:
        """The agents that wait because nodes were full, or because none was left to try again."""
        return self._crowded_out - self.moved

    def has_moved(self, agent: str) -> bool:
        """Whether the agent runs on another node, or needs none."""
        item = self._items.get(agent)
        return item is not None and item.ok

    def not_moved(self, agents: Iterable[str]) -> list[str]:
        """The given agents without the ones that have moved, in the same order."""
        return [agent for agent in agents if not self.has_moved(agent)]

    def errors(self) -> dict[str, str]:
        """The error of each agent that has not moved."""
        untried = dict.fromkeys(self.origins.keys() - self._items.keys(), "not started")
        failed = {agent: item.error for agent, item in self._items.items() if not item.ok}
        return untried | failed

    def fail(self, agent: str, error: str) -> None:
        """Record that an agent does not run, and why."""
        self._items[agent] = RecoveryItem(agent_id=agent, ok=False, error=error, cause=ERROR)
        self._context.journal.update(items=self.items)

    # -- placement

    def plan(self, agents: Iterable[str]) -> MovePlan:
        """Place agents on the present nodes, except on nodes that have failed to start them."""
        return self._plan(agents, self._tried)

    def fits_any_node(self, agents: Iterable[str]) -> bool:
        """Whether there is a node for one of the agents, counting the nodes that were tried. If
        there is none, it is worth waiting for a new node.
        """
        return bool(self._plan(agents, tried={})["targets"])

    def exclude(self, agent: str, node_id: str) -> None:
        """Do not start the agent on this node again."""
        self._tried.setdefault(agent, set()).add(node_id)

    def _plan(self, agents: Iterable[str], tried: Mapping[str, set[str]]) -> MovePlan:
        fleet = self._context.fleet
        unplaced = []
        for agent in agents:
            kind = self.origins[agent].kind
            route = fleet.route(agent)
            unplaced.append(
                UnplacedAgent(
                    agent_id=agent,
                    kind=kind,
                    excluded=frozenset(tried.get(agent, ())),
                    owner="" if route is None else route.node_id,
                )
            )
        excluded = self._excluded | fleet.exhausted()
        placement = place_agents(
            unplaced, fleet.nodes(), wall_ms(), partitions=fleet.partitions, excluded=excluded
        )
        return {"targets": placement.by_node(), "refused": _keys_by_value(placement.refused)}

    # -- moving

    def move(self, name: str, agents: Iterable[str]) -> dict[str, Any]:
        """Start agents on their new nodes, all at once, in one or more recorded steps. Returns the
        record of the last step.
        """
        return self._until_placed(name, list(agents), self._start_at_once)

    def move_one_by_one(self, name: str, agents: Iterable[str]) -> None:
        """Start agents one at a time on each node, in one or more recorded steps. The next agent
        starts when the previous one has completed a step of its own, or after `_FIRST_STEP_S`.
        """
        self._until_placed(name, list(agents), self._start_one_by_one)

    def offer_again(self, agents: Sequence[str], *, one_by_one: bool = False) -> dict[str, int]:
        """Try all nodes once more. Call it within a step, since it records none of its own.

        Returns 0 for each agent whose strikes were reset, which happens only with ``one_by_one``.
        The caller must record that under ``strikes``, where the fleet view reads it.
        """
        strikes: dict[str, int] = {}
        self._tried |= {agent: set() for agent in agents}
        self.find_moved(agents)
        plan = self.plan(filterfalse(self.has_moved, agents))
        # An agent that gets a node now lacks room only if that node refuses it, too.
        self._crowded_out.update(*plan["refused"].values())
        self._crowded_out.difference_update(*plan["targets"].values())
        while plan["targets"]:
            # The name determines the command ids, and a node executes each id only once.
            name = f"again.{wall_ms()}"
            offer: MovePlan = {"targets": plan["targets"], "refused": {}}
            if one_by_one:
                strikes |= self._start_one_by_one(name, offer)["strikes"]
            else:
                self._start_at_once(name, offer)
            plan = self.plan(filterfalse(self.has_moved, agents))
        return strikes

    def _until_placed(
        self,
        name: str,
        agents: list[str],
        start: Callable[[str, Mapping[str, Any]], dict[str, Any]],
    ) -> dict[str, Any]:
        """Run ``start`` as a step. Repeat that for the agents that a full node refused, or that the
        step left out, while they have nodes to try. Returns the record of the last step.
        """
        record: dict[str, Any] = {}
        for step in placement_steps(name):
            record = self._context.step(step, partial(start, step), partial(self.plan, agents))
            self._exclude_failed_starts(record)
            retry = {agent for agent, item in self._items.items() if is_cause(item.cause, NO_ROOM)}
            retry.update(record.get("unplaced", ()))
            agents = planned_agents(self.plan(agent for agent in agents if agent in retry))
            if not agents:
                break
        return record

    def _exclude_failed_starts(self, record: Mapping[str, Any]) -> None:
        """Exclude the nodes that failed in a step, which another instance may have executed."""
        for node_id, agents in record.get("in_vain", {}).items():
            for agent in agents:
                self.exclude(agent, node_id)

    def _start_at_once(self, name: str, plan: Mapping[str, Any]) -> dict[str, Any]:
        return self._send_starts(self._start_commands(name, plan["targets"]), plan["refused"])

    def _start_one_by_one(self, name: str, plan: Mapping[str, Any]) -> dict[str, Any]:
        """Start the agents of a plan in rounds, with one agent for each node in a round.

        Returns the step's record. It has the keys of :meth:`_send_starts`, the ``strikes`` that
        were reset, and the agents that stay ``unplaced`` because a start on their node failed.
        """
        started = 0
        in_vain: dict[str, list[str]] = {}
        strikes: dict[str, int] = {}
        unplaced: list[str] = []
        queues = {node_id: list(agents) for node_id, agents in plan["targets"].items() if agents}
        while queues:
            began_s = suspended_clock()
            node_of = {queue.pop(0): node_id for node_id, queue in queues.items()}
            targets = {node_id: [agent] for agent, node_id in node_of.items()}
            result = self._send_starts(self._start_commands(name, targets), refused={})
            started += result["started"]
            for node_id, agents in result["in_vain"].items():
                in_vain.setdefault(node_id, []).extend(agents)
            # An agent that completes a step did not crash its node.
            strikes.update(dict.fromkeys(self._await_first_steps(node_of, began_s), 0))
            for agent, node_id in node_of.items():
                # After a failed start the node gets no further agent, which might not be alone:
                # the node may still start this one, or get it again from its own recovery.
                if not queues[node_id] or self._start_has_failed(agent, node_id, began_s):
                    unplaced += queues.pop(node_id)
        for reason, agents in plan["refused"].items():
            self._record_refused(agents, reason)
        return {"started": started, "in_vain": in_vain, "strikes": strikes, "unplaced": unplaced}

    def _start_commands(self, name: str, targets: Mapping[str, Sequence[str]]) -> list[Command]:
        """The START commands for the agents of each node, except for agents that need no node."""
        context = self._context
        commands = []
        suspects = context.fleet.strikes().keys() | self._tried.keys()
        for node_id in sorted(targets):
            # A claim would wake a sleeping agent, and take a queued one out of its queue.
            without_node = {agent for agent in targets[node_id] if self._pseudo_node(agent)}
            if without_node:
                self.find_moved(without_node)
            agents = [agent for agent in targets[node_id] if agent not in without_node]
            if not agents:
                continue
            epochs = {agent: self.origins[agent].epoch for agent in agents if agent in self.origins}
            commands += context.command(
                node_id,
                CommandKind.START,
                [(agent, self._kind(agent)) for agent in agents],
                name=name,
                arguments={
                    "timeout_s": _CLAIM_S + context.lease_s,
                    "claim": self._claim,
                    "owner": self.owner.hex(),
                    # The new node may later return the agents to their assigned nodes.
                    "movable": context.failure.type is FailureType.NODE_FAILURE,
                    # If a suspect crashes the node, its route lets that node's recovery find it.
                    "routed_first": any(agent in suspects for agent in agents),
                },
                epochs=epochs,
            )
        return commands

    def _kind(self, agent: str) -> str:
        if agent in self.origins:
            return self.origins[agent].kind
        # Another instance has started the agent, and its route has changed since.
        route = self._context.fleet.route(agent)
        return "" if route is None else route.kind

    def _record_refused(self, agents: Sequence[str], reason: str) -> None:
        """Record that no node was found for these agents, unless they turn out to need none."""
        for agent in agents:
            self._items[agent] = RecoveryItem(agent_id=agent, ok=False, error=reason, cause=ERROR)
        self.find_moved(agent for agent in agents if self._pseudo_node(agent))

    def _send_starts(
        self, commands: Sequence[Command], refused: Mapping[str, Sequence[str]]
    ) -> dict[str, Any]:
        """Send START commands, wait for their results, and record where each agent runs.

        ``refused`` has the agents that got no node, by reason. Returns the step's record: how many
        agents were ``started``, and by node the agents that were sent there ``in_vain``.
        """
        context = self._context
        began_s = suspended_clock()
        targets = {
            agent.agent_id: command.node_id for command in commands for agent in command.agents
        }
        timeout_s = _START_REPLY_S + 2 * context.lease_s
        replies = context.ask(commands, timeout_s, partial(self._are_settled, commands, began_s))
        in_vain: dict[str, str] = {}
        for agent, place in self._places_after(targets, replies, began_s).items():
            if place:
                self._items[agent] = RecoveryItem(agent_id=agent, ok=True, node_id=place)
            else:
                in_vain[agent] = targets[agent]
                self._record_not_started(agent, targets[agent], replies)
        for reason, agents in refused.items():
            self._record_refused(agents, reason)
        context.journal.update(items=self.items)
        # Only so many fit into the record. Another instance that continues may try the rest again.
        recorded = dict(fitting(in_vain.items(), _IN_VAIN_BYTES))
        return {"started": len(targets) - len(in_vain), "in_vain": _keys_by_value(recorded)}

    def _are_settled(self, commands: Sequence[Command], began_s: float) -> bool:
        """Whether no further reply is needed. A node that has failed sends none, and an agent's new
        route may arrive before the reply.
        """
        context, fleet = self._context, self._context.fleet
        present = [node.node_id for node in fleet.nodes() if node.present]
        live = {node_id for node_id in present if not fleet.failed_since(node_id, began_s)}
        unanswered = [command for command in commands if not context.final(command)]
        awaited = [command for command in unanswered if command.node_id in live]
        return all(
            self.elsewhere(agent.agent_id) for command in awaited for agent in command.agents
        )

    def _places_after(
        self, targets: Mapping[str, str], replies: AgentReplies, began_s: float
    ) -> dict[str, str]:
        """The node of each agent after its START; empty if the agent was not started."""
        places = {}
        for agent, target in targets.items():
            by_reply = target if agent in replies.ok else ""
            places[agent] = self.elsewhere(agent) or by_reply
        on_failed_nodes = {
            agent: target
            for agent, target in targets.items()
            if not places[agent] and self._context.fleet.failed_since(target, began_s)
        }
        for agent in self._moved_by_others(on_failed_nodes):
            places[agent] = self.elsewhere(agent) or targets[agent]
        return places

    def _record_not_started(self, agent: str, target: str, replies: AgentReplies) -> None:
        self.exclude(agent, target)
        if is_cause(replies.causes.get(agent), NO_ROOM):
            self._crowded_out.add(agent)
        self._items[agent] = RecoveryItem(
            agent_id=agent,
            ok=False,
            error=replies.errors.get(agent, "not started"),
            cause=replies.causes.get(agent, ERROR),
        )

    def _moved_by_others(self, failed_targets: Mapping[str, str]) -> set[str]:
        """Of the agents whose target nodes have failed, too, the ones that this recovery may leave.

        A target's own recovery moves the agents that it has found there. It misses an agent that
        was sent to the node after its search, so such an agent stays with this recovery.
        """
        if not failed_targets:
            return set()
        fleet = self._context.fleet

        def needs_no_node(agent: str) -> bool:
            route = fleet.route(agent)
            return route is not None and not route.needs_node

        def handled() -> set[str]:
            adopted = self._found_by_recoveries()
            return {
                agent
                for agent, node_id in failed_targets.items()
                if (node_component(node_id), agent) in adopted
                or self.elsewhere(agent)
                or needs_no_node(agent)
            }

        self._context.wait_for(lambda: len(handled()) == len(failed_targets), _ADOPTION_S)
        return handled()

    def _found_by_recoveries(self) -> set[tuple[str, str]]:
        """Pairs of a failed component and an agent that its running recovery has recorded."""
        pairs: set[tuple[str, str]] = set()
        for result in self._context.fleet.outcomes():
            if result.type is not FailureType.NODE_FAILURE or result.status not in UNDER_WAY:
                continue
            for step in result.steps:
                if step.name == FOUND:
                    pairs.update((result.component, agent) for agent in step.detail["agents"])
        return pairs

    def _start_has_failed(self, agent: str, node_id: str, began_s: float) -> bool:
        """Whether a node has not started an agent, or has failed or restarted since ``began_s``."""
        fleet = self._context.fleet
        process = fleet.process(node_id)
        has_restarted = process is not None and process.first_s > began_s
        return has_restarted or fleet.failed_since(node_id, began_s) or not self.has_moved(agent)

    def _await_first_steps(self, node_of: Mapping[str, str], began_s: float) -> list[str]:
        """Wait until each agent has completed a step or needs no node, or its start has failed, for
        at most `_FIRST_STEP_S`. Returns the agents that are cleared of suspicion.
        """
        fleet = self._context.fleet

        def report_with_step(agent: str, node_id: str) -> AgentReport | None:
            process = fleet.process(node_id)
            report = process.agents.get(agent) if process is not None else None
            return report if report is not None and report.step > 0 else None

        def is_decided(agent: str, node_id: str) -> bool:
            if self._start_has_failed(agent, node_id, began_s) or report_with_step(agent, node_id):
                return True
            return self.elsewhere(agent) in WITHOUT_NODE

        def is_harmless(agent: str, node_id: str) -> bool:
            # An agent that waits for a limit may still crash the node afterwards.
            report = report_with_step(agent, node_id)
            return report is not None and not is_cause(report.cause, QUEUED)

        self._context.wait_for(
            lambda: all(is_decided(agent, node_id) for agent, node_id in node_of.items()),
            _FIRST_STEP_S,
        )
        return [agent for agent, node_id in node_of.items() if is_harmless(agent, node_id)]

    # -- where agents are, according to their routes

    def find_moved(self, agents: Iterable[str]) -> None:
        """Record the agents that already run on another node, or need none."""
        for agent in agents:
            place = self.elsewhere(agent)
            if not place and self._is_deleted(agent):
                place = _AT_REST
            if place:
                self._items[agent] = RecoveryItem(agent_id=agent, ok=True, node_id=place)
        self._context.journal.update(items=self.items)

    def find_all_moved(self) -> None:
        """Call :meth:`find_moved` for all agents. That includes the agents that another instance
        was moving when it ended: their routes may have changed, so ``origins`` may lack them.
        """
        agents = list(self.origins)
        for step in self._context.journal.result.steps:
            _attempt, _, name = step.name.partition(".")
            # These steps start agents, and have recorded a `MovePlan` as their detail.
            if step.state is StepState.BEGUN and name.startswith(("move.", "trial")):
                for planned in step.detail.get("targets", {}).values():
                    agents += planned
        self.find_moved(agents)

    def elsewhere(self, agent: str) -> str:
        """The node that has taken the agent over, or an empty string if there is none. For an agent
        that does not need to be moved, one of `WITHOUT_NODE`.
        """
        if place := self._pseudo_node(agent):
            return place
        route = self._context.fleet.route(agent)
        if route is None or not route.needs_node:
            return ""
        if route.pending and is_cause(route.cause, QUEUED):
            return _IN_QUEUE
        return route.node_id if self._is_taken_over(route, self.origins.get(agent)) else ""

    def _is_taken_over(self, route: Route, origin: Origin | None) -> bool:
        """Whether the route's node owns the agent in a later epoch than before, and is live or not
        excluded. Once the failure has cleared, a live old owner counts, too.
        """
        if self._claim == "steal" and route.node_id in self._excluded:
            # That node is asked to release the agent, even if the failure clears meanwhile.
            return False
        process = self._context.fleet.process(route.node_id)
        if process is None:
            return False
        if route.incarnation and route.incarnation != process.incarnation:
            return self._has_failed_again(route, origin)
        is_live = suspended_clock() - process.read_s <= process.lease_s
        if origin is not None and route.epoch <= origin.epoch:
            return self._context.cleared and is_live
        failed = self._context.failure.context
        if failed.get("incarnation") == process.incarnation.hex():
            # The failed process's own route and last heartbeats may have been read only now.
            has_newer_heartbeat = process.beat.sequence > failed.get("sequence", -1)
            is_live = is_live and has_newer_heartbeat
        return is_live or route.node_id not in self._excluded

    def _has_failed_again(self, route: Route, origin: Origin | None) -> bool:
        """Whether the route's process, which has been replaced, got the agent after this failure.
        The recovery of that process moves the agent, after it has counted the strike.
        """
        failure = self._context.failure
        is_failed_node = failure.type is FailureType.NODE_FAILURE and not self.owner
        if not is_failed_node or origin is None:
            return False
        is_another_process = route.incarnation.hex() != failure.context.get("incarnation")
        return is_another_process and route.epoch > origin.epoch

    def _pseudo_node(self, agent: str) -> str:
        """One of `WITHOUT_NODE` if the agent has left its node by itself, or else empty."""
        if self.owner:
            return ""  # a client may own an agent whatever its route says
        origin = self.origins.get(agent)
        epoch = 0 if origin is None else origin.epoch
        return _pseudo_node_of(self._context.fleet.route(agent), epoch)

    def are_deleted(self, agents: Iterable[str]) -> bool:
        """Whether all these agents were deleted. Reads the log up to the first one that was not."""
        return all(map(self._is_deleted, agents))

    def _is_deleted(self, agent: str) -> bool:
        """Whether the agent was deleted: it has no route, and the log confirms that it does not
        exist. Never true for a client's agents, which need no route. This reads the log, so it is
        not part of :meth:`elsewhere`, which waits call often.
        """
        fleet = self._context.fleet
        if self.owner or fleet.route(agent):
            return False
        return not fleet.is_unknown(agent)
