"""Stopping a chat's turn: the message that asks for it, and the mark that it leaves."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from headwater.state.journal import journal_of
from headwater.state.model import Document

STOP_TOPIC = "headwater.stop-turn"
"""The payload of a stop is the agent's ``step``, as its sender has read it."""
STOPPED_REPLY = "headwater: the turn was stopped"
"""The refusal that the callers of a stopped turn get."""
STOPPED = "turn_stopped"
"""In a function's journal: the last turn that was stopped. In a hosted graph's ``data``: True from
the end of a stopped turn to the start of the next."""
OPENING = "opening"
"""A function's note: the name of its turn's first ``ctx.receive``, without the count. Empty if work
preceded that, which a new turn would repeat."""


def stops_turn(stop_id: int, stop_step: object, input_id: int, first_step: int) -> bool:
    """Whether a stop means the turn that began with this message, at this step. It means neither a
    later message, nor one that was queued behind the turn which its sender saw.
    """
    return type(stop_step) is int and input_id < stop_id and first_step <= stop_step


def input_of(opening: str, record_of: Callable[[str], Any]) -> int | None:
    """The id of the message that a function works on. In a loop, that is the last one."""
    count = 1
    while record_of(f"{opening}.{count + 1}"):
        count += 1
    message = (record_of(f"{opening}.{count}") or {}).get("over")
    return message[0] if message else None


def was_stopped(document: Document) -> bool:
    """For a chat between two turns: whether the last one was stopped."""
    if journal := journal_of(document):
        return bool(journal.get(STOPPED) == document["step"] - 1)
    return document["data"].get(STOPPED) is True
