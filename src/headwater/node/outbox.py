"""Sends a node's routes, command replies and audit records without blocking its threads."""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from msgspec.structs import replace

from headwater.concurrency.clock import wall_ms
from headwater.concurrency.locks import SafeLock
from headwater.diagnostics.text import suggested
from headwater.errors import EffectUnknown, HeadwaterError, RetryableError
from headwater.fleet.clients import FleetProducer
from headwater.fleet.components import agent_component, node_component
from headwater.fleet.failures.audit import audit_record
from headwater.fleet.failures.unknown_effects import unknown_effects_failure
from headwater.fleet.records import Command, CommandReply, FailureEvent, Route, RouteStatus
from headwater.fleet.routes.derivation import DERIVED_HEADERS, route_without_node, status_note
from headwater.fleet.routes.directory import NoteWriter
from headwater.kafka.produce.delivery import DeliveryReport
from headwater.log.lifecycle.causes import NEWER_STATE, NODE, QUEUED, Cause
from headwater.log.lifecycle.entry import SleepNote
from headwater.log.lifecycle.step_marks import FAILURE_HEADER, encode_step
from headwater.node.steps.agent_run import AgentRun
from headwater.node.steps.agent_slot import AgentSlot
from headwater.node.steps.observer import FailureNotes
from headwater.producer.ownership.lease import Lease
from headwater.state.runtime.ledger import LedgerEntries

log = logging.getLogger("headwater.node")

_MOST = 10_000
_ORDERED = ("events", "routes")

_Send = Callable[[], DeliveryReport]
Reports = list[DeliveryReport | None]
"""None stands for a record that was dropped."""


