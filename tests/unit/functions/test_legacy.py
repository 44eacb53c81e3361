"""Programs of 0.11.0, which call models through `ctx.run` and return other failures."""

import asyncio
import json
from contextlib import nullcontext

import pytest

from headwater import Failed
from headwater.testing import Harness
from tests.unit.functions.books import Bank, deploy, interrupt, running
from tests.unit.functions.test_rule_doubts import answer_twice, choosing

CONVERSATION = [{"role": "user", "content": "go"}]


@pytest.mark.parametrize(
    ("given", "options", "is_model"),
    [
        (CONVERSATION, {}, True),
        (["an entry of ctx.messages"], {}, True),
        ([{"content": "tea"}], {}, False),
        (CONVERSATION, {"check": lambda _: None}, False),
    ],
)
def test_a_deploy_may_change_the_conversation_of_a_model(given, options, is_model):
    def release(*added):
        async def work(ctx):
            ctx.messages.append("an entry of ctx.messages")
            prompt = [ctx.messages[0] if each in ctx.messages else each for each in given]
            await ctx.run(bank.quote, [*added, *prompt], idempotent=True, **options)
            await ctx.run(bank.ship, idempotent=True)

        return work

    bank = Bank(down=["ship"])
    with running(release()) as h:
        assert deploy(h, release("be brief"), bank) == ("done" if is_model else "paused")


def test_a_deploy_cannot_change_the_conversation_of_a_model_in_a_saga():
    def release(*added):
        async def work(ctx):
            async with ctx.saga():
                await ctx.run(bank.quote, [*added, *CONVERSATION], idempotent=True)
                await ctx.run(bank.ship, idempotent=True)

        return work

    bank = Bank(down=["ship"])
    with running(release()) as h:
        assert deploy(h, release("be brief"), bank) == "paused"


def test_a_restored_turn_with_a_uuid_does_not_doubt_a_model():
    def act(ctx, text):
        message = {"role": "user", "content": text, "id": str(ctx.uuid())}
        return ctx.run(bank.quote, [message], idempotent=True)

    bank = Bank()
    with running(choosing(act)) as h:
        answer_twice(h, "tea", "rice")
        assert (h.status("o"), len(bank.requests)) == ("waiting", 2)


@pytest.mark.parametrize(("given", "requests"), [(CONVERSATION, 1), ([{"content": "tea"}], 2)])
def test_no_clean_up_repeats_a_model(given, requests):
    bank = Bank(down=["quote"])
    with running(lambda ctx: ctx.run(bank.quote, given, idempotent=True)) as h:
        assert (interrupt(h, "cancel", bank), len(bank.requests)) == ("cancelled", requests)


@pytest.mark.parametrize("in_saga", [False, True])
@pytest.mark.parametrize(
    ("given", "streams", "is_cut"),
    [
        ([CONVERSATION], True, True),
        ([CONVERSATION], False, False),
        ([], True, True),
        (["go"], True, True),
        (["go"], False, False),
        (["invoice-7", [{"text": "tea"}]], True, False),
        (["invoice-7", [{"content": "tea"}]], True, False),
        (["invoice-7", "go"], True, False),
    ],
)
def test_a_stop_interrupts_only_a_model_that_has_streamed(given, streams, is_cut, in_saga):
    async def call(ctx, *_):
        if streams:
            await ctx.stream("One moment. ")
        h.stop_turn("o", run=False)
        await asyncio.sleep(3 if is_cut else 0.1)
        ended.append(True)

    async def work(ctx):
        await ctx.sleep("1s")
        async with ctx.saga() if in_saga else nullcontext():
            await ctx.run(call, ctx, *given, idempotent=True)
        await ctx.sleep("1d")

    ended = []
    with running(work) as h:
        h.advance("1m")
        assert ended == ([] if is_cut else [True])


REJECTED = Failed("not approved")


async def with_a_constant(ctx, bank):
    async with ctx.saga() as saga:
        saga.undo(bank.refund, await ctx.run(bank.charge))
        return REJECTED


async def reworded(ctx, bank):
    async def purchase():
        async with ctx.saga() as saga:
            saga.undo(bank.refund, await ctx.run(bank.charge))
            return Failed("not approved")

    return Failed(f"order 7: {(await purchase()).reason}")


async def after_a_helpers_none(ctx, bank):
    async def purchase():
        async with ctx.saga() as saga:
            saga.undo(bank.refund, await ctx.run(bank.charge))
            if not await ctx.run(bool, 0, idempotent=True):
                return None
        return "receipt"

    return await purchase() or Failed("not approved")


@pytest.mark.parametrize("body", [with_a_constant, reworded, after_a_helpers_none])
def test_a_return_directly_before_the_turns_failure_undoes_its_saga(function, body):
    @function
    async def order(ctx, task):
        return await body(ctx, bank)

    bank = Bank()
    with Harness(order) as h:
        h.start("o", kind=order)
        assert (h.status("o"), bank.requests) == ("failed", ["charge", "refund"])


@pytest.mark.parametrize(("key", "has_result"), [("call-1", True), ("other", False), (None, False)])
def test_a_stop_gives_a_tool_call_the_result_of_the_call_with_its_id(key, has_result):
    def pay(item):
        return "receipt-9"

    async def work(ctx):
        request = {"name": "pay", "arguments": json.dumps({"item": "room"})}
        calls = [{"id": each, "function": request} for each in ("call-0", "call-1")]
        ctx.messages.append({"role": "assistant", "tool_calls": calls})
        await ctx.run(pay, item="room", key=key)
        await ctx.ask("approval")

    with running(work) as h:
        h.stop_turn("o")
        messages = h.state("o").messages
    first, second = (each["content"] for each in messages if each["role"] == "tool")
    assert "may have taken effect" in first
    assert ("receipt-9" if has_result else "may have taken effect") in second
    assert has_result or "pay" in messages[-1]["content"]
