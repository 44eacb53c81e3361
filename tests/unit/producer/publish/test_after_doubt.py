"""The call that follows a change in doubt: one that has not run never raises InDoubt."""

import asyncio
import threading
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from confluent_kafka import KafkaError

from headwater import WEAK, Conflict, InDoubt, Unavailable
from headwater.errors import ChangeRejected, ChangesDropped
from headwater.ext import _unclaimed
from headwater.producer.sessions.async_session import AsyncSession
from tests.support.memory_log import AGENT, MemoryWriter
from tests.support.sessions import append

LOSS = (ChangesDropped, Conflict)


@pytest.fixture(params=["owner", "unclaimed"])
def session(request, process):
    opened = process.open() if request.param == "owner" else process.open_unclaimed()
    append(opened, "first")
    return opened


def logged(process):
    return process.log.recover_or_empty(AGENT).state.messages


def add(session, text):
    """The manual's recipe."""
    try:
        append(session, text)
    except InDoubt:
        session.flush()


def raising(error):
    def fail(*_, **__):
        raise error

    return fail


@contextmanager
def unanswered(process, *, lost):
    """Records are lost, or else their acknowledgements."""
    process.log.losing, process.log.reporting = lost, lost
    yield
    process.context.publisher.wait(lambda: False, 5)
    process.log.losing, process.log.reporting = False, True


def interrupt(process, session, *, lost):
    """Ctrl-C while a change waits for its acknowledgement."""
    with unanswered(process, lost=lost), pytest.MonkeyPatch.context() as patch:
        patch.setattr(process.context.publisher, "wait", raising(KeyboardInterrupt))
        with pytest.raises(KeyboardInterrupt):
            add(session, "interrupted")


def test_the_next_change_follows_an_interrupted_one(process, session):
    interrupt(process, session, lost=False)
    add(session, "next")
    assert logged(process) == ["first", "interrupted", "next"]


CALLS = {
    "change": lambda session: append(session, "next"),
    "expected": lambda session: session.change(expected_version=1).__enter__(),
    "replace": lambda session: session.replace(session.copy()),
    "checkpoint": lambda session: session.checkpoint(),
}


@pytest.mark.parametrize("call", CALLS)
def test_the_next_call_reports_the_loss_once(process, session, call):
    interrupt(process, session, lost=True)
    with pytest.raises(LOSS, match="earlier call, and this one did nothing"):
        CALLS[call](session)
    add(session, "again")
    assert logged(process) == ["first", "again"]
    session.release()


@pytest.mark.parametrize("call", [*CALLS, "flush"])
def test_a_call_that_cannot_settle_the_doubt_has_done_nothing(process, session, monkeypatch, call):
    interrupt(process, session, lost=True)
    with unanswered(process, lost=True), monkeypatch.context() as patch:
        patch.setattr(process.log, "send_claim", raising(Unavailable("down")))
        with pytest.raises(Unavailable):
            CALLS.get(call, type(session).flush)(session)
    with pytest.raises(LOSS):
        session.flush()


def test_replace_is_refused_only_if_the_copy_lacked_the_interrupted_change(process, session):
    interrupt(process, session, lost=False)
    whole = session.copy()
    if "interrupted" not in whole.messages:
        with pytest.raises(Conflict) as refused:
            session.replace(whole)
        whole = refused.value.newer
    whole.messages.append("next")
    session.replace(whole)
    assert logged(process) == ["first", "interrupted", "next"]


def test_a_blind_repetition_after_in_doubt_is_refused(process, session):
    with unanswered(process, lost=False), pytest.raises(InDoubt):
        append(session, "once")
    with pytest.raises(ChangeRejected, match="is in the log"):
        add(session, "once")
    add(session, "next")
    assert logged(process) == ["first", "once", "next"]


def test_another_thread_neither_gets_nor_takes_the_report(process, session):
    interrupt(process, session, lost=True)
    other = threading.Thread(target=add, args=(session, "other"))
    other.start()
    other.join()
    with pytest.raises(LOSS):
        add(session, "next")
    assert logged(process) == ["first", "other"]


def test_a_weak_change_that_failed_but_is_stored_stops_no_other(process):
    session = process.open()
    process.context.publisher.close(0)
    with unanswered(process, lost=False):
        append(session, "weak", level=WEAK)
    session._in_flight.queue[0](KafkaError(KafkaError._MSG_TIMED_OUT), None)
    add(session, "next")
    assert logged(process) == ["weak", "next"]


