"""Replays the events of some agents, and records their state hashes and status changes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial

from confluent_kafka import Message

from headwater.errors import HeadwaterError, UndecodableRecord, Unprovable
from headwater.log.fold import new_agent
from headwater.recovery import Recovery
from headwater.recovery.replay import Replay, begin_replays
from headwater.state.model import state_hash

from .state_corruption import StatusChange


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
    replays = _begin(recovery, partition, found, first)
    keys = {agent_id.encode() for agent_id in wanted}
    _, end = recovery.events_range(partition)
    for event in recovery.events(partition, keys, first, end):
        agent_id, offset = (event.key() or b"").decode(), event.offset() or 0
        one, result = replays.get(agent_id), found[agent_id]
        if one is not None and offset >= one.offset and not result.error:
            try:
                _fold(recovery, one, event, result, wanted[agent_id])
            except Unprovable:  # parts of a large change were deleted
                replays |= _begin(recovery, partition, {agent_id: result}, offset + 1)
    return found


def _begin(
    recovery: Recovery, partition: int, found: Mapping[str, ReplayResult], first: int
) -> dict[str, Replay]:
    """The replays of these agents. Notes in ``found`` where each begins, or why it cannot."""
    replays = {agent_id: Replay(new_agent(agent_id)) for agent_id in found}
    if first == 0:
        return replays
    index, entries = recovery.index_of(partition, [each.encode() for each in found]), {}
    for agent_id, result in found.items():
        try:
            if (entry := index.entry(agent_id.encode())) is not None:
                entries[agent_id.encode()] = entry
        except UndecodableRecord as error:
            result.error = str(error)
    begun = begin_replays(recovery, partition, entries, first=first, position=index.next_offset)
    for key, each in begun.items():
        result = found[key.decode()]
        if isinstance(each, HeadwaterError):
            result.error = str(each)
        else:
            replays[key.decode()] = each
            result.restored_at = result.version = each.agent.head.version
    return replays


def _fold(
    recovery: Recovery, replay: Replay, event: Message, found: ReplayResult, versions: set[int]
) -> None:
    agent = replay.agent
    before, sequence = agent.document["status"], agent.head.sequence
    try:
        change, _ = replay.fold(recovery, event)
    except UndecodableRecord:
        return
    except Unprovable:
        raise
    except HeadwaterError as error:
        found.error = str(error)
        return
    head = agent.head
    if head.sequence == sequence:
        return
    found.version = head.version
    after = agent.document["status"]
    if change.kind in ("RESTORE", "DELETE"):
        found.restored_at = head.version
    elif change.kind == "CHANGE" and after != before:
        found.statuses.append(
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
        found.hashes[head.version] = found.hashes.get(head.version, frozenset()) | {digest}
