"""An agent's life as the log decides it: the acts among its records, folded into one entry.

An act is an admitted change of the runtime entries, a RESTORE, a DELETE, or a `LifeNote`. The
compactor keeps each `LifeEntry` in the index; the topic ``routes`` is derived from them.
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
"""Before an agent's id: the key of its entry in the index."""
SLEEPER_KEY = b"!sleeper/"
"""Before the id of an inbox: the key of its agent's id in the index, once that has slept."""
LIFE_HEADER = "headwater.life"
"""The header of an empty BARRIER that holds a note."""
START_HEADER = "headwater.start"
"""The header of a start that needs nothing but a node. Its value is the agent's kind."""
RUNTIME_MARK = msgspec.msgpack.encode(RUNTIME)
"""A patch without these bytes has no act."""

WAKE_AHEAD_MS = 1500
"""A sleeping agent is woken so long before it is due, for a node to claim it."""

DONE, FAILED = "done", "failed"
_RUNNING, _STOPPED, _QUARANTINED, _FINISHED = "RUNNING", "STOPPED", "QUARANTINED", "DONE"
_STATUSES = (_RUNNING, "PAUSED", _STOPPED, _QUARANTINED, _FINISHED)
_PATH = ["tool_contexts", RUNTIME]
_NAMES = (START, NEXT, OUTBOX, REPORTED, CURSOR, REOPENED, CANCELLED, RETRY)


class Duty(StrEnum):
    """What an act leaves to be done, besides the records in ``routes``."""

    SPAWN = "spawn"
    REPORT = "report"
    REVIEW = "review"
    """Whatever the state says: after a RESTORE."""
    REOPEN = "reopen"
    """The agent has finished, and a message that asks for a run may be unread."""
    INBOX = "inbox"
    """The inbox of a deleted agent exists."""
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
    """Build the partition's pages, lists and keys of sleepers anew, and compare ``routes``."""
    ENTRY = "entry"
    """The same, and derive this agent's life entry again."""
    REPORTED = "reported"
    """Forget the entry's `LifeDamage`."""


