import asyncio
import contextlib

import pytest

import headwater
from headwater import AgentCancelled, AgentFailed, Cancelled, Failed, RetryAfter
from headwater.state.runtime.lifecycle import outcome_of
from headwater.testing import Harness, crash_at_every_point
from tests.support.delays import held_up
from tests.support.suppliers import SoldOut
from tests.unit.functions.sagas.test_saga_accounts import decide

pytestmark = pytest.mark.slow

UNDONE = ["book a", "book b", "refund b", "refund a"]


def trip_of(function, shop, **options):
    @function(**options)
    async def trip(ctx, items):
        async with ctx.saga() as saga:
            for item in items:
                if item == "wait":
                    await ctx.sleep("1d")
                elif item == "bug":
                    raise KeyError(item)
                elif item == "fail" or (item == "ask" and not await ctx.ask("approval")):
                    return Failed("no")
                elif item != "ask":
                    await shop.reserve(ctx, saga, item)
        return "booked"

    return trip


def parent_of(kind):
    @headwater.function
    def parent(ctx, task):
        [outcome] = ctx.gather([ctx.spawn(kind, task)])
        return getattr(outcome, "reason", outcome)

    return parent


@pytest.mark.parametrize(
    ("last", "status"), [("sold out", "failed"), ("fail", "failed"), ("wait", "cancelled")]
)
def test_undo_calls_run_in_reverse_and_once_under_faults(function, shop, last, status):
    trip = trip_of(function, shop)

    def scenario(h):
        shop.log.clear()
        h.start("t", kind=trip, task=["a", "b", last])
        h.cancel("t")
        assert (h.status("t"), shop.log) == (status, UNDONE)

    assert crash_at_every_point(scenario, trip, max_faults=3, samples=15) > 15


def test_a_wait_a_crash_and_a_pause_undo_nothing(function, shop):
    with Harness(trip := trip_of(function, shop, max_attempts=2), retry=True) as h:
        h.start("t", kind=trip, task=["a", "wait", "b", "bug"])
        h.crash()
        h.advance("2d")
        assert (h.status("t"), shop.log) == ("paused", UNDONE[:2])
        h.cancel("t")
        assert (h.status("t"), shop.log) == ("cancelled", UNDONE)


@pytest.mark.parametrize("idempotent", [False, True])
def test_a_cancellation_between_the_last_call_and_its_undo_line_undoes_it(
    function, shop, idempotent
):
    def book(item):
        if not shop.find_booking(item):
            shop.book(item)
            if item == "b":
                h.cancel("t", run=False)

    @function
    async def trip(ctx, task):
        async with ctx.saga() as saga:
            for item in "ab":
                await ctx.run(book, item, idempotent=idempotent)
                saga.undo(shop.refund, item)

    with Harness(trip) as h:
        h.start("t", kind=trip)
        assert (h.status("t"), shop.log) == ("cancelled", UNDONE)


def test_a_completed_saga_stays_but_an_inner_one_belongs_to_the_outer(function, shop):
    @function
    async def trip(ctx, task):
        async with ctx.saga() as saga:
            await shop.reserve(ctx, saga, "kept")
        async with ctx.saga() as outer:
            async with ctx.saga() as inner:
                await shop.reserve(ctx, inner, "a")
            await shop.reserve(ctx, outer, "b")
            await ctx.sleep("1d")

    with Harness(trip) as h:
        h.start("t", kind=trip)
        h.cancel("t")
    assert shop.log == ["book kept", *UNDONE]


def test_any_exception_that_the_function_catches_undoes_its_saga_first(function, shop):
    @function
    async def trip(ctx, task):
        with contextlib.suppress(ValueError):
            async with ctx.saga() as saga:
                await shop.reserve(ctx, saga, "a")
                raise ValueError("too dear")
        await ctx.run(shop.book, "b")
        await ctx.sleep("1h")

    with Harness(trip) as h:
        h.start("t", kind=trip)
        h.advance("1h")
        assert (h.status("t"), shop.log) == ("done", ["book a", "refund a", "book b"])


