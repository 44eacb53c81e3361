"""What has become of the dead letters of sources, from notes among them in ``dead-letters``.

A letter's *number* is its first offset in that topic. A note has the form of a letter, so that
every release can read it. It has no content, and an erasure keeps all that it says.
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
    """It goes to this agent. Counts only while the letter has no other assignment."""
    REFUSED = "refused"
    """The agent does not take it, which ends the assignment of this run."""
    CLOSED = "closed"
    """It was delivered or skipped, or repeats another letter. This is final."""


class LetterNote(NamedTuple):
    """A note about the letter with this ``number``. ``offset`` is the note's own number."""

    number: int
    stage: LetterStage
    agent_id: str
    run: str
    at: int = 0
    offset: int = -1

    def as_letter(self) -> DeadLetter:
        """The form in which it is stored."""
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
    """The fold of the topic's records, which are given in order with their numbers."""

    def __init__(self, records: Iterable[tuple[int, DeadLetter]]) -> None:
        self.letters: dict[int, DeadLetter] = {}
        self.notes: dict[int, LetterNote] = {}
        """By letter, the last note that counts."""
        for number, record in records:
            if record.topic == NOTE_TOPIC:
                agent_id, stage, run = (record.key or b"").decode().split("\0")
                at = record.found_at
                self._add(LetterNote(record.offset, LetterStage(stage), agent_id, run, at, number))
            else:
                self.letters[number] = record

    def _add(self, note: LetterNote) -> None:
        last = self.notes.get(note.number)
        if last is None or last.stage is LetterStage.REFUSED:
            counts = note.stage is not LetterStage.REFUSED
        elif note.stage is LetterStage.REFUSED:
            counts = last.stage is LetterStage.ASSIGNED and last.run == note.run
        else:
            counts = last.stage is LetterStage.ASSIGNED and note.stage is LetterStage.CLOSED
        if counts:
            self.notes[note.number] = note

    def stage(self, number: int) -> LetterStage | None:
        """That of a letter; None without a note."""
        return self.notes[number].stage if number in self.notes else None

    def assignments(self) -> list[LetterNote]:
        """Those that have no outcome yet, in the order in which their inboxes must get them."""
        found = (each for each in self.notes.values() if each.stage is LetterStage.ASSIGNED)
        return sorted(found, key=lambda note: note.offset)

    def agents_of(self, number: int, letter: DeadLetter) -> list[tuple[str, int]]:
        """The agents whose erasure reaches a letter, each with the time since when."""
        note = self.notes.get(number)
        return [(letter.agent_id, letter.found_at), *([(note.agent_id, note.at)] if note else ())]
