"""A run in which nodes, kinds, the compactor or the detector are taken away, and not replaced.

Each agent with work then does it, or an alert names its kind and a true cause. Only afterwards does
everything return: the work is done, and the alerts resolve. A run without a loss or a fault raises
no alert, although its queues are much longer than the alerts' patience.
"""

from __future__ import annotations

import threading
from collections import Counter
from contextlib import closing, suppress

import headwater
import headwater.node.node
import headwater.node.ownership.reclaim
from headwater.errors import HeadwaterError
from headwater.fleet.clients import FleetConsumer, decoded
from headwater.fleet.failures.alerts import firing
from headwater.fleet.failures.overdue import OVERDUE_ALERTS
from headwater.fleet.records import Escalation
from headwater.lifecycle.schedules import agent_of
from headwater.node.hosted import kind_of
from headwater.node.node import Node, NodeSettings
from headwater.recovery.bulk import read_head_and_life
from headwater.state.ids import SCHEDULE_KIND
from tests.simulation import callers, fleet, services
from tests.simulation.ledger import BrokenPromise
from tests.simulation.scenario import SILENCE
from tests.simulation.world import World

OVERDUE_S, STALL_S = 5, 8
QUEUE = 18
"""Agents of a second each."""
ALERT_S, RETURN_S = 60.0, 120.0
"""After a loss, the time for its alerts; and after its end, for the work."""
GATE = headwater.Limit("gate", concurrency=1)


class Observed(headwater.HostedAgent):
    world: SilenceWorld

    def work(self, name):
        self.world.worked_s[name] = self.world.sim.now


class Approval(Observed):
    def step(self, agent):
        if not agent.state.inbox.peek("answer"):
            return headwater.Wait("answer")
        self.work(agent.agent_id)
        return headwater.Done()


class Timer(Observed):
    def step(self, agent):
        self.work(agent.agent_id)
        return headwater.Wait(until=4)


class Errand(Observed):
    def step(self, agent):
        self.work(agent.agent_id.partition("@")[0])
        return headwater.Done()


class Job(Observed):
    max_running = 1

    def step(self, agent):
        self.world.sim.sleep(1)
        self.work(agent.agent_id)
        return None if agent.agent_id == "hog" and self.world.is_lost else headwater.Done()


class Call(Observed):
    def step(self, agent):
        with GATE:
            self.world.sim.sleep(1)
        self.work(agent.agent_id)
        return headwater.Done()


KINDS = {each.__name__: each for each in (Approval, Timer, Errand, Job, Call)}


