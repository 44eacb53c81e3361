"""The demo's course: start nodes, services and agents, then kill a node and the compactor.

It moves no agent: the detector and the strategies do that, as in any fleet.
"""

from __future__ import annotations

import itertools
import os
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from headwater.concurrency.clock import PolledTimeout, wall_ms
from headwater.config import Config
from headwater.config.services import VARIABLES
from headwater.demo.auditor import DIRECTORY, HOLD_FILE, PLAN_FILE, Auditor
from headwater.demo.gauge import Gauge
from headwater.demo.plan import Plan
from headwater.demo.timeline import FailureReporter, Narrator
from headwater.demo.verdict import Kill
from headwater.diagnostics.text import counted
from headwater.drill.observer import FleetObserver
from headwater.drill.step_log import BEGUN
from headwater.errors import TerminalError
from headwater.fleet.commands import CommandClient
from headwater.fleet.components import node_component, process_component
from headwater.fleet.records import (
    CommandKind,
    FailureType,
    ProcessRole,
    RecoveryStatus,
    RouteStatus,
)
from headwater.kafka.topics.setup import connect_fleet
from headwater.process.supervise import ChildProcesses, child_environment, headwater_command

FIRST_COMPACTOR, SECOND_COMPACTOR = "compactor-1", "compactor-2"

_STALLED_S = 90.0
"""The demo gives up after so long without a step, or after ``_STALLED_LEASES``. A group with
Kafka's default settings gives a dead member's partitions away after 45 s.
"""
_STALLED_LEASES = 50

_KIND = Auditor.__name__
_VICTIM = "worker-2"
_KILL_AT = 0.3
"""The share of its agents' steps after which the node is killed."""
_START_AGAIN_S = 5.0
_OTHER_RECOVERIES_S = 10.0
_LOOKS_A_HEARTBEAT = 6
_REPORT_WAIT_S = 5.0


class DemoFailed(TerminalError):
    """The demo could not be played to its end."""