def test_a_finally_block_does_not_commit_a_failed_saga(function, shop):
    @function
    async def trip(ctx, task):
        try:
            async with ctx.saga() as saga:
                await shop.reserve(ctx, saga, "a")
                return Failed("no")
        finally:
            await ctx.run(shop.refund, "lock")

    with Harness(trip) as h:
        h.start("t", kind=trip)
    assert shop.log == ["book a", "refund lock", "refund a"]


def test_a_child_without_attempts_left_retries_its_undo_until_that_succeeds(function, shop):
    trip = trip_of(function, shop, max_attempts=2)
    shop.is_down = {"book c", "refund b"}
    with Harness(parent := parent_of(trip), trip, retry=True) as h:
        h.start("p", kind=parent, task=["a", "b", "c"])
        h.advance("10m")
        assert (h.status("p"), shop.log) == ("waiting", UNDONE[:2])
        assert str(h.errors[-1]).startswith("undo:refund#")
        shop.is_down.clear()
        h.advance("2m")
        assert "the supplier is down" in h.result("p")
    assert shop.log == UNDONE


def test_an_undo_that_asks_to_wait_still_counts_as_failing(function, shop):
    def refund():
        raise RetryAfter(1)

    @function
    async def trip(ctx, task):
        async with ctx.saga() as saga:
            saga.undo(refund, idempotent=True)
            return Failed("no")

    with Harness(trip, retry=True) as h:
        h.start("t", kind=trip)
        h.advance("1m")
        assert h.status("t") == "failing"


def test_an_idempotent_call_that_stays_down_does_not_block_the_undo(function, shop):
    @function(max_attempts=2)
    async def trip(ctx, task):
        async with ctx.saga() as saga:
            await shop.reserve(ctx, saga, "a")
            await ctx.run(shop.book, "b", idempotent=True)

    shop.is_down = {"book b"}
    with Harness(parent := parent_of(trip), trip, retry=True) as h:
        h.start("p", kind=parent)
        h.advance("1m")
        assert "book~" in str(h.errors[-1])
    assert shop.log == ["book a", "refund a"]


def test_an_unknown_call_stops_a_clean_up_until_a_person_decides(function, shop):
    def book(item):
        shop.book(item)
        raise TimeoutError

    @function
    async def trip(ctx, task):
        async with ctx.saga() as saga:
            await ctx.run(book, "a")
            saga.undo(shop.refund, "a")

    with Harness(trip, retry=True) as h:
        h.start("t", kind=trip)
        h.cancel("t")
        h.advance("1m")
        assert shop.log == ["book a"]
        h.call("t", lambda agent: agent.effect.confirm(agent.effect.pending()[0].key))
        h.start("t", kind=trip)
        assert (h.status("t"), shop.log) == ("cancelled", ["book a", "refund a"])


def test_a_reopened_function_books_anew(function, shop):
    with Harness(trip := trip_of(function, shop)) as h:
        h.start("t", kind=trip, task=["a", "b", "sold out"])
        with pytest.raises(AgentFailed, match="SoldOut: sold out"):
            h.result("t")
        h.send("t", None, start=trip)
    assert shop.log == UNDONE * 2


def test_a_restore_to_before_the_undo_cannot_succeed(function, shop):
    with Harness(trip := trip_of(function, shop), retry=True) as h:
        h.start("t", kind=trip, task=["a", "b", "ask"])
        asking = h.hw.get("t").version
        h.send("t", False, topic="approval")
        h.hw.restore("t", asking)
        h.start("t", kind=trip)
        h.send("t", True, topic="approval")
        h.advance("1m")
        assert (h.status("t"), shop.log) == ("paused", UNDONE)


