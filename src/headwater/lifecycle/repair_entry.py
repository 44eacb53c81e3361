"""Derives a damaged life entry again, from the agent's state and the notes that the log keeps."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from headwater.errors import UndecodableRecord, UnsupportedFormat
from headwater.kafka.consume.transaction_outcomes import header_pairs
from headwater.log.fold import OUTSIDE, Head
from headwater.log.lifecycle.deletions import Deletion
from headwater.log.lifecycle.entry import (
    LIFE_HEADER,
    NO_LIFE,
    Duty,
    LifeDamage,
    LifeEntry,
    LifeNote,
    after_note,
    decode_life_note,
    with_runtime,
)
from headwater.log.records import parse
from headwater.recovery import Recovered, Recovery
from headwater.state.runtime.entries import runtime_of


def without_doubtful_status(life: LifeEntry) -> LifeEntry:
    """A damaged entry without a status that is invalid, or that follows from its outcome."""
    if life.has_status and not (life.outcome and life.has_start):
        return life
    return replace(life, kind="", status="", outcome="", has_start=False)


def rederive_life(
    recovery: Recovery, found: Recovered, life: LifeEntry, last: Deletion | None
) -> LifeEntry:
    """``life`` is what is left of the entry, with what ``routes`` has and the id's ``last``
    deletion. The result is awake. Reads the kept events of the agent's partition.
    """
    read = partial(_kept_notes, recovery, found, last)
    notes, before_birth = recovery.from_oldest_event(found.partition, read)
    runtime, has_status = runtime_of(found.agent.document), life.has_status
    if at_start := with_runtime(NO_LIFE, runtime).labels:
        notes = notes[before_birth:]
        if not life.labels and life.labels_at <= (0 if last is None else last.at):
            life = replace(life, labels=at_start)
    for note in notes:
        life = _after_past_note(life, note, found.head, has_status=has_status)
    damage = LifeDamage.PARTLY_DERIVED if before_birth is None else LifeDamage.DERIVED
    derived = with_runtime(life, runtime).awake().owing(Duty.REVIEW)
    return replace(derived, labels=life.labels, damage=damage)


def _kept_notes(
    recovery: Recovery, found: Recovered, last: Deletion | None, first: int
) -> tuple[list[LifeNote], int | None]:
    """The notes of the present life, and how many precede its first record, if that is kept."""
    notes: list[LifeNote] = []
    before_birth, deleted = None, 0 if last is None else last.head.sequence
    keys = {found.agent_id.encode()}
    for event in recovery.events(found.partition, keys, first, found.next_offset):
        with suppress(UndecodableRecord, UnsupportedFormat):
            change = parse(event.key(), event.value(), recovery.skips)
            if change.kind in OUTSIDE:
                if header := dict(header_pairs(event)).get(LIFE_HEADER):
                    notes.append(decode_life_note(header))
            elif before_birth is None and change.sequence == deleted:
                notes.clear()
            elif before_birth is None and change.sequence == deleted + 1:
                before_birth = len(notes)
    return notes, before_birth


def _after_past_note(life: LifeEntry, note: LifeNote, head: Head, *, has_status: bool) -> LifeEntry:
    """``head`` is the present one, which may be later than the note's."""
    status = None if has_status or note.status is None else replace(note.status, by_owner=False)
    undo = note.undo if note.undo is not None and note.undo.version == head.version else None
    return after_note(life, replace(note, status=status, undo=undo, sleep=None), head, b"")
