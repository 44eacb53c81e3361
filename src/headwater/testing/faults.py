"""The faults of a Harness: where its process dies, and which calls of effects raise."""

from __future__ import annotations

import random
import re
from collections.abc import Iterable
from typing import NamedTuple

from headwater.concurrency.locks import SafeLock
from headwater.errors import ConfigError, describe
from headwater.producer.effects.call_errors import causes_of
from headwater.state.input_limits import as_list

CRASH, BEFORE, AFTER = "crash at", "error before call", "error after call"

_FAULT = re.compile(rf"({CRASH}|{BEFORE}|{AFTER}) (0|[1-9][0-9]*)")


class InjectedError(ConnectionError):
    """A Harness raises this in the name of a call."""


class FaultPoint(NamedTuple):
    """A place at which a fault can strike. Each ``kind`` is numbered from 0."""

    kind: str
    number: int
    where: str

    @property
    def name(self) -> str:
        """As ``Harness(faults=...)`` takes it."""
        return f"{self.kind} {self.number}"


class FaultPlan:
    """Counts the points that a run passes, and says at which of them to strike. Thread-safe."""

    def __init__(self, faults: Iterable[str]) -> None:
        self.names = [faults] if isinstance(faults, str) else as_list(faults, "faults")
        for each in self.names:
            if not _FAULT.fullmatch(str(each)):
                like = f"'{CRASH} 7', '{BEFORE} 0' or '{AFTER} 2'"
                raise ConfigError(f"a fault must be like {like}, not {describe(each)}")
        self.counts = dict.fromkeys((CRASH, BEFORE, AFTER), 0)
        self.struck: list[FaultPoint] = []
        self.later: list[FaultPoint] | None = None
        """If it is a list, it gets the points that were passed since the last fault."""
        self._lock = SafeLock()

    def strikes(self, kind: str, where: str) -> bool:
        """Pass a point; whether a fault is planned for it."""
        with self._lock:
            point = FaultPoint(kind, self.counts[kind], where)
            self.counts[kind] += 1
            if is_planned := bool(self.names) and point.name in self.names:
                self.struck.append(point)
            if self.later is not None and is_planned:
                self.later.clear()
            elif self.later is not None:
                self.later.append(point)
            return is_planned

    def at_call(self, agent_id: str, key: str, *, is_made: bool) -> None:
        """Pass the point before or after the call of an effect."""
        if self.strikes(AFTER if is_made else BEFORE, where := f"effect {key!r} of {agent_id!r}"):
            how = "was made, but its answer is lost" if is_made else "could not connect"
            raise InjectedError(f"the call of {where} {how}")

    def next_fault(self, rng: random.Random) -> str | None:
        """One that could follow those of this run. Calls get a larger share than writes, which are
        more, and the call that has just failed often fails again.
        """
        later, last = self.later or [], self.struck[-1] if self.struck else None
        calls = [each for each in later if each.kind != CRASH]
        again = [each for each in calls if last and each[::2] == last[::2]][:1]
        groups = [each for each in (again, calls, later) if each]
        return rng.choice(rng.choice(groups)).name if groups else None


def is_injected(error: BaseException) -> bool:
    """Whether a step has raised for a planned fault."""
    return any(isinstance(each, InjectedError) for each in causes_of(error))
