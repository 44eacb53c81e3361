"""What a stopped turn finishes, and what its conversation says about that."""

import pytest

import headwater
from headwater.functions.chat.turn_stop import TurnStop
from headwater.testing import Harness, crash_at_every_point
from tests.unit.functions.chat.test_turn_stop import (
    begin,
    chat_of,
    check_stopped,
    press_stop,
    requests_of,
    sleep,
)


def test_a_payment_with_its_own_key_and_a_lost_reply_is_finished(function, shop):
    def pay(key):
        if found := shop.find_booking(key):
            return found
        shop.book(key)
        raise ConnectionError

    async def work(ctx):
        ctx.messages.append(await ctx.run(pay, "room", idempotent=True))

    with Harness(chat := chat_of(function, work), retry=True) as h:
        begin(h, chat)
        h.stop_turn("c")
        check_stopped(h, "book room")


@pytest.mark.slow
def test_an_approved_payment_with_its_own_key_is_finished_at_any_crash(function):
    harnesses = []

    def pay():
        press_stop(harnesses[-1])
        return "paid"

    async def work(ctx):
        await ctx.ask("approval")
        ctx.messages.append(await ctx.run(pay, idempotent=True))

    def scenario(h):
        harnesses.append(h)
        begin(h, chat)
        h.send("c", True, topic="approval")
        check_stopped(h, "paid")

    crash_at_every_point(scenario, chat := chat_of(function, work))


def test_the_clean_up_begins_no_tool_of_a_framework_whose_first_call_had_failed(function, shop):
    def framework():
        for item in ("model", "room"):
            with headwater.current_agent().effect(item, idempotent=True) as effect:
                effect.run(shop.book, item)

    async def work(ctx):
        async with ctx.saga():
            await ctx.run(framework, idempotent=True)

    shop.is_down.add("book model")
    with Harness(chat := chat_of(function, work), retry=True) as h:
        begin(h, chat)
        shop.is_down.clear()
        h.stop_turn("c")
        check_stopped(h)
    assert not shop.log


@pytest.mark.parametrize("is_redacted", [False, True])
def test_a_turn_that_appends_at_its_end_keeps_its_message_and_names_its_payment(shop, is_redacted):
    def model(ctx, _):
        press_stop(h)
        ctx.stream("a")

    @headwater.function
    def chat(ctx):
        text = ctx.receive("user").payload
        history = [*ctx.messages, {"role": "user", "content": "***" if is_redacted else text}]
        ctx.run(shop.book, text)
        ctx.messages = [*history, ctx.model(model, ctx, history)]

    with Harness(chat) as h:
        h.start("c", kind=chat)
        h.send("c", "room", topic="user", key="ag-ui::1")
        *kept, note = (each["content"] for each in h.state("c").messages)
    assert kept == ([] if is_redacted else ["room"])
    assert note.endswith("had finished: book.")


@pytest.mark.parametrize("has_result", [False, True])
def test_the_model_learns_of_a_refund(shop, has_result):
    async def work(ctx):
        ctx.messages.extend(requests_of("completions", ["car", "room"]))
        await ctx.run(shop.book, "car", key="car")
        async with ctx.saga() as saga:
            await ctx.run(shop.book, "room", key="room")
            saga.undo(shop.refund, "room")
            if has_result:
                ctx.messages.append({"role": "tool", "tool_call_id": "room", "content": "booked"})
            await sleep(ctx)

    with Harness(chat := chat_of(headwater.function, work)) as h:
        begin(h, chat)
        h.stop_turn("c")
        texts = {each.get("tool_call_id"): each["content"] for each in h.state("c").messages[2:]}
    assert texts[None] == "The turn was stopped. Its transaction was rolled back by: refund."
    assert ("rolled back" in texts["car"], "rolled back" in texts["room"]) == (
        False,
        not has_result,
    )


def test_a_key_that_found_no_turn_is_taken_and_stops_nothing(function):
    with Harness(chat := chat_of(function, sleep)) as h:
        h.start("c", kind=chat)
        assert not h.stop_turn("c", key=1)
        version = h.hw.get("c").version
        h.advance("1d")
        assert (h.hw.get("c").version, h.inbox("c")) == (version, [])
        h.send("c", "go", topic="user")
        h.stop_turn("c", key=1)
        h.advance("1d")
        assert h.state("c").messages == ["go", "GO"]


