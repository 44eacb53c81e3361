"""The names under which a waiting agent is listed, and how its wait is shown to people. Pure."""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Any

from headwater.state.model import Document
from headwater.state.runtime.child_reports import USUAL_TOPIC
from headwater.state.runtime.journal import WAITS_AT, journal_of
from headwater.state.runtime.lifecycle import wait_of
from headwater.state.runtime.turn_stop import STOP_TOPIC

ANY_TOPIC = "*"
"""The name of a wait for any message."""
INTERRUPT = "interrupt"
"""The name of a wait for the answer to a question."""
QUESTION = "headwater.question-"
"""The prefix of the id of a function's question. The id is also a topic for the answer."""

WaitNames = tuple[str, ...] | None
"""The names of an agent's wait. None means that they must be read from the agent's state."""

# The largest wait that a life entry stores.
_MAX_TOPICS = 128
_MAX_CHARACTERS = 8192

_GRAPH_QUESTION_ID = re.compile("[0-9a-f]{32}")


def wait_names(topics: Collection[str] | None) -> tuple[str, ...]:
    """The sorted names of a wait for ``topics``. None stands for any topic.

    In every release, a hosted graph with an open question waits for the empty topic and for the ids
    of questions. Such a wait gets the additional name `INTERRUPT`.
    """
    if topics is None:
        return (ANY_TOPIC,)
    names = set(topics)
    if "" in topics:
        others = names - {""}
        if others and all(map(_GRAPH_QUESTION_ID.fullmatch, others)):
            names.add(INTERRUPT)
    return tuple(sorted(names))


def is_question_id(topic: object) -> bool:
    """Whether a topic has the form of a question's id, in a function or in a hosted graph."""
    if not isinstance(topic, str):
        return False
    return topic.startswith(QUESTION) or _GRAPH_QUESTION_ID.fullmatch(topic) is not None


def wait_names_in(document: Document) -> tuple[str, ...]:
    """The names of the wait in a state, even if the wait is too large for a life entry."""
    wait = wait_of(document)
    return () if wait is None else wait_names(wait.topics)


def shown_topics(topics: Collection[str]) -> list[str]:
    """The topics of a wait, without the ones that a function adds for its questions."""
    named = [topic for topic in topics if not topic.startswith(QUESTION)]
    has_questions = len(named) < len(topics)
    # A question adds `INTERRUPT` beside its own topic. So a single name is never an added one.
    if not has_questions or len(named) == 1:
        return named
    return [topic for topic in named if topic != INTERRUPT]


def open_question(document: Document) -> dict[str, Any] | None:
    """The ``id``, ``topic`` and stored ``value`` of the question that a function waits at."""
    match document["data"].get("interrupts"):
        case [{"id": str(), "topic": str(), "value": _} as question] if wait_site(document):
            return dict(question)
    return None


def wait_site(document: Document) -> str:
    """The ``FILE:LINE`` at which a function waits; empty if it does not wait."""
    return "" if wait_of(document) is None else journal_of(document).get(WAITS_AT, "")


def short_site(site: str) -> str:
    """A `wait_site` without its folders."""
    return site.rpartition("/")[2]


def fits_entry(topics: object) -> bool:
    """Whether the stored topics of a wait are valid, and few enough for a life entry."""
    if topics is None:  # a wait for any topic
        return True
    if not isinstance(topics, list) or len(topics) > _MAX_TOPICS:
        return False
    are_strings = all(type(topic) is str for topic in topics)
    return are_strings and sum(map(len, topics)) <= _MAX_CHARACTERS


def is_input(topic: str) -> bool:
    """Whether a chat can receive messages of this topic: not a child's report, answer or stop."""
    return topic not in (USUAL_TOPIC, STOP_TOPIC) and not topic.startswith(QUESTION)
