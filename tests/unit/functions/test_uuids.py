"""No call is repeated with another ``ctx.uuid()``, whatever changes the order of the values."""

import asyncio
from contextlib import nullcontext

import pytest

import headwater
from headwater import CodeMismatch, Limit
from headwater.testing import Harness, crash_at_every_point


class Bank:
    """It charges once for each key, and loses its replies for the amounts in `silent`."""

    def __init__(self, *silent):
        self.charges, self.silent = set(), set(silent)

    def charge(self, reference, amount):
        self.charges.add((repr(reference), amount))
        if amount in self.silent:
            raise TimeoutError

    @property
    def amounts(self):
        return sorted(amount for _, amount in self.charges)


SPELLINGS = {
    "object": lambda uuid: uuid,
    "text": lambda uuid: f"charge-{uuid}-1",
    "shortened": lambda uuid: f"charge{uuid.hex[:12]}",
    "nested": lambda uuid: {"headers": [uuid.hex.upper()]},
}


@pytest.mark.parametrize("spell", SPELLINGS.values(), ids=SPELLINGS)
@pytest.mark.parametrize("has_key", [False, True])
def test_a_deploy_that_swaps_uuids_pauses_and_a_rollback_continues(function, spell, has_key):
    bank = Bank(2)

    def release(*amounts):
        @function
        async def order(ctx, task):
            references = {each: spell(ctx.uuid()) for each in amounts}
            for each in amounts:
                key = each if has_key else None
                await ctx.run(bank.charge, references[each], each, idempotent=True, key=key)

        return order

    with Harness(old := release(1, 2), retry=True) as h:
        h.start("o", kind=old)
        bank.silent.clear()
        h.deploy(release(2, 1))
        h.advance("1m")
        assert (type(h.errors[-1]), bank.amounts) == (CodeMismatch, [1, 2])
        h.deploy(old)
        h.advance("1m")
        assert (h.status("o"), bank.amounts) == ("done", [1, 2])


@pytest.mark.parametrize("is_restored", [False, True])
def test_tasks_that_begin_in_another_order_repeat_no_call(is_restored):
    bank, amounts = Bank(1, 2), [1, 2]

    @headwater.function
    async def order(ctx):
        async def pay(amount):
            await ctx.run(bank.charge, ctx.uuid(), amount, idempotent=True)

        await asyncio.gather(*map(pay, amounts))

    with Harness(order, retry=True, effects_wait="10ms") as h:
        h.start("o", kind=order)
        amounts.reverse()
        if is_restored:
            h.stop("o")
            h.hw.restore("o", 1)
            h.start("o", kind=order)
        h.advance("1m")
        assert ("Before a restore" if is_restored else "arguments differ") in str(h.errors[-1])
        assert bank.amounts == [1, 2]


@pytest.mark.parametrize(
    ("key", "index", "amount", "status"),
    [("renamed", 0, 1, "done"), ("pay", 0, 2, "paused"), ("pay", 1, 2, "paused")],
)
def test_a_deploy_may_change_the_key_of_a_failing_call_but_no_argument(key, index, amount, status):
    bank = Bank(1)

    def release(key, index, amount):
        @headwater.function
        def order(ctx):
            ctx.run(bank.charge, (ctx.uuid(), ctx.uuid())[index], amount, idempotent=True, key=key)

        return order

    with Harness(old := release("pay", 0, 1), retry=True) as h:
        h.start("o", kind=old)
        bank.silent.clear()
        h.deploy(release(key, index, amount))
        h.advance("1m")
        assert (h.status("o"), len(dict(bank.charges))) == (status, 1)


@pytest.mark.slow
def test_equal_calls_with_their_own_uuids_are_all_made():
    bank = Bank()

    @headwater.function
    async def order(ctx):
        async def pay_twice():
            for _ in range(2):
                await ctx.run(bank.charge, ctx.uuid(), 5, idempotent=True)

        await asyncio.gather(pay_twice(), pay_twice())
        await pay_twice()

    def scenario(h):
        bank.charges.clear()
        h.start("o", kind=order)
        assert (h.status("o"), bank.amounts) == ("done", [5] * 6)

    crash_at_every_point(scenario, order)


def test_a_restored_turn_that_gets_its_messages_in_another_order_asks(function):
    bank = Bank()

    @function
    async def till(ctx, task):
        while True:
            amount = (await ctx.receive()).payload
            await ctx.run(bank.charge, ctx.uuid(), amount, idempotent=True)

    with Harness(till, retry=True) as h:
        h.start("t", kind=till)
        waiting = h.hw.get("t").version
        h.send("t", 1)
        h.send("t", 2)
        h.stop("t")
        h.hw.restore("t", waiting)
        h.start("t", kind=till)
        h.send("t", 2)
        assert (h.status("t"), bank.amounts) == ("stopped", [1, 2])


@pytest.mark.parametrize("had_limit", [False, True])
def test_a_deploy_may_add_or_remove_the_limit_of_a_task(had_limit):
    bank = Bank()

    def release(has_limit):
        @headwater.function
        async def order(ctx):
            async def pay(amount, limit):
                async with limit:
                    await ctx.run(bank.charge, ctx.uuid(), amount, idempotent=True)

            limit = Limit("bank", concurrency=1) if has_limit else nullcontext()
            await asyncio.gather(pay(1, limit), pay(2, nullcontext()))
            await ctx.sleep("1h")

        return order

    with Harness(old := release(had_limit)) as h:
        h.start("o", kind=old)
        h.deploy(release(not had_limit))
        h.advance("1h")
        assert (h.status("o"), bank.amounts) == ("done", [1, 2])


def test_a_finally_block_finds_its_values_after_a_restore_and_a_deploy(function, shop):
    @function
    async def trip(ctx, task):
        try:
            await ctx.receive("go")
            ctx.uuid()
        finally:
            await ctx.run(shop.refund, ctx.uuid())
        await ctx.sleep("1d")

    old = trip

    @function
    async def trip(ctx, task):
        try:
            await ctx.receive("go")
            ctx.uuid()
        finally:
            ctx.publish(stage="refund")
            await ctx.run(shop.refund, ctx.uuid())
        await ctx.sleep("1d")

    with Harness(old) as h:
        h.start("t", kind=old)
        waiting = h.hw.get("t").version
        h.send("t", None, topic="go")
        h.stop("t")
        h.hw.restore("t", waiting)
        h.deploy(trip)
        h.cancel("t")
        assert (h.state("t").data, len(shop.log)) == ({"stage": "refund"}, 1)


def test_a_handler_may_make_the_call_that_a_cancellation_has_prevented(function):
    bank = Bank(1)

    @function
    async def order(ctx, task):
        try:
            await ctx.run(bank.charge, "first", 1, check=lambda *_: "made")
            await ctx.run(bank.charge, ctx.uuid(), 2, idempotent=True)
        finally:
            await ctx.run(bank.charge, ctx.uuid(), 2, idempotent=True)
            await ctx.sleep("1h")

    with Harness(order, retry=True) as h:
        h.start("o", kind=order)
        bank.silent.clear()
        h.cancel("o")
        h.advance("2h")
        assert (h.status("o"), bank.amounts) == ("cancelled", [1, 2])
