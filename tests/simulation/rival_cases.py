"""Many processes write to one state at once. None may be refused, or overtaken without end.

``python -m tests.simulation.rival_cases CASE WRITERS LATENCY_S [SEED]``. A request takes twice the
latency.
"""

# ruff: noqa: E402 - the project is imported after its surroundings were replaced
import os
import sys

from tests.simulation import runner
from tests.simulation.scenario import draw

runner.make_repeatable()
runner.prepare()

import asyncio
from contextlib import suppress
from dataclasses import replace
from functools import partial

import headwater
from headwater.ext._unclaimed import update
from tests.simulation.world import World

WRITES = 5
ROUNDS = {"new": float("inf"), "update": 4}
"""A writer that has just loaded the state does not know the queue, and may overtake it. So "new"
checks only that no write is refused or lost.
"""


def call(hw):
    with suppress(headwater.ResultTimeout):  # the message is stored
        hw.call("desk", 1, timeout=0)


def send_as_new(hw):
    hw._inboxes._writers.clear()
    hw.send("desk", 1)


def enter(hw):
    with headwater.Limit("model", concurrency=1000).using(hw):
        pass


def count(data):
    data["count"] = data.get("count", 0) + 1


CASES = {
    "send": lambda hw: hw.send("desk", 1),
    "async": lambda hw: asyncio.run(headwater.AsyncClient(hw).send("desk", 1)),
    "start": lambda hw: hw.send("desk", 1, start="Desk"),
    "new": send_as_new,
    "call": call,
    "shared": lambda hw: hw.shared("board").update(count),
    "update": lambda hw: update(hw, "board", lambda state: count(state.data)),
    "limit": enter,
}


class RivalFleet(World):
    case, writers, stored = "", 0, 0

    def config(self, name):
        return super().config(name).with_(max_inbox_messages=10_000)

    def _populate(self):
        self.waits, self.overtaken, self.errors = [], [], []
        self.sim.process("first", self._begin)

    def _begin(self):
        with headwater.connect(self.config("first")) as hw:
            hw.start("desk", kind="Desk")
            at = self.sim.now + 200 * self.scenario.latency_s + 1
            for number in range(self.writers):
                self.sim.process(name := f"w{number}", partial(self._write, name, at))
            while len(self.waits) < self.writers * WRITES:
                self.sim.sleep(0.1)
            self.seconds = self.sim.now - at
            self.stored = len(hw.inbox("desk")) + hw.shared("board").read().get("count", 0)
        self.sim.done = True

    def _write(self, name, at):
        with headwater.connect(self.config(name)) as hw:
            self.sim.sleep(max(0, at - self.sim.now))
            for _ in range(WRITES):
                began, before = self.sim.now, len(self.waits)
                try:
                    CASES[self.case](hw)
                except headwater.HeadwaterError as error:
                    self.errors.append(error)
                self.overtaken.append(len(self.waits) - before)
                self.waits.append(self.sim.now - began)


def run(case, writers, latency_s, seed=1):
    fleet = RivalFleet(replace(draw(int(seed), only=[]), latency_s=float(latency_s), partitions=1))
    fleet.case, fleet.writers = case, int(writers)
    if (result := fleet.run()).problem:
        print(result.problem, result.details, flush=True)
        return False
    print(
        f"{sys.argv[1:]}: {fleet.stored} stored in {fleet.seconds:.1f} s, longest wait "
        f"{max(fleet.waits):.1f} s, overtaken by {max(fleet.overtaken)} at most, "
        f"{len(fleet.errors)} errors {fleet.errors[:1]}",
        flush=True,
    )
    is_complete = case == "limit" or fleet.stored == len(fleet.waits)
    is_fair = max(fleet.overtaken) <= ROUNDS.get(case, 2.5) * fleet.writers
    return is_complete and is_fair and not fleet.errors


if __name__ == "__main__":
    os._exit(int(not run(*sys.argv[1:])))
