"""Cancellations and failures that meet each other, or meet parallel tasks."""

import asyncio
from contextlib import suppress

import pytest

import headwater
from headwater import AgentNotFound, Cancelled, RetryAfter
from headwater.testing import Harness
from tests.support.suppliers import SoldOut
from tests.unit.functions.test_sagas import UNDONE, in_group, parent_of, trip_of


async def take(ticks):
    for _ in range(ticks):
        await asyncio.sleep(0)


def test_a_child_that_is_cancelled_after_its_last_attempt_is_undone(function, shop):
    trip = trip_of(function, shop, max_attempts=1)
    with Harness(parent := parent_of(trip), trip, retry=True) as h:
        h.start("p", kind=parent, task=["a", "b", "bug"])
        assert shop.log == UNDONE[:2]
        h.cancel("p")
        h.advance("1m")
    assert shop.log == UNDONE


@pytest.mark.parametrize("by", ["a cancellation", "a refusal"])
def test_a_replay_interrupts_a_task_between_the_same_results(shop, by):
    orders = []

    async def gate():
        await take(100)
        if by == "a cancellation":
            raise RetryAfter(60)

    async def refused():
        shop.book("sold out")

    @headwater.function
    async def trip(ctx):
        ended = []

        async def interrupted():
            try:
                await ctx.run(gate, idempotent=True)
                await ctx.run(shop.book, "never")
            finally:
                ended.append("interrupted")

        async def slow():
            try:
                await ctx.run(take, 300, idempotent=True)
            finally:
                await ctx.run(take, 900, idempotent=True)
                ended.append("slow")

        try:
            others = [ctx.run(refused, raises=SoldOut)] if by == "a refusal" else []
            await in_group([interrupted(), slow(), *others])
        except* (Cancelled, SoldOut):
            orders.append(ended)
            await ctx.sleep("1h")

    with Harness(trip, retry=True) as h:
        h.start("t", kind=trip)
        if by == "a cancellation":
            h.cancel("t")
        h.advance("2h")
    assert orders == [["interrupted", "slow"]] * 2


def test_a_saga_waits_for_a_task_that_has_not_begun(shop):
    @headwater.function
    async def trip(ctx):
        with suppress(SoldOut):
            async with ctx.saga() as outer:
                async with ctx.saga() as inner:
                    booking = asyncio.create_task(shop.reserve(ctx, inner, "a"))
                await booking
                await shop.reserve(ctx, outer, "sold out")

    with Harness(trip) as h:
        h.start("t", kind=trip)
        assert (h.status("t"), shop.log) == ("done", ["book a", "refund a"])


def test_an_undo_that_uses_headwater_is_named_and_retried_like_any_other(function, shop):
    def refund():
        if shop.is_down:
            raise AgentNotFound("bank")
        shop.refund("a")

    @function
    async def trip(ctx, task):
        async with ctx.saga() as saga:
            saga.undo(refund, idempotent=True)
            await ctx.sleep("1d")

    shop.is_down = {"bank"}
    with Harness(trip, retry=True) as h:
        h.start("t", kind=trip)
        h.cancel("t")
        h.advance("1m")
        assert "undo:refund" in str(h.errors[-1])
        shop.is_down.clear()
        h.advance("2m")
        assert (h.status("t"), shop.log) == ("cancelled", ["refund a"])


def test_a_failing_call_of_another_agent_does_not_hold_up_a_refund(function, shop):
    @function
    async def trip(ctx, task):
        async with ctx.saga() as saga:
            await shop.reserve(ctx, saga, "a")
            await ctx.run(ctx.hw.get, "missing", idempotent=True)

    with Harness(trip, retry=True) as h:
        h.start("t", kind=trip)
        h.cancel("t")
        h.advance("2m")
        assert (h.status("t"), shop.log) == ("cancelled", ["book a", "refund a"])


def test_a_fork_polls_the_originals_children_less_and_less(function, shop):
    trip = trip_of(function, shop)
    with Harness(parent := parent_of(trip), trip) as h:
        h.start("p", kind=parent, task=["wait"])
        h.hw.fork("p", h.hw.get("p").version, "copy")
        h.start("copy", kind=parent)
        h.advance("25h")
        assert h.result("copy") == "booked"
        assert h.hw.get("copy").version < 200
