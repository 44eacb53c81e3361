"""Of equal records without a claim one counts, and only its writer is told so."""

import random
import time

import pytest

from headwater.agent.append import AttemptEncoder
from headwater.errors import Conflict
from headwater.log.fastpath import MovingHead
from headwater.log.fold import genesis
from headwater.log.records import parse
from tests.support.memory_log import AGENT, WHO, memory_process
from tests.support.sessions import append


@pytest.fixture
def process(monkeypatch):
    """A process whose wall clock stands still."""
    monkeypatch.setattr(time, "time_ns", lambda: 1_700_000_000 * 10**9)
    with memory_process(monkeypatch) as made:
        yield made


def change(session):
    random.seed(0)
    append(session, "same")


def replace(session):
    whole = session.copy()
    whole.messages.append("same")
    session.replace(whole)


@pytest.mark.parametrize("write", [change, replace])
def test_the_second_of_two_equal_changes_is_a_conflict(process, write):
    first, second = process.open_unclaimed(), process.open_unclaimed()
    write(first)
    with pytest.raises(Conflict):
        write(second)
    write(second)
    assert process.log.look(AGENT).state.messages == ["same", "same"]


def test_a_session_does_not_take_an_equal_transaction_for_its_change(process):
    append(process.open_unclaimed(), "first")
    session = process.open_unclaimed()
    with process.transaction() as tx:
        tx.change(AGENT).messages.append("same")
    with pytest.raises(Conflict):
        append(session, "same")


def test_attempts_of_one_writer_on_one_head_differ(process):
    encoder, moving = AttemptEncoder(process.log, WHO), MovingHead(genesis(AGENT))
    values = []
    for _ in range(2):
        values += [encoder.extend(moving.head, "CHANGE", b"\x90", 1)[1] for _ in range(3)]
        moving.take(parse(AGENT.encode(), values[-1]), values[-1])
    assert len(set(values)) == 6


def test_consecutive_changes_of_a_session_take_the_fast_path(process):
    session, moving = process.open_unclaimed(), MovingHead(genesis(AGENT))
    for number in range(3):
        append(session, number)
    first, *rest = (record.value() for record in process.log.records)
    moving.take(parse(AGENT.encode(), first), first)
    assert all(moving.extend(value) for value in rest)
    assert moving.head == process.log.look(AGENT).head
