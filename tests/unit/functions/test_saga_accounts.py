"""A saga refunds neither goods that it has shipped, nor a charge of the agent that it copies."""

import asyncio
from contextlib import suppress

import pytest

import headwater
from headwater.testing import Harness, crash_at_every_point
from tests.support.suppliers import SoldOut
from tests.unit.agent.test_effect_promises import make

KEPT = ["book card", "book parcel"]
REFUNDED = [*KEPT, "refund card"]


def order_of(function, shop, rest, interrupt="cancel"):
    """The shipment interrupts its own agent. `rest` is the block after the charge."""

    @function
    async def order(ctx, task):
        def send(item):
            getattr(ctx.hw, interrupt)("t")
            return shop.book(item)

        async def ship():
            await ctx.run(send, "parcel", check=shop.find_booking)

        await ctx.receive()
        async with ctx.saga() as saga:
            await shop.reserve(ctx, saga, "card")
            return await rest(ctx, saga, shop, ship) or headwater.AGAIN

    return order


async def ships(ctx, saga, shop, ship):
    await ship()


async def ships_in_an_inner_saga(ctx, saga, shop, ship):
    async with ctx.saga():
        await ship()


async def has_an_undo(ctx, saga, shop, ship):
    await ship()
    saga.undo(shop.refund, "parcel", check=shop.find_refund)


async def has_an_undo_and_a_finally(ctx, saga, shop, ship):
    try:
        await has_an_undo(ctx, saga, shop, ship)
    finally:
        await ctx.run(str, idempotent=True)


async def fails(ctx, saga, shop, ship):
    await ship()
    return headwater.Failed("it came back")


async def swallows(ctx, saga, shop, ship):
    await ship()
    with suppress(headwater.Cancelled):
        await ctx.sleep("1d")


@pytest.mark.parametrize("has_faults", [False, pytest.param(True, marks=pytest.mark.long)])
@pytest.mark.parametrize("interrupt", ["cancel", "stop_turn"])
@pytest.mark.parametrize(
    ("rest", "log"),
    [
        (ships, KEPT),
        (ships_in_an_inner_saga, KEPT),
        (has_an_undo, [*KEPT, "refund parcel", "refund card"]),
        (has_an_undo_and_a_finally, [*KEPT, "refund parcel", "refund card"]),
        (fails, REFUNDED),
        (swallows, REFUNDED),
    ],
)
def test_an_interruption_during_the_last_call(function, shop, rest, log, interrupt, has_faults):
    def scenario(h):
        shop.log.clear()
        h.send("t", "buy", start=order)
        h.advance("1m")
        is_unsent = has_faults and "book parcel" not in shop.log
        assert shop.log == (["book card", "refund card"] if is_unsent else log)
        assert h.status("t") in (["cancelled"] if interrupt == "cancel" else ["waiting", "failed"])

    order = order_of(function, shop, rest, interrupt)
    if has_faults:
        crash_at_every_point(scenario, order)
    with Harness(order, retry=True) as h:
        scenario(h)


async def as_group(*work):
    async with asyncio.TaskGroup() as group:
        for each in work:
            group.create_task(each)


def lose_reply(shop, item):
    shop.book(item)
    raise TimeoutError


@pytest.mark.parametrize("together", [asyncio.gather, as_group])
def test_of_parallel_sagas_only_the_one_that_has_shipped_is_kept(shop, together):
    def ship(item):
        lose_reply(shop, item)

    @headwater.function
    async def orders(ctx, task):
        async def order(card, parcel):
            async with ctx.saga() as saga:
                await shop.reserve(ctx, saga, card)
                await both.wait()
                await ctx.run(ship, parcel, check=shop.find_booking)

        both = asyncio.Barrier(2)
        await together(order("a", "lost"), order("b", "parcel"))

    shop.is_down = {"book lost"}
    with Harness(orders, retry=True) as h:
        h.start("t", kind=orders)
        h.cancel("t")
        assert h.status("t") == "cancelled"
    assert sorted(shop.log) == ["book a", "book b", "book parcel", "refund a"]


def test_a_returned_failure_refunds_although_another_task_was_cancelled(shop):
    def ship(item):
        lose_reply(shop, item)

    @headwater.function
    async def order(ctx, task):
        async def notify():
            await shipped.wait()
            await ctx.run(shop.book, "mail")

        shipped, mail = asyncio.Event(), asyncio.create_task(notify())
        async with ctx.saga() as saga:
            await shop.reserve(ctx, saga, "card")
            await ctx.run(ship, "parcel", check=shop.find_booking)
            shipped.set()
            await asyncio.gather(mail, return_exceptions=True)
            return headwater.Failed("it came back")

    with Harness(order, retry=True) as h:
        h.start("t", kind=order)
        h.cancel("t")
        assert (h.status("t"), shop.log) == ("cancelled", REFUNDED)


# Forks.


