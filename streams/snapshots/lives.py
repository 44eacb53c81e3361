"""The life entries of one partition, as its records change them."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import suppress

from headwater.errors import UndecodableRecord
from headwater.log.deletions import ERASES
from headwater.log.fold import Head, genesis
from headwater.log.inboxes import agent_of_inbox, inbox_id, is_inbox
from headwater.log.lives import (
    NO_LIFE,
    RUNTIME_MARK,
    Duty,
    LifeEntry,
    after_deletion,
    after_note,
    after_patch,
    after_release,
    after_restore,
    decode_life,
    decode_life_note,
    encode_life,
)
from headwater.log.records import StateChange
from headwater.state.patch import Op, decode_patch


class LifeTable:
    """``entries`` are encoded, by agent id; ``head_of`` finds a head in the same partition. Pure.

    The thread that reads events changes it. The reconciler's thread may read it, empty ``changed``,
    and call :meth:`propose`.
    """

    def __init__(
        self, partitions: int, entries: dict[bytes, bytes], head_of: Callable[[bytes], Head | None]
    ) -> None:
        self.entries = entries
        self.changed: deque[bytes] = deque()
        self.pending: dict[bytes, bytes] = {}
        """The entries for the next commit."""
        self._partitions = partitions
        self._head_of = head_of
        self._proposed: deque[tuple[bytes, LifeEntry, LifeEntry, int]] = deque()
        self._inboxes: dict[str, tuple[bytes, bool]] = {}
        """The inboxes that are owed a DELETE: their agent, and whether it has to erase."""

    def get(self, key: bytes) -> LifeEntry:
        """An agent's entry. A damaged one is derived again, from the state and ``routes``."""
        try:
            return decode_life(value) if (value := self.entries.get(key)) else NO_LIFE
        except UndecodableRecord:
            return NO_LIFE.owing(Duty.REVIEW)

    def _change(self, key: bytes, change: Callable[[LifeEntry], LifeEntry]) -> None:
        if (life := change(before := self.get(key))) != before:
            self.entries[key] = self.pending[key] = encode_life(life)
            self.changed.append(key)

    def take_patch(self, key: bytes, patch: bytes) -> None:
        """Fold an admitted patch that has `RUNTIME_MARK`."""
        self._change(key, lambda life: after_patch(life, _ops(patch)))

    def take(self, before: Head, head: Head, change: StateChange, patch: bytes) -> None:
        """Fold an admitted record. ``patch`` is its own, or the summary of a large one."""
        key, kind = change.agent_id.encode(), change.kind
        if is_inbox(key):
            self._take_of_inbox(before, change, patch)
        elif kind == "DELETE":
            self._delete(key, head, erases=change.patch == ERASES)
        elif kind == "RELEASE":
            self._change(key, after_release)
        elif RUNTIME_MARK not in patch:
            return
        elif kind == "RESTORE":
            self._change(key, lambda life: after_restore(life, _ops(patch)))
        else:
            self.take_patch(key, patch)

    def take_note(self, head: Head, change: StateChange, header: bytes) -> None:
        """Fold a note. Raises :class:`UndecodableRecord`."""
        note, key = decode_life_note(header), change.agent_id.encode()
        self._change(key, lambda life: after_note(life, note, head, change.incarnation))

    def _delete(self, key: bytes, head: Head, *, erases: bool) -> None:
        place = head.version, head.epoch, head.updated_at
        self._change(key, lambda life: after_deletion(life, *place, erases=erases))
        name = inbox_id(head.agent_id, self._partitions)
        inbox = self._head_of(name.encode()) or genesis(name)
        if inbox.exists or (erases and inbox.deleted):
            self._inboxes[name] = key, erases
            self._change(key, lambda life: life.owing(Duty.INBOX))

    def _take_of_inbox(self, before: Head, change: StateChange, patch: bytes) -> None:
        if change.kind == "DELETE":
            key, erases = self._inboxes.pop(change.agent_id, (b"", False))
            if key and (change.patch == ERASES or not erases):
                self._change(key, lambda life: life.without(Duty.INBOX))
        elif not before.exists and (agent_id := agent_of_inbox(_ops(patch))) is not None:
            head = self._head_of(agent_id.encode())
            if head is not None and head.deleted:  # its sender had stalled
                self._change(agent_id.encode(), lambda life: life.owing(Duty.INBOX))

    def propose(self, key: bytes, before: LifeEntry, after: LifeEntry, offset: int) -> None:
        """Have an entry replaced, unless a record below ``offset`` changes it first."""
        self._proposed.append((key, before, after, offset))

    def adopt_proposed(self, next_offset: int) -> None:
        """Replace the entries for which the log has been read far enough."""
        while self._proposed and self._proposed[0][3] <= next_offset:
            key, before, after, _ = self._proposed.popleft()
            self._change(key, lambda life: after if life == before else life)  # noqa: B023


def _ops(patch: bytes) -> list[Op]:
    with suppress(UndecodableRecord):
        return decode_patch(patch)
    return []
