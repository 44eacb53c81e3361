"""A node: one process that hosts agents. This module creates its parts, and starts and stops
them.

Notes:
- ``headwater node run`` starts the node under a supervisor process. The supervisor has no
  connection to Kafka, so it survives a crash of the Kafka client. It restarts a dead node after
  half a second, and doubles that delay each time, up to 30 s.
- The supervisor also kills a node that has not reported to it for a minute. If both processes are
  suspended, for example while a laptop sleeps, the suspension counts as 6 s at most. When the
  supervisor ends, every process that the node started ends too. Pass ``--no-supervise`` to run the
  node under your own supervisor. To debug a step, use ``headwater up --reload``.
- If the node's lowest memory limit comes from a control group, as in a container, the node reports
  the memory of the whole group, minus inactive file cache. This includes your tools' subprocesses
  and any other process in the group. Otherwise the node reports its own resident memory.
- Your container needs no init program. When a ``headwater`` command is the container's first
  process, it reaps the processes that your tools leave behind.
- If a bug in Headwater ends one of the node's own threads, the node logs the error, drains and
  exits with 1. The supervisor restarts it. The threads of its connection, which read the index,
  events and inboxes, log the error and restart within 30 s. Until then, recoveries and watches that
  depend on them raise ``Unavailable``.
"""

from __future__ import annotations

import logging
import math
import os
import threading
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path
from typing import Any, TypeVar

from headwater.client import Client
from headwater.client.internals import close_client, lifecycle_of, share_heartbeats
from headwater.concurrency.clock import suspended_clock, wall_ms
from headwater.concurrency.locks import SafeEvent
from headwater.concurrency.loops import LoopThreads
from headwater.config import Config
from headwater.diagnostics.text import Content, error_text
from headwater.errors import HeadwaterError, RetryableError, SessionClosed
from headwater.fleet.clients import FleetProducer
from headwater.fleet.conditions import condition_headers
from headwater.fleet.records import Command, Route
from headwater.fleet.usage import SourceReport
from headwater.kafka.clients import flush_log
from headwater.kafka.topics.setup import connect_fleet
from headwater.node import SHUTDOWN_S
from headwater.node.background import TaskPool
from headwater.node.command_queue import CommandFeed, CommandQueue, ReplyStream
from headwater.node.commands import CommandExecutor
from headwater.node.fleet_follower import FleetFollower, RouteListeners
from headwater.node.host import AgentHost
from headwater.node.hosted import AgentKind
from headwater.node.limits.admission import WorkAdmission
from headwater.node.limits.loop_threads import release_surplus_loops, room_for_loops
from headwater.node.monitoring.health import HealthEndpoint
from headwater.node.monitoring.heartbeat_report import HeartbeatReporter
from headwater.node.monitoring.metrics import NodeMetrics
from headwater.node.monitoring.resources import ResourceMeter
from headwater.node.outbox import Outbox
from headwater.node.ownership.displaced_agents import DisplacedAgents
from headwater.node.ownership.fencing import LeaseGuard, remove_erased
from headwater.node.ownership.handover import Handover
from headwater.node.ownership.pending_starts import PendingStarts
from headwater.node.ownership.reclaim import OrphanClaimer, Reclaimer
from headwater.node.ownership.replicas import WarmReplicas
from headwater.node.ownership.sleepers import SLEEP_AFTER_S, Sleepers, release_queued
from headwater.node.sources.intake import SourceIntake
from headwater.node.steps.agent_slot import AgentSlot
from headwater.node.steps.holds import NodeHolds
from headwater.node.steps.safe_interrupt import barring_calls, is_in_call
from headwater.node.steps.watchdog import NodeWatchdog
from headwater.node.wiring import HostWiring
from headwater.process.endpoint import Monitor
from headwater.process.program import exit_after, outlast
from headwater.process.supervise import predecessor_killed_by
from headwater.tiers.files import open_files

log = logging.getLogger("headwater.node")