def trip_of(function, shop, **options):
    @function
    async def trip(ctx, task):
        async with ctx.saga() as saga:
            await ctx.run(shop.book, "a", check=shop.find_booking)
            saga.undo(shop.refund, "a", **options)
            await shop.reserve(ctx, saga, (await ctx.receive()).payload)
            await ctx.run(shop.book, "sold out", raises=SoldOut, idempotent=True)

    return trip


def fork(h, kind, name="t", copy="copy"):
    h.hw.fork(name, h.hw.get(name).version, copy)
    h.start(copy, kind=kind)


def decide(h, kind, how, name="copy"):
    assert h.status(name) == "stopped"
    h.call(name, lambda agent: getattr(agent.effect, how)(agent.effect.pending()[0].key))
    h.start(name, kind=kind)


@pytest.mark.parametrize(("how", "refunds"), [("confirm", []), ("withdraw", ["refund a"])])
@pytest.mark.parametrize("option", ["check", "idempotent", None])
def test_a_fork_undoes_its_own_call_and_asks_about_the_originals(
    function, shop, option, how, refunds
):
    options = {"check": {"check": shop.find_refund}, "idempotent": {"idempotent": True}}
    with Harness(trip := trip_of(function, shop, **options.get(option, {})), retry=True) as h:
        h.start("t", kind=trip)
        fork(h, trip)
        h.send("copy", "b")
        h.start("copy", kind=trip)
        assert shop.log == ["book a", "book b", "refund b"]
        decide(h, trip, how)
        assert (h.status("copy"), shop.log[3:]) == ("failed", refunds)


def test_a_forks_check_finds_the_originals_refund(function, shop):
    def scenario(h):
        shop.log.clear()
        h.start("t", kind=trip)
        fork(h, trip)
        for name in ("t", "copy"):
            h.cancel(name)
        assert (h.status("copy"), shop.log) == ("cancelled", ["book a", "refund a"])

    crash_at_every_point(scenario, trip := trip_of(function, shop, check=shop.find_refund))


def test_a_decision_outlasts_an_outage_but_is_not_inherited(function, shop):
    with Harness(trip := trip_of(function, shop, check=shop.find_refund), retry=True) as h:
        h.start("t", kind=trip)
        fork(h, trip)
        h.send("copy", "sold out")
        shop.is_down = {"refund a"}
        decide(h, trip, "withdraw")
        fork(h, trip, "copy", "second")
        decide(h, trip, "confirm", "second")
        shop.is_down.clear()
        h.advance("1m")
        assert (h.status("copy"), h.status("second")) == ("failed", "failed")
    assert shop.log == ["book a", "refund a"]


def test_a_fork_that_begins_anew_undoes_its_calls_without_a_decision(function, shop):
    with Harness(trip := trip_of(function, shop), retry=True) as h:
        h.start("t", kind=trip)
        h.cancel("t")
        fork(h, trip)
        decide(h, trip, "withdraw")
        h.cancel("copy")
        assert (h.status("copy"), shop.log) == ("cancelled", ["book a", "refund a"] * 2)


@pytest.mark.parametrize("by_child", [False, True])
@pytest.mark.parametrize(("is_booked", "status"), [(True, "stopped"), (False, "cancelled")])
def test_an_undo_after_a_gather_in_a_fork(shop, by_child, is_booked, status):
    @headwater.function
    def child(ctx, item):
        ctx.run(shop.book, item)

    @headwater.function
    async def trip(ctx, task):
        await ctx.run(str, idempotent=True)
        await ctx.receive()
        async with ctx.saga() as saga:
            if by_child:
                await ctx.gather([await ctx.spawn(child, "a")])
            else:
                await asyncio.gather(ctx.run(shop.book, "a"))
            saga.undo(shop.refund, "a")
            await ctx.sleep("1d")

    with Harness(trip, child, retry=True) as h:
        h.start("t", kind=trip)
        if is_booked:
            h.send("t", "go")
        fork(h, trip)
        h.send("copy", "go")
        h.cancel("copy")
        assert h.status("copy") == status


def test_an_undo_before_its_call_in_a_fork(function, shop):
    @function
    async def trip(ctx, task):
        async with ctx.saga() as saga:
            saga.undo(shop.refund, "a")
            await ctx.run(shop.book, "a")
            await ctx.sleep("1d")

    with Harness(trip, retry=True) as h:
        h.start("t", kind=trip)
        fork(h, trip)
        h.cancel("copy")
        assert (h.status("copy"), shop.log) == ("stopped", ["book a"])


def test_a_fork_with_later_effects_asks_about_a_call_whose_record_is_gone(function, shop):
    @function
    async def trip(ctx, task):
        async with ctx.saga() as saga:
            await shop.reserve(ctx, saga, "a")
            await ctx.receive()

    with Harness(trip, retry=True) as h:
        h.send("t", "yes", start=trip)
        h.call("t", lambda agent: make(agent, str, key="frees the records"))
        h.hw.fork("t", 1, "copy", later_effects=True)
        h.start("copy", kind=trip)
        h.cancel("copy")
        assert (h.status("copy"), shop.log) == ("stopped", ["book a"])
