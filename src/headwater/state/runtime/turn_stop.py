"""Stopping a chat's turn: the message that asks for it, and the mark that it leaves."""

from __future__ import annotations

from collections.abc import Callable
from itertools import count, takewhile
from typing import Any, NamedTuple

from headwater.state.model import Document
from headwater.state.runtime.journal import NOTES, OPENING, RECORDS, STOPPED, journal_of

STOP_TOPIC = "headwater.stop-turn"
"""A stop's ``payload`` and ``sender`` are the two parts of the `TurnPlace` that its caller saw."""
FOR_INPUT = "for "
"""Begins the ``sender`` of a stop that instead names a message behind a stopped turn, by its id."""
TURN_INPUT = "turn_input"
"""In a hosted graph's ``data``: the id of the message that began its last turn."""
STOPPED_REPLY = "headwater: the turn was stopped"
"""The refusal that the callers of a stopped turn get."""
STOP_REPORT = "The turn was stopped."
"""Begins the assistant's message that names a stopped function's calls."""
STOP_REPORT_PARTS = (
    "These calls had finished",
    "Its transaction was rolled back by",
    "These calls have no result, and may have taken effect",
)


class TurnPlace(NamedTuple):
    """A chat's ``step``, and the number of the message within it, since a loop takes many."""

    step: int
    message: int

    @classmethod
    def of(cls, document: Document) -> TurnPlace:
        """The message that a chat works on, or waits for."""
        records = journal_of(document).get(RECORDS, {})
        return cls(document["step"], input_of(opening_of(document), records.get)[0])


def opening_of(document: Document) -> str:
    """`OPENING`, also for a turn that has yet to note it."""
    journal = journal_of(document)
    first = next(iter(journal.get(RECORDS, ())), "receive(").rsplit(".", 1)[0]
    return str(journal.get(NOTES, {}).get(OPENING, first))


def topics_of(opening: str) -> list[str]:
    """The topics of a chat's messages; none if they are not known."""
    return [] if opening == "receive(" else opening.removeprefix("receive(")[:-1].split(",")


def named_input(sender: str) -> int | None:
    """See `FOR_INPUT`."""
    id_ = sender.removeprefix(FOR_INPUT)
    return int(id_) if id_ != sender and id_.isdecimal() else None


def stops_turn(stop_id: int, stop_step: object, input_id: int, first_step: int) -> bool:
    """Whether a stop means the turn that began with this message, at this step. It means neither a
    later message, nor one that was queued behind the turn which its sender saw.
    """
    return type(stop_step) is int and input_id < stop_id and first_step <= stop_step


def input_of(opening: str, record_of: Callable[[str], Any]) -> tuple[int, int | None]:
    """Number and id of the message that a function works on; no id while it waits for that."""
    records = takewhile(bool, (record_of(f"{opening}.{number}") for number in count(1)))
    ids = [message[0] for each in records if (message := each.get("over", [None]))] or [None]
    return len(ids), ids[-1]


def was_stopped(document: Document) -> bool:
    """For a chat between two turns: whether the last one was stopped."""
    if journal := journal_of(document):
        return bool(journal.get(STOPPED) == document["step"] - 1)
    return document["data"].get(STOPPED) is True