class StatusNote(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Whether an agent should run, and as which kind; fields as in ``schemas/Route.avsc``. A note
    ``by_owner`` is void once another process has claimed the agent.
    """

    kind: str
    status: str
    epoch: int
    reason: str = ""
    cause: Cause | None = None
    by_owner: bool = False


class ExpirySeal(msgspec.Struct, frozen=True, kw_only=True):
    """Names the expiry that has claimed the agent ``root`` in ``epoch``. An agent without
    belongings loses nothing before its DELETE, and so expires only at ``version``.
    """

    root: str
    epoch: int
    version: int | None = None

    def allows(self, version: int) -> bool:
        """Whether the root may be erased at this version."""
        return self.version in (None, version)

    def is_final(self, head: Head, life: LifeEntry) -> bool:
        """Given the root: whether no message can call the expiry off any more."""
        is_noted = Duty.EXPIRE in life.owed and life.deletion_epoch == self.epoch
        return is_noted and self.allows(head.version)

    def is_decided(self, head: Head, life: LifeEntry) -> bool:
        """Given the root: whether a note of this expiry would change nothing."""
        ended_epoch = max(head.epoch - 1, life.born_epoch, life.spared_epoch)
        return ended_epoch >= self.epoch or self.is_final(head, life)


class DeletionNote(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Deletes an agent with its relatives, if it is still at this version and epoch. ``how`` is of
    `DELETIONS`. With a ``seal``, it deletes only the relatives whose inboxes have that.
    """

    version: int
    epoch: int
    how: str
    seal: ExpirySeal | None = None


class UndoNote(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Undoes a deletion, with the agent's belongings, by restoring the version ``target``, if the
    agent is still at ``version``. If not, the belongings that have returned are deleted again.
    The RESTORE gives the agent ``labels``, or else those of its start.
    """

    version: int
    target: int
    labels: dict[str, str] | None = None


class CancelNote(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Asks to cancel the life that had ``version``, with its descendants. A second note with the
    same ``id`` says that this ``is_done``.

    A request for several agents has ``parts`` notes on ids without an agent, each with the versions
    of some ``members``. The first is written last; without it, the others are void from
    ``expires_at`` on, in ms since 1970.
    """

    id: str = ""
    version: int = 0
    reason: str = ""
    cleans_up: bool = True
    is_done: bool = False
    members: dict[str, int] = {}
    parts: int = 0
    expires_at: int = 0

    def part_id(self, number: int) -> str:
        """The id whose life has one of the parts."""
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
    """An act outside of the chain. ``at`` is in ms since 1970. A note that ``is_imported`` from
    ``routes`` yields to those with a later time. Beside ``sleep``, ``status`` counts only if the
    entry has none: the route that is removed may have been its only record. ``spared_epoch`` makes
    later notes of expiries void, up to this epoch. ``repair`` is an `IndexRepair`.
    """

    at: int
    status: StatusNote | None = None
    labels: dict[str, str] | None = None
    deletion: DeletionNote | None = None
    undo: UndoNote | None = None
    sleep: SleepNote | None = None
    cancel: CancelNote | None = None
    is_imported: bool = False
    spared_epoch: int = 0
    repair: str = ""


class LifeEntry(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The present life of an id. It began after the deletion at ``born_version`` and
    ``born_epoch``. ``kind`` is empty unless nodes run it; ``status``, ``reason`` and ``epoch`` are
    those of the last note. ``outcome`` is `DONE`, `FAILED` or empty. ``owed`` has values of `Duty`;
    a deletion among them was noted in ``deletion_epoch``, with ``seal``.

    ``status_at`` and ``labels_at`` are the latest times of such notes, counted or not. ``revision``
    rises with each duty, so that two entries are equal only if none was added in between.

    ``asked`` is the id of the newest message that asks for a run, until the agent has taken all up
    to it. ``reopened`` and ``retry`` are the runtime entries. ``damage`` is a `LifeDamage`.

    ``lists_set_aside`` repeats ``has_set_aside``, except in entries of releases that gave a
    finished agent no row for it: the rows of a stored entry must never change.

    ``waits_for`` names the topics of its stored wait, and is None if only the state tells. It can
    be outdated if a compactor before 0.10.0 wrote the entry, until the compactor has reviewed it.
    """

    born_version: int = 0
    born_epoch: int = 0
    kind: str = ""
    status: str = ""
    reason: str = ""
    cause: Cause | None = None
    epoch: int = 0
    has_start: bool = False
    is_child: bool = False
    outcome: str = ""
    is_cancelled: bool = False
    has_set_aside: bool = False
    labels: dict[str, str] = {}
    status_at: int = 0
    labels_at: int = 0
    owed: tuple[str, ...] = ()
    deletion_epoch: int = 0
    undo: UndoNote | None = None
    sleep: SleepNote | None = None
    cancel: CancelNote | None = None
    revision: int = 0
    asked: int = 0
    reopened: int = 0
    retry: int = 0
    seal: ExpirySeal | None = None
    spared_epoch: int = 0
    lists_set_aside: bool = False
    damage: str = ""
    waits_for: WaitNames = ()

    @property
    def has_status(self) -> bool:
        """Whether it has a kind and a valid status."""
        return bool(self.kind) and self.status in _STATUSES

    @property
    def is_finished(self) -> bool:
        """Whether nodes have run it to its end, and no restore has taken that back."""
        is_done = self.status == _FINISHED and not self.has_start
        return bool(self.kind and (self.outcome or is_done))

    @property
    def needs_route(self) -> bool:
        """Whether ``routes`` has to have it."""
        return bool(self.kind) and not self.is_finished and self.sleep is None

    @property
    def should_run(self) -> bool:
        """Whether a message could lead to a step, without a start or a resume."""
        return bool(self.kind) and self.status == _RUNNING and not self.outcome

    @property
    def deletion(self) -> Duty | None:
        """The most thorough of the deletions that it owes."""
        return next((each for each in reversed(DELETIONS) if each in self.owed), None)

    @property
    def is_being_deleted(self) -> bool:
        """Whether a deletion or an erasure of this life has begun. An expiry does not count: the
        inbox's seal orders that against messages.
        """
        return self.deletion in (Duty.DELETE, Duty.ERASE) and self.has_epoch(self.deletion_epoch)

    def awake(self) -> LifeEntry:
        """Without its sleep."""
        return self if self.sleep is None else replace(self, sleep=None)

    def owing(self, duty: str) -> LifeEntry:
        """With one more duty."""
        owed = self.owed if duty in self.owed else (*self.owed, duty)
        return replace(self, owed=owed, revision=self.revision + 1)

    def without(self, *duties: str) -> LifeEntry:
        """With these duties done."""
        return replace(self, owed=tuple(each for each in self.owed if each not in duties))

    def lacks_labels(self, at: int, *, is_derived: bool) -> bool:
        """Whether labels that ``routes`` has from the time ``at`` may be newer than its own.

        A broker that has missed a tombstone brings an old record back. So no record outranks a
        later note or deletion, and a derived one counts only for an entry that has seen neither,
        and no start.
        """
        if is_derived and (self.labels_at or self.has_start):
            return False
        return at > self.labels_at

    def has_epoch(self, epoch: int) -> bool:
        """Whether a claim of this epoch was made in this life."""
        return epoch > self.born_epoch or not self.born_epoch


NO_LIFE = LifeEntry()
LOST_LIFE = LifeEntry(damage=LifeDamage.FOUND).owing(Duty.REVIEW)
"""Stands for an undecodable entry, until the reconciler has derived that again."""

_encode = msgspec.msgpack.Encoder().encode
_entries, _notes = msgspec.msgpack.Decoder(LifeEntry), msgspec.msgpack.Decoder(LifeNote)


def encode_life(record: LifeEntry | LifeNote) -> bytes:
    """The value of an entry, or the header of a note."""
    return _encode(record)


def decode_life(value: bytes) -> LifeEntry:
    """The entry in a value of the index. Raises :class:`UndecodableRecord`."""
    try:
        return _entries.decode(shallow(value))
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise UndecodableRecord(f"undecodable life entry: {error}") from error


def life_in(value: bytes) -> LifeEntry:
    """The entry in a value, which may be empty or undecodable."""
    try:
        return decode_life(value) if value else NO_LIFE
    except UndecodableRecord:
        return LOST_LIFE


def decode_life_note(header: bytes) -> LifeNote:
    """The note in a header. Raises :class:`UndecodableRecord`."""
    try:
        return _notes.decode(shallow(header))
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
    if _counts(life, status, head, incarnation) and not is_outdated:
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
    """A sleeping agent is woken, so one that is stopped, paused or finished must not sleep."""
    if note.holds(head) and life.status == _RUNNING and not life.outcome:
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
    """The newest request stands for those before it."""
    if note.is_done:
        is_last = life.cancel is not None and life.cancel.id == note.id
        return replace(life.without(Duty.CANCEL), cancel=None) if is_last else life
    if note.version < life.born_version:
        return life
    return replace(life.owing(Duty.CANCEL), cancel=note)


def _counts(life: LifeEntry, note: StatusNote, head: Head, incarnation: bytes) -> bool:
    """Whether a note may set the status."""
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
    life = replace(life, kind=note.kind, status=note.status, reason=note.reason, epoch=note.epoch)
    life = replace(life.awake(), cause=note.cause)
    if life.is_finished and life.asked > life.reopened:
        life = life.owing(Duty.REOPEN)
    return life.owing(Duty.REPORT) if life.is_child and note.status == _QUARANTINED else life


def after_record(life: LifeEntry, head: Head, change: StateChange, patch: bytes) -> LifeEntry:
    """The entry after an admitted record, which has led to ``head``. ``patch`` is its own, or that
    of a large one.
    """
    if change.kind == "DELETE":
        erases = change.patch == ERASES
        return after_deletion(life, head.version, head.epoch, head.updated_at, erases=erases)
    life = life.awake()
    if change.kind == "RELEASE":
        return after_release(life)
    undo = life.undo
    if change.kind == "RESTORE" and undo is not None and undo.version + 1 == head.version:
        restored = after_restore(life, ops_in(patch) if RUNTIME_MARK in patch else ())
        if undo.labels is None:
            return restored
        return replace(restored, labels=life.labels or undo.labels)  # any since the deletion win
    if RUNTIME_MARK not in patch:
        return life
    if change.kind == "RESTORE":
        return after_restore(life, ops_in(patch))
    return after_patch(life, ops_in(patch))


def ops_in(patch: bytes) -> list[Op]:
    """The operations of a patch; none if it is undecodable."""
    with suppress(UndecodableRecord):
        return decode_patch(patch)
    return []


def after_deletion(
    life: LifeEntry, version: int, epoch: int, at: int, *, erases: bool = True
) -> LifeEntry:
    """The entry after a DELETE. It stays, so that late notes are known to be late. An erasure is
    still owed if a plain deletion has come first.
    """
    owed: list[str] = []
    deletion_epoch, undo = 0, None
    if Duty.ERASE in life.owed and not erases and life.has_epoch(life.deletion_epoch):
        owed.append(Duty.ERASE)
        deletion_epoch = life.deletion_epoch
    if Duty.UNDO in life.owed:
        owed.append(Duty.UNDO)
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
    """The entry with the id's last deletion, which a compactor of format 3 may have passed over."""
    if version <= life.born_version:
        return life
    if life.born_epoch >= epoch > 0 or life.epoch > epoch:  # a later start or note was seen
        return replace(life, born_version=version, born_epoch=max(epoch, life.born_epoch))
    labels = life.labels if life.labels_at > at else {}
    after = after_deletion(life, version, epoch, at)
    return replace(after, labels=labels, damage=life.damage).owing(Duty.INBOX)


def after_release(life: LifeEntry) -> LifeEntry:
    """The status of a finished agent stays DONE when a restore removes the outcome: it then waits
    for a start.
    """
    has_finished = life.outcome and life.kind
    return replace(life, status=_FINISHED, reason="", cause=None) if has_finished else life


def after_restore(life: LifeEntry, ops: Iterable[Op]) -> LifeEntry:
    """The entry after a RESTORE. An agent whose deletion it undoes waits for a start, unless its
    parent waits for it.
    """
    restored = after_patch(replace(life, undo=None), ops).without(Duty.UNDO).owing(Duty.REVIEW)
    is_undone = restored.kind and not life.kind and life.born_version and not restored.is_child
    return replace(restored, status=_STOPPED) if is_undone else restored


def after_patch(life: LifeEntry, ops: Iterable[Op]) -> LifeEntry:
    """The entry after an admitted patch."""
    for _, (*_, name), value in acts_in(ops):
        if name == START and value is not None:
            life = _started(life, value)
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
        elif name in (REOPENED, RETRY) and value and value > getattr(life, name):
            life = replace(life, **{name: value})
            if life.status == _FINISHED:
                life = replace(life, status=_RUNNING)
    return life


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
    """Before 0.10.0, the summary of a large patch did not tell a new wait from a removed one."""
    return (SET, [*_PATH, NEXT], None) in acts_in(ops_in(summary))


def after_run_request(life: LifeEntry, message_id: int) -> LifeEntry:
    """The entry after a message that asks for a run."""
    life = replace(life, asked=message_id)
    return life.owing(Duty.REOPEN) if life.outcome or life.is_finished else life


def with_runtime(life: LifeEntry, runtime: Mapping[str, Any]) -> LifeEntry:
    """The entry of an agent whose state has these runtime entries."""
    return after_patch(life, [(SET, _PATH, runtime)])


def _started(life: LifeEntry, start: Mapping[str, Any]) -> LifeEntry:
    if life.has_start:
        return life
    life = replace(life, has_start=True, is_child=start.get("parent") is not None)
    if life.kind:  # notes have come first, and say more
        return life
    life = replace(life, labels=start["labels"] or life.labels)
    # A start of an existing agent must not make its noted deletion look like an earlier life's.
    is_doomed = life.has_epoch(life.deletion_epoch) and set(life.owed) & set(DELETIONS)
    born_epoch = life.born_epoch if is_doomed else max(life.born_epoch, start.get("epoch", 0))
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
    """For each runtime entry that a patch sets or removes and that concerns the life, a SET without
    the agent's content. Ignores operations of another shape, which no writer of ours makes.
    """
    for op in ops:
        try:
            found = [
                (SET, [*_PATH, name], _reduced(name, value)) for name, value in _entries_in(op)
            ]
        except TypeError, ValueError, LookupError, AttributeError:
            continue
        yield from found


def _entries_in(op: Op) -> Iterator[tuple[str, Any]]:
    """Name and value of the entries of `_NAMES` that an operation sets; None if it removes one."""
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
        return msgspec.to_builtins(msgspec.convert(value, _Start))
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
    taken_up_to = 0 if passed else int(last)
    return [taken_up_to, [], [], [0] if aside else []]


class _Start(msgspec.Struct):
    kind: str
    labels: dict[str, str]
    parent: str | None = None
    epoch: int = 0
