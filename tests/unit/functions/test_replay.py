import asyncio
import time
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial

import pydantic
import pytest

import headwater
from headwater import AGAIN, ChangeRejected, CodeMismatch, ConfigError, HostedAgent, Wait
from headwater.testing import Harness, crash_at_every_point
from tests.support.delays import held_up
from tests.support.suppliers import SoldOut, as_plain


def version(function, shop, item="a", prompt="p", key=None, added=None, pay="book"):
    @function
    async def order(ctx, task):
        if prompt:
            await ctx.read(str.upper, prompt)
        if added == "bare" or (added and ctx.since("audit")):
            await ctx.run(shop.book, "audit")
        if pay:
            await ctx.run(getattr(shop, pay), item, key=key)
        await ctx.receive("go")
        return await ctx.run(shop.book, "b")

    return order


@pytest.mark.parametrize(
    ("change", "status"),
    [
        ({"prompt": None}, "done"),
        ({"added": "since"}, "done"),
        ({"item": "other", "key": "k/1"}, "done"),
        ({"item": "other"}, "paused"),
        ({"prompt": "other"}, "paused"),
        ({"added": "bare"}, "paused"),
        ({"pay": "refund"}, "paused"),
        ({"pay": None}, "paused"),
    ],
)
def test_a_deploy_continues_or_pauses_until_its_rollback(function, shop, change, status):
    with Harness(old := version(function, shop, key=change.get("key")), retry=True) as h:
        h.start("o", kind=old)
        h.deploy(version(function, shop, **change))
        h.send("o", None, topic="go")
        h.advance("1m")
        assert h.status("o") == status
        h.deploy(old)
        h.advance("1m")
        assert (h.result("o"), shop.log) == ("book b", ["book a", "book b"])


def test_a_divergence_names_file_line_and_the_skipped_call(shop):
    @headwater.function
    def order(ctx):
        ctx.run(shop.book, len(shop.log))
        ctx.sleep("1h")

    with Harness(order) as h:
        h.start("o", kind=order)
        line = order.body.__code__.co_firstlineno + 2
        with pytest.raises(CodeMismatch, match=rf"test_replay.py:{line}: .* recorded book#"):
            h.advance("1h")
    assert len(shop.log) == 1


def test_a_function_does_not_take_over_an_agent_for_which_a_class_has_paid(shop):
    class Order(HostedAgent):
        kind = "order"

        def step(self, agent):
            with agent.effect("book", key="a") as effect:
                effect.run(shop.book, "a")
            return Wait("go")

    with Harness(Order) as h:
        h.start("o", kind=Order)
        h.deploy(version(headwater.function, shop))
        with pytest.raises(CodeMismatch, match="a class has made"):
            h.send("o", None, topic="go")


def test_an_idempotent_call_gets_the_same_values_after_any_crash(function):
    seen = set()

    @function
    async def order(ctx, task):
        plan = await ctx.run(time.time_ns, idempotent=True)
        await ctx.run(seen.add, (plan, ctx.now(), ctx.uuid(), ctx.random()), idempotent=True)
        began = ctx.now()
        await ctx.sleep("1h")
        return (ctx.now() - began).total_seconds()

    def scenario(h):
        seen.clear()
        h.start("o", kind=order)
        h.advance("1h")
        assert (h.result("o"), len(seen)) == (3600, 1)

    crash_at_every_point(scenario, order)


def test_no_handler_sees_an_outage_and_an_unknown_call_stops_the_agent(function, shop):
    @function
    async def order(ctx, task):
        try:
            return await ctx.run(shop.book, "a")
        except Exception:  # noqa: BLE001
            await ctx.run(shop.refund, "a")

    with Harness(order, retry=True, faults=["error after call 0"]) as h:
        h.start("o", kind=order)
        assert (h.status("o"), shop.log) == ("stopped", ["book a"])
        h.call("o", lambda agent: agent.effect.confirm(agent.effect.pending()[0].key, "found"))
        h.start("o", kind=order)
        assert h.result("o") == "found"


def test_each_recorded_call_restarts_the_attempts(function):
    tried = set()

    def flaky(number):
        if number not in tried:
            tried.add(number)
            raise ConnectionError

    @function(max_attempts=2)
    async def steady(ctx, task):
        return [await ctx.run(flaky, number, idempotent=True) for number in range(5)]

    with Harness(steady, retry=True) as h:
        h.start("s", kind=steady)
        h.advance("1m")
        assert (h.status("s"), len(h.errors)) == ("done", 5)


