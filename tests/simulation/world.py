"""One simulated run: a scenario's processes, its faults, and what must hold at the end."""

from __future__ import annotations

import gc
import logging
import random
import traceback
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Any

import headwater
import headwater.concurrency.loops
import headwater.diagnostics.crash_points
from consumers.detectors.failure_log import FailureTable
from headwater import STRONG, Config
from headwater.backup import Archive
from headwater.backup.restore.cluster import plan_restore, restore
from headwater.checking import Answer
from headwater.config.checkpoint_policy import CheckpointPolicies
from headwater.errors import (
    AgentNotFound,
    Fenced,
    HeadwaterError,
    PointNotFound,
    RetryableError,
)
from headwater.fleet.clients import FleetConsumer, decoded
from headwater.fleet.components import nodes_of
from headwater.fleet.records import FailureEvent, FailureType
from headwater.kafka.health import round_trips
from headwater.kafka.health.round_trips import _DISTANT_S
from headwater.kafka.topics.acls import CLIENT, OPERATOR, ROLES
from headwater.log.checkpoints import Checkpoint
from headwater.recovery import Recovered
from headwater.tiers import open_tier
from tests.simulation import family, fleet, kernel, keys, services, tiers
from tests.simulation.broker import cluster as brokers
from tests.simulation.clients import AsyncClient, Client, tokens
from tests.simulation.decisions import Decisions
from tests.simulation.faults import Faults
from tests.simulation.inputs import DEPOSITS, Deposits
from tests.simulation.ledger import BrokenPromise, Ledger, State
from tests.simulation.limited import LimitedCalls
from tests.simulation.mail import CAPACITY, Mail
from tests.simulation.outside import Board, Tool
from tests.simulation.scenario import Scenario
from tests.simulation.timetable import Timetable
from tests.support.operations import contradictions
from tests.support.registers import PROMISES, REGISTERS, Event, judge

LONGEST_S = 900.0
"""After so much virtual time a run that has not ended hangs."""
CALM_S = 15.0
"""Enough for each lease to run out, and for each timeout."""
HOSTED_S = 90.0
"""How long a hosted agent may take to resume once faults have ended."""
MOST_DRIFT = 0.004
"""Of a clock, against the true time. Leases allow for 1 % between two processes."""
TIMINGS_S = ((0.2, 0.6), (0.5, 2.0), (1.0, 3.0), (1.5, 5.0))
"""Heartbeats and leases of processes that have different ones."""
RISKS = {
    "newcomers": 0.3,
    "resends": 0.1,
    "duplicates": 0.03,
    "archives": 0.05,
    "sequences": 0.005,
}
"""Faults of single requests, and the share of requests that each strikes."""
FOCUSED_RISK = 0.3
BROKER_THREADS = 16
"""At 100 ms a request, a broker serves 160 a second."""
RESTORED = "restored-"
"""How the prefixes of clusters begin that are restored from backups."""
TICKETS = "tickets"
"""The application's topic in a run of sources."""
Job = Callable[["World", str], None]


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """How a run ended. ``problem`` is empty where all promises held."""

    problem: str
    details: str
    story: list[str]
    hash: int
    simulated_s: float
    switches: int
    changes: int
    faults: int


