"""Admits the records of one events partition, and collects the changes for the next commit.

Holds the heads of recent agents, not their states. :meth:`ChangeAccumulator.take` is given the
records, and :meth:`ChangeAccumulator.harvest` returns what to commit. Its only I/O is to look up
older agents and checkpoints.
"""

from __future__ import annotations

import logging
from collections.abc import Container, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import islice

from confluent_kafka import Message
from msgspec.structs import replace

from headwater.config.checkpoint_policy import CheckpointPolicies
from headwater.config.tables import merge_own_policy
from headwater.diagnostics.text import Content, Throttle, suggested
from headwater.errors import HeadwaterError, UndecodableRecord, UnsupportedFormat
from headwater.kafka.consume.transaction_outcomes import header_pairs
from headwater.kafka.offsets import offset_of
from headwater.log.chain import partition_of
from headwater.log.checkpoint_markers import (
    CheckpointType,
    Forget,
    Note,
    PolicyChange,
    read_note,
    read_policy,
)
from headwater.log.checkpoints import POLICY_KEY, id_by_policy, mark, noted
from headwater.log.fold import (
    OUTSIDE,
    PATCHING,
    RESETTING,
    Admission,
    Head,
    genesis,
    is_in_parts,
)
from headwater.log.large_patches import decode_large
from headwater.log.lifecycle.deletions import (
    DELETED,
    DELETION_KEYS,
    ERASES,
    KEEPS,
    Deletion,
    decode_deletion,
    deletion_mark,
)
from headwater.log.lifecycle.entry import (
    LIFE_HEADER,
    LIFE_KEY,
    LOST_LIFE,
    NO_LIFE,
    RUNTIME_MARK,
    life_in,
    may_hide_wait,
)
from headwater.log.messages.dead_letters import DeadLetter, Header, dead_letter
from headwater.log.messages.inboxes import inbox_id, is_inbox
from headwater.log.records import NO_PATCH, READERS, SKIPPED, StateChange, parse
from headwater.log.snapshots.encoding import IndexEntry, Pointer
from headwater.log.snapshots.full_and_incremental import decode_entry
from headwater.log.snapshots.index_lists import (
    PUT,
    UNMARKED,
    WITH_POLICY,
    AgentFacts,
    Rows,
    changes_between,
    key_in,
    rows_of,
    wait_rows,
)
from headwater.log.snapshots.life_table import LifeTable

from .checkpoints.known_ids import NotedCheckpoints
from .checkpoints.policy import OFF, CheckpointSchedule, triggered
from .index.derivation import UNREADABLE, facts_of
from .index.recent import RecentIndex
from .store import Committed
from .tracked import Batch, Chain, Tracked

log = logging.getLogger("headwater.compactor")

