"""One session, called by several threads and tasks at once."""

import asyncio
import pickle
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from copy import deepcopy

import pytest

from headwater import EVENTUAL, STRONG, WEAK, Conflict, InDoubt, Unavailable, plain
from headwater.errors import ChangeRejected, ChangesDropped, SessionClosed
from headwater.producer.sessions.async_session import AsyncSession
from headwater.producer.sessions.mutex import FairMutex
from tests.support.memory_log import AGENT
from tests.support.sessions import append


@pytest.fixture(params=["owner", "unclaimed"])
def session(request, process):
    return process.open() if request.param == "owner" else process.open_unclaimed()


@pytest.fixture
def often_switching():
    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    yield
    sys.setswitchinterval(before)


@pytest.fixture
def other():
    """Makes calls on one other thread."""
    with ThreadPoolExecutor(1) as pool:
        yield lambda call, *args, **options: pool.submit(call, *args, **options).result()


def logged(process):
    return process.log.recover_or_empty(AGENT).state.messages


async def add(agent, value, level=None):
    async with agent.change(level=level) as state:
        state.messages.append(value)


def test_threads_take_turns(process, session, often_switching):
    def work(number):
        with suppress(KeyError), session.change(level=(EVENTUAL, STRONG)[number % 2]) as state:
            step = state.step
            state.messages.append(number)
            time.sleep(0)
            state.step = step + 1
            if number % 5 == 0:
                raise KeyError
        seen = session.copy()
        assert seen.step == len(seen.messages) and all(each % 5 for each in seen.messages)
        (session.flush, session.checkpoint, session.refresh)[number % 3]()

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(work, range(200)))
    assert sorted(logged(process)) == [number for number in range(200) if number % 5]
    assert session.copy() == process.log.recover_or_empty(AGENT).state


def test_a_reading_thread_sees_no_draft(process, often_switching):
    session = process.open()

    def write():
        for number in range(300):
            with suppress(KeyError), session.change(level=WEAK) as state:
                state.data.pop(f"{number - 40}", None)
                state.data[f"{number}"] = [number % 2]
                time.sleep(0)
                if number % 2:
                    raise KeyError

    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(write)
        while not writing.done():
            data = session.state.data
            assert all(value == [0] for value in [*plain(data).values(), *data.values()])
        writing.result()
    assert len(session.state.data) == 20


def test_more_tasks_than_threads_take_turns_in_order(process, session):
    agent = AsyncSession(session)

    async def work(number):
        async with agent.change(level=(EVENTUAL, STRONG)[number % 2]) as state:
            step = state.step
            await asyncio.sleep(0)
            state.step = step + 1
            state.messages.append(number)
        await (agent.flush, agent.checkpoint)[number % 2]()

    async def run():
        await asyncio.gather(*map(work, range(100)))

    asyncio.run(run())
    assert logged(process) == list(range(100)) and agent.state.step == 100


def test_a_draft_is_its_callers_alone(session):
    with session.change() as ended:
        ended.data["plan"] = {"steps": [1]}
    kept = session.state.data["plan"]

    def change():
        with session.change() as state:
            state.data["plan"]["steps"].append(2)
            del state.data["plan"]
            state.status = "draft"
            assert session.state.status == "draft"
            opened.set()
            checked.wait(30)

    opened, checked = threading.Event(), threading.Event()
    with ThreadPoolExecutor(1) as pool:
        changed = pool.submit(change)
        opened.wait(30)
        try:
            assert (plain(kept), list(kept["steps"])) == ({"steps": [1]}, [1])
            for seen in (session.state, session.copy()):
                assert (seen.status, seen.data) == ("new", {"plan": {"steps": [1]}})
            with pytest.raises(ChangeRejected, match="after its change ended"):
                ended.status = "foreign"
        finally:
            checked.set()
        changed.result()
    assert (session.state.status, session.state.data) == ("draft", {})


@pytest.mark.parametrize("lost", [True, False])
def test_a_caller_learns_its_outcome_after_another_has_settled_it(process, session, other, lost):
    process.log.losing, process.log.reporting = lost, lost
    with pytest.raises(InDoubt):
        append(session, "mine")
    process.log.losing, process.log.reporting = False, True
    other(append, session, "other")
    if lost:
        with pytest.raises((ChangesDropped, Conflict)):
            session.flush()
    else:
        assert session.flush().applied == (1,)
    append(session, "next")
    assert logged(process) == ["mine", "other", "next"][lost:]