_T = TypeVar("_T")
_LINGER_MS = 50
_COMMANDS_S = 2.0
_HANDOVER_S = 12.0
_DISCONNECT_S = 4.0
"""The end of a drain's time is kept for its last heartbeat, and for closing its clients."""
_RESTART_GRACE_S = 60.0


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeSettings:
    """The settings of a node.

    ``listen`` is the address of the health endpoint, and ``advertise`` the one under which other
    nodes reach it, if that differs. Emergency checkpoints go to ``data_dir``; None disables them.
    ``threads`` limits the plain steps that run at a time, and ``max_agents`` the agents; 0 means no
    limit. The node keeps up to ``replicas`` warm replicas of other nodes' agents, of
    ``replica_bytes`` in total; 0 disables them. When the node drains, steps in progress get
    ``grace_s`` to end. An agent that has waited for ``sleep_after_s`` sleeps, as do others when the
    node is full; with None, none does. If it ``leaves_agents``, agents that a drain cannot move
    wait for any node, and the end of this one is no failure. Its steps know ``types`` in addition
    to those of their classes.
    """

    listen: str = "127.0.0.1:0"
    advertise: str | None = None
    data_dir: Path | None = None
    threads: int = 32
    max_agents: int = 0
    replicas: int = 1000
    replica_bytes: int = 64 << 20
    grace_s: float = 5.0
    sleep_after_s: float | None = SLEEP_AFTER_S
    leaves_agents: bool = False
    types: tuple[Any, ...] = ()