def test_a_call_that_differs_in_each_attempt_is_no_progress(function):
    @function(max_attempts=3)
    async def restless(ctx, task):
        await ctx.run(str, time.time_ns(), idempotent=True)
        raise KeyError

    with Harness(restless, retry=True) as h:
        h.start("r", kind=restless)
        h.advance("1m")
        assert h.status("r") == "paused"


def test_a_deadline_makes_no_call_in_finally(shop):
    @headwater.function(deadline=0.02, max_attempts=1)
    async def slow(ctx):
        try:
            await ctx.run(asyncio.sleep, 60, idempotent=True)
        finally:
            await ctx.run(shop.refund, "a")

    with Harness(slow, retry=True) as h:
        h.start("s", kind=slow)
        assert (h.status("s"), shop.log) == ("paused", [])


@pytest.mark.slow
def test_parallel_tasks_are_replayed_in_the_order_in_which_their_calls_ended(shop):
    async def quote(number):
        await held_up(0.002 * (3 - number))

    @headwater.function
    async def fan(ctx):
        order = []

        async def one(number):
            await ctx.run(quote, number, idempotent=True)
            order.append(number)
            await ctx.run(shop.book, f"{number} {ctx.uuid()}", check=shop.find_booking)

        await asyncio.gather(*map(one, range(3)))
        await ctx.run(shop.book, order, check=shop.find_booking)
        await ctx.sleep("1h")

    def scenario(h):
        shop.log.clear()
        h.start("f", kind=fan)
        h.advance("1h")
        assert (h.status("f"), len(shop.log)) == ("done", 4)

    crash_at_every_point(scenario, fan)


def test_a_new_call_waits_for_a_slow_sibling_to_come_to_its_record(shop):
    @headwater.function
    async def fan(ctx):
        async def slow():
            await held_up(0.15 if shop.log else 0)
            await ctx.run(shop.book, "a")

        await asyncio.gather(slow(), ctx.run(shop.book, "b", idempotent=True))

    shop.is_down = {"book b"}
    with Harness(fan, retry=True) as h:
        h.start("f", kind=fan)
        shop.is_down.clear()
        h.advance("1m")
        assert (h.status("f"), shop.log, len(h.errors)) == ("done", ["book a", "book b"], 1)


def test_a_restore_and_a_fork_repeat_no_call(function, shop):
    with Harness(order := version(function, shop)) as h:
        h.start("o", kind=order)
        waiting = h.hw.get("o").version
        h.send("o", None, topic="go")
        h.hw.fork("o", h.hw.get("o").version, "finished")
        h.hw.fork("o", waiting, "informed", later_effects=True)
        for name, restored in (("finished", 0), ("informed", 0), ("o", waiting), ("o", 1)):
            if restored:
                h.hw.restore(name, restored)
            h.start(name, kind=order)
            h.send(name, None, topic="go")
            assert (h.result(name), shop.log) == ("book b", ["book a", "book b"])


def test_a_chat_that_is_restored_to_an_earlier_turn_takes_another_course(function, shop):
    @function
    async def chat(ctx, task):
        for _ in range(2):
            item = (await ctx.receive("user")).payload
            ctx.messages.append(await ctx.run(shop.book, item, check=shop.find_booking))
        return AGAIN

    with Harness(chat) as h:
        h.send("c", "a", topic="user", start=chat)
        early = h.hw.get("c").version
        for item in "bcd":
            h.send("c", item, topic="user")
        h.stop("c")
        h.hw.restore("c", early)
        h.start("c", kind=chat)
        for item in "bxy":
            h.send("c", item, topic="user")
        assert h.state("c").messages == [f"book {each}" for each in "abxy"]
    assert shop.log == [f"book {each}" for each in "abcdxy"]


def test_effects_inside_equal_calls_are_kept_apart(function, shop):
    def tool():
        with headwater.current_agent().effect("book") as effect:
            effect.run(shop.book, "a")

    @function
    async def desk(ctx, task):
        for _ in range(2):
            await ctx.run(tool, idempotent=True)
            await ctx.sleep("1d")

    with Harness(desk, faults=["error after call 1"]) as h:
        h.start("d", kind=desk)
        h.advance("2d")
        assert (h.status("d"), shop.log) == ("done", ["book a"] * 2)


