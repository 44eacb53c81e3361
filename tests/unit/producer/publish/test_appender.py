"""Of equal records without a claim one counts, and only its writer is told so."""

import random
import time
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from headwater.errors import Conflict, InDoubt, OutcomeUnknown, Unavailable
from headwater.ext._unclaimed import update
from headwater.log.fastpath import MovingHead
from headwater.log.fold import genesis
from headwater.log.records import parse
from headwater.producer.publish.appender import Appender, AttemptEncoder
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
    assert process.log.recover_or_empty(AGENT).state.messages == ["same", "same"]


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


def appender(process):
    made = Appender(process.context, WHO, 5)
    made.recover()
    return made


@pytest.mark.parametrize("kind", ["CHANGE", "CHECKPOINT", "DELETE"])
def test_one_of_equal_records_is_admitted(process, kind):
    writers = [appender(process) for _ in range(3)]
    for each in writers:
        each.append(kind, b"")
    assert [each.outcome() for each in writers] == [True, False, False]
    assert [each.outcome() for each in writers] == [True, False, False]
    assert [each.rivals.has_lost for each in writers[:2]] == [False, kind == "CHANGE"]


@pytest.mark.parametrize("fault", ["losing", "reporting"])
def test_a_record_in_doubt_is_resolved(process, fault):
    writer = appender(process)
    process.log.losing, process.log.reporting = fault == "losing", fault != "reporting"
    writer.append("CHANGE", b"\x90")
    with pytest.raises(InDoubt):
        writer.outcome()
    process.log.losing, process.log.reporting = False, True
    assert writer.resolve() is (fault == "reporting")
    assert writer.head == process.log.recover_or_empty(AGENT).head


def test_an_update_whose_outcome_the_log_no_longer_tells_is_not_made_again(process, monkeypatch):
    session = process.open_unclaimed()
    hw = SimpleNamespace(agent=lambda *_, **__: nullcontext(session))

    def overtaken(writer):
        monkeypatch.setattr(Appender, "outcome", outcome)
        append(process.open_unclaimed(), "other")
        process.log.first, process.log.following = len(process.log.records), False
        raise Unavailable("no answer")

    outcome = Appender.outcome
    monkeypatch.setattr(Appender, "outcome", overtaken)
    process.log.following = False
    with pytest.raises(OutcomeUnknown):
        update(hw, AGENT, lambda state: state.messages.append("once"))
    assert process.log.recover_or_empty(AGENT).state.messages == ["once", "other"]


def test_consecutive_changes_of_a_session_take_the_fast_path(process):
    session, moving = process.open_unclaimed(), MovingHead(genesis(AGENT))
    for number in range(3):
        append(session, number)
    first, *rest = (record.value() for record in process.log.records)
    moving.take(parse(AGENT.encode(), first), first)
    assert all(moving.extend(value) for value in rest)
    assert moving.head == process.log.recover_or_empty(AGENT).head