def test_a_clean_up_in_a_restored_turn_does_not_repeat_an_expired_undo(function, shop):
    @function
    async def chat(ctx, task):
        item = (await ctx.receive("user")).payload
        with contextlib.suppress(ValueError):
            async with ctx.saga() as saga:
                saga.undo(shop.refund, item, check=shop.find_refund)
                await ctx.sleep("1h")
                raise ValueError
        return headwater.AGAIN

    with Harness(chat) as h:
        h.send("c", "a", topic="user", start=chat)
        sleeping = h.hw.get("c").version
        for item in "bc":
            h.send("c", item, topic="user")
        h.advance("1d")
        h.stop("c")
        h.hw.restore("c", sleeping)
        h.cancel("c")
        assert (h.status("c"), shop.log) == ("cancelled", [f"refund {each}" for each in "abc"])


def test_a_fork_of_a_cancelled_saga_stops_and_can_book_anew(function, shop):
    with Harness(trip := trip_of(function, shop), retry=True) as h:
        h.start("t", kind=trip, task=["a", "b", "wait"])
        h.cancel("t")
        h.hw.fork("t", h.hw.get("t").version, "copy")
        h.start("copy", kind=trip)
        assert h.status("copy") == "stopped"
        h.call("copy", lambda agent: agent.effect.withdraw("headwater.clean-up"))
        h.start("copy", kind=trip)
        h.advance("1d")
        assert (h.result("copy"), shop.log) == ("booked", UNDONE + UNDONE[:2])


async def in_group(works):
    async with asyncio.TaskGroup() as group:
        for each in works:
            group.create_task(each)


@pytest.mark.parametrize("together", [in_group, lambda works: asyncio.gather(*works)])
def test_a_refusal_undoes_the_siblings_that_were_still_running(shop, together):
    async def book(item):
        await held_up(0 if item == "sold out" else 0.002)
        return shop.book(item)

    @headwater.function
    async def trip(ctx, items):
        async def reserve(item):
            await ctx.run(book, item, raises=SoldOut, check=shop.find_booking)
            saga.undo(shop.refund, item, check=shop.find_refund)

        async with ctx.saga() as saga:
            await together(map(reserve, items))

    def scenario(h):
        shop.log.clear()
        h.start("t", kind=trip, task=["a", "sold out", "b"])
        assert h.status("t") == "failed"
        for item in "ab":
            assert shop.log.count(f"book {item}") == shop.log.count(f"refund {item}") <= 1
        sizes.add(len(shop.log))

    sizes = set()
    crash_at_every_point(scenario, trip)
    assert 4 in sizes


async def book_in_task(ctx, shop, item):
    await ctx.run(shop.book, item, raises=SoldOut)


def test_a_function_continues_after_its_task_group_has_failed(shop):
    @headwater.function
    async def trip(ctx):
        with contextlib.suppress(ExceptionGroup):
            await in_group([book_in_task(ctx, shop, "sold out")])
        return await ctx.run(shop.book, "a")

    with Harness(trip) as h:
        h.start("t", kind=trip)
        assert h.result("t") == "book a"


@pytest.mark.parametrize(("leaves", "undone"), [(False, []), (True, ["refund a"])])
def test_a_function_continues_after_a_saga_also_in_tasks(shop, leaves, undone):
    @headwater.function
    async def trip(ctx):
        with contextlib.suppress(ValueError):
            async with ctx.saga() as saga:
                await shop.reserve(ctx, saga, "a")
                if leaves:
                    raise ValueError
        await asyncio.gather(*(book_in_task(ctx, shop, item) for item in ("sold out", "b")))

    with Harness(trip) as h:
        h.start("t", kind=trip)
        assert (h.status("t"), shop.log) == ("failed", ["book a", *undone, "book b"])


def test_a_saga_waits_for_the_tasks_that_a_caught_refusal_has_left(shop):
    @headwater.function
    async def trip(ctx):
        async def reserve():
            for item in "ab":
                await shop.reserve(ctx, saga, item)

        async with ctx.saga() as saga:
            try:
                await asyncio.gather(book_in_task(ctx, shop, "sold out"), reserve())
            except SoldOut:
                return Failed("no")

    with Harness(trip) as h:
        h.start("t", kind=trip)
        assert (h.status("t"), shop.log) == ("failed", UNDONE)


