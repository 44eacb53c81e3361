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
from tests.simulation import services
from tests.simulation.broker.client import Client
from tests.simulation.world import World

WRITES = 5
ROUNDS = 2.5
"""How often each other writer may overtake a write."""
DISTANCE_S, DISTANT_ROUNDS = 0.3, 16
"""Others also write while a distant sender connects, and while it loads the inbox."""


def call(hw):
    with suppress(headwater.ResultTimeout):  # the message is stored
        hw.call("desk", 1, timeout=0)


def send_as_new(hw):
    hw._inboxes._writers.clear()
    hw.send("desk", 1)


def send_once(hw):
    with headwater.connect(hw.config) as short_lived:
        short_lived.send("desk", 1)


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
    "once": send_once,
    "call": call,
    "shared": lambda hw: hw.shared("board").update(count),
    "update": lambda hw: update(hw, "board", lambda state: count(state.data)),
    "limit": enter,
}


class RivalFleet(World):
    case, writers, stored, rounds = "", 0, 0, ROUNDS

    def config(self, name):
        return super().config(name).with_(max_inbox_messages=10_000)

    def _populate(self):
        self.waits, self.overtaken, self.errors, self.finished = [], [], [], []
        self.start("compactor", services.run_compactor)
        self.sim.process("first", self._begin)

    def _begin(self):
        with headwater.connect(self.config("first")) as hw:
            hw.start("desk", kind="Desk")
            at = self.sim.now + 200 * self.scenario.latency_s + 1
            for number in range(self.writers):
                self.sim.process(name := f"w{number}", partial(self._write, name, at))
            while len(self.finished) < self.writers:
                self.sim.sleep(0.1)
            self.seconds = self.sim.now - at
            self.stored = len(hw.inbox("desk")) + hw.shared("board").read().get("count", 0)
        self.sim.done = True

    def _write(self, name, at):
        with headwater.connect(self.config(name)) as hw:
            self.sim.sleep(max(0, at - self.sim.now))
            for write in self._writes(name):
                began, before = self.sim.now, len(self.waits)
                try:
                    write(hw)
                except headwater.HeadwaterError as error:
                    self.errors.append(error)
                self.overtaken.append(len(self.waits) - before)
                self.waits.append(self.sim.now - began)
        self.finished.append(name)

    def _writes(self, name):
        return [CASES[self.case]] * WRITES


class DistantFleet(RivalFleet):
    """One sender is far from the brokers. Short-lived connections send until it has finished."""

    rounds = DISTANT_ROUNDS

    def _populate(self):
        send = Client.send

        def delayed(client, node, *request):
            if client.proc.name == "w0":
                connection = client._connections[node]
                connection.sent_at = max(connection.sent_at, self.sim.now + DISTANCE_S)
            return send(client, node, *request)

        Client.send = delayed
        super()._populate()

    def _writes(self, name):
        if name == "w0":
            yield from [CASES["send"]] * WRITES
        else:
            while "w0" not in self.finished:
                yield send_once


def run(case, writers, latency_s, seed=1):
    kind = DistantFleet if case == "distant" else RivalFleet
    fleet = kind(replace(draw(int(seed), only=[]), latency_s=float(latency_s), partitions=1))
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
    is_fair = max(fleet.overtaken) <= fleet.rounds * fleet.writers
    return is_complete and is_fair and not fleet.errors


if __name__ == "__main__":
    os._exit(int(not run(*sys.argv[1:])))