_SWEEP = 100
_SWEEP_MS = 100
_LISTED_AT_ONCE = 1000
_DUE_A_COMMIT = 250
"""After an outage, all checkpoints may be due. Their agents are in memory until the commit."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Parked:
    """Where a partition stopped, why, and what an operator can do."""

    offset: int
    reason: str
    remedy: str


@dataclass(slots=True)
class _Pending:
    start: int
    agents: list[Tracked] = field(default_factory=list)
    dead_letters: list[DeadLetter] = field(default_factory=list)
    events: int = 0
    refused: int = 0
    due: int = 0
    size_bytes: int = 0
    is_awaited: bool = False
    began_at: int = 0


class ChangeAccumulator:
    """Heads and pending changes of one partition.

    It continues from what is ``committed``. An agent's entry is read and decoded at its first
    event. Calls that have to read raise Headwater's errors, after which it must be replaced.

    ``gap`` is the offset of a record that came too early after a seek. Then read again from
    ``next_offset``: if the same record comes first once more, nothing is missing.

    One that ``replays`` is given complete ranges, and so looks for no gaps. It stops before a
    deletion until the agent's earlier changes are harvested, so that these get their snapshots.
    """

    def __init__(
        self,
        partition: int,
        partitions: int,
        committed: Committed,
        segment_bytes: int,
        policies: CheckpointPolicies = OFF,
        *,
        replays: bool = False,
    ) -> None:
        self._replays = replays
        position = committed.position
        self.partition = partition
        self.parked: Parked | None = None
        self.gap: int | None = None
        self.committed_offset = position.next_offset
        self.awaited_offset = 0
        """The reconciler reads the lists once they are committed up to here."""
        self.is_complete = self._was_complete = committed.is_complete
        """As `RootPointer` says. The reconciler sets it."""
        self.index = RecentIndex(committed.records, committed.older)
        self.lives = LifeTable(partitions, self.index, self._head_of)
        self.waits = committed.waits
        self._sought = position.next_offset
        """The offset of the last seek. Only there can the client have left records out."""
        self._partitions = partitions
        self._position = position
        self._segment_bytes = segment_bytes
        self._agents: dict[bytes, Tracked] = {}
        self._noted = NotedCheckpoints(committed.checkpoint_keys)
        self._pending = _Pending(position.next_offset)
        self._skips = committed.skips
        self._skipped = frozenset(skip.digest for skip in self._skips.values())
        self._throttle = Throttle(1.0)
        self._schedule = CheckpointSchedule(policies, partial(self.index.get, POLICY_KEY))
        self._watching = any(policy.looks_at_changes for _, policy in policies.all)
        """Whether any checkpoint policy depends on patches. If none does, they are not decoded."""
        by_time = any(policy.interval_ms is not None for _, policy in policies.all)
        self._unswept: Iterator[bytes] = (
            iter([key for key in committed.records if not key.startswith(b"!")])
            if committed.older is None
            else self.listed(UNMARKED if by_time else WITH_POLICY)
        )
        self._swept_ms = 0
        self._is_swept = self._needs_pages = False
        self.has_more_due = True
        """Whether :meth:`remind` has left work for its next call."""

    def listed(self, prefix: bytes) -> Iterator[bytes]:
        """The agents with a row of this prefix, as of the last commits. Any thread may ask."""
        older, start = self.index.older, prefix
        while older is not None and (rows := older.rows(prefix, start, _LISTED_AT_ONCE)):
            yield from map(key_in, rows)
            start = rows[-1] + b"\0"

    @property
    def next_offset(self) -> int:
        """Offset of the next record to process."""
        return self._position.next_offset

    @property
    def pending_bytes(self) -> int:
        """Bytes of the records since the last harvest."""
        return self._pending.size_bytes

    @property
    def pending_events(self) -> int:
        """The number of records since the last harvest."""
        return self._pending.events

    @property
    def pending_agents(self) -> int:
        """The number of agents that have changed since the last harvest."""
        return len(self._pending.agents)

    @property
    def holds_back_due(self) -> bool:
        """Whether further checkpoints by time have to wait for the next harvest."""
        return self._pending.due >= _DUE_A_COMMIT

    @property
    def is_awaited(self) -> bool:
        """Whether something takes effect only with the next commit: a checkpoint, a deletion, a
        due time, a dead letter, complete lists, or the position of a parked partition.
        """
        if self.committed_offset < self.awaited_offset:
            return True
        pending = self._pending
        is_completed = self.is_complete != self._was_complete or self.waits.needs_commit
        return bool(pending.is_awaited or pending.dead_letters or is_completed or self.parked)

    @property
    def has_pending(self) -> bool:
        """Whether there are changes to commit."""
        pending = self._pending
        has_changed = bool(pending.agents or self.index.before or self.waits.needs_commit)
        is_completed = self.is_complete != self._was_complete and pending.start > 0
        has_read = self._position.next_offset > pending.start
        return has_read or has_changed or is_completed or self.holds_back_due

    def take(self, messages: Sequence[Message]) -> None:
        """Process records in order, until one parks the partition, or has to be read again."""
        if self.parked is not None or not messages:
            return
        self._pending.began_at = self._pending.began_at or messages[0].timestamp()[1]
        self._take_records(messages)

    def _take_records(self, messages: Sequence[Message]) -> None:
        # The loop runs for each event, so its fast path is inlined and uses local names for speed.
        agents, pending, position = self._agents, self._pending, self._position
        skips, segment_bytes = self._skips, self._segment_bytes
        has_loaded_entries = False
        for message in messages:
            offset = offset_of(message)
            if offset != position.next_offset:
                if offset < position.next_offset:
                    continue  # from before a seek
                if not self._follows(offset):
                    return
                position.next_offset = offset
            key, value = message.key(), message.value()
            # A record that an operator has skipped must be decoded, and so counts as unknown.
            agent = None if key is None or offset in skips else agents.get(key)
            if agent is not None and value is not None:
                # The fast path: admit the same owner's next change without decoding it.
                if agent.pending_bytes + len(value) > segment_bytes and agent.patches:
                    agent.seal(offset)  # first: an increment ends at the head before this record
                patch = agent.extend(value)
                if patch is not None:
                    agent.patches.append(patch)
                    agent.pending_bytes += len(patch)
                    pending.size_bytes += len(value)
                    if not agent.dirty:  # `_set_dirty`, inlined
                        agent.dirty = True
                        pending.agents.append(agent)
                    if self._watching or RUNTIME_MARK in patch:
                        self._inspect_patch(agent, patch)
                    pending.events += 1
                    position.next_offset = offset + 1
                    continue
            if agent is None and not has_loaded_entries:
                self._load_entries(messages)
                has_loaded_entries = True
            if not self._take_slowly(message, offset, key, value):
                return
            pending.events += 1
            position.next_offset = offset + 1

    def _inspect_patch(self, agent: Tracked, patch: bytes) -> None:
        """Apply what a patch on the fast path means for the agent's life and checkpoints."""
        if RUNTIME_MARK in patch:
            self.lives.take_patch(agent.key, patch)
        if self._watching:
            self._checkpoint_if_triggered(agent, patch)

    def _load_entries(self, messages: Sequence[Message]) -> None:
        """Read the index entries of all their agents at once, instead of one by one."""
        keys = dict.fromkeys(each.key() for each in messages)
        self.index.load(each for each in keys if each and not each.startswith(b"!"))

    def check_next(self) -> None:
        """Check that the next record is the one at ``next_offset``. Call this after each seek, and
        after an error in place of records.
        """
        self._sought = self._position.next_offset

    def end_at(self, offset: int) -> None:
        """The partition ends at ``offset`` for now. Markers of transactions may come before it."""
        if self.parked is None and offset > self.next_offset and self._follows(offset):
            self._position.next_offset = offset

    def _follows(self, offset: int) -> bool:
        """Whether there is no record between ``next_offset`` and ``offset``. The client delivers
        records in order, so it can only have left some out where it began to read.
        """
        if self.next_offset == self._sought and offset != self.gap and not self._replays:
            self.gap = offset
            return False
        return True

    def park(self, reason: str, remedy: str) -> None:
        """Stop processing records."""
        if self.parked is None:
            self.parked = Parked(offset=self.next_offset, reason=reason, remedy=remedy)

    def remind(self, now_ms: int, isolated: Container[str] = ()) -> None:
        """Make the checkpoints that are due at ``now_ms`` (ms since 1970), also of idle agents.
        Those of agents on ``isolated`` nodes wait for another interval.
        """
        if self.index.older is not None:
            self.index.older.check()
        self.lives.adopt_proposed(self.next_offset)
        self.waits.adopt(self.lives, self.next_offset)
        has_more = self.lives.wake_due(now_ms)
        if not self._is_swept and now_ms - self._swept_ms >= _SWEEP_MS:
            self._swept_ms = now_ms
            self._sweep(now_ms)
        if due := list(islice(self._schedule.due(now_ms), _DUE_A_COMMIT - self._pending.due)):
            self.index.load(due)
        self._pending.due += len(due)
        self.has_more_due = has_more or not self._is_swept or self.holds_back_due
        for key in due:
            agent = self._agents.get(key) or self._load(key)
            if agent is not None and agent.head.exists:
                self._agents[key] = agent
                if agent.head.node_id in isolated:
                    self._schedule.changed(key, now_ms)
                elif agent.head.version > agent.marked_version:
                    self._mark_by_policy(agent, CheckpointType.AUTOMATIC, now_ms)

    def _sweep(self, now_ms: int) -> None:
        """Schedule checkpoints for agents that changed before this instance took over. Looks at a
        few at a time, because there may be a million.
        """
        unswept = list(islice(self._unswept, _SWEEP))
        self._is_swept = not unswept
        keys = [key for key in unswept if key not in self._agents]
        own = self.index.peek(POLICY_KEY, keys)
        for key, value, policy in zip(keys, self.index.peek(b"", keys), own, strict=True):
            try:
                entry = decode_entry(value)
            except HeadwaterError:
                continue  # reported at the agent's next event
            if entry.head.version > entry.checkpoint_version:
                last_ms = entry.checkpoint_at or entry.head.updated_at
                self._schedule.changed(key, min(last_ms, now_ms), policy)

    def _checkpoint_if_triggered(self, agent: Tracked, patch: bytes) -> None:
        found = triggered(self._schedule.policy(agent.key), patch)
        if found is not None:
            self._mark_by_policy(agent, found, agent.head.updated_at)

    def _mark_by_policy(self, agent: Tracked, type_: CheckpointType, now_ms: int) -> None:
        head = agent.head
        name = id_by_policy(type_.value, head.version)
        agent.mark(mark(head, name, type_.value, created_at=now_ms))
        self._set_dirty(agent)

    def _set_dirty(self, agent: Tracked) -> None:
        if not agent.dirty:
            agent.dirty = True
            self._pending.agents.append(agent)

    def harvest(self, now_ms: int = 0) -> Batch:
        """Return all pending changes, and begin the next batch."""
        pending = self._pending
        position = replace(self._position)
        self._pending = _Pending(position.next_offset)
        for agent in pending.agents:
            agent.marked_at = agent.marked_at or now_ms
            if agent.version > agent.marked_version:
                if not (agent.listed and agent.listed.exists and agent.listed.is_unmarked):
                    agent.marked_at = max(agent.marked_at, now_ms)  # its interval begins
                # The clock of the process that made the checkpoint may be ahead.
                self._schedule.changed(agent.key, min(agent.marked_at, now_ms or agent.marked_at))
        rows, self._was_complete = self._changed_rows(pending.agents), self.is_complete
        self._needs_pages = self.lives.needs_pages and not self._replays
        return Batch(
            start=pending.start,
            position=position,
            agents=[agent.harvest(position.next_offset) for agent in pending.agents],
            dead_letters=[replace(letter, found_at=now_ms) for letter in pending.dead_letters],
            events=pending.events,
            refused=pending.refused,
            size_bytes=pending.size_bytes,
            skips=self._skipped,
            records=self.index.harvest(agent.key for agent in pending.agents),
            rows=rows,
            is_complete=self._was_complete,
            began_at=pending.began_at,
        )

    def _changed_rows(self, dirty: list[Tracked]) -> Rows:
        index, rows = self.index, Rows()
        for key in self.waits.harvest():  # an older compactor may have built lists without them
            rows |= dict.fromkeys(wait_rows(key, self.lives.get(key)), PUT)
        keys = {key.removeprefix(LIFE_KEY).removeprefix(POLICY_KEY) for key in index.before}
        for key in keys.union(agent.key for agent in dirty):
            if key.startswith(b"!") or is_inbox(key):
                continue
            before, after = self._facts(key)
            if before != after or key in keys:
                life = index.get(LIFE_KEY, key)
                former = life_in(index.before.get(LIFE_KEY + key, life))
                former = NO_LIFE if former is LOST_LIFE else former  # so that its duty is listed
                rows |= changes_between(
                    rows_of(key, before, former), rows_of(key, after, life_in(life))
                )
        return dict(sorted(rows.items()))

    def _facts(self, key: bytes) -> tuple[AgentFacts, AgentFacts]:
        """What an agent's rows were of at the last harvest, and what they are of now."""
        try:
            agent = self._agents.get(key) or self._load(key)
        except UnsupportedFormat:
            return UNREADABLE, UNREADABLE
        own = self.index.get(POLICY_KEY, key)
        unborn = AgentFacts(has_policy=bool(self.index.before.get(POLICY_KEY + key, own)))
        if agent is None:
            return unborn, AgentFacts(has_policy=bool(own))
        before, agent.listed = agent.listed, facts_of(agent.head, agent.marked_version, own)
        return before or unborn, agent.listed

    def committed(self, batch: Batch, kept: int) -> list[Pointer]:
        """The last harvest is committed. Forgets finished agents, and all but ``kept`` others, as
        far as the pages have them. Returns their snapshots, which need not stay cached either.
        """
        self.committed_offset = batch.position.next_offset
        self.lives.committed(batch.rows)
        if self._needs_pages and self.index.older is not None:
            self.index.older.invalidate()
        self._noted.trim(self._pending.agents, kept)
        changed = {agent.key for agent in self._pending.agents}
        gone = self.index.forget(kept, changed, self._finished_with)
        agents = filter(None, [self._agents.pop(key, None) for key in gone])
        return [pointer for agent in agents for pointer in agent.chain.pointers]

    def _finished_with(self, key: bytes) -> tuple[bytes, ...]:
        """A loaded agent and its inbox, if it is deleted, or finished and released; else none."""
        agent = self._agents.get(key)
        if agent is None or (head := agent.head).owned:
            return ()
        if not (head.deleted or self.lives.get(key).is_finished):
            return ()
        uncached = inbox_id.__wrapped__  # its cache would fill with finished agents
        return key, uncached(head.agent_id, self._partitions).encode()

    def _take_slowly(
        self, message: Message, offset: int, key: bytes | None, value: bytes | None
    ) -> bool:
        """Decode and process a record. False if it parks the partition, or has to wait."""
        change: StateChange | None = None
        headers = None
        try:
            change = parse(key, value, self._skipped)
            if change.kind == SKIPPED:
                self._skip(message, offset, change)
            elif self._replays and change.kind == "DELETE" and self._agent(change).has_changes:
                return False
            elif change.kind not in OUTSIDE:
                self._admit(self._agent(change), change, value or b"", offset)
            elif change.kind == "PART":
                # Counts towards the next commit, which reads it again.
                self._pending.size_bytes += len(change.patch)
            elif (own := read_policy(change)) is not None:
                self._change_policy(self._agent(change), own)
            elif change.patch:
                self._note(self._agent(change), change)
            elif change.agent_id != READERS:
                headers = header_pairs(message)
                if note := dict(headers).get(LIFE_HEADER):
                    has_timer = self.lives.take_note(self._agent(change).head, change, note)
                    self._pending.is_awaited |= has_timer
        except UndecodableRecord as error:
            self._add_dead_letter(message, offset, str(error), headers=headers)
        except UnsupportedFormat as error:
            command = (
                suggested(f"skip-record {self.partition}@{offset} --reason TEXT")
                if change is None
                else suggested("repair", change.agent_id)
            )
            remedy = f"if no release can read it: {command}"
            self.parked = Parked(offset=offset, reason=str(error), remedy=remedy)
            return False
        return True

    def _skip(self, message: Message, offset: int, change: StateChange) -> None:
        """Write a skipped record to dead-letters as a whole: it may be an acknowledged change."""
        skip = self._skips.get(offset)
        why = f"skipped by {skip.decided_by}: {skip.reason}" if skip else "copy of a skipped record"
        own = partition_of(change.agent_id.encode(), self._partitions) == self.partition
        agent = self._agent(change) if own else None
        self._add_dead_letter(message, offset, why, whole=True)
        if agent is not None:
            self._admit(agent, change, change.skipped, offset)

    def _agent(self, change: StateChange) -> Tracked:
        key = change.agent_id.encode()
        agent = self._agents.get(key)
        if agent is not None:
            return agent
        right = partition_of(key, self._partitions)
        if right != self.partition:
            raise UndecodableRecord(
                f"agent {change.agent_id!r} belongs in partition {right}, not {self.partition}"
            )
        agent = self._load(key)
        if agent is None:
            self._watch(key)
            head = genesis(change.agent_id)
            return Tracked(key, head, Chain((), 0, head.hash, head))
        return agent

    def _head_of(self, key: bytes) -> Head | None:
        """None also for an undecodable entry, which parks the partition at its own next event."""
        try:
            agent = self._agents.get(key) or self._load(key)
        except UnsupportedFormat:
            return None
        return None if agent is None else agent.head

    def _load(self, key: bytes) -> Tracked | None:
        if not (value := self.index.get(b"", key)):
            return None
        try:
            entry = decode_entry(value)
        except HeadwaterError as error:
            # The event may be valid, but cannot be admitted without the agent's head.
            raise UnsupportedFormat(f"index entry of agent {key.decode()!r}: {error}") from error
        kept = entry.checkpoint_version, entry.checkpoint_at, entry.prev
        agent = self._agents[key] = Tracked(key, entry.head, _chain_of(entry), *kept)
        own = self.index.before.get(POLICY_KEY + key, self.index.get(POLICY_KEY, key))
        agent.listed = facts_of(entry.head, entry.checkpoint_version, own)
        self.index.take_entry(key)
        self._watch(key)
        return agent

    def _watch(self, key: bytes) -> None:
        if self.index.get(POLICY_KEY, key):
            self._watching |= self._schedule.policy(key).looks_at_changes

    def _admit(self, agent: Tracked, change: StateChange, value: bytes, offset: int) -> None:
        before = agent.head
        if change.kind in RESETTING and agent.patches:
            agent.seal(offset)
        admission = agent.take(change, value)
        if admission is not Admission.ADMITTED:
            self._refuse(admission, change, offset)
            return
        agent.prev = before.hash if change.kind == "CLAIM" else None
        self._agents[agent.key] = agent
        if is_inbox(agent.key):  # each of its records may wake an agent
            agent.refuse_next()
        patch = change.patch if change.kind in PATCHING else b""
        large = decode_large(patch, offset)
        if large is None and is_in_parts(patch):
            patch = NO_PATCH
        self.lives.take(before, agent.head, change, patch if large is None else large.summary)
        if large is not None and before.owned and may_hide_wait(large.summary):
            self.lives.set_wait(agent.key, None)
        if change.kind in RESETTING:
            self._take_reset(agent, change, patch, offset)
        elif patch:
            agent.patches.append(patch)
            # Patches after a large one go into the next increment.
            agent.pending_bytes += len(patch) if large is None else large.size
            if self._watching:
                self._checkpoint_if_triggered(agent, patch if large is None else large.summary)
        agent.in_parts |= large is not None
        self._pending.size_bytes += len(value)
        self._set_dirty(agent)
        if change.kind == "CHECKPOINT" and change.patch:
            self._note(agent, change)

    def _take_reset(self, agent: Tracked, change: StateChange, patch: bytes, offset: int) -> None:
        agent.begin_anew(offset, patch, erases=change.patch == ERASES)
        self._pending.is_awaited = True
        if change.kind == "DELETE":
            self._take_deletion(agent, change)

    def _take_deletion(self, agent: Tracked, change: StateChange) -> None:
        """Move the agent's own policy into the record of its deletion."""
        own = self.index.get(POLICY_KEY, agent.key)
        if change.patch == KEEPS and (earlier := self._last_deletion(agent)) is not None:
            own = earlier.returning_policy(agent.head.version - 1, own)
        if (marked := deletion_mark(agent.head, change, own)) is not None:
            agent.mark(marked)
            if change.patch == KEEPS:
                agent.deletion = Deletion.of(marked)
        self._set_policy(agent, b"")

    def _take_undoing(self, agent: Tracked, note: Note) -> None:
        """A deleted agent's policy returns with its checkpoints: at the one that a restore makes
        first. The RESTORE itself does not tell, since a fork to the id writes one, too.
        """
        deletion = self._last_deletion(agent) if note.type == CheckpointType.AUTOMATIC else None
        if deletion is not None and deletion.is_undone_by(note.id):
            own = self.index.get(POLICY_KEY, agent.key)
            self._set_policy(agent, deletion.returning_policy(agent.head.version, own))

    def _last_deletion(self, agent: Tracked) -> Deletion | None:
        if agent.deletion is not None or is_inbox(agent.key):
            return agent.deletion
        (value,) = self.index.peek(DELETION_KEYS[DELETED], [agent.key])
        with suppress(UndecodableRecord):  # the event counts, whatever the copy in the index is
            return decode_deletion(value) if value else None
        return None

    def _change_policy(self, agent: Tracked, change: PolicyChange) -> None:
        before = self.index.get(POLICY_KEY, agent.key)
        self._set_policy(agent, merge_own_policy(before, change.policy, change.names))

    def _set_policy(self, agent: Tracked, own: bytes) -> None:
        if own == self.index.get(POLICY_KEY, agent.key) or is_inbox(agent.key):
            return
        self._watching |= self._schedule.override(agent.key, own).looks_at_changes
        self.index.put(POLICY_KEY, agent.key, own)
        # Retention reads it from the index, which has nothing of a new agent yet.
        self._pending.is_awaited |= agent.head.sequence > 0
        if agent.head.exists:
            self._set_dirty(agent)  # the next harvest schedules it again

    def _note(self, agent: Tracked, change: StateChange) -> None:
        note, head = read_note(change), agent.head
        if note is None or not head.exists:
            return
        made = {"node_id": change.node_id, "created_at": change.created_at}
        if isinstance(note, Forget):
            gone = mark(head, note.forget, CheckpointType.MANUAL.value, deleted=True, **made)
            agent.mark(gone)
        elif self._noted.add(agent, change, note.id):
            agent.mark(mark(head, note.id, note.type, **noted(note), **made))
            self._take_undoing(agent, note)
        else:
            return
        self._pending.is_awaited = True
        self._set_dirty(agent)

    def _refuse(self, admission: Admission, change: StateChange, offset: int) -> None:
        position = self._position
        self._pending.refused += 1
        if admission is Admission.REPEAT:
            position.repeats += 1
        elif admission is Admission.STALE:
            position.stale += 1
        elif admission is Admission.SKIPPED:
            return  # counted as a dead letter
        else:
            position.conflicts += 1
        if (skipped := self._throttle.allow()) is not None:
            log.info(
                "refused events[%d]@%d: %s %s of agent %r by node %r (and %d more before it)",
                self.partition, offset, admission.value, change.kind, change.agent_id,
                change.node_id, skipped,
            )  # fmt: skip

    def _add_dead_letter(
        self,
        message: Message,
        offset: int,
        reason: str,
        *,
        whole: bool = False,
        headers: tuple[Header, ...] | None = None,
    ) -> None:
        letter = dead_letter(
            topic=message.topic() or "",
            partition=self.partition,
            offset=offset,
            reason=reason,
            key=message.key(),
            value=message.value(),
            headers=header_pairs(message) if headers is None else headers,
            found_at=0,  # set by `harvest`, which knows the time
            whole=whole,
        )
        self._position.dead_letters += 1
        self._pending.dead_letters.append(letter)
        self._pending.size_bytes += len(message.value() or b"")
        if (skipped := self._throttle.allow()) is not None:
            log.warning(
                "dead letter: events[%d]@%d: %s (and %d more before it)",
                self.partition, offset, Content(letter.reason), skipped,
            )  # fmt: skip


def _chain_of(entry: IndexEntry) -> Chain:
    head, pointers = entry.head, entry.snapshots
    if pointers:
        version, changed = pointers[-1].to_version, entry.changed_fields
        return Chain(pointers, version, entry.snapshot_hash, None, changed_fields=changed)
    return Chain((), head.version, head.hash, head)
