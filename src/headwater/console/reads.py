"""Reads for single pages, made cheap to repeat, because a live page repeats them every second."""

from __future__ import annotations

from collections import defaultdict
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from functools import lru_cache, partial

from headwater.concurrency.locks import SafeLock
from headwater.console.snapshots import SnapshotRows, snapshot_rows
from headwater.errors import HeadwaterError, UndecodableRecord, UnsupportedFormat
from headwater.fleet.failures.audit import read_audit
from headwater.fleet.failures.incidents import Incident, TimelineEntry, timeline
from headwater.fleet.records import AuditRecord, FailureType
from headwater.log.fold import Head
from headwater.log.lifecycle.timeline import Activity
from headwater.log.messages.inboxes import inbox_id, messages_of
from headwater.log.records import StateChange, parse
from headwater.log.snapshots.encoding import Pointer
from headwater.recovery import Recovered, Recovery
from headwater.recovery.history.time_travel import at
from headwater.recovery.history.timeline import TimelineReader
from headwater.state.model import Document
from headwater.state.runtime.entries import runtime_of
from headwater.state.runtime.inbox import InboxCursor, StoredMessage

NEXT_STEP = "next.step"
_LARGE_BYTES = 1 << 20
_SKEW_MS = 600_000
_SHOWN_STEPS = 5
_SEARCHED_MS = 300_000
_TIMELINES, _ACTIVITIES = 8, 10_000


@dataclass(slots=True)
class _IncidentLog:
    """What was found of an incident, and how far the audit and the events were read."""

    records: list[AuditRecord] = field(default_factory=list)
    audit_range: tuple[int, int] | None = None
    event_offsets: dict[tuple[int, frozenset[bytes]], int] = field(default_factory=dict)
    """By partition and the agents that were looked for."""
    claims: set[bytes | None] = field(default_factory=set)
    steps: dict[bytes, StateChange] = field(default_factory=dict)
    lock: SafeLock = field(default_factory=SafeLock)


class PageReads:
    """States and timelines. Thread-safe."""

    def __init__(self, recovery: Recovery) -> None:
        self.recovery = recovery
        self._large: dict[tuple[bytes, str], Recovered] = {}
        self._large_lock = SafeLock()
        self._log_of = lru_cache(32)(lambda _: _IncidentLog())
        self._timeline_of = lru_cache(_TIMELINES)(
            partial(TimelineReader, recovery, most=_ACTIVITIES)
        )
        self._snapshots_of = lru_cache(_TIMELINES)(
            lambda agent_id, before, _chain: snapshot_rows(recovery, agent_id, before)
        )

    def state(self, head: Head, moment: str = "") -> Recovered:
        """The state of an agent whose present head is given, now or at a moment.

        Large states are read one at a time. The last one is kept while that head stays the same, so
        never beyond an erasure.
        """
        recovery, agent_id = self.recovery, head.agent_id
        key = head.hash, moment or str(head.version)
        entry, _ = recovery.lookup(recovery.partition_of(agent_id), agent_id.encode())
        large = entry is not None and sum(each.size for each in entry.snapshots) > _LARGE_BYTES
        with self._large_lock if large else nullcontext():
            if (known := self._large.get(key)) is not None:
                return known
            found = at(recovery, agent_id, moment) if moment else recovery.recover(agent_id)
            if found.size_bytes > _LARGE_BYTES:
                self._large = {(head.hash, str(found.version)): found}
            return found

    def activities(self, agent_id: str) -> list[Activity]:
        """The newest of an agent's timeline, oldest first."""
        return self._timeline_of(agent_id).read()

    def snapshots(self, agent_id: str, before: Pointer | None) -> SnapshotRows:
        """A page of an agent's snapshots. It is read again only if the agent's chain has changed,
        or if the agent was deleted.
        """
        recovery = self.recovery
        entry, _ = recovery.lookup(recovery.partition_of(agent_id), agent_id.encode())
        chain = entry and entry.snapshots, recovery.deletions.last(agent_id)
        return self._snapshots_of(agent_id, before, chain)

    def inbox(self, agent_id: str, document: Document) -> list[StoredMessage]:
        """The messages that the agent with this state can still take."""
        found = self.recovery.recover_or_empty(inbox_id(agent_id, self.recovery.partitions))
        cursor = InboxCursor.of(runtime_of(document))
        return list(cursor.select(messages_of(found.agent.document), ()))

    def timeline(self, incident: Incident) -> list[TimelineEntry]:
        """The timeline of `headwater incident` by time, and the first steps of recovered agents."""
        known, outcome = self._log_of(incident.failure_id), incident.outcome
        recovered: defaultdict[int, set[bytes]] = defaultdict(set)
        for item in outcome.items if outcome else ():
            if item.ok:
                recovered[self.recovery.partition_of(item.agent_id)].add(item.agent_id.encode())
        with known.lock:
            self._read_audit(incident, known)
            for partition, keys in recovered.items():
                with suppress(HeadwaterError):  # the audit is worth showing without it
                    self._find_steps(incident, partition, frozenset(keys), known)
            first, *others = timeline(incident, known.records)
            steps = sorted(known.steps.values(), key=lambda change: change.created_at)
            others += [_step_entry(change, first.at) for change in steps[:_SHOWN_STEPS]]
        return [first, *sorted(others, key=lambda entry: entry.at)]

    def _read_audit(self, incident: Incident, known: _IncidentLog) -> None:
        """All of it again if the audit has changed, because an erasure rewrites old records."""
        config = self.recovery.config
        offsets = self.recovery.scans.topic("audit").range(0)
        if offsets != known.audit_range:
            records = read_audit(config, max(0, incident.first_symptom_at - _SKEW_MS))
            known.records = [each for each in records if each.failure_id == incident.failure_id]
            known.audit_range = offsets

    def _find_steps(
        self, incident: Incident, partition: int, keys: frozenset[bytes], known: _IncidentLog
    ) -> None:
        """Look for the first changes of these agents under claims that followed the failure.

        Among all of them, because any one may wait or be paused for long after its recovery.
        """
        recovery = self.recovery
        missing = min(len(keys), _SHOWN_STEPS) - len(keys & known.steps.keys())
        if missing <= 0:
            return
        silent = incident.type == FailureType.NODE_FAILURE
        since = incident.first_symptom_at if silent else incident.detected_at
        until = max(since, incident.outcome.finished_at if incident.outcome else 0) + _SEARCHED_MS
        failed = incident.failure.context.get("incarnation") if silent and incident.failure else ""
        topic = recovery.undecided.topic("events")
        _, newest = topic.range(partition)
        offsets = [topic.first_after(partition, ms) for ms in (since, until)]
        start, end = (newest if offset is None else offset for offset in offsets)
        start = known.event_offsets.get((partition, keys), start)
        for event in recovery.events(partition, keys, start, end):
            if (key := event.key() or b"") in known.steps:
                continue
            with suppress(UndecodableRecord, UnsupportedFormat):
                change = parse(key, event.value())
                if change.kind == "CLAIM" and change.incarnation.hex() != failed:
                    known.claims.add(change.nonce)
                elif change.kind == "CHANGE" and change.nonce in known.claims:
                    known.steps[key] = change
                    if not (missing := missing - 1):
                        return
        known.event_offsets[partition, keys] = end


def _step_entry(change: StateChange, start: int) -> TimelineEntry:
    return TimelineEntry(
        at=change.created_at,
        after_ms=change.created_at - start,
        actor=f"node:{change.node_id}",
        action=NEXT_STEP,
        message=f"agent {change.agent_id} changed its state on {change.node_id}",
        detail={},
    )