async def add_async(agent, text):
    try:
        async with agent.change() as state:
            state.messages.append(text)
    except InDoubt:
        await agent.flush()


async def time_out(process, agent, *, lost):
    async def never(*_):
        await asyncio.Event().wait()

    with unanswered(process, lost=lost), pytest.MonkeyPatch.context() as patch:
        patch.setattr(process.context.publisher, "wait_async", never)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await add_async(agent, "late")


@pytest.mark.parametrize("lost", [True, False])
def test_a_task_continues_after_its_timeout(process, lost):
    agent = AsyncSession(process.open())

    async def run():
        await time_out(process, agent, lost=lost)
        if lost:
            with pytest.raises(ChangesDropped):
                await add_async(agent, "not run")
        await add_async(agent, "next")

    asyncio.run(run())
    assert logged(process) == ["late", "next"][lost:]


@pytest.mark.parametrize("call", ["change", "checkpoint"])
def test_a_cancellation_does_not_swallow_the_report_of_a_loss(process, monkeypatch, call):
    session = process.open()
    agent, error_of = AsyncSession(session), session._error_of

    async def run():
        await time_out(process, agent, lost=True)
        task, loop = asyncio.current_task(), asyncio.get_running_loop()

        def cancel_first(report):
            cancelled = threading.Event()
            loop.call_soon_threadsafe(lambda: (task.cancel(), cancelled.set()))
            assert cancelled.wait(60)
            return error_of(report)

        with monkeypatch.context() as patch, pytest.raises(asyncio.CancelledError):
            patch.setattr(session, "_error_of", cancel_first)
            await (add_async(agent, "cancelled") if call == "change" else agent.checkpoint())
        task.uncancel()
        with pytest.raises(ChangesDropped):
            await add_async(agent, "next")

    asyncio.run(run())


def test_flush_does_not_vouch_for_a_block_that_another_doubt_has_ended(process, session):
    def ended_by_another_call():
        with pytest.raises(InDoubt), session.change() as state:
            state.messages.append("taken back")
            raise InDoubt("of a message")

    ended_by_another_call()
    with pytest.raises(ChangesDropped, match="inside its block"):
        session.flush()
    session.flush()
    ended_by_another_call()
    add(session, "next")
    session.flush()
    ended_by_another_call()
    session.release()
    assert logged(process) == ["first", "next"]


def test_nor_for_such_a_block_of_a_transaction(process):
    session = process.open()
    with pytest.raises(InDoubt), process.transaction() as tx:
        tx.change(session).messages.append("taken back")
        raise InDoubt("of a message")
    assert tx.settle() is False
    with pytest.raises(ChangesDropped):
        session.flush()


@pytest.mark.parametrize("committed", [True, False])
def test_a_change_after_a_transaction_in_doubt(process, monkeypatch, committed):
    session, commit = process.open(), MemoryWriter.commit

    def unanswered_commit(writer):
        if committed:
            commit(writer)
        raise Unavailable("no answer")

    with monkeypatch.context() as patch, pytest.raises(InDoubt), process.transaction() as tx:
        patch.setattr(MemoryWriter, "commit", unanswered_commit)
        patch.setattr(process.log, "committed", raising(Unavailable("no answer")))
        tx.change(session).messages.append("perhaps")
    with pytest.raises(ChangeRejected if committed else ChangesDropped):
        add(session, "not run")
    add(session, "next")
    assert tx.settle() is committed
    assert logged(process) == ["perhaps", "next"][not committed :]


def test_an_effect_follows_an_interrupted_change(process):
    session = process.open()
    interrupt(process, session, lost=False)
    with session.effect("send", key="k") as effect:
        assert effect.run(lambda: 7) == 7


def test_a_restore_that_fails_before_its_record_is_not_in_doubt(process):
    session = process.open()
    session._context = replace(session._context, restore=raising(InDoubt("of its inbox")))
    with pytest.raises(Unavailable, match="not restored"):
        session._restore_to(Mock())


def test_an_adapter_stays_in_doubt_while_it_cannot_settle(process):
    hw = SimpleNamespace(agent=lambda *_, **__: nullcontext(process.open_unclaimed()))
    with unanswered(process, lost=False), pytest.raises(InDoubt):
        _unclaimed.update(hw, AGENT, lambda state: state.messages.append("perhaps"))
