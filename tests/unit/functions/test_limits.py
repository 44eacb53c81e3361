import asyncio
from contextlib import ExitStack, suppress

import pytest

import headwater
from headwater import Limit
from headwater.testing import Harness, crash_at_every_point
from tests.support.delays import call_later, held_up
from tests.support.suppliers import SoldOut

LIMIT = Limit("bank", rate="1/min")


def minutes_since(began):
    return round((headwater.current_agent().now() - began).total_seconds() / 60)


def test_a_replay_takes_no_permit_for_its_recorded_calls():
    @headwater.function
    def pay(ctx):
        began, minutes = ctx.now(), []
        for _ in range(4):
            with LIMIT:
                minutes.append(ctx.run(minutes_since, began))
            ctx.sleep("1s")
        return minutes

    with Harness(pay) as h:
        h.start("p", kind=pay)
        assert h.hw.result("p") == [0, 1, 2, 3]


def test_replayed_blocks_still_exclude_each_other():
    lock = Limit("account", concurrency=1, rate="1/min")

    @headwater.function
    async def pay(ctx):
        began, account = ctx.now(), {"balance": 0}

        async def add(amount):
            async with lock:
                account["balance"] = await ctx.run(sum, [account["balance"], amount])

        await asyncio.gather(*map(add, (1, 2, 3)))
        await ctx.sleep("1s")
        return [account["balance"], await ctx.run(minutes_since, began)]

    with Harness(pay) as h:
        h.start("p", kind=pay)
        assert h.hw.result("p") == [6, 2]


def test_a_call_that_a_deploy_adds_to_an_ended_block_waits_for_a_permit():
    def version(is_new):
        @headwater.function
        def pay(ctx):
            began = ctx.now()
            with LIMIT:
                ctx.run(str, 1)
                if is_new:
                    return ctx.run(minutes_since, began)
            ctx.publish(stage="paid")
            return ctx.read(int, "a bug")

        return pay

    with Harness(old := version(is_new=False), retry=True) as h:
        h.start("p", kind=old)
        h.deploy(version(is_new=True))
        assert h.hw.result("p") == 1


@pytest.mark.slow
def test_a_saga_is_undone_if_its_turn_ends_while_its_task_sleeps(shop):
    @headwater.function
    async def trip(ctx):
        async def book_both():
            async with ctx.saga() as saga:
                await shop.reserve(ctx, saga, "a")
                await held_up(60)
                await shop.reserve(ctx, saga, "b")

        refused = ctx.run(shop.book, "sold out", raises=SoldOut, check=shop.find_booking)
        await asyncio.gather(book_both(), refused)

    def scenario(h):
        shop.log.clear()
        h.start("t", kind=trip)
        assert (h.status("t"), shop.log) == ("failed", ["book a", "refund a"])

    crash_at_every_point(scenario, trip, effects_wait="10ms")


def test_a_retry_takes_no_permit_for_its_idempotent_calls():
    errors = [TimeoutError]

    def ask_model(began, number):
        if number == 3 and errors:
            raise errors.pop()
        return minutes_since(began)

    @headwater.function
    def loop(ctx):
        began = ctx.now()
        for number in range(4):
            with LIMIT:
                minutes = ctx.run(ask_model, began, number, idempotent=True)
        return minutes

    with Harness(loop, retry=True) as h:
        h.start("p", kind=loop)
        assert h.hw.result("p") == 4


def test_a_clean_up_takes_permits_only_for_its_calls():
    minutes = []

    @headwater.function
    def pay(ctx):
        began = ctx.now()
        try:
            with LIMIT:
                ctx.sleep("1d")
        except headwater.Cancelled:
            minutes.append(ctx.run(minutes_since, began))
            with LIMIT:
                minutes.append(ctx.run(minutes_since, began))

    with Harness(pay) as h:
        h.start("p", kind=pay)
        h.cancel("p")
    assert minutes == [0, 1]


def test_a_replay_that_waits_long_for_a_permit_has_not_diverged(shop):
    lock, others = Limit("shop", concurrency=1), ExitStack()

    @headwater.function
    async def trip(ctx):
        async def pay():
            async with lock:
                await ctx.run(shop.book, "a", check=shop.find_booking)

        async def search():
            while shop.is_down:
                await ctx.read(asyncio.sleep, 0.001)
            call_later(0.3, others.close)
            await ctx.run(shop.book, "b")

        await asyncio.gather(pay(), search())

    shop.is_down = {"book a"}
    with Harness(trip, retry=True, effects_wait="10ms") as h:
        h.start("t", kind=trip)
        shop.is_down.clear()
        others.enter_context(lock.using(h.hw))
        h.advance("1s")
        assert (h.status("t"), [type(each) for each in h.errors]) == ("done", [ConnectionError])


def test_a_block_that_is_retried_keeps_its_place_before_the_waiting_ones():
    lock, errors = Limit("account", concurrency=1), [TimeoutError]

    async def plus(balance, amount):
        if amount == 2 and errors:
            raise errors.pop()
        return balance + amount

    @headwater.function
    async def pay(ctx):
        account = {"balance": 0}

        async def add(amount):
            async with lock:
                account["balance"] = await ctx.run(
                    plus, account["balance"], amount, idempotent=True
                )

        await asyncio.gather(*map(add, (1, 2, 4)))
        return account["balance"]

    with Harness(pay, retry=True) as h:
        h.start("p", kind=pay)
        assert h.hw.result("p") == 7


