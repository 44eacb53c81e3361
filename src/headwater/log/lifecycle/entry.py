"""An agent's life as the log decides it: the acts among its records, folded into one entry.

An act is an admitted change of the runtime entries, a RESTORE, a DELETE, or a `LifeNote`. The
compactor keeps each `LifeEntry` in the index; the topic ``routes`` is derived from them.

An agent's *belongings* are the ids that are deleted with it, such as its children. An *expiry*
erases an unused agent, its *root*, with its belongings. It first *seals* their inboxes. A sender
that finds a seal calls the expiry off, unless it is final.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from enum import StrEnum
from typing import Any

import msgspec
from msgspec.structs import replace

from headwater.errors import UndecodableRecord
from headwater.log.fold import Head
from headwater.log.lifecycle.causes import Cause
from headwater.log.lifecycle.deletions import ERASES
from headwater.log.lifecycle.waits import WaitNames, fits_entry, wait_names
from headwater.log.records import StateChange
from headwater.state.patch import REMOVE, SET, Op, decode_patch
from headwater.state.runtime.child_reports import RETRY
from headwater.state.runtime.entries import CANCELLED, NEXT, RUNTIME
from headwater.state.runtime.inbox import CURSOR
from headwater.state.runtime.lifecycle import REOPENED, REPORTED, START
from headwater.state.runtime.spawns import OUTBOX
from headwater.state.values.codec import shallow

LIFE_KEY = b"!life/"
"""The key of an agent's entry in the index is this prefix and the agent's id."""
SLEEPER_KEY = b"!sleeper/"
"""Once an agent has slept, the index has its id under this prefix and the id of its inbox."""
LIFE_HEADER = "headwater.life"
"""The header of an empty BARRIER that holds a note."""
START_HEADER = "headwater.start"
"""The header of a start that needs nothing but a node. Its value is the agent's kind."""
RUNTIME_MARK = msgspec.msgpack.encode(RUNTIME)
"""A patch without these bytes has no act."""

WAKE_AHEAD_MS = 1500
"""A sleeping agent is woken this long before it is due, so that a node has time to claim it."""

DONE, FAILED = "done", "failed"
_RUNNING, _STOPPED, _QUARANTINED, _FINISHED = "RUNNING", "STOPPED", "QUARANTINED", "DONE"
_STATUSES = (_RUNNING, "PAUSED", _STOPPED, _QUARANTINED, _FINISHED)
_PATH = ["tool_contexts", RUNTIME]
"""The path of the runtime entries in a state."""
_NAMES = (START, NEXT, OUTBOX, REPORTED, CURSOR, REOPENED, CANCELLED, RETRY)
"""The runtime entries that affect a life entry."""


class Duty(StrEnum):
    """Work that remains after an act, besides updating ``routes``. The reconciler completes it."""

    SPAWN = "spawn"
    """The agent's outbox has children to start."""
    REPORT = "report"
    """The agent has finished or is quarantined, and its parent needs a report."""
    REVIEW = "review"
    """Only the state says what remains to be done, as after a RESTORE."""
    REOPEN = "reopen"
    """The agent has finished, and a message that asks for a run may be unread."""
    INBOX = "inbox"
    """The agent is deleted, and its inbox has to be deleted too."""
    UNDO = "undo"
    """A deletion is being undone."""
    CANCEL = "cancel"
    DELETE = "delete"
    EXPIRE = "expire"
    ERASE = "erase"


DELETIONS = (Duty.DELETE, Duty.EXPIRE, Duty.ERASE)
"""The ways to delete an agent, each more thorough than the one before."""


class LifeDamage(StrEnum):
    """How far the repair of a damaged entry has come. The audit reports an entry with any."""

    FOUND = "found"
    DERIVED = "derived"
    PARTLY_DERIVED = "partly"
    """Retention had deleted some of the life's events, and so perhaps notes."""


class IndexRepair(StrEnum):
    """What a note asks of the compactor."""

    PAGES = "pages"
    """Rebuild the partition's pages, lists and keys of sleepers, and compare ``routes``."""
    ENTRY = "entry"
    """The same, and derive this agent's life entry again."""
    REPORTED = "reported"
    """Forget the entry's `LifeDamage`."""


