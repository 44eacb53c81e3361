"""Effects under concurrent callers, reused steps, restores, and results that do not fit."""

import asyncio
import threading
import tracemalloc
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial, wraps
from pathlib import Path
from types import SimpleNamespace
from uuid import UUID

import numpy
import pytest

from headwater.client.aio import AsyncSession
from headwater.errors import (
    ChangeRejected,
    ChangesDropped,
    ConfigError,
    EffectUnknown,
    InvalidState,
    TooLarge,
    UnsupportedValue,
)
from headwater.node.hosted import HostedAgent
from headwater.node.steps.agent_run import AgentRun
from headwater.producer.effects import ledger_writer
from headwater.state.runtime import ledger
from headwater.state.runtime.ledger import LEDGER, MAX_RESULT_BYTES, recorded_effects
from tests.support.memory_log import AGENT
from tests.support.sessions import append
from tests.unit.producer.effects.test_ledger import Tool, another_process

either_kind = pytest.mark.parametrize("idempotent", [False, True])


@pytest.fixture
def tool():
    return Tool()


def make(session, call, *args, name="send", **options):
    with session.effect(name, **options) as effect:
        return effect.run(call, *args)


async def make_async(agent, call, *args, **options):
    async with agent.effect("send", **options) as effect:
        return await effect.run(call, *args)


def set_step(session, step):
    with session.change() as state:
        state.status, state.step = "working", step


def logged(process):
    return process.log.recover_or_empty(AGENT).agent.document


def results(process):
    return {e.key: e.result for e in recorded_effects(logged(process)["tool_contexts"])}


@either_kind
def test_tasks_with_one_key_share_one_call(process, tool, idempotent):
    async def charge(number):
        await asyncio.sleep(0)
        return tool(number)

    async def work():
        agent, options = AsyncSession(process.open()), {"key": "k", "idempotent": idempotent}
        return await asyncio.gather(*(make_async(agent, charge, 0, **options) for _ in range(4)))

    assert asyncio.run(work()) == [["receipt", 0]] * 4
    assert tool.calls == [0]


@either_kind
def test_threads_overlap_in_different_keys_and_share_equal_ones(process, tool, idempotent):
    session, overlap = process.open(), threading.Barrier(3, timeout=30)

    def charge(key):
        overlap.wait()
        return tool(key)[1]

    with ThreadPoolExecutor(9) as pool:
        found = pool.map(
            lambda k: make(session, charge, k, key=k, idempotent=idempotent), "abc" * 3
        )
        assert "".join(found) == "abc" * 3
    assert sorted(tool.calls) == sorted(results(process)) == ["a", "b", "c"]


@either_kind
def test_a_key_under_another_name_is_refused(process, tool, idempotent):
    session = process.open()
    make(session, tool, name="charge", key=UUID(int=17))
    with pytest.raises(ValueError):
        make(session, int, "x", name="charge", key="unknown")
    for key in (str(UUID(int=17)), "unknown"):
        with pytest.raises(ChangeRejected, match=r"'refund'.*'charge'"):
            make(session, tool, name="refund", key=key, idempotent=idempotent)
    assert len(tool.calls) == 1


@either_kind
@pytest.mark.parametrize("by", ["change", "replace", "unclaimed"])
@pytest.mark.parametrize("steps", [1, 3])
def test_a_lowered_step_begins_new_effects(process, tool, idempotent, by, steps):
    session = process.open()
    for _ in range(3):
        for step in range(steps):
            make(session, tool, step, idempotent=idempotent)
            set_step(session, step + 1)
        if by == "replace":
            session.replace(replace(session.copy(), step=0))
        elif by == "change":
            set_step(session, 0)
        else:
            session.release()
            set_step(process.open_unclaimed(), 0)
            session = another_process(process)
    assert tool.calls == [*range(steps)] * 3


CALLS = {
    "argument": lambda agent, text: (str, text),
    "captured": lambda agent, text: (lambda: text,),
    "default": lambda agent, text: (lambda text=text: text,),
    "beside a client": lambda agent, text: (lambda given: given[1], [object(), text]),
    "from the state": lambda agent, text: (lambda: agent.state.messages[-1],),
}


@either_kind
@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_after_a_restart_another_call_does_not_get_the_result(process, call, idempotent):
    def ask(text):
        session = another_process(process)
        append(session, text)
        return make(session, *call(session, text), idempotent=idempotent)

    assert ask("first") == "first"
    if not idempotent:
        with pytest.raises(ChangeRejected, match="other inputs"):
            ask("second")
        process.open().effect.withdraw("send@0")
    assert ask("second") == "second"


