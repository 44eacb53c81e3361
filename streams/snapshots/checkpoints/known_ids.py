"""The ids of a partition's checkpoints, so that a note that was stored twice counts once.

A *note* is an event's request for a checkpoint. It is in a CHECKPOINT record, which is part of the
agent's chain, or in a BARRIER, which is not.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from headwater.log.checkpoints import checkpoint_key
from headwater.log.records import StateChange

from ..tracked import Tracked

# `trim` leaves this many added ids alone, or this many for each cached agent if that is more.
_LEAST_ADDED = 500
_ADDED_AN_AGENT = 4


class NotedCheckpoints:
    """Recognizes repeated notes. ``stored`` reads the keys of ``checkpoints``, also deleted ones.

    A repeat has the time of its first copy, and the index has the latest time of each agent's
    checkpoints. So a note with a later time is new, and only the other notes are compared with the
    stored keys. Those keys are read once, and kept as 64-bit hashes.
    """

    def __init__(self, stored: Callable[[], Iterable[bytes]]) -> None:
        self._read_stored = stored
        self._stored: set[int] | None = None
        """The hashes of the stored keys; None until they are needed."""
        self._added: set[int] = set()
        """The hashes of the keys that ``_stored`` may lack."""

    def add(self, agent: Tracked, change: StateChange, checkpoint_id: str) -> bool:
        """Register the note in ``change``. Returns whether it is the first with its id."""
        key = hash(checkpoint_key(change.agent_id, checkpoint_id))
        if key in self._added:
            return False
        # An index entry that a repair has written lacks the time, so any note may be a repeat.
        is_repaired = agent.listed is not None and not agent.marked_at
        may_be_repeat = change.created_at <= agent.marked_at or is_repaired
        # Only barriers need this check, because the chain refuses a repeated CHECKPOINT record.
        if change.kind == "BARRIER" and may_be_repeat:
            if self._stored is None:
                self._stored = set(map(hash, self._read_stored()))
            if key in self._stored:
                return False
        self._added.add(key)
        return True

    def trim(self, pending: Iterable[Tracked], kept_agents: int) -> None:
        """Limit memory. All checkpoints are stored, except those of the ``pending`` agents."""
        if len(self._added) > max(_LEAST_ADDED, _ADDED_AN_AGENT * kept_agents):
            marks = (mark for agent in pending for mark in agent.marks)
            self._added = {
                hash(checkpoint_key(mark.agent_id, mark.checkpoint_id)) for mark in marks
            }
            self._stored = None  # it may lack the ids that were just dropped, so it is read again
