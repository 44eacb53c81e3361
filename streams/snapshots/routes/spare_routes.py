"""Removes from ``routes`` what no process needs there: labels, and routes of finished agents."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import NamedTuple

from headwater.fleet.routes.directory import AgentDirectory

from ..accumulator import ChangeAccumulator

KEEP_S = 3600.0
MOST_KEPT = 1000
"""With spare records of more agents than this, the oldest go sooner."""
_LOOK_S = 2.0
_AT_ONCE = 20_000


class _Spare(NamedTuple):
    """``position`` is one of the ``ledger`` whose commit has the agent's life."""

    keys: list[str]
    since_s: float
    ledger: ChangeAccumulator
    position: int


class SpareRoutes:
    """Tracks spare records in ``routes``, and removes them after `KEEP_S`. For one thread."""

    def __init__(self, directory: AgentDirectory) -> None:
        self._directory = directory
        self._agents: dict[str, _Spare] = {}
        self._looked_s = -math.inf

    def add(self, agent_id: str, keys: list[str], ledger: ChangeAccumulator, now_s: float) -> None:
        """An agent's life entry has all that these records say."""
        if keys:
            self._agents[agent_id] = _Spare(keys, now_s, ledger, ledger.next_offset)

    def discard(self, agent_id: str) -> None:
        """The agent's life or records have changed."""
        self._agents.pop(agent_id, None)

    def clear(self) -> None:
        """All records are read again."""
        self._agents.clear()

    def remove(self, ledgers: Mapping[int, ChangeAccumulator], now_s: float) -> None:
        """Write the tombstones that are due."""
        if now_s < self._looked_s + _LOOK_S or not (due := self._due(ledgers, now_s)):
            return
        self._looked_s = now_s
        self._directory.derive({key: None for name in due for key in self._agents[name].keys})
        for agent_id in due:
            del self._agents[agent_id]

    def _due(self, ledgers: Mapping[int, ChangeAccumulator], now_s: float) -> list[str]:
        due: list[str] = []
        surplus = len(self._agents) - MOST_KEPT
        for number, (agent_id, spare) in enumerate(list(self._agents.items())):
            if len(due) >= _AT_ONCE or (number >= surplus and now_s < spare.since_s + KEEP_S):
                break
            if ledgers.get(spare.ledger.partition) is not spare.ledger:
                del self._agents[agent_id]
            elif spare.ledger.committed_offset >= spare.position:
                due.append(agent_id)
        return due
