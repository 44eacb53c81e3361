"""The life entries of one partition, as its records change them."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from typing import Protocol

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
        """Its lists, if it has any."""

    def get(self, prefix: bytes, agent: bytes) -> bytes:
        """A value; empty if there is none."""

    def peek(self, prefix: bytes, agents: Collection[bytes]) -> list[bytes]:
        """:meth:`get` for several, from any thread."""

    def put(self, prefix: bytes, agent: bytes, value: bytes) -> None:
        """Change a value."""

    def load(self, agents: Collection[bytes]) -> object:
        """Read the records of these agents together."""


class LifeTable:
    """``head_of`` finds a head in the same partition.

    The thread that reads events changes it. The reconciler's thread may :meth:`peek`, empty
    ``changed`` and ``woken``, and call :meth:`propose`.
    """

    def __init__(
        self, partitions: int, index: LifeIndex, head_of: Callable[[bytes], Head | None]
    ) -> None:
        self.changed: deque[bytes] = deque()
        self.woken: deque[tuple[bytes, int]] = deque()
        """The agents that a message or their due time has woken, each with its epoch."""
        self.on_woken: Callable[[], None] = lambda: None
        self.needs_pages = False
        """Whether to build pages and lists anew. The rows of a damaged entry are unknown."""
        self._partitions = partitions
        self._index = index
        self._head_of = head_of
        self._proposed: deque[tuple[bytes, LifeEntry, LifeEntry, int]] = deque()
        self._inboxes: dict[str, tuple[bytes, bool]] = {}
        """The inboxes that are owed a DELETE: their agent, and whether it has to erase."""
        self._next_due: bytes | None = DUE
        """No committed row of a sleeping agent is below it; None if there is none."""
        self._woken_below = DUE

    def get(self, key: bytes) -> LifeEntry:
        """An agent's entry."""
        return life_in(self._index.get(LIFE_KEY, key))

    def peek(self, keys: Collection[bytes]) -> list[LifeEntry]:
        """The entries of some agents."""
        return [life_in(value) for value in self._index.peek(LIFE_KEY, keys)]

    def _change(self, key: bytes, change: Callable[[LifeEntry], LifeEntry]) -> None:
        if (life := change(before := self.get(key))) != before or before is LOST_LIFE:
            self.needs_pages |= before is LOST_LIFE
            self._index.put(LIFE_KEY, key, encode_life(life))
            if before is LOST_LIFE or replace(life, waits_for=before.waits_for) != before:
                self.changed.append(key)  # a wait alone leaves the reconciler nothing to do

    def take_patch(self, key: bytes, patch: bytes) -> None:
        """Fold an admitted patch of an owner that has `RUNTIME_MARK`."""
        self._change(key, lambda life: after_patch(life, ops_in(patch)))

    def take(self, before: Head, head: Head, change: StateChange, patch: bytes) -> None:
        """Fold an admitted record. ``patch`` is its own, or the summary of a large one."""
        key = change.agent_id.encode()
        if is_inbox(key):
            self._take_of_inbox(before, change, patch)
        elif not (before.owned and head.owned) or RUNTIME_MARK in patch or change.kind == "RESTORE":
            self._change(key, lambda life: after_record(life, head, change, patch))
            if change.kind == "DELETE":
                self._owe_inbox(key, head, erases=change.patch == ERASES)

    def take_note(self, head: Head, change: StateChange, header: bytes) -> bool:
        """Fold a note; whether it has a due time, which counts once the lists have it. Raises
        :class:`UndecodableRecord`.
        """
        note, key = decode_life_note(header), change.agent_id.encode()
        if is_inbox(key):
            return False
        self._change(key, lambda life: after_note(life, note, head, change.incarnation))
        self.needs_pages |= note.repair in (IndexRepair.PAGES, IndexRepair.ENTRY)
        if note.sleep is not None and (sleep := self.get(key).sleep) is not None:
            name = inbox_id(head.agent_id, self._partitions)
            self._index.put(SLEEPER_KEY, name.encode(), key)
            inbox = self._head_of(name.encode()) or genesis(name)
            if inbox.version != sleep.inbox_version or self._is_due(sleep):
                self.wake(key)
        return note.sleep is not None and note.sleep.due_at is not None

    def _owe_inbox(self, key: bytes, head: Head, *, erases: bool) -> None:
        name = inbox_id(head.agent_id, self._partitions)
        inbox = self._head_of(name.encode()) or genesis(name)
        if inbox.exists or (erases and inbox.deleted):
            self._inboxes[name] = key, erases
            self._change(key, lambda life: life.owing(Duty.INBOX))

    def _take_of_inbox(self, before: Head, change: StateChange, patch: bytes) -> None:
        if sleeper := self._index.get(SLEEPER_KEY, change.agent_id.encode()):
            self._replace_if_lost(sleeper)
            self.wake(sleeper)
        if RUN_MARK in patch and (request := run_request_in(ops_in(patch))) is not None:
            self._take_run_request(change.agent_id, *request)
        if change.kind == "DELETE":
            key, erases = self._inboxes.pop(change.agent_id, (b"", False))
            if key and (change.patch == ERASES or not erases):
                self._change(key, lambda life: life.without(Duty.INBOX))
        elif not before.exists and (agent_id := agent_of_inbox(ops_in(patch))) is not None:
            head = self._head_of(agent_id.encode())
            if head is not None and head.deleted:  # its sender had stalled
                self._change(agent_id.encode(), lambda life: life.owing(Duty.INBOX))

    def _take_run_request(self, name: str, agent_id: str, message_id: int) -> None:
        if inbox_id(agent_id, self._partitions) == name:
            head = self._head_of(key := agent_id.encode())
            if head is not None and head.exists:
                self._change(key, lambda life: after_run_request(life, message_id))

    def wake(self, key: bytes) -> None:
        """End an agent's sleep."""
        if (sleep := self.get(key).sleep) is not None:
            self._change(key, LifeEntry.awake)
            self.woken.append((key, sleep.epoch))
            self.on_woken()

    def _replace_if_lost(self, key: bytes) -> None:
        """An agent that has slept has an entry, and no route that would reveal its loss."""
        value = self._index.get(LIFE_KEY, key)
        if life_in(value) is LOST_LIFE or not (value or self._head_of(key) is None):
            self._change(key, lambda _: LOST_LIFE)
            self.needs_pages = True

    def _is_due(self, sleep: SleepNote) -> bool:
        return sleep.due_at is not None and due_prefix(sleep.due_at) < self._woken_below

    def wake_due(self, now_ms: int) -> bool:
        """Wake some of the agents that are due soon; whether there may be more."""
        below = self._woken_below = max(self._woken_below, due_prefix(now_ms + WAKE_AHEAD_MS))
        if self._index.older is None or self._next_due is None or self._next_due >= below:
            return False
        rows = self._index.older.rows(DUE, self._next_due, _WAKES_AT_ONCE + 1)
        due = [key_in(row) for row in rows[:_WAKES_AT_ONCE] if row < below]
        self._index.load(due)
        for key in due:
            self._replace_if_lost(key)
            if (sleep := self.get(key).sleep) is not None and self._is_due(sleep):
                self.wake(key)
        self._next_due = rows[len(due)] if len(due) < len(rows) else None
        return len(due) == _WAKES_AT_ONCE

    def committed(self, rows: Iterable[bytes]) -> None:
        """A commit has changed these rows of the lists."""
        due = [row for row in rows if row.startswith(DUE)]
        self._next_due = min(filter(None, (self._next_due, *due)), default=None)

    def propose(self, key: bytes, before: LifeEntry, after: LifeEntry, offset: int) -> None:
        """Have an entry replaced, unless a record below ``offset`` changes it first."""
        self._proposed.append((key, before, after, offset))

    def adopt_proposed(self, next_offset: int) -> None:
        """Replace the entries for which the log has been read far enough."""
        while self._proposed and self._proposed[0][3] <= next_offset:
            key, before, after, _ = self._proposed.popleft()
            self._change(key, partial(_adopted, before, after))

    def set_wait(self, key: bytes, names: WaitNames) -> None:
        """Replace what an agent's entry says about its wait."""
        self._change(key, lambda life: replace(life, waits_for=names))

    def adopt_waits(self, waits: Mapping[bytes, tuple[WaitNames, int]]) -> None:
        """Take waits from states, each given with its version, which the log has reached."""
        self._index.load(waits)
        for key, (names, version) in waits.items():
            if self.get(key).waits_for != names:
                head = self._head_of(key)
                self.set_wait(key, names if head and head.version == version else None)


def _adopted(before: LifeEntry, after: LifeEntry, life: LifeEntry) -> LifeEntry:
    """Waits come and go without a trace, so a proposed one may be older than the entry's."""
    if replace(life, waits_for=before.waits_for) != before:
        return life
    is_known = after.waits_for in (before.waits_for, life.waits_for)
    return replace(after, waits_for=life.waits_for if is_known else None)
