"""Folding the tail of an agent's events."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

import pytest

from headwater.config import Config
from headwater.errors import UndecodableRecord
from headwater.log.chain import record_digest
from headwater.log.fold import FoldedAgent, fold, new_agent
from headwater.log.records import parse
from headwater.recovery.recover import HeadsOnly, Recovery
from headwater.state.model import new_document
from tests.support.compaction import Author, messages

KEY = b"a"
CONFIG = Config(bootstrap_servers="localhost:1")
DELETED = 15
"""The place of the DELETE in the history."""


@pytest.fixture
def recovery() -> Iterator[Recovery]:
    """One that reads nothing."""
    found = Recovery(CONFIG, 1)
    yield found
    found.close()


def _history() -> list[bytes]:
    """Changes of two owners, with everything between them that no reader may count."""
    first, second = Author("a", "node-1"), Author("a", "node-2")
    values = [first.claim(), *(first.say(text) for text in "abcde")]
    values += [b"junk", values[-1], values[2]]
    second.epoch, second.sequence, second.hash = first.epoch, first.sequence, first.hash
    values += [second.claim(), second.say("f"), first.say("too late"), second.say("g")]
    values += [second.raw("CHANGE"), second.say("after an empty change")]
    values += [second.raw("DELETE"), second.claim(), second.say("h"), second.say("i")]
    return values


def _folded(values: list[bytes], skips: set[bytes]) -> FoldedAgent:
    agent = new_agent("a")
    for value in values:
        with suppress(UndecodableRecord):
            fold(agent, parse(KEY, value, skips))
    return agent


@pytest.mark.parametrize("skipped", [None, 3])
def test_a_tail_is_folded_like_any_other_records(recovery: Recovery, skipped: int | None) -> None:
    """The fast admission of an owner's next change gives the same head and state."""
    values = _history()
    if skipped is not None:
        recovery.skips.add(record_digest(values[skipped]))
    for count in range(len(values) + 1):
        agent, expected = new_agent("a"), _folded(values[:count], recovery.skips)
        tail = messages([(KEY, value) for value in values[:count]])
        assert recovery.fold_tail(agent, tail) == (count > DELETED)
        assert agent == expected


def test_heads_are_folded_without_states() -> None:
    """Enough to claim an agent whose state nothing proves."""
    recovery = HeadsOnly(CONFIG, 1)
    values = _history()[:DELETED]
    agent = new_agent("a")
    recovery.fold_tail(agent, messages([(KEY, value) for value in values]))
    recovery.close()
    assert (agent.head, agent.document) == (_folded(values, set()).head, new_document())
