"""A schedule whose runs are mostly deleted as soon as they exist. No node runs their kind."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import headwater
from headwater.errors import AgentNotFound
from headwater.lifecycle.schedules import run_id
from tests.simulation import kernel
from tests.simulation.family import PATIENCE_S, _persist
from tests.simulation.ledger import BrokenPromise

NAME, EVERY_S = "tick", 4


class Timetable:
    """What the planner has seen and done."""

    def __init__(self):
        self.is_running = False
        self._first_s = self._next_s = 0
        self._deleted = set()

    def start(self, world):
        """Not with clocks that jump by hours, which would make thousands of runs due."""
        if world.scenario.has("schedules") and not world.scenario.has("clocks"):
            self.is_running = True
            world.sim.process("planner", lambda: self._plan(world))

    def _plan(self, world):
        sim, end_s = kernel.sim, kernel.START_S + world.scenario.length_s
        hw = _persist(partial(headwater.Client, world.config("planner")))
        define = partial(hw.schedule, NAME, kind="run", cron=f"*/{EVERY_S} * * * * *", missed="all")
        _persist(define)
        (found,) = _persist(hw.schedules)
        self._first_s = self._next_s = int((found.last_run or found.next_run).timestamp())
        while self._next_s - self._first_s < world.scenario.length_s:
            if sim.now > end_s + PATIENCE_S:
                raise BrokenPromise(f"{run_id(NAME, self._next_s)} is missing: {hw.schedules()}")
            name = run_id(NAME, self._next_s)
            if not _persist(partial(_exists, hw, name)):
                sim.sleep(0.7)
                continue
            self._next_s += EVERY_S
            if sim.rnd() < 0.7:
                self._delete(hw, name)
                world.say("planner", f"{name} is deleted")
            if sim.rnd() < 0.3:
                _persist(partial(define, task=sim.rng.randrange(2)))
        _persist(partial(hw.pause_schedule, NAME))
        hw.close()
        self.is_running = False

    def _delete(self, hw, name):
        """Once: after an error, a second call could hide that the run has returned."""
        with suppress(AgentNotFound, headwater.Fenced, headwater.RetryableError):
            hw.delete(name)
            self._deleted.add(name)

    def wait(self):
        """Until the schedule needs no node any more."""
        while self.is_running:
            kernel.sim.sleep(1)

    def check(self, hw):
        """No deleted run has returned, and the paused schedule has started none that it lacks."""
        self.wait()
        if not self._first_s:
            return
        (found,) = hw.schedules()
        runs = set(hw.agents(kind="run"))
        if returned := runs & self._deleted:
            raise BrokenPromise(f"deleted runs were started again: {sorted(returned)}")
        last_s = int(found.last_run.timestamp())
        if not found.paused or last_s > self._next_s + PATIENCE_S:
            raise BrokenPromise(f"the schedule was not paused: {found}")
        due = {run_id(NAME, at_s) for at_s in range(last_s, self._first_s - 600, -EVERY_S)}
        if unknown := runs - due:
            raise BrokenPromise(f"runs that the schedule has not decided: {sorted(unknown)}")


def _exists(hw, name):
    return hw._recovery.recover_or_empty(name).head.exists
