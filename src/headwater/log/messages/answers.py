"""The checks of an answer that a sender can make against the agent's state. Pure.

They refuse only answers that the agent would refuse too. The agent decides all other cases when it
takes the message.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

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
from headwater.state.runtime.journal import (
    CLOSED,
    NOTES,
    RECORDS,
    is_function,
    journal_of,
    unused_answers,
)
from headwater.state.runtime.lifecycle import cancel_reason
from headwater.state.runtime.replies import CLOSED_QUESTION
from headwater.state.runtime.turn_stop import opening_of, topics_of

SCHEMA = "schema"
"""The key of the `Schema` in the record of a function's open question. An empty one is omitted."""
TYPE_NAME, DEFAULT_TEXT = "type", "default"
"""The keys of two texts for people in that record. The type is omitted if it is ``object``, and the
default if there is no timeout. Releases up to 0.12.0 write neither."""
NOT_ASKED = f"{CLOSED_QUESTION}, or is not being asked"
SENT_EARLY = "it was sent before the question"
_SEE_OPEN = '; data["interrupts"] lists the open questions'


def may_answer(topic: str, waits_for: WaitNames) -> bool:
    """Whether ``topic`` may be the name of an open question, judging by a life entry."""
    names = waits_for or ()
    return topic in names and INTERRUPT in names and any(map(is_question_id, names))


def refusal_of(document: Document, topic: str, stored: Any, now_ms: int) -> str | None:
    """Why a message with the payload ``stored`` would be refused as an answer; else None."""
    if not is_question_id(topic):
        return _refusal_of_name(document, topic, stored)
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


class OpenQuestion(NamedTuple):
    """A question as a person needs it. ``value`` is in its stored form."""

    id: str
    topic: str
    value: Any
    schema: Schema
    type_name: str = ""
    default: str = ""


def open_questions(document: Document) -> list[OpenQuestion]:
    """The question that a function waits at, or those of a hosted graph, oldest first."""
    if _is_graph(document):
        listed = document["data"].get("interrupts")  # any program may have a graph's keys
        return [
            OpenQuestion(
                each["id"], "", each.get("value"), schema_of_published(each.get("response_schema"))
            )
            for each in (listed if type(listed) is list else ())
            if type(each) is dict and is_question_id(each.get("id"))
        ]
    if (shown := open_question(document)) is None:
        return []
    record = _record_of(document, shown["id"]) or {}
    texts = record.get(TYPE_NAME, ""), record.get(DEFAULT_TEXT, "")
    schema = record.get(SCHEMA, {})
    return [OpenQuestion(shown["id"], shown["topic"], shown["value"], schema, *texts)]


def last_refusal(document: Document) -> str:
    """Why a hosted graph, or a function in its present turn, has last refused an answer."""
    if _is_graph(document):
        return str(document["data"].get("refused", ""))
    reasons = [each.reason for each in unused_answers(document) if each.turn == document["step"]]
    return reasons[-1] if reasons else ""


def _is_graph(document: Document) -> bool:
    return not is_function(document) and {"run_id", "questions"} <= document["data"].keys()


def _refusal_of_name(document: Document, topic: str, stored: Any) -> str | None:
    """Check a message whose topic is not a question's id, but may be a question's name."""
    question = named_question(document, topic)
    if question is None:
        return None
    if topic in topics_of(opening_of(document)):
        # A stop may be on its way, after which a chat takes such a message as its next input.
        return None
    if not AskedNames(document).answers(topic, question["id"]):
        return NEEDS_ID
    schemas = (each.schema for each in open_questions(document) if each.id == question["id"])
    return _refusal_by_schema(next(schemas, {}), stored)


def _refusal_by_function(
    document: Document, question_id: str, stored: Any, now_ms: int
) -> str | None:
    """Check an answer to a function's question."""
    # This reads the journal, since a rerun hides `data["interrupts"]` until it waits again.
    question = _record_of(document, question_id)
    if question is None or question_id in journal_of(document).get(CLOSED, ()):
        return NOT_ASKED + _SEE_OPEN
    if question["until"] is not None and question["until"] < now_ms:
        return f"{NOT_ASKED}: it has timed out"
    return _refusal_by_schema(question.get(SCHEMA, {}), stored)


def _record_of(document: Document, question_id: str) -> dict[str, Any] | None:
    """The record of a function's question in its journal."""
    journal = journal_of(document)
    waits = list(journal.get(NOTES, {}).values())  # the waits of a clean-up are among the notes
    if cancel_reason(document) is None:
        waits += journal.get(RECORDS, {}).values()
    matches = (wait for wait in waits if type(wait) is dict and wait.get("id") == question_id)
    return next(matches, None)


def _refusal_by_graph(document: Document, question_id: str, stored: Any) -> str | None:
    """Check an answer to a hosted graph's question."""
    data: Mapping[str, Any] = document["data"]
    shown = _find_question(data.get("interrupts", ()), question_id)
    known = _find_question(data["questions"], question_id)
    is_open = shown or (known and not known["used"])
    if is_open:
        return _refusal_by_schema(schema_of_published(shown.get("response_schema")), stored)
    # A running graph's thread may already have a question that its state does not show yet.
    is_running = document["status"] == "running"
    if is_running and not known and question_id not in data.get("closed", ()):
        return None
    return NOT_ASKED + _SEE_OPEN


def _find_question(questions: Iterable[Mapping[str, Any]], question_id: str) -> Mapping[str, Any]:
    """The question with this id; empty if there is none."""
    return next((question for question in questions if question["id"] == question_id), {})


def _refusal_by_schema(schema: Schema, stored: Any) -> str | None:
    problem = misfit(schema, stored)
    if problem is None:
        return None
    return (
        f"{problem}. The question stays open; if a deploy has changed its type, run "
        "`headwater wake` for this agent first"
    )
