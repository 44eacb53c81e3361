"""Admits the records of one events partition, and collects the changes for the next commit.

The accumulator holds the heads of recent agents, not their states. :meth:`ChangeAccumulator.take`
receives the records, and :meth:`ChangeAccumulator.harvest` returns what to commit. The only I/O is
to look up older agents and checkpoints.

An agent's *life entry* is its record in the index with its kind, status, labels and wait. The
*lists* are the index's sorted ids by stage, label or due time, and the *pages* locate its records.
A *note* is a request in an event: for a checkpoint, or for a change of the life entry. To *mark* an
agent is to give it a checkpoint. Keys that begin with "!" are not the ids of agents.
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
    Admission,
    Head,
    genesis,
    is_in_parts,
    resets,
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

_SWEEP_AGENTS = 100
_SWEEP_INTERVAL_MS = 100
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
    """What has accumulated since the last harvest. Most fields become those of a `Batch`."""

    start: int
    agents: list[Tracked] = field(default_factory=list)
    dead_letters: list[DeadLetter] = field(default_factory=list)
    events: int = 0
    refused: int = 0
    due_agents: int = 0
    """How many agents were taken from the checkpoint schedule."""
    size_bytes: int = 0
    is_awaited: bool = False
    """Whether a checkpoint, a reset, a policy or a due time waits for the commit."""
    began_at: int = 0


class ChangeAccumulator:
    """The heads and pending changes of one partition.

    The accumulator continues from what is ``committed``. It reads and decodes an agent's index
    entry at the agent's first event. A call that has to read may raise Headwater's errors, after
    which the accumulator must be replaced.

    With ``replays``, the caller passes complete ranges, so there is no check for gaps. The
    accumulator then also stops before a deletion until the agent's earlier changes are harvested,
    so that those changes get their snapshots.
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
        self.suspect_offset: int | None = None
        """The offset of a record that came too early after a seek. The caller then reads again from
        ``next_offset``. If the same record comes first once more, nothing is missing.
        """
        self.committed_offset = position.next_offset
        self.awaited_offset = 0
        """The reconciler reads the lists once they are committed up to here."""
        self.is_complete = committed.is_complete
        """Whether the life entries have all that only ``routes`` had. The reconciler sets this."""
        self._was_complete = committed.is_complete
        """The value of ``is_complete`` at the last harvest."""
        self.index = RecentIndex(committed.records, committed.older)
        self.lives = LifeTable(partitions, self.index, self._head_of)
        self.waits = committed.waits
        self._seek_offset = position.next_offset
        """The offset of the last seek. Only there can the client have left records out."""
        self._partitions = partitions
        self._position = position
        self._segment_bytes = segment_bytes
        self._agents: dict[bytes, Tracked] = {}
        self._noted = NotedCheckpoints(committed.checkpoint_keys)
        self._pending = _Pending(position.next_offset)
        self._skips = committed.skips
        """The decisions of operators to skip records, by offset."""
        self._skipped_digests = frozenset(skip.digest for skip in self._skips.values())
        self._throttle = Throttle(1.0)
        self._schedule = CheckpointSchedule(policies, partial(self.index.get, POLICY_KEY))
        self._watches_patches = any(policy.looks_at_changes for _, policy in policies.all)
        """Whether any checkpoint policy depends on patches. If none does, they are not decoded."""
        has_intervals = any(policy.interval_ms is not None for _, policy in policies.all)
        self._unswept: Iterator[bytes] = (
            iter([key for key in committed.records if not key.startswith(b"!")])
            if committed.older is None
            else self.listed(UNMARKED if has_intervals else WITH_POLICY)
        )
        """The agents that :meth:`_sweep` has yet to check."""
        self._swept_ms = 0
        self._is_swept = False
        self._needs_pages = False
        """Whether the pages and lists must be rebuilt once the last harvest is committed."""
        self.has_more_due = True
        """Whether :meth:`run_due` has left work for its next call."""

    def listed(self, prefix: bytes) -> Iterator[bytes]:
        """Yield the agents with a row of this prefix, as of the last commits. Thread-safe."""
        older = self.index.older
        start = prefix
        while older is not None and (rows := older.rows(prefix, start, _LISTED_AT_ONCE)):
            yield from map(key_in, rows)
            start = rows[-1] + b"\0"  # the smallest row after the last one

    @property
    def next_offset(self) -> int:
        """Offset of the next record to process."""
        return self._position.next_offset

    @property
    def pending_bytes(self) -> int:
        """Bytes of the admitted records, parts and dead letters since the last harvest."""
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
        return self._pending.due_agents >= _DUE_A_COMMIT

    @property
    def is_awaited(self) -> bool:
        """Whether something waits for the next commit: a checkpoint, a deletion or restore, a
        policy, a due time, a dead letter, the lists, or the position of a parked partition. Even a
        few events are then committed soon.
        """
        if self.committed_offset < self.awaited_offset:
            return True
        pending = self._pending
        completes_lists = self.is_complete != self._was_complete or self.waits.needs_commit
        return bool(pending.is_awaited or pending.dead_letters or completes_lists or self.parked)

    @property
    def has_pending(self) -> bool:
        """Whether there are changes to commit."""
        pending = self._pending
        has_changed = bool(pending.agents or self.index.before or self.waits.needs_commit)
        completes_lists = self.is_complete != self._was_complete and pending.start > 0
        has_read = self._position.next_offset > pending.start
        return has_read or has_changed or completes_lists or self.holds_back_due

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
                if not self._may_advance_to(offset):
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
                    if self._watches_patches or RUNTIME_MARK in patch:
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
        if self._watches_patches:
            self._checkpoint_if_triggered(agent, patch)

    def _load_entries(self, messages: Sequence[Message]) -> None:
        """Read the index entries of all agents in ``messages`` at once, instead of one by one."""
        keys = dict.fromkeys(message.key() for message in messages)
        self.index.load(key for key in keys if key and not key.startswith(b"!"))

    def check_next(self) -> None:
        """Check that the next record is the one at ``next_offset``. Call this after each seek, and
        after an error in place of records.
        """
        self._seek_offset = self._position.next_offset

    def end_at(self, offset: int) -> None:
        """Advance to ``offset``, the current end of the partition, past any transaction markers."""
        if self.parked is None and offset > self.next_offset and self._may_advance_to(offset):
            self._position.next_offset = offset

    def _may_advance_to(self, offset: int) -> bool:
        """Whether there is no record between ``next_offset`` and ``offset``. Sets
        ``suspect_offset`` if there may be one.

        The client delivers records in order, so it can only have left some out where it began to
        read.
        """
        is_first_after_seek = self.next_offset == self._seek_offset
        is_confirmed = offset == self.suspect_offset  # a second read began at the same record
        if is_first_after_seek and not is_confirmed and not self._replays:
            self.suspect_offset = offset
            return False
        return True

    def park(self, reason: str, remedy: str) -> None:
        """Stop processing records."""
        if self.parked is None:
            self.parked = Parked(offset=self.next_offset, reason=reason, remedy=remedy)

    def run_due(self, now_ms: int, isolated: Container[str] = ()) -> None:
        """Do the work that no event triggers: adopt the reconciler's results, wake sleeping agents,
        and make the checkpoints that are due at ``now_ms`` (ms since 1970), also of idle agents.

        The checkpoint of an agent on an ``isolated`` node is postponed by another interval.
        """
        if self.index.older is not None:
            # Raises if the pages are damaged. The takeover after that error rebuilds them.
            self.index.older.check()
        self.lives.adopt_proposed(self.next_offset)
        self.waits.adopt(self.lives, self.next_offset)
        has_more_to_wake = self.lives.wake_due(now_ms)
        if not self._is_swept and now_ms - self._swept_ms >= _SWEEP_INTERVAL_MS:
            self._swept_ms = now_ms
            self._sweep(now_ms)
        room = _DUE_A_COMMIT - self._pending.due_agents
        due = list(islice(self._schedule.due(now_ms), room))
        if due:
            self.index.load(due)
        self._pending.due_agents += len(due)
        self.has_more_due = has_more_to_wake or not self._is_swept or self.holds_back_due
        for key in due:
            self._checkpoint_by_time(key, now_ms, isolated)

    def _checkpoint_by_time(self, key: bytes, now_ms: int, isolated: Container[str]) -> None:
        agent = self._agents.get(key) or self._load(key)
        if agent is None or not agent.head.exists:
            return
        self._agents[key] = agent
        if agent.head.node_id in isolated:
            self._schedule.changed(key, now_ms)
        elif agent.head.version > agent.marked_version:
            self._mark_by_policy(agent, CheckpointType.AUTOMATIC, now_ms)

    def _sweep(self, now_ms: int) -> None:
        """Schedule checkpoints for agents that changed before this instance took over. Each call
        checks only a few agents, because there may be a million.
        """
        unswept = list(islice(self._unswept, _SWEEP_AGENTS))
        self._is_swept = not unswept
        # `peek` finds no entry of a loaded agent, because `_load` has freed it. The harvest
        # schedules a dirty one, but a record that was not admitted loads an agent, too.
        for agent in filter(None, map(self._agents.get, unswept)):
            if agent.head.exists and not agent.dirty and agent.version > agent.marked_version:
                last_ms = agent.marked_at or agent.head.updated_at
                self._schedule.changed(agent.key, min(last_ms, now_ms))
        keys = [key for key in unswept if key not in self._agents]
        own_policies = self.index.peek(POLICY_KEY, keys)
        entries = self.index.peek(b"", keys)
        for key, value, own_policy in zip(keys, entries, own_policies, strict=True):
            try:
                entry = decode_entry(value)
            except HeadwaterError:
                continue  # reported at the agent's next event
            if entry.head.version > entry.checkpoint_version:
                last_ms = entry.checkpoint_at or entry.head.updated_at
                self._schedule.changed(key, min(last_ms, now_ms), own_policy)

    def _checkpoint_if_triggered(self, agent: Tracked, patch: bytes) -> None:
        type_ = triggered(self._schedule.policy(agent.key), patch)
        if type_ is not None:
            self._mark_by_policy(agent, type_, agent.head.updated_at)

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
        """Return all pending changes, and begin the next batch.

        ``now_ms`` (since 1970) begins the checkpoint interval of each agent that has just had its
        first change since its last checkpoint. It is also the time of the dead letters.
        """
        pending = self._pending
        position = replace(self._position)
        self._pending = _Pending(position.next_offset)
        for agent in pending.agents:
            agent.marked_at = agent.marked_at or now_ms
            if agent.version > agent.marked_version:
                listed = agent.listed
                was_unmarked = listed is not None and listed.exists and listed.is_unmarked
                if not was_unmarked:
                    agent.marked_at = max(agent.marked_at, now_ms)  # its interval begins
                # The clock of the process that made the checkpoint may be ahead.
                self._schedule.changed(agent.key, min(agent.marked_at, now_ms or agent.marked_at))
        rows = self._changed_rows(pending.agents)
        self._was_complete = self.is_complete
        self._needs_pages = self.lives.needs_pages and not self._replays
        return Batch(
            start=pending.start,
            position=position,
            agents=[agent.harvest(position.next_offset) for agent in pending.agents],
            dead_letters=[self._dated(letter, now_ms) for letter in pending.dead_letters],
            events=pending.events,
            refused=pending.refused,
            size_bytes=pending.size_bytes,
            skips=self._skipped_digests,
            records=self.index.harvest(agent.key for agent in pending.agents),
            rows=rows,
            is_complete=self._was_complete,
            began_at=pending.began_at,
        )

    def _dated(self, letter: DeadLetter, now_ms: int) -> DeadLetter:
        """In a replay, a letter keeps its event's time: an erasure covers only earlier letters."""
        if self._replays and 0 < letter.found_at < now_ms:
            return letter
        return replace(letter, found_at=now_ms)

    def _changed_rows(self, dirty: list[Tracked]) -> Rows:
        """The rows to add to the index's lists, or to remove from them, with this harvest."""
        index = self.index
        rows = Rows()
        for key in self.waits.harvest():  # an older compactor may have built lists without them
            rows |= dict.fromkeys(wait_rows(key, self.lives.get(key)), PUT)
        with_new_records = {
            key.removeprefix(LIFE_KEY).removeprefix(POLICY_KEY) for key in index.before
        }
        for key in with_new_records.union(agent.key for agent in dirty):
            if key.startswith(b"!") or is_inbox(key):
                continue
            old_facts, new_facts = self._update_facts(key)
            if old_facts == new_facts and key not in with_new_records:
                continue
            encoded_life = index.get(LIFE_KEY, key)
            old_life = life_in(index.before.get(LIFE_KEY + key, encoded_life))
            if old_life is LOST_LIFE:
                old_life = NO_LIFE  # so that the duty of the lost entry is listed
            old_rows = rows_of(key, old_facts, old_life)
            new_rows = rows_of(key, new_facts, life_in(encoded_life))
            rows |= changes_between(old_rows, new_rows)
        return dict(sorted(rows.items()))

    def _update_facts(self, key: bytes) -> tuple[AgentFacts, AgentFacts]:
        """Return the facts behind an agent's rows at the last harvest, and the current facts.
        Stores the current ones for the next harvest.
        """
        try:
            agent = self._agents.get(key) or self._load(key)
        except UnsupportedFormat:
            return UNREADABLE, UNREADABLE
        own_policy = self.index.get(POLICY_KEY, key)
        old_policy = self.index.before.get(POLICY_KEY + key, own_policy)
        without_entry = AgentFacts(has_policy=bool(old_policy))
        if agent is None:
            return without_entry, AgentFacts(has_policy=bool(own_policy))
        old_facts = agent.listed or without_entry
        agent.listed = facts_of(agent.head, agent.marked_version, own_policy)
        return old_facts, agent.listed

    def committed(self, batch: Batch, kept: int) -> list[Pointer]:
        """Note that ``batch``, the last harvest, is committed.

        This evicts finished agents, and all but ``kept`` of the others, provided that the pages
        have their records. Returns the snapshots of the evicted agents, which need not stay cached
        either.
        """
        self.committed_offset = batch.position.next_offset
        self.lives.committed(batch.rows)
        if self._needs_pages and self.index.older is not None:
            self.index.older.invalidate()
        self._noted.trim(self._pending.agents, kept)
        changed = {agent.key for agent in self._pending.agents}
        unused: list[Pointer] = []
        for key in self.index.forget(kept, changed, self._finished_with):
            if (agent := self._agents.pop(key, None)) is not None:
                unused += agent.chain.pointers
        return unused

    def _finished_with(self, key: bytes) -> tuple[bytes, ...]:
        """The keys of a loaded agent and of its inbox, if the agent is unowned and either deleted
        or finished. Otherwise empty.
        """
        agent = self._agents.get(key)
        if agent is None:
            return ()
        head = agent.head
        if head.owned:
            return ()
        if not (head.deleted or self.lives.get(key).is_finished):
            return ()
        uncached = inbox_id.__wrapped__  # its cache would fill with finished agents
        return key, uncached(head.agent_id, self._partitions).encode()

    def _take_slowly(
        self, message: Message, offset: int, key: bytes | None, value: bytes | None
    ) -> bool:
        """Decode and process a record. Returns False if the record parks the partition, or has to
        wait for the next harvest.
        """
        change: StateChange | None = None
        headers = None
        try:
            change = parse(key, value, self._skipped_digests)
            if change.kind == SKIPPED:
                self._skip(message, offset, change)
            elif self._replays and change.kind == "DELETE" and self._agent_for(change).has_changes:
                return False  # until the earlier changes are harvested
            elif change.kind not in OUTSIDE:
                self._admit(self._agent_for(change), change, value or b"", offset)
            elif change.kind == "PART":
                # The part counts towards the size of the next commit, which reads it again.
                self._pending.size_bytes += len(change.patch)
            elif (policy_change := read_policy(change)) is not None:
                self._change_policy(self._agent_for(change), policy_change)
            elif change.patch:
                self._take_checkpoint_note(self._agent_for(change), change)
            elif change.agent_id != READERS:  # the barriers of reads belong to no agent
                headers = header_pairs(message)
                if note := dict(headers).get(LIFE_HEADER):
                    has_due_time = self.lives.take_note(self._agent_for(change).head, change, note)
                    self._pending.is_awaited |= has_due_time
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
        belongs_here = partition_of(change.agent_id.encode(), self._partitions) == self.partition
        agent = self._agent_for(change) if belongs_here else None
        self._add_dead_letter(message, offset, why, whole=True)
        if agent is not None:
            self._admit(agent, change, change.skipped, offset)

    def _agent_for(self, change: StateChange) -> Tracked:
        """The agent of a record. A new agent is not kept until one of its records is admitted.

        Raises :class:`UndecodableRecord` if the agent belongs in another partition.
        """
        key = change.agent_id.encode()
        agent = self._agents.get(key)
        if agent is not None:
            return agent
        expected = partition_of(key, self._partitions)
        if expected != self.partition:
            raise UndecodableRecord(
                f"agent {change.agent_id!r} belongs in partition {expected}, not {self.partition}"
            )
        agent = self._load(key)
        if agent is None:
            self._watch_own_policy(key)
            head = genesis(change.agent_id)
            return Tracked(key, head, Chain.starting_at(head))
        return agent

    def _head_of(self, key: bytes) -> Head | None:
        """The agent's head, or None if it has no index entry. Also None if the entry is
        undecodable, which parks the partition only at that agent's next event.
        """
        try:
            agent = self._agents.get(key) or self._load(key)
        except UnsupportedFormat:
            return None
        return None if agent is None else agent.head

    def _load(self, key: bytes) -> Tracked | None:
        """Start tracking an agent from its index entry. Returns None if it has no entry."""
        if not (value := self.index.get(b"", key)):
            return None
        try:
            entry = decode_entry(value)
        except HeadwaterError as error:
            # The event may be valid, but cannot be admitted without the agent's head.
            raise UnsupportedFormat(f"index entry of agent {key.decode()!r}: {error}") from error
        agent = self._agents[key] = Tracked(
            key,
            entry.head,
            _chain_of(entry),
            marked_version=entry.checkpoint_version,
            marked_at=entry.checkpoint_at,
            prev=entry.prev,
        )
        # The lists still reflect the policy of the last harvest.
        listed_policy = self.index.before.get(POLICY_KEY + key, self.index.get(POLICY_KEY, key))
        agent.listed = facts_of(entry.head, entry.checkpoint_version, listed_policy)
        self.index.take_entry(key)
        self._watch_own_policy(key)
        return agent

    def _watch_own_policy(self, key: bytes) -> None:
        """Begin to inspect patches, if the agent's own policy makes checkpoints by them."""
        if self.index.get(POLICY_KEY, key):
            self._watches_patches |= self._schedule.policy(key).looks_at_changes

    def _admit(self, agent: Tracked, change: StateChange, value: bytes, offset: int) -> None:
        """Admit a decoded record to the agent's chain, or count it as refused."""
        before = agent.head
        if resets(change) and agent.patches:
            agent.seal(offset)
        admission = agent.take(change, value)
        if admission is not Admission.ADMITTED:
            self._refuse(admission, change, offset)
            return
        agent.prev = before.hash if change.kind == "CLAIM" else None
        self._agents[agent.key] = agent
        if is_inbox(agent.key):  # each of its records may wake an agent
            agent.refuse_next()  # so none of them may take the fast path
        patch = change.patch if change.kind in PATCHING else b""
        large = decode_large(patch, offset)
        if large is None and is_in_parts(patch):
            patch = NO_PATCH  # an invalid reference to parts, which changes no state
        visible_patch = patch if large is None else large.summary
        self.lives.take(before, agent.head, change, visible_patch)
        if large is not None and before.owned and may_hide_wait(large.summary):
            # Before 0.10.0, a summary did not show a new wait. None means: read it from the state.
            self.lives.set_wait(agent.key, None)
        if resets(change):
            self._take_reset(agent, change, patch, offset)
        elif patch:
            agent.patches.append(patch)
            # Patches after a large one go into the next increment.
            agent.pending_bytes += len(patch) if large is None else large.size
            if change.kind == "RESTORE":
                self._pending.is_awaited = True
            elif self._watches_patches:
                self._checkpoint_if_triggered(agent, visible_patch)
        agent.in_parts |= large is not None
        self._pending.size_bytes += len(value)
        self._set_dirty(agent)
        if change.kind == "CHECKPOINT" and change.patch:
            self._take_checkpoint_note(agent, change)

    def _take_reset(self, agent: Tracked, change: StateChange, patch: bytes, offset: int) -> None:
        agent.begin_anew(offset, patch, erases=change.patch == ERASES)
        self._pending.is_awaited = True
        if change.kind == "DELETE":
            self._take_deletion(agent, change)

    def _take_deletion(self, agent: Tracked, change: StateChange) -> None:
        """Move the agent's own policy into the record of its deletion."""
        own_policy = self.index.get(POLICY_KEY, agent.key)
        if change.patch == KEEPS and (earlier := self._last_deletion(agent)) is not None:
            # A deletion directly after another one inherits the policy that the first has kept.
            own_policy = earlier.returning_policy(agent.head.version - 1, own_policy)
        if (marker := deletion_mark(agent.head, change, own_policy)) is not None:
            agent.mark(marker)
            if change.patch == KEEPS:
                agent.deletion = Deletion.of(marker)
        self._set_policy(agent, b"")

    def _take_undoing(self, agent: Tracked, note: Note) -> None:
        """Give a restored agent its own policy back, if ``note`` is the checkpoint that a restore
        makes first.

        The RESTORE record does not identify a restore, since a fork to the same id writes one, too.
        """
        if note.type != CheckpointType.AUTOMATIC:
            return
        deletion = self._last_deletion(agent)
        if deletion is not None and deletion.is_undone_by(note.id):
            own_policy = self.index.get(POLICY_KEY, agent.key)
            self._set_policy(agent, deletion.returning_policy(agent.head.version, own_policy))

    def _last_deletion(self, agent: Tracked) -> Deletion | None:
        """The agent's last deletion without erasure, from memory or else from the index."""
        if agent.deletion is not None or is_inbox(agent.key):
            return agent.deletion
        (value,) = self.index.peek(DELETION_KEYS[DELETED], [agent.key])
        with suppress(UndecodableRecord):  # the event counts, whatever the copy in the index is
            return decode_deletion(value) if value else None
        return None

    def _change_policy(self, agent: Tracked, change: PolicyChange) -> None:
        before = self.index.get(POLICY_KEY, agent.key)
        self._set_policy(agent, merge_own_policy(before, change.policy, change.names))

    def _set_policy(self, agent: Tracked, own_policy: bytes) -> None:
        if own_policy == self.index.get(POLICY_KEY, agent.key) or is_inbox(agent.key):
            return
        self._watches_patches |= self._schedule.override(agent.key, own_policy).looks_at_changes
        self.index.put(POLICY_KEY, agent.key, own_policy)
        # Retention reads the policy from the index, which has nothing of a new agent yet.
        self._pending.is_awaited |= agent.head.sequence > 0
        if agent.head.exists:
            self._set_dirty(agent)  # the next harvest schedules its checkpoint again

    def _take_checkpoint_note(self, agent: Tracked, change: StateChange) -> None:
        """Add the checkpoint that a record asks for to the next commit, or its deletion."""
        note = read_note(change)
        head = agent.head
        if note is None or not head.exists:
            return
        origin = {"node_id": change.node_id, "created_at": change.created_at}
        if isinstance(note, Forget):
            deleted = mark(head, note.forget, CheckpointType.MANUAL.value, deleted=True, **origin)
            agent.mark(deleted)
        elif self._noted.add(agent, change, note.id):
            agent.mark(mark(head, note.id, note.type, **noted(note), **origin))
            self._take_undoing(agent, note)
        else:
            return  # a repeat of an earlier note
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
        if (suppressed := self._throttle.allow()) is not None:
            log.info(
                "refused events[%d]@%d: %s %s of agent %r by node %r (and %d more before it)",
                self.partition, offset, admission.value, change.kind, change.agent_id,
                change.node_id, suppressed,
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
            found_at=message.timestamp()[1],  # see `_dated`
            whole=whole,
        )
        self._position.dead_letters += 1
        self._pending.dead_letters.append(letter)
        self._pending.size_bytes += len(message.value() or b"")
        if (suppressed := self._throttle.allow()) is not None:
            log.warning(
                "dead letter: events[%d]@%d: %s (and %d more before it)",
                self.partition, offset, Content(letter.reason), suppressed,
            )  # fmt: skip


def _chain_of(entry: IndexEntry) -> Chain:
    if not entry.snapshots:
        return Chain.starting_at(entry.head)
    return Chain(
        pointers=entry.snapshots,
        version=entry.snapshots[-1].to_version,
        hash=entry.snapshot_hash,
        base=None,
        changed_fields=entry.changed_fields,
    )