@dataclass
class Seat:
    row: int


class Ticket(pydantic.BaseModel):
    seats: list[Seat]


def issue(row) -> Ticket | None:
    return Ticket(seats=[Seat(row)])


def test_results_and_refusals_come_back_as_what_they_were(function):
    def refuse():
        error = SoldOut("tea")
        error.left = 0
        raise error

    @function
    async def desk(ctx, task):
        ticket = await ctx.run(issue, row=7)
        seat = await ctx.run(lambda: Seat(1), result_type=Seat)
        with pytest.raises(SoldOut, match="tea") as refusal:
            await ctx.run(refuse, raises=SoldOut)
        await ctx.sleep("1h")
        return [ticket == issue(7), seat == Seat(1), refusal.value.left]

    with Harness(desk) as h:
        h.start("d", kind=desk)
        h.advance("1h")
        assert h.result("d") == [True, True, 0]


def test_task_and_result_have_their_annotated_classes():
    @headwater.function
    def desk(ctx, seat: Seat) -> Ticket:
        return ctx.run(issue, seat.row)

    with Harness(desk) as h:
        h.start("d", kind=desk, task=Seat(3))
        assert h.result("d") == issue(3)


def lookup(key=None):
    return key


@pytest.mark.parametrize(
    ("body", "error", "text"),
    [
        (lambda ctx: ctx.run(lambda: [Seat(1)]), CodeMismatch, "result_type="),
        (lambda ctx: ctx.run(object), ChangeRejected, "was made, but"),
        (lambda ctx: ctx.run(issue), TypeError, r"issue\(\).*row"),
        (lambda ctx: ctx.run(HostedAgent), ConfigError, "ctx.spawn"),
        (lambda ctx: ctx.run(7), ConfigError, "expected a function"),
        (lambda ctx: ctx.run(asyncio.sleep, 1), ConfigError, "is async"),
        (lambda ctx: ctx.run(lookup, key="k"), ConfigError, "functools.partial"),
        (lambda ctx: [ctx.run(str, n, key="k") for n in (1, 2)], ConfigError, "its key"),
        (lambda ctx: ctx.run(partial(ctx.sleep, 1)), ConfigError, "uses ctx"),
        (lambda ctx: headwater.current_agent().effect("x"), ChangeRejected, "ctx.run"),
        (lambda ctx: ctx.receive("children"), ConfigError, "ctx.gather"),
        (lambda ctx: ctx.saga().undo(print), ConfigError, "inside the block"),
        (lambda ctx: ctx.data.update(stream=1), ConfigError, "reserved"),
        (lambda ctx: Wait(), ConfigError, "cannot return a Wait"),
    ],
)
def test_a_mistake_gets_a_clear_error(body, error, text):
    with Harness(kind := headwater.function(body)) as h, pytest.raises(error, match=text):
        h.start("m", kind=kind)


@pytest.mark.parametrize("asks", [True, False])
def test_a_missing_await_is_neither_an_approval_nor_a_lost_call(shop, asks):
    @headwater.function
    async def careless(ctx):
        if asks and ctx.ask("approval"):
            await ctx.run(shop.book, "a")
        ctx.run(shop.book, "b")

    with Harness(careless) as h, pytest.raises(ConfigError, match="`await` is missing"):
        h.start("c", kind=careless)
    assert shop.log == []


def test_a_deploy_does_not_hand_a_used_uuid_to_another_payment(function, shop):
    def release(has_deposit):
        @function
        async def order(ctx, task):
            if has_deposit:
                await ctx.run(shop.book, ctx.uuid(), idempotent=True)
            await ctx.sleep("1h")
            await ctx.run(shop.refund, ctx.uuid(), idempotent=True)

        return order

    with Harness(old := release(True)) as h:
        h.start("o", kind=old)
        h.deploy(release(False))
        with pytest.raises(CodeMismatch, match=r"ctx\.uuid"):
            h.advance("1h")


def test_a_second_restore_forward_into_an_ended_turn_finds_its_calls(function, shop):
    @function
    async def loop(ctx, task):
        ctx.messages.append(await ctx.run(shop.book, len(ctx.messages), check=shop.find_booking))
        await ctx.receive()
        return AGAIN

    with Harness(loop) as h:
        h.start("l", kind=loop)
        versions = []
        for _ in range(3):
            versions.append(h.hw.get("l").version)
            h.send("l", None)
        h.stop("l")
        for each in versions[:2]:
            h.hw.restore("l", each)
        h.start("l", kind=loop)
        h.send("l", None)
        assert (h.state("l").messages, len(shop.log)) == (["book 0", "book 1"], 4)


