"""Cancellations and failures that meet each other, or meet parallel tasks."""

import asyncio
from contextlib import closing, nullcontext, suppress

import pytest

import headwater
from headwater import AgentNotFound, Cancelled, RetryAfter
from headwater.functions.tasks.branches import Branches
from headwater.testing import Harness, crash_at_every_point
from tests.support.delays import held_up
from tests.support.suppliers import SoldOut
from tests.unit.functions.sagas.test_saga_accounts import decide
from tests.unit.functions.sagas.test_sagas import UNDONE, in_group, parent_of, trip_of
from tests.unit.node.test_on_failure import booker, raises


async def take(ticks):
    for _ in range(ticks):
        await asyncio.sleep(0)


def impatient_parent_of(kind):
    @headwater.function
    def parent(ctx, task):
        ctx.gather([ctx.spawn(kind, task)], timeout="500ms", cancel_rest=True)

    return parent


@pytest.mark.parametrize("max_attempts", [1, 2])
def test_a_class_that_is_cancelled_during_its_back_off_has_all_attempts_to_clean_up(max_attempts):
    def on_cancel(self, agent):
        calls.append(agent.agent_id)
        raise KeyError("refunds")

    calls, kind = [], booker([], raises, on_cancel=on_cancel, max_attempts=max_attempts)
    with Harness(parent := impatient_parent_of(kind), kind, retry=True) as h:
        h.start("p", kind=parent)
        h.advance("1m")
    assert len(calls) == max_attempts


def test_a_child_that_is_cancelled_after_its_last_attempt_is_undone(function, shop):
    trip = trip_of(function, shop, max_attempts=1)
    with Harness(parent := impatient_parent_of(trip), trip, retry=True) as h:
        h.start("p", kind=parent, task=["a", "b", "bug"])
        assert shop.log == UNDONE[:2]
        h.advance("1m")
    assert shop.log == UNDONE


@pytest.mark.parametrize("by", ["a cancellation", "a refusal"])
def test_a_replay_interrupts_a_task_between_the_same_results(shop, by):
    orders = []

    async def gate():
        await take(100)
        if by == "a cancellation":
            raise RetryAfter(60)

    async def refused():
        shop.book("sold out")

    @headwater.function
    async def trip(ctx):
        ended = []

        async def interrupted():
            try:
                await ctx.read(gate)
                await ctx.run(shop.book, "never")
            finally:
                ended.append("interrupted")

        async def slow():
            try:
                await ctx.run(take, 300, idempotent=True)
            finally:
                await ctx.run(take, 900, idempotent=True)
                ended.append("slow")

        try:
            others = [ctx.run(refused, raises=SoldOut)] if by == "a refusal" else []
            await in_group([interrupted(), slow(), *others])
        except* Cancelled, SoldOut:
            orders.append(ended)
            await ctx.sleep("1h")

    with Harness(trip, retry=True) as h:
        h.start("t", kind=trip)
        if by == "a cancellation":
            h.cancel("t")
        h.advance("2h")
    assert orders == [["interrupted", "slow"]] * 2


def test_an_event_loop_can_end_while_a_task_waits_for_its_result():
    async def main():
        branches = Branches(1.0, is_async=True)
        branches.is_parallel = True
        waiting = asyncio.create_task(branches.in_order((1, 0), int))
        await take(2)
        for each in asyncio.all_tasks() - {asyncio.current_task()}:
            each.cancel()
        await take(10)
        return waiting.cancelled()

    with closing(asyncio.new_event_loop()) as loop:
        assert loop.run_until_complete(main())


def test_a_saga_waits_for_a_task_that_has_not_begun(shop):
    @headwater.function
    async def trip(ctx):
        with suppress(SoldOut):
            async with ctx.saga() as outer:
                async with ctx.saga() as inner:
                    booking = asyncio.create_task(shop.reserve(ctx, inner, "a"))
                await booking
                await shop.reserve(ctx, outer, "sold out")

    with Harness(trip) as h:
        h.start("t", kind=trip)
        assert (h.status("t"), shop.log) == ("done", ["book a", "refund a"])


def test_an_undo_that_uses_headwater_is_named_and_retried_like_any_other(function, shop):
    def refund():
        if shop.is_down:
            raise AgentNotFound("bank")
        shop.refund("a")

    @function
    async def trip(ctx, task):
        async with ctx.saga() as saga:
            saga.undo(refund, idempotent=True)
            await ctx.sleep("1d")

    shop.is_down = {"bank"}
    with Harness(trip, retry=True) as h:
        h.start("t", kind=trip)
        h.cancel("t")
        h.advance("1m")
        assert "undo:refund" in str(h.errors[-1])
        shop.is_down.clear()
        h.advance("2m")
        assert (h.status("t"), shop.log) == ("cancelled", ["refund a"])


