"""A restore and a deploy together repeat no call."""

import re
from contextlib import suppress

import pytest

import headwater
from headwater.testing import Harness
from tests.support.suppliers import SoldOut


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


@pytest.mark.parametrize("idempotent", [False, True])
@pytest.mark.parametrize(
    ("before", "after"),
    [(in_finally, renamed), (in_finally, with_another_argument), (in_saga, with_another_undo)],
)
def test_a_changed_clean_up_pauses_until_the_rollback(shop, before, after, idempotent):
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
        assert len(shop.log) == 1
        assert "diverged" in str(h.errors[-1])
        h.deploy(old)
        h.advance("1m")
        assert (h.status("t"), len(shop.log)) == ("cancelled", 1)


@pytest.mark.parametrize("has_ended", [False, True])
def test_an_inserted_finally_block_takes_no_value_of_another(shop, has_ended):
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
        assert (type(h.errors[-1]), len(shop.log)) == (headwater.CodeMismatch, 1)


def test_without_a_deploy_a_clean_up_may_skip_a_later_block(function, shop):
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

    with Harness(trip) as h:
        restore_deploy_and_cancel(h, trip, trip)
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
        assert (h.status("t"), shop.log) == ("paused", ["book a"])
        if withdraws:
            h.stop("t")
            with h.hw.agent("t") as agent:
                agent.effect.withdraw(re.search(r"may repeat (\S+),", str(h.errors[-1]))[1])
            h.start("t", kind=trip)
        else:
            h.deploy(old)
        h.advance("2h")
        assert (h.status("t"), shop.log) == ("done", ["book a", *["book A"] * withdraws])


def test_without_a_deploy_another_answer_leads_to_another_payment(function, shop):
    @function
    async def trip(ctx, task):
        ways = {
            "train": lambda: ctx.run(shop.book, "seat"),
            "ferry": lambda: ctx.run(shop.book, "cabin"),
        }
        await ways[await ctx.ask("way")]()
        await ctx.sleep("1h")

    with Harness(trip) as h:
        h.start("t", kind=trip)
        asking = h.hw.get("t").version
        h.send("t", "train", topic="way")
        h.stop("t")
        h.hw.restore("t", asking)
        h.start("t", kind=trip)
        h.send("t", "ferry", topic="way")
        assert shop.log == ["book seat", "book cabin"]
