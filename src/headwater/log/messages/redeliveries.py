"""The redelivery status of the dead letters of sources, derived from notes in ``dead-letters``.

A letter's *number* is its first offset in that topic. A note has the form of a letter, so that
every release can read it. A note has no content, so an erasure leaves all of its information
intact.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum
from typing import NamedTuple

from headwater.log.messages.dead_letters import DeadLetter, dead_letter

NOTE_TOPIC = "!redelivery"
"""No Kafka topic can have this name."""


class LetterStage(StrEnum):
    """What a note says of a letter."""

    ASSIGNED = "assigned"
    """The letter goes to the note's agent. This counts only while it has no other assignment."""
    REFUSED = "refused"
    """The agent does not accept the letter. This ends the assignment that the same run made."""
    CLOSED = "closed"
    """The letter was delivered or skipped, or repeats another letter. This is final."""


class LetterNote(NamedTuple):
    """A note about a dead letter."""

    number: int
    """The letter's number."""
    stage: LetterStage
    agent_id: str
    run: str
    """Identifies the run of the redelivery that wrote the note."""
    at: int = 0
    offset: int = -1
    """The note's own number, which orders the assignments; -1 until it is read from the topic."""

    def as_letter(self) -> DeadLetter:
        """The note in its stored form, which is that of a dead letter."""
        return dead_letter(
            topic=NOTE_TOPIC,
            partition=0,
            offset=self.number,
            reason="a note of `headwater dead-letters redeliver`",
            key=f"{self.agent_id}\0{self.stage}\0{self.run}".encode(),
            value=None,
            found_at=self.at,
        )


class LetterTable:
    """The letters and their notes. ``records`` are the topic's, in order, each with its number."""

    def __init__(self, records: Iterable[tuple[int, DeadLetter]]) -> None:
        self.letters: dict[int, DeadLetter] = {}
        self.notes: dict[int, LetterNote] = {}
        """By letter, the last note that counts."""
        for number, record in records:
            if record.topic == NOTE_TOPIC:
                agent_id, stage, run = (record.key or b"").decode().split("\0")
                note = LetterNote(
                    number=record.offset,
                    stage=LetterStage(stage),
                    agent_id=agent_id,
                    run=run,
                    at=record.found_at,
                    offset=number,
                )
                if _may_follow(self.notes.get(note.number), note):
                    self.notes[note.number] = note
            else:
                self.letters[number] = record

    def stage(self, number: int) -> LetterStage | None:
        """The stage of a letter; None if it has no note."""
        return self.notes[number].stage if number in self.notes else None

    def assignments(self) -> list[LetterNote]:
        """The assignments without an outcome, in the order in which the inboxes must get them."""
        assigned = (note for note in self.notes.values() if note.stage is LetterStage.ASSIGNED)
        return sorted(assigned, key=lambda note: note.offset)

    def agents_of(self, number: int, letter: DeadLetter) -> list[tuple[str, int]]:
        """The agents whose erasure also erases a letter, each with the time since which it does."""
        agents = [(letter.agent_id, letter.found_at)]
        note = self.notes.get(number)
        if note is not None:
            agents.append((note.agent_id, note.at))
        return agents


def _may_follow(last: LetterNote | None, note: LetterNote) -> bool:
    """Whether ``note`` counts, given the letter's ``last`` note that counted."""
    if last is None or last.stage is LetterStage.REFUSED:  # the letter is unassigned
        return note.stage is not LetterStage.REFUSED
    if last.stage is LetterStage.CLOSED:
        return False
    if note.stage is LetterStage.REFUSED:
        return last.run == note.run
    return note.stage is LetterStage.CLOSED