def test_a_failing_call_of_another_agent_does_not_hold_up_a_refund(function, shop):
    @function
    async def trip(ctx, task):
        async with ctx.saga() as saga:
            await shop.reserve(ctx, saga, "a")
            await ctx.read(ctx.hw.get, "missing")

    with Harness(trip, retry=True) as h:
        h.start("t", kind=trip)
        h.cancel("t")
        h.advance("2m")
        assert (h.status("t"), shop.log) == ("cancelled", ["book a", "refund a"])


def test_a_fork_polls_the_originals_children_less_and_less(function, shop):
    trip = trip_of(function, shop)
    with Harness(parent := parent_of(trip), trip) as h:
        h.start("p", kind=parent, task=["wait"])
        h.hw.fork("p", h.hw.get("p").version, "copy")
        h.start("copy", kind=parent)
        h.advance("25h")
        assert h.result("copy") == "booked"
        assert h.hw.get("copy").version < 200


async def on_the_next_line(ctx, saga, book, refund):
    receipt = await ctx.run(book, idempotent=True)
    saga.undo(refund, receipt, idempotent=True)


async def after_branches(ctx, saga, book, refund):
    if book:
        with suppress(SoldOut):
            receipt = await ctx.run(
                book,
                idempotent=True,
            )
    else:
        receipt = await ctx.run(print)
    if receipt:
        saga.undo(refund, receipt, idempotent=True)


async def around_a_helper(ctx, saga, book, refund):
    async def helper():
        return await ctx.run(book, idempotent=True)

    saga.undo(refund, await helper(), idempotent=True)


async def after_parallel_calls(ctx, saga, book, refund):
    for receipt in await asyncio.gather(*(ctx.run(book, idempotent=True) for _ in range(1))):
        saga.undo(refund, receipt, idempotent=True)


async def in_a_task(*given):
    await in_group([on_the_next_line(*given)])


async def in_a_handler(ctx, _, book, refund):
    receipt = await ctx.run(book, idempotent=True)
    try:
        await ctx.sleep("1d")
    except Cancelled:
        await ctx.run(refund, receipt, idempotent=True)


def without_replies(shop):
    """An idempotent booking and its refund. The booking's reply is lost while the shop is down."""

    def book():
        _ = shop.find_booking("b") or shop.book("b")
        if shop.is_down:
            raise TimeoutError
        return "b"

    return book, lambda item: shop.find_refund(item) or shop.refund(item)


@pytest.mark.parametrize(
    "undone",
    [
        on_the_next_line,
        after_branches,
        around_a_helper,
        after_parallel_calls,
        in_a_task,
        in_a_handler,
    ],
)
@pytest.mark.parametrize("crashes", [False, pytest.param(True, marks=pytest.mark.long)])
def test_a_booking_without_a_reply_is_undone_after_a_long_outage(shop, undone, crashes):
    @headwater.function
    async def trip(ctx):
        async with ctx.saga() as saga:
            await shop.reserve(ctx, saga, "a")
            await undone(ctx, saga, *without_replies(shop))

    def scenario(h):
        shop.log, shop.is_down = [], {"replies"}
        h.start("t", kind=trip)
        h.cancel("t")
        h.advance("1m")
        assert (h.status("t"), shop.log) == ("failing", ["book a", "book b", "refund a"])
        assert "book~" in str(h.errors[-1])
        shop.is_down.clear()
        h.advance("2m")
        assert (h.status("t"), shop.log[3:]) == ("cancelled", ["refund b"])

    if crashes:
        crash_at_every_point(scenario, trip, retry=True)
    with Harness(trip, retry=True) as h:
        scenario(h)


def test_a_handler_refunds_a_booking_without_a_reply(function, shop):
    @function
    async def trip(ctx, task):
        await in_a_handler(ctx, None, *without_replies(shop))

    shop.is_down = {"replies"}
    with Harness(trip, retry=True) as h:
        h.start("t", kind=trip)
        shop.is_down.clear()
        h.cancel("t")
        assert (h.status("t"), shop.log) == ("cancelled", ["book b", "refund b"])


