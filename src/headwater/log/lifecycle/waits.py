"""The names under which a waiting agent is listed, and what people read of its wait. Pure."""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Any

from headwater.state.model import Document
from headwater.state.runtime.child_reports import USUAL_TOPIC
from headwater.state.runtime.journal import WAITS_AT, journal_of
from headwater.state.runtime.lifecycle import wait_of
from headwater.state.runtime.turn_stop import STOP_TOPIC

ANY_TOPIC, INTERRUPT = "*", "interrupt"
QUESTION = "headwater.question-"
"""Begins the id of a function's question, which is also a topic for its answer."""

WaitNames = tuple[str, ...] | None
"""None: only the agent's state tells."""

_MOST_TOPICS, _MOST_CHARACTERS = 128, 8192
_QUESTION_ID = re.compile("[0-9a-f]{32}")


def wait_names(topics: Collection[str] | None) -> tuple[str, ...]:
    """For a wait's topics. A hosted graph with an open question waits for the empty topic and for
    ids of questions, as it has in every release. That wait is also named `INTERRUPT`.
    """
    if topics is None:
        return (ANY_TOPIC,)
    others = set(topics) - {""}
    is_graph = "" in topics and bool(others) and all(map(_QUESTION_ID.fullmatch, others))
    names = {*topics, INTERRUPT} if is_graph else set(topics)
    return tuple(sorted(names))


def is_question_id(topic: object) -> bool:
    """Whether it has the form of a function's or a hosted graph's id for a question."""
    return isinstance(topic, str) and bool(
        topic.startswith(QUESTION) or _QUESTION_ID.fullmatch(topic)
    )


def wait_names_in(document: Document) -> tuple[str, ...]:
    """For the wait in a state, however large that is."""
    wait = wait_of(document)
    return () if wait is None else wait_names(wait.topics)


def shown_topics(topics: Collection[str]) -> list[str]:
    """Without the topics that a function adds for its questions."""
    own = [each for each in topics if not each.startswith(QUESTION)]
    return own if len(own) in (1, len(topics)) else [each for each in own if each != INTERRUPT]


def open_question(document: Document) -> dict[str, Any] | None:
    """The ``id``, ``topic`` and stored ``value`` of the question that a function waits at."""
    match document["data"].get("interrupts"):
        case [{"id": str(), "topic": str(), "value": _} as question] if wait_site(document):
            return dict(question)
    return None


def wait_site(document: Document) -> str:
    """``FILE:LINE`` while a function waits; else empty."""
    return "" if wait_of(document) is None else journal_of(document).get(WAITS_AT, "")


def short_site(site: str) -> str:
    """A `wait_site` without its folders."""
    return site.rpartition("/")[2]


def fits_entry(topics: object) -> bool:
    """Whether the stored topics of a wait are valid, and few enough for a life entry."""
    if not isinstance(topics, list) or len(topics) > _MOST_TOPICS:
        return topics is None
    return all(type(each) is str for each in topics) and sum(map(len, topics)) <= _MOST_CHARACTERS


def is_input(topic: str) -> bool:
    """Whether a chat can receive such a message: it is no child's report, answer or stop."""
    return topic not in (USUAL_TOPIC, STOP_TOPIC) and not topic.startswith(QUESTION)
