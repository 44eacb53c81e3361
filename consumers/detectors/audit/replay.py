"""Replays the events of some agents, and records their state hashes and status changes."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from functools import partial

from headwater.recovery import Recovery
from headwater.recovery.replay import BEGINS, BEGINS_AGAIN, PartitionReplay, ReplayStep
from headwater.state.model import state_hash

from ..state_corruption import StatusChange


@dataclass(slots=True)
class ReplayResult:
    """What the replay of one agent has shown."""

    version: int = 0
    hashes: dict[int, frozenset[str]] = field(default_factory=dict)
    """For each requested version, the hashes of the state at it, in hexadecimal digits. There are
    several if records that make no version have changed the state.
    """
    statuses: list[StatusChange] = field(default_factory=list)
    restored_at: int = 0
    """The version at which the state was last replaced or deleted, or at which the replay last
    began. Changes of status up to this version are not reported.
    """
    error: str = ""
    """Why the replay ended early."""
    _sequence: int = 0
    _status: str = ""

    def take(self, step: ReplayStep, versions: Collection[int] = ()) -> None:
        """Observe a step of the agent's replay, and hash the states at ``versions``."""
        agent = step.replay.agent
        change = step.change
        head = agent.head
        before = self._status
        after = self._status = agent.document.get("status", "")
        has_advanced = head.sequence != self._sequence
        self._sequence = head.sequence
        if step.outcome in (BEGINS, BEGINS_AGAIN):
            self.restored_at = max(self.restored_at, head.version)
        # Only an admitted record advances the sequence, so this skips the refused ones.
        if change is None or not has_advanced:
            return
        if change.kind in ("RESTORE", "DELETE"):
            self.restored_at = head.version
        elif change.kind == "CHANGE" and after != before:
            self.statuses.append(
                StatusChange(
                    version=head.version,
                    before=before,
                    after=after,
                    writer=change.incarnation if head.owned else None,
                    made_at=change.created_at,
                )
            )
        if head.version in versions:
            digest = state_hash(head.agent_id, agent.document).hex()
            self.hashes[head.version] = self.hashes.get(head.version, frozenset()) | {digest}


def replay(
    recovery: Recovery, partition: int, wanted: Mapping[str, set[int]]
) -> dict[str, ReplayResult]:
    """Replay agents of one partition to the end of its events, which are read once.

    The values of ``wanted`` are the versions whose states are hashed.
    """
    return recovery.from_oldest_event(partition, partial(_replay, recovery, partition, wanted))


def _replay(
    recovery: Recovery, partition: int, wanted: Mapping[str, set[int]], first: int
) -> dict[str, ReplayResult]:
    results = {agent_id: ReplayResult() for agent_id in wanted}
    keys = {agent_id.encode() for agent_id in wanted}
    replays = PartitionReplay(recovery, partition, keys, first)
    _, end = recovery.events_range(partition)
    for step in replays.steps(keys, end):
        agent_id = (step.event.key() or b"").decode()
        results[agent_id].take(step, wanted[agent_id])
    for agent_id, result in results.items():
        last = replays.of(agent_id.encode())
        result.version = last.agent.head.version
        result.error = str(last.error or "")
    return results