def test_a_turn_waits_for_the_undo_calls_of_a_task_that_gather_has_left(shop):
    items = "abcdefgh"

    @headwater.function
    async def trip(ctx):
        async def reserve():
            async with ctx.saga() as saga:
                for item in [*items, "last"]:
                    await shop.reserve(ctx, saga, item)

        await asyncio.gather(book_in_task(ctx, shop, "sold out"), reserve())

    shop.is_down = {"book last", "refund d"}
    with Harness(trip, retry=True) as h:
        h.start("t", kind=trip)
        h.cancel("t")
        shop.is_down.clear()
        h.advance("1m")
        assert h.status("t") == "cancelled"
    assert shop.log[len(items) :] == [f"refund {each}" for each in reversed(items)]


def test_parallel_calls_that_end_during_a_cancellation_are_not_unknown():
    async def book(item):
        await asyncio.sleep(0)
        if item == "a":
            h.cancel("t", run=False)

    @headwater.function
    async def trip(ctx):
        await asyncio.gather(*(ctx.run(book, item) for item in "abc"))

    with Harness(trip) as h:
        h.start("t", kind=trip)
        assert h.status("t") == "cancelled"


def test_a_fork_cleans_up_before_its_first_call(function, shop):
    with Harness(trip := trip_of(function, shop), retry=True) as h:
        h.start("t", kind=trip, task=["a", "b", "bug"])
        h.hw.fork("t", h.hw.get("t").version, "copy")
        h.start("copy", kind=trip)
        h.cancel("copy")
        for _ in "ab":
            decide(h, trip, "withdraw")
    assert shop.log == UNDONE


@pytest.mark.parametrize("restores", [True, False])
def test_a_clean_up_names_a_call_that_a_restore_hides_and_pauses_for_a_deploy(
    function, shop, restores
):
    item = "a"

    @function
    async def trip(ctx, task):
        async with ctx.saga() as saga:
            await ctx.receive("go")
            await ctx.run(shop.book, item, idempotent=True)
            saga.undo(shop.refund, item)
            raise KeyError

    with Harness(trip, retry=True) as h:
        h.start("t", kind=trip)
        waiting = h.hw.get("t").version
        h.send("t", None, topic="go")
        h.stop("t")
        if restores:
            h.hw.restore("t", waiting)
        else:
            item = "b"
        h.cancel("t")
        if restores:
            assert "it cannot undo book~" in outcome_of(h.hw.recover("t").agent.document)[1]
        else:
            assert "skipped the recorded book~" in str(h.errors[-1])


def test_a_handler_of_the_cancellation_can_make_calls_in_tasks(shop):
    @headwater.function
    async def trip(ctx, task):
        async def refund(item):
            await ctx.run(shop.refund, item)

        try:
            await ctx.sleep("1d")
        except Cancelled as reason:
            await asyncio.gather(refund("a"), refund(str(reason)))
        await asyncio.gather(ctx.run(shop.book, "too late"), refund("too late"))

    with Harness(trip) as h:
        h.start("t", kind=trip)
        h.cancel("t", reason="b")
        with pytest.raises(AgentCancelled):
            h.result("t")
    assert sorted(shop.log) == ["refund a", "refund b"]


def test_a_finally_block_keeps_its_call_through_waits_and_a_late_cancellation(function, shop):
    @function
    async def tidy(ctx, task):
        try:
            with contextlib.suppress(BaseException):
                await ctx.sleep("1h")
            await ctx.run(shop.book, "a")
        finally:
            await ctx.run(shop.refund, "a", idempotent=True)

    with Harness(tidy, retry=True) as h:
        h.start("t", kind=tidy)
        assert shop.log == []
        shop.is_down = {"refund a"}
        h.advance("1h")
        shop.is_down.clear()
        h.cancel("t")
    assert shop.log == ["book a", "refund a"]


