"""Sends a node's routes, command replies and audit records without blocking its threads."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Sequence
from typing import Any

from headwater.agent.lease import Lease
from headwater.clock import wall_ms
from headwater.errors import HeadwaterError
from headwater.fleet.audit import audit_record
from headwater.fleet.components import agent_component, node_component
from headwater.fleet.directory import route_without_node
from headwater.fleet.effects import unknown_effects_failure
from headwater.fleet.feed import Sender
from headwater.fleet.records import Command, CommandReply, Route, RouteStatus
from headwater.kafka.delivery import DeliveryReport
from headwater.node.agent_slot import AgentSlot
from headwater.state.ledger import RecordedEffect

log = logging.getLogger("headwater.node")

_MOST = 10_000


class Outbox:
    """Sends records, and sends those again that the brokers did not acknowledge, so that the audit
    is complete after an outage of the brokers.
    """

    def __init__(self, sender: Sender, lease: Lease) -> None:
        self._sender = sender
        self._node_id = lease.node_id
        self._incarnation = lease.incarnation
        self._lease_ms = lease.lease_ms
        self._in_flight: deque[tuple[DeliveryReport, str, str, Any, str]] = deque(maxlen=_MOST)
        self._routes: dict[str, Route] = {}
        self.address = ""

    def route(self, slot: AgentSlot, status: RouteStatus, reason: str = "") -> None:
        """Publish an agent's route to this node."""
        route = Route(
            agent_id=slot.agent_id,
            kind=slot.kind.name,
            node_id=self._node_id,
            address=self.address,
            incarnation=self._incarnation,
            epoch=slot.epoch,
            status=status,
            reason=reason,
            updated_at=wall_ms(),
            lease_ms=self._lease_ms,
        )
        self._routes[slot.agent_id] = route
        self._send("routes", slot.agent_id, route)

    def leave_to_newer(self, slot: AgentSlot, epoch: int, state_version: int) -> str:
        """Publish a route without a node for an agent whose state is too new; returns why."""
        reason = (
            f"its state has version {state_version}, and node {self._node_id!r} knows versions "
            f"up to {slot.kind.state_version or 1}"
        )
        route = route_without_node(
            slot.agent_id, slot.kind.name, RouteStatus.RUNNING, epoch, reason
        )
        self._routes[slot.agent_id] = route
        self._send("routes", slot.agent_id, route)
        return reason

    def reply(self, reply: CommandReply) -> None:
        """Reply to a command."""
        self._send("replies", self._node_id, reply)

    def command(self, command: Command) -> None:
        """Send a command to another node."""
        self._send("commands", command.node_id, command)

    def audit(
        self,
        action: str,
        component: str = "",
        *,
        message: str = "",
        failure_id: str = "",
        reason: str = "",
        **detail: Any,
    ) -> None:
        """Write an audit record; ``component`` is this node by default."""
        me = node_component(self._node_id)
        record = audit_record(
            me,
            action,
            component or me,
            failure_id=failure_id,
            message=message,
            detail=detail,
            reason=reason,
        )
        self._send("audit", failure_id or component or me, record)

    def agent_restarted(self, slot: AgentSlot, error: str) -> None:
        """Write to the audit that an agent's step failed and the agent restarts."""
        self.audit(
            "agent.restarted",
            agent_component(slot.agent_id),
            message=f"{error}; the agent restarts after a back-off",
            restarts=slot.restarts,
            kind=slot.kind.name,
            epoch=slot.epoch,
        )

    def agent_paused(self, slot: AgentSlot, reason: str) -> None:
        """Write to the audit that the node itself paused an agent."""
        self.audit(
            "agent.paused",
            agent_component(slot.agent_id),
            message=f"{reason}; `headwater resume {slot.agent_id}` continues it",
            kind=slot.kind.name,
            epoch=slot.epoch,
        )

    def agent_still_paused(self, slot: AgentSlot) -> None:
        """Write to the audit why an agent that this node has claimed takes no steps."""
        self.audit(
            "agent.still_paused",
            agent_component(slot.agent_id),
            message=f"claimed by node {self._node_id}, where it stays paused",
            reason=slot.pause_reason,
            kind=slot.kind.name,
        )

    def effects_unknown(self, slot: AgentSlot, effects: Sequence[RecordedEffect]) -> None:
        """Report an agent that waits for a person to decide its effects."""
        failure = unknown_effects_failure(slot.agent_id, effects, wall_ms(), self._node_id)
        self.audit(
            "agent.stopped",
            agent_component(slot.agent_id),
            message=failure.description,
            failure_id=failure.failure_id,
            kind=slot.kind.name,
            epoch=slot.epoch,
        )
        self._send("recovery", failure.failure_id, failure, by=failure.component)

    def poll(self) -> None:
        """Handle delivery reports, and send failed records again. Call this a few times a
        second.
        """
        self._sender.poll()
        for _ in range(len(self._in_flight)):
            entry = self._in_flight.popleft()
            sent, topic, key, record, by = entry
            if not sent.done:
                self._in_flight.append(entry)
            elif sent.error is not None:
                log.warning("writing to %s failed, will be retried: %s", topic, sent.error)
                # An older route must not follow a newer one of the same agent.
                if topic != "routes" or self._routes.get(key) is record:
                    self._send(topic, key, record, by=by)
            elif topic == "routes" and self._routes.get(key) is record:
                del self._routes[key]

    def flush(self) -> bool:
        """Wait until all records are acknowledged; whether they were in time."""
        try:
            self._sender.settle(*(entry[0] for entry in list(self._in_flight)))
        except HeadwaterError as error:
            log.warning("the last routes, replies or audit records may be missing: %s", error)
            return False
        return True

    def _send(self, topic: str, key: str, record: Any, *, by: str = "") -> None:
        try:
            sent = self._sender.send(topic, key, record, by=by)
        except (HeadwaterError, BufferError) as error:
            log.warning(
                "a record for %s was dropped: %s", topic, str(error) or "the buffer is full"
            )
            return
        self._in_flight.append((sent, topic, key, record, by))
