"""The world outside of Headwater: a tool whose calls must not be repeated, and a shared state."""

from __future__ import annotations

from typing import Any

import headwater
from headwater.errors import AgentNotFound
from headwater.shared import SharedState
from tests.simulation import kernel
from tests.simulation.ledger import BrokenPromise

PAYERS = ("payer-1", "payer-2")
"""Agents that make effects. Their versions are not those of a ledger of changes."""
BOARD = "board"


class Refused(Exception):
    """The tool has seen a greater fencing token."""


class Tool:
    """Counts calls, and respects fencing tokens."""

    def __init__(self) -> None:
        self.made: set[tuple[str, str]] = set()
        self._newest: dict[str, tuple[int, int]] = {}

    def _check(self, agent_id: str, token: tuple[int, int]) -> None:
        kernel.sim.sleep(kernel.sim.rng.random() ** 4)
        if token < self._newest.get(agent_id, token):
            raise Refused(f"{agent_id}: {token} is older than {self._newest[agent_id]}")
        self._newest[agent_id] = token

    def call(self, agent_id: str, key: str, token: tuple[int, int]) -> str:
        """What must be done once."""
        self._check(agent_id, token)
        if (agent_id, key) in self.made:
            raise BrokenPromise(f"{agent_id}: the effect {key} was made twice")
        self.made.add((agent_id, key))
        kernel.sim.sleep(kernel.sim.rng.random() ** 4)
        return f"receipt of {key}"

    def find(self, agent_id: str, key: str, token: tuple[int, int]) -> str | None:
        """The receipt of a call, None if it was not made; then no older call can follow."""
        self._check(agent_id, token)
        return f"receipt of {key}" if (agent_id, key) in self.made else None

    def work(self, session: headwater.Session) -> None:
        """Decide unknown effects, make the next one, and note that it is done."""
        agent_id, effect = session.agent_id, session.effect
        for unknown in effect.pending():
            receipt = self.find(agent_id, unknown.key, effect.token)
            if receipt is None:
                effect.withdraw(unknown.key)
            else:
                effect.confirm(unknown.key, receipt)
        done = session.state.data.get("done", 0)
        key = f"job-{done}"
        with session.effect("pay", key=key) as block:
            found = block.run(self.call, agent_id, key, block.token)
        if found != f"receipt of {key}":
            raise BrokenPromise(f"{agent_id}: the effect {key} has the result {found!r}")
        with session.change() as state:
            state.data["done"] = done + 1

    def check(self, hw: headwater.Client) -> None:
        """Every call that was made is in its agent's ledger, and no other one is finished."""
        for agent_id in PAYERS:
            made = {key for agent, key in self.made if agent == agent_id}
            try:
                state = hw.get(agent_id).state
            except AgentNotFound:
                if made:
                    raise
                continue
            entries = state.tool_contexts.get("headwater.effects", {})
            ledger = {key: entries[key] for key in entries if not key.startswith("headwater.note.")}
            finished = {key for key, entry in ledger.items() if entry[5] is not None}
            if not finished <= made <= ledger.keys():
                raise BrokenPromise(
                    f"{agent_id}: made {sorted(made)}, recorded {sorted(ledger)}, of which "
                    f"{sorted(finished)} as finished"
                )


class Board:
    """What was written to the shared state."""

    def __init__(self) -> None:
        self.tried: set[str] = set()
        self.made: set[str] = set()

    def write(self, state: SharedState, token: str) -> None:
        """Add a token, which counts once."""

        def add(data: Any) -> None:
            data.setdefault("tokens", []).append(token)

        self.tried.add(token)
        state.update(add)
        self.made.add(token)

    def check(self, hw: headwater.Client) -> None:
        """Each acknowledged write is there, and none twice."""
        tokens = hw.shared(BOARD).read().get("tokens", [])
        if len(set(tokens)) < len(tokens) or not self.made <= set(tokens) <= self.tried:
            raise BrokenPromise(
                f"the shared state has {tokens}; acknowledged were {sorted(self.made)}"
            )
