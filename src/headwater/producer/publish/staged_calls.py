"""The reads and waits that the calls of a wave share; see :mod:`headwater.concurrency.waves`."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress

from headwater.concurrency.waves import Staged, apart, in_wave, shared
from headwater.errors import HeadwaterError, RetryableError, TerminalError
from headwater.fleet.records import AuditRecord
from headwater.kafka.health.round_trips import RoundTrips, round_trips_of
from headwater.log.fold import Head
from headwater.log.lifecycle.deletions import Deletion
from headwater.log.lifecycle.entry import LifeEntry
from headwater.producer.ownership.claim import may_be_undone
from headwater.producer.publish.pending import Delivery, PendingRecord
from headwater.producer.publish.publisher import Publisher
from headwater.producer.sessions.context import Context
from headwater.recovery import Failed, Recovered, Recovery
from headwater.recovery.bulk import agent_heads, agent_lives, look_many, noted_agent
from headwater.recovery.deletions import last_among
from headwater.recovery.history.checkpoints import glanced_head

_LATE_S = 0.5
_AUDIT_S = 2.0


def glancing(recovery: Recovery, agent_id: str, until: int = 0) -> Staged[Recovered]:
    """:meth:`Recovery.recover_recent`, or else :meth:`Recovery.recover_or_empty`."""
    if (yield from in_wave()):
        partition = recovery.partition_of(agent_id)
        if found := recovery.recover_recent(agent_id, until, reads_snapshots=False):
            yield from in_wave()  # keeps step with the calls that read
            return found
        read = yield from shared(_look_all, recovery, partition, item=agent_id)
        if isinstance(read, Recovered):
            return read
        yield from apart()
    return recovery.recover_recent(agent_id, until) or recovery.recover_or_empty(agent_id)


def looking(recovery: Recovery, agent_id: str, until: int | None = None) -> Staged[Recovered]:
    """:meth:`Recovery.recover_or_empty`. In a wave, it may read beyond ``until``."""
    if (yield from in_wave()):
        partition = recovery.partition_of(agent_id)
        found = yield from shared(_look_all, recovery, partition, item=agent_id)
        if isinstance(found, Recovered) and found.next_offset >= (until or 0):
            return found
        if isinstance(found, Failed) and isinstance(found.error, RetryableError):
            raise found.error  # or each call would wait for the partition once more
        yield from apart()
    return recovery.recover_or_empty(agent_id, until=until)


def looking_after_barrier(context: Context, agent_id: str) -> Staged[Recovered]:
    """:func:`looking` up to the true end: an isolated broker has an older log."""
    end = yield from shared(_true_ends, context, item=context.recovery.partition_of(agent_id))
    return (yield from looking(context.recovery, agent_id, end))


def _true_ends(context: Context, partitions: Sequence[int]) -> list[int]:
    deadline_s = time.monotonic() + context.config.read_timeout.total_seconds()
    ends = context.inboxes.true_ends(partitions, deadline_s)
    return [ends[each] for each in partitions]


def reading_life(recovery: Recovery, agent_id: str) -> Staged[tuple[Head, LifeEntry]]:
    """:func:`noted_agent`."""
    if (yield from in_wave()):
        partition = recovery.partition_of(agent_id)
        if found := (yield from shared(_lives, recovery, partition, item=agent_id)):
            return found
        yield from apart()
    return noted_agent(recovery, agent_id)


def _lives(
    recovery: Recovery, partition: int, ids: Sequence[str]
) -> list[tuple[Head, LifeEntry] | None]:
    lives = agent_lives(recovery, partition, set(map(str.encode, ids)), missing_ok=True)
    found = {entry.head.agent_id: (entry.head, life) for entry, life in lives}
    return [found.get(agent_id) for agent_id in ids]


def reading_deletion(
    recovery: Recovery, agent_id: str, *, erasing: bool = False
) -> Staged[Deletion | None]:
    """:meth:`Deletions.last`."""
    if (yield from in_wave()):
        partition = recovery.partition_of(agent_id)
        with suppress(TerminalError):  # it may be another agent's, or due to an old index
            found = yield from shared(recovery.deletions.of_many, partition, item=agent_id)
            return last_among(found, erasing=erasing)
        yield from apart()
    return recovery.deletions.last(agent_id, erasing=erasing)


def seeing_admitted(context: Context, agent_id: str, sent: PendingRecord | None) -> Staged[bool]:
    """Whether the wave's read finds a record at the head of its agent. If not, the call is alone
    from here on, and has to read the record back itself.
    """
    if sent is not None and (yield from in_wave()):
        yield from awaiting_report(context, sent)
        if (yield from reading_life(context.recovery, agent_id))[0].hash == sent.hash:
            return True
        yield from apart()
    return False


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


def _look_all(
    recovery: Recovery, _partition: int, ids: Sequence[str]
) -> list[Recovered | Failed | None]:
    """None for a repeated id, since callers change what they get."""
    found = {r.agent_id: r for r in look_many(recovery, set(ids))}
    return [found.pop(agent_id, None) for agent_id in ids]


def auditing(context: Context, record: AuditRecord) -> Staged[object]:
    """Send an audit record, and wait for it only briefly: no work may depend on that topic."""
    return shared(_audit_all, context.publisher, round_trips_of(context.config), item=record)


def _audit_all(
    publisher: Publisher, trips: RoundTrips, records: Sequence[AuditRecord]
) -> Sequence[object]:
    left = list(records)
    for record in records:
        publisher.audit(record, left.pop)
    publisher.wait(lambda: not left, trips.patience_s(_AUDIT_S, trips=4))
    return records


def awaiting_report(context: Context, sent: PendingRecord) -> Staged[None]:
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
    publisher: Publisher, trips: RoundTrips, sent: Sequence[PendingRecord]
) -> Sequence[object]:
    left = list(sent)

    def are_reported() -> bool:
        while left and left[-1].delivery is not Delivery.SENT:
            left.pop()
        return not left

    publisher.wait(are_reported, trips.patience_s(_LATE_S, trips=4))
    return sent
