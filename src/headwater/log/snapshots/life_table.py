"""The life entries of one partition, as its records change them.

A *life entry* is the index's summary of an agent since its last deletion: status, labels, sleep and
*duties*, the work that the compactor's reconciler has yet to complete. An *act* is a record that
changes an entry, and a *life note* is an act outside of the agent's chain.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from typing import NamedTuple, Protocol

from msgspec.structs import replace

from headwater.log.fold import Head, genesis
from headwater.log.lifecycle.deletions import ERASES
from headwater.log.lifecycle.entry import (
    LIFE_KEY,
    LOST_LIFE,
    RUNTIME_MARK,
    SLEEPER_KEY,
    WAKE_AHEAD_MS,
    Duty,
    IndexRepair,
    LifeEntry,
    SleepNote,
    after_note,
    after_patch,
    after_record,
    after_run_request,
    decode_life_note,
    encode_life,
    ops_in,
)
from headwater.log.lifecycle.entry import life_in as life_in
from headwater.log.lifecycle.waits import WaitNames
from headwater.log.messages.inboxes import (
    RUN_MARK,
    agent_of_inbox,
    inbox_id,
    is_inbox,
    run_request_in,
)
from headwater.log.records import StateChange
from headwater.log.snapshots.index_lists import DUE, due_prefix, key_in

_WAKES_AT_ONCE = 200


class CommittedRows(Protocol):
    """The lists of a partition, as of the last commit."""

    def rows(self, prefix: bytes, start: bytes = b"", limit: int | None = None) -> list[bytes]:
        """The first rows with a prefix, from ``start`` on."""


class LifeIndex(Protocol):
    """The records of a partition's index, by the prefix of their keys and their agent."""

    @property
    def older(self) -> CommittedRows | None:
        """The partition's committed lists, if it has any."""

    def get(self, prefix: bytes, agent: bytes) -> bytes:
        """The value under a prefix and an agent's id; empty if there is none."""

    def peek(self, prefix: bytes, agents: Collection[bytes]) -> list[bytes]:
        """Like :meth:`get`, for several agents. Any thread may call it."""

    def put(self, prefix: bytes, agent: bytes, value: bytes) -> None:
        """Change a value."""

    def load(self, agents: Collection[bytes]) -> object:
        """Read the records of these agents together."""


class _EntryProposal(NamedTuple):
    """The arguments of a call of :meth:`LifeTable.propose`."""

    key: bytes
    before: LifeEntry
    after: LifeEntry
    offset: int


class _OwedInboxDeletion(NamedTuple):
    """The DELETE that an inbox still needs, because its agent is deleted."""

    agent_key: bytes
    must_erase: bool


