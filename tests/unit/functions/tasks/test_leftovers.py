"""The tasks that still run when their function has ended."""

import asyncio
from contextlib import ExitStack, suppress

import pytest

import headwater
from headwater import Limit
from headwater.testing import Harness, crash_at_every_point
from tests.support.delays import call_later, held_up
from tests.support.suppliers import SoldOut


def beside_a_refusal(shop, *tasks):
    @headwater.function(deadline="20s")
    async def trip(ctx):
        refused = ctx.run(shop.book, "sold out", raises=SoldOut, check=shop.find_booking)
        await asyncio.gather(*(each(ctx) for each in tasks), refused)

    return trip


@pytest.mark.parametrize(("call_s", "wait"), [(0, "10s"), (0.4, "200ms")])
def test_a_task_finishes_after_short_sleeps_however_slow_its_calls_are(shop, call_s, wait):
    async def book(item):
        await held_up(call_s)
        shop.book(item)

    async def book_all(ctx):
        for each in "abc":
            await ctx.run(book, each)
            await held_up(0.02)

    with Harness(trip := beside_a_refusal(shop, book_all), effects_wait=wait) as h:
        h.start("t", kind=trip)
        assert (h.status("t"), shop.log) == ("failed", ["book a", "book b", "book c"])


@pytest.mark.slow
def test_a_task_that_sleeps_with_the_only_permit_lets_the_turn_end(shop):
    async def hold(ctx):
        async with Limit("shop", concurrency=1), ctx.saga() as saga:
            await shop.reserve(ctx, saga, "a")
            await held_up(600)

    def scenario(h):
        shop.log.clear()
        h.start("t", kind=trip)
        assert (h.status("t"), shop.log) == ("failed", ["book a", "refund a"])

    crash_at_every_point(scenario, trip := beside_a_refusal(shop, hold, hold), effects_wait="100ms")


@pytest.mark.parametrize("sleeps_first", [False, True])
@pytest.mark.parametrize("refunds_in", ["saga", "finally"])
def test_a_refund_after_the_cancellation_of_tasks_is_retried(shop, refunds_in, sleeps_first):
    """The replay lets the queued task in at once, and comes to the refund only after its wait."""

    async def hold(ctx):
        async with Limit("shop", concurrency=1), ctx.saga() as saga:
            if sleeps_first:
                await asyncio.sleep(0)
            await ctx.run(shop.book, "a")
            if refunds_in == "saga":
                saga.undo(shop.refund, "a", check=shop.find_refund)
            try:
                await held_up(600)
            finally:
                if refunds_in == "finally":
                    await ctx.run(shop.refund, "a", check=shop.find_refund)

    @headwater.function(deadline="20s")
    async def trip(ctx):
        refused = ctx.run(shop.book, "sold out", raises=SoldOut)
        await asyncio.gather(hold(ctx), hold(ctx), refused)

    with Harness(trip, effects_wait="200ms") as h:
        shop.is_down.add("refund a")
        with pytest.raises(Exception, match="the supplier is down"):
            h.start("t", kind=trip)
        shop.is_down.clear()
        h.advance("1m")
        assert (h.status("t"), shop.log) == ("failed", ["book a", "refund a"])


def test_tasks_wait_without_a_time_limit_for_another_agents_permit(shop):
    inner, others = Limit("inner", concurrency=1), ExitStack()

    async def book(ctx):
        async with inner:
            await ctx.run(shop.book, "a")

    async def book_twice(ctx):
        async with Limit("outer", concurrency=1):
            call_later(0.6, others.close)
            await asyncio.gather(book(ctx), book(ctx))

    with Harness(trip := beside_a_refusal(shop, book_twice), effects_wait="200ms") as h:
        others.enter_context(inner.using(h.hw))
        h.start("t", kind=trip)
        assert (h.status("t"), shop.log) == ("failed", ["book a", "book a"])


def test_a_turn_without_a_refusal_does_not_wait_for_a_ticker(shop):
    async def tick(ctx):
        ctx.publish(stage="booking")
        await held_up(600)

    @headwater.function(deadline="20s")
    async def trip(ctx):
        tasks.append(asyncio.create_task(tick(ctx)))
        await ctx.run(shop.book, "a")

    tasks = []
    with Harness(trip, effects_wait="1h") as h:
        h.start("t", kind=trip)
        assert h.status("t") == "done"


@pytest.mark.parametrize("is_queued", [False, True])
def test_a_failed_saga_undoes_an_inner_one_before_the_next_wait(shop, is_queued):
    taken = Limit("shop", concurrency=1)

    @headwater.function
    async def trip(ctx):
        async def book_both():
            async with ctx.saga() as saga:
                await shop.reserve(ctx, saga, "a")
                await held_up(0 if is_queued else 600)
                async with taken:
                    await shop.reserve(ctx, saga, "b")

        with suppress(SoldOut):
            async with ctx.saga() as saga:
                await asyncio.gather(book_both(), shop.reserve(ctx, saga, "sold out"))
        await ctx.receive()

    with Harness(trip, effects_wait="10ms") as h, taken.using(h.hw):
        h.start("t", kind=trip)
        assert shop.log == ["book a", "refund a"]
        h.send("t", None)
        assert (h.status("t"), shop.log) == ("done", ["book a", "refund a"])


@pytest.mark.parametrize("fails", [False, True])
def test_a_task_registers_its_undo_after_its_sagas_block_has_ended(shop, fails):
    @headwater.function
    async def trip(ctx):
        async def book(saga):
            await ctx.run(shop.book, "a")
            await held_up(0.1)
            saga.undo(shop.refund, "a")
            await ctx.run(shop.book, "b")
            saga.undo(shop.refund, "b")

        async with ctx.saga() as saga:
            try:
                await asyncio.gather(book(saga), ctx.run(int, "no", raises=ValueError))
            except ValueError:
                if fails:
                    return headwater.Failed("no")
        return "booked"

    with Harness(trip) as h:
        h.start("t", kind=trip)
        assert h.status("t") == ("failed" if fails else "done")
        assert shop.log == ["book a", "refund a" if fails else "book b"]