@either_kind
def test_a_repeated_step_gets_its_results_though_it_changed_the_state(process, idempotent):
    calls = []
    for _ in range(3):
        session = another_process(process)
        for name in "ab":
            append(session, name)
            call = lambda text, _: calls.append(text) or text  # noqa: E731
            assert make(session, call, name, object(), name=name, idempotent=idempotent) == name
    assert calls == ["a", "b"]


def test_a_restart_does_not_undo_the_refusal_of_a_second_call(process, tool):
    session = process.open()
    make(session, tool)
    append(session, "used")
    for _ in range(2):
        with pytest.raises(ChangeRejected, match="already made"):
            make(session, tool)
        session = another_process(process)


@pytest.mark.parametrize("is_async", [False, True])
def test_a_hosted_step_never_gets_the_result_of_the_one_before(process, tool, is_async):
    got = []

    async def step_async(agent):
        got.append(await make_async(agent, tool))

    class Forgets(HostedAgent):
        def step(self, agent):
            return step_async(agent) if is_async else got.append(make(agent, tool))

    def step():
        session = another_process(process)
        result = AgentRun(session, Forgets, AsyncSession(session) if is_async else session).step()
        return asyncio.run(result) if is_async else result

    step()
    assert got == [["receipt", None]]
    with pytest.raises(ChangeRejected, match="already made"):
        step()


@pytest.mark.parametrize("lowered", [False, True])
def test_after_a_restore_effects_are_decided_not_repeated(process, tool, lowered):
    session = process.open()
    set_step(session, 0)
    start = logged(process)
    for step in [0, 1, 2, 0][: 3 + lowered]:
        set_step(session, step)
        make(session, tool, step)
    tool.calls.clear()
    session._put(start)
    for step, decide in enumerate(("confirm", "withdraw")):
        with pytest.raises(EffectUnknown, match="after a restore"):
            make(session, tool, step)
        getattr(session.effect, decide)(f"send@{step}")
        session = another_process(process)
        make(session, tool, step)
        set_step(session, step + 1)
    set_step(session, 3)
    make(session, tool, 3)
    assert tool.calls == [1, 3]


def test_a_ledger_of_format_2_keeps_its_meaning_and_its_shape(process, tool):
    session = process.open()
    set_step(session, 1)
    earlier = logged(process)
    with session.change() as state:
        state.step = 2
        state.tool_contexts[LEDGER] = {
            "send@2": ("send", 1, 1, 5, 2, 6, (7, "sent")),
            "pay@2": ("pay", 1, 3, 7, 2, None, None),
        }
    session = another_process(process)
    assert make(session, tool, "anything") == (7, "sent")
    assert [effect.key for effect in session.effect.pending()] == ["pay@2"]
    session._put(earlier)
    with pytest.raises(EffectUnknown, match="after a restore"):
        make(session, tool)
    entries = logged(process)["tool_contexts"][LEDGER]
    assert {(type(entry), len(entry)) for entry in entries.values()} == {(tuple, 7)}
    assert {key for key, entry in entries.items() if entry[5] is None} == {"pay@2", "send@1"}


@either_kind
@pytest.mark.parametrize(
    ("call", "error"), [((object,), UnsupportedValue), ((bytes, MAX_RESULT_BYTES), TooLarge)]
)
def test_a_call_whose_result_cannot_be_stored_is_recorded(process, tool, idempotent, call, error):
    with pytest.raises(error):
        make(process.open(), *call, key="k", idempotent=idempotent)
    session = another_process(process)
    assert session.effect.find("k").finished and session.effect.pending() == []
    with pytest.raises(ChangeRejected, match="was made, but"):
        make(session, *call, key="k", idempotent=idempotent)
    session.effect.confirm("k", "found")
    assert make(session, *call, key="k") == "found"


@dataclass
class Receipt:
    number: int


def test_a_result_comes_back_once_its_type_is_named(process, tool):
    for call in (Receipt, tool):
        with pytest.raises(UnsupportedValue, match=r"types=\[Receipt\]"):
            make(another_process(process), call, 7, key="k")
    assert make(another_process(process), tool, 7, key="k", result_type=Receipt) == Receipt(7)