def test_flush_after_doubt_does_not_report_the_loss_of_another(process, other):
    session = process.open()
    process.log.reporting = False
    with pytest.raises(InDoubt):
        append(session, "made")
    process.log.losing = process.log.reporting = True
    with pytest.raises(InDoubt):
        other(append, session, "lost")
    process.log.losing = False
    assert session.flush().applied == (1,)
    with pytest.raises(ChangesDropped) as caught:
        other(session.flush)
    assert caught.value.versions == (2,)
    session.release()


@pytest.mark.parametrize("call", ["flush", "release", "checkpoint"])
def test_a_dropped_weak_change_of_another_thread_is_reported(process, other, call):
    session = process.open()
    process.log.losing = True
    other(append, session, "lost", level=WEAK)
    process.context.publisher.wait(lambda: False, 5)
    process.log.losing = False
    with pytest.raises(ChangesDropped):
        getattr(session, call)()
    if call != "release":
        session.flush()
        with pytest.raises(ChangesDropped):
            other(session.flush)


def test_an_acknowledged_change_behind_a_lost_one_is_dropped(process, other):
    session = process.open()
    process.context.publisher.close(0)  # so that the loss is reported only after the next change
    process.log.losing = True
    other(append, session, "lost", level=WEAK)
    process.log.losing = False
    with pytest.raises(ChangesDropped) as caught:
        append(session, "behind")
    append(session, "again")
    assert (caught.value.versions, logged(process)) == ((1, 2), ["again"])


def test_after_a_lapse_of_the_lease_one_claim_settles_all(process, monkeypatch):
    agent = AsyncSession(process.open())
    monkeypatch.setattr(process.log, "holds", lambda generation: generation == 2)
    monkeypatch.setattr(process.log, "start", lambda: 2)

    async def run():
        await asyncio.gather(*(add(agent, number) for number in range(50)))

    asyncio.run(run())
    assert (logged(process), agent.epoch) == (list(range(50)), 2)


def test_a_cancelled_task_does_not_fail_its_siblings(process, session):
    agent = AsyncSession(session)

    async def run():
        tasks = [asyncio.create_task(add(agent, number)) for number in range(6)]
        await asyncio.sleep(0)
        tasks[0].cancel()
        tasks[3].cancel()
        await asyncio.gather(*tasks[1:3], *tasks[4:], add(agent, 6))

    asyncio.run(run())
    assert [number for number in logged(process) if number not in (0, 3)] == [1, 2, 4, 5, 6]


def test_release_waits_for_earlier_changes_and_refuses_later_ones(process, session):
    agent = AsyncSession(session)

    async def slow():
        async with agent.change() as state:
            await asyncio.sleep(0.01)
            state.messages.append("early")

    async def run():
        calls = slow(), agent.release(), add(agent, "late"), agent.release()
        return await asyncio.gather(*calls, return_exceptions=True)

    assert [end and type(end) for end in asyncio.run(run())] == [None, None, SessionClosed, None]
    assert logged(process) == ["early"] and not process.log.recover_or_empty(AGENT).head.owned


def test_a_change_does_not_return_behind_a_release_in_the_background(process, session, other):
    with pytest.raises(SessionClosed), session.change() as state:
        state.messages.append("late")
        other(session.release_soon)
    assert logged(process) == []


async def in_group(agent):
    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(add(agent, "inner"))
    except* ChangeRejected as errors:
        raise errors.exceptions[0] from None


async def by_wait(agent):
    (task,), _ = await asyncio.wait([asyncio.create_task(add(agent, "inner"))])
    task.result()


AWAITS = {
    "nested": lambda agent: add(agent, "inner"),
    "checkpoint": lambda agent: agent.checkpoint(),
    "task": lambda agent: asyncio.create_task(add(agent, "inner")),
    "gather": lambda agent: asyncio.gather(agent.flush()),
    "wait_for": lambda agent: asyncio.wait_for(add(agent, "inner"), 60),
    "shield": lambda agent: asyncio.shield(add(agent, "inner")),
    "wait": by_wait,
    "group": in_group,
    "thread": lambda agent: asyncio.to_thread(append, agent._session, "inner"),
}


@pytest.mark.parametrize("way", AWAITS)
def test_a_change_that_its_holder_awaits_raises(process, way):
    agent = AsyncSession(process.open())

    async def run():
        async with agent.change() as state:
            state.messages.append("outer")
            with pytest.raises(ChangeRejected, match="open already"):
                await AWAITS[way](agent)

    asyncio.run(run())
    assert logged(process) == ["outer"]


