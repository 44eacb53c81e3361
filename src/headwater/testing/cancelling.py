"""Cancellations in memory, where no owner has to be asked and no routes exist."""

from __future__ import annotations

from collections.abc import Callable

from headwater.agent.session import Session
from headwater.agent.steps import complete_step
from headwater.life.cancelling import Cancellation
from headwater.log.lives import CancelNote
from headwater.recovery import Recovered
from headwater.state.life import start_of
from headwater.testing.memory import MemoryProcess


class MemoryCancellation(Cancellation):
    """``process`` must not crash, since no compactor would continue. ``evict`` ends the run of an
    agent.
    """

    def __init__(
        self, process: MemoryProcess, evict: Callable[[str], None], agent_id: str, note: CancelNote
    ) -> None:
        super().__init__(process.lives, agent_id, note, 0.0)
        self._process, self._evict = process, evict

    def _write(self, note: CancelNote) -> None:
        """No one reads notes."""

    def _kind_of(self, found: Recovered) -> str:
        start = start_of(found.agent.document)
        return "" if start is None else start.kind

    def _take(self, found: Recovered, timeout_s: float) -> Session:
        self._evict(found.agent_id)
        return self._process.open(found.agent_id)

    def _finish(self, session: Session) -> None:
        complete_step(session)

    def _route(self, found: Recovered, *, is_free: bool) -> None:
        """The harness claims each agent that has no session."""