@either_kind
def test_what_can_be_checked_is_refused_before_the_call(process, tool, idempotent):
    session, options = process.open(), {"key": "k", "idempotent": idempotent}
    with pytest.raises(ConfigError):
        make(session, tool, result_type=Tool, **options)
    with pytest.raises(ConfigError):
        make(session, tool, key="\ud800", idempotent=idempotent)
    for call in ((asyncio.sleep, 0), (tool.__call__, 1, 2), ("not callable",)):
        with pytest.raises(TypeError):
            make(session, *call, **options)
    with pytest.raises(ChangeRejected), session.effect("send", **options) as e, session.change():
        e.run(tool)
    session.release()
    assert results(process) == {}
    session = process.open()
    session._put({**logged(process), "status": ""})
    with pytest.raises(InvalidState):
        make(session, tool, **options)
    assert tool.calls == []


def test_cancelled_tasks_leave_no_unknown_effects(process, tool):
    async def work():
        agent, begun, answer = AsyncSession(process.open()), asyncio.Event(), asyncio.Event()

        async def call():
            begun.set()
            return await answer.wait()

        returned = asyncio.create_task(make_async(agent, call, key="returned"))
        await begun.wait()
        never = asyncio.create_task(make_async(agent, asyncio.sleep, 0, key="never"))
        await asyncio.sleep(0)
        never.cancel()
        async with agent.change():
            answer.set()
            await asyncio.sleep(0)
            assert returned.cancel()
        while others := asyncio.all_tasks() - {asyncio.current_task()}:
            await asyncio.wait(others)

    asyncio.run(work())
    assert results(process) == {"returned": True}


def test_a_release_waits_for_a_running_call(process):
    async def work():
        agent, begun = AsyncSession(process.open()), asyncio.Event()

        async def call():
            begun.set()
            return await asyncio.sleep(0.05, "sent")

        task = asyncio.create_task(make_async(agent, call, key="k"))
        await begun.wait()
        await agent.release()
        await task

    asyncio.run(work())
    assert results(process) == {"k": "sent"}


@either_kind
def test_a_release_records_an_outcome_whose_record_was_lost(process, idempotent):
    session = process.open()
    with session.effect("send", key="k", idempotent=idempotent) as effect:
        process.log.losing = True
        effect.run(str, 7)
    process.log.losing = False
    with suppress(ChangesDropped):
        session.release()
    assert results(process) == {"k": "7"}


@either_kind
def test_an_effect_claims_again_after_the_lease_expired(process, tool, idempotent):
    def lapse(generation):
        process.log.start, process.log.holds = lambda: generation, generation.__eq__

    session = process.open()
    lapse(2)
    with session.effect("send", key="k", idempotent=idempotent) as effect:
        assert effect.token[0] == 2
        lapse(3)
        effect.run(tool, 1)
    assert session.epoch == 3 and results(process) == {"k": ["receipt", 1]}


def test_a_full_state_is_announced_and_refuses_before_the_call(process, tool, caplog, monkeypatch):
    config = process.context.config.with_(max_state_bytes=1 << 20)
    process.context = replace(process.context, config=config)
    session = process.open()
    for number in range(10):
        make(session, tool, "x" * 95_000, key=str(number))
    assert "effects_keep" in caplog.text
    assert len(make(session, bytes, 200_000, name="surprise", key="large")) == 200_000
    assert "no room" in session.effect.find("large").lost
    append(session, "x" * 10_000)
    with pytest.raises(TooLarge, match="was not made"):
        make(session, tool, key="refused")
    assert len(tool.calls) == 10
    monkeypatch.setattr(ledger_writer, "wall_ms", lambda: 2**50)
    make(session, tool, key="once the others have expired")
    assert len(tool.calls) == 11


def test_an_effect_reads_no_more_entries_in_a_large_ledger(process, monkeypatch):
    session, read, counts = process.open(), [], []
    monkeypatch.setattr(ledger, "_checked", lambda key, entry: read.append(key) or entry)
    for step in range(200):
        make(session, str, key=str(step))
        make(session, str)
        set_step(session, step + 1)
        counts.append(len(read))
        read.clear()
    assert 0 < max(counts) < 50


def test_a_restored_step_gets_its_recorded_result(process, tool):
    session = process.open()
    set_step(session, 0)
    start = logged(process)
    result = make(session, tool, 1)
    set_step(session, 1)
    session._put(start)
    assert (make(session, tool, 1), tool.calls) == (result, [1])