class StatusNote(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Whether an agent should run, and as which kind. Fields as in ``schemas/Route.avsc``."""

    kind: str
    status: str
    epoch: int
    reason: str = ""
    cause: Cause | None = None
    by_owner: bool = False
    """Whether the note is void once another process has claimed the agent."""


class ExpirySeal(msgspec.Struct, frozen=True, kw_only=True):
    """Identifies an expiry: the one that has claimed the agent ``root`` in ``epoch``."""

    root: str
    epoch: int
    version: int | None = None
    """The only version at which the root may expire. It is set for an agent without belongings,
    which loses nothing before its DELETE.
    """

    def allows(self, version: int) -> bool:
        """Whether the root may be erased at this version."""
        return self.version in (None, version)

    def is_final(self, head: Head, life: LifeEntry) -> bool:
        """Whether no message can call the expiry off any more, given the root's head and entry."""
        is_noted = Duty.EXPIRE in life.owed and life.deletion_epoch == self.epoch
        return is_noted and self.allows(head.version)

    def is_decided(self, head: Head, life: LifeEntry) -> bool:
        """Whether this expiry has ended or is final, given the root's head and entry. Until then, a
        sender has to call it off with a note.
        """
        # An expiry ends with a later claim, with a new life, or when it is called off.
        ended_epoch = max(head.epoch - 1, life.born_epoch, life.spared_epoch)
        return ended_epoch >= self.epoch or self.is_final(head, life)


class DeletionNote(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Deletes an agent with its relatives, if the agent is still at this version and epoch."""

    version: int
    epoch: int
    how: str
    """One of `DELETIONS`."""
    seal: ExpirySeal | None = None
    """If set, only the relatives whose inboxes have this seal are deleted."""


class UndoNote(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Undoes the deletion of an agent and its belongings."""

    version: int
    """The version of the deletion. If the id has moved past it, the undo is abandoned, and the
    belongings that were already restored are deleted again.
    """
    target: int
    """The version to restore."""
    labels: dict[str, str] | None = None
    """The labels that the RESTORE gives the agent. With None, it gets the labels of its start."""


class CancelNote(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Asks to cancel an agent with its descendants.

    A request for several agents is split into several notes, its *parts*, on ids without an agent.
    The first part is written last, so its presence shows that the request is complete.
    """

    id: str = ""
    version: int = 0
    """A version of the life to cancel. The note does not affect a later life of the id."""
    reason: str = ""
    cleans_up: bool = True
    is_done: bool = False
    """Set in a second note with the same ``id``, once the cancellation is complete."""
    members: dict[str, int] = {}
    """In a part: some of the agents to cancel, each with its version."""
    parts: int = 0
    """In a part: the number of parts."""
    expires_at: int = 0
    """In a part: when it becomes void if the first part is missing, in ms since 1970."""

    def part_id(self, number: int) -> str:
        """The id whose life entry stores the part with this number."""
        return f"headwater.cancellation:{self.id}:{number}"


class SleepNote(msgspec.Struct, frozen=True, kw_only=True):
    """Lets a waiting agent sleep, if it has no owner, and it and its inbox are still at these
    versions. Any later record of either wakes it, and so does ``due_at``, in ms since 1970.
    """

    version: int
    epoch: int
    inbox_version: int
    due_at: int | None = None

    def holds(self, head: Head) -> bool:
        """Whether the agent has had no record since its release."""
        return not head.owned and (head.version, head.epoch) == (self.version, self.epoch)


class LifeNote(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An act outside of the chain. It needs no owner, and changes no version."""

    at: int
    """In ms since 1970."""
    status: StatusNote | None = None
    """In a note with ``sleep``, this counts only if the entry has no status yet. The sleep removes
    the agent's route, which may have been the only record of its status.
    """
    labels: dict[str, str] | None = None
    deletion: DeletionNote | None = None
    undo: UndoNote | None = None
    sleep: SleepNote | None = None
    cancel: CancelNote | None = None
    is_imported: bool = False
    """Whether the note was copied from ``routes``. If so, notes with a later time override it."""
    spared_epoch: int = 0
    """Calls off the expiries up to this epoch: their later notes are void."""
    repair: str = ""
    """A value of `IndexRepair`, or empty."""


class LifeEntry(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The current life of an id, which is everything since its last deletion."""

    # The life began after the deletion at this version and epoch.
    born_version: int = 0
    born_epoch: int = 0
    kind: str = ""
    """Empty unless nodes run the agent."""
    # These four fields are taken from the last status note that counted.
    status: str = ""
    reason: str = ""
    cause: Cause | None = None
    epoch: int = 0
    has_start: bool = False
    is_child: bool = False
    outcome: str = ""
    """`DONE`, `FAILED` or empty."""
    is_cancelled: bool = False
    has_set_aside: bool = False
    """Whether one of the agent's messages is set aside."""
    labels: dict[str, str] = {}
    # The latest times of notes with a status and with labels, whether or not they counted.
    status_at: int = 0
    labels_at: int = 0
    owed: tuple[str, ...] = ()
    """The values of `Duty` that remain to be done."""
    deletion_epoch: int = 0
    """The epoch in which the deletion in ``owed`` was noted."""
    undo: UndoNote | None = None
    sleep: SleepNote | None = None
    cancel: CancelNote | None = None
    revision: int = 0
    """Rises with each duty, so two entries are equal only if no duty was added in between."""
    asked: int = 0
    """The id of the newest message that asks for a run; 0 once all messages up to it are taken."""
    # The highest values of the runtime entries `REOPENED` and `RETRY`.
    reopened: int = 0
    retry: int = 0
    seal: ExpirySeal | None = None
    """The seal of the deletion in ``owed``."""
    spared_epoch: int = 0
    """The expiries up to this epoch are called off."""
    lists_set_aside: bool = False
    """Equals ``has_set_aside``, except in entries of older releases, which did not list a finished
    agent for that. The field exists because the rows of a stored entry must never change.
    """
    damage: str = ""
    """A value of `LifeDamage`, or empty."""
    waits_for: WaitNames = ()
    """The names of the agent's stored wait; None if they must be read from its state. If a
    compactor before 0.10.0 wrote the entry, they can be outdated until the compactor reviews it.
    """
    former_kinds: tuple[str, ...] = ()
    """The other kinds that this life has had. Compactors before 0.13.0 do not record them."""

    @property
    def has_status(self) -> bool:
        """Whether it has a kind and a valid status."""
        return bool(self.kind) and self.status in _STATUSES

    @property
    def is_finished(self) -> bool:
        """Whether nodes have run the agent to its end, and no restore has undone that."""
        if not self.kind:
            return False
        is_done_by_status = self.status == _FINISHED and not self.has_start
        return bool(self.outcome) or is_done_by_status

    @property
    def needs_route(self) -> bool:
        """Whether the agent must have a record in ``routes``."""
        return bool(self.kind) and not self.is_finished and self.sleep is None

    @property
    def should_run(self) -> bool:
        """Whether a message could lead to a step, without a start or a resume."""
        return bool(self.kind) and self.status == _RUNNING and not self.outcome

    @property
    def deletion(self) -> Duty | None:
        """The most thorough of the deletions that it owes."""
        return next((duty for duty in reversed(DELETIONS) if duty in self.owed), None)

    @property
    def is_being_deleted(self) -> bool:
        """Whether a deletion or an erasure of this life has begun. An expiry does not count,
        because the inbox's seal orders an expiry against messages.
        """
        return self.deletion in (Duty.DELETE, Duty.ERASE) and self.has_epoch(self.deletion_epoch)

    def awake(self) -> LifeEntry:
        """The entry without its sleep."""
        return self if self.sleep is None else replace(self, sleep=None)

    def owing(self, duty: str) -> LifeEntry:
        """The entry with one more duty."""
        owed = self.owed if duty in self.owed else (*self.owed, duty)
        return replace(self, owed=owed, revision=self.revision + 1)

    def without(self, *duties: str) -> LifeEntry:
        """The entry with these duties done."""
        return replace(self, owed=tuple(duty for duty in self.owed if duty not in duties))

    def lacks_labels(self, at: int, *, is_derived: bool) -> bool:
        """Whether labels that ``routes`` has from the time ``at`` may be newer than the entry's.

        A broker that has missed a tombstone brings an old record back. So no record outranks a
        later note or deletion. A derived record counts only if the entry has seen no note with
        labels, no deletion and no start.
        """
        if is_derived and (self.labels_at or self.has_start):
            return False
        return at > self.labels_at

    def has_epoch(self, epoch: int) -> bool:
        """Whether a claim of this epoch was made in this life."""
        return epoch > self.born_epoch or not self.born_epoch


NO_LIFE = LifeEntry()
LOST_LIFE = LifeEntry(damage=LifeDamage.FOUND).owing(Duty.REVIEW)
"""Replaces an undecodable entry, until the reconciler has derived the entry again."""

_encode = msgspec.msgpack.Encoder().encode
_entry_decoder = msgspec.msgpack.Decoder(LifeEntry)
_note_decoder = msgspec.msgpack.Decoder(LifeNote)


def encode_life(record: LifeEntry | LifeNote) -> bytes:
    """The value of an entry, or the header of a note."""
    return _encode(record)


def decode_life(value: bytes) -> LifeEntry:
    """The entry in a value of the index. Raises :class:`UndecodableRecord`."""
    try:
        return _entry_decoder.decode(shallow(value))
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise UndecodableRecord(f"undecodable life entry: {error}") from error


def life_in(value: bytes) -> LifeEntry:
    """The entry in a value: `NO_LIFE` if the value is empty, `LOST_LIFE` if it is undecodable."""
    try:
        return decode_life(value) if value else NO_LIFE
    except UndecodableRecord:
        return LOST_LIFE


def decode_life_note(header: bytes) -> LifeNote:
    """The note in a header. Raises :class:`UndecodableRecord`."""
    try:
        return _note_decoder.decode(shallow(header))
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise UndecodableRecord(f"undecodable life note: {error}") from error


def after_note(life: LifeEntry, note: LifeNote, head: Head, incarnation: bytes) -> LifeEntry:
    """The entry after a note that the process ``incarnation`` wrote when the agent was at ``head``.

    Kafka accepts any note, however late. So each of its parts counts only if it still fits the
    agent, and is ignored otherwise.
    """
    if note.labels is not None:
        life = _with_labels(life, note, note.labels)
    if note.status is not None:
        life = _with_status_note(life, note, note.status, head, incarnation)
    if note.undo is not None:
        life = _with_undo(life, note.undo)
    if note.sleep is not None:
        life = _with_sleep(life, note.sleep, head)
    # A request for several agents is stored in parts, under ids that have no agent.
    if note.cancel is not None and (head.exists or note.cancel.parts):
        life = _with_cancel(life, note.cancel)
    if note.spared_epoch > life.spared_epoch:
        life = replace(life, spared_epoch=note.spared_epoch)
    life = _with_repair(life, note.repair)
    # After `spared_epoch`, which can make the deletion void.
    if note.deletion is not None:
        life = _with_deletion(life, note.deletion, head)
    return life


def _with_labels(life: LifeEntry, note: LifeNote, labels: dict[str, str]) -> LifeEntry:
    """The log orders ordinary notes. One that was imported from ``routes`` has only its time."""
    is_outdated = note.is_imported and note.at <= life.labels_at
    if not is_outdated:
        life = replace(life, labels=labels)
    return replace(life, labels_at=max(life.labels_at, note.at))


def _with_status_note(
    life: LifeEntry, note: LifeNote, status: StatusNote, head: Head, incarnation: bytes
) -> LifeEntry:
    if note.sleep and life.kind:
        # Beside a sleep, the status only saves that of a route which is about to be removed.
        return life
    is_outdated = note.is_imported and note.at <= life.status_at
    if _may_set_status(life, status, head, incarnation) and not is_outdated:
        life = _with_status(life, status)
    life = replace(life, status_at=max(life.status_at, note.at))
    comes_from_route = note.is_imported or note.sleep
    if comes_from_route and not life.has_start:
        # The entry has not seen this life from its start, so only the state says what it owes.
        life = life.owing(Duty.REVIEW)
    return life


def _with_undo(life: LifeEntry, note: UndoNote) -> LifeEntry:
    """The note about the later deletion wins."""
    if life.undo is not None and note.version < life.undo.version:
        return life
    return replace(life.owing(Duty.UNDO), undo=note)


def _with_sleep(life: LifeEntry, note: SleepNote, head: Head) -> LifeEntry:
    """Every sleeping agent can be woken, so a stopped, paused or finished one must not sleep."""
    is_running = life.status == _RUNNING and not life.outcome
    if is_running and note.holds(head):
        return replace(life, sleep=note)
    return life


def _with_repair(life: LifeEntry, repair: str) -> LifeEntry:
    if repair == IndexRepair.ENTRY:
        return replace(life.awake().owing(Duty.REVIEW), damage=LifeDamage.FOUND)
    return replace(life, damage="") if repair == IndexRepair.REPORTED else life


def _with_deletion(life: LifeEntry, note: DeletionNote, head: Head) -> LifeEntry:
    is_current = head.exists and (note.version, note.epoch) == (head.version, head.epoch)
    is_spared = note.seal is not None and note.epoch <= life.spared_epoch
    if is_spared or not is_current or note.how not in DELETIONS:
        return life
    return replace(life.owing(note.how), deletion_epoch=head.epoch, seal=note.seal)


def _with_cancel(life: LifeEntry, note: CancelNote) -> LifeEntry:
    """The newest request replaces earlier ones, so only its completion ends the duty."""
    if note.is_done:
        is_newest = life.cancel is not None and life.cancel.id == note.id
        return replace(life.without(Duty.CANCEL), cancel=None) if is_newest else life
    if note.version < life.born_version:  # it is meant for an earlier life
        return life
    return replace(life.owing(Duty.CANCEL), cancel=note)


def _may_set_status(life: LifeEntry, note: StatusNote, head: Head, incarnation: bytes) -> bool:
    is_by_former_owner = (
        note.by_owner and note.epoch < head.epoch and incarnation != head.incarnation
    )
    is_of_this_life = head.exists and life.has_epoch(note.epoch)
    is_overtaken = note.epoch < life.epoch
    if is_by_former_owner or is_overtaken or not is_of_this_life:
        return False
    has_finished = bool(life.outcome and life.kind)
    return note.status in _STATUSES and not has_finished


def _with_status(life: LifeEntry, note: StatusNote) -> LifeEntry:
    if life.kind not in ("", note.kind, *life.former_kinds):
        life = replace(life, former_kinds=(*life.former_kinds, life.kind))
    life = replace(
        life.awake(),
        kind=note.kind,
        status=note.status,
        reason=note.reason,
        cause=note.cause,
        epoch=note.epoch,
    )
    if life.is_finished and life.asked > life.reopened:
        life = life.owing(Duty.REOPEN)
    if life.is_child and note.status == _QUARANTINED:
        life = life.owing(Duty.REPORT)
    return life


def after_record(life: LifeEntry, head: Head, change: StateChange, patch: bytes) -> LifeEntry:
    """The entry after an admitted record, which has led to ``head``.

    ``patch`` is the record's patch. For a large patch, its summary is enough.
    """
    if change.kind == "DELETE":
        erases = change.patch == ERASES
        return after_deletion(life, head.version, head.epoch, head.updated_at, erases=erases)
    life = life.awake()
    if change.kind == "RELEASE":
        return after_release(life)
    undo = life.undo
    if change.kind == "RESTORE" and undo is not None and undo.version + 1 == head.version:
        return _after_undo(life, undo, patch)
    if RUNTIME_MARK not in patch:
        return life
    if change.kind == "RESTORE":
        return after_restore(life, ops_in(patch))
    return after_patch(life, ops_in(patch))


def _after_undo(life: LifeEntry, undo: UndoNote, patch: bytes) -> LifeEntry:
    """The entry after the RESTORE that ``undo`` has announced."""
    restored = after_restore(life, ops_in(patch) if RUNTIME_MARK in patch else ())
    if undo.labels is None:
        return restored
    # Labels that were set since the deletion override the ones from before it.
    return replace(restored, labels=life.labels or undo.labels)


def ops_in(patch: bytes) -> list[Op]:
    """The operations of a patch; none if it is undecodable."""
    with suppress(UndecodableRecord):
        return decode_patch(patch)
    return []


def after_deletion(
    life: LifeEntry, version: int, epoch: int, at: int, *, erases: bool = True
) -> LifeEntry:
    """The entry after a DELETE. A deleted id keeps an entry, so that late notes are recognised.

    If an erasure was owed and this is only a plain deletion, the erasure is still owed.
    """
    owed: list[str] = []
    deletion_epoch = 0
    undo = None
    owes_erasure = Duty.ERASE in life.owed and life.has_epoch(life.deletion_epoch)
    if owes_erasure and not erases:
        owed.append(Duty.ERASE)
        deletion_epoch = life.deletion_epoch
    if Duty.UNDO in life.owed:
        owed.append(Duty.UNDO)
        # The entry of a deleted id stays for ever, so it must not keep the agent's labels.
        undo = None if life.undo is None else replace(life.undo, labels=None)
    return LifeEntry(
        born_version=version,
        born_epoch=epoch,
        status_at=max(at, life.status_at),
        labels_at=max(at, life.labels_at),
        owed=tuple(owed),
        undo=undo,
        deletion_epoch=deletion_epoch,
        revision=life.revision + 1,
    )


def after_missed_deletion(life: LifeEntry, version: int, epoch: int, at: int) -> LifeEntry:
    """The entry after the id's last deletion, which a compactor of format 3 may have missed."""
    if version <= life.born_version:  # the entry includes the deletion
        return life
    has_later_start = life.born_epoch >= epoch > 0
    has_later_note = life.epoch > epoch
    if has_later_start or has_later_note:  # the entry already describes the next life
        return replace(life, born_version=version, born_epoch=max(epoch, life.born_epoch))
    later_labels = life.labels if life.labels_at > at else {}
    deleted = after_deletion(life, version, epoch, at)
    return replace(deleted, labels=later_labels, damage=life.damage).owing(Duty.INBOX)


def after_release(life: LifeEntry) -> LifeEntry:
    """The entry after a RELEASE, which gives a finished agent the status DONE.

    That status stays if a restore removes the outcome, so the restored agent waits for a start.
    """
    has_finished = life.outcome and life.kind
    return replace(life, status=_FINISHED, reason="", cause=None) if has_finished else life


def after_restore(life: LifeEntry, ops: Iterable[Op]) -> LifeEntry:
    """The entry after a RESTORE.

    If the RESTORE undoes a deletion, the agent is stopped until it is started again. A child is not
    stopped, because its parent waits for it.
    """
    restored = after_patch(replace(life, undo=None), ops)
    restored = restored.without(Duty.UNDO).owing(Duty.REVIEW)
    was_deleted = life.born_version and not life.kind
    if was_deleted and restored.kind and not restored.is_child:
        return replace(restored, status=_STOPPED)
    return restored


def after_patch(life: LifeEntry, ops: Iterable[Op]) -> LifeEntry:
    """The entry after an admitted patch."""
    for _, path, value in acts_in(ops):
        name = path[-1]
        if name == START and value is not None:
            life = _with_start(life, value)
        elif name == NEXT:
            life = _with_next(life, value)
        elif name == OUTBOX:
            life = life.owing(Duty.SPAWN) if value else life.without(Duty.SPAWN)
        elif name == REPORTED and value:
            life = life.without(Duty.REPORT)
        elif name == CANCELLED and value is not None:
            life = replace(life, is_cancelled=True)
        elif name == CURSOR:
            life = _with_cursor(life, value)
        elif name in (REOPENED, RETRY) and value:
            life = _with_new_run(life, name, value)
    return life


def _with_new_run(life: LifeEntry, name: str, value: int) -> LifeEntry:
    """A higher `REOPENED` or `RETRY` makes a finished agent run again. ``name`` is the name of both
    the runtime entry and the life entry's field.
    """
    if value <= getattr(life, name):
        return life
    life = replace(life, **{name: value})
    return replace(life, status=_RUNNING) if life.status == _FINISHED else life


def _with_cursor(life: LifeEntry, cursor: list[Any] | None) -> LifeEntry:
    """``cursor`` comes from `_reduced_cursor`."""
    if cursor is None:
        return replace(life, has_set_aside=False, lists_set_aside=False)
    taken_up_to, _, _, aside = cursor
    life = replace(life, has_set_aside=bool(aside), lists_set_aside=bool(aside))
    if 0 < life.asked <= taken_up_to:  # the agent has taken the message that asked for a run
        life = replace(life.without(Duty.REOPEN), asked=0)
    return life


def may_hide_wait(summary: bytes) -> bool:
    """Whether the summary of a large patch removes the entry `NEXT`. Before 0.10.0, a summary
    looked the same if the patch stored a new wait. So the caller marks the wait as unknown.
    """
    return (SET, [*_PATH, NEXT], None) in acts_in(ops_in(summary))


def after_run_request(life: LifeEntry, message_id: int) -> LifeEntry:
    """The entry after a message that asks for a run."""
    life = replace(life, asked=message_id)
    return life.owing(Duty.REOPEN) if life.outcome or life.is_finished else life


def with_runtime(life: LifeEntry, runtime: Mapping[str, Any]) -> LifeEntry:
    """The entry of an agent whose state has these runtime entries."""
    return after_patch(life, [(SET, _PATH, runtime)])


def _with_start(life: LifeEntry, start: Mapping[str, Any]) -> LifeEntry:
    if life.has_start:
        return life
    life = replace(life, has_start=True, is_child=start.get("parent") is not None)
    if life.kind:  # a note has already set the kind and the status, and takes precedence
        return life
    life = replace(life, labels=start["labels"] or life.labels)
    # A start of an existing agent must not make its noted deletion look like an earlier life's.
    owes_deletion = life.has_epoch(life.deletion_epoch) and life.deletion is not None
    born_epoch = life.born_epoch if owes_deletion else max(life.born_epoch, start.get("epoch", 0))
    return replace(life, kind=start["kind"], status=_RUNNING, born_epoch=born_epoch)


def _with_next(life: LifeEntry, entry: Mapping[str, Any] | None) -> LifeEntry:
    """``entry`` says what follows a step: a wait, an outcome, or nothing."""
    if entry is not None and "topics" in entry:
        is_too_large = entry["topics"] is False  # see `_reduced`
        names = None if is_too_large else wait_names(entry["topics"])
        return _with_outcome(replace(life, waits_for=names), None)
    if life.waits_for != ():
        life = replace(life, waits_for=())
    return _with_outcome(life, entry)


def _with_outcome(life: LifeEntry, entry: Mapping[str, Any] | None) -> LifeEntry:
    if entry is None:
        return replace(life.without(Duty.REOPEN), outcome="") if life.outcome else life
    life = replace(life, outcome=DONE if entry.get("error") is None else FAILED)
    if life.asked > life.reopened:  # a message has asked for a run, and may be unread
        life = life.owing(Duty.REOPEN)
    if life.is_child:
        life = life.owing(Duty.REPORT)
    return life


def acts_in(ops: Iterable[Op]) -> Iterator[Op]:
    """The acts in a patch: one SET for each entry of `_NAMES` that the patch sets or removes.

    The values are reduced, so they have none of the agent's content. Malformed operations are
    ignored; Headwater's writers make none.
    """
    for op in ops:
        try:
            acts = [(SET, [*_PATH, name], _reduced(name, value)) for name, value in _entries_in(op)]
        except TypeError, ValueError, LookupError, AttributeError:
            continue
        yield from acts


def _entries_in(op: Op) -> Iterator[tuple[str, Any]]:
    """The name and value of each entry of `_NAMES` that an operation sets. A removed entry has the
    value None.
    """
    code, path, *rest = op
    touches_runtime = bool(path) and list(path[:2]) == _PATH[: len(path)]
    if code not in (SET, REMOVE) or not touches_runtime:
        return
    value = rest[0] if code == SET else None
    if len(path) == 1 and value is not None:  # all of `tool_contexts`
        value = value.get(RUNTIME)
    if len(path) <= len(_PATH):  # all runtime entries
        if value is not None:
            yield from ((name, value.get(name)) for name in _NAMES)
    elif len(path) == len(_PATH) + 1:  # one entry
        if path[-1] in _NAMES:
            yield path[-1], value
    elif path[len(_PATH)] == OUTBOX and code == SET:  # one more child in the outbox
        yield OUTBOX, True


def _reduced(name: str, value: Any) -> Any:
    """What the life needs of a runtime entry, without the agent's content.

    The summaries of large patches store these values, and they are reduced again when they are
    read. So each keeps the shape of its entry.
    """
    if value is None:
        return None
    if name == START:
        return msgspec.to_builtins(msgspec.convert(value, _ReducedStart))
    if name == NEXT and "topics" in value:
        topics = value["topics"]
        return {"topics": topics if fits_entry(topics) else False}
    if name == NEXT:
        return {"error": None if value.get("error") is None else ""}
    if name == CURSOR:
        return _reduced_cursor(value)
    if name in (REOPENED, RETRY):
        return int(value)
    return bool(value)


def _reduced_cursor(cursor: Any) -> list[Any]:
    """A stored `InboxCursor` that says only up to which id all messages were taken, and whether any
    is set aside.
    """
    last, passed, aside = cursor[0], cursor[1], cursor[3]
    # `passed` are the unread messages below `last`. If there are any, no id counts as taken.
    taken_up_to = 0 if passed else int(last)
    return [taken_up_to, [], [], [0] if aside else []]


class _ReducedStart(msgspec.Struct):
    """The fields of the runtime entry `START` that a life entry needs."""

    kind: str
    labels: dict[str, str]
    parent: str | None = None
    epoch: int = 0
    """Epochs up to this one belong to deleted agents with the same id."""
