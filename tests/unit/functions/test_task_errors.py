"""Bugs and outages in a function's parallel tasks."""

import asyncio

import pytest

import headwater
from headwater.testing import Harness, crash_at_every_point
from tests.programs.functions.agents import group as in_group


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
            await asyncio.sleep(0 if meals else 600)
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


@pytest.mark.parametrize("together", [asyncio.gather, in_group, returning_exceptions])
def test_a_tasks_exception_that_is_caught_makes_the_calls_in_finally(shop, together):
    @headwater.function
    async def trip(ctx):
        try:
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
        await asyncio.sleep(0.01)
        return meals["lunch"]

    @headwater.function
    async def trip(ctx):
        async def rest():
            await asyncio.sleep(0 if meals else 600)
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
