"""What an agent waits for, and which messages would end that wait. Pure."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable
from typing import Any, NamedTuple

from headwater.log.lifecycle.waits import ANY_TOPIC, INTERRUPT, is_question_id, shown_topics
from headwater.log.messages.answers import OpenQuestion, last_refusal, open_questions
from headwater.state.answer_schemas import Schema, required_form
from headwater.state.model import Document
from headwater.state.runtime.child_reports import AWAITED, TOPICS, USUAL_TOPIC
from headwater.state.runtime.entries import runtime_of
from headwater.state.runtime.inbox import StoredMessage
from headwater.state.runtime.lifecycle import StoredWait, wait_of
from headwater.state.runtime.turn_stop import STOP_TOPIC

_MOST_CHOICES = 5


class ShownQuestion(NamedTuple):
    """``choices`` has every possible answer as JSON, if there are few. ``schema`` is the JSON
    Schema of an answer that has fields or items.
    """

    asked: OpenQuestion
    type: str
    choices: list[str]
    schema: Schema


def wait_data(document: Document) -> dict[str, Any]:
    """For the template of a wait: the part that a state says."""
    if (wait := wait_of(document)) is None:
        return {"wait": None}
    runtime = runtime_of(document)
    topic_of = {c: runtime.get(TOPICS, {}).get(c, USUAL_TOPIC) for c in runtime.get(AWAITED, ())}
    topics = _named(wait.topics or ())
    return {
        "wait": wait,
        "topics": topics,
        "sendable": [each for each in topics if each not in topic_of.values()],
        "awaited": [child for child, topic in topic_of.items() if _ends(wait, topic)],
        "questions": list(map(_shown, open_questions(document))),
        "refusal": last_refusal(document),
    }


def passed_over(unread: Iterable[StoredMessage], wait: StoredWait | None) -> list[StoredMessage]:
    """The messages that do not end a wait. A loop that waits in place has stored none."""
    return [each for each in unread if wait is None or not _ends(wait, each.topic)]


def wait_text(names: Collection[str] | None) -> str:
    """For a list: the names of a wait in a life entry, in a few words."""
    if not names:
        return ""
    if ANY_TOPIC in names:
        return "any message"
    topics = ", ".join(filter(None, _named(names)))
    if INTERRUPT in names and any(map(is_question_id, names)):
        return f"an answer on {topics}" if topics and "" not in names else "an answer"
    return topics or ("a message" if "" in names else "")


def _named(topics: Collection[str]) -> list[str]:
    """The topics that the agent's code has named."""
    shown = shown_topics(topics)
    return [each for each in shown if each != STOP_TOPIC and not is_question_id(each)]


def _ends(wait: StoredWait, topic: str) -> bool:
    return wait.topics is None or topic in wait.topics


def _shown(question: OpenQuestion) -> ShownQuestion:
    schema = question.schema
    forms = schema.get("anyOf", [schema])
    has_parts = any(each.get("properties") or each.get("items") for each in forms)
    name = question.type_name or (required_form(schema) if schema else "any value")
    return ShownQuestion(question, name, _choices(forms), schema if has_parts else {})


def _choices(forms: list[Schema]) -> list[str]:
    values = []
    for form in forms:
        if form.get("type") == "boolean":
            values += [True, False]
        elif "enum" in form:
            values += form["enum"]
        elif "pattern" not in form:  # which only admits the same values as text
            return []
    # This also drops the 0 and 1 that stand for a boolean.
    choices = [json.dumps(each, ensure_ascii=False) for each in dict.fromkeys(values)]
    return choices if len(choices) <= _MOST_CHOICES else []
