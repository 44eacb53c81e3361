"""What a sender can tell of an answer from its agent's state. Pure.

It refuses only what the agent would refuse too. The agent decides the rest when it takes the
message.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from headwater.log.lifecycle.waits import (
    INTERRUPT,
    QUESTION,
    WaitNames,
    is_question_id,
    open_question,
)
from headwater.state.answer_schemas import Schema, misfit, schema_of_published
from headwater.state.model import Document
from headwater.state.runtime.asked_questions import NEEDS_ID, AskedNames
from headwater.state.runtime.journal import CLOSED, NOTES, RECORDS, is_function, journal_of
from headwater.state.runtime.lifecycle import cancel_reason
from headwater.state.runtime.replies import CLOSED_QUESTION
from headwater.state.runtime.turn_stop import opening_of, topics_of

SCHEMA = "schema"
"""In the record of a function's open question: its `Schema`, unless that is empty."""
NOT_ASKED = f"{CLOSED_QUESTION}, or is not being asked"
SENT_EARLY = "it was sent before the question"
_SEE_OPEN = '; data["interrupts"] lists the open questions'


def may_need_id(topic: str, waits_for: WaitNames) -> bool:
    """By a life entry alone: whether the topic is the name of an open question, and the agent has
    had another question. A wait includes the ids of the last closed ones.
    """
    names = waits_for or ()
    return topic in names and INTERRUPT in names and sum(map(is_question_id, names)) > 1


def refusal_of(document: Document, topic: str, stored: Any, now_ms: int) -> str | None:
    """Why a message with this ``stored`` payload would be refused as an answer."""
    if not is_question_id(topic):
        return _refusal_of_name(document, topic)
    if topic.startswith(QUESTION):
        return _refusal_by_function(document, topic, stored, now_ms)
    return _refusal_by_graph(document, topic, stored) if _is_graph(document) else None


def named_question(document: Document, topic: str) -> dict[str, Any] | None:
    """The open question of this name. In a hosted graph, the oldest one has the empty name."""
    if _is_graph(document):
        shown = document["data"].get("interrupts")
        return dict(shown[0]) if shown and not topic else None
    question = open_question(document)
    return question if question and question["topic"] == topic else None


def _is_graph(document: Document) -> bool:
    return not is_function(document) and {"run_id", "questions"} <= document["data"].keys()


def _refusal_of_name(document: Document, topic: str) -> str | None:
    question = named_question(document, topic)
    # A stop may be on its way, after which a chat takes such a message as its next input.
    if question is None or topic in topics_of(opening_of(document)):
        return None
    return None if AskedNames(document).answers(topic, question["id"]) else NEEDS_ID


def _refusal_by_function(document: Document, id_: str, stored: Any, now_ms: int) -> str | None:
    """It reads the records, since a rerun hides ``data["interrupts"]`` until it waits again."""
    journal = journal_of(document)
    waits = [*journal.get(NOTES, {}).values()]  # those of a clean-up
    if cancel_reason(document) is None:
        waits += journal.get(RECORDS, {}).values()
    record = next((each for each in waits if type(each) is dict and each.get("id") == id_), None)
    if record is None or id_ in journal.get(CLOSED, ()):
        return NOT_ASKED + _SEE_OPEN
    if record["until"] is not None and record["until"] < now_ms:
        return f"{NOT_ASKED}: it has timed out"
    return _misfit(record.get(SCHEMA, {}), stored)


def _refusal_by_graph(document: Document, id_: str, stored: Any) -> str | None:
    data: Mapping[str, Any] = document["data"]
    shown: Mapping[str, Any] = next(
        (each for each in data.get("interrupts", ()) if each["id"] == id_), {}
    )
    known = next((each for each in data["questions"] if each["id"] == id_), None)
    if shown or (known and not known["used"]):
        return _misfit(schema_of_published(shown.get("response_schema")), stored)
    # A running graph's thread may already have a question that its state does not show yet.
    may_open = document["status"] == "running" and not known and id_ not in data.get("closed", ())
    return None if may_open else NOT_ASKED + _SEE_OPEN


def _misfit(schema: Schema, stored: Any) -> str | None:
    return (problem := misfit(schema, stored)) and (
        f"{problem}. The question stays open; if a deploy has changed its type, run "
        "`headwater wake` for this agent first"
    )
