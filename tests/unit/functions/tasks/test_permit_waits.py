"""A task that waits for a permit does not block the permit's holder."""

import asyncio
from contextlib import nullcontext, suppress

import pytest

import headwater
from headwater import Limit
from headwater.functions.tasks import branches
from headwater.producer.limits.tickets import Ticket
from headwater.testing import Harness
from tests.support.delays import held_up
from tests.support.suppliers import SoldOut


@pytest.mark.parametrize("cards", [["visa"], ["visa", "amex"]])
def test_overdue_calls_do_not_block_a_task_that_leaves_its_saga_with_the_only_permit(shop, cards):
    attempts = []

    async def charge(item):
        attempts.append(item)
        await held_up(0.05)
        raise ConnectionError

    @headwater.function(deadline="20s")
    async def trip(ctx):
        is_overdue = attempts.count("visa") > 5
        limit = Limit("shop", concurrency=1 if is_overdue else 3)

        async def pay(card):
            async with limit:
                await ctx.run(charge, card, idempotent=True)
                saga.undo(shop.refund, card)

        async def stay():
            async with limit, ctx.saga():
                try:
                    await held_up(0 if is_overdue else 600)
                    await ctx.run(charge, "room")
                except headwater.Cancelled:
                    await ctx.read(str, "this takes the permit")
                    raise

        async with ctx.saga() as saga:
            await shop.reserve(ctx, saga, "flight")
            await asyncio.gather(stay(), *map(pay, cards))

    with Harness(trip, retry=True) as h:
        h.start("t", kind=trip)
        h.cancel("t")
        h.advance("40s")
        assert shop.log == ["book flight", "refund flight"]
        assert {type(each).__name__ for each in h.errors} == {"ConnectionError", "UndoFailed"}


def test_a_call_with_a_shared_key_is_made_by_the_task_with_the_only_permit(shop):
    @headwater.function(deadline="20s")
    async def trip(ctx):
        limit = Limit("shop", concurrency=2 if shop.is_down else 1)

        async def book(*items):
            async with limit:
                await held_up(0.01)
                for item in items:
                    await ctx.run(shop.book, item, key=item, idempotent=True)

        await asyncio.gather(book("flight", "room"), book("room"))

    shop.is_down |= {"book flight", "book room"}
    with Harness(trip, retry=True) as h:
        h.start("t", kind=trip)
        shop.is_down.clear()
        h.advance("1m")
        assert (h.status("t"), shop.log) == ("done", ["book flight", "book room"])
        assert {*map(type, h.errors)} == {ConnectionError}


def test_an_owed_undo_is_made_by_the_task_with_the_only_permit(shop):
    @headwater.function(deadline="20s")
    async def trip(ctx):
        limit = Limit("shop", concurrency=2 if shop.is_down else 1)

        async def book(item, after_s):
            async with limit:
                await held_up(after_s)
                await ctx.run(shop.book, item)

        with suppress(LookupError):
            async with ctx.saga() as saga:
                await shop.reserve(ctx, saga, "flight")
                raise LookupError
        await asyncio.gather(book("a", 0.1), book("b", 0.05), book("c", 0))

    shop.is_down.add("refund flight")
    with Harness(trip, retry=True) as h:
        h.start("t", kind=trip)
        shop.is_down.clear()
        h.advance("1m")
        assert shop.log[:2] == ["book flight", "refund flight"]
        assert sorted(shop.log[2:]) == ["book a", "book b", "book c"]
        assert {type(each).__name__ for each in h.errors} == {"UndoFailed"}


@pytest.mark.parametrize("is_in_task", [False, True])
@pytest.mark.parametrize("item", ["meal", "sold out"])
def test_a_saga_with_the_only_permit_ends_while_a_call_queues_for_it(shop, item, is_in_task):
    limit = Limit("shop", concurrency=1)

    def book_room():
        with limit:
            return shop.book("room")

    @headwater.function(deadline="20s")
    async def trip(ctx):
        has_permit = asyncio.Event()

        async def stay():
            await has_permit.wait()
            await ctx.run(book_room)

        async def fly():
            with suppress(SoldOut):
                async with limit, ctx.saga() as saga:
                    has_permit.set()
                    await shop.reserve(ctx, saga, "flight")
                    await shop.reserve(ctx, saga, item)

        async with asyncio.TaskGroup() as group:
            group.create_task(stay())
            await (group.create_task(fly()) if is_in_task else fly())
        await ctx.sleep("1s")

    with Harness(trip) as h:
        h.start("t", kind=trip)
        h.advance("1s")
        second = "book meal" if item == "meal" else "refund flight"
        assert (h.status("t"), shop.log) == ("done", ["book flight", second, "book room"])


@pytest.mark.parametrize("is_queued", [False, True])
@pytest.mark.parametrize("item", ["meal", "sold out"])
def test_a_replay_leaves_a_saga_within_a_limit_at_the_same_point(shop, item, is_queued):
    limit, orders = Limit("shop", concurrency=1), set()

    @headwater.function
    async def trip(ctx):
        order = []

        async def stay():
            async with limit if is_queued else nullcontext():
                await ctx.run(asyncio.sleep, 0.1)
            order.append("room")

        staying = asyncio.create_task(stay())
        with suppress(SoldOut):
            async with limit, ctx.saga() as saga:
                await shop.reserve(ctx, saga, "flight")
                await shop.reserve(ctx, saga, item)
        order.append("flight")
        await staying
        orders.add(tuple(order))
        await ctx.sleep("1s")

    with Harness(trip) as h:
        h.start("t", kind=trip)
        h.advance("1s")
        assert (h.status("t"), len(orders)) == ("done", 1)


def test_a_saga_within_a_limit_waits_for_the_booking_of_an_earlier_task(shop):
    async def book_slowly(item):
        await held_up(0.1)
        return shop.book(item)

    @headwater.function
    async def trip(ctx):
        items = asyncio.Queue()

        async def work():
            item = await items.get()
            await ctx.run(book_slowly, item)
            saga.undo(shop.refund, item)

        worker = asyncio.create_task(work())
        with suppress(SoldOut):
            async with Limit("trips", concurrency=1), ctx.saga() as saga:
                items.put_nowait("room")
                await shop.reserve(ctx, saga, "flight")
                await shop.reserve(ctx, saga, "sold out")
        await ctx.sleep("1d")
        await worker

    with Harness(trip) as h:
        h.start("t", kind=trip)
        assert sorted(shop.log) == ["book flight", "book room", "refund flight", "refund room"]


def test_a_call_keeps_few_of_its_ended_tickets():
    async def call():
        with branches.Branches(1, is_async=True).busy():
            branches.note_ticket(waiting := Ticket(None, None, bool))
            for _ in range(100):
                branches.note_ticket(ticket := Ticket(None, None, bool))
                ticket.is_ended = True
            assert {*branches._own.get().tickets} == {waiting, ticket}

    asyncio.run(call())
