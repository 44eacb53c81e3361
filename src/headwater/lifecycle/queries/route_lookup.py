"""One agent's route and labels, at a cost that does not grow with the fleet.

The newest records of ``routes`` may have an act that the log lacks. The compactor has brought those
of older records into the log, so for an agent without a recent record, its life stands in.
"""

from __future__ import annotations

from headwater.fleet.records import RouteStatus
from headwater.fleet.routes.directory import AgentDirectory
from headwater.fleet.routes.table import NO_LABELS
from headwater.log.fold import Head
from headwater.log.lifecycle.entry import Duty, LifeEntry
from headwater.recovery import Recovery
from headwater.recovery.bulk import read_life


def stands_in(recovery: Recovery, agent_id: str, life: LifeEntry) -> bool:
    """Whether a life that was just read has all that older records of ``routes`` say. It does not
    during an upgrade from format 3, or while its entry is being repaired.
    """
    index = recovery.known_index(recovery.partition_of(agent_id), (), 0, lives=False)
    return bool(index and index.pointer and index.pointer.is_complete and not life.damage)


def is_whole(recovery: Recovery, agent_id: str, life: LifeEntry) -> bool:
    """Whether a life that was just read has all acts that the agent's state has. It may not until a
    restore or a repair has been reviewed, or if a compactor of format 3 has written the index.
    """
    if life.damage or Duty.REVIEW in life.owed:
        return False
    index = recovery.known_index(recovery.partition_of(agent_id), (), 0, lives=False)
    is_from_events = index is not None and index.next_offset == 0
    return is_from_events or stands_in(recovery, agent_id, life)


def may_have_resumed(head: Head, life: LifeEntry) -> bool:
    """Whether a halted agent was claimed since. Format 3 resumes one only in ``routes``."""
    is_halted = life.status in (RouteStatus.STOPPED, RouteStatus.QUARANTINED)
    return is_halted and not life.outcome and head.epoch > life.epoch


def labels_of(recovery: Recovery, directory: AgentDirectory, agent_id: str) -> dict[str, str]:
    """An agent's labels."""
    recorded, life = directory.recent_labels(agent_id), read_life(recovery, agent_id)
    if recorded is None:
        recorded = NO_LABELS if stands_in(recovery, agent_id, life) else directory.labels(agent_id)
    return recorded.current(life)
