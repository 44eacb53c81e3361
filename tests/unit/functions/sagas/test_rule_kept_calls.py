"""A failed turn never keeps a saga's calls in silence."""

import asyncio
from contextlib import suppress

import pytest

import headwater
from headwater import AGAIN, Failed
from headwater.testing import Harness
from tests.support.suppliers import SoldOut
from tests.unit.functions.books import Bank, deploy, directly, in_task, order_of, running

pytestmark = pytest.mark.slow

REJECTED = Failed("not approved")


async def purchase(ctx, bank, make=lambda: Failed("not approved")):
    async with ctx.saga() as saga:
        saga.undo(bank.refund, await ctx.run(bank.charge))
        return make()


async def completed_purchase(ctx, bank):
    async with ctx.saga() as saga:
        saga.undo(bank.refund, await ctx.run(bank.charge))
    return REJECTED


def reason_of(h):
    with pytest.raises(headwater.AgentFailed) as ended:
        h.result("o")
    return str(ended.value)


@pytest.mark.parametrize("place", [directly, in_task])
@pytest.mark.parametrize("way_out", ["return it", "keep", "cancel"])
@pytest.mark.parametrize("mistake", ["reworded", "after a call", "constant", "none"])
def test_an_undecided_saga_pauses_the_agent(place, mistake, way_out):
    def release(buy, *, returns_it=False):
        async def work(ctx):
            outcome = await place(lambda: buy(ctx))
            if mistake == "after a call":
                await ctx.run(bank.mail)
            return outcome if returns_it else Failed("no order")

        return work

    bank = Bank()
    make = {"constant": [lambda: REJECTED], "none": [lambda: None]}.get(mistake, [])
    with running(release(lambda ctx: purchase(ctx, bank, *make))) as h:
        h.advance("1m")
        assert (h.status("o"), "refund" in bank.books) == ("paused", False)
        line = f"test_rule_kept_calls.py:{purchase.__code__.co_firstlineno + 1}"
        assert line in h.hw.locate("o").reason
        if way_out == "cancel":
            h.cancel("o")
            h.advance("1m")
            is_kept = mistake == "after a call"  # else no change has committed the saga
            assert (f"{line} keeps its calls" in reason_of(h)) is is_kept
        elif way_out == "keep":
            assert deploy(h, release(lambda ctx: completed_purchase(ctx, bank)), bank) == "failed"
        else:
            mended = release(lambda ctx: purchase(ctx, bank), returns_it=True)
            assert deploy(h, mended, bank) == "failed"
    assert ("refund" in bank.books) is (
        way_out == "return it" or (way_out == "cancel" and not is_kept)
    )


def test_a_chat_that_only_replies_with_the_failure_of_its_saga_pauses():
    @headwater.function
    async def chat(ctx):
        ctx.reply(await ctx.receive("user"), await purchase(ctx, bank))
        return AGAIN

    bank = Bank()
    with Harness(chat, retry=True) as h:
        h.start("o", kind=chat)
        with pytest.raises(headwater.AgentFailed, match="has not returned that one"):
            h.hw.call("o", "go", topic="user")


def test_a_refusal_beside_a_saga_that_has_returned_does_not_pause():
    async def work(ctx):
        await purchase(ctx, bank, lambda: "receipt")
        await ctx.run(bank.ship, "sold out", raises=SoldOut)

    bank = Bank()
    with running(work) as h:
        assert (h.status("o"), bank.books) == ("failed", ["charge"])


def test_the_error_names_a_saga_without_a_return_whose_failure_ends_the_turn(function):
    async def work(ctx):
        async with ctx.saga() as saga:
            saga.undo(bank.refund, await ctx.run(bank.charge))
            failure = Failed("no address")
        return failure  # noqa: RET504

    bank = Bank()
    with running(work, function) as h:
        assert "no address; despite its Failed, the saga at" in reason_of(h)
    assert bank.books == ["charge"]


async def below_a_gather(ctx, saga, bank):
    sold_out = ctx.run(bank.ship, "sold out", raises=SoldOut)
    receipt, _ = await asyncio.gather(ctx.run(bank.charge), sold_out)
    saga.undo(bank.refund, receipt)