class Node:
    """Runs agents of ``kinds`` from :meth:`start` until :meth:`drain` or :meth:`close`. Calls
    ``on_alive`` several times a second, for a supervisor.
    """

    def __init__(
        self,
        config: Config,
        kinds: Mapping[str, AgentKind],
        settings: NodeSettings,
        on_alive: Callable[[], None] | None = None,
    ) -> None:
        connect_fleet(config)
        self.config = config
        self.settings = settings
        self.stopping = SafeEvent()
        self.fault: BaseException | None = None
        self.restart_reason = ""
        self._started_ms = wall_ms()
        types = [*settings.types, *(each for kind in kinds.values() for each in kind.cls.types)]
        # These may fail, so they come before the client, whose threads nothing would stop.
        self._store = None if settings.data_dir is None else open_files(str(settings.data_dir))
        self._sender = FleetProducer(config, linger_ms=_LINGER_MS)
        # With an index in memory: a takeover must not read it first.
        self.client = Client(config, follow_index=True, types=types)
        self.lease = self.client.lease
        self.outbox = Outbox(self._sender, self.lease, self.client.partitions)
        self.tasks, self._moves, self._executions = TaskPool(), TaskPool(16), TaskPool(16)
        self.fleet = FleetFollower(config, self.lease.incarnation, self.client.partitions)
        lifecycle_of(self.client).recovery.narrow_index(self.fleet.own_partitions)
        self.replicas = WarmReplicas(
            self.client, self.fleet, settings.replicas, settings.replica_bytes, self._is_taking_over
        )
        self.host = AgentHost(
            self.client,
            kinds,
            self.outbox,
            self.fleet.heartbeats,
            self.tasks,
            self._wiring(),
            threads=settings.threads,
            max_agents=settings.max_agents,
            grace_s=settings.grace_s,
        )
        self.fleet.kinds = frozenset(self.host.kinds_by_name)
        self.host.life.lives.kinds = {name: k.cls for name, k in self.host.kinds_by_name.items()}
        self.meter = ResourceMeter(settings.data_dir)
        self._loops = LoopThreads(self._thread_failed)
        self._has_plain_loops = any(kind.is_plain_loop for kind in kinds.values())
        self._bars = ExitStack()  # from `let_steps_end` until the node ends
        self._add_parts(on_alive)

    def _add_parts(self, on_alive: Callable[[], None] | None) -> None:
        """Create the parts that need the host. Each gets only those before it."""
        config, settings, host, fleet = self.config, self.settings, self.host, self.fleet
        self.admission = WorkAdmission(host, self.lease, self._backlog_s)
        self.reclaimer = Reclaimer(host, self.admission.claims)
        self.orphans = OrphanClaimer(host, fleet)
        self.guard = LeaseGuard(
            self.lease, host, self.tasks, self._store, self.reclaimer.lease_restored
        )
        self.handover = Handover(
            config, host, self._moves, fleet, leaves_agents=settings.leaves_agents
        )
        self._holds = NodeHolds(host, self.tasks, fleet.holds, fleet.has_read)
        self._displaced = DisplacedAgents(host, fleet, self.handover)
        self.watchdog = NodeWatchdog(
            host,
            self.lease,
            self.guard,
            partial(self._tick, on_alive),
            lambda: self.commands.is_busy or self.admission.rate < math.inf,
            None if on_alive is None else self._restart,
        )
        executor = self._executor()
        execute, self._room = partial(self._execute, executor), executor.room
        self.commands = CommandQueue(config.node_id, self.outbox, execute, self.watchdog.wake)
        self._starts = PendingStarts(host, fleet, self._room, self.admission.starts)
        host.life.recovery.follower.on_start = self._starts.take_start
        self.health = HealthEndpoint(
            config, self.describe, fleet, settings.listen, settings.advertise
        )
        self.reporter = HeartbeatReporter(host, predecessor_killed_by())

    def _wiring(self) -> HostWiring:
        # Lambdas, since these parts need the host, and so are created after it.
        # ruff: disable[PLW0108]
        return HostWiring(
            lease_holds=lambda: self.guard.holds(),
            admit=lambda slot: self.admission.step(slot),
            bars_step=lambda slot, run: self._holds.bars_step(slot, run),
            keep_place=lambda run, deadline_s: self._holds.keep_place(run, deadline_s),
            bars_claim=lambda agent_id: self._holds.bars_claim(agent_id),
            announce=self._announce,
            route=lambda agent_id: self._starts.route(agent_id),
            replicas=self.replicas.take,
            on_lost=lambda slot: self.orphans.claim_lost(slot),
        )
        # ruff: enable[PLW0108]

    def _is_taking_over(self) -> bool:
        return self.commands.is_busy and any(s.claiming for s in list(self.host.slots.values()))

    @cached_property
    def intakes(self) -> list[SourceIntake]:
        """One for each source of each kind."""
        return [
            SourceIntake(self.host, self.fleet, kind, source, self.admission.deliveries)
            for kind in self.host.kinds.values()
            for source in kind.sources
        ]

    def _tick(self, on_alive: Callable[[], None] | None) -> None:
        self.admission.tick(self.watchdog.late_s)
        self._holds.tick()
        self.commands.flush()
        self.outbox.poll()
        if on_alive is not None:
            on_alive()

    def _backlog_s(self) -> float:
        return max(self.host.async_steps.loop.delay_s, self.tasks.delay_s)

    def _follow_routes(self, stop: threading.Event) -> None:
        host = self.host
        has_labels = any(kind.max_running_per_label for kind in host.kinds.values())
        listeners = RouteListeners(
            on_pending=self._starts.take,
            on_labels=(lambda name: host.places.relabel(name, host.slots.get(name)))
            if has_labels
            else None,
            on_outdated=host.publish_route,
            on_derived=self._follow_route,
            on_hosted=self.replicas.rerouted,
            on_late=host.check_route,
        )
        self.fleet.follow_routes(listeners, stop)

    def _follow_route(self, route: Route) -> None:
        self.host.follow_route(route)
        self._starts.wake()

    def _announce(self, slot: AgentSlot, then: Callable[[], object]) -> None:
        def announce() -> None:
            self.lease.announce(wait=True)
            then()

        self.host.changed.add(slot)
        self.tasks.submit(announce)

    def _start_queues(self) -> None:
        places, room = self.host.places, self._starts.room_for
        if places.queues:
            self._loops.start("places", partial(places.run, room, self.fleet.assignment))
            self._loops.start("labels", places.run_reads)
            self._loops.start("queued", partial(release_queued, self.host))
        if self._has_plain_loops:
            self._loops.start("surplus", partial(release_surplus_loops, self.host))

    def _executor(self) -> CommandExecutor:
        return CommandExecutor(
            self.host,
            self._executions,
            self.handover,
            route=self.fleet.route,
            peer=self.fleet.peer,
            replicas=self.replicas,
            memory_used=self.meter.memory_used,
            preceded_crash=self._preceded_crash,
            read_holds=self._holds.catch_up,
            on_stolen=self.orphans.follow,
            wake=self.reclaimer.wake,
            end=self._drained,
        )

    def _execute(self, executor: CommandExecutor, command: Command, reply: ReplyStream) -> None:
        executor(command, reply)
        self._displaced.take(command)

    def start(self) -> None:
        """Start the threads and the heartbeats, and claim the agents of the previous process."""
        loops = self._loops
        self.fleet.consumer.start()
        loops.start("heartbeats", self.fleet.follow_heartbeats)
        loops.start("routes", self._follow_routes)
        loops.start("health", self.health.run)
        self.lease.prepare_takeover()
        self.reporter.address = self.outbox.address = self.health.await_address()
        self.reporter.peers = self.health.peers
        self.lease.report = self.reporter
        intakes = self.intakes
        self.reporter.sources = lambda kind: [
            SourceReport(topic=each.source.topic, lags=sorted(each.lags.items()))
            for each in intakes
            if each.kind.name == kind
        ]
        self.lease.headers = lambda: condition_headers(
            [condition for intake in intakes for condition in intake.conditions()]
            + self.host.blocked_schedules.conditions()
        )
        loops.start("resources", self._measure)
        loops.start("topics", self.host.life.recovery.guard.watch)
        self.watchdog.watch_waits(self.host.life.context.permits)
        self._holds.watch_waits(self.host.life.context.permits)
        share_heartbeats(self.client, self.fleet.heartbeats)
        loops.start("watchdog", self.watchdog.run)
        self.lease.may_beat = self.watchdog.may_beat
        self.lease.start()
        loops.start("claims", self.reclaimer.run)
        loops.start("commands", self._read_commands)
        loops.start("replicas", self.replicas.run)
        loops.start("orphans", self.orphans.run)
        loops.start("starts", self._starts.run)
        self._start_queues()
        if (after_s := self.settings.sleep_after_s) is not None:
            loops.start(
                "sleepers", Sleepers(self.host, self._room, self.fleet.running, after_s).run
            )
        loops.start("displaced", self._displaced.run)
        loops.start("stolen", self.orphans.run_stolen)
        for intake in intakes:
            loops.start("source", intake.run)
        if self._store is not None:
            loops.start("erased", partial(remove_erased, self._store, self.host.life.recovery))
        self.tasks.submit(partial(self.orphans.claim_at_start, loops.stopping))
        log.info(
            "node %s started at %s, for agents of kind %s",
            self.config.node_id, self.reporter.address, ", ".join(self.host.kinds),
        )  # fmt: skip

    def report_to(self, monitor: Monitor) -> None:
        """Give the process's monitor this node's readiness and metrics; before :meth:`start`."""
        monitor.heartbeats, self.health.monitor = self.lease, monitor
        monitor.watch(NodeMetrics(self.config.node_id, self.host, self.fleet, self.intakes))

    def describe(self) -> dict[str, Any]:
        """The answer of the health endpoint."""
        host = self.host
        return {
            "node_id": self.config.node_id,
            "pid": os.getpid(),
            "incarnation": self.lease.incarnation.hex(),
            "mode": host.mode.value,
            "agents": len(host.slots),
            "kinds": sorted(host.kinds),
            "lease_left_s": round(self.guard.remaining_s, 3),
            "control_late_s": round(self.watchdog.delay_s, 3),
            "loop_late_s": round(host.async_steps.loop.delay_s, 3),
            "steps_held_back": self.admission.waiting,
            "loops_replaced": host.async_steps.replaced,
            "threads_lost": host.thread_steps.stuck + host.async_steps.threads.stuck,
            "replicas": len(self.replicas),
        }

    def drain(self, reason: str) -> bool:
        """Move all agents to other nodes, and stop, also if that fails. False if its last records
        may be missing.
        """
        until_s = suspended_clock() + self.settings.grace_s + SHUTDOWN_S - _DISCONNECT_S
        try:
            self._move_all(reason)
            self.commands.wait_idle(_COMMANDS_S)
        finally:
            is_flushed = self.close(until_s)
        return is_flushed

    def _move_all(self, reason: str) -> None:
        if not self.host.draining:
            slots, grace_s = self.host.begin_drain(), self.settings.grace_s
            log.info("draining: %s", reason)
            self.lease.beat_soon()  # other nodes that drain now must not move agents here
            results = list(
                self.handover.distribute(slots, grace_s, None, timeout_s=grace_s + _HANDOVER_S)
            )
            left = [each for each in results if not each.ok]
            is_usual = self.settings.leaves_agents and not self.host.slots
            level = logging.INFO if is_usual else logging.WARNING
            for error, count in Counter(each.error for each in left).most_common(5):
                log.log(level, "%d agents: %s", count, Content(error))
            moved = len(results) - len(left)
            self.outbox.audit(
                "node.drained",
                message=f"{reason}: {moved} of {len(results)} agents were moved",
                handed_over=moved,
                given_up={each.agent_id: each.error for each in left[:50]},
            )

    def let_steps_end(self, stop: threading.Event) -> None:
        """Before a drain that no person has asked for: begin no more steps, and wait for calls that
        are not idempotent. Before a restart, first wait a while for all steps that can still end.
        """
        host, grace_s = self.host, self.settings.grace_s
        until_s = suspended_clock() + (_RESTART_GRACE_S if self.restart_reason else 0.0)
        for slot in (slots := host.begin_drain(restarts=True)):
            slot.hold(0.0)

        def can_end(slot: AgentSlot) -> bool:
            is_held_up = slot.kind.is_async and host.async_steps.loop.is_blocked
            return slot.stepping and not is_held_up

        def is_spared(slot: AgentSlot) -> bool:
            # A blocked loop suspends deadlines, and the watchdog may be the thread that has failed.
            blocked_s = host.async_steps.loop.delay_s if slot.kind.is_async else 0.0
            is_late = blocked_s > slot.kind.deadline_s or slot.is_overdue(host.clock())
            return is_in_call(slot) and not is_late

        while any(map(can_end, slots)) and suspended_clock() < until_s and not stop.wait(0.1):
            pass
        for slot in slots:
            self._bars.enter_context(barring_calls(host, slot, "the node is shutting down"))
        if spared := set(filter(is_spared, slots)):
            others = [slot for slot in slots if slot not in spared]
            with suppress(HeadwaterError):  # the drain tries again
                list(self.handover.distribute(others, grace_s, None, grace_s + _HANDOVER_S))
            while any(map(is_spared, spared)) and not stop.wait(0.1):
                pass

    def close(self, until_s: float = math.inf) -> bool:
        """Stop at once, and wait for records in flight no longer than ``until_s``. Other processes
        may claim its agents when the lease has expired. Returns whether the outbox was flushed.
        """

        def left_s() -> float:
            return max(0.0, until_s - suspended_clock())

        host, flushed = self.host, list[bool]()
        pools = (self.tasks, self._moves, self._executions, self.commands.tasks, host.wakes)
        with ExitStack() as rest:  # from the last line to the first, also after an error
            rest.callback(flush_log)
            if self._store is not None:
                rest.callback(self._store.close)
            rest.callback(self.fleet.consumer.close)
            rest.callback(lambda: self._sender.close(left_s()))
            rest.callback(lambda: close_client(self.client, left_s()))
            # After the loops that fill it, and before the client sends its last heartbeat.
            rest.callback(lambda: flushed.append(self.outbox.flush(left_s())))
            for call in (self._loops.stop, self.health.wake, self._loops.stopping.set):
                rest.callback(call)
            # Before the loops, so that no step runs without the watchdog.
            for each in (*pools, host.thread_steps, host.async_steps):
                rest.callback(each.stop)
            host.abandon_all(SessionClosed("the node is shutting down"))
        return all(flushed)

    def _preceded_crash(self, command: Command) -> bool:
        """Whether the previous process may have crashed while it executed a command. A recovery's
        command may be older than the heartbeats that show a crash.
        """
        may_have_crashed = self.fleet.follows_crash or bool(command.failure_id)
        return may_have_crashed and command.issued_at < self._started_ms

    def _drained(self, reason: str) -> None:
        log.info("drained: %s", reason)
        self.stopping.set()

    def _restart(self, reason: str) -> None:
        self.restart_reason = reason
        self.host.begin_drain(restarts=True)
        self.stopping.set()

    def _thread_failed(self, name: str, error: BaseException) -> None:
        # The node cannot work without this thread, so its agents move to other nodes.
        self.fault = error
        self.stopping.set()

    def _measure(self, stop: threading.Event) -> None:
        was_behind = False
        while True:
            # One slow moment is not worth it: another node would follow these partitions for long.
            is_behind = self.admission.is_behind
            is_full = self._room() <= 0 or self.fleet.is_crowded(len(self.host.slots))
            is_full = is_full or (self._has_plain_loops and room_for_loops(self.host) <= 0)
            self.reporter.saturated, was_behind = is_full or (is_behind and was_behind), is_behind
            self.reporter.limits = self.host.life.context.permits.usage()
            self.reporter.resources = self.meter.measure(
                loop_lag_s=self.host.async_steps.loop.longest_delay_s(),
                broker_rtt_s=self.lease.round_trip_s,
                replicas=len(self.replicas),
            )
            if stop.wait(max(0.5, self.config.timing.heartbeat.total_seconds() / 2)):
                return

    def _read_commands(self, stop: threading.Event) -> None:
        # Commands need the routes, for an agent's kind and status, and the heartbeats, to know
        # whether the previous process crashed.
        if not self.fleet.await_read(stop):
            return
        feed = CommandFeed(self.config, self.commands)
        feed.share(self.fleet.consumer)
        try:
            while not stop.is_set():
                feed.read()
        finally:
            feed.close()


