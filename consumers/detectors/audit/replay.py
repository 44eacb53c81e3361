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
    """The replay of one agent.

    ``hashes``: for each requested version the hashes of the state at it, in hexadecimal digits
    (several if records that make no version changed the state). ``restored_at``: the version at
    which the state was last replaced. ``error``: why the replay ended early.
    """

    version: int = 0
    hashes: dict[int, frozenset[str]] = field(default_factory=dict)
    statuses: list[StatusChange] = field(default_factory=list)
    restored_at: int = 0
    error: str = ""
    _sequence: int = 0
    _status: str = ""

    def take(self, step: ReplayStep, versions: Collection[int] = ()) -> None:
        """Observe a step of the agent's replay, and hash the states at ``versions``."""
        agent, change = step.replay.agent, step.change
        head, after = agent.head, agent.document.get("status", "")
        before, sequence = self._status, self._sequence
        self._status, self._sequence = after, head.sequence
        if step.outcome in (BEGINS, BEGINS_AGAIN):
            self.restored_at = max(self.restored_at, head.version)
        if change is None or head.sequence == sequence:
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
    found = {agent_id: ReplayResult() for agent_id in wanted}
    keys = {agent_id.encode() for agent_id in wanted}
    replays = PartitionReplay(recovery, partition, keys, first)
    for step in replays.steps(keys, recovery.events_range(partition)[1]):
        agent_id = (step.event.key() or b"").decode()
        found[agent_id].take(step, wanted[agent_id])
    for agent_id, result in found.items():
        last = replays.of(agent_id.encode())
        result.version, result.error = last.agent.head.version, str(last.error or "")
    return found
