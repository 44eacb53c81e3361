"""asyncio's timers, the clock and chance are refused outside a function's calls."""

import asyncio
import cProfile
import logging
import os
import random
import secrets
import sys
import time
import uuid
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import date, datetime

import anyio
import msgspec
import openai
import pydantic
import pytest
import tenacity
from langchain_core.messages import HumanMessage
from pydantic_ai.messages import ModelRequest

import headwater
from headwater.testing import Harness
from headwater.testing.node import MemoryNode
from tests.unit.functions.books import Bank, deploy, directly, in_group, in_task, running


def ends_as(work, *options):
    with running(work, *options) as h:
        h.advance("2h")
        return h.status("o"), h.hw.locate("o").reason


async def with_timeout(ctx):
    async with asyncio.timeout(5):
        await ctx.read(str)


async def with_anyio(ctx):
    with anyio.move_on_after(5):
        await ctx.read(str)


@tenacity.retry(wait=tenacity.wait_fixed(0.01), stop=tenacity.stop_after_attempt(2))
async def with_retries(ctx):
    await ctx.read(int, "no number", raises=ValueError)


async def swallowing(ctx):
    with suppress(BaseException):
        await asyncio.sleep(0.01)


TIMERS = {
    "sleep": lambda _: asyncio.sleep(0.01),
    "wait_for": lambda ctx: asyncio.wait_for(ctx.read(str), 5),
    "timeout": with_timeout,
    "anyio": with_anyio,
    "tenacity": with_retries,
    "swallowed": swallowing,
}


@pytest.mark.parametrize("place", [directly, in_task, in_group])
@pytest.mark.parametrize("timer", TIMERS)
def test_a_timer_pauses_the_agent_on_any_node(timer, place, monkeypatch):
    async def work(ctx):
        await place(lambda: TIMERS[timer](ctx))
        await ctx.run(bank.charge)

    monkeypatch.setattr(MemoryNode, "refuses_clock", False)
    bank = Bank()
    status, reason = ends_as(work)
    assert (status, bank.books) == ("paused", [])
    assert "tests/unit/functions/" in reason
    assert "cannot use asyncio's timers" in reason


VARYING = {
    "time": lambda: time.time() + 0,
    "monotonic": lambda: time.monotonic_ns() + 0,
    "now": lambda: datetime.now().year,  # noqa: DTZ005
    "today": lambda: date.today().year,  # noqa: DTZ011
    "uuid4": lambda: uuid.uuid4().hex,
    "random": lambda: random.choice("ab"),
    "no seed": lambda: random.Random().random(),
    "secrets": lambda: secrets.token_hex(4),
    "urandom": lambda: os.urandom(4),
}


@pytest.mark.parametrize("name", VARYING)
def test_the_clock_and_chance_pause_the_agent_until_a_call_has_them(name):
    async def mistaken(ctx):
        await ctx.run(bank.mail)
        await ctx.run(bank.charge, VARYING[name]())

    async def mended(ctx):
        await ctx.run(bank.mail)
        await ctx.run(bank.charge, await ctx.read(VARYING[name]))

    bank = Bank()
    with running(mistaken) as h:
        h.advance("1m")
        assert (h.status("o"), bank.books) == ("paused", ["mail"])
        line = VARYING[name].__code__.co_firstlineno
        assert f"test_rule_clocks.py:{line}: the function" in h.hw.locate("o").reason
        assert (deploy(h, mended, bank), bank.books) == ("done", ["mail", "charge"])


@pytest.mark.parametrize("name", VARYING)
def test_a_plain_function_is_watched_between_its_calls(name):
    @headwater.function
    def order(ctx):
        ctx.read(VARYING[name])
        VARYING[name]()

    line = VARYING[name].__code__.co_firstlineno
    with Harness(order) as h:
        with pytest.raises(headwater.CodeMismatch, match=f"test_rule_clocks.py:{line}"):
            h.start("o", kind=order)
        assert [each.outcome for each in h.timeline("o") if each.kind == "effect"] == ["returned"]


@pytest.mark.parametrize("place", [in_task, in_group])
def test_the_clock_is_seen_in_a_task(place):
    async def look():
        await asyncio.sleep(0)
        return time.time()

    assert "reads the clock" in ends_as(lambda _: place(look))[1]


def test_a_production_node_does_not_watch_the_clock(function, monkeypatch):
    async def work(_):
        assert sys.getprofile() is None
        time.time()

    monkeypatch.setattr(MemoryNode, "refuses_clock", False)
    assert ends_as(work, function)[0] == "done"


@dataclass
class Order:
    id: str = field(default_factory=lambda: uuid.uuid4().hex)


class Ticket(pydantic.BaseModel):
    at: datetime = pydantic.Field(default_factory=lambda: datetime.now())  # noqa: PLW0108, DTZ005


class Entry(msgspec.Struct):
    at: float = msgspec.field(default_factory=lambda: time.time())  # noqa: PLW0108


def test_libraries_factories_and_calls_may_use_the_clock(function, caplog):
    def slow():
        time.sleep(0.001)
        return time.time(), uuid.uuid4()

    async def work(ctx):
        assert all((Order(), Ticket(), Entry(), HumanMessage("a")))
        ModelRequest.user_text_prompt("a")
        openai.OpenAI(api_key="key").close()
        logging.getLogger("shop").warning("a line with a time")
        ctx.log.warning("another")
        random.Random(ctx.random()).choice("ab")
        async with ctx.saga() as saga:
            await ctx.run(slow, check=slow)
            saga.undo(slow)
            await ctx.sleep("1h")
            return headwater.Failed("not approved")

    assert ends_as(work, function)[0] == "failed"
    assert "another" in caplog.messages


def test_a_function_may_measure_its_cpu_time():
    async def work(ctx):
        ctx.log.info("%s s, %s s", time.thread_time(), time.process_time())

    with running(work) as h:
        assert h.status("o") == "done"


def test_calls_and_limits_may_use_timers():
    async def fetch():
        async with asyncio.timeout(5):
            await asyncio.gather(asyncio.sleep(0.001), asyncio.to_thread(time.time))
        return time.time()

    async def work(ctx):
        async def limited():
            async with headwater.Limit("shop", concurrency=1):
                await ctx.read(fetch)

        await asyncio.gather(limited(), limited(), asyncio.sleep(0))
        await ctx.sleep("1h")

    assert ends_as(work)[0] == "done"


def test_a_profiler_keeps_working(function):
    def after():
        pass

    async def work(ctx):
        await ctx.read(str)

    with cProfile.Profile() as profile:
        assert ends_as(work, function)[0] == "done"
        after()
    assert after.__code__ in [each.code for each in profile.getstats()]
