"""A restore and a deploy together repeat no call."""

from contextlib import suppress

import pytest

import headwater
from headwater.testing import Harness
from tests.support.suppliers import SoldOut
from tests.unit.functions.sagas.test_saga_accounts import decide


async def in_finally(ctx, shop, **options):
    try:
        await ctx.receive("go")
    finally:
        await ctx.run(shop.refund, ctx.uuid(), **options)


async def renamed(ctx, shop, **options):
    try:
        await ctx.receive("go")
    finally:
        await ctx.run(shop.refund, ctx.uuid(), **options)


async def with_another_argument(ctx, shop, **options):
    try:
        await ctx.receive("go")
    finally:
        await ctx.run(shop.refund, "a", **options)


async def in_saga(ctx, shop, **options):
    with suppress(SoldOut):
        async with ctx.saga() as saga:
            saga.undo(shop.refund, "a", **options)
            await ctx.receive("go")
            await ctx.run(shop.book, "sold out", raises=SoldOut)


async def with_another_undo(ctx, shop, **options):
    with suppress(SoldOut):
        async with ctx.saga() as saga:
            saga.undo(shop.refund, "A", **options)
            await ctx.receive("go")
            await ctx.run(shop.book, "sold out", raises=SoldOut)


def restore_deploy_and_cancel(h, old, new):
    h.start("t", kind=old)
    waiting = h.hw.get("t").version
    h.send("t", None, topic="go")
    h.stop("t")
    h.hw.restore("t", waiting)
    h.deploy(new)
    h.cancel("t")


@pytest.mark.parametrize(
    ("before", "after", "idempotent"),
    [
        (in_finally, renamed, False),
        (in_finally, renamed, True),
        (in_finally, with_another_argument, False),
        (in_finally, with_another_argument, True),
        (in_saga, with_another_undo, False),
    ],
)
def test_a_changed_clean_up_waits_for_a_decision(shop, before, after, idempotent):
    @headwater.function
    async def trip(ctx):
        await before(ctx, shop, idempotent=idempotent)
        await ctx.sleep("1d")

    old = trip

    @headwater.function
    async def trip(ctx):
        await after(ctx, shop, idempotent=idempotent)
        await ctx.sleep("1d")

    with Harness(old, retry=True) as h:
        restore_deploy_and_cancel(h, old, trip)
        decide(h, trip, "confirm", "t")
        assert (h.status("t"), len(shop.log)) == ("cancelled", 1)


@pytest.mark.parametrize("has_ended", [False, True])
def test_an_inserted_finally_block_repeats_no_refund(shop, has_ended):
    @headwater.function
    async def trip(ctx, task):
        try:
            await ctx.receive("go")
        finally:
            await ctx.run(shop.refund, ctx.uuid())
        return headwater.AGAIN if has_ended else await ctx.sleep("1d")

    old = trip

    @headwater.function
    async def trip(ctx, task):
        try:
            try:
                await ctx.receive("go")
            finally:
                ctx.publish(reference=ctx.uuid().hex)
        finally:
            await ctx.run(shop.refund, ctx.uuid())

    with Harness(old, retry=True) as h:
        restore_deploy_and_cancel(h, old, trip)
        assert (type(h.errors[-1]), len(shop.log)) == (headwater.EffectUnknown, 1)


def test_a_clean_up_that_skips_a_later_block_asks_about_its_new_refund(function, shop):
    @function
    async def trip(ctx, task):
        try:
            await in_finally(ctx, shop)
            try:
                await ctx.run(shop.book, "a")
            finally:
                await ctx.run(shop.refund, ctx.uuid())
            await ctx.sleep("1d")
        finally:
            await ctx.run(shop.refund, ctx.uuid())

    with Harness(trip, retry=True) as h:
        restore_deploy_and_cancel(h, trip, trip)
        decide(h, trip, "withdraw", "t")
        assert (h.status("t"), len(shop.log), len(set(shop.log))) == ("cancelled", 4, 4)


@pytest.mark.parametrize("withdraws", [False, True])
def test_a_payment_behind_a_restored_question_is_not_made_again_by_new_code(shop, withdraws):
    @headwater.function
    async def trip(ctx, task):
        await ctx.ask("approval")
        await ctx.run(shop.book, "a")
        await ctx.sleep("1h")

    old = trip

    @headwater.function
    async def trip(ctx, task):
        await ctx.ask("approval")
        await ctx.run(shop.book, "A")
        await ctx.sleep("1h")

    with Harness(old, retry=True) as h:
        h.start("t", kind=old)
        asking = h.hw.get("t").version
        h.send("t", True, topic="approval")
        h.stop("t")
        h.hw.restore("t", asking)
        h.deploy(trip)
        h.start("t", kind=trip)
        h.send("t", True, topic="approval")
        h.advance("1m")
        assert (h.status("t"), shop.log) == ("stopped", ["book a"])
        decide(h, trip, "withdraw" if withdraws else "confirm", "t")
        h.advance("2h")
        assert (h.status("t"), shop.log) == ("done", ["book a", *["book A"] * withdraws])


def test_another_answer_leads_to_another_payment_once_a_person_allows_it(function, shop):
    @function
    async def trip(ctx, task):
        ways = {
            "train": lambda: ctx.run(shop.book, "seat"),
            "ferry": lambda: ctx.run(shop.book, "cabin"),
        }
        await ways[await ctx.ask("way")]()
        await ctx.sleep("1h")

    with Harness(trip, retry=True) as h:
        h.start("t", kind=trip)
        asking = h.hw.get("t").version
        h.send("t", "train", topic="way")
        h.stop("t")
        h.hw.restore("t", asking)
        h.start("t", kind=trip)
        h.send("t", "ferry", topic="way")
        decide(h, trip, "withdraw", "t")
        assert shop.log == ["book seat", "book cabin"]
