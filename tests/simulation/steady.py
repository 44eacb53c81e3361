"""A run of steady work, whose only fault is one slow phase of the brokers.

Slow brokers must make the work slower, and nothing else: they cause no error, no expired lease, and
no flood of requests or connections. Afterwards the work is as fast as before.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from functools import partial
from math import inf
from statistics import median
from typing import ClassVar

import headwater
from headwater.errors import HeadwaterError
from headwater.node.hosted import kind_of
from tests.simulation import family, services
from tests.simulation.broker import cluster as brokers
from tests.simulation.broker.connection import METADATA, OFFSETS, VERSIONS
from tests.simulation.ledger import BrokenPromise
from tests.simulation.world import World
from tests.support.at_once import at_once

USERS, STEPS = 5, 3
WARM_UP_S, USUAL_S, ONSET_S, SLOW_S, RELIEF_S = 4.0, 5.0, 5.0, 30.0, 3.0
"""The phases. Estimates of round trips adapt during the onset and the relief."""
PAUSE_S = 1.0
"""A user's mean pause between two lives."""
LIFE_REQUESTS = 80
"""A mean life may take as long as so many slow requests in a row."""
MOST_GROWTH = 2.0
"""Of requests for metadata and offsets. Their usual rate varies by half between short phases."""
MOST_METADATA_A_SECOND, MOST_CONNECTIONS = 8, 30


class Errand(headwater.HostedAgent):
    generations: ClassVar[set[int]] = set()
    """Of the node's lease."""

    async def step(self, agent):
        self.generations.add(self.hw.lease.clock.term.generation)
        async with agent.change() as state:
            state.step += 1
        return headwater.Done(agent.state.step) if agent.state.step >= STEPS else None


@dataclass
class Phase:
    """What has happened in a span of time. ``lives_s``: the durations of the lives that ended."""

    seconds: float
    lives_s: list[float] = field(default_factory=list)
    requests: Counter[str] = field(default_factory=Counter)
    repeats: list[str] = field(default_factory=list)

    def rate(self, *kinds):
        return sum(self.requests[kind] for kind in kinds) / self.seconds

    def __str__(self):
        return (
            f"{len(self.lives_s)} lives of {median(self.lives_s or [0]):.2f} s, at most "
            f"{max(self.lives_s, default=0):.2f} s; a second: {self.rate(METADATA):.1f} requests "
            f"for metadata, {self.rate(OFFSETS):.1f} for offsets, {self.rate(*self.requests):.0f} "
            f"in all; {self.requests[VERSIONS]} new connections, {len(self.repeats)} repeats"
        )


class SteadyWorld(World):
    """A node, a compactor, and a client whose users each start one agent after another."""

    def __init__(self, scenario):
        super().__init__(scenario)
        self._lives_s = []

    def config(self, name):
        """A lease of the fast profile is shorter than a few slow requests."""
        return super().config(name).with_(profile="default")

    def _populate(self):
        self.start("compactor", services.run_compactor)
        self.start("node", partial(family.run_home, kinds={"Errand": kind_of(Errand)}))
        self.start("client", SteadyWorld._run_client)
        self.sim.process("judge", self._judge)

    def _run_client(self, name):
        with headwater.connect(self.config(name)) as hw:
            at_once([partial(self._run_user, hw)] * USERS)

    def _run_user(self, hw):
        while True:
            began_s, agent_id = self.sim.now, f"errand-{self.count()}"
            try:
                hw.start(agent_id, kind=Errand)
                steps = hw.result(agent_id)
            except HeadwaterError as error:
                raise BrokenPromise(f"{agent_id}: slow brokers caused {error!r}") from error
            if steps != STEPS:
                raise BrokenPromise(f"{agent_id} took {steps} steps")
            self._lives_s.append(self.sim.now - began_s)
            self.sim.sleep(PAUSE_S * self.sim.rng.uniform(0.5, 1.5))

    def _observe(self, name, seconds):
        cluster, phase = brokers.cluster, Phase(seconds)
        self._lives_s = phase.lives_s
        cluster.requests, cluster.repeats = phase.requests, phase.repeats
        self.sim.sleep(seconds)
        self.say("judge", f"{name}: {phase}")
        return phase

    def _judge(self):
        everyone, rng = brokers.cluster.brokers, self.sim.rng
        nodes = rng.choice([list(everyone), list(everyone), [1]])
        service_s = rng.choice([0.06, 0.1, 0.2, 0.3])
        self._observe("warm-up", WARM_UP_S)
        usual = self._observe("before", USUAL_S)
        self.say("brokers", f"FAULT: {nodes} take {1000 * service_s:.0f} ms for a request")
        self.faults.count += 1
        for node in nodes:
            everyone[node].service_s = service_s
        self._observe("onset", ONSET_S)
        slow = self._observe("slow", SLOW_S)
        self.faults.stop()
        self._observe("relief", RELIEF_S)
        after = self._observe("after", USUAL_S)
        if len(Errand.generations) > 1:
            raise BrokenPromise("the node's lease has expired, though brokers were only slow")
        _check_slow(usual, slow, service_s)
        if median(after.lives_s or [inf]) > 2 * median(usual.lives_s) + 0.05:
            raise BrokenPromise(f"the work stays slow after the slow phase: {after}")
        if after.rate(METADATA, OFFSETS) > MOST_GROWTH * usual.rate(METADATA, OFFSETS):
            raise BrokenPromise(f"the requests stay many after the slow phase: {after}")
        self.sim.done = True


def _check_slow(usual, slow, service_s):
    if len(slow.lives_s) < USERS * SLOW_S / (PAUSE_S + LIFE_REQUESTS * service_s):
        raise BrokenPromise(f"slow brokers all but stop the work: {slow}")
    if slow.repeats:
        raise BrokenPromise(f"a request was repeated while it was under way: {slow.repeats[0]}")
    has_grown = slow.rate(METADATA, OFFSETS) > MOST_GROWTH * usual.rate(METADATA, OFFSETS)
    if has_grown or slow.rate(METADATA) > MOST_METADATA_A_SECOND:
        raise BrokenPromise(f"slow brokers get more requests: {slow}")
    if slow.requests[VERSIONS] > MOST_CONNECTIONS:
        raise BrokenPromise(f"slow brokers get more connections: {slow}")