def test_a_saga_whose_undo_has_begun_skips_a_call_that_a_deploy_adds(function, shop):
    is_deployed = False

    @function
    async def trip(ctx, task):
        async with ctx.saga() as saga:
            await ctx.run(shop.book, "a")
            saga.undo(shop.refund, "a", idempotent=True)
            if is_deployed and ctx.since("b"):
                await ctx.run(shop.book, "b")
            return headwater.Failed("no")

    shop.is_down.add("refund a")
    with Harness(trip, retry=True) as h:
        h.start("t", kind=trip)
        is_deployed = True
        shop.is_down.clear()
        h.advance("1m")
        assert (h.status("t"), shop.log) == ("failed", ["book a", "refund a"])


@pytest.mark.parametrize(
    ("function", "is_in_task"),
    [(as_plain, False), (headwater.function, False), (headwater.function, True)],
)
def test_a_deploy_may_remove_a_read_in_a_saga(function, shop, is_in_task):
    is_deployed = False

    @function
    async def trip(ctx, task):
        async def offer():
            if not is_deployed and await ctx.read(str, ""):
                saga.undo(shop.refund, "a")

        async with ctx.saga() as saga:
            await (asyncio.gather(offer()) if is_in_task else offer())
            await ctx.sleep("1h")

    with Harness(trip) as h:
        h.start("t", kind=trip)
        is_deployed = True
        h.advance("1h")
        assert h.status("t") == "done"


def test_a_deploy_cannot_change_a_booking_whose_undo_line_waits_for_a_sibling(shop):
    flight = "early"

    async def book_slowly(item):
        await held_up(0.05)
        return shop.book(item)

    @headwater.function
    async def trip(ctx):
        async def stay():
            await ctx.run(book_slowly, "room")
            await ctx.run(shop.book, "meal", check=shop.find_booking)

        async with ctx.saga() as saga:
            await asyncio.gather(ctx.run(shop.book, flight, idempotent=True), stay())
            saga.undo(shop.refund, flight)

    shop.is_down.add("book meal")
    with Harness(trip, retry=True, effects_wait="10ms") as h:
        h.start("t", kind=trip)
        flight = "late"
        shop.is_down.clear()
        h.advance("1m")
        assert (h.status("t"), sorted(shop.log)) == ("paused", ["book early", "book room"])


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("is_slow", [False, True])
def test_a_completed_saga_stays_if_a_deploy_lets_another_begin_first(shop, is_slow, is_nested):
    is_deployed = False

    @headwater.function
    async def trip(ctx):
        async def fly():
            if not is_deployed:
                await ctx.read(asyncio.sleep, 0.01)
            async with ctx.saga() as saga:
                await shop.reserve(ctx, saga, "flight")
                await has_room.wait()
                await shop.reserve(ctx, saga, "meal")

        async def stay():
            if is_deployed and is_slow:
                await held_up(0.05)
            async with ctx.saga() as outer, ctx.saga() if is_nested else nullcontext(outer) as saga:
                await shop.reserve(ctx, saga, "room")
            has_room.set()

        has_room = asyncio.Event()
        await asyncio.gather(fly(), stay())

    shop.is_down.add("book meal")
    with Harness(trip, retry=True) as h:
        h.start("t", kind=trip)
        is_deployed = True
        h.cancel("t")
        assert h.status("t") == "cancelled"
    assert sorted(shop.log) == ["book flight", "book room", "refund flight"]


def test_a_saga_is_not_taken_for_a_completed_one_that_shares_an_undo_key(shop):
    def book(item):
        if item == "room":
            h.cancel("t", run=False)
        return shop.book(item)

    @headwater.function
    async def trip(ctx):
        for item in ("flight", "room"):
            async with ctx.saga() as saga:
                saga.undo(shop.refund, "fee", key="fee")
                await asyncio.gather(ctx.run(book, item))

    with Harness(trip) as h:
        h.start("t", kind=trip)
        assert (h.status("t"), shop.log[2:]) == ("cancelled", ["refund fee"])
