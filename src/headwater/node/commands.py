"""Executes commands on a node: one method for each kind of command."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from hashlib import sha256
from typing import Any

from headwater.concurrency.clock import suspended_clock
from headwater.concurrency.staged import Staged, alone, apart
from headwater.diagnostics.text import clean_text
from headwater.errors import AgentNotFound, AgentOwned, HeadwaterError, SessionClosed, Unprovable
from headwater.fleet.commands import EPOCHS, cause_of, epochs_of, new_command
from headwater.fleet.components import node_component
from headwater.fleet.nodes import NodeProcess, command_time_ms
from headwater.fleet.records import (
    HOLDS,
    AgentResult,
    Command,
    CommandKind,
    NodeMode,
    Route,
    RouteStatus,
)
from headwater.fleet.routes.placement import FULL_MEMORY
from headwater.log.checkpoint_markers import CheckpointType
from headwater.log.lifecycle.causes import ERROR, NO_ROOM, PERSON, Cause
from headwater.node.background import TaskPool
from headwater.node.command_queue import CommandRefused, ReplyStream
from headwater.node.host import AgentHost
from headwater.node.hosted import AgentKind
from headwater.node.outbox import Reports
from headwater.node.ownership.claim_rule import ClaimResult
from headwater.node.ownership.handover import Handover
from headwater.node.ownership.replicas import WarmReplicas
from headwater.node.ownership.route_checks import OTHER_LIFE
from headwater.node.steps.agent_slot import NEVER, AgentSlot
from headwater.node.steps.safe_interrupt import as_calls_end, as_loops_end, is_in_call
from headwater.producer.publish.markers import Sent, new_note, send_notes
from headwater.producer.sessions.current import current_agent
from headwater.recovery import Recovered
from headwater.state.model import state_hash

_CLAIM_S = 30.0
_GRACE_S = 5.0
_FUNCTION_CALL_S = 20.0  # within the time for which a caller waits by default
_VERIFY_S = 10.0
_REPAIR_S = 10.0
_LONGEST_S = 600.0

MOST_AGENTS = 10_000
"""The most agents that a node accepts."""


class CommandExecutor:
    """Executes commands, each in its own thread; may block.

    ``route`` looks up an agent, ``peer`` a node; ``memory_used`` is the share of the memory
    in use; ``preceded_crash`` says whether the node crashed after it received a command.
    ``read_holds`` waits until the node has read the routes up to these offsets. ``on_stolen`` gets
    an agent that a program takes, and its epoch. ``wake`` makes the node claim abandoned agents;
    ``end`` ends the node.
    """

    def __init__(
        self,
        host: AgentHost,
        tasks: TaskPool,
        handover: Handover,
        *,
        route: Callable[[str], Route | None],
        peer: Callable[[str], NodeProcess | None],
        replicas: WarmReplicas,
        memory_used: Callable[[], float],
        preceded_crash: Callable[[Command], bool],
        read_holds: Callable[[dict[int, int]], None],
        on_stolen: Callable[[str, int], None],
        wake: Callable[[], None],
        end: Callable[[str], None],
    ) -> None:
        self._host = host
        self._tasks = tasks
        self._handover = handover
        self._route = route
        self._peer = peer
        self._replicas = replicas
        self._memory_used = memory_used
        self._preceded_crash = preceded_crash
        self._wake = wake
        self._end = end
        self._read_holds, self._on_stolen = read_holds, on_stolen

    def __call__(self, command: Command, reply: ReplyStream) -> None:
        """Execute a command, and add the result for each agent to ``reply``."""
        getattr(self, f"_{command.kind.value.lower()}")(command, reply)

    def _slots(
        self, command: Command, reply: ReplyStream, replied: Container[str] = ()
    ) -> list[AgentSlot]:
        """The agents of a command that this node has; replies for the others, unless ``replied``
        has them.
        """
        if not command.agents:
            return list(self._host.slots.values())
        found, known = [], epochs(command.arguments)
        for each in command.agents:
            slot = self._host.slots.get(each.agent_id)
            if slot is None:
                if each.agent_id not in replied:
                    reply.add(absent(each.agent_id))
            elif error := self._wrong_life(slot, known):
                reply.add(failed(each.agent_id, error))
            else:
                found.append(slot)
        return found

    def _wrong_life(self, slot: AgentSlot, known: Mapping[str, int]) -> str:
        """Why a command with these epochs is not for this agent; empty if it is."""
        epoch = known.get(slot.agent_id)
        try:
            return OTHER_LIFE if epoch and self._host.routes.is_later_life(slot, epoch) else ""
        except HeadwaterError as error:
            return str(error)

    def _each(
        self,
        slots: Iterable[AgentSlot],
        reply: ReplyStream,
        action: Callable[[AgentSlot], AgentResult],
    ) -> None:
        """Do something with each agent, in parallel, and add the results."""

        def task(slot: AgentSlot) -> None:
            try:
                reply.add(action(slot))
            except HeadwaterError as error:
                reply.add(failed(slot.agent_id, str(error), slot))

        self._tasks.run_all([lambda slot=slot: task(slot) for slot in slots], _LONGEST_S)  # type: ignore[misc]

    def _interruptible(
        self, command: Command, reply: ReplyStream, slots: list[AgentSlot], grace_s: float = 0.0
    ) -> Iterator[list[AgentSlot]]:
        """The agents whose steps a command may interrupt, after the caller's own ``grace_s``.

        A loop first gets time to end by itself: its node's grace time from a person, and from a
        recovery as long as its deadline allows, unless ``wait_s`` has passed.
        """
        now_s = suspended_clock()
        if command.failure_id:
            until_s = now_s + number(command.arguments, "wait_s", NEVER)
            after_calls = partial(self._after_calls, command, reply, until_s)
        else:
            until_s = now_s + self._host.loop_grace_s - grace_s
            after_calls = partial(self._after_function_calls, reply)
        for some in as_loops_end(self._host, slots, until_s, reply.wait_until):
            yield from after_calls(some)

    def _after_calls(
        self, command: Command, reply: ReplyStream, until_s: float, slots: list[AgentSlot]
    ) -> Iterator[list[AgentSlot]]:
        """For a recovery: yields each agent once its call has ended. One that is still in a call at
        ``until_s`` gets an error.
        """

        def is_spared(slot: AgentSlot) -> bool:
            return is_in_call(slot) and suspended_clock() < until_s

        why = f"a recovery interrupts its step: {command.reason}"
        for some in as_calls_end(self._host, slots, why, reply.wait_until, is_spared):
            ready = []
            for slot in some:
                if slot.gone:
                    reply.add(absent(slot.agent_id))
                elif is_in_call(slot):
                    reply.add(failed(slot.agent_id, "it is in a call that is not idempotent", slot))
                else:
                    ready.append(slot)
            if ready:
                yield ready

    def _after_function_calls(
        self, reply: ReplyStream, slots: list[AgentSlot]
    ) -> Iterator[list[AgentSlot]]:
        """A person gets all classes at once, but a function's call gets time to return. Otherwise
        its ``check`` could find nothing just before the request takes effect, and no saga would
        undo it.
        """
        until_s = suspended_clock() + _FUNCTION_CALL_S

        def is_spared(slot: AgentSlot) -> bool:
            # A Harness executes the command on the thread of a call that cancels its own agent.
            is_caller = slot.run is not None and slot.run.session is current_agent()
            return is_in_call(slot) and not is_caller and suspended_clock() < until_s

        functions = [slot for slot in slots if slot.kind.is_replayed]
        with self._host.hold_all(functions, 0.0):
            if others := [slot for slot in slots if not slot.kind.is_replayed]:
                yield others
            why = "a command interrupts its step"
            yield from as_calls_end(self._host, functions, why, reply.wait_until, is_spared)

    @contextmanager
    def _time_for_step(
        self, command: Command, reply: ReplyStream, default_s: float
    ) -> Iterator[float]:
        """How long the block may wait for a step to end. A recovery that asks about one agent has
        waited before, and for the whole step if that was in a call: it must not fail for that.
        """
        timeout_s, named = number(command.arguments, "timeout_s", default_s), command.agents
        slot = self._host.slots.get(named[0].agent_id) if len(named) == 1 else None
        if slot is None or not (command.failure_id and timeout_s):
            yield timeout_s
            return
        with self._host.hold(slot, timeout_s):
            if is_in_call(slot):
                reply.wait_until(lambda: not slot.stepping)
            yield 0.0

    # Claiming agents.

    def _start(self, command: Command, reply: ReplyStream) -> None:
        self._check_accepts_agents()
        if self._preceded_crash(command):
            raise CommandRefused("the node crashed after it received this command; send a new one")
        wanted: dict[str, AgentKind] = {}
        listed = set(agent_ids(command.arguments, "paused"))
        paused: dict[str, tuple[str, Cause | None]] = {}
        known = epochs(command.arguments)
        free = (self._host.max_agents or MOST_AGENTS) - len(self._host.slots)
        forced = bool(command.arguments.get("force"))
        explicit = cause_of(command) == PERSON
        routes = self._routes([each.agent_id for each in command.agents], explicit)
        for each in command.agents:
            route = routes[each.agent_id]
            name = each.kind or (route.kind if route is not None else "")
            kind = self._host.kinds_by_name.get(name)
            slot = self._host.slots.get(each.agent_id)
            here = slot is not None
            if slot is not None and (error := self._wrong_life(slot, known)):
                reply.add(failed(each.agent_id, error))
            elif kind is None:
                reply.add(failed(each.agent_id, f"this node does not run agents of kind {name!r}"))
            elif not forced and (error := _quarantine_refusal(route)):
                reply.add(failed(each.agent_id, error))
            elif not here and free <= 0:
                error = f"the node is full: it has {len(self._host.slots)} agents"
                reply.add(failed(each.agent_id, error, cause=NO_ROOM))
            else:
                wanted[each.agent_id] = kind
                free -= 0 if here else 1
                if route is not None and route.status is RouteStatus.PAUSED:
                    paused[each.agent_id] = route.reason, each.cause or route.cause
                elif each.agent_id in listed:
                    paused[each.agent_id] = "", each.cause
        timeout_s = number(command.arguments, "timeout_s", _CLAIM_S)
        if command.arguments.get("claim") == "steal":
            self._request_release(wanted, command, timeout_s)
        # In this order, neighbours share requests: for first steps, and if they are claimed again.
        in_order = sorted(wanted, key=self._host.life.recovery.partition_of)
        results = self._host.claim(
            {agent_id: wanted[agent_id] for agent_id in in_order},
            timeout_s,
            paused=paused,
            reason=command.reason,
            cause=cause_of(command),
            owner=incarnation(command.arguments, "owner"),
            explicit=explicit,
            epochs=known,
            routed_first=bool(command.arguments.get("routed_first")),
        )
        for result in results:
            reply.add(claimed(result))
        if explicit:  # the reply must not overtake the only records that say that they should run
            self._host.outbox.flush()

    def _routes(self, agents: Iterable[str], explicit: bool) -> dict[str, Route | None]:
        """The routes of agents to start. A known one may lack a pause or resume just before, so it
        is read again where that matters. After one read has failed, the known ones count.
        """
        began_s = suspended_clock()
        routes = {agent: self._route(agent) for agent in agents}
        with suppress(HeadwaterError):
            for agent, known in routes.items():
                if known is not None and (explicit or known.status is RouteStatus.PAUSED):
                    directory = self._host.life.directory
                    routes[agent] = directory.route(agent, suspended_clock() - began_s) or known
        return routes

    def room(self) -> int:
        """How many more agents the node accepts now."""
        try:
            self._check_accepts_agents()
        except CommandRefused:
            return 0
        return (self._host.max_agents or MOST_AGENTS) - len(self._host.slots)

    def _check_accepts_agents(self) -> None:
        mode = self._host.mode
        if mode is not NodeMode.RUNNING:
            raise CommandRefused(f"the node accepts no agents: it is {mode.value}", NO_ROOM)
        if (used := self._memory_used()) > FULL_MEMORY:
            raise CommandRefused(
                f"the node accepts no agents: it uses {used:.0%} of its memory", NO_ROOM
            )

    def _request_release(self, wanted: Iterable[str], command: Command, timeout_s: float) -> None:
        """Tell the present owners to release these agents at once. An owner that does not is waited
        for until its lease expires.
        """
        by_node: defaultdict[str, list[Route]] = defaultdict(list)
        for route in filter(None, map(self._route, wanted)):
            if route.node_id != command.node_id:
                by_node[route.node_id].append(route)
        for node_id, routes in by_node.items():
            self._host.outbox.command(
                new_command(
                    sha256(f"{command.command_id} {node_id}".encode()).hexdigest()[:32],
                    command_time_ms(self._peer(node_id)),
                    node_id,
                    CommandKind.STOP,
                    [(route.agent_id, "") for route in routes],
                    {"handover": True, "grace_s": 0, "wait_s": timeout_s},
                    epochs=epochs_of(routes) | epochs(command.arguments),
                    reason=f"moves to node {command.node_id!r}: {command.reason}",
                    failure_id=command.failure_id,
                    issued_by=node_component(command.node_id),
                    # Later it would take the agent from an owner without another one that waits.
                    expires_in_s=max(timeout_s, 0.001),
                )
            )

    # Releasing agents.

    def _stop(self, command: Command, reply: ReplyStream) -> None:
        host, handover = self._host, bool(command.arguments.get("handover"))
        grace_s = number(command.arguments, "grace_s", _GRACE_S)

        def releasing(slot: AgentSlot, until_s: float) -> Staged[AgentResult]:
            run = slot.run if command.arguments.get("unless_cancelled") else None
            if run is not None and run.cycle.is_cleaning:
                return done(slot)  # the command is late, and must not interrupt the clean-up
            if not handover:
                yield from apart()
                slot.await_claim(_GRACE_S)
            try:
                yield from host.releasing(slot, max(0.0, until_s - host.clock()), None, "")
            except HeadwaterError as error:
                return failed(slot.agent_id, str(error), slot)
            if not handover:
                return self._stop_released(slot, command.reason)
            if not command.failure_id:
                self._on_stolen(slot.agent_id, slot.epoch)
            return done(slot)

        def release_all(slots: list[AgentSlot]) -> None:
            until_s = host.clock() + grace_s  # one for all, or hung steps would add up
            if grace_s:
                self._each(slots, reply, lambda slot: alone(releasing(slot, until_s)))
                return
            for outcome in host.life.context.batcher.together(releasing(s, until_s) for s in slots):
                reply.add(outcome.result())

        named = self._slots(command, reply)
        _note_cancellation(command, named)
        # All are held first, or each would hand its place or its thread to the next.
        for slots in self._interruptible(command, reply, named, grace_s):
            with host.hold_all(slots, 0.0):
                release_all(slots)

    def _stop_released(self, slot: AgentSlot, reason: str) -> AgentResult:
        """Stop an agent as a program does, under a claim of its own. That epoch outranks whatever
        this node, a drain or a recovery has yet to write about the agent.
        """
        host, agent_id = self._host, slot.agent_id
        if host.outbox.is_writing(agent_id):
            host.outbox.flush()  # its route may be all that says that nodes run it
        try:
            session = host.life.lives.seize_released(agent_id, slot.epoch, reason)
            session.release()
        except Unprovable:  # it is stopped nevertheless
            return done(slot)
        except AgentNotFound, AgentOwned:
            return absent(agent_id)
        except HeadwaterError as error:
            return failed(agent_id, str(error), slot)
        return AgentResult(agent_id=agent_id, ok=True, epoch=session.epoch, version=session.version)

    def _migrate(self, command: Command, reply: ReplyStream) -> None:
        target = str(command.arguments.get("target", ""))
        grace_s = number(command.arguments, "grace_s", _GRACE_S)
        for slots in self._interruptible(command, reply, self._slots(command, reply), grace_s):
            for result in self._handover.move_to(target, slots, grace_s, command):
                reply.add(result)

    def _drain(self, command: Command, reply: ReplyStream) -> None:
        """Move all agents to other nodes; then end, unless ``stay`` is given."""
        grace_s = number(command.arguments, "grace_s", _GRACE_S)
        for slots in self._interruptible(command, reply, self._host.begin_drain(), grace_s):
            for result in self._handover.distribute(slots, grace_s, command):
                reply.add(result)
        if not command.arguments.get("stay"):
            self._end(command.reason or f"DRAIN from {command.issued_by}")

    # Controlling steps.

    def _pause(self, command: Command, reply: ReplyStream) -> None:
        for slot in self._set_paused(command, reply, paused=True):
            reply.add(_status_result(slot, "pause"))

    def _resume(self, command: Command, reply: ReplyStream) -> None:
        for slot in self._set_paused(command, reply, paused=False):
            has_run_to_its_end = slot.ending is not None
            reply.add(done(slot) if has_run_to_its_end else _status_result(slot, "resume"))

    def _set_paused(self, command: Command, reply: ReplyStream, *, paused: bool) -> list[AgentSlot]:
        """Returns the agents once Kafka has their status, since the caller's next command may go to
        another node. Replies for all others.
        """
        host, slots, cause = self._host, self._slots(command, reply), cause_of(command)
        if not host.fenced:  # an agent that backs off may still have a claim of an expired lease
            deque(host.reclaim(slot for slot in slots if not slot.is_owned), maxlen=0)
        until_s, reports, changed = host.clock() + _GRACE_S, Reports(), []
        for slot in slots:
            slot.await_claim(max(0.0, until_s - host.clock()))  # a status needs its epoch
            if slot.gone:
                reply.add(absent(slot.agent_id))
                continue
            slot.set_mode(paused=paused, reason=command.reason, cause=cause)
            host.schedule(slot)
            reports += host.outbox.status(slot, command.reason, cause)
            changed.append(slot)
        if host.outbox.confirm(reports):
            return changed
        status = "paused" if paused else "running"
        error = f"it is {status} on this node, but Kafka has not confirmed that; try again"
        for slot in changed:
            reply.add(failed(slot.agent_id, error, slot))
        return []

    def _throttle(self, command: Command, reply: ReplyStream) -> None:
        rate = number(command.arguments, "rate", 0.0)
        only = command.arguments.get("kind")
        known = self._host.kinds_by_name
        kinds = {kind.name for name, kind in known.items() if not only or name == only}
        if not command.agents:
            self._host.step_rates |= dict.fromkeys(kinds, rate)
        for slot in self._slots(command, reply):
            if slot.kind.name not in kinds:
                continue
            slot.throttle(rate)
            if command.agents and (run := slot.run) and run.place:  # a release would end it
                run.place.stays_until_s = NEVER if rate else 0.0
            self._host.schedule(slot)
            reply.add(done(slot))

    def _read_only(self, command: Command, reply: ReplyStream) -> None:
        if not command.agents:
            self._host.frozen_for.add(command.failure_id)
        slots = self._slots(command, reply)
        for slot in slots:
            slot.set_mode(read_only=True)
            self._host.changed.add(slot)
            reply.add(done(slot))
        stepping = [slot for slot in slots if slot.stepping]

        def wait_until(is_over: Callable[[], bool]) -> None:
            reply.finish()  # the recovery has other agents to move, or the partition may end
            reply.wait_until(is_over)

        def is_spared(slot: AgentSlot) -> bool:
            return bool(command.failure_id) and slot.read_only and is_in_call(slot)

        why = f"it is read-only: {command.reason}"
        for some in as_calls_end(self._host, stepping, why, wait_until, is_spared):
            for slot in some:
                if slot.stepping and slot.read_only:
                    # Its unacknowledged changes are discarded.
                    error = SessionClosed(f"agent {slot.agent_id!r} is read-only: {command.reason}")
                    self._host.abandon(slot, error)
            self._wake()

    def _read_write(self, command: Command, reply: ReplyStream) -> None:
        if not command.agents:
            # Network partitions overlap: each has to end. A person's command ends all.
            ended = {command.failure_id} if command.failure_id else set(self._host.frozen_for)
            self._host.frozen_for -= ended
            if self._host.read_only:
                return
        for slot in self._slots(command, reply):
            slot.set_mode(read_only=False)
            self._host.schedule(slot)
            reply.add(done(slot))

    def _restart(self, command: Command, reply: ReplyStream) -> None:
        """Claim agents again, and drop warm replicas, which are then read again."""
        others = [a.agent_id for a in command.agents if a.agent_id not in self._host.slots]
        dropped = self._replicas.take(others)
        for agent_id in filter(dropped.__contains__, others):
            reply.add(AgentResult(agent_id=agent_id, ok=True, detail={"replica": True}))
        for slots in self._interruptible(command, reply, self._slots(command, reply, dropped)):
            self._claim_again(command, reply, slots)

    def _claim_again(self, command: Command, reply: ReplyStream, slots: list[AgentSlot]) -> None:
        for slot in slots:
            why = f"agent {slot.agent_id!r} is restarted: {command.reason}"
            self._host.abandon(slot, SessionClosed(why))
        left = {slot.agent_id: slot for slot in slots}
        for result in self._host.reclaim(slots):
            del left[result.agent_id]
            reply.add(claimed(result))
        for slot in left.values():  # another thread is claiming it
            if slot.await_claim(_CLAIM_S):
                reply.add(done(slot))
            else:
                reply.add(failed(slot.agent_id, "it could not be claimed again"))

    # Reading.

    def _checkpoint(self, command: Command, reply: ReplyStream) -> None:
        type_ = str(command.arguments.get("type", CheckpointType.MANUAL.value))
        label = str(command.arguments.get("label", ""))
        slots = {slot.agent_id: slot for slot in self._slots(command, reply)}
        notes = [Sent(agent_id, new_note(type_, label, None)) for agent_id in slots]
        context = self._host.life.context
        send_notes(context, notes, context.config.send_timeout.total_seconds())
        for sent in notes:
            slot = slots[sent.agent_id]
            if sent.error is not None:
                reply.add(failed(sent.agent_id, str(sent.error), slot))
            else:
                reply.add(done(slot, checkpoint_id=getattr(sent.note, "id", "")))

    def _verify(self, command: Command, reply: ReplyStream) -> None:
        """Reply with the hash of each agent's state, or of its warm replica; without agents, of all
        that the node has.
        """
        slots = self._host.slots
        named = [each.agent_id for each in command.agents]
        if named == [HOLDS]:
            self._read_holds(dict(command.arguments.get("ends", ())))
            reply.add(AgentResult(agent_id=HOLDS, ok=True))
            return
        wanted = named or [*slots, *(a for a in self._replicas.agent_ids() if a not in slots)]
        here = [slots[agent_id] for agent_id in wanted if agent_id in slots]
        others = [agent_id for agent_id in wanted if agent_id not in slots]
        for agent_id in others:
            replica = self._replicas.get(agent_id)
            reply.add(absent(agent_id) if replica is None else replica_hash(replica))
        spares_turns = bool(command.arguments.get("spares_turns"))
        with self._time_for_step(command, reply, _VERIFY_S) as timeout_s:
            verify = partial(owned_hash, self._host, timeout_s=timeout_s, spares_turns=spares_turns)
            self._each(here, reply, verify)

    def _repair(self, command: Command, reply: ReplyStream) -> None:
        """Write states again in full: those of the node's own agents, or from its warm replicas.
        No other node may run the agents.
        """
        timeout_s = number(command.arguments, "timeout_s", _REPAIR_S)
        known = epochs(command.arguments)
        for each in command.agents:
            slot = self._host.slots.get(each.agent_id)
            try:
                if slot is not None and (refusal := self._wrong_life(slot, known)):
                    reply.add(absent(each.agent_id, refusal))
                elif slot is not None:
                    with self._time_for_step(command, reply, _REPAIR_S) as step_s:
                        reply.add(self._write_owned(slot, step_s))
                else:
                    reply.add(self._write_replica(each.agent_id, timeout_s))
            except HeadwaterError as error:
                reply.add(failed(each.agent_id, str(error)))

    def _write_owned(self, slot: AgentSlot, timeout_s: float) -> AgentResult:
        with self._host.hold(slot, timeout_s) as ended:
            if not ended:
                raise CommandRefused("its step has not ended in time")
            run = slot.run
            if run is None or run.session.ended:
                return absent(slot.agent_id)
            run.control.rewrite()
            return done(slot)

    def _write_replica(self, agent_id: str, timeout_s: float) -> AgentResult:
        replica = self._replicas.get(agent_id)
        if replica is None:
            return absent(agent_id)
        self._check_accepts_agents()
        try:
            version = self._host.life.repairer.rewrite(replica, timedelta(seconds=timeout_s))
        except Unprovable as error:
            return absent(agent_id, clean_text(str(error)))
        return AgentResult(agent_id=agent_id, ok=True, version=version)


def _status_result(slot: AgentSlot, act: str) -> AgentResult:
    """The result of a pause or resume that Kafka has confirmed. It counts only if the agent is
    still here, since its next node may have read the route before.
    """
    if slot.gone:
        return absent(slot.agent_id)
    if not slot.is_owned:
        error = f"this node may have lost it, so the {act} may not count; try again"
        return failed(slot.agent_id, error, slot)
    return done(slot)


def _note_cancellation(stop: Command, slots: Iterable[AgentSlot]) -> None:
    """Mark the runs of a STOP that comes from a cancellation, which alone sends this argument."""
    if "unless_cancelled" in stop.arguments:
        for run in filter(None, (slot.run for slot in slots)):
            run.is_cancelled = True


def owned_hash(
    host: AgentHost, slot: AgentSlot, timeout_s: float, *, spares_turns: bool = False
) -> AgentResult:
    """Version and hash of an agent's acknowledged state, between two steps. A held function or
    loop ends its step and is rerun, so a routine check ``spares_turns``.
    """
    if spares_turns and (slot.kind.is_replayed or slot.kind.is_loop) and slot.stepping:
        raise CommandRefused(f"its {'loop' if slot.kind.is_loop else 'function'} is running")
    with host.hold(slot, timeout_s) as ended:
        if not ended:
            raise CommandRefused("its step has not ended in time")
        run = slot.run
        if run is None:
            raise CommandRefused("it is being claimed again")
        run.session.flush()
        digest = run.session.state_hash
        # Inside the block: afterwards, the next step may change the version.
        return done(slot, state_hash=digest.hex(), replica=False)


def replica_hash(replica: Recovered) -> AgentResult:
    """Version and hash of a warm replica."""
    digest = state_hash(replica.agent_id, replica.agent.document)
    return AgentResult(
        agent_id=replica.agent_id,
        ok=True,
        epoch=replica.head.epoch,
        version=replica.head.version,
        detail={"state_hash": digest.hex(), "replica": True},
    )


def done(slot: AgentSlot, **detail: Any) -> AgentResult:
    """The result of a command that succeeded."""
    return AgentResult(
        agent_id=slot.agent_id, ok=True, epoch=slot.epoch, version=slot.version, detail=detail
    )


def failed(
    agent_id: str, error: str, slot: AgentSlot | None = None, cause: Cause = ERROR
) -> AgentResult:
    """The result of a command that failed."""
    epoch, version = (slot.epoch, slot.version) if slot is not None else (0, 0)
    error = clean_text(error)
    return AgentResult(
        agent_id=agent_id, ok=False, error=error, cause=cause, epoch=epoch, version=version
    )


def absent(agent_id: str, error: str = "it is not on this node") -> AgentResult:
    """The result for an agent that this node does not have."""
    return AgentResult(
        agent_id=agent_id, ok=False, error=error, cause=ERROR, detail={"absent": True}
    )


def claimed(result: ClaimResult) -> AgentResult:
    """The result of a claim."""
    if result.slot is not None:
        return done(result.slot)
    return failed(result.agent_id, result.error, cause=result.cause)


def agent_ids(arguments: Mapping[str, Any], name: str) -> list[str]:
    """An argument that is a list of agent ids."""
    value = arguments.get(name, [])
    if not (isinstance(value, list) and all(isinstance(each, str) for each in value)):
        raise CommandRefused(f"{name} must be a list of agent ids, not {value!r}")
    return list(value)


def epochs(arguments: Mapping[str, Any]) -> dict[str, int]:
    """The epochs that the sender knew, by agent."""
    value = arguments.get(EPOCHS, {})
    if not (isinstance(value, dict) and all(type(each) is int for each in value.values())):
        raise CommandRefused(f"{EPOCHS} must map agent ids to integers, not {value!r}")
    return value


def incarnation(arguments: Mapping[str, Any], name: str) -> bytes:
    """An argument that is a process's incarnation in hexadecimal; empty if it is missing."""
    value = arguments.get(name, "")
    try:
        return bytes.fromhex(value)
    except TypeError, ValueError:
        raise CommandRefused(f"{name} must be hexadecimal, not {value!r}") from None


def number(arguments: Mapping[str, Any], name: str, default: float) -> float:
    """An argument that is a number, 0 or more."""
    value = arguments.get(name, default)
    if isinstance(value, bool) or not isinstance(value, int | float) or not value >= 0:
        raise CommandRefused(f"{name} must be a number, 0 or more, not {value!r}")
    return float(value)


def _quarantine_refusal(route: Route | None) -> str:
    """Why a start without ``force`` is refused; empty if the agent is not quarantined."""
    if route is None or route.status is not RouteStatus.QUARANTINED:
        return ""
    return f"it is quarantined: {route.reason}; `headwater start --force` starts it"
