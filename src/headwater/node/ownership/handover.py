"""Moves agents to other nodes: releases them here, and sends START commands to their new nodes."""

from __future__ import annotations

import logging
import math
from collections import defaultdict
from collections.abc import Callable, Container, Iterator
from contextlib import suppress
from dataclasses import dataclass, field

from headwater.concurrency.clock import suspended_clock, wall_ms
from headwater.concurrency.staged import Staged
from headwater.config import Config
from headwater.errors import HeadwaterError
from headwater.fleet.commands import AgentReplies, CommandClient
from headwater.fleet.nodes import FleetNode
from headwater.fleet.records import AgentResult, Command, CommandKind, NodeMode
from headwater.fleet.routes.placement import Placement, placements
from headwater.log.lifecycle.causes import ERROR, NO_ROOM, Cause
from headwater.node.background import TaskPool
from headwater.node.fleet_follower import FleetFollower
from headwater.node.host import AgentHost
from headwater.node.steps.agent_slot import AgentSlot

log = logging.getLogger("headwater.node")

_BATCH = 50
_REPLY_S = 15.0
_LEAST_TIMEOUT_S = 1.0
# A node whose heartbeat is late gets agents, too: if it is down, it does not reply.
_MAX_SILENT_LEASES = 2.0


@dataclass(slots=True, kw_only=True)
class _Transfer:
    """Agents that are being moved.

    ``released`` here, ``started`` elsewhere, or ``failed`` with an error. A step in progress gets
    ``grace_s`` to end; after ``until_s`` no further agent is released. The new node may move an
    agent again if it ``is_movable``. ``outage`` is the error of the topics of commands and replies.
    """

    command: Command | None
    is_movable: bool = True
    grace_s: float = 0.0
    until_s: float = math.inf
    outage: str = ""
    released: dict[str, AgentSlot] = field(default_factory=dict)
    started: dict[str, AgentResult] = field(default_factory=dict)
    failed: dict[str, str] = field(default_factory=dict)
    causes: dict[str, Cause] = field(default_factory=dict)

    @property
    def remaining_s(self) -> float:
        """Time until ``until_s``."""
        return self.until_s - suspended_clock()