def test_a_call_that_raised_is_withdrawn_in_its_own_block(process):
    session = process.open()
    with session.effect("send", key="k") as effect:
        with pytest.raises(ValueError):
            effect.run(int, "declined")
        session.effect.withdraw("k")
    assert make(session, int, "7", key="k") == 7


def test_call_is_the_name_of_an_argument_or_of_the_function(process):
    session = process.open()
    with session.effect("send", key="a") as a, session.effect("send", key="b") as b:
        assert (a.run(dict, call=1), b.run(call=dict, n=1)) == ({"call": 1}, {"n": 1})


@pytest.mark.parametrize("given", [Path, deque, lambda text: numpy.array([ord(text)])])
def test_after_a_restart_inputs_count_that_no_state_holds(process, given):
    for text in "ab":
        session = process.open()
        assert make(session, repr, given(text), idempotent=True) == repr(given(text))
        session.release()


def calls_of(text):
    def captures():
        return text

    def has_default(given=text):
        return given

    def has_keyword(*, given=text):
        return given

    def recursive(depth=1):
        return recursive(depth - 1) if depth else text

    return {
        "default": (has_default,),
        "keyword": (has_keyword,),
        "recursive": (recursive,),
        "decorated": (wraps(captures)(lambda: f"{captures()}"),),
        "nested": (lambda: f"{captures()}",),
        "given a function": (lambda call: call(), captures),
        "given a partial": (lambda call: call(), partial(str, text)),
        "namespace": (lambda request: request.text, SimpleNamespace(text=text)),
    }


@pytest.mark.parametrize("how", calls_of(""))
def test_after_a_restart_inputs_count_however_they_are_passed(process, how):
    tokens = []
    for text in "aab":
        session = process.open()
        with session.effect("model", idempotent=True) as effect:
            assert effect.run(*calls_of(text)[how]) == text
            tokens.append(effect.token)
        session.release()
    assert tokens[0] == tokens[1] != tokens[2]


def test_a_call_in_a_thread_is_checked_and_told_apart_like_any_other(process):
    async def work(text):
        agent = AsyncSession(process.open())
        with pytest.raises(TypeError):
            await make_async(agent, asyncio.to_thread, lambda number: number, key="k")
        with pytest.raises(UnsupportedValue):
            await make_async(agent, asyncio.to_thread, asyncio.sleep, 0, key="k")
        assert agent.effect.pending() == []
        assert await make_async(agent, asyncio.to_thread, lambda: text, idempotent=True) == text
        await agent.release()
        assert "k" not in results(process)

    for text in "ab":
        asyncio.run(work(text))


@pytest.mark.parametrize("withdrawn", [False, True])
def test_a_thread_that_returns_after_its_task_was_cancelled_is_recorded(process, tool, withdrawn):
    session, running, may_end = process.open(), threading.Event(), threading.Event()

    def pay():
        running.set()
        may_end.wait(10)
        return "late"

    async def work():
        agent = AsyncSession(session)
        task = asyncio.create_task(make_async(agent, asyncio.to_thread, pay, key="k"))
        await asyncio.to_thread(running.wait, 10)
        task.cancel()
        await asyncio.wait([task])
        if withdrawn:
            await agent.effect.withdraw("k")
            await make_async(agent, str, "again", key="k")
        may_end.set()

    asyncio.run(work())  # which waits for the thread
    assert session.effect.pending() == []
    session.release()
    assert results(process) == {"k": "again" if withdrawn else "late"}


def test_idempotent_as_text_is_a_switch(process):
    session = process.open()
    with pytest.raises(ValueError):
        make(session, int, "declined", key="k", idempotent="no")
    assert [effect.key for effect in session.effect.pending()] == ["k"]


def test_an_oversized_result_or_input_is_not_copied(process):
    session, large = process.open(), [b"x" * (1 << 20)] * 64
    tracemalloc.start()
    try:
        with pytest.raises(TooLarge):
            make(session, lambda: large)
        assert tracemalloc.get_traced_memory()[1] < 8 << 20
    finally:
        tracemalloc.stop()


def test_an_idempotent_call_writes_one_record_in_which_earlier_ones_expire(process):
    session = process.open()
    for step in range(3):
        before = session.version
        make(session, str, step, idempotent=True)
        assert session.version == before + 1
        assert [each.step for each in session._peek_ledger()[0].effects()] == [step]
        with session.change() as state:
            state.step += 1
