"""The services of a Harness: what the compactor and retention do for lives, by their own code."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from functools import cached_property, partial
from itertools import filterfalse

from headwater.client.internals import lifecycle_of
from headwater.concurrency.staged import alone
from headwater.errors import AgentOwned, Conflict
from headwater.lifecycle.expire import expired_family, is_shared
from headwater.lifecycle.lifecycle import Lifecycle
from headwater.lifecycle.reconcile import settle_life
from headwater.log.messages.inboxes import is_inbox
from headwater.state.runtime.belongings import attached_to
from headwater.testing.client import MemoryClient
from headwater.testing.memory import EnclosingFleet, MemoryProcess


class MemoryServices:
    """Completes the acts that a crash has interrupted, wakes sleepers, and lets agents expire."""

    def __init__(self, fleet: EnclosingFleet) -> None:
        self._fleet, self._cluster = fleet, fleet.cluster
        self._unchecked: dict[str, None] = {}
        self._blocked: dict[str, None] = {}
        """The agents whose duties wait for an owner."""
        self._wakes_ms: dict[str, int] = {}
        keeps = {True: fleet.cluster.config.finished_keep, False: fleet.cluster.config.idle_keep}
        self._keeps_ms = {
            key: keep // timedelta(milliseconds=1) for key, keep in keeps.items() if keep
        }
        """By whether an agent is hosted."""
        self._expired_ms = fleet.cluster.now_ms

    @cached_property
    def _life(self) -> Lifecycle:
        process = MemoryProcess(self._fleet)
        process.is_patient = False
        return lifecycle_of(MemoryClient(process))

    @property
    def due_ms(self) -> float:
        """When there is work next, unless an agent changes."""
        return min([self._expiry_ms(), *self._wakes_ms.values()])

    def _expiry_ms(self) -> float:
        """When the next record becomes as old as a keep time."""
        times, next_ms = self._cluster.times, math.inf
        for keep_ms in self._keeps_ms.values():
            if (at := bisect_right(times, self._expired_ms - keep_ms)) < len(times):
                next_ms = min(next_ms, times[at] + keep_ms)
        return next_ms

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
        if self._expiry_ms() <= self._cluster.now_ms:
            self._expired_ms = self._cluster.now_ms
            self._expire()

    def _expire(self) -> None:
        cluster, life = self._cluster, self._life
        agents = {name: each for name, each in dict(cluster.agents).items() if each.head.exists}
        attached = {
            kept for name, each in agents.items() for kept in attached_to(name, each.document)
        }
        for name in filterfalse(is_inbox, agents):
            is_hosted = bool(cluster.lives.get(name.encode()).kind)
            is_recent = partial(self._is_recent, self._keeps_ms.get(is_hosted, math.inf))
            if is_recent(name, 0) or not (root := life.recovery.recover_or_empty(name)).head.exists:
                continue
            if is_hosted or not (name in attached or is_shared(root)):
                with suppress(AgentOwned, Conflict):
                    checking = expired_family(life.context, root, is_recent, is_hosted=is_hosted)
                    if family := alone(checking):
                        alone(life.deleter.expiring(family, timedelta(0)))

    def _is_recent(self, keep_ms: float, agent_id: str, real_ms: int) -> bool:
        """By the Harness's clock, since records have the times of the real one."""
        cluster = self._cluster
        own = cluster.by_key.get(agent_id.encode())
        return bool(own and cluster.times[own[-1].at] > cluster.now_ms - keep_ms)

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
