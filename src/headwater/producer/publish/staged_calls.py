"""Reads and waits as staged calls, so that the calls of a batch share their requests.

See :mod:`headwater.concurrency.staged`. Most reads here have the same shape: in a batch, they try a
shared read. If that gives no answer, they leave the batch and make the ordinary blocking call.
Calls share a read only if its arguments are equal, so passing the partition groups them by it.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress

from headwater.concurrency.staged import Staged, apart, in_batch, shared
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
from headwater.recovery.bulk import agent_heads, agent_lives, look_many, read_head_and_life
from headwater.recovery.deletions import last_among
from headwater.recovery.history.checkpoints import glanced_head

# A batch waits this long for acknowledgements, plus an allowance for the brokers' distance.
_LATE_S = 0.5
_AUDIT_S = 2.0


def reading_recent_agent(recovery: Recovery, agent_id: str, until: int = 0) -> Staged[Recovered]:
    """Read an agent, if possible from the events that this process has followed.

    The result may lack the newest records, so the caller must follow the agent from there, or
    write by compare-and-set. For ``until``, see :meth:`Recovery.recover_recent`.
    """
    if (yield from in_batch()):
        partition = recovery.partition_of(agent_id)
        recent = recovery.recover_recent(agent_id, until, reads_snapshots=False)
        if recent:
            yield from in_batch()  # keeps step with the calls that read
            return recent
        result = yield from shared(_read_agents, recovery, partition, item=agent_id)
        if isinstance(result, Recovered):
            return result
        yield from apart()
    return recovery.recover_recent(agent_id, until) or recovery.recover_or_empty(agent_id)


def reading_agent(recovery: Recovery, agent_id: str, until: int | None = None) -> Staged[Recovered]:
    """Read an agent, as :meth:`Recovery.recover_or_empty` does. A batch may read past ``until``."""
    if (yield from in_batch()):
        partition = recovery.partition_of(agent_id)
        result = yield from shared(_read_agents, recovery, partition, item=agent_id)
        if isinstance(result, Recovered) and result.next_offset >= (until or 0):
            return result
        if isinstance(result, Failed) and isinstance(result.error, RetryableError):
            raise result.error  # or each call would wait for the partition once more
        yield from apart()
    return recovery.recover_or_empty(agent_id, until=until)


def reading_agent_after_barrier(context: Context, agent_id: str) -> Staged[Recovered]:
    """:func:`reading_agent` up to a barrier, since an isolated broker reports an old end offset."""
    end = yield from shared(_true_ends, context, item=context.recovery.partition_of(agent_id))
    return (yield from reading_agent(context.recovery, agent_id, end))


def _true_ends(context: Context, partitions: Sequence[int]) -> list[int]:
    deadline_s = time.monotonic() + context.config.read_timeout.total_seconds()
    ends = context.inboxes.true_ends(partitions, deadline_s)
    return [ends[partition] for partition in partitions]


def reading_life(recovery: Recovery, agent_id: str) -> Staged[tuple[Head, LifeEntry]]:
    """Read an agent's head and the entry of its life, as :func:`read_head_and_life` does. A *life*
    is an id's versions since its last deletion.
    """
    if (yield from in_batch()):
        partition = recovery.partition_of(agent_id)
        head_and_life = yield from shared(_read_lives, recovery, partition, item=agent_id)
        if head_and_life is not None:
            return head_and_life
        yield from apart()
    return read_head_and_life(recovery, agent_id)


def _read_lives(
    recovery: Recovery, partition: int, ids: Sequence[str]
) -> list[tuple[Head, LifeEntry] | None]:
    lives = agent_lives(recovery, partition, set(map(str.encode, ids)), missing_ok=True)
    by_id = {entry.head.agent_id: (entry.head, life) for entry, life in lives}
    return [by_id.get(agent_id) for agent_id in ids]


def reading_deletion(
    recovery: Recovery, agent_id: str, *, erasing: bool = False
) -> Staged[Deletion | None]:
    """Read an agent's last deletion, as :meth:`Deletions.last` does."""
    if (yield from in_batch()):
        partition = recovery.partition_of(agent_id)
        # The error may concern another agent of the batch, or be due to an old index.
        with suppress(TerminalError):
            deletions = yield from shared(recovery.deletions.of_many, partition, item=agent_id)
            return last_among(deletions, erasing=erasing)
        yield from apart()
    return recovery.deletions.last(agent_id, erasing=erasing)


