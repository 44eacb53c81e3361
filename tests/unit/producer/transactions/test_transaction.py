"""Transactions over a log in memory: rivals, and exceptions at every step."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from contextlib import suppress
from uuid import UUID

import pytest

from headwater import Conflict
from headwater.diagnostics import crash_points
from headwater.errors import AgentOwned, ChangeRejected, ChangesDropped, Unavailable
from headwater.producer.ownership.claim import Claimant
from headwater.producer.sessions.async_session import AsyncSession
from headwater.producer.transactions import transaction as transactions
from headwater.producer.transactions.async_transaction import AsyncTransaction
from headwater.producer.transactions.transaction import Transaction
from tests.support.at_once import at_once
from tests.support.memory_log import AGENT, MemoryProcess, MemoryWriter, memory_process
from tests.support.processes import eventually
from tests.support.sessions import append

FREE = "free"


@pytest.fixture
def process(monkeypatch: pytest.MonkeyPatch) -> Iterator[MemoryProcess]:
    """A process over an empty log."""
    with memory_process(monkeypatch) as made:
        yield made


def messages(process: MemoryProcess) -> list[list[object]]:
    """Those of both agents."""
    return [process.log.recover_or_empty(name).state.messages for name in (AGENT, FREE)]


def test_losers_continue_one_at_each_commit(monkeypatch):
    monkeypatch.setattr(transactions, "_RETRY_S", 600)
    mutex = transactions._CommitMutex("busy", 600)
    mutex.stagger("the first does not wait")
    losers = [threading.Thread(target=mutex.stagger, args=(n,), daemon=True) for n in range(3)]
    for loser in losers:
        loser.start()
    for left in (3, 2, 1, 0):
        eventually(lambda left=left: len(mutex._losers) == left, 60, f"{left} wait")
        mutex.note_commit()


def test_a_loser_that_does_not_try_again_holds_no_other_back(monkeypatch):
    monkeypatch.setattr(transactions, "_RETRY_S", 0.001)
    monkeypatch.setattr(transactions, "_RETRY_WAITS", 10**9)
    mutex = transactions._CommitMutex("busy", 600)
    mutex.stagger("gives up")
    mutex.stagger("next")
    assert not mutex._losers


@pytest.mark.parametrize("asked", [True, False])
@pytest.mark.parametrize("place", ["event_sent", "all_sent", "before_commit", "after_commit"])
def test_a_signal_interrupts_a_transaction(
    process: MemoryProcess, monkeypatch: pytest.MonkeyPatch, place: str, asked: bool
) -> None:
    """Whether its outcome is asked for or not, the session goes on from what the log has."""

    def strike(name: str) -> None:
        if name == f"transaction.{place}":
            raise KeyboardInterrupt

    session = process.open()
    append(session, "before")
    monkeypatch.setattr(crash_points, "hook", strike)
    with pytest.raises(KeyboardInterrupt), process.transaction() as tx:
        tx.change(session).messages.append("both")
        tx.change(FREE).messages.append("both")
    monkeypatch.setattr(crash_points, "hook", None)
    committed = place == "after_commit"
    if asked:
        assert tx.settle() is committed
    with suppress(ChangesDropped):
        session.flush()
    append(session, "after")
    both = ["both"] if committed else []
    assert messages(process) == [["before", *both, "after"], both]
    assert session.state.messages == ["before", *both, "after"]


def test_a_rival_transaction_that_is_aborted_delays_only(
    process: MemoryProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its record came first, and may have counted: the second attempt finds the agent unchanged."""
    begin = MemoryWriter.begin
    rivals: list[MemoryWriter] = []

    def after_a_rival(writer: MemoryWriter) -> None:
        begin(writer)
        if not rivals:
            rivals.append(writer)
            head = process.log.recover_or_empty(FREE).head
            who = Claimant(agent_id=FREE, session_id="rival", request_id=None)
            encoder = process.context.claimer.encoder(who, head.epoch, None)
            value = encoder.record("CHANGE", head.hash, 1, b"\x90", 0)
            process.log.append(FREE.encode(), value).counts = False

    session = process.open()
    monkeypatch.setattr(MemoryWriter, "begin", after_a_rival)
    with process.transaction() as tx:
        tx.change(FREE).messages.append("both")
        tx.change(session).messages.append("both")
    events = [record for record in process.log.records if record.key() == FREE.encode()]
    assert [record.counts for record in events] == [False, False, True]
    assert messages(process) == [["both"], ["both"]]
    append(session, "after")


def test_a_change_that_came_first_is_a_conflict(process: MemoryProcess) -> None:
    """Neither agent is changed then."""
    session = process.open()
    with pytest.raises(Conflict) as caught, process.transaction() as tx:
        tx.change(session).messages.append("second")
        tx.change(FREE).messages.append("second")
        with process.transaction() as first:
            first.change(FREE).messages.append("first")
    assert caught.value.newer.messages == ["first"]
    assert messages(process) == [[], ["first"]]
    append(session, "after")