def test_a_call_that_asks_to_wait_pauses_the_limit_around_it():
    limit, errors = Limit("model", concurrency=5), [headwater.RetryAfter(120)]

    def ask_model(began):
        if errors:
            raise errors.pop()
        return minutes_since(began)

    @headwater.function
    def chat(ctx):
        began = ctx.now()
        with limit:
            return ctx.run(ask_model, began, idempotent=True)

    with Harness(chat, retry=True) as h:
        h.start("first", kind=chat)
        h.start("second", kind=chat)
        assert h.hw.result("second") == 2


def test_a_task_that_waits_for_a_permit_runs_its_finally_block_before_the_turn_ends(shop):
    lock, others = Limit("shop", concurrency=1), ExitStack()

    @headwater.function
    async def trip(ctx):
        async def hold():
            await ctx.run(shop.book, "seat")
            call_later(0.2, others.close)
            try:
                async with lock:
                    await ctx.run(shop.book, "meal")
            finally:
                await ctx.run(shop.refund, "seat")

        await asyncio.gather(hold(), ctx.run(shop.book, "sold out", raises=SoldOut))

    with Harness(trip) as h:
        others.enter_context(lock.using(h.hw))
        h.start("t", kind=trip)
        assert (h.status("t"), shop.log) == ("failed", ["book seat", "book meal", "refund seat"])


@pytest.mark.slow
@pytest.mark.parametrize("permits", [1, 2])
@pytest.mark.parametrize("refused_at", range(3))
def test_a_cancellation_passes_a_group_whose_saga_failed_beside_queued_tasks(
    shop, permits, refused_at
):
    @headwater.function
    async def trip(ctx):
        async def book(*items):
            async with ctx.saga() as saga:
                for each in items:
                    async with Limit("shop", concurrency=permits):
                        await shop.reserve(ctx, saga, each)

        orders = [("a", "b"), ("c",)]
        orders.insert(refused_at, ("sold out",))
        try:
            async with asyncio.TaskGroup() as group:
                for each in orders:
                    group.create_task(book(*each))
        except* SoldOut:
            pass
        await ctx.receive("never")

    def scenario(h):
        shop.log.clear()
        h.start("t", kind=trip)
        before = list(shop.log)
        h.cancel("t")
        assert (h.status("t"), shop.log) == ("cancelled", before)

    crash_at_every_point(scenario, trip)


def test_a_task_group_does_not_cancel_a_finally_block_that_waits_for_its_permit(shop):
    @headwater.function
    async def trip(ctx):
        async def limited(call, item, check):
            async with Limit("shop", concurrency=1):
                await ctx.run(call, item, raises=SoldOut, check=check)

        async def hold():
            try:
                await limited(shop.book, "a", shop.find_booking)
            finally:
                await limited(shop.refund, "a", shop.find_refund)

        async with asyncio.TaskGroup() as group:
            group.create_task(hold())
            group.create_task(limited(shop.book, "sold out", shop.find_booking))

    def scenario(h):
        shop.log.clear()
        h.start("t", kind=trip)
        assert (h.status("t"), shop.log) == ("failed", ["book a", "refund a"])

    crash_at_every_point(scenario, trip)


def test_a_failed_saga_with_the_permit_does_not_wait_for_a_call_that_needs_it(shop):
    @headwater.function(deadline="20s")
    async def trip(ctx):
        async def book():
            async with Limit("shop", concurrency=1), ctx.saga() as saga:
                await ctx.run(asyncio.sleep, 0.1, idempotent=True)
                await shop.reserve(ctx, saga, "sold out")

        async def release():
            try:
                await ctx.run(shop.book, "a")
            finally:
                async with Limit("shop", concurrency=1):
                    await ctx.run(shop.refund, "a")

        holder = asyncio.create_task(book())
        with suppress(ExceptionGroup):
            async with asyncio.TaskGroup() as group:
                group.create_task(release())
                group.create_task(ctx.run(shop.book, "sold out", raises=SoldOut, key="early"))
        await holder

    with Harness(trip) as h:
        h.start("t", kind=trip)
        assert (h.status("t"), shop.log) == ("failed", ["book a", "refund a"])


@pytest.mark.parametrize("newcomers", [1, 20])
def test_a_restored_task_comes_to_its_records_while_a_new_call_has_the_permit(shop, newcomers):
    lock, is_restored = Limit("account", concurrency=1), False

    @headwater.function
    async def trip(ctx):
        async def book(items, *, is_slow):
            await held_up(0.01 * is_slow)
            for item in items:
                async with lock:
                    await ctx.run(shop.book, item)

        async def later(item):
            if not is_restored:
                await held_up(600)
            await book([item], is_slow=False)

        tasks = [asyncio.create_task(later(str(each))) for each in range(newcomers)]
        await asyncio.gather(book("abcde", is_slow=True))
        if not is_restored:
            await ctx.sleep("1h")
        await asyncio.gather(*tasks)

    with Harness(trip, effects_wait="100ms") as h:
        h.start("t", kind=trip)
        h.stop("t")
        h.hw.restore("t", 1)
        is_restored = True
        h.start("t", kind=trip)
        assert h.status("t") == "done"
        assert len(shop.log) == len(set(shop.log)) == 5 + newcomers
