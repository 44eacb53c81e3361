"""The ids of a partition's checkpoints, so that a note that was stored twice counts once."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from headwater.log.checkpoints import checkpoint_key
from headwater.log.records import StateChange

from ..tracked import Tracked

_LEAST_ADDED, _ADDED_AN_AGENT = 500, 4


class NotedCheckpoints:
    """``stored`` reads the keys of ``checkpoints``, also of deleted ones.

    A repeat has the time of its first copy, and the index has the latest time of each agent's
    checkpoints. So a later note is new, and only other notes need the stored keys. Those are read
    once, and kept as hashes of 64 bits.
    """

    def __init__(self, stored: Callable[[], Iterable[bytes]]) -> None:
        self._read = stored
        self._stored: set[int] | None = None
        self._added: set[int] = set()

    def add(self, agent: Tracked, change: StateChange, checkpoint_id: str) -> bool:
        """Take the note in ``change``; whether it is the first with its id."""
        key = hash(checkpoint_key(change.agent_id, checkpoint_id))
        if key in self._added:
            return False
        is_repaired = agent.listed is not None and not agent.marked_at  # its entry has no time
        # The chain refuses the repeat of a CHECKPOINT record.
        if change.kind == "BARRIER" and (change.created_at <= agent.marked_at or is_repaired):
            if self._stored is None:
                self._stored = set(map(hash, self._read()))
            if key in self._stored:
                return False
        self._added.add(key)
        return True

    def trim(self, pending: Iterable[Tracked], kept_agents: int) -> None:
        """Limit memory. All checkpoints are stored, except those of the ``pending`` agents."""
        if len(self._added) > max(_LEAST_ADDED, _ADDED_AN_AGENT * kept_agents):
            marks = (each for agent in pending for each in agent.marks)
            self._added = {hash(checkpoint_key(m.agent_id, m.checkpoint_id)) for m in marks}
            self._stored = None
