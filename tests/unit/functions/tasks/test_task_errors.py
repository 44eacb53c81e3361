"""Bugs and outages in a function's parallel tasks."""

import asyncio
from contextlib import suppress
from unittest.mock import patch

import pytest

import headwater
from headwater.functions.call_sites import suspended_frames
from headwater.functions.sagas import task_bugs
from headwater.functions.sagas.undo_calls import TurnSagas
from headwater.testing import Harness, crash_at_every_point
from tests.programs.functions.agents import group as in_group
from tests.support.delays import held_up


async def holding(ctx, shop, item, work):
    await ctx.run(shop.book, item, check=shop.find_booking)
    try:
        return await work()
    finally:
        await ctx.run(shop.refund, item, check=shop.find_refund)


@pytest.mark.parametrize("has_finally", [False, True])
@pytest.mark.parametrize("together", [asyncio.gather, in_group])
def test_a_tasks_bug_makes_no_call_in_finally_and_its_fix_continues(shop, together, has_finally):
    meals = {}

    @headwater.function
    async def trip(ctx):
        async def eat():
            await ctx.run(asyncio.sleep, 0.01, idempotent=True)
            await ctx.run(shop.book, meals["lunch"])

        async def rest():
            await ctx.run(asyncio.sleep, 0.05, idempotent=True)
            await held_up(0 if meals else 600)
            await ctx.run(shop.book, "pillow")

        def both():
            first = holding(ctx, shop, "table", eat) if has_finally else eat()
            return together(first, holding(ctx, shop, "room", rest))

        await holding(ctx, shop, "hotel", both)

    with Harness(trip, retry=True) as h:
        h.start("t", kind=trip)
        assert "KeyError" in repr(h.errors[-1])
        assert not [each for each in shop.log if "refund" in each]
        meals["lunch"] = "soup"
        h.advance("1m")
        assert h.status("t") == "done"
        assert len(shop.log) == len(set(shop.log)) == 6 + 2 * has_finally


async def returning_exceptions(*works):
    for each in await asyncio.gather(*works, return_exceptions=True):
        assert isinstance(each, KeyError)


@pytest.mark.slow
@pytest.mark.parametrize("together", [asyncio.gather, in_group, returning_exceptions])
def test_a_tasks_exception_that_is_caught_makes_the_calls_in_finally(shop, together):
    @headwater.function
    async def trip(ctx):
        try:  # noqa: SIM105
            await together(*(holding(ctx, shop, each, {}.popitem) for each in "ab"))
        except* KeyError:
            pass
        await ctx.sleep("1h")

    def scenario(h):
        shop.log.clear()
        h.start("t", kind=trip)
        h.advance("1h")
        assert h.status("t") == "done"
        assert "book a" in shop.log or "book b" in shop.log
        assert all(shop.log.count(f"book {e}") == shop.log.count(f"refund {e}") < 2 for e in "ab")

    crash_at_every_point(scenario, trip)


def test_an_outage_in_a_worker_is_retried_while_the_function_waits_for_its_queue(shop):
    @headwater.function(deadline="20s")
    async def trip(ctx):
        async def work():
            results.put_nowait(await ctx.run(shop.book, "a", idempotent=True))

        results, worker = asyncio.Queue(), asyncio.create_task(work())
        await results.get()
        await worker

    shop.is_down.add("book a")
    with Harness(trip, retry=True, effects_wait="10ms") as h:
        h.start("t", kind=trip)
        shop.is_down.clear()
        h.advance("1m")
        assert (h.status("t"), {*map(type, h.errors)}) == ("done", {ConnectionError})


@pytest.mark.parametrize("is_in_task", [False, True])
def test_any_bug_in_a_task_group_makes_no_call_in_its_tasks_finally_blocks(shop, is_in_task):
    meals = {}

    async def choose():
        await held_up(0.01)
        return meals["lunch"]

    @headwater.function
    async def trip(ctx):
        async def rest():
            await held_up(0 if meals else 600)
            await ctx.run(shop.book, "pillow")

        async with asyncio.TaskGroup() as group:
            group.create_task(holding(ctx, shop, "room", rest))
            await (group.create_task(choose()) if is_in_task else choose())

    with Harness(trip, retry=True) as h:
        h.start("t", kind=trip)
        assert "refund room" not in shop.log
        meals["lunch"] = "soup"
        h.advance("1m")
        assert (h.status("t"), shop.log) == ("done", ["book room", "book pillow", "refund room"])


