"""Faults that strike while the clients work."""

from __future__ import annotations

import random
from collections.abc import Callable
from math import log
from typing import TYPE_CHECKING

from tests.simulation import fleet, kernel, keys, tiers
from tests.simulation.broker import cluster as brokers
from tests.simulation.clocks import REFUSED_S, WrongClocks
from tests.simulation.scenario import Scenario

if TYPE_CHECKING:
    from tests.simulation.world import World

LONGEST_S = 60.0
SPLIT_S = (5.0, 40.0)
"""From too short to be noticed to long enough for agents to move."""
WITHIN_ACTS = (
    "start.", "spawn.before", "spawn.after", "report.", "life.", "delete.", "undelete.", "inbox.",
    "transaction.after_commit",
    "session.before_claim", "session.after_claim", "session.before_inbox_deleted",
)  # fmt: skip
"""How the crash points begin at which a run of lives has most of its faults."""
WITHIN_BACKLOG = (*WITHIN_ACTS, "delivery.", "reopen.", "expiry.", "cancel.", "source.")


class Faults:
    """Strikes processes and partitions, as the scenario says, until it is stopped."""

    def __init__(self, world: World, scenario: Scenario) -> None:
        self.world, self.scenario, self.sim = world, scenario, world.sim
        self.count = 0
        self.release = 0
        """That of the agents' code on nodes that start now."""
        self.tiers = tiers.TierOutages(self.sim)
        self.clocks = WrongClocks(world)
        self.at_points: dict[str, Callable[[], object]] = {}
        """What to call once, at a crash point."""
        self.overtaken: kernel.Process | None = None
        """A process that is suspended within an act, until the rival has had its turn."""
        self.deaths: list[tuple[kernel.Process, float]] = []
        """The processes that faults have ended, and when."""
        self.splits: list[tuple[float, float]] = []
        """When each split of the nodes began, and when it was to end."""
        self._stopped = False
        self._doomed: dict[kernel.Process, int] = {}
        """Crash points that a process survives before it dies at one."""
        favourite = random.Random(scenario.seed).choice(WITHIN_ACTS)
        self._favourite = scenario.focus if scenario.focus in WITHIN_ACTS else favourite
        acts = {
            "pauses": self._pause, "kills": self.kill, "crashes": self._crash, "cuts": self._cut,
            "failovers": self._fail_over, "clocks": self._jump, "freezes": self._freeze,
            "outages": self._take_down, "isolations": self._isolate, "splits": self._split,
            "tiers": self._lose_tiers, "rules": self._deploy, "routes": self._delete_routes,
            "keys": self._withhold_keys, "congestion": self._congest,
        }  # fmt: skip
        self._acts = [act for name, act in acts.items() if scenario.has(name)]

    def start(self) -> None:
        """Begin in some seconds."""
        self.clocks.start()
        if self._acts:
            self.sim.after(1 + 3 * self.sim.rnd(), self._strike)

    def stop(self) -> None:
        """End all faults, except that some nodes may stay cut off from the others for good."""
        sim = self.sim
        self._stopped = True
        self._doomed.clear()
        self.tiers.end()
        self.clocks.stop()
        if self.world.keys:
            self.world.keys.end()
            keys.check_ciphertext()
        sim.stall_p, sim.quantum = 0.0, 0
        for proc in sim.processes:
            proc.cut_until = 0.0
            if proc.paused_until > sim.now:
                proc.paused_until = sim.now
                sim.after(0.0, sim.resume, proc)
        brokers.cluster.restore()
        sim.split_until = 0.0
        if self.scenario.has("splits") and sim.rnd() < 0.5:
            self._split_nodes(kernel.FOREVER_S)

    def check(self) -> None:
        """At the end: neither new rules nor unreachable tiers make a state count as corrupt."""
        self.clocks.check()
        if self.scenario.has("rules") and self.scenario.has("nodes"):
            fleet.check_rules(self.world)
        if self.scenario.has("tiers") and self.scenario.has("backup"):
            self.tiers.check_repair(self.world)

    def crash_point(self, name: str) -> None:
        """A process comes to a named place of the code."""
        proc = self.sim.running().proc
        self.at_points.pop(name, lambda: None)()
        split = self.sim.split_until > self.sim.now and not self._stopped
        if split and proc.name.startswith("node-") and "claim" in name and self.sim.rnd() < 0.2:
            self.world.say("network", f"its split ends while {proc.name} claims agents")
            self.sim.split_until = 0.0
        if self.scenario.has("backlog"):
            # A backlog passes most points many times, and the run has to get beyond them.
            share = 1 if "cancel" in name else 0.1
            if name.startswith(WITHIN_BACKLOG) and not self._stopped and self.sim.rnd() < share:
                self._interrupt_act(proc, name)
        else:
            self._strike_at(proc, name)
        if proc not in self._doomed:
            return
        self._doomed[proc] -= 1
        if self._doomed[proc] < 0:
            self.world.say(proc.name, f"FAULT: dies at the crash point {name}")
            self._replace(proc)
            self.sim.die()

    def _strike_at(self, proc: kernel.Process, name: str) -> None:
        # A node passes these only a few times in a run.
        rare = proc.name.startswith("node-") and name.startswith(("spawn.", "start.", "inbox."))
        if rare and self.scenario.has("crashes") and not self._stopped and self.sim.rnd() < 0.15:
            self._doomed[proc] = 0
        if self.scenario.has("lives") and name.startswith(WITHIN_ACTS) and not self._stopped:
            self._interrupt_act(proc, name)
        if name.startswith(("delivery.", "reopen.", "expiry.")) and not self._stopped:
            self._interrupt_act(proc, name)

    def _interrupt_act(self, proc: kernel.Process, name: str) -> None:
        """Between two writes of one act: die, or be suspended until the id has another life."""
        if proc.name not in self.world.jobs:
            return
        share = 0.01 if name.startswith(("session.", "inbox.")) else 0.04
        share = 0.3 if name.startswith(self._favourite) else share
        # No later call of a run completes its last acts by chance.
        is_last = self.sim.now > kernel.START_S + self.scenario.length_s - 1.5
        if self.scenario.has("crashes") and self.sim.rnd() < share * (4 if is_last else 0.7):
            self.count += 1
            self._doomed[proc] = 0
        elif self.scenario.has("pauses") and self.sim.rnd() < share:
            self.count += 1
            is_overtaken = self.overtaken is None and self.sim.rnd() < 0.6
            self.overtaken = proc if is_overtaken else self.overtaken
            seconds = 15 if is_overtaken else self.sim.rng.uniform(0.1, 5)
            self.world.say(proc.name, f"FAULT: suspended at {name} for {seconds:.3f} s")
            self.sim.pause(proc, seconds)
            self.sim.sleep(0)

    def resume_overtaken(self) -> None:
        """The rival has had its turn."""
        proc, self.overtaken = self.overtaken, None
        if proc is not None and proc.paused_until > self.sim.now:
            self.world.say(proc.name, "continues")
            proc.paused_until = self.sim.now
            self.sim.after(0.0, self.sim.resume, proc)

    def _strike(self) -> None:
        if self._stopped:
            return
        victims = [
            proc for proc in self.sim.processes if proc.alive and proc.name in self.world.jobs
        ]
        if victims:
            self.count += 1
            self.sim.rng.choice(self._acts)(self.sim.rng.choice(victims))
        gap_s = -self.scenario.fault_gap_s * log(1 - self.sim.rnd())
        self.sim.after(gap_s, self._strike)

    def _length(self) -> float:
        """From 10 ms to a minute, mostly short."""
        return float(min(LONGEST_S, 10 ** (self.sim.rnd() * 4 - 2)))

    def _pause(self, proc: kernel.Process) -> None:
        seconds = self._length()
        self.world.say(proc.name, f"FAULT: suspended for {seconds:.3f} s")
        self.world.disturb(proc, seconds)
        self.sim.pause(proc, seconds)

    def _cut(self, proc: kernel.Process) -> None:
        seconds = self._length()
        self.world.say(proc.name, f"FAULT: reaches no broker for {seconds:.3f} s")
        self.world.disturb(proc, seconds)
        proc.cut_until = self.sim.now + seconds

    def _withhold_keys(self, proc: kernel.Process) -> None:
        seconds = 0.3 + self._length()
        self.world.say(proc.name, f"FAULT: gets no keys for {seconds:.3f} s, during a rotation")
        self.world.disturb(proc, seconds)
        self.world.keys.withhold(proc.name, seconds)

    def _jump(self, proc: kernel.Process) -> None:
        """Its wall clock is set, by milliseconds or by hours. Retention goes by wall clocks."""
        most = 2 if self.scenario.has("retention") or self.scenario.has("backlog") else 6
        proc.wall_error_s = self.sim.rng.choice([-1, 1]) * 10 ** (self.sim.rnd() * most - 2)
        self.world.say(proc.name, f"FAULT: its wall clock is {proc.wall_error_s:+.3f} s off")
        if abs(proc.wall_error_s) > REFUSED_S - 1:
            self.world.disturb(proc, self.scenario.length_s)

    def kill(self, proc: kernel.Process) -> None:
        self.world.say(proc.name, "FAULT: killed")
        self._replace(proc)
        self.sim.kill(proc)

    def _crash(self, proc: kernel.Process) -> None:
        """It dies at one of the next crash points or statements."""
        if self.sim.rnd() < 0.5:
            self._doomed[proc] = int(self.sim.rnd() ** 2 * 10)
            return
        thread = self.sim.rng.choice([t for t in self.sim.threads if t.proc is proc])
        if thread.alarm is None:
            death = kernel.ProcessDeath(lambda: self._died(proc))
            self.sim.interrupt(thread, death, 1 + int(self.sim.rnd() ** 2 * 2000))

    def _died(self, proc: kernel.Process) -> None:
        self.world.say(proc.name, "FAULT: dies between two statements")
        self._replace(proc)

    def _replace(self, proc: kernel.Process) -> None:
        """Something like a supervisor starts it again, under its old name or another one."""
        self.deaths.append((proc, self.sim.now))
        self.sim.after(self.sim.rnd() * 2, self.world.restart, proc.name)

    def _lose_tiers(self, _: kernel.Process) -> None:
        seconds = self._length()
        error = self.tiers.begin(seconds)
        self.world.say("tiers", f"FAULT: calls raise {error.__name__} for {seconds:.3f} s")

    def _deploy(self, _: kernel.Process) -> None:
        """A node is replaced by one whose transitions forbid all that the last release's allow."""
        nodes = [p for p in self.sim.processes if p.alive and p.name.startswith("node-")]
        if nodes:
            self.release += 1
            self.world.say("operator", f"FAULT: release {self.release} has other transitions")
            self.kill(self.sim.rng.choice(nodes))

    def _delete_routes(self, _: kernel.Process) -> None:
        """Whoever next writes a route creates the topic again."""
        if self.sim.rnd() < 0.5 and brokers.cluster.delete(self.world.topic("routes")):
            self.world.say("operator", "FAULT: the topic routes is deleted")

    def _split(self, _: kernel.Process) -> None:
        if self.sim.split_until <= self.sim.now:
            self._split_nodes(self.sim.now + self.sim.rng.uniform(*SPLIT_S))

    def _split_nodes(self, until: float) -> None:
        """Put some nodes on the other side. Those that replace them are on the first one."""
        nodes = [p for p in self.sim.processes if p.alive and p.name.startswith("node-")]
        if len(nodes) > 1:
            for proc in nodes:
                proc.side = 0
            apart = self.sim.rng.sample(nodes, self.sim.rng.randrange(1, len(nodes)))
            for proc in apart:
                proc.side = 1
            self.sim.split_until = until
            self.splits.append((self.sim.now, until))
            seconds = until - self.sim.now
            how_long = f"for {seconds:.0f} s" if until < kernel.FOREVER_S else "for good"
            names = ", ".join(proc.name for proc in apart)
            self.world.say("network", f"FAULT: other nodes cannot reach {names} {how_long}")

    def _freeze(self, _: kernel.Process) -> None:
        cluster = brokers.cluster
        self._strike_broker("suspended", cluster.pause, cluster.resume)

    def _take_down(self, _: kernel.Process) -> None:
        cluster = brokers.cluster
        self._strike_broker("down", cluster.kill, cluster.start_node)

    def _isolate(self, _: kernel.Process) -> None:
        cluster = brokers.cluster
        self._strike_broker("cut off from the others", cluster.isolate, cluster.reconnect)

    def _strike_broker(
        self, what: str, strike: Callable[[int], None], end: Callable[[int], None]
    ) -> None:
        """One of the brokers that work. Where it is the second one, there may be no majority."""
        working = [n for n, broker in brokers.cluster.brokers.items() if broker.responsive]
        if working:
            node, seconds = self.sim.rng.choice(working), min(self._length(), 10.0)
            self.world.say("brokers", f"FAULT: broker {node} is {what} for {seconds:.3f} s")
            for proc in self.sim.processes:
                self.world.disturb(proc, seconds)
            strike(node)
            self.sim.after(seconds, self._end, node, end)

    def _end(self, node: int, end: Callable[[int], None]) -> None:
        if not self._stopped:
            # A delayed request of a dead predecessor can fence a process that started meanwhile.
            for proc in self.sim.processes:
                self.world.disturb(proc, 0.0)
            end(node)

    def _congest(self, _: kernel.Process) -> None:
        """One broker, or all, take from 20 to 500 ms for each request."""
        everyone, rng = brokers.cluster.brokers, self.sim.rng
        nodes = rng.choice([list(everyone), [rng.choice(list(everyone))]])
        if nodes := [node for node in nodes if not everyone[node].service_s]:
            seconds, service_s = rng.uniform(1, 15), 0.02 * 25 ** rng.random()
            what = f"{nodes} take {1000 * service_s:.0f} ms for a request, for {seconds:.3f} s"
            self.world.say("brokers", f"FAULT: {what}")
            for proc in self.sim.processes:
                self.world.disturb(proc, seconds)
            for node in nodes:
                everyone[node].service_s = service_s
                self.sim.after(seconds, self._end, node, self._relieve)

    @staticmethod
    def _relieve(node: int) -> None:
        brokers.cluster.brokers[node].service_s = 0.0

    def _fail_over(self, _: kernel.Process) -> None:
        seconds = min(self._length(), 10.0)
        topics = brokers.cluster.topics
        focus = self.world.topic(self.scenario.focus)
        name = focus if self.scenario.focus else self.sim.rng.choice(sorted(topics) or [focus])
        hit = [partition for partition in topics.get(name, ()) if self.sim.rnd() < 0.5]
        for partition in hit:
            partition.lose_leader(seconds)
        if hit:
            numbers = ", ".join(str(partition.number) for partition in hit)
            self.world.say("brokers", f"FAULT: {name}[{numbers}] has no leader for {seconds:.3f} s")
            for proc in self.sim.processes:
                self.world.disturb(proc, seconds)
