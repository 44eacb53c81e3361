"""The reads and waits that the calls of a wave share; see :mod:`headwater.waves`."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from headwater.agent.claim import may_be_undone
from headwater.agent.context import Context
from headwater.agent.pending import Delivery, Pending
from headwater.agent.publisher import Publisher
from headwater.errors import HeadwaterError
from headwater.kafka.round_trips import RoundTrips, round_trips_of
from headwater.recovery import Recovered, Recovery
from headwater.recovery.bulk import agent_heads, look_many
from headwater.recovery.checkpoints import glanced_head
from headwater.waves import Staged, apart, in_wave, shared

_LATE_S = 0.5


def glancing(recovery: Recovery, agent_id: str, until: int = 0) -> Staged[Recovered]:
    """:meth:`Recovery.glance`, or else :meth:`Recovery.look`."""
    if (yield from in_wave()):
        partition = recovery.partition_of(agent_id)
        if found := recovery.glance(agent_id, until, reads_snapshots=False):
            yield from in_wave()  # keeps step with the calls that read
            return found
        if found := (yield from shared(_look_all, recovery, partition, item=agent_id)):
            return found
        yield from apart()
    return recovery.glance(agent_id, until) or recovery.look(agent_id)


def asking_end(recovery: Recovery, agent_id: str) -> Staged[int | None]:
    """The end of an agent's partition; see :meth:`Recovery.followed_ends`."""
    return shared(recovery.followed_ends, item=recovery.partition_of(agent_id))


def reading_version(recovery: Recovery, agent_id: str) -> Staged[int]:
    """An agent's version at the end of the log; 0 if it does not exist, or perhaps not."""
    end = yield from asking_end(recovery, agent_id)
    if end is not None and (head := glanced_head(recovery, agent_id, end)) is not None:
        return head.version if head.exists and not may_be_undone(head) else 0
    return (yield from shared(_versions, recovery, recovery.partition_of(agent_id), item=agent_id))


def _versions(recovery: Recovery, _partition: int, ids: Sequence[str]) -> list[int]:
    heads = (each.head for each in agent_heads(recovery, ids))
    found = {head.agent_id: head.version for head in heads if not may_be_undone(head)}
    return [found.get(agent_id, 0) for agent_id in ids]


def _look_all(recovery: Recovery, _partition: int, ids: Sequence[str]) -> list[Recovered | None]:
    """None after an error, and for a repeated id, since callers change what they get."""
    found = {r.agent_id: r for r in look_many(recovery, set(ids)) if isinstance(r, Recovered)}
    return [found.pop(agent_id, None) for agent_id in ids]


def awaiting_report(context: Context, sent: Pending) -> Staged[None]:
    """Wait with the wave for a record's acknowledgement. If that is late or fails, the call leaves
    the wave, so that one partition does not hold up the others.
    """
    if (yield from in_wave()):
        trips = round_trips_of(context.config)
        with suppress(HeadwaterError):  # the caller's own wait says what that means for the record
            yield from shared(_await_all, context.publisher, trips, item=sent)
        if sent.report is None:
            yield from apart()


def _await_all(
    publisher: Publisher, trips: RoundTrips, sent: Sequence[Pending]
) -> Sequence[object]:
    left = list(sent)

    def are_reported() -> bool:
        while left and left[-1].delivery is not Delivery.SENT:
            left.pop()
        return not left

    publisher.wait(are_reported, trips.patience_s(_LATE_S, trips=4))
    return sent