@pytest.mark.parametrize("is_in_task", [False, True])
@pytest.mark.parametrize("between", [asyncio.gather, asyncio.create_task, in_group])
def test_a_bug_in_an_inner_task_group_makes_no_call_in_finally(shop, between, is_in_task):
    meals = {}

    async def choose():
        while not shop.log:
            await held_up(0.01)
        await held_up(0.01)
        return meals["lunch"]

    @headwater.function
    async def trip(ctx):
        async def rest():
            await held_up(0 if meals else 600)
            await ctx.run(shop.book, "pillow")

        async def stay():
            await between(holding(ctx, shop, "room", rest))

        async def day():
            async with asyncio.TaskGroup() as group:
                group.create_task(stay())
                if is_in_task:
                    group.create_task(choose())
                await (held_up(0 if meals else 600) if is_in_task else choose())

        await asyncio.gather(day())

    with Harness(trip, retry=True) as h:
        h.start("t", kind=trip)
        assert shop.log == ["book room"]
        meals["lunch"] = "soup"
        h.advance("1m")
        assert (h.status("t"), shop.log) == ("done", ["book room", "book pillow", "refund room"])


def test_the_search_for_a_groups_bug_is_linear_in_its_tasks(shop):
    def refuse(number):
        raise LookupError(number)

    @headwater.function
    async def trip(ctx, count):
        refused = (ctx.run(refuse, each, raises=LookupError) for each in range(count))
        held = (holding(ctx, shop, str(each), asyncio.Future) for each in range(count))
        await in_group(*refused, *held)

    def lookups(count):
        shop.log.clear()
        with (
            patch.object(task_bugs, "suspended_frames", wraps=suspended_frames) as walks,
            patch.object(TurnSagas, "is_bug", autospec=True, side_effect=TurnSagas.is_bug) as tests,
            Harness(trip) as h,
        ):
            h.start("t", kind=trip, task=count)
            assert (h.status("t"), len(shop.log)) == ("failed", 2 * count)
        return walks.call_count + tests.call_count

    assert 0 < lookups(80) <= 5 * lookups(20)


def test_asyncio_logs_the_bug_of_a_task_that_is_never_awaited_but_not_its_halt(shop):
    tasks = []

    @headwater.function
    async def trip(ctx):
        async def eat():
            return {}[ctx.random()]

        tasks[:] = map(asyncio.create_task, (eat(), holding(ctx, shop, "room", eat)))
        await asyncio.wait(tasks)

    shop.is_down.add("book room")
    with Harness(trip, retry=True) as h:
        h.start("t", kind=trip)
    assert [each._log_traceback for each in tasks] == [True, False]
    assert isinstance(tasks[0].exception(), KeyError)


@pytest.mark.parametrize("then_waits", [False, True])
@pytest.mark.parametrize("together", [asyncio.gather, in_group])
def test_undo_calls_that_a_later_task_has_begun_all_end(shop, together, then_waits):
    began = []

    async def refund(item):
        began.append(item)
        await held_up(0.02)
        shop.refund(item)

    async def fail():
        while not began:
            await held_up(0.001)
        raise KeyError

    @headwater.function
    async def trip(ctx):
        async def browse():
            await ctx.run(str, "offers", idempotent=True)

        with suppress(KeyError):
            async with ctx.saga() as saga:
                for item in "abc":
                    await ctx.run(shop.book, item)
                    saga.undo(refund, item)
                raise KeyError
        with suppress(KeyError, ExceptionGroup):
            await together(browse(), fail())
        if then_waits:
            await ctx.sleep("1h")

    with Harness(trip) as h:
        h.start("t", kind=trip)
        assert shop.log[3:] == ["refund c", "refund b", "refund a"]
        h.advance("1h")
        assert (h.status("t"), len(shop.log)) == ("done", 6)