def test_an_expired_lease_changes_nothing(
    process: MemoryProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another process may have claimed the agent before the transaction's record."""
    session = process.open()
    with pytest.raises(Unavailable, match="lease"), process.transaction() as tx:
        tx.change(session).messages.append("late")
        tx.change(FREE).messages.append("late")
        monkeypatch.setattr(process.log, "holds", lambda generation: False)
    monkeypatch.undo()
    assert messages(process) == [[], []]


def test_an_agent_of_another_process_is_refused(process: MemoryProcess) -> None:
    """Its session is not this transaction's."""
    process.open()
    with pytest.raises(AgentOwned), process.transaction() as tx:
        tx.change(AGENT)


def set_steps(process, **steps):
    with process.transaction() as tx:
        for name, step in steps.items():
            tx.change(name).step = step


@pytest.mark.parametrize("writes", [True, False])
@pytest.mark.parametrize("assigned", [True, False])
@pytest.mark.parametrize("before", [0, 1], ids=["absent", "present"])
def test_an_agent_that_is_left_unchanged_is_validated(process, writes, assigned, before):
    set_steps(process, read=before)
    with pytest.raises(Conflict, match="'read'") as caught, process.transaction() as tx:
        state = tx.change("read")
        if assigned:
            state.step = before
        if writes:
            tx.change(FREE).step = 1
        set_steps(process, read=2)
    assert (tx.committed, caught.value.newer.step) == (False, 2)
    assert not process.log.recover_or_empty(FREE).head.exists


def test_readers_neither_conflict_nor_make_versions(process):
    set_steps(process, read=1)
    head = process.log.recover_or_empty("read").head
    with process.transaction() as tx:
        tx.change(FREE).step = tx.change("read").step
        set_steps(process, read=1, other=1)
    assert tx.committed
    assert process.log.recover_or_empty("read").head == head


def test_write_skew_is_found_before_the_rival_has_committed(process, monkeypatch):
    """The rival has validated its reads already, so only this side can still notice."""
    second = process.transaction()
    second._timeout_s = 0
    second.change("right").step = second.change("left").step + 1

    def commit_second(place):
        if place == "transaction.before_commit":
            monkeypatch.setattr(crash_points, "hook", None)
            with pytest.raises(Conflict):
                second.commit()

    monkeypatch.setattr(crash_points, "hook", commit_second)
    with process.transaction() as first:
        first.change("left").step = first.change("right").step + 1
    assert (first.committed, second.committed) == (True, False)


def test_an_owned_agent_that_is_only_read_needs_the_lease(process, monkeypatch):
    session = process.open()
    with pytest.raises(Unavailable, match="lease"), process.transaction() as tx:
        tx.change(FREE).step = tx.change(session).step + 1
        monkeypatch.setattr(process.log, "holds", lambda generation: False)
    assert not process.log.recover_or_empty(FREE).head.exists


def test_an_exception_about_states_that_never_existed_together_is_a_conflict(process):
    set_steps(process, left=1, right=1)
    with pytest.raises(Conflict) as caught, process.transaction() as tx:
        left = tx.change("left").step
        set_steps(process, left=2, right=2)
        if left != tx.change("right").step:
            raise LookupError("they differ")
    assert isinstance(caught.value.__context__, LookupError)


def test_a_uuid_names_the_same_agent_as_its_text(process):
    name = UUID(int=7)
    with process.transaction() as tx:
        tx.change(name, session=name).step += 1
        tx.change(str(name)).step += 1
    state = process.log.recover_or_empty(str(name)).state
    assert (state.step, state.session_id) == (2, str(name))


def test_more_tasks_than_threads_run_transactions_on_one_session(process):
    agent = AsyncSession(process.open())

    async def count():
        async with AsyncTransaction(process.transaction()) as tx:
            for each in (agent, FREE):
                for state in await asyncio.gather(tx.change(each), tx.change(each)):
                    state.messages.append(len(state.messages))

    async def main():
        await asyncio.gather(*(count() for _ in range(70)))

    asyncio.run(main())
    assert messages(process) == [list(range(140))] * 2


def test_threads_that_add_the_same_agent_get_one_draft(process, monkeypatch):
    look, both = process.log.recover_or_empty, threading.Barrier(2)
    monkeypatch.setattr(
        process.log, "recover_or_empty", lambda name: (both.wait(30), look(name))[1]
    )
    tx = process.transaction()
    first, second = at_once([lambda: tx.change(FREE)] * 2)
    assert first is second


def test_a_session_that_joins_too_late_is_left_free(process):
    session = process.open()

    async def main():
        async with session.change(), AsyncTransaction(process.transaction()) as tx:
            late = asyncio.create_task(tx.change(AsyncSession(session)))
            await asyncio.sleep(0)
        with pytest.raises(ChangeRejected, match="ended"):
            await late
        append(session, "after")

    asyncio.run(main())
    assert messages(process) == [["after"], []]


def test_both_classes_have_the_same_methods():
    sync, async_ = ({n for n in dir(c) if n[0] != "_"} for c in (Transaction, AsyncTransaction))
    assert sync == async_ - {"committed"}


def test_a_timeout_names_the_output_topics(process, monkeypatch):
    """A missing topic looks like brokers that do not answer."""

    def time_out(writer):
        raise Unavailable("timed out")

    monkeypatch.setattr(MemoryWriter, "settle", time_out)
    with pytest.raises(Unavailable, match="exist: invoices"), process.transaction() as tx:
        tx.send("invoices", b"17")


def test_a_writer_can_be_discarded_when_no_thread_starts_any_more(monkeypatch):
    refused = []

    def start(thread):
        refused.append(thread.name)
        raise RuntimeError("can't create new thread at interpreter shutdown")

    named = transactions.NamedWriter("id", MemoryWriter(None))
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", start)
        transactions.TransactionWriters.discard(None, named)
    assert refused == ["headwater-transaction"]
