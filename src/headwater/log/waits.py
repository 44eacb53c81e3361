"""The names under which a waiting agent is listed. Pure."""

from __future__ import annotations

import re
from collections.abc import Collection

from headwater.state.life import wait_of
from headwater.state.model import Document

ANY_TOPIC, INTERRUPT = "*", "interrupt"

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
    return tuple(sorted({*topics, *[INTERRUPT] * is_graph}))


def wait_names_in(document: Document) -> tuple[str, ...]:
    """For the wait in a state, however large that is."""
    wait = wait_of(document)
    return () if wait is None else wait_names(wait.topics)


def fits_entry(topics: object) -> bool:
    """Whether the stored topics of a wait are valid, and few enough for a life entry."""
    if not isinstance(topics, list) or len(topics) > _MOST_TOPICS:
        return topics is None
    return all(type(each) is str for each in topics) and sum(map(len, topics)) <= _MOST_CHARACTERS