def test_a_full_turn_names_again_and_never_refuses_an_undo(function, shop, monkeypatch):
    monkeypatch.setattr("headwater.functions.replay.MOST_RECORDS", 2)
    with Harness(trip := trip_of(function, shop), retry=True) as h:
        h.start("t", kind=trip, task=["a", "b", "fail"])
        assert (shop.log, h.errors) == (UNDONE, [])
        h.start("u", kind=trip, task=["c", "d", "e"])
        assert "headwater.AGAIN" in str(h.errors[0])
        assert shop.log[4:] == ["book c", "book d"]


def test_a_full_state_keeps_room_for_the_undo_calls(shop):
    trip = trip_of(headwater.function, shop)
    with Harness(trip, retry=True, max_state_bytes=64 << 10) as h:
        h.start("t", kind=trip, task=list(range(400)))
        booked = len(shop.log)
        h.cancel("t")
        assert 10 < booked < 400
        assert (h.status("t"), len(shop.log)) == ("cancelled", 2 * booked)


def test_a_failure_directly_after_a_completed_saga_leaves_its_calls(function, shop):
    @function
    async def trip(ctx, items):
        for item in items:
            async with ctx.saga() as saga:
                await shop.reserve(ctx, saga, item)
                if item == "c":
                    return Failed("inside")
        return Failed("after")

    with Harness(trip) as h:
        h.start("t", kind=trip, task="a")
        h.start("u", kind=trip, task="bc")
    assert shop.log == ["book a", "book b", "book c", "refund c"]


def test_a_failure_after_a_helpers_completed_saga_leaves_its_calls(function, shop):
    async def fulfil(ctx):
        async with ctx.saga() as saga:
            await shop.reserve(ctx, saga, "a")

    @function
    async def order(ctx, task):
        await fulfil(ctx)
        return Failed("no address for the invoice")

    with Harness(order) as h:
        h.start("o", kind=order)
        assert (h.status("o"), shop.log) == ("failed", ["book a"])


def test_a_failure_after_a_question_with_a_literal_text_is_undone(function, shop):
    @function
    async def order(ctx, task):
        async with ctx.saga() as saga:
            await shop.reserve(ctx, saga, "a")
            if not await ctx.ask("approval", "Ship it?", timeout="3d", default=False):
                return Failed("not approved")
        return "ordered"

    with Harness(order) as h:
        h.start("o", kind=order)
        h.send("o", False, topic="approval")
        assert (h.status("o"), shop.log) == ("failed", ["book a", "refund a"])


def test_a_handler_of_the_cancellation_can_wait(function, shop):
    trip = trip_of(function, shop)

    @function
    async def agency(ctx, task):
        children = [await ctx.spawn(trip, each) for each in (["a"], ["wait"])]
        try:
            await ctx.gather(children)
        except Cancelled:
            await ctx.sleep("1m")
            booked = [bool(each) for each in await ctx.gather(children)]
            await ctx.run(shop.refund, booked, check=shop.find_refund)

    def scenario(h):
        shop.log.clear()
        h.start("p", kind=agency)
        h.cancel("p")
        assert h.status("p") == "cancelling"
        h.advance("1m")
        assert (h.status("p"), shop.log) == ("cancelled", ["book a", "refund [True, False]"])

    crash_at_every_point(scenario, agency, trip)


def test_a_spawn_in_a_clean_up_is_an_error_and_not_skipped(function):
    @function
    async def trip(ctx, task):
        try:
            await ctx.sleep("1d")
        finally:
            await ctx.spawn(trip)

    with Harness(trip) as h:
        h.start("t", kind=trip)
        with pytest.raises(headwater.ConfigError, match="spawns no children"):
            h.cancel("t")


@pytest.mark.parametrize("pays", [True, False])
def test_a_childs_last_attempt_is_checked_before_it_fails(function, shop, pays):
    tries = []

    def book(item):
        tries.append(item)
        if pays and len(tries) == 2:
            shop.book(item)
        raise TimeoutError("no answer")

    @function(max_attempts=2)
    async def pay(ctx, task):
        return await ctx.run(book, "a", check=shop.find_booking)

    with Harness(parent := parent_of(pay), pay, retry=True) as h:
        h.start("p", kind=parent)
        h.advance("1m")
        assert h.result("p").endswith("book a" if pays else "TimeoutError: no answer")
    assert len(tries) == 2


