"""A cancelled saga refunds its charge, and a fork does not refund it a second time."""

import asyncio

import pytest

import headwater
from headwater.testing import Harness, crash_at_every_point
from tests.support.suppliers import SoldOut
from tests.unit.producer.effects.test_effect_promises import make


@pytest.mark.parametrize("is_child", [False, True])
def test_an_order_that_is_cancelled_during_its_last_email_is_refunded(function, shop, is_child):
    def send(item):
        shop.book(item)
        raise TimeoutError

    @function
    async def order(ctx, task):
        async with ctx.saga() as saga:
            await shop.reserve(ctx, saga, "card")
            await ctx.run(send, "email", check=shop.find_booking)

    @function
    async def parent(ctx, task):
        await ctx.gather([await ctx.spawn(order, "order")])

    with Harness(order, parent, retry=True) as h:
        h.start("t", kind=parent if is_child else order)
        h.cancel("t")
        h.advance("1m")
        assert h.status("t") == "cancelled"
    assert shop.log == ["book card", "book email", "refund card"]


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
@pytest.mark.parametrize("option", ["check", None])
def test_a_fork_asks_about_each_undo_of_an_inherited_saga(function, shop, option, how, refunds):
    options = {"check": shop.find_refund} if option else {}
    with Harness(trip := trip_of(function, shop, **options), retry=True) as h:
        h.start("t", kind=trip)
        fork(h, trip)
        h.send("copy", "b")
        assert shop.log == ["book a", "book b"]
        decide(h, trip, "withdraw")
        assert shop.log == ["book a", "book b", "refund b"]
        decide(h, trip, how)
        assert (h.status("copy"), shop.log[3:]) == ("failed", refunds)


@pytest.mark.slow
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