class LifeTable:
    """Folds the records of one partition into its life entries, and wakes its sleeping agents.

    ``head_of`` finds a head in the same partition.

    Only the thread that reads events changes the table. The reconciler's thread may call
    :meth:`peek` and :meth:`propose`, and may empty ``changed`` and ``woken``.
    """

    def __init__(
        self, partitions: int, index: LifeIndex, head_of: Callable[[bytes], Head | None]
    ) -> None:
        self.changed: deque[bytes] = deque()
        """For the reconciler: the agents whose entries have changed in more than their wait."""
        self.woken: deque[tuple[bytes, int]] = deque()
        """The agents that a message or their due time has woken, each with its epoch."""
        self.on_woken: Callable[[], None] = lambda: None
        self.needs_pages = False
        """Whether pages and lists must be rebuilt, as when a damaged entry's rows are unknown."""
        self._partitions = partitions
        self._index = index
        self._head_of = head_of
        self._proposals: deque[_EntryProposal] = deque()
        self._owed_deletions: dict[str, _OwedInboxDeletion] = {}
        """By the id of the inbox."""
        self._next_due: bytes | None = DUE
        """Where :meth:`wake_due` continues. No committed `DUE` row of a sleeping agent is below it.
        None if there is no such row.
        """
        self._woken_below = DUE
        """An agent whose `DUE` row is below this prefix is due. It only rises."""

    def get(self, key: bytes) -> LifeEntry:
        """An agent's entry."""
        return life_in(self._index.get(LIFE_KEY, key))

    def peek(self, keys: Collection[bytes]) -> list[LifeEntry]:
        """The entries of some agents."""
        return [life_in(value) for value in self._index.peek(LIFE_KEY, keys)]

    def _change(self, key: bytes, change: Callable[[LifeEntry], LifeEntry]) -> None:
        """Apply ``change`` to an entry, and store the result. A lost entry is always rewritten."""
        before = self.get(key)
        life = change(before)
        was_lost = before is LOST_LIFE
        if life == before and not was_lost:
            return
        if was_lost:
            self.needs_pages = True
        self._index.put(LIFE_KEY, key, encode_life(life))
        # A change of the wait alone leaves the reconciler nothing to do.
        if was_lost or replace(life, waits_for=before.waits_for) != before:
            self.changed.append(key)

    def take_patch(self, key: bytes, patch: bytes) -> None:
        """Fold an owner's admitted patch, which contains `RUNTIME_MARK`."""
        self._change(key, lambda life: after_patch(life, ops_in(patch)))

    def take(self, before: Head, head: Head, change: StateChange, patch: bytes) -> None:
        """Fold an admitted record. ``patch`` is its own, or the summary of a large one."""
        key = change.agent_id.encode()
        if is_inbox(key):
            self._take_inbox_record(before, change, patch)
            return
        stays_owned = before.owned and head.owned
        if stays_owned and RUNTIME_MARK not in patch and change.kind != "RESTORE":
            return  # such a record is not an act, so the entry need not be read
        self._change(key, lambda life: after_record(life, head, change, patch))
        if change.kind == "DELETE":
            self._owe_inbox_deletion(key, head, erases=change.patch == ERASES)

    def take_note(self, head: Head, change: StateChange, header: bytes) -> bool:
        """Fold a life note. Raises :class:`UndecodableRecord`.

        Returns whether the note has a due time. That takes effect only once a commit has put it
        into the lists.
        """
        note = decode_life_note(header)
        key = change.agent_id.encode()
        if is_inbox(key):
            return False
        self._change(key, lambda life: after_note(life, note, head, change.incarnation))
        if note.repair in (IndexRepair.PAGES, IndexRepair.ENTRY):
            self.needs_pages = True
        if note.sleep is None:
            return False
        sleep = self.get(key).sleep
        if sleep is not None:
            self._begin_sleep(key, head, sleep)
        return note.sleep.due_at is not None

    def _begin_sleep(self, key: bytes, head: Head, sleep: SleepNote) -> None:
        """Link an agent to its inbox, so that the inbox's next record wakes it."""
        name = inbox_id(head.agent_id, self._partitions)
        self._index.put(SLEEPER_KEY, name.encode(), key)
        inbox = self._head_of(name.encode()) or genesis(name)
        # A message or the due time may have come before the note.
        if inbox.version != sleep.inbox_version or self._is_due(sleep):
            self.wake(key)

    def _owe_inbox_deletion(self, key: bytes, head: Head, *, erases: bool) -> None:
        """After an agent's DELETE, add the duty to delete its inbox, if it has one."""
        name = inbox_id(head.agent_id, self._partitions)
        inbox = self._head_of(name.encode()) or genesis(name)
        # An inbox that is already deleted may still have to be erased.
        if inbox.exists or (erases and inbox.deleted):
            self._owed_deletions[name] = _OwedInboxDeletion(key, must_erase=erases)
            self._change(key, lambda life: life.owing(Duty.INBOX))

    def _take_inbox_record(self, before: Head, change: StateChange, patch: bytes) -> None:
        """Fold an inbox's admitted record into the entry of its agent."""
        if sleeper := self._index.get(SLEEPER_KEY, change.agent_id.encode()):
            self._replace_if_lost(sleeper)
            self.wake(sleeper)
        if RUN_MARK in patch and (request := run_request_in(ops_in(patch))) is not None:
            agent_id, message_id = request
            self._take_run_request(change.agent_id, agent_id, message_id)
        if change.kind == "DELETE":
            self._take_inbox_deletion(change)
        elif not before.exists:
            self._take_inbox_creation(patch)

    def _take_inbox_deletion(self, change: StateChange) -> None:
        owed = self._owed_deletions.pop(change.agent_id, None)
        if owed is None:
            return
        if change.patch == ERASES or not owed.must_erase:
            self._change(owed.agent_key, lambda life: life.without(Duty.INBOX))

    def _take_inbox_creation(self, patch: bytes) -> None:
        """A stalled sender can create the inbox of a deleted agent. That inbox must be deleted."""
        agent_id = agent_of_inbox(ops_in(patch))
        if agent_id is None:
            return
        key = agent_id.encode()
        head = self._head_of(key)
        if head is not None and head.deleted:
            self._change(key, lambda life: life.owing(Duty.INBOX))

    def _take_run_request(self, inbox_name: str, agent_id: str, message_id: int) -> None:
        """Note a request for a run, if it is in the agent's own inbox and the agent exists."""
        if inbox_id(agent_id, self._partitions) != inbox_name:
            return
        key = agent_id.encode()
        head = self._head_of(key)
        if head is not None and head.exists:
            self._change(key, lambda life: after_run_request(life, message_id))

    def wake(self, key: bytes) -> None:
        """End an agent's sleep."""
        if (sleep := self.get(key).sleep) is not None:
            self._change(key, LifeEntry.awake)
            self.woken.append((key, sleep.epoch))
            self.on_woken()

    def _replace_if_lost(self, key: bytes) -> None:
        """Mark the entry of an agent that has slept as lost, if it is undecodable or missing.

        Such an agent must have an entry, and it has no route that would reveal the loss.
        """
        value = self._index.get(LIFE_KEY, key)
        is_undecodable = life_in(value) is LOST_LIFE
        is_missing = not value and self._head_of(key) is not None
        if is_undecodable or is_missing:
            self._change(key, lambda _: LOST_LIFE)
            self.needs_pages = True

    def _is_due(self, sleep: SleepNote) -> bool:
        return sleep.due_at is not None and due_prefix(sleep.due_at) < self._woken_below

    def wake_due(self, now_ms: int) -> bool:
        """Wake a batch of the agents that are due soon. Returns whether there may be more."""
        self._woken_below = max(self._woken_below, due_prefix(now_ms + WAKE_AHEAD_MS))
        if self._index.older is None:
            return False
        if self._next_due is None or self._next_due >= self._woken_below:
            return False
        # The additional row tells where the next call continues.
        rows = self._index.older.rows(DUE, self._next_due, _WAKES_AT_ONCE + 1)
        due = [key_in(row) for row in rows[:_WAKES_AT_ONCE] if row < self._woken_below]
        self._index.load(due)
        for key in due:
            self._replace_if_lost(key)
            # The rows are those of the last commit, so the entry decides.
            sleep = self.get(key).sleep
            if sleep is not None and self._is_due(sleep):
                self.wake(key)
        self._next_due = rows[len(due)] if len(due) < len(rows) else None
        return len(due) == _WAKES_AT_ONCE

    def committed(self, rows: Iterable[bytes]) -> None:
        """Note that a commit has changed these rows of the lists."""
        candidates = [row for row in rows if row.startswith(DUE)]
        if self._next_due is not None:
            candidates.append(self._next_due)
        self._next_due = min(candidates, default=None)

    def propose(self, key: bytes, before: LifeEntry, after: LifeEntry, offset: int) -> None:
        """Ask to replace the entry ``before`` with ``after``, once the log is read to ``offset``.

        The proposal is dropped if more than the entry's wait has changed by then.
        """
        self._proposals.append(_EntryProposal(key, before, after, offset))

    def adopt_proposed(self, next_offset: int) -> None:
        """Apply the proposals for which the log has been read far enough."""
        while self._proposals and self._proposals[0].offset <= next_offset:
            proposal = self._proposals.popleft()
            self._change(proposal.key, partial(_after_proposal, proposal))

    def set_wait(self, key: bytes, names: WaitNames) -> None:
        """Replace what an agent's entry says about its wait."""
        self._change(key, lambda life: replace(life, waits_for=names))

    def adopt_waits(self, waits: Mapping[bytes, tuple[WaitNames, int]]) -> None:
        """Correct entries with waits that were read from states.

        Each wait comes with its state's version, which this table must have reached.
        """
        self._index.load(waits)
        for key, (names, version) in waits.items():
            if self.get(key).waits_for != names:
                head = self._head_of(key)
                # A later version may have another wait, which is then unknown.
                is_current = head is not None and head.version == version
                self.set_wait(key, names if is_current else None)


def _after_proposal(proposal: _EntryProposal, life: LifeEntry) -> LifeEntry:
    """The proposed entry, or ``life`` if more than its wait has changed since the proposal."""
    before, after = proposal.before, proposal.after
    if replace(life, waits_for=before.waits_for) != before:
        return life
    # A changed wait does not raise the revision, so a proposed wait may be older than the entry's.
    # If the proposal contradicts the entry, the wait is therefore unknown.
    is_known = after.waits_for in (before.waits_for, life.waits_for)
    return replace(after, waits_for=life.waits_for if is_known else None)