def test_a_deploy_cannot_hide_an_idempotent_booking_from_its_undo(function, shop):
    def version(items):
        @function
        async def trip(ctx, task):
            async with ctx.saga() as saga:
                for item in items:
                    await ctx.run(shop.book, item, idempotent=True)
                    saga.undo(shop.refund, item)
                await ctx.sleep("1d")

        return trip

    with Harness(old := version("ab"), retry=True) as h:
        h.start("t", kind=old)
        h.deploy(version("b"))
        h.cancel("t")
        h.advance("1m")
        h.deploy(old)
        h.advance("1m")
        assert (h.status("t"), shop.log) == ("cancelled", UNDONE)


def test_a_bug_makes_neither_undo_nor_finally_calls_until_a_cancellation(function, shop):
    @function
    async def trip(ctx, task):
        try:
            async with ctx.saga() as saga:
                await shop.reserve(ctx, saga, "a")
                raise KeyError
        finally:
            await ctx.run(shop.refund, "lock")

    with Harness(trip, retry=True) as h:
        h.start("t", kind=trip)
        assert (shop.log, type(h.errors[0])) == (["book a"], KeyError)
        h.cancel("t")
        assert (h.status("t"), shop.log) == ("cancelled", ["book a", "refund lock", "refund a"])


def test_a_caught_exception_makes_the_calls_of_its_finally_blocks(function, shop):
    @contextlib.asynccontextmanager
    async def locked(ctx, item):
        await ctx.run(shop.book, item, check=shop.find_booking)
        try:
            yield
        finally:
            await ctx.run(shop.refund, item, check=shop.find_refund)

    @function
    async def trip(ctx, task):
        with contextlib.suppress(ValueError):
            async with locked(ctx, "a"), locked(ctx, "b"):
                raise ValueError

    def scenario(h):
        shop.log.clear()
        h.start("t", kind=trip)
        assert (h.status("t"), shop.log) == ("done", UNDONE)

    crash_at_every_point(scenario, trip)


def test_a_clean_up_replays_a_task_group_that_a_refusal_had_ended(shop):
    async def book(item):
        for _ in range(0 if item == "sold out" else 100):
            await asyncio.sleep(0)
        return shop.book(item)

    @headwater.function
    async def trip(ctx):
        async def book_all(items):
            for item in items:
                await ctx.run(book, item, raises=SoldOut)

        with contextlib.suppress(ExceptionGroup):
            await in_group(map(book_all, (["sold out"], "ab")))
        await ctx.sleep("1d")

    with Harness(trip) as h:
        h.start("t", kind=trip)
        h.cancel("t")
        assert (h.status("t"), shop.log) == ("cancelled", ["book a"])


@pytest.mark.long
def test_a_turn_of_ten_thousand_bookings_is_undone(shop):
    with Harness(trip := trip_of(headwater.function, shop), retry=True) as h:
        h.start("t", kind=trip, task=list(range(10_001)))
        assert (len(shop.log), "headwater.AGAIN" in str(h.errors[0])) == (10_000, True)
        h.cancel("t")
    assert shop.log[10_000:] == [f"refund {each}" for each in reversed(range(10_000))]


def test_a_new_call_and_a_siblings_recorded_undo_do_not_wait_for_each_other(shop):
    @headwater.function
    async def trip(ctx):
        async def failing():
            with contextlib.suppress(SoldOut):
                async with ctx.saga() as saga:
                    for item in ("a", "sold out"):
                        await shop.reserve(ctx, saga, item)

        async def queued():
            while "refund a" not in shop.log:
                await held_up(0.001)
            await ctx.run(shop.book, "b", idempotent=True)

        await asyncio.gather(failing(), queued())

    shop.is_down = {"book b"}
    with Harness(trip, retry=True, effects_wait=1) as h:
        h.start("t", kind=trip)
        shop.is_down.clear()
        h.advance("1m")
        assert (h.status("t"), shop.log) == ("done", ["book a", "refund a", "book b"])