class Outbox:
    """Sends records, and sends those again that the brokers did not acknowledge, so that the audit
    is complete after an outage of the brokers.
    """

    def __init__(self, sender: FleetProducer, lease: Lease, partitions: int = 1) -> None:
        self._notes = NoteWriter(partitions, lease.node_id, lease.incarnation)
        self._sender = sender
        self._failures = FailureNotes()
        self._node_id = lease.node_id
        self._incarnation = lease.incarnation
        self._lease_ms = lease.lease_ms
        self._in_flight: deque[tuple[DeliveryReport, str, str, _Send]] = deque(maxlen=_MOST)
        self._newest: dict[tuple[str, str], _Send] = {}
        """By topic and agent, the last note or route in flight: an older one must not follow it."""
        self._stop_reports: dict[str, tuple[FailureEvent, DeliveryReport | None]] = {}
        """By agent, the report of its unknown effects, until its status is noted."""
        self._status_lock = SafeLock()
        self.address = ""

    def status(self, slot: AgentSlot, reason: str = "", cause: Cause | None = None) -> Reports:
        """Publish whether an agent is paused now, or runs for this ``reason``."""
        with self._status_lock:  # or a claim's RUNNING could follow a pause that it has not seen
            if slot.paused:
                why = slot.pause_reason or reason, slot.pause_cause
                return self.route(slot, RouteStatus.PAUSED, *why)
            return self.route(slot, RouteStatus.RUNNING, reason, cause)

    def confirm(self, reports: Reports) -> bool:
        """Wait until these records are acknowledged; whether all were in time."""
        try:
            self._sender.settle(*filter(None, reports))
        except HeadwaterError as error:
            log.warning("the status of an agent may not be stored: %s", error)
            return False
        return None not in reports

    def route(
        self, slot: AgentSlot, status: RouteStatus, reason: str = "", cause: Cause | None = None
    ) -> Reports:
        """Publish an agent's route to this node, with a note if its log has another status. A pause
        is noted in each epoch, since the note of an earlier one may have been void.
        """
        route = self._route_of(slot, status, reason, cause)
        is_act = status is not slot.noted or status is RouteStatus.PAUSED
        noted = [self._note(slot, route)] if is_act else []
        return [*noted, self._publish(route, is_act=is_act)]

    def ending(
        self, slot: AgentSlot, status: RouteStatus, reason: str, cause: Cause | None = None
    ) -> Callable[[], object]:
        """Before a release: note the agent's status, while no other process can claim it. Returns
        the function that publishes its route afterwards.
        """
        if status is slot.noted:
            return partial(self.route, slot, status, reason, cause)
        self._await_stop_report(slot.agent_id)
        route = self._route_of(slot, status, reason, cause)
        try:
            self._sender.settle(*filter(None, [self._note(slot, route)]))
        except HeadwaterError as error:  # the compactor takes it from the route
            log.warning("agent %s: its status may not be in its log: %s", slot.agent_id, error)
            route = replace(route, updated_at=route.updated_at + 1)
        return lambda: self._publish(replace(route, epoch=slot.epoch), is_act=True)

    def _await_stop_report(self, agent_id: str) -> None:
        """No node claims a stopped agent, so none would repeat a report that dies with this one.
        The node therefore keeps the agent while this raises, and tries its release again.
        """
        if (report := self._stop_reports.get(agent_id)) is None:
            return
        failure, sent = report
        try:
            if sent is None or sent.error is not None:
                self._sender.put("recovery", failure.failure_id, failure, by=failure.component)
            else:
                self._sender.settle(sent)
        except RetryableError:
            raise
        except HeadwaterError as error:  # such as a missing right; `poll` sends it again
            log.warning("agent %s: its unknown effects are not reported yet: %s", agent_id, error)
        self._stop_reports.pop(agent_id, None)  # only now: a second release may be under way

    def _note(self, slot: AgentSlot, route: Route) -> DeliveryReport | None:
        slot.note_status(route)
        note = status_note(route, by_owner=True)
        send = partial(self._notes.send, self._sender, slot.agent_id, note)
        return self._dispatch("events", slot.agent_id, send)

    def _publish(self, route: Route, *, is_act: bool = False) -> DeliveryReport | None:
        key, headers = route.agent_id, None if is_act else DERIVED_HEADERS
        send = partial(self._sender.send, "routes", key, route, headers=headers)
        return self._dispatch("routes", key, send)

    def _route_of(
        self, slot: AgentSlot, status: RouteStatus, reason: str, cause: Cause | None = None
    ) -> Route:
        return Route(
            agent_id=slot.agent_id,
            kind=slot.kind.name,
            node_id=self._node_id,
            address=self.address,
            incarnation=self._incarnation,
            epoch=slot.epoch,
            status=status,
            reason=reason,
            cause=cause or (NODE if reason else None),
            updated_at=wall_ms(),
            lease_ms=self._lease_ms,
        )

    def leave_to_newer(self, slot: AgentSlot, epoch: int, state_version: int) -> str:
        """Publish a route without a node for an agent whose state is too new; returns why."""
        reason = (
            f"its state has version {state_version}, and node {self._node_id!r} knows versions "
            f"up to {slot.kind.state_version or 1}"
        )
        cause = replace(NEWER_STATE, version=state_version)
        route = route_without_node(
            slot.agent_id, slot.kind.name, RouteStatus.RUNNING, epoch, reason, cause
        )
        if is_act := slot.noted is not RouteStatus.RUNNING:
            self._note(slot, route)
        self._publish(route, is_act=is_act)
        return reason

    def leave(self, slot: AgentSlot) -> None:
        """After a release: publish a route without a node, which keeps a pause."""
        status = RouteStatus.PAUSED if slot.paused else RouteStatus.RUNNING
        why = (slot.pause_reason, slot.pause_cause) if slot.paused else ("its node stopped", NODE)
        self._publish(route_without_node(slot.agent_id, slot.kind.name, status, slot.epoch, *why))

    def queue(self, slot: AgentSlot, due_ms: int) -> None:
        """Publish a route without a node for an agent that has been due since ``due_ms``."""
        cause = replace(QUEUED, attempts=slot.streak.failed, terminal=slot.streak.terminal)
        route = route_without_node(
            slot.agent_id, slot.kind.name, RouteStatus.RUNNING, slot.epoch, "it is queued", cause
        )
        self._publish(replace(route, updated_at=due_ms))

    def sleep(self, slot: AgentSlot, sleep: SleepNote) -> None:
        """After a release: note that the agent sleeps, and remove its route."""
        agent_id, route = slot.agent_id, self._route_of(slot, RouteStatus.RUNNING, "")
        note = replace(status_note(route), sleep=sleep)
        self._dispatch("events", agent_id, partial(self._notes.send, self._sender, agent_id, note))
        send = partial(self._sender.send, "routes", agent_id, None, headers=DERIVED_HEADERS)
        self._dispatch("routes", agent_id, send)

    def is_writing(self, agent_id: str) -> bool:
        """Whether a note or route of the agent is not acknowledged yet."""
        return any((topic, agent_id) in self._newest for topic in _ORDERED)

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

    def step_failed(self, run: AgentRun, error: str, cause: object) -> None:
        """Write to an agent's log that its step failed; see :meth:`FailureNotes.describe`."""
        agent_id, now_ms = run.session.agent_id, wall_ms()
        failure = self._failures.describe(run.session, error, cause, now_ms)
        header = FAILURE_HEADER, encode_step(failure)
        send = partial(self._notes.send_header, self._sender, agent_id, header, now_ms)
        self._dispatch("events", f"!failure/{agent_id}", send)  # it replaces no note of a status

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
            message=f"{reason}; {suggested('resume', slot.agent_id)} continues it",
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

    def effects_unknown(self, slot: AgentSlot, run: AgentRun, error: EffectUnknown) -> None:
        """Report all effects that a person has to decide. The error may name only one of them."""
        recorded = LedgerEntries(run.control.document["tool_contexts"]).effects(with_result=False)
        undecided = [each for each in recorded if each.undecided]
        effects = list({each.key: each for each in (*undecided, *error.effects)}.values())
        failure = unknown_effects_failure(slot.agent_id, effects, wall_ms(), self._node_id)
        self.audit(
            "agent.stopped",
            agent_component(slot.agent_id),
            message=failure.description,
            failure_id=failure.failure_id,
            kind=slot.kind.name,
            epoch=slot.epoch,
        )
        sent = self._send("recovery", failure.failure_id, failure, by=failure.component)
        self._stop_reports[slot.agent_id] = failure, sent

    def poll(self) -> None:
        """Handle delivery reports, and send failed records again. Call this a few times a
        second.
        """
        self._sender.poll()
        for _ in range(len(self._in_flight)):
            entry = self._in_flight.popleft()
            sent, topic, key, send = entry
            is_newest = self._newest.get((topic, key)) is send
            if not sent.done:
                self._in_flight.append(entry)
            elif sent.error is not None:
                log.warning("writing to %s failed, will be retried: %s", topic, sent.error)
                if is_newest or topic not in _ORDERED:
                    self._dispatch(topic, key, send)
            elif is_newest:
                del self._newest[topic, key]

    def flush(self, timeout_s: float = math.inf) -> bool:
        """Wait until all records are acknowledged; whether they were in time."""
        try:
            self._sender.settle(*(entry[0] for entry in list(self._in_flight)), timeout_s=timeout_s)
        except HeadwaterError as error:
            log.warning("the last routes, replies or audit records may be missing: %s", error)
            return False
        return True

    def _send(self, topic: str, key: str, record: Any, *, by: str = "") -> DeliveryReport | None:
        return self._dispatch(topic, key, partial(self._sender.send, topic, key, record, by=by))

    def _dispatch(self, topic: str, key: str, send: _Send) -> DeliveryReport | None:
        if topic in _ORDERED:
            self._newest[topic, key] = send
        try:
            sent = send()
        except (HeadwaterError, BufferError) as error:
            log.warning(
                "a record for %s was dropped: %s", topic, str(error) or "the buffer is full"
            )
            return None
        self._in_flight.append((sent, topic, key, send))
        return sent