@pytest.mark.parametrize("name", ["t", "copy"])
def test_a_restore_and_a_fork_remember_a_booking_without_a_reply(function, shop, name):
    @function
    async def trip(ctx, task):
        async with ctx.saga() as saga:
            await shop.reserve(ctx, saga, "a")
            if name == "copy" and shop.is_down == {"bug"}:
                raise KeyError
            await on_the_next_line(ctx, saga, *without_replies(shop))

    shop.is_down = {"replies"}
    with Harness(trip, retry=True) as h:
        h.start("t", kind=trip)
        h.stop("t")
        shop.is_down = {"bug"}
        if name == "t":
            h.hw.restore("t", 2)
        else:
            h.hw.fork("t", 2, name, later_effects=True)
            h.start(name, kind=trip)
        shop.is_down.clear()
        h.cancel(name)
        for _ in "ab" if name == "copy" else ():
            decide(h, trip, "withdraw")
        assert (h.status(name), shop.log) == ("cancelled", UNDONE)


@pytest.mark.parametrize("has_run", [False, True])
def test_a_finally_block_keeps_its_own_values_after_a_restore(function, shop, has_run):
    @function
    async def trip(ctx, task):
        try:
            await ctx.receive("go")
            await ctx.run(shop.book, ctx.uuid())
            await ctx.sleep("1h")
        finally:
            await ctx.run(shop.refund, ctx.uuid())
        await ctx.sleep("1d")

    with Harness(trip) as h:
        h.start("t", kind=trip)
        waiting = h.hw.get("t").version
        h.send("t", None, topic="go")
        h.advance("1h" if has_run else "1s")
        h.stop("t")
        h.hw.restore("t", waiting)
        h.cancel("t")
    (_, booking), (_, refund) = map(str.split, shop.log)
    assert booking != refund


def test_a_replayed_refusal_waits_for_a_slow_task_to_come_to_its_booking(shop):
    delays_s = [0.03, 0]

    @headwater.function
    async def trip(ctx):
        async def book():
            await held_up(delays_s.pop())
            await on_the_next_line(ctx, saga, *without_replies(shop))

        async def refused():
            await ctx.run(take, 200)
            await shop.reserve(ctx, saga, "sold out")

        with suppress(ExceptionGroup):
            async with ctx.saga() as saga:
                await in_group([book(), refused()])
        await ctx.sleep("1h")

    with Harness(trip) as h:
        h.start("t", kind=trip)
        h.advance("1h")
        assert (h.status("t"), shop.log) == ("done", ["book b", "refund b"])


def before_a_clean_up(ctx, shop):
    plan = ctx.run(raises, "a prompt", idempotent=True)
    try:
        ctx.ask("approval", plan)
    finally:
        ctx.run(shop.refund, "lock")


def before_its_undo(ctx, shop):
    with ctx.saga() as saga:
        saga.undo(shop.refund, ctx.run(raises, "a booking", idempotent=True))


@pytest.mark.parametrize(
    ("body", "within"),
    [
        (before_a_clean_up, "1m"),
        pytest.param(before_its_undo, "25h", marks=pytest.mark.long),
    ],
)
def test_a_call_that_never_returns_does_not_keep_its_agent_from_ending(shop, body, within):
    @headwater.function
    def trip(ctx):
        body(ctx, shop)

    with Harness(trip, retry=True) as h:
        h.start("t", kind=trip)
        h.cancel("t")
        h.advance(within)
        assert h.status("t") == "cancelled"
        with pytest.raises(headwater.AgentCancelled, match="not known whether raises~"):
            h.result("t")


def test_an_undo_that_depends_on_an_unanswered_call_does_not_block_it(function, shop):
    def refund_last():
        assert "refund b" in shop.log
        shop.refund("a")

    @function
    async def trip(ctx, task):
        async with ctx.saga() as saga:
            await ctx.run(shop.book, "a")
            saga.undo(refund_last, idempotent=True)
            await on_the_next_line(ctx, saga, *without_replies(shop))

    shop.is_down = {"replies"}
    with Harness(trip, retry=True) as h:
        h.start("t", kind=trip)
        h.cancel("t")
        h.advance("5m")
        shop.is_down.clear()
        h.advance("5m")
        assert (h.status("t"), shop.log) == ("cancelled", UNDONE)


def test_a_deploy_cannot_replace_a_booking_whose_reply_was_lost(shop):
    def book(item):
        shop.book(item)
        raise TimeoutError

    def version(item):
        @headwater.function
        def trip(ctx):
            with ctx.saga() as saga:
                ctx.run(book, item, idempotent=True)
                saga.undo(shop.refund, item)

        return trip

    with Harness(old := version("a"), retry=True) as h:
        h.start("t", kind=old)
        h.deploy(version("b"))
        h.advance("1m")
        assert (h.status("t"), shop.log) == ("paused", ["book a"])
        assert "the arguments differ" in str(h.errors[-1])


