"""A chat is restored into a turn that has ended, and that turn is stopped again."""

from contextlib import contextmanager

import pytest

import headwater
from headwater import Cancelled
from headwater.state.runtime.journal import ENDED, journal_of
from headwater.testing import Harness
from tests.unit.functions.chat.test_turn_stop import begin, chat_of, check_stopped
from tests.unit.functions.sagas.test_saga_accounts import decide


@contextmanager
def restored(chat, *, days=1):
    """The turn is stopped after some days, and restored to its first wait."""
    with Harness(chat, retry=True) as h:
        begin(h, chat)
        version = h.hw.get("c").version
        h.advance(f"{24 * days + 1}h")
        h.stop_turn("c")
        h.advance("1h")  # it sleeps
        h.hw.restore("c", version)
        yield h


def two_sagas(shop, items):
    async def work(ctx):
        for item in ("room", "car"):
            async with ctx.saga() as saga:
                await ctx.run(shop.book, item)
                saga.undo(shop.refund, items.get(item, item))
                await ctx.sleep("1d")

    return work


def test_an_earlier_saga_is_undone_by_the_same_function_after_a_decision(function, shop):
    with restored(chat := chat_of(function, two_sagas(shop, {}))) as h:
        h.stop_turn("c")
        decide(h, chat, "withdraw", "c")
        check_stopped(h)
        assert journal_of(h.hw.recover("c").agent.document)[ENDED][0] == 1  # not the restored turn
    assert shop.log == ["book room", "book car", "refund car", "refund room"]


def test_a_handler_that_uses_the_function_of_a_skipped_payment_needs_a_decision(function, shop):
    async def work(ctx):
        try:
            await ctx.sleep("1d")
        except Cancelled:
            await ctx.run(shop.book, "fee")
            raise
        await ctx.run(shop.book, "room")
        await ctx.sleep("1d")

    with restored(chat := chat_of(function, work)) as h:
        h.stop_turn("c")
        decide(h, chat, "withdraw", "c")
        check_stopped(h)
    assert shop.log == ["book room", "book fee"]


def test_a_finally_block_gets_its_own_key_again(function, shop):
    async def work(ctx):
        try:
            await ctx.sleep("1d")
            ctx.uuid()
            await ctx.sleep("1d")
        finally:
            await ctx.run(shop.book, ctx.uuid())

    with restored(chat_of(function, work)) as h:
        h.stop_turn("c")
        check_stopped(h)
    assert len(shop.log) == 1


def test_a_stop_ends_a_turn_that_has_passed_its_undone_saga(function, shop):
    async def work(ctx):
        async with ctx.saga() as saga:
            await shop.reserve(ctx, saga, "room")
            await ctx.sleep("1d")
        await ctx.sleep("1d")

    with restored(chat_of(function, work), days=0) as h:
        h.advance("1d")
        h.stop_turn("c")
        check_stopped(h)
    assert shop.log == ["book room", "refund room"]


def test_a_changed_setting_repeats_no_refund(function, shop):
    with restored(chat_of(function, two_sagas(shop, items := {})), days=0) as h:
        items["room"] = "ROOM"
        h.stop_turn("c")
        assert h.status("c") == "stopped"
    assert shop.log == ["book room", "refund room"]


def test_a_deploy_repeats_no_call_of_a_handler(shop):
    @headwater.function
    async def chat(ctx, _):
        await ctx.receive("user")
        try:
            await ctx.sleep("2d")
        except Cancelled:
            await ctx.run(shop.book, "fee")

    old = chat

    @headwater.function
    async def chat(ctx, _):
        await ctx.receive("user")
        try:
            await ctx.sleep("2d")
        except Cancelled:
            await ctx.run(shop.book, "higher fee")

    with restored(old) as h:
        h.deploy(chat)
        h.stop_turn("c")
        assert h.status("c") == "stopped"
    assert shop.log == ["book fee"]


@pytest.mark.parametrize("idempotent", [False, True])
def test_each_handler_has_its_own_calls_and_keys(function, shop, idempotent):
    async def work(ctx):
        try:
            try:
                await ctx.sleep("1d")
            except Cancelled:
                await ctx.run(shop.book, "early fee")
                raise
            try:
                await ctx.sleep("1d")
            except Cancelled:
                await ctx.run(shop.book, ctx.uuid())
                raise
        except Cancelled:
            await ctx.run(shop.refund, ctx.uuid(), idempotent=idempotent)

    with restored(chat := chat_of(function, work)) as h:
        h.stop_turn("c")
        decide(h, chat, "withdraw", "c")
        check_stopped(h)
    assert shop.log[2:] == ["book early fee"]


def test_a_handler_does_not_pay_again_with_the_key_of_a_skipped_one(function, shop):
    async def work(ctx):
        try:
            await ctx.sleep("1d")
            try:
                await ctx.sleep("1d")
            except Cancelled:
                ctx.uuid()
                raise
        except Cancelled:
            await ctx.run(shop.book, ctx.uuid(), idempotent=True)

    with restored(chat_of(function, work)) as h:
        h.stop_turn("c")
        check_stopped(h)
    assert len(shop.log) == 1


@pytest.mark.parametrize("has_ended", [False, True])
def test_a_moved_handler_does_not_pay_with_another_key(shop, has_ended):
    async def pay_fee(ctx):
        await ctx.run(shop.book, ctx.uuid(), idempotent=True)
        await ctx.sleep("0s" if has_ended else "1d")

    @headwater.function
    async def chat(ctx, _):
        await ctx.receive("user")
        try:
            await ctx.sleep("2d")
        except Cancelled:
            await pay_fee(ctx)

    old = chat

    @headwater.function
    async def chat(ctx, _):
        try:
            await ctx.receive("user")
        except Cancelled:
            return
        try:
            await ctx.sleep("2d")
        except Cancelled:
            await ctx.run(shop.book, ctx.uuid(), idempotent=True)

    with restored(old) as h:
        h.deploy(chat)
        h.stop_turn("c")
        decide(h, chat, "confirm", "c")
        h.advance("2d")
        assert (h.state("c").step, len(shop.log)) == (1, 1)


def test_a_turn_that_runs_past_its_refund_pauses_and_names_the_way_out(function, shop):
    with restored(chat_of(function, two_sagas(shop, {})), days=0) as h:
        h.advance("1d")
        assert h.status("c") == "paused"
        assert "stop its turn and resume it" in str(h.errors[-1])
        h.stop_turn("c")
        h.resume("c")
        check_stopped(h)
    assert shop.log == ["book room", "refund room"]
