"""The checks of an answer that a sender can make against the agent's state. Pure.

They refuse only answers that the agent would refuse too. The agent decides all other cases when it
takes the message.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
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
"""The key of the `Schema` in the record of a function's open question. An empty one is omitted."""
NOT_ASKED = f"{CLOSED_QUESTION}, or is not being asked"
SENT_EARLY = "it was sent before the question"
_SEE_OPEN = '; data["interrupts"] lists the open questions'


def may_need_id(topic: str, waits_for: WaitNames) -> bool:
    """Whether an answer on ``topic`` may have to name its question's id, judging by a life entry.

    That is the case if the topic is the name of an open question, and the agent has had another
    question. The entry shows this because a wait includes the ids of the last closed questions.
    """
    names = waits_for or ()
    if topic not in names or INTERRUPT not in names:
        return False
    question_ids = [name for name in names if is_question_id(name)]
    return len(question_ids) > 1


def refusal_of(document: Document, topic: str, stored: Any, now_ms: int) -> str | None:
    """Why a message with the payload ``stored`` would be refused as an answer; else None."""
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
    """Check a message whose topic is not a question's id, but may be a question's name."""
    question = named_question(document, topic)
    if question is None:
        return None
    if topic in topics_of(opening_of(document)):
        # A stop may be on its way, after which a chat takes such a message as its next input.
        return None
    return None if AskedNames(document).answers(topic, question["id"]) else NEEDS_ID


def _refusal_by_function(
    document: Document, question_id: str, stored: Any, now_ms: int
) -> str | None:
    """Check an answer to a function's question."""
    # This reads the journal, since a rerun hides `data["interrupts"]` until it waits again.
    journal = journal_of(document)
    waits = list(journal.get(NOTES, {}).values())  # the waits of a clean-up are among the notes
    if cancel_reason(document) is None:
        waits += journal.get(RECORDS, {}).values()
    matches = (wait for wait in waits if type(wait) is dict and wait.get("id") == question_id)
    question = next(matches, None)
    if question is None or question_id in journal.get(CLOSED, ()):
        return NOT_ASKED + _SEE_OPEN
    if question["until"] is not None and question["until"] < now_ms:
        return f"{NOT_ASKED}: it has timed out"
    return _refusal_by_schema(question.get(SCHEMA, {}), stored)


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
