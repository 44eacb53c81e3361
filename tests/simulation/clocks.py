"""Wall clocks that are far off from a process's start, jump there, and are corrected again."""

from __future__ import annotations

import random
from typing import TYPE_CHECKING

from headwater.errors import UndecodableRecord, UnsupportedFormat
from headwater.kafka.health.clock_skew import REFUSED_MS
from headwater.log.fold import VERSIONED
from headwater.log.records import parse
from tests.simulation import kernel
from tests.simulation.broker import cluster as brokers
from tests.simulation.ledger import BrokenPromise

if TYPE_CHECKING:
    from tests.simulation.world import World

REFUSED_S = REFUSED_MS / 1000
_ERRORS_S = (20 * 60, 2 * 86400, 365 * 86400)
_LONGEST_S = 15.0


class WrongClocks:
    """The fault "skews". It has its own random numbers, so that it moves no other fault."""

    def __init__(self, world: World) -> None:
        self._world, self._sim = world, world.sim
        self._rng = random.Random(f"skews {world.scenario.seed}")
        self._is_active = world.scenario.has("skews")
        self._checked: dict[object, int] = {}
        self._misdated: set[bytes] = set()

    def start(self) -> None:
        if self._is_active:
            self._sim.after(self._rng.uniform(1, 5), self._strike)

    def launched(self, proc: kernel.Process) -> None:
        if self._is_active and self._rng.random() < 0.2:
            self._put_off(proc)

    def stop(self) -> None:
        """Correct all clocks that keep a process from working, also those of the fault "clocks"."""
        self._is_active = False
        for proc in self._sim.processes:
            self._correct(proc)

    def check(self) -> None:
        """No change has a time by which its agent could expire at once, or never."""
        if self._world.scenario.has("skews"):
            self._read_events()
        if self._misdated:
            raise BrokenPromise(f"changes of {self._misdated} have the time of a wrong clock")

    def _read_events(self) -> None:
        for partition in brokers.cluster.topics.get(self._world.topic("events"), ()):
            start, self._checked[partition] = self._checked.get(partition, 0), partition.end
            for record in partition.records:
                if record.offset >= start and record.key and _is_misdated(record.key, record.value):
                    self._misdated.add(record.key)

    def _strike(self) -> None:
        self._read_events()  # before retention deletes the records
        if self._is_active:
            jobs = self._world.jobs
            if victims := [p for p in self._sim.processes if p.alive and p.name in jobs]:
                self._put_off(self._rng.choice(victims))
            self._sim.after(self._rng.uniform(0.5, 5), self._strike)

    def _put_off(self, proc: kernel.Process) -> None:
        proc.wall_error_s = self._rng.choice([-1, 1]) * self._rng.choice(_ERRORS_S)
        seconds = _LONGEST_S * self._rng.random() ** 2
        what = f"its wall clock is {proc.wall_error_s:+} s off, for {seconds:.3f} s"
        self._world.say(proc.name, f"FAULT: {what}")
        self._world.faults.count += 1
        self._world.disturb(proc, seconds)
        self._sim.after(seconds, self._correct, proc)

    def _correct(self, proc: kernel.Process) -> None:
        if abs(proc.wall_error_s) > REFUSED_S - 1:
            proc.wall_error_s = 0.0
            self._world.disturb(proc, 0.0)


def _is_misdated(key: bytes, value: bytes | None) -> bool:
    try:
        change = parse(key, value)
    except UndecodableRecord, UnsupportedFormat:  # encrypted
        return False
    # Events are read every few seconds, so they were written about now.
    return change.kind in VERSIONED and abs(change.created_at / 1000 - kernel.wall()) > REFUSED_S
