"""Programs and hosted agents share a limit, and the agents' kind has ``max_running``.

A call counts if its process's lease has held from its request to its end: no other can be evicted.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from itertools import accumulate

import headwater
from headwater.errors import RetryableError
from headwater.node.hosted import kind_of
from tests.simulation import family, kernel
from tests.simulation.family import PATIENCE_S, _persist
from tests.simulation.ledger import BrokenPromise
from tests.simulation.scenario import FAULTS
from tests.support.at_once import at_once

PERMITS, STARTS, PERIOD_S, RUNNING, AGENTS = 2, 5, 4, 2, 4


@dataclass
class LimitedCall:
    asked_s: float
    began_s: float = 0.0
    ended_s: float = 0.0
    started_at: int = 0
    paused_s: float = 0.0


def most_at_once(calls):
    edges = sorted(edge for c in calls for edge in ((c.began_s, 1), (c.ended_s, -1)))
    return max(accumulate(change for _, change in edges), default=0)


class LimitedAgent(headwater.HostedAgent):
    kind = "limited"
    max_running = RUNNING
    calls: LimitedCalls

    async def step(self, agent):
        with self.calls.counted(self.hw, self.calls.steps, agent) as step:
            step.began_s = step.asked_s
            await self.calls.call_async(self.hw, agent)
        async with agent.change() as state:
            state.step += 1
            state.then(headwater.Done() if state.step == 2 else headwater.Wait(until=2))


class LimitedCalls:
    """The calls and steps that count."""

    def __init__(self, scenario):
        self._scenario = scenario
        self._has_time = not scenario.has("clocks")  # one that is hours off would outlast the run
        self._rate = f"{STARTS}/{PERIOD_S}s" if self._has_time else None
        self._calls, self.steps = [], []
        self._has_agents = False

    def start(self, world):
        if not self._scenario.has("limits"):
            return
        for _ in range(2):
            world.start("caller", self._run_caller)
        if self._scenario.has("children") and self._has_time:
            LimitedAgent.calls, self._has_agents = self, True
            family.KINDS[LimitedAgent.kind] = kind_of(LimitedAgent)
            world.sim.process("starter", partial(self._run_agents, world))

    def _limit(self, hw):
        return headwater.Limit("model", concurrency=PERMITS, rate=self._rate).using(hw)

    @contextmanager
    def counted(self, hw, calls, agent=None):
        generation, call = hw.lease.clock.term.generation, LimitedCall(kernel.sim.now)
        try:
            yield call
        finally:
            call.ended_s = call.ended_s or kernel.sim.now
            if call.began_s and hw.lease.holds(generation) and not (agent and agent.ended):
                calls.append(call)

    @contextmanager
    def _calling(self, call, limit):
        """Yields how long the call takes. Some are refused."""
        call.began_s, call.started_at = kernel.sim.now, limit._open[0].ticket.started_at
        try:
            yield kernel.sim.rng.choice([0.01, 0.3, 1, 4])
        finally:
            call.ended_s = kernel.sim.now
        if self._has_time and kernel.sim.rnd() < 0.1:
            call.paused_s = 1.5
            raise headwater.RetryAfter(call.paused_s)

    def _call(self, hw):
        limit = self._limit(hw)
        with suppress(headwater.RetryAfter), self.counted(hw, self._calls) as call:  # noqa: SIM117
            with limit, self._calling(call, limit) as seconds:
                time.sleep(seconds)

    async def call_async(self, hw, agent=None):
        limit = self._limit(hw)
        with self.counted(hw, self._calls, agent) as call:
            async with limit:
                with self._calling(call, limit) as seconds:
                    await asyncio.sleep(seconds)

    async def _call_impatiently(self, hw):
        with suppress(TimeoutError, headwater.RetryAfter):
            async with asyncio.timeout(10 ** kernel.sim.rng.uniform(-3, 1)):
                await self.call_async(hw)

    def _run_caller(self, world, name):
        """It stays connected in the end, so no permit of it is evicted."""
        hw = _persist(partial(headwater.Client, world.config(name)))
        while kernel.sim.now < kernel.START_S + self._scenario.length_s:
            calls = [partial(self._call, hw)] * kernel.sim.rng.choice([0, 1, 5])
            try:
                at_once([*calls, lambda: asyncio.run(self._call_impatiently(hw))])
            except RetryableError as error:
                world.say(name, f"no permit: {error}")
        world.rest()

    def _run_agents(self, world):
        hw = _persist(partial(headwater.Client, world.config("starter")))
        names = [f"limited-{number}" for number in range(AGENTS)]
        for name in names:
            _persist(partial(hw.start, name, kind=LimitedAgent))
        deadline_s = kernel.START_S + self._scenario.length_s + 2 * PATIENCE_S
        for name in names:
            while _persist(partial(hw.recover, name)).state.step < 2:
                if kernel.sim.now > deadline_s:
                    raise BrokenPromise(f"{name} does not finish: {hw.status(name)}")
                kernel.sim.sleep(2)
        hw.close()
        self._has_agents = False

    def wait(self):
        """Until no node is needed any more."""
        while self._has_agents:
            kernel.sim.sleep(1)

    def check(self, hw):
        """Every permit can be had, and the calls have kept the limit."""
        if not self._scenario.has("limits"):
            return
        self.wait()
        try:
            asyncio.run(asyncio.wait_for(self._take_all(hw), PATIENCE_S))
        except TimeoutError:
            raise BrokenPromise("a permit has not returned") from None
        for what, calls, most in (("calls", self._calls, PERMITS), ("steps", self.steps, RUNNING)):
            if (found := most_at_once(calls)) > most:
                raise BrokenPromise(f"{found} {what} at once, not {most}")
        starts = sorted(each.started_at for each in self._calls)
        for early, late in zip(starts, starts[STARTS:], strict=False):
            if self._has_time and late - early < 1000 * PERIOD_S:
                raise BrokenPromise(f"{STARTS + 1} calls began within {late - early} ms")
        if not any(map(self._scenario.has, FAULTS)):
            self._check_order()

    async def _take_all(self, hw):
        async with self._limit(hw), self._limit(hw):
            pass

    def _check_order(self):
        """Without faults, a record takes far less than a quarter of a second."""
        for one in self._calls:
            for other in self._calls:
                if one.asked_s + 0.25 < other.asked_s and other.began_s + 0.25 < one.began_s:
                    raise BrokenPromise(f"{other} has overtaken {one}")
                if one.ended_s + 0.25 < other.began_s < one.ended_s + one.paused_s:
                    raise BrokenPromise(f"{other} began in the pause after {one}")
