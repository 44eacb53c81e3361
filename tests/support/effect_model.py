"""The effects of one agent beside a plain model, for the simulator and the state machine."""

from __future__ import annotations

import time
from contextlib import suppress
from functools import partial

import headwater
from headwater.errors import ChangeRejected, EffectUnknown, UnsupportedValue
from tests.support.at_once import at_once
from tests.support.registers import CLAIM

Place = tuple[int, int]
"""How often the step was reset, and the step."""


def lapse(hw: headwater.Client) -> None:
    """The lease has expired, and was renewed before any other process claimed an agent."""
    clock = hw.lease.clock
    with clock._lock:
        clock.term = clock.term._replace(generation=clock.term.generation + 1)


class EffectModel:
    """Each method does one thing with a new agent, and asserts which calls that makes."""

    def __init__(self, hw: headwater.Client, agent_id: str) -> None:
        self._calls = 0
        self._keyed: dict[str, tuple[str, int]] = {}
        self._keyless: dict[Place, tuple[int, int]] = {}
        self._place: Place = (0, 0)
        self._versions: dict[Place, tuple[int, bool]] = {}
        self._restored = False
        self._counts_resets = False
        """Whether the agent has come to an effect; see docs/classes.md."""
        self._open(hw, agent_id)

    def _open(self, hw: headwater.Client, agent_id: str) -> None:
        agent = hw.open(agent_id, timeout=CLAIM)
        assert isinstance(agent, headwater.Session)
        self.hw, self.agent = hw, agent

    def reopen(self, hw: headwater.Client) -> None:
        """Continue in another session, as after a restart."""
        self.agent.release()
        self._open(hw, self.agent.agent_id)

    def _tool(self, argument: object) -> object:
        self._calls += 1
        time.sleep(0.003)  # lets other callers run
        return object() if argument is None else (argument, self._calls)

    def _run(self, name: str, key: str | None, argument: object) -> object:
        self._counts_resets = True
        with self.agent.effect(name, key=key, idempotent=name == "search") as effect:
            return effect.run(self._tool, argument)

    def keyed(self, name: str, key: str) -> None:
        """Three threads ask for the same effect."""
        calls = self._calls + (key not in self._keyed)
        recorded, found = self._keyed.setdefault(key, (name, calls)), None
        with suppress(ChangeRejected):
            found = at_once([partial(self._run, name, key, name)] * 3)
        assert found == ([recorded] * 3 if recorded[0] == name else None), (name, key, found)
        assert self._calls == calls, f"{key} was made again"

    def unstorable(self) -> None:
        """A call whose result no state can hold is recorded as made."""
        key = f"unstorable-{self._calls}"
        with suppress(UnsupportedValue):
            self._run("charge", key, None)
        found = self.agent.effect.find(key)
        assert found is not None and found.finished, f"{key} is not recorded as made"

    def keyless(self, argument: int) -> None:
        """The step's effect: it is made once, and never returns another call's result."""
        is_new, calls = self._place not in self._keyless, self._calls
        try:
            found = self._run("send", None, argument)
        except ChangeRejected, EffectUnknown:
            if self._calls != calls or (is_new and not self._restored):
                raise
            return
        recorded = self._keyless.setdefault(self._place, (argument, calls + 1))
        assert found == recorded and recorded[0] == argument, (argument, found, recorded)

    def step(self, *, reset: bool) -> None:
        """Raise the step, or begin again at 0."""
        resets, step = self._place
        self._place = (resets + self._counts_resets, 0) if reset and step else (resets, step + 1)
        with self.agent.change() as state:
            state.step = self._place[1]
        self._versions[self._place] = self.agent.version, self._counts_resets

    def restore(self) -> None:
        """Go back to the first step since the last reset."""
        if places := [place for place in self._versions if place[0] == self._place[0]]:
            self._place, self._restored = places[0], True
            version, self._counts_resets = self._versions[self._place]
            self.agent.restore(version)
