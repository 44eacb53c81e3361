"""Stopping a chat's turn: the message that asks for it, and the mark that it leaves."""

from __future__ import annotations

from collections.abc import Callable
from itertools import count
from typing import Any, NamedTuple

from headwater.state.model import Document
from headwater.state.runtime.journal import NOTES, OPENING, RECORDS, STOPPED, journal_of

STOP_TOPIC = "headwater.stop-turn"
"""A stop's ``payload`` and ``sender`` are the two parts of the `TurnPlace` that its caller saw."""
FOR_INPUT = "for "
"""The prefix of the ``sender`` of a stop for a message that is queued behind a stopped turn. The id
of that message follows.
"""
TURN_INPUT = "turn_input"
"""In a hosted graph's ``data``: the id of the message that began its last turn."""
STOPPED_REPLY = "headwater: the turn was stopped"
"""The refusal that the callers of a stopped turn get."""
STOP_REPORT = "The turn was stopped."
"""The first sentence of the assistant's message that lists a stopped function's calls."""
STOP_REPORT_PARTS = (
    "These calls had finished",
    "Its transaction was rolled back by",
    "These calls have no result, and may have taken effect",
)

_RECEIVE = "receive("
"""The prefix of a ``ctx.receive``'s name in the journal, as in ``receive(input,retry)``."""


class TurnPlace(NamedTuple):
    """Identifies the message that a chat is handling."""

    step: int
    message: int
    """The message's number within the step, from 1, since a loop takes many in one step."""

    @classmethod
    def of(cls, document: Document) -> TurnPlace:
        """The place of the message that a chat works on, or waits for."""
        records = journal_of(document).get(RECORDS, {})
        current = input_of(opening_of(document), records.get)
        return cls(document["step"], current.number)


class CurrentInput(NamedTuple):
    """The message that a function works on, or waits for."""

    number: int
    """Counts the turn's messages, from 1."""
    message_id: int | None
    """None while the function waits for the message."""


def opening_of(document: Document) -> str:
    """The turn's `OPENING` note. Until that is written, the name of the turn's first record without
    its count, or only ``receive(`` if there is no record.
    """
    journal = journal_of(document)
    first_record = next(iter(journal.get(RECORDS, ())), _RECEIVE)
    without_count = first_record.rsplit(".", 1)[0]
    return str(journal.get(NOTES, {}).get(OPENING, without_count))


def topics_of(opening: str) -> list[str]:
    """The topics on which a chat receives its messages; empty if they are not known yet."""
    if opening == _RECEIVE:
        return []
    arguments = opening.removeprefix(_RECEIVE)[:-1]  # without the closing parenthesis
    return arguments.split(",")


def named_input(sender: str) -> int | None:
    """The id of the queued message that a stop's ``sender`` names, if any; see `FOR_INPUT`."""
    if not sender.startswith(FOR_INPUT):
        return None
    message_id = sender.removeprefix(FOR_INPUT)
    return int(message_id) if message_id.isdecimal() else None


def stops_turn(stop_id: int, stop_step: object, input_id: int, first_step: int) -> bool:
    """Whether a stop applies to the turn that the message ``input_id`` began at ``first_step``."""
    if type(stop_step) is not int:  # its sender saw no turn
        return False
    was_sent_before_stop = input_id < stop_id
    # Otherwise the message was still queued behind the turn that the stop's sender saw.
    had_begun = first_step <= stop_step
    return was_sent_before_stop and had_begun


def input_of(opening: str, record_of: Callable[[str], Any]) -> CurrentInput:
    """The message that a function works on. ``record_of`` looks up a journal record by name."""
    message_ids: list[int | None] = []
    for number in count(1):
        record = record_of(f"{opening}.{number}")
        if not record:
            break
        # "over" is missing while the wait lasts, and empty if it ended without a message.
        if message := record.get("over", [None]):
            message_ids.append(message[0])
    if not message_ids:
        return CurrentInput(number=1, message_id=None)
    return CurrentInput(number=len(message_ids), message_id=message_ids[-1])


def was_stopped(document: Document) -> bool:
    """Whether the last turn was stopped. The chat must be between two turns."""
    if journal := journal_of(document):
        return bool(journal.get(STOPPED) == document["step"] - 1)
    return document["data"].get(STOPPED) is True  # a hosted graph has no journal
