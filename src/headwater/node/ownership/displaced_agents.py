"""Returns the agents of drains and takeovers to their assigned nodes, once the fleet has settled.

During a deploy or after a failure, agents go to the nodes that run at that moment. If they stayed,
the load would be uneven, and two nodes would follow their partition. No step is interrupted.
"""

from __future__ import annotations

import logging
import math
import threading
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import islice

from headwater.fleet.records import AgentMode, Command, CommandKind, NodeMode
from headwater.fleet.routes.assignment import Assignment
from headwater.node.fleet_follower import FleetFollower
from headwater.node.host import AgentHost
from headwater.node.ownership.handover import Handover
from headwater.node.steps.agent_slot import AgentSlot

log = logging.getLogger("headwater.node")

SETTLED_S = 30.0
"""Agents return when the nodes have been the same for so long."""

_CHECK_S, _HELD_CHECK_S = 2.0, 0.25
_AT_ONCE = 50
_PINNING = CommandKind.START, CommandKind.MIGRATE, CommandKind.THROTTLE


class DisplacedAgents:
    """The agents that came with a ``movable`` START. A command of `_PINNING` keeps one here."""

    def __init__(self, host: AgentHost, fleet: FleetFollower, handover: Handover) -> None:
        self._host, self._fleet, self._handover = host, fleet, handover
        self._movable: dict[str, AgentSlot] = {}
        self._held: dict[AgentSlot, ExitStack] = {}
        """These begin no step, and move when the one in progress has ended."""
        self._roster: dict[str, frozenset[str]] | None = None
        self._due_s = math.inf

    def take(self, command: Command) -> None:
        """The node has executed a command. Thread-safe."""
        if command.kind in _PINNING:
            for each in command.agents:
                slot = self._host.slots.get(each.agent_id)
                if slot is not None and command.arguments.get("movable"):
                    self._movable[each.agent_id] = slot
                else:
                    self._movable.pop(each.agent_id, None)

    def run(self, stop: threading.Event) -> None:
        """Check the agents until the event is set."""
        while not stop.wait(_HELD_CHECK_S if self._held else _CHECK_S):
            self.check()

    def check(self) -> None:
        """Hold the next agents that belong elsewhere, and move the held ones without a step."""
        now_s, is_running = self._host.clock(), self._host.mode is NodeMode.RUNNING
        assignment = self._fleet.assignment() if self._movable and is_running else None
        if assignment is None or assignment.roster != self._roster:
            self._roster = None if assignment is None else assignment.roster
            self._due_s = now_s + SETTLED_S
            self._unhold(list(self._held))
            return
        if now_s >= self._due_s:
            for slot in islice(self._misplaced(assignment), _AT_ONCE - len(self._held)):
                self._held[slot] = stack = ExitStack()
                stack.enter_context(self._host.hold(slot, 0.0))
            if len(self._held) < _AT_ONCE:
                self._due_s = now_s + SETTLED_S
        idle = [slot for slot in self._held if slot.gone or not slot.stepping]
        try:
            self._move(idle, assignment)
        finally:
            self._unhold(idle)

    def _misplaced(self, assignment: Assignment) -> Iterator[AgentSlot]:
        for agent_id, slot in list(self._movable.items()):
            if slot.gone and self._movable.get(agent_id) is slot:
                self._movable.pop(agent_id, None)
            elif not slot.held and self._target(slot, assignment):
                yield slot

    def _target(self, slot: AgentSlot, assignment: Assignment) -> str | None:
        """A failing or paused agent stays: a move would reset its count of failures."""
        is_sound = slot.mode in (AgentMode.RUNNING, AgentMode.WAITING) and not slot.restarts
        is_free = not (slot.claiming or slot.held > 1) and slot.ending is None
        if not (is_sound and is_free and self._movable.get(slot.agent_id) is slot):
            return None
        target = assignment.home(slot.agent_id, slot.kind.name)
        return None if target == self._host.client.node_id else target

    def _move(self, slots: list[AgentSlot], assignment: Assignment) -> None:
        """An agent that its node refuses is claimed here again, and stays."""
        by_node: defaultdict[str, list[AgentSlot]] = defaultdict(list)
        for slot in slots:
            if target := self._target(slot, assignment):
                by_node[target].append(slot)
                self._movable.pop(slot.agent_id, None)
        for target, moving in by_node.items():
            moved = sum(each.ok for each in self._handover.move_to(target, moving, 0.0, None))
            log.info("moved %d of %d agents to their assigned node %s", moved, len(moving), target)

    def _unhold(self, slots: list[AgentSlot]) -> None:
        for slot in slots:
            self._held.pop(slot).close()