class Handover:
    """Moves agents to one node, or distributes them over all others. If it ``leaves_agents``, those
    that a drain cannot move wait for any node, and not for this one.
    """

    def __init__(
        self,
        config: Config,
        host: AgentHost,
        tasks: TaskPool,
        fleet: FleetFollower,
        *,
        leaves_agents: bool,
    ) -> None:
        self._config = config
        self._host = host
        self._tasks = tasks
        self._fleet = fleet
        self._leaves_agents = leaves_agents

    def move_to(
        self, target: str, slots: list[AgentSlot], grace_s: float, command: Command | None
    ) -> Iterator[AgentResult]:
        """Move agents to ``target``; this node claims those again that it does not start."""
        if target == self._config.node_id:
            yield from (_result(slot) for slot in slots)
            return
        nodes = self._fleet.peer_details(target)
        placement = next(self._placements(_kinds(slots), lambda: nodes), Placement())
        for agent_id, error in placement.refused.items():
            why = error if nodes else f"there is no live node {target!r}; see `headwater nodes`"
            yield AgentResult(agent_id=agent_id, ok=False, error=why, cause=ERROR)
        accepted = [slot for slot in slots if slot.agent_id in placement.targets]
        transfer = _Transfer(grace_s=grace_s, command=command, is_movable=command is None)
        self._move(placement.targets, accepted, transfer)
        yield from transfer.started.values()
        back = {i: slot.kind for i, slot in transfer.released.items() if i in transfer.failed}
        released = {agent_id: transfer.released[agent_id] for agent_id in back}
        paused = {name: (s.pause_reason, s.pause_cause) for name, s in released.items() if s.paused}
        reason = f"node {target!r} did not start it"
        for result in self._host.claim(back, _REPLY_S, paused=paused, reason=reason):
            error = transfer.failed[result.agent_id]
            log.info("agent %s stays on this node: %s", result.agent_id, error)
            if result.cause == NO_ROOM:  # a drain has begun meanwhile, which does not know of it
                self._leave([released[result.agent_id]])
        for agent_id, error in transfer.failed.items():
            cause = transfer.causes.get(agent_id, ERROR)
            yield AgentResult(agent_id=agent_id, ok=False, error=error, cause=cause)

    def distribute(
        self,
        slots: list[AgentSlot],
        grace_s: float,
        command: Command | None,
        timeout_s: float = math.inf,
    ) -> Iterator[AgentResult]:
        """Move agents to the other nodes. Those that no node starts are released, and resume when
        this node is started again; if commands fail, any node may claim them. After ``timeout_s``
        no further agent is released.
        """
        until_s = suspended_clock() + timeout_s
        kinds = _kinds(slots)
        errors: dict[str, str] = {}
        placed: Container[str] = ()
        with self._host.hold_all(slots, min(grace_s, timeout_s)):
            kept = [slot for slot in slots if not slot.gone and slot.ending is None]
            for placement in self._placements(kinds, self._fleet.peer_details):
                errors = placement.refused | errors
                transfer = _Transfer(command=command, until_s=until_s)
                left = [slot for slot in slots if slot.agent_id in kinds]
                try:
                    self._move(placement.targets, left, transfer)
                except HeadwaterError as error:
                    transfer.outage = str(error)
                if transfer.outage:
                    placed = placement.targets
                    transfer.failed = dict.fromkeys(placed, transfer.outage)
                    self._move({}, left, transfer)
                yield from transfer.started.values()
                errors |= transfer.failed
                for agent_id in transfer.started:
                    del kinds[agent_id]
                if transfer.outage or transfer.remaining_s <= 0 or not transfer.released:
                    break
        self._leave([slot for slot in kept if slot.agent_id in kinds and slot.gone], placed)
        for slot in slots:
            if slot.agent_id in kinds:
                reason = errors.get(slot.agent_id, "no other node started it")
                yield _result(slot, f"not moved: {reason}")

    def _leave(self, slots: list[AgentSlot], placed: Container[str] = ()) -> None:
        """Let any node claim released agents, except those that have finished, or were stopped,
        deleted or claimed elsewhere meanwhile. Without ``leaves_agents``, only the ``placed`` ones.
        """
        slots = [s for s in slots if self._leaves_agents or s.agent_id in placed]
        slots = [s for s in slots if s.was_claimed and not s.done]
        routes = {slot.agent_id: self._fleet.route(slot.agent_id) for slot in slots}
        if unread := [agent_id for agent_id, route in routes.items() if route is None]:
            with suppress(HeadwaterError):  # a node may claim a start before it reads any route
                routes.update(zip(unread, self._host.life.directory.routes(unread), strict=True))
        for slot in slots:
            route, epoch = routes[slot.agent_id], slot.epoch
            if route and (route.epoch < epoch or (route.epoch == epoch and route.needs_node)):
                self._host.outbox.leave(slot)

    def _placements(
        self, kinds: dict[str, str], nodes: Callable[[], list[FleetNode]]
    ) -> Iterator[Placement]:
        partitions = self._host.client.partitions
        return placements(
            kinds, nodes, wall_ms(), partitions=partitions, max_silent_leases=_MAX_SILENT_LEASES
        )

    def _move(self, targets: dict[str, str], slots: list[AgentSlot], transfer: _Transfer) -> None:
        """Release agents, a batch at a time, and start each on its target, if it has one."""
        if not slots:
            return
        # Without a target, the releases must not depend on the topics of commands.
        client = self._connect(transfer.remaining_s) if targets else None
        sent: list[Command] = []
        answers = AgentReplies((), {})
        try:
            for first in range(0, len(slots), _BATCH):
                if transfer.remaining_s <= 0:
                    break
                released = self._release(slots[first : first + _BATCH], transfer)
                sent += self._start(client, targets, released, transfer) if client else ()
            if client is not None:
                timeout_s = min(_REPLY_S, transfer.remaining_s)
                answers = client.wait(sent, timeout_s, answers=self._may_reply)
        except HeadwaterError as error:
            log.warning("moving agents failed: %s", error)
            transfer.outage = str(error)
        finally:
            if client is not None:
                client.close()
        transfer.causes |= answers.causes
        for slot in slots:
            agent_id = slot.agent_id
            if agent_id not in transfer.released:
                transfer.failed.setdefault(agent_id, "it was not released in time")
            elif agent_id in answers.ok:
                said = answers.details[agent_id]
                transfer.started[agent_id] = AgentResult(
                    agent_id=agent_id, ok=True, epoch=said["epoch"], version=said["version"]
                )
            elif agent_id in targets:
                why = answers.errors.get(agent_id, "no reply")
                transfer.failed.setdefault(agent_id, f"node {targets[agent_id]!r}: {why}")

    def _connect(self, timeout_s: float) -> CommandClient:
        """A client that leaves time for the releases, even if a request and its close time out."""
        config, timeout_s = self._config, max(timeout_s / 3, _LEAST_TIMEOUT_S)
        config = config.with_(
            read_timeout=min(config.read_timeout.total_seconds(), timeout_s),
            send_timeout=min(config.send_timeout.total_seconds(), timeout_s),
        )
        return CommandClient(config, f"node:{config.node_id}")

    def _may_reply(self, node_id: str) -> bool:
        return any(
            peer.node_id == node_id and peer.alive and peer.mode is not NodeMode.DRAINING
            for peer in self._fleet.peer_statuses()
        )

    def _release(self, slots: list[AgentSlot], transfer: _Transfer) -> list[AgentSlot]:
        released: list[AgentSlot] = []

        def releasing(slot: AgentSlot) -> Staged[None]:
            try:
                if not slot.gone:
                    yield from self._host.releasing(slot, transfer.grace_s, None, "")
            except HeadwaterError as error:
                transfer.failed[slot.agent_id] = str(error)
            else:
                released.append(slot)

        def release_all() -> None:
            for outcome in self._host.life.context.batcher.together(map(releasing, slots)):
                outcome.result()

        self._tasks.run_all([release_all], min(transfer.grace_s + _REPLY_S, transfer.remaining_s))
        in_time = list(released)
        transfer.released |= {slot.agent_id: slot for slot in in_time}
        return in_time

    def _start(
        self,
        client: CommandClient,
        targets: dict[str, str],
        released: list[AgentSlot],
        transfer: _Transfer,
    ) -> list[Command]:
        by_node: defaultdict[str, list[tuple[str, str]]] = defaultdict(list)
        for slot in released:
            if slot.agent_id in targets:
                by_node[targets[slot.agent_id]].append((slot.agent_id, slot.kind.name))
        commands = [
            client.command(
                node_id,
                CommandKind.START,
                agents,
                # The other node may not have read their routes yet.
                {
                    "paused": [a for a, _ in agents if transfer.released[a].paused],
                    "movable": transfer.is_movable,
                },
                epochs={slot.agent_id: slot.epoch for slot in released},
                causes={slot.agent_id: slot.pause_cause for slot in released if slot.paused},
                reason=f"moved from node {self._config.node_id!r}",
                failure_id=transfer.command.failure_id if transfer.command is not None else "",
                expires_in_s=_REPLY_S,
            )
            for node_id, agents in by_node.items()
        ]
        client.send(*commands)
        return commands


def _kinds(slots: list[AgentSlot]) -> dict[str, str]:
    return {slot.agent_id: slot.kind.name for slot in slots}


def _result(slot: AgentSlot, error: str = "") -> AgentResult:
    return AgentResult(
        agent_id=slot.agent_id,
        ok=not error,
        error=error,
        cause=ERROR if error else None,
        epoch=slot.epoch,
        version=slot.version,
    )