def test_a_repeated_key_does_not_wake_a_later_turn():
    async def work(ctx):
        runs.append(ctx)
        await sleep(ctx)

    runs = []
    with Harness(chat := chat_of(headwater.function, work)) as h:
        begin(h, chat)
        h.stop_turn("c", key=1)
        h.send("c", "go", topic="user")
        runs.clear()
        h.stop_turn("c", key=1)
    assert not runs


def test_a_turn_of_an_older_release_sees_a_stop_that_comes_with_a_report(monkeypatch):
    async def work(ctx):
        children[:] = [await ctx.spawn(child, each) for each in "ab"]
        await ctx.gather(children)

    child, children = headwater.function(sleep), []
    monkeypatch.setattr(TurnStop, "note_opening", lambda *_: None)
    with Harness(chat := chat_of(headwater.function, work), child) as h:
        begin(h, chat)
        monkeypatch.undo()
        h.pause("c")
        h.cancel(children[0])
        h.stop_turn("c")
        h.resume("c")
        assert (h.state("c").messages, h.status(children[1])) == (["go"], "cancelled")


def test_a_handlers_payment_keeps_its_key_after_a_restore(function, shop):
    async def work(ctx):
        try:
            await sleep(ctx)
        except headwater.Cancelled:
            await ctx.run(shop.book, ctx.uuid(), idempotent=True)

    with Harness(chat := chat_of(function, work)) as h:
        begin(h, chat)
        version = h.hw.get("c").version
        h.stop_turn("c")
        h.advance("1h")  # it sleeps
        h.hw.restore("c", version)
        h.stop_turn("c")
        h.advance("1h")
        check_stopped(h)
    assert len(set(shop.log)) == 1


@pytest.mark.slow
@pytest.mark.parametrize("is_first", [False, True])
def test_a_payment_with_its_own_key_is_finished_at_any_crash(function, is_first):
    harnesses = []

    def pay(stream, order):
        stream("Paying")
        press_stop(harnesses[-1])
        stream("Paid")
        return order

    async def work(ctx):
        if not is_first:
            await ctx.run(str.lower, "go", idempotent=True)
        stream = getattr(ctx, "_ctx", ctx).stream
        ctx.messages.append(await ctx.run(pay, stream, "order-7", idempotent=True, key="pay"))

    def scenario(h):
        harnesses.append(h)
        h.start("c", kind=chat)
        h.send("c", "go", topic="user")
        check_stopped(h, "order-7")

    crash_at_every_point(scenario, chat := chat_of(function, work))


def test_a_payment_with_a_named_key_outlasts_a_short_outage(function, shop):
    def pay(idempotency_key):
        return shop.book(idempotency_key)

    async def work(ctx):
        ctx.messages.append(await ctx.run(pay, "room", idempotent=True))

    shop.is_down.add("book room")
    with Harness(chat := chat_of(function, work), retry=True) as h:
        begin(h, chat)
        h.stop_turn("c")
        shop.is_down.clear()
        h.advance("10s")
        check_stopped(h, "book room")


@pytest.mark.parametrize("case", ["paid", "down", "streams", "model"])
def test_the_conversation_names_a_payment_with_its_own_key(shop, case):
    def pay(stream, _):
        if case != "down":
            press_stop(h)
        if case in ("streams", "model"):
            for number in range(10):
                stream(str(number))
        shop.book(case)

    @headwater.function
    def chat(ctx):
        ctx.messages.append({"role": "user", "content": ctx.receive().payload})
        if case == "model":
            ctx.model(pay, ctx.stream, "go")
        else:
            ctx.run(pay, ctx.stream, "go", idempotent=True)
        ctx.sleep("1d")

    shop.is_down.add("book down")
    with Harness(chat, retry=True) as h:
        begin(h, chat)
        h.stop_turn("c")
        h.advance("1m")
        end = {"down": "may have taken effect: pay.", "model": "go"}.get(case, "had finished: pay.")
        assert h.state("c").messages[-1]["content"].endswith(end)


def test_an_argument_whose_lookups_raise_does_not_fail_a_call(function):
    class Row:
        def __getattr__(self, name):
            raise KeyError(name) if name in ("content", "stream") else AttributeError(name)

    async def work(ctx):
        await ctx.run(lambda *_: None, Row(), [Row()], idempotent=True)

    with Harness(chat := chat_of(function, work)) as h:
        begin(h, chat)
        assert h.state("c").messages == ["go", "GO"]