def connect_node(
    config: Config,
    kinds: Mapping[str, AgentKind],
    settings: NodeSettings,
    on_alive: Callable[[], None] | None,
    stop: threading.Event,
) -> Node | None:
    """A node, once the brokers answer; None if ``stop`` is set before."""

    def attempt(call: Callable[[], _T]) -> _T:
        try:
            return call()
        except RetryableError:
            if on_alive is not None:
                on_alive()  # a supervisor gives up on a first process without a sign of life
            raise

    outlast(lambda _: attempt(lambda: connect_fleet(config)), stop)
    return None if stop.is_set() else attempt(lambda: Node(config, kinds, settings, on_alive))


def run(node: Node, stop: threading.Event) -> int:
    """Run a node until ``stop`` is set or a command ends it; returns the exit code."""
    node.start()
    while not (stop.is_set() or node.stopping.is_set()):
        stop.wait(0.1)
    fault, reason = node.fault, node.restart_reason
    if reason or fault is not None:
        node.let_steps_end(stop)
    if fault is not None:
        log.critical("the node shuts down because a thread failed: %s", Content(error_text(fault)))
    exit_after(node.settings.grace_s + SHUTDOWN_S)
    try:
        if not node.drain(
            "a thread failed" if fault is not None else reason or "shutdown requested"
        ):
            return 1
    except Exception:
        log.exception("the node's agents could not be moved; other nodes claim them")
        return 1
    return 1 if fault is not None or (reason and not stop.is_set()) else 0