class SilenceWorld(World):
    def __init__(self, scenario):
        super().__init__(scenario)
        self.worked_s: dict[str, float] = {}
        self.is_lost = False
        self._owed: dict[str, str] = {}
        """The agents that have to work once, with their kinds."""
        self._dropped: set[str] = set()
        self._stops: dict[str, threading.Event] = {}
        self._away = {}
        Observed.world = self
        headwater.node.ownership.reclaim.ORPHANED_AFTER_S = 5.0
        headwater.node.node.exit_after = lambda _: None

    def config(self, name):
        waits = {"max_overdue": OVERDUE_S, "max_queue_stall": STALL_S}
        return super().config(name).with_(profile="default", **waits)

    def restart(self, name):
        if name in self.jobs:
            self._launch(name, self.jobs[name])

    def _populate(self):
        self.start("compactor", services.run_compactor)
        self.start("detector", fleet.run_detector)
        for _ in range(self.scenario.compactors):
            self.start("strategies", fleet.run_strategies)
        for _ in range(self.sim.rng.choice([1, 1, 2])):
            self.start("node", SilenceWorld._run_node)
        self.sim.process("judge", self._judge)

    def _run_node(self, name):
        kinds = {kind: kind_of(each) for kind, each in KINDS.items() if kind not in self._dropped}
        after_s = 0.2 if self.scenario.has("sleep") else None
        settings = NodeSettings(replicas=0, grace_s=2, sleep_after_s=after_s)
        stop = self._stops[name] = threading.Event()
        with suppress(HeadwaterError):
            node = Node(self.config(name), kinds, settings)
            headwater.node.node.run(node, stop)
            if node.fault is not None:
                raise BrokenPromise(f"a thread of {name} died") from node.fault
        self.sim.after(0.3, self.restart, name)
        self.sim.kill(self.sim.running().proc)
        self.sim.die()

    # Work and losses.

    def _persist(self, call, *args, **options):
        while True:
            with suppress(*callers.EXPECTED):
                return call(*args, **options)
            self.sim.sleep(0.5)

    def _start(self, hw, kind, count=1):
        for _ in range(count):
            self._owed[name := f"{kind.lower()}-{self.count()}"] = kind
            self._persist(hw.start, name, kind=kind)

    def _hold_gate(self):
        with closing(self._persist(headwater.Client, self.config("holder"))) as hw:
            while self.is_lost:
                with suppress(HeadwaterError), GATE.using(hw):
                    while self.is_lost:
                        self.sim.sleep(1)

    def _end(self, role, *, for_good=True):
        is_clean = role == "node" and self.sim.rnd() < 0.5
        names = [name for name in self.jobs if name.startswith(role)]
        self.say("judge", f"{'stops' if is_clean else 'kills'} {names}{' for good' * for_good}")
        self._away |= {name: self.jobs.pop(name) for name in names if for_good}
        for proc in [each for each in self.sim.processes if each.alive and each.name in names]:
            self._stops[proc.name].set() if is_clean else self.faults.kill(proc)

    def _lose(self, hw):
        has, rng, self.is_lost = self.scenario.has, self.sim.rng, True
        roles = [role for role in ("node", "compactor", "detector") if has(f"no-{role}")]
        if has("no-kind"):
            self._dropped = set(rng.sample(sorted(KINDS), rng.choice([1, 2])))
            self.say("judge", f"a deploy drops {sorted(self._dropped)}")
            self._end("node", for_good=False)
        for role in rng.sample(roles, len(roles)):
            self.sim.sleep(2 * self.sim.rnd())
            self._end(role)
        if has("hogs"):
            self._persist(hw.start, "hog", kind="Job")
            self.sim.process("holder", self._hold_gate)
        self.sim.sleep(3 * self.sim.rnd())

    def _bring_back(self):
        self.say("judge", "everything returns")
        self.is_lost, dropped, self._dropped = False, self._dropped, set()
        if dropped:
            self._end("node", for_good=False)
        for name, job in self._away.items():
            self._launch(name, job)

    # The verdict.

    def _judge(self):
        has = self.scenario.has
        has_loss = any(map(has, SILENCE.keys() - {"silence", "sleep"}))
        with closing(self._persist(headwater.Client, self.config("judge"))) as hw:
            self._persist(hw.start, "timer", kind="Timer")
            self._persist(hw.schedule, "tick", kind="Errand", cron="*/5 * * * * *")
            self._start(hw, "Approval", 3)
            for kind in ("Job", "Call"):
                self._start(hw, kind, 2 if has_loss else QUEUE)
            self.faults.start()
            self.sim.sleep(self.scenario.length_s)
            self._lose(hw)
            for name in [name for name, kind in self._owed.items() if kind == "Approval"]:
                self._persist(hw.send, name, "yes", topic="answer", key="once")
            for kind in ("Errand", "Job", "Call"):
                self._start(hw, kind, self.sim.rng.choice([0, 2]))
        self.faults.stop()
        self._feed, self._escalations = FleetConsumer(self.config("judge"), "escalations"), []
        if has_loss:
            self.sim.sleep(OVERDUE_S)
            self._expect(self._unexplained, ALERT_S)
            self._check_failover()
        self._bring_back()
        self._expect(self._unfinished, RETURN_S)
        if not (has_loss or self.faults.count or self.scenario.delays) and self._escalations:
            raise BrokenPromise(f"a healthy run raised an alert: {self._escalations[0].message}")
        self._check_rights()
        self.sim.done = True

    def _expect(self, problems, patience_s):
        began_s = self.sim.now
        while left := list(problems(began_s)):
            if self.sim.now > began_s + patience_s:
                self._describe(began_s)
                raise BrokenPromise(f"after {patience_s:.0f} s, {'; '.join(left[:5])}")
            self.sim.sleep(1)

    def _describe(self, since_s):
        with headwater.connect(self.config("judge")) as hw:
            for name, _ in self._waiting(since_s):
                agent_id = agent_of(name) if name == "tick" else name
                head, life = read_head_and_life(hw._recovery, agent_id)
                self.say(name, f"is {hw.status(agent_id)} in epoch {head.epoch}; {life.sleep}")
                self.say(name, f"has the route {hw._directory.route(agent_id)}")

    def _alerts(self):
        for each in filter(None, (decoded(Escalation, m) for m in self._feed.read(0.1))):
            self._escalations.append(each)
            self.say("alerts", f"{each.status} {each.failure_id[17:]}: {each.message}")
        return [each for each in firing(self._escalations) if each.name in OVERDUE_ALERTS]

    def _waiting(self, since_s):
        """The agents that have not done their work, each with the kinds that may hold it up."""
        yield from (
            (name, [kind]) for name, kind in self._owed.items() if name not in self.worked_s
        )
        for name, kinds in (("timer", ["Timer"]), ("tick", [SCHEDULE_KIND, "Errand"])):
            if self.worked_s.get(name, 0.0) < since_s:
                yield name, kinds

    def _causes(self, kind):
        has = self.scenario.has
        lacks_node = has("no-node") or kind in self._dropped
        causes = {
            "NoNodeForKind": lacks_node,
            "AgentsNotWoken": has("no-compactor"),
            "QueueStalled": has("hogs") and kind in ("Job", "Call") and not lacks_node,
        }
        return [name for name, holds in causes.items() if holds]

    def _unexplained(self, since_s):
        alerts = self._alerts()
        counts = Counter((each.name, each.component.removeprefix("kind:")) for each in alerts)
        for (name, kind), count in counts.items():
            if count > 1 or name not in self._causes(kind):
                yield f"{name} fires wrongly for {kind}, {count} times"
        for name, kinds in self._waiting(since_s):
            if not any(kind in kinds for _, kind in counts):
                yield f"{name} waits in silence"

    def _check_failover(self):
        """New strategies neither resolve an alert whose cause remains, nor raise it again."""
        if self.sim.rnd() < 0.3:
            before = {each.failure_id: each.message for each in self._alerts()}
            self._end("strategies", for_good=False)
            self.sim.sleep(25)
            for ended in before.keys() - {each.failure_id for each in self._alerts()}:
                raise BrokenPromise(f"a failover ended the alert: {before[ended]}")

    def _unfinished(self, since_s):
        yield from (f"{each.name} stays: {each.message}" for each in self._alerts())
        yield from (f"{name} does not work" for name, _ in self._waiting(since_s))