async def below_a_call(ctx, saga, bank):
    receipt = await ctx.run(bank.charge)
    await ctx.run(bank.ship, "sold out", raises=SoldOut)
    saga.undo(bank.refund, receipt)


async def beside_another_undo(ctx, saga, bank):
    async def with_undo():
        await ctx.run(bank.mail)
        saga.undo(str)
        await ctx.run(bank.ship, "sold out", raises=SoldOut)

    receipt, _ = await asyncio.gather(ctx.run(bank.charge), with_undo())
    saga.undo(bank.refund, receipt)


async def in_an_inner_saga(ctx, saga, bank):
    async with ctx.saga():
        await ctx.run(bank.charge)
    await ctx.run(bank.ship, "sold out", raises=SoldOut)


@pytest.mark.parametrize("is_caught", [False, True])
@pytest.mark.parametrize(
    "body", [below_a_gather, below_a_call, beside_another_undo, in_an_inner_saga]
)
def test_effects_without_an_undo_are_named(body, is_caught):
    async def work(ctx):
        with suppress(*[SoldOut] * is_caught):
            async with ctx.saga() as saga:
                await body(ctx, saga, bank)

    bank = Bank()
    with running(work) as h:
        [text] = [each.text for each in h.timeline("o") if each.kind == "kept"]
        assert text.partition(" has no undo for ")[2].partition("#")[0] == "charge"
        assert "mail" not in text
        assert h.status("o") == "done" if is_caught else reason_of(h).endswith(text)


def test_a_saga_with_all_its_undo_lines_adds_nothing_to_the_error():
    async def work(ctx):
        async with ctx.saga() as saga:
            await ctx.run(bank.mail)
            for each in await asyncio.gather(*(in_task(pay(ctx, n)) for n in (1, 2))):
                saga.undo(bank.refund, each)
            await ctx.read(bank.quote)
            return Failed("not approved")

    def pay(ctx, number):
        return lambda: ctx.run(bank.charge, number)

    bank = Bank()
    with running(work) as h:
        assert reason_of(h).endswith("not approved")
        assert all(each.kind != "kept" for each in h.timeline("o"))


@pytest.mark.parametrize("idempotent", [False, True])
@pytest.mark.parametrize("end", ["failed", "cancelled"])
@pytest.mark.parametrize("way_out", ["catch", "resume", "confirm"])
def test_a_refused_undo_pauses_the_agent(function, idempotent, end, way_out):
    def release(catches):
        def refund():
            with suppress(*[SoldOut] * catches):
                bank.refund(cards[-1])

        async def work(ctx):
            async with ctx.saga() as saga:
                await ctx.run(bank.charge)
                saga.undo(bank.mail)
                saga.undo(refund, raises=SoldOut, idempotent=idempotent)
                await ctx.sleep("1m")
                return Failed("not approved")

        return work

    bank, cards = Bank(), ["sold out"]
    with running(release(False), function) as h:
        if end == "cancelled":
            h.cancel("o")
        h.advance("10m")
        reason = h.hw.locate("o").reason
        assert (h.status("o"), bank.books) == ("paused", ["charge"])
        assert "was refused: SoldOut" in reason
        if way_out == "resume":
            cards.append("open")
            h.resume("o")
        elif way_out == "confirm":
            h.stop("o")
            with h.hw.agent("o") as agent:
                agent.effect.confirm(reason.partition("confirm o '")[2].partition("'")[0])
            h.start("o", kind="order")
        else:
            h.deploy(order_of(release(True), function))
        h.advance("10m")
        assert h.status("o") == end
    assert bank.books == ["charge", *["refund"] * (way_out == "resume"), "mail"]


def test_a_bug_in_the_saga_of_a_clean_up_undoes_nothing(function):
    async def work(ctx):
        try:
            await ctx.sleep("1d")
        except headwater.Cancelled:
            async with ctx.saga() as saga:
                saga.undo(bank.refund, await ctx.run(bank.charge))
                if bugs:
                    raise bugs.pop() from None

    bank, bugs = Bank(), [ValueError()]
    with running(work, function) as h:
        h.cancel("o")
        h.advance("1m")
        assert (h.status("o"), bank.books) == ("cancelled", ["charge"])