def test_a_replay_that_ends_before_a_task_does_not_undo_its_completed_saga(shop):
    @headwater.function
    async def trip(ctx):
        async def book(delay_s):
            async with ctx.saga() as saga:
                await shop.reserve(ctx, saga, "a")
                await held_up(delay_s)

        tasks.append(asyncio.create_task(book(60 if tasks else 0)))
        await ctx.sleep("1h")

    tasks = []
    with Harness(trip) as h:
        h.start("t", kind=trip)
        h.advance("1h")
        assert (h.status("t"), shop.log) == ("done", ["book a"])


@pytest.mark.parametrize("fails_inside", [False, True])
def test_only_a_return_that_has_run_undoes_its_saga(shop, fails_inside):
    @headwater.function
    def plain(ctx):
        with suppress(KeyError):
            with ctx.saga() as saga:
                ctx.run(shop.book, "a")
                saga.undo(shop.refund, "a")
                if fails_inside:
                    return headwater.Failed("inside")
            return headwater.Failed("after")

    @headwater.function
    async def trip(ctx):
        try:
            async with ctx.saga() as saga, nullcontext():
                await shop.reserve(ctx, saga, "a")
                if not shop.log:
                    return "nothing to do"
                for _ in range(fails_inside):
                    return headwater.Failed("inside")
            return headwater.Failed("after")
        finally:
            ctx.publish(stage="over")

    with Harness(plain, trip) as h:
        h.start("p", kind=plain)
        h.start("t", kind=trip)
    assert shop.log == ["book a", *["refund a"] * fails_inside] * 2


@pytest.mark.slow
@pytest.mark.parametrize(("pause_s", "wait", "more"), [(0.1, "30s", ["book b"]), (600, "10ms", [])])
def test_a_sleeping_task_runs_its_finally_block_before_the_turn_ends(shop, pause_s, wait, more):
    @headwater.function
    async def trip(ctx):
        async def hold():
            await ctx.run(shop.book, "a", check=shop.find_booking)
            try:
                await held_up(pause_s)
                await ctx.run(shop.book, "b", check=shop.find_booking)
            finally:
                await ctx.run(shop.refund, "a", check=shop.find_refund)

        refused = ctx.run(shop.book, "sold out", raises=SoldOut, check=shop.find_booking)
        await asyncio.gather(hold(), refused)

    def scenario(h):
        shop.log.clear()
        h.start("t", kind=trip)
        assert (h.status("t"), shop.log) == ("failed", ["book a", *more, "refund a"])

    crash_at_every_point(scenario, trip, effects_wait=wait)


async def returns_false(ctx, shop, fails):  # noqa: RET503 - it ends with its block
    async with ctx.saga() as saga:
        await shop.reserve(ctx, saga, "a")
        if fails:
            return False


async def returns_none_or_a_receipt(ctx, shop, fails):
    async with ctx.saga() as saga:
        await shop.reserve(ctx, saga, "a")
        if fails:
            return None
    return "receipt"


async def returns_early(ctx, shop, is_done):
    async with ctx.saga() as saga:
        await shop.reserve(ctx, saga, "a")
        if is_done:
            return


@pytest.mark.parametrize(
    ("helper", "returns"),
    [
        (returns_false, False),
        (returns_false, True),
        (returns_none_or_a_receipt, False),
        (returns_none_or_a_receipt, True),
        (returns_early, False),
        (returns_early, True),
    ],
)
def test_a_failure_pauses_if_a_helper_may_have_returned_from_its_saga(
    function, shop, helper, returns
):
    @function
    async def trip(ctx, task):
        await helper(ctx, shop, returns)
        return headwater.Failed("no trip")

    with Harness(trip, retry=True) as h:
        h.start("t", kind=trip)
        h.advance("1m")
        has_returned_below = helper is returns_none_or_a_receipt and not returns
        assert h.status("t") == ("failed" if has_returned_below else "paused")
    assert shop.log == ["book a"]


def test_a_cancellation_does_not_interrupt_a_handler_that_also_catches_it(function, shop):
    @function
    async def trip(ctx, task):
        await ctx.run(shop.book, "a")
        try:
            await ctx.run(shop.book, "sold out", raises=SoldOut)
        except SoldOut, headwater.Cancelled:
            await ctx.sleep("1m")
            await ctx.run(shop.refund, "a")
            raise

    with Harness(trip) as h:
        h.start("t", kind=trip)
        h.cancel("t")
        h.advance("2m")
        assert (h.status("t"), shop.log) == ("cancelled", ["book a", "refund a"])