JOINS = {
    "result": lambda pool, call: pool.submit(call).result(),
    "map": lambda pool, call: list(pool.map(lambda _: call(), range(2))),
    "wait": lambda pool, call: wait([pool.submit(call)]).done.pop().result(),
    "shutdown": lambda pool, call: (pool.submit(call), pool.shutdown())[0].result(),
}


@pytest.mark.parametrize("way", JOINS)
def test_a_change_in_a_thread_that_its_holder_waits_for_raises(process, way):
    session = process.open()
    with session.change() as state, ThreadPoolExecutor(2) as pool:
        state.messages.append("outer")
        with pytest.raises(ChangeRejected, match="open already"):
            JOINS[way](pool, lambda: append(session, "inner"))
    assert logged(process) == ["outer"]


def test_a_task_that_is_begun_in_a_change_and_not_awaited_there_waits(process):
    agent = AsyncSession(process.open())

    async def blocking():
        with pytest.raises(ChangeRejected, match="open already"):
            append(agent._session, "it would block the holder's loop")

    async def run():
        async with asyncio.TaskGroup() as group, agent.change() as state:
            group.create_task(add(agent, "inner"))
            group.create_task(blocking())
            await asyncio.sleep(0.2)
            state.messages.append("outer")

    asyncio.run(run())
    assert logged(process) == ["outer", "inner"]


def test_of_two_callers_that_wait_for_each_other_one_continues():
    async def both(first, second):
        async with first():
            await asyncio.sleep(0)
            async with second():
                pass

    async def run():
        a, b = FairMutex("a is busy"), FairMutex("b is busy")
        return await asyncio.gather(both(a, b), both(b, a), return_exceptions=True)

    assert {end and type(end) for end in asyncio.run(run())} == {None, Conflict}


def test_a_wait_that_no_future_shows_ends_at_the_timeout():
    mutex, ended = FairMutex("busy", timeout_s=0.01), threading.Event()

    def inner():
        with pytest.raises(Unavailable, match="did nothing"), mutex():
            pass
        ended.set()

    with mutex():
        threading.Thread(target=inner).start()
        assert ended.wait(30)


def _same_value(state):
    state.status = "mine"


def _raising(state):
    state.messages.pop()


def _invalid(state):
    state.step = 5


@pytest.mark.parametrize("decide", [_same_value, _raising, _invalid])
def test_without_a_claim_nothing_is_decided_from_a_stale_copy(process, decide):
    session = process.open_unclaimed()
    with session.change() as state:
        state.status, state.max_steps = "mine", 1
    with process.open_unclaimed().change() as state:
        state.status, state.max_steps, state.messages = "theirs", None, ["job"]
    with pytest.raises(Conflict), session.change() as state:
        decide(state)
    with session.change() as state:
        decide(state)
    assert process.log.recover_or_empty(AGENT).version == 3


def test_replace_without_a_claim_is_a_compare_and_set(process):
    session, stale, unchanged = (process.open_unclaimed() for _ in range(3))
    whole = session.copy()
    whole.messages.append("one")
    session.replace(whole)
    assert logged(process) == session.state.messages == ["one"]
    assert unchanged.refresh() and not unchanged.refresh()
    append(session, "two")
    for behind in (stale, unchanged):
        with pytest.raises(Conflict):
            behind.replace(whole)
    with pytest.raises(ChangeRejected, match="needs a claim"):
        session.effect("pay")


def test_a_reader_is_not_disturbed_by_a_change_that_begins_meanwhile(session):
    class Changes:
        """Makes a change in the midst of a comparison, as another thread may."""

        def __eq__(self, other):
            append(session, "late")
            return True

        __hash__ = None

    with session.change() as state:
        state.messages, state.data["seen"] = ["first"], {1, 2}
    assert session.state.messages == [Changes()]
    for number in session.state.data["seen"]:
        with session.change() as state:
            state.data["seen"].add(number + 10)
    assert session.state.data["seen"] == {1, 2, 11, 12}


@pytest.mark.parametrize("copied", [deepcopy, lambda state: pickle.loads(pickle.dumps(state))])
def test_the_whole_state_can_be_copied_and_pickled(session, copied):
    with session.change() as state:
        state.data[1] = ["kept"]
        assert copied(state).data == {1: ["kept"]}
    before = copied(session.state)
    append(session, "later")
    assert (before.data, before.messages) == ({1: ["kept"]}, [])


def test_an_expected_version_may_be_text(session):
    with session.change(expected_version=str(session.version)) as state:
        state.step = 1