class Scenario:
    """The processes of one demo; its methods are the demo's parts, in order.

    They raise :class:`DemoFailed` if a process ends by itself, or if nothing happens for long.
    """

    def __init__(
        self,
        config: Config,
        plan: Plan,
        directory: Path,
        narrator: Narrator,
        processes: ChildProcesses,
        observer: FleetObserver,
        gauge: Gauge,
    ) -> None:
        self._config = config
        self._plan = plan
        self._directory = directory
        self._narrator = narrator
        self._processes = processes
        self._observer = observer
        self._nodes: list[str] = []
        self.gauge = gauge
        self.timeline = FailureReporter(observer, directory, plan, narrator)
        self.kills: list[Kill] = []

    def start_processes(self, nodes: int) -> None:
        """Start the nodes and the services, and wait for their heartbeats."""
        self._plan.write(self._directory / PLAN_FILE)
        (self._directory / HOLD_FILE).touch()
        self._nodes = [f"worker-{number}" for number in range(1, nodes + 1)]
        services = [
            self._spawn(FIRST_COMPACTOR, "compact"),
            self._spawn("detector", "detect"),
            # An overloaded machine can silence several nodes in a row, and no agent caused that.
            self._spawn("strategies", "heal", "--quarantine-after", "0"),
        ]
        run = ("node", "run", f"{Auditor.__module__}:{_KIND}", "--no-supervise", "--data-dir")
        started = [self._spawn(name, *run, str(self._directory / name)) for name in self._nodes]
        self.wait_for(self._ready, "the nodes and services to start")
        self._narrator.say("nodes", ", ".join(started))
        self._narrator.say("services", ", ".join(services))

    def _spawn(self, name: str, *words: str) -> str:
        # Without the options of the user's own services: no alert goes to their webhooks.
        inherited = {key: value for key, value in os.environ.items() if key not in VARIABLES}
        environment = child_environment(self._config, name, inherited) | {
            "HEADWATER_METRICS_LISTEN": "off",
            "DEMO_PAUSE_MS": "0",
            DIRECTORY: str(self._directory),
        }
        command = headwater_command(*words)
        return f"{name} [{self._processes.spawn(name, command, environment).pid}]"

    def _ready(self) -> bool:
        return (
            all(self._observer.runs(node, _KIND) for node in self._nodes)
            and all(map(self._observer.serves, (ProcessRole.DETECTOR, ProcessRole.STRATEGIES)))
            and self.gauge.owns_all(FIRST_COMPACTOR)
        )

    def start_agents(self) -> None:
        """Deal the agents out to the nodes, and wait for the first snapshots."""
        nodes = itertools.cycle(sorted(self._nodes, key=lambda node: node != _VICTIM))
        places = dict(zip(self.timeline.planned, nodes, strict=False))
        asked_s = -_START_AGAIN_S

        def started() -> bool:
            nonlocal asked_s
            routes, done = self._observer.routes, self.timeline.done
            missing = [agent for agent in places if not (routes.get(agent) or done[agent])]
            if missing and time.monotonic() > asked_s + _START_AGAIN_S:  # a fenced node refuses
                asked_s = time.monotonic()
                start = CommandKind.START
                control.send(*(control.command(places[a], start, [(a, _KIND)]) for a in missing))
            return not missing

        with closing(CommandClient(self._config, "user:demo")) as control:
            self.wait_for(started, "the agents to start")
        self._narrator.say(
            "nodes -> events",
            f"{counted(len(places), 'agent')} audit {len(self._plan.installed)} installed "
            f"distributions in {sum(self.timeline.planned.values())} steps",
        )
        self.wait_for(lambda: self.gauge.commits(FIRST_COMPACTOR) > 0, "the first snapshots")
        self._narrator.say("compactor -> snapshots", f"{FIRST_COMPACTOR} commits its first ones")

    def kill_node(self) -> Kill:
        """Kill a node in the middle of its work, and wait until its agents continue elsewhere."""
        timeline = self.timeline

        def due() -> bool:
            agents = self._agents_of(self._victim())
            wanted = _KILL_AT * sum(timeline.planned[agent] for agent in agents)
            return 0 < wanted <= sum(timeline.done[agent] for agent in agents)

        self.wait_for(due, "the first steps")
        self._narrator.heading("Kill a node: the detector reports it, a strategy moves its agents")
        process = self._processes[self._victim()]
        at_s = process.kill()
        timeline.read_steps()
        agents = self._agents_of(process.name)
        last = {note.agent_id: note for note in timeline.notes if note.node_id == process.name}
        steps = {each.agent_id: each.steps for each in self._plan.agents}
        open_steps = tuple(
            f"{agent} {steps[agent][last[agent].number].id}"
            for agent in agents
            if agent in last and last[agent].what == BEGUN
        )
        kill = Kill(
            who=process.name, pid=process.pid, at_s=at_s, agents=agents, open_steps=open_steps
        )
        self.kills.append(kill)
        timeline.expect_resumed(kill)
        self._narrator.say(
            "SIGKILL",
            f"{kill.who}, in the middle of {counted(len(open_steps), 'step')}; "
            f"it ran {', '.join(agents)}",
        )
        self._await_recovery(node_component(kill.who), kill)
        self.wait_for(lambda: timeline.all_resumed, f"the agents of {kill.who} to continue")
        return kill

    def _agents_of(self, node: str) -> tuple[str, ...]:
        own = {route.agent_id for route in self._observer.routes.on(node)}
        return tuple(agent for agent in self.timeline.planned if agent in own)

    def _victim(self) -> str:
        """On an overloaded machine, a recovery may have moved all agents of the first choice."""
        return next((node for node in (_VICTIM, *self._nodes) if self._agents_of(node)), _VICTIM)

    def kill_compactor(self) -> Kill:
        """Kill the compactor, and start another one as a supervisor would."""
        self._narrator.heading("Kill the compactor: the agents work on, a new one takes over")
        process = self._processes[FIRST_COMPACTOR]
        kill = Kill(who=process.name, pid=process.pid, at_s=process.kill())
        self.kills.append(kill)
        (self._directory / HOLD_FILE).unlink()
        commits = counted(self.gauge.commits(FIRST_COMPACTOR), "commit")
        successor = self._spawn(SECOND_COMPACTOR, "compact")
        self._narrator.say("SIGKILL", f"{kill.who}, after {commits}; the demo starts {successor}")
        self.wait_for(lambda: self.gauge.commits(SECOND_COMPACTOR) > 0, "the new compactor")
        after_s = (self.gauge.first_commit_s(SECOND_COMPACTOR) or 0.0) - kill.at_s
        self._narrator.say(
            "compactor -> snapshots", f"{SECOND_COMPACTOR} commits, {after_s:.1f} s after the kill"
        )
        self._await_recovery(process_component(ProcessRole.COMPACTOR, kill.who), kill)
        return kill

    def _await_recovery(self, component: str, kill: Kill) -> None:
        killed_at = wall_ms() - (time.monotonic() - kill.at_s) * 1000

        def recovered() -> bool:
            # An overloaded machine may have silenced the process before: a failure that was
            # reported then counts if it lasts.
            results = [
                result
                for event in self._observer.failures()
                if event.type is FailureType.NODE_FAILURE and event.component == component
                if event.detected_at >= killed_at or not self._observer.has_cleared(event)
                if (result := self._observer.result(event.failure_id)) is not None
            ]
            if not results or results[-1].status is RecoveryStatus.RUNNING:
                return False
            left = self._agents_of(kill.who)
            if left and results[-1].status is RecoveryStatus.ESCALATED:
                raise DemoFailed(f"the strategy did not move {', '.join(left)}")
            return not left

        self.wait_for(recovered, f"the recovery of {component}")

    def await_end(self) -> None:
        """Wait until all agents are done, and a while for recoveries that are under way."""
        routes, timeline = self._observer.routes, self.timeline

        def has_finished(agent: str) -> bool:
            if (route := routes.get(agent)) is None:  # that of a finished agent is not kept
                return timeline.done[agent] == timeline.planned[agent]
            return route.status is RouteStatus.DONE

        self.wait_for(lambda: all(map(has_finished, timeline.planned)), "the agents to finish")
        timeline.read_steps()
        self._narrator.say("nodes -> events", "all agents have finished")
        timeout = PolledTimeout(_OTHER_RECOVERIES_S)
        self.wait_for(
            lambda: (
                all(map(timeline.is_resolved, self._observer.failures())) or timeout.has_expired()
            ),
            "the recoveries to end",
        )

    def wait_for(self, true: Callable[[], bool], what: str) -> None:
        """Report what happens until a condition is true."""
        timing = self._config.timing
        limit_s = max(_STALLED_S, _STALLED_LEASES * timing.lease.total_seconds())
        steps, stalled = 0, PolledTimeout(limit_s)
        report_s = time.monotonic() + _REPORT_WAIT_S
        while not true():
            time.sleep(timing.heartbeat.total_seconds() / _LOOKS_A_HEARTBEAT)
            self.timeline.update()
            self._check_alive()
            if (done := sum(self.timeline.done.values())) > steps:
                steps, stalled = done, PolledTimeout(limit_s)
            if time.monotonic() >= report_s:
                report_s = time.monotonic() + _REPORT_WAIT_S
                total = sum(self.timeline.planned.values())
                self._narrator.say("waiting", f"for {what}; {done} of {total} steps are done")
            if stalled.has_expired():
                logs = self._processes.tails(3)
                raise DemoFailed(f"gave up after waiting {limit_s:g} s for {what}\n{logs}")

    def _check_alive(self) -> None:
        killed = {kill.who for kill in self.kills}
        for child in self._processes:
            if child.name not in killed and not child.running:
                status, last = child.exit_status, child.tail(8)
                raise DemoFailed(f"{child.name} ended by itself, with status {status}\n{last}")
        for route in self._observer.routes.all():
            if route.given_up:
                raise DemoFailed(f"{route.agent_id} cannot continue: {route.reason}")


@contextmanager
def scenario(config: Config, plan: Plan, directory: Path, narrator: Narrator) -> Iterator[Scenario]:
    """Create the topics, and follow them. The processes are killed when the block ends."""
    partitions = connect_fleet(config)
    with (
        closing(FleetObserver(config)) as observer,
        Gauge(config, partitions) as gauge,
        ChildProcesses(directory, scratch=directory) as processes,
    ):
        yield Scenario(config, plan, directory, narrator, processes, observer, gauge)
