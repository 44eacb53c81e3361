"""A client with the role caller stops the turns of functions on a real node."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import headwater
from headwater.kafka.topics.acls import ROLES
from headwater.node.steps import agent_slot
from headwater.state.runtime.lifecycle import wait_of
from tests.support.company import company_with
from tests.support.processes import eventually, programs
from tests.support.suppliers import as_plain

pytestmark = [pytest.mark.kafka, pytest.mark.long]

BANK = headwater.Limit("bank", concurrency=1)


def chat_of(function, kind, is_under_way):
    def stream(ctx):
        for _ in range(6000):
            getattr(ctx, "_ctx", ctx).stream("token")
            is_under_way.set()
            time.sleep(0.01)

    def fail():
        raise ConnectionError

    @function(kind=kind)
    async def chat(ctx, _):
        ctx.messages.append(text := (await ctx.receive("user")).payload)
        if text == "stream":
            await ctx.model(stream, ctx, key="model")
        elif text == "fail":
            await ctx.model(fail)
        elif text == "sleep":
            await ctx.sleep("1d")
        is_under_way.set()
        if kind == "plain":
            with BANK:
                await ctx.run(fail)
        async with BANK:
            await ctx.run(fail)

    return chat


def test_a_turn_is_stopped_while_it_streams_backs_off_queues_or_sleeps(tmp_path, monkeypatch):
    is_under_way = threading.Event()
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    monkeypatch.setattr(agent_slot, "back_off_s", lambda _: is_under_way.set() or 600)
    forms = {"async": headwater.function, "plain": as_plain}
    kinds = [chat_of(function, kind, is_under_way) for kind, function in forms.items()]

    def stop(name, text):
        is_under_way.clear()
        call = pool.submit(caller.call, name, text, topic="user", timeout=50)
        if text == "sleep":
            eventually(lambda: is_asleep(name), 50, "it sleeps")
        else:
            assert is_under_way.wait(50)
        assert asyncio.run(headwater.AsyncClient(caller).stop_turn(name))
        assert isinstance(call.exception(), headwater.TurnStopped), (name, text)

    def is_asleep(name):
        wait = wait_of(hw.recover(name).agent.document)
        return wait and wait.due_at and not hw._directory.route(name)

    with (
        company_with(ROLES) as company,
        programs(config := company.config("node", lease="30s"), tmp_path) as run,
    ):
        company.carry_out_plan()
        run.compactor(**company.credentials("compactor"))
        with (
            ThreadPoolExecutor(1) as pool,
            headwater.host(*kinds, config=config, sleep_after="1s") as hw,
            headwater.connect(company.config("caller")) as caller,
            BANK.using(hw),
        ):
            for name in forms:
                caller.start(name, kind=name)
                for text in (texts := ["stream", "fail", "queue", "sleep"]):
                    stop(name, text)
                state = caller.recover(name).state
                assert (state.messages, state.data, caller.inbox(name)) == (texts, {}, [])
