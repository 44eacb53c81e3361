"""The services of a Harness: what the compactor and retention do for lives, by their own code."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property, partial
from itertools import filterfalse

from headwater.client.hosting import lifecycle_of
from headwater.errors import AgentOwned
from headwater.life.lifecycle import Lifecycle
from headwater.life.settling import settle_life
from headwater.testing.client import MemoryClient
from headwater.testing.memory import MemoryProcess, Surroundings


class MemoryServices:
    """Completes the acts that a crash has interrupted, and wakes sleeping agents."""

    def __init__(self, fleet: Surroundings) -> None:
        self._fleet, self._cluster = fleet, fleet.cluster
        self._unchecked: dict[str, None] = {}
        self._blocked: dict[str, None] = {}
        """The agents whose duties wait for an owner."""
        self._wakes_ms: dict[str, int] = {}

    @cached_property
    def _life(self) -> Lifecycle:
        process = MemoryProcess(self._fleet)
        process.is_patient = False
        return lifecycle_of(MemoryClient(process))

    @property
    def due_ms(self) -> float:
        """When there is work next, unless an agent changes."""
        return min(self._wakes_ms.values(), default=math.inf)

    def notice(self, agent_id: str) -> None:
        """An agent's life or route has changed."""
        self._unchecked |= {agent_id: None, **self._blocked}

    def work(self, is_busy: Callable[[str], bool]) -> None:
        """Do what is due. The node comes first for an agent that ``is_busy``."""
        lives = self._cluster.lives
        with self._cluster.lock:
            for name, due_ms in self._wakes_ms.items():
                if due_ms <= self._cluster.now_ms:
                    lives.wake(name.encode())
                    self._unchecked[name] = None
        for name in list(filterfalse(is_busy, self._unchecked)):
            del self._unchecked[name]
            self._blocked[name] = None
            with suppress(AgentOwned):
                self._reconcile(name)
                del self._blocked[name]

    def _reconcile(self, agent_id: str) -> None:
        cluster, key = self._cluster, agent_id.encode()
        with cluster.lock:
            life = cluster.lives.get(key)
            is_settled = not life.owed and cluster.recorded.settle(agent_id, life)
            recorded = cluster.recorded.of(agent_id)
        self._wakes_ms.pop(agent_id, None)
        if life.sleep is not None and life.sleep.due_at is not None:
            self._wakes_ms[agent_id] = life.sleep.due_at
        if not is_settled:
            settle_life(self._life, agent_id, life, recorded, partial(cluster.adopt, key, life))