def seeing_admitted(context: Context, agent_id: str, sent: PendingRecord | None) -> Staged[bool]:
    """Whether the batch's shared read finds ``sent`` at the head of its agent.

    If it does not, the call leaves the batch, and has to read the record back itself.
    """
    if sent is not None and (yield from in_batch()):
        yield from awaiting_report(context, sent)
        head, _ = yield from reading_life(context.recovery, agent_id)
        if head.hash == sent.hash:
            return True
        yield from apart()
    return False


def asking_end(recovery: Recovery, agent_id: str) -> Staged[int | None]:
    """The end of an agent's partition, as its leader reports it. None if this process does not
    follow the partition, or the leader has not answered.
    """
    return shared(recovery.followed_ends, item=recovery.partition_of(agent_id))


def reading_version(recovery: Recovery, agent_id: str) -> Staged[int]:
    """An agent's version at the end of the log.

    0 if the agent does not exist, or exists only through a claim that may be undone: a claim that
    was meant for a version before a DELETE revives the id, and its claimer deletes it again.
    """
    end = yield from asking_end(recovery, agent_id)
    head = None if end is None else glanced_head(recovery, agent_id, end)
    if head is not None:
        return head.version if head.exists and not may_be_undone(head) else 0
    partition = recovery.partition_of(agent_id)
    return (yield from shared(_read_versions, recovery, partition, item=agent_id))


def _read_versions(recovery: Recovery, _partition: int, ids: Sequence[str]) -> list[int]:
    heads = (entry.head for entry in agent_heads(recovery, ids))
    versions = {head.agent_id: head.version for head in heads if not may_be_undone(head)}
    return [versions.get(agent_id, 0) for agent_id in ids]


def _read_agents(
    recovery: Recovery, _partition: int, ids: Sequence[str]
) -> list[Recovered | Failed | None]:
    """One result for each id. A repeated id gets None, since callers edit their results."""
    by_id = {result.agent_id: result for result in look_many(recovery, set(ids))}
    return [by_id.pop(agent_id, None) for agent_id in ids]


def auditing(context: Context, record: AuditRecord) -> Staged[object]:
    """Send an audit record, and wait for it only briefly: no work may depend on that topic."""
    return shared(_audit_all, context.publisher, round_trips_of(context.config), item=record)


def _audit_all(
    publisher: Publisher, trips: RoundTrips, records: Sequence[AuditRecord]
) -> Sequence[object]:
    """Send audit records, and wait briefly for their reports. A record that the producer refuses
    gets no report, so the wait then times out. Returns one result for each, as `shared` requires.
    """
    unreported = list(records)  # only its length matters: each report removes one entry
    for record in records:
        publisher.audit(record, on_report=unreported.pop)
    publisher.wait(lambda: not unreported, trips.patience_s(_AUDIT_S, trips=4))
    return records


def awaiting_report(context: Context, sent: PendingRecord) -> Staged[None]:
    """Wait with the batch for a record's acknowledgement.

    If that is late or fails, the call leaves the batch, so that one partition does not hold up the
    others.
    """
    if (yield from in_batch()):
        trips = round_trips_of(context.config)
        with suppress(HeadwaterError):  # the caller's own wait says what that means for the record
            yield from shared(_await_all, context.publisher, trips, item=sent)
        if sent.report is None:
            yield from apart()


def _await_all(
    publisher: Publisher, trips: RoundTrips, sent: Sequence[PendingRecord]
) -> Sequence[object]:
    """Wait briefly for the records' reports. Returns one result for each, as `shared` requires."""
    unreported = list(sent)

    def are_reported() -> bool:
        while unreported and unreported[-1].delivery is not Delivery.SENT:
            unreported.pop()
        return not unreported

    publisher.wait(are_reported, trips.patience_s(_LATE_S, trips=4))
    return sent
