"""Removes from ``routes`` what no process needs there: labels, and routes of finished agents.

Such a record is *spare*: the agent's life entry in the index has the same facts, and every node
reads ``routes`` whole.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import NamedTuple

from headwater.fleet.routes.directory import AgentDirectory

from ..accumulator import ChangeAccumulator

KEEP_S = 3600.0
MOST_KEPT = 1000
"""If more agents than this have spare records, the oldest records are removed before `KEEP_S`."""
_LOOK_S = 2.0
"""The least time between two removals."""
_AT_ONCE = 20_000


class _Spare(NamedTuple):
    """The spare records of one agent."""

    keys: list[str]
    since_s: float
    accumulator: ChangeAccumulator
    position: int
    """The records may be removed once ``accumulator`` has committed up to this offset, and so has
    stored the agent's life entry.
    """


class SpareRoutes:
    """Tracks spare records in ``routes``, and removes them after `KEEP_S`. Not thread-safe."""

    def __init__(self, directory: AgentDirectory) -> None:
        self._directory = directory
        self._agents: dict[str, _Spare] = {}
        """Oldest first."""
        self._removed_s = -math.inf

    def add(
        self, agent_id: str, keys: list[str], accumulator: ChangeAccumulator, now_s: float
    ) -> None:
        """Track the records with these ``keys``, whose content is in the agent's life entry."""
        if keys:
            self._agents[agent_id] = _Spare(keys, now_s, accumulator, accumulator.next_offset)

    def discard(self, agent_id: str) -> None:
        """Keep an agent's records, because they or its life entry have changed."""
        self._agents.pop(agent_id, None)

    def clear(self) -> None:
        """Forget all records, because ``routes`` is read again from its beginning."""
        self._agents.clear()

    def remove(self, accumulators: Mapping[int, ChangeAccumulator], now_s: float) -> None:
        """Write the tombstones that are due."""
        if now_s < self._removed_s + _LOOK_S:
            return
        due = self._due(accumulators, now_s)
        if not due:
            return
        self._removed_s = now_s
        keys = [key for agent_id in due for key in self._agents[agent_id].keys]
        self._directory.derive(dict.fromkeys(keys))
        for agent_id in due:
            del self._agents[agent_id]

    def _due(self, accumulators: Mapping[int, ChangeAccumulator], now_s: float) -> list[str]:
        due: list[str] = []
        surplus = len(self._agents) - MOST_KEPT
        for number, (agent_id, spare) in enumerate(list(self._agents.items())):
            may_stay = number >= surplus and now_s < spare.since_s + KEEP_S
            if may_stay or len(due) >= _AT_ONCE:
                break
            if accumulators.get(spare.accumulator.partition) is not spare.accumulator:
                del self._agents[agent_id]  # the partition was released, or taken over again
            elif spare.accumulator.committed_offset >= spare.position:
                due.append(agent_id)
        return due