class World:
    """The processes of one run, and what is known about them."""

    def __init__(self, scenario: Scenario) -> None:
        self.scenario = scenario
        self.prefix = "headwater."
        random.seed(scenario.seed)
        # A quarter of the seeds overlap their reads at any latency.
        round_trips._DISTANT_S = 0.0 if scenario.seed % 4 == 0 < scenario.seed else _DISTANT_S
        self.sim = kernel.start(
            kernel.Simulation(
                scenario.seed, quantum=scenario.quantum, stall_p=scenario.stall_p
            )
        )  # fmt: skip
        brokers.start(
            brokers.Cluster(
                latency_s=scenario.latency_s,
                lost=0.02 if scenario.has("lost") else 0.0,
                risks={
                    name: FOCUSED_RISK if name == scenario.focus else risk
                    for name, risk in RISKS.items()
                    if scenario.has(name)
                },
                threads=BROKER_THREADS * (scenario.has("congestion") or scenario.has("steady")),
                slow_p=0.02 if scenario.has("slow") else 0.001,
                slow_s=scenario.slow_s if scenario.has("slow") else 0.02,
            )
        )
        automatic = scenario.has("checkpoints")
        self.checkpoints = services.CHECKPOINTS if automatic else CheckpointPolicies()
        self.agents = [f"agent-{number}" for number in range(1, scenario.agents + 1)]
        self.ledgers = {agent_id: Ledger(agent_id) for agent_id in self.agents}
        self.tool, self.board = Tool(), Board()
        self.decisions, self.deposits = Decisions(self.count), Deposits(lambda: self.closing)
        self.mail = Mail(self.count)
        self.timetable = Timetable()
        self.limited = LimitedCalls(scenario)
        together = scenario.has("transactions")
        self.registers = {
            name: agents for name, agents in REGISTERS.items() if together or len(agents) == 1
        }
        self.events: list[Event] = []
        """Operations on registers. Their order is that of the list: virtual time stands still while
        a thread computes.
        """
        self.kept: dict[str, tuple[Ledger, Checkpoint]] = {}
        """Checkpoints that were reported as made, by id."""
        self.transactions: list[dict[str, str]] = []
        """The changes of each, by agent."""
        self.compactors: dict[str, Any] = {}
        self.jobs: dict[str, Job] = {}
        self.hosted: list[str] = []
        self._owner: kernel.Process | None = None
        self.closing = False
        self.story: list[str] = []
        self.faults = Faults(self, scenario)
        self._disturbed_until: dict[str, float] = {}
        brokers.cluster.on_fatal_error = self._producer_failed
        self._count = 0
        self._calm_since = kernel.FOREVER_S
        self.keys = keys.KeyService(self) if scenario.has("keys") else None

    # What processes ask of it.

    def say(self, who: str, text: str) -> None:
        """Add a line to the story."""
        self.story.append(f"{self.sim.now - kernel.START_S:9.3f} s  {who:<12} {text}")

    def topic(self, name: str) -> str:
        """A topic's full name."""
        return f"headwater.{name}"

    def config(self, name: str) -> Config:
        """A process's settings."""
        timing = TIMINGS_S[sum(name.encode()) % len(TIMINGS_S)]
        own = self.scenario.has("leases")
        return Config(
            bootstrap_servers="simulated:9092",
            prefix=self.prefix,
            partitions=self.scenario.partitions,
            node_id=name,
            profile=self.scenario.profile,
            heartbeat=timedelta(seconds=timing[0]) if own else None,
            lease=timedelta(seconds=timing[1]) if own else None,
            send_timeout=timedelta(seconds=10),
            read_timeout=timedelta(seconds=10),
            checkpoints=self.checkpoints,
            max_inbox_messages=CAPACITY,
            operations_sampled=float(self.scenario.has("sampling")),
            encryption_key=self.keys and self.keys.setting(name),
        )

    def count(self) -> int:
        """A number that is used once."""
        self._count += 1
        return self._count

    def token(self, ledger: Ledger, who: str) -> str:
        """What identifies the change that is about to be made."""
        token = f"change-{self.count()}"
        ledger.attempt(token, who)
        return token

    def keep(self, ledger: Ledger, made: Checkpoint) -> None:
        """A checkpoint was reported as made."""
        self.kept[made.checkpoint_id] = (ledger, made)

    def check_whole(self, made: Mapping[str, str], found: Mapping[str, State]) -> None:
        """``found`` are states that were read one after another: once one of them has its change of
        a transaction, all later ones have theirs.
        """
        if any(self.ledgers[name].restores_tried for name in made):
            return
        seen = [token in found[name] for name, token in made.items()]
        if seen != sorted(seen):
            raise BrokenPromise(f"a reader saw half of a transaction: {made}, {seen}")

    def rest(self) -> None:
        """Stay alive until the run ends."""
        while True:
            self.sim.sleep(5)

    # Faults.

    def disturb(self, proc: kernel.Process, seconds: float) -> None:
        """A fault that a process may notice."""
        until = self.sim.now + seconds
        self._disturbed_until[proc.name] = max(self._disturbed_until.get(proc.name, 0.0), until)

    def _producer_failed(self, producer) -> None:
        """A new producer can wait 0.5 s for its id, which is too long for the shortest lease."""
        if producer.conf.get("client.id", "").endswith("-lease"):
            self.disturb(producer.proc, 0.5)

    def check_error(self, who: str, error: HeadwaterError) -> None:
        """An error must have a cause: a process that was not disturbed keeps what it owns."""
        undisturbed_s = self.sim.now - self._disturbed_until.get(who, 0.0)
        if isinstance(error, Fenced) and undisturbed_s > CALM_S and not self.scenario.delays:
            raise BrokenPromise(f"{who} lost an agent though nothing disturbed it: {error}")
        calm = self.sim.now > self._calm_since + CALM_S
        if calm and not isinstance(error, RetryableError | Fenced):
            raise BrokenPromise(f"{who} got an error though faults have ended: {error!r}")

    def start(self, kind: str, job: Job) -> None:
        """Start a process."""
        self._launch(f"{kind}-{self.count()}", job)

    def _launch(self, name: str, job: Job) -> None:
        self.jobs[name] = job
        if self.keys:
            self.keys.forget(name)
        proc = self.sim.process(name, lambda: job(self, name))
        if self.scenario.has("clocks"):
            proc.clock_rate = 1 + self.sim.rng.uniform(-MOST_DRIFT, MOST_DRIFT)
            proc.wall_error_s = self.sim.rng.uniform(-1, 1)
        self.faults.clocks.launched(proc)

    def restart(self, name: str) -> None:
        """Start a process in place of one that died: under its name, or as another one."""
        if (job := self.jobs.pop(name, None)) is None:
            return  # a disaster has ended all
        if name != family.NODE and self.sim.rnd() < 0.5:
            self.start(name.rpartition("-")[0], job)
        else:
            self._launch(name, job)

    # The run.

    def run(self) -> Result:
        """Until all checks are done, or a promise is broken."""
        logging.disable(logging.CRITICAL)
        gc.disable()
        headwater.diagnostics.crash_points.hook = self.faults.crash_point
        headwater.concurrency.loops.log = _LoopLog("loops")
        self._populate()
        problem: BaseException | None = None
        details = ""
        try:
            self.sim.run(until=kernel.START_S + LONGEST_S)
        except kernel.Deadlock as error:
            problem = error
        if not self.sim.done:
            problem, details = problem or BrokenPromise("the run does not end"), self.sim.stacks()
        elif self.sim.failure is not None:
            thread, problem = self.sim.failure
            problem, details = _cause(problem)
            self.say(thread.proc.name, f"its thread {thread.name} ended")
        return Result(
            problem=f"{type(problem).__name__}: {problem}" if problem else "",
            details=details,
            story=self.story,
            hash=self.sim.hash,
            simulated_s=self.sim.now - kernel.START_S,
            switches=self.sim.switches,
            changes=sum(len(ledger.tried) for ledger in self.ledgers.values()),
            faults=self.faults.count,
        )

    def _populate(self) -> None:
        scenario = self.scenario
        for _ in range(scenario.compactors):
            self.start("compactor", services.run_compactor)
        for _ in range(scenario.clients):
            kind = AsyncClient if scenario.has("async") and self.sim.rnd() < 0.5 else Client
            self.start("client", partial(_run_client, kind))
        for _ in range(2 * scenario.has("inputs")):
            self.start("teller", lambda _, name: self.deposits.run_teller(self.config(name)))
        self.limited.start(self)
        if scenario.has("archives"):
            self.sim.process("archivist", partial(tiers.run_archivist, self))
        if scenario.has("nodes"):
            self._populate_fleet()
        elif scenario.has("children"):
            self._launch(family.NODE, family.run_home)
        if scenario.has("children"):
            self.sim.process("customer", lambda: family.run_customer(self))
            self.timetable.start(self)
        if scenario.has("retention"):
            self.sim.after(3.0, self.start, "retention", services.run_retention)
            self.sim.after(5.0, services.clean_logs, self)
        if scenario.has("backup"):
            self.start("backup", services.run_backup)
        self.sim.process("judge", self._judge)
        self.faults.start()

    def _populate_fleet(self) -> None:
        for _ in range(fleet.NODES):
            self.start("node", fleet.run_hosting)
        self.start("detector", fleet.run_detector)
        self.start("strategies", fleet.run_strategies)
        self.hosted = [f"hosted-{number}" for number in range(1, fleet.AGENTS + 1)]
        self.ledgers |= {agent_id: Ledger(agent_id) for agent_id in [*self.hosted, fleet.CONTINUED]}
        self.sim.process("operator", lambda: fleet.start_agents(self, self.hosted))
        self._owner = self.sim.process("owner", lambda: fleet.run_owner(self, "owner"))

    # What must hold.

    def _judge(self) -> None:
        """When all faults have ended, each agent can be had, and is what was acknowledged."""
        self.sim.sleep(self.scenario.length_s)
        self.faults.stop()
        services.keep_backup("disturbed")
        self._calm_since = self.sim.now
        self.say("judge", "all faults have ended")
        self.sim.sleep(CALM_S)
        self.closing = True
        self.sim.sleep(CALM_S)
        services.keep_backup("complete")
        with headwater.connect(self.config("judge")) as hw:
            if self.scenario.has("backup"):
                self._check_backup(hw, "disturbed")
                self._check_backup(hw, "complete")
            for agent_id in self.agents:
                self._check_agent(hw, self.ledgers[agent_id])
            self.tool.check(hw)
            self.board.check(hw)
            self.decisions.check(hw)
            self.deposits.check(hw)
            self.mail.take_rest(hw)
            self.say("judge", self.mail.check(hw))
            if self.scenario.has("children"):
                family.check(hw)
            self.timetable.check(hw)
            self.limited.check(hw)
            self._check_hosted(hw)
            self._check_compactors()
            found = {each: self._check_state(hw, self.ledgers[each]) for each in self.agents}
            for made in self.transactions:
                self.check_whole(made, found)
                self.check_whole(dict(reversed(made.items())), found)
            for ledger, checkpoint in self.kept.values():
                self._check_checkpoint(hw, ledger, checkpoint)
            if self.scenario.has("checkpoints"):
                self._check_automatic(hw)
        self._check_operations()
        self._check_rights()
        if self.scenario.has("levels"):
            self._check_registers()
        self.faults.check()
        self.sim.done = True

    def _check_agent(self, hw: headwater.Client, ledger: Ledger) -> None:
        """Clients are connected and idle: none of them owns an agent any more."""
        if not ledger.tried:
            return
        token = self.token(ledger, "judge")
        try:
            with hw.agent(ledger.agent_id, timeout=timedelta(seconds=20)) as session:
                with session.change(level=STRONG) as state:
                    state.messages.append(token)
                ledger.acknowledge(session.version, token)
                told = tokens(session.state)
        except HeadwaterError as error:
            raise BrokenPromise(f"{ledger.agent_id} cannot be changed: {error!r}") from error
        found = self._check_state(hw, ledger)
        if found != told:
            raise BrokenPromise(
                f"{ledger.agent_id}: its session has {len(told)} changes, a reader {len(found)}"
            )

    def _check_state(self, hw: headwater.Client, ledger: Ledger) -> State:
        if not (acknowledged := ledger.version):
            return ()
        try:
            found = hw.get(ledger.agent_id)
        except HeadwaterError as error:
            raise BrokenPromise(f"{ledger.agent_id} cannot be read: {error!r}") from error

        def at(version: int) -> State | None:
            try:
                return tokens(hw.at(ledger.agent_id, version).state)
            except PointNotFound:
                if self.scenario.has("retention"):
                    return None
                raise

        ledger.check(tokens(found.state), found.version, acknowledged, at)
        return tokens(found.state)

    def _check_checkpoint(
        self, hw: headwater.Client, ledger: Ledger, checkpoint: Checkpoint
    ) -> None:
        try:
            found = hw.at(ledger.agent_id, checkpoint.checkpoint_id)
        except (AgentNotFound, HeadwaterError) as error:
            raise BrokenPromise(
                f"{ledger.agent_id}: checkpoint {checkpoint.checkpoint_id} cannot be had: {error!r}"
            ) from error
        if found.version != checkpoint.version:
            raise BrokenPromise(
                f"{ledger.agent_id}: checkpoint {checkpoint.checkpoint_id} was made at version "
                f"{checkpoint.version}, and holds version {found.version}"
            )

    def _check_automatic(self, hw: headwater.Client) -> None:
        """The oldest checkpoint by policy of each agent. Some agents have none."""
        for agent_id in self.agents:
            ledger = self.ledgers[agent_id]
            listed = hw.checkpoints(agent_id) if ledger.version else []
            made = [each for each in listed if each.checkpoint_id not in self.kept]
            self.say("judge", f"{agent_id} has {len(made)} checkpoints by policy")
            for checkpoint in made[-1:]:
                self._check_checkpoint(hw, ledger, checkpoint)

    def _check_backup(self, hw: headwater.Client, name: str) -> None:
        """A cluster that is restored from a copy of the backup has each agent as it was at some
        version; from the ``complete`` copy, at the newest one.
        """
        config = self.config("judge").with_(prefix=f"{RESTORED}{name}.")
        archive = Archive(open_tier(f"memory:{name}"))
        try:
            restore(archive, config, plan_restore(archive))
        except PointNotFound:  # no backup has begun yet
            if name == "complete":
                raise
            return
        with headwater.connect(config) as restored:
            self.mail.check(restored, complete=name == "complete")
            there = set(restored.agents())
            for agent_id in self.agents:
                if agent_id in there:
                    found = restored.recover(agent_id)
                    self._check_copy(hw, found, name)
                elif name == "complete" and self.ledgers[agent_id].version:
                    raise BrokenPromise(f"{agent_id} is not in the backup")

    def _check_copy(self, hw: headwater.Client, found: Recovered, name: str) -> None:
        newest = hw.recover(found.agent_id)
        if name == "complete" and found.version != newest.version:
            raise BrokenPromise(
                f"{found.agent_id}: the backup has version {found.version}, not {newest.version}"
            )
        try:
            expected = hw.at(found.agent_id, found.version)
        except PointNotFound:  # retention has deleted it
            return
        if expected.state_hash != found.state_hash:
            raise BrokenPromise(
                f"{found.agent_id}: version {found.version} is another state in the backup"
            )

    def _check_hosted(self, hw: headwater.Client) -> None:
        """Every hosted agent runs on some node again, and so does that of a client that dies."""
        if self._owner is None:
            return
        self.say("owner", "killed")
        self.sim.kill(self._owner)
        hosted = [*self.hosted, fleet.CONTINUED]
        before = {agent_id: self.ledgers[agent_id].version for agent_id in hosted}
        deadline = self.sim.now + HOSTED_S
        for agent_id, version in before.items():
            while self.ledgers[agent_id].version == version:
                if self.sim.now > deadline:
                    raise BrokenPromise(f"{agent_id} does not run: {hw.locate(agent_id)}")
                self.sim.sleep(0.5)
            self._check_state(hw, self.ledgers[agent_id])
        self._check_failures(hw)

    def _check_failures(self, hw: headwater.Client) -> None:
        """No client or service is reported as failed any more: others have its agents, or do its
        work. Nodes may have other names now. An agent without a kind waits for a program to open
        it, so the judge does.
        """
        table, feed = FailureTable(), FleetConsumer(self.config("judge"), "recovery")
        deadline = self.sim.now + HOSTED_S
        opened: set[str] = set()
        while True:
            for message in feed.read(0.5):
                if (event := decoded(FailureEvent, message)) is not None:
                    table.take(event)
            reported = table.open(FailureType.NODE_FAILURE)
            left = [event for event in reported if not nodes_of(event.component)]
            if feed.caught_up and not left:
                return
            owned = [each for event in left for each in event.context.get("owned", {}).items()]
            for agent_id in sorted({agent_id for agent_id, kind in owned if not kind} - opened):
                opened.add(agent_id)
                with hw.agent(agent_id, timeout=timedelta(seconds=20)):
                    pass
            if self.sim.now > deadline:
                raise BrokenPromise(f"a failure does not end: {left[0].description}")

    def _check_operations(self) -> None:
        """What clients recorded of their operations is consistent."""
        (log,) = brokers.cluster.topics[self.topic("operations")]
        messages, _ = log.read(log.start, log.end, committed=True, max_bytes=1 << 40)
        count, found = contradictions(keys.decrypted(messages))
        if found:
            raise BrokenPromise("\n".join(found))
        if self.scenario.has("sampling"):
            self.say("judge", f"{count} recorded operations are consistent")

    def _check_registers(self) -> None:
        """The operations of each level are as consistent as it promises."""
        for level in PROMISES:
            self.sim.active = False  # the checker's time limit is one of real time
            verdict = judge(self.events, level)
            self.sim.active = True
            answer = f"{verdict.answer} {verdict.reason}".strip()
            self.say("judge", f"{level} operations are consistent: {answer}")
            if verdict.answer is Answer.NO:
                raise BrokenPromise(f"{level} operations:\n{verdict.counterexample}")

    def _check_rights(self) -> None:
        """No process did what the plan for administrators does not allow its role."""
        # Any process may make the first data key here; with rights, an operator does.
        first_key = [("Write", self.topic("keys")), ("Read", self.topic("heartbeats"))]
        for name, operation, resource, used in sorted(brokers.cluster.used):
            if self.keys and (operation, used) in first_key:
                continue
            if used.startswith((RESTORED, DEPOSITS, tiers.ARCHIVE)):
                continue
            if (name, used) == ("customer", TICKETS):
                continue
            # The judge looks at failures as an operator does.
            role = OPERATOR if name == "judge" else ROLES.get(name.partition("-")[0], CLIENT)
            if not any(
                right.resource == resource and operation in right.operations and right.covers(used)
                for right in role.rights(self.config(name), intake=[TICKETS])
            ):
                raise BrokenPromise(
                    f"{name} needs {operation} on {resource} {used}, which kafka.access does "
                    f"not have for the role {role.name}"
                )

    def _check_compactors(self) -> None:
        """All partitions are compacted to the ends that they had, by some instance. Agents may
        still be writing.
        """
        deadline, ends = self.sim.now + 60, dict[int, int]()
        while self.sim.now < deadline:
            living = {proc.name for proc in self.sim.processes if proc.alive}
            stats = [c.stats() for name, c in self.compactors.items() if name in living]
            done = [
                number
                for each in stats
                for number, p in each.partitions.items()
                if p.lag is not None
                and p.committed_offset >= ends.setdefault(number, p.committed_offset + p.lag)
                and not p.parked
            ]
            if len(set(done)) == self.scenario.partitions:
                return
            self.sim.sleep(0.5)
        raise BrokenPromise(f"the compactors are behind, or parked: {stats}")


def _run_client(kind: type[Client], world: World, name: str) -> None:
    kind(world, name).run()


class _LoopLog(logging.Logger):
    """Fails the run after an unexpected exception in a loop, which its policy would hide."""

    def error(self, *_: object, exc_info: object = None) -> None:
        if isinstance(exc_info, BaseException):
            kernel.sim.fail(kernel.sim.running(), exc_info)


def _cause(problem: BaseException) -> tuple[BaseException, str]:
    """The first error of a group, and where the project and the simulation raised it."""
    while isinstance(problem, BaseExceptionGroup):
        problem = problem.exceptions[0]
    frames = traceback.extract_tb(problem.__traceback__)
    ours = [frame for frame in frames if "/lib/python" not in frame.filename]
    return problem, "".join(traceback.format_list(ours))
