"""Lets the first steps of claimed agents begin once their routes are written."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

from headwater.concurrency.locks import SafeLock
from headwater.node.background import TaskPool
from headwater.node.outbox import Outbox
from headwater.node.steps.agent_slot import AgentSlot

_TOGETHER_S = 1.0


class RouteHold:
    """The held ``slots`` of one claim. They begin together, unless the claim's ``timeout_s`` lets
    it wait for owners: then no agent waits for the claim of another.
    """

    def __init__(
        self,
        slots: Mapping[str, AgentSlot],
        timeout_s: float,
        outbox: Outbox,
        tasks: TaskPool,
        unhold: Callable[[Iterable[AgentSlot]], None],
    ) -> None:
        self._unclaimed = dict(slots) if timeout_s > _TOGETHER_S else {}
        self._ready = [] if self._unclaimed else list(slots.values())
        self._outbox, self._tasks, self._unhold = outbox, tasks, unhold
        self._lock = SafeLock()

    def claimed(self, agent_id: str) -> None:
        """An agent's claim has ended, and its route is on its way if it has succeeded."""
        if (slot := self._unclaimed.pop(agent_id, None)) is not None:
            with self._lock:
                self._ready.append(slot)
            self._tasks.submit(self._begin_ready)

    def close(self) -> None:
        """All claims have ended. Blocks until the remaining routes are written."""
        with self._lock:
            self._ready += self._unclaimed.values()
        self._begin_ready()

    def _begin_ready(self) -> None:
        with self._lock:
            ready, self._ready = self._ready, []
        if ready:
            self._outbox.flush()
            self._unhold(ready)
