"""`stop_turn` ends a function's turn, and the chat continues."""

import asyncio
import json
import threading
from contextlib import suppress

import pytest

import headwater
from headwater import AGAIN, CallFailed, Cancelled, ConfigError, Limit, TurnStopped
from headwater.producer.sessions.async_session import AsyncSession
from headwater.producer.steps.waits import AgentWait
from headwater.state.runtime.turn_stop import STOP_TOPIC, TurnPlace, was_stopped
from headwater.testing import Harness, crash_at_every_point
from tests.support.suppliers import as_plain


def chat_of(function, work):
    """A chat that does `work` for the message "go"."""

    @function(deadline="20s")
    async def chat(ctx, _):
        message = await ctx.receive("user")
        ctx.messages.append(message.payload)
        if message.payload == "go" and (outcome := await work(ctx)):
            return outcome
        ctx.messages.append(await ctx.model(str.upper, message.payload))
        ctx.reply(message, ctx.messages[-1])
        return AGAIN

    return chat


def begin(h, chat, **options):
    h.start("c", kind=chat, **options)
    h.send("c", "go", topic="user", **options)


def press_stop(h):
    """From within a step."""
    return h.stop_turn("c", run=False)


def check_stopped(h, *messages, name="c"):
    assert was_stopped(h.hw.recover(name).agent.document)
    assert (h.state(name).data, h.inbox(name)) == ({}, [])
    assert not h.stop_turn(name)
    assert h.hw.call(name, "hi", topic="user") == "HI"
    assert h.state(name).messages == ["go", *messages, "hi", "HI"]
    assert not was_stopped(h.hw.recover(name).agent.document)


async def sleep(ctx):
    await ctx.sleep("1d")


@pytest.mark.parametrize("in_saga", [False, True])
def test_a_streaming_call_is_interrupted_and_not_repeated(function, in_saga):
    tokens = []

    def model(stream):
        for token in "abc":
            stream(token)
            tokens.append(token)
            press_stop(h)

    async def work(ctx):
        stream = getattr(ctx, "_ctx", ctx).stream
        if not in_saga:
            await ctx.model(model, stream, key="model")
        async with ctx.saga():
            await ctx.model(model, stream, key="model")

    with Harness(chat := chat_of(function, work)) as h:
        h.start("c", kind=chat)
        with pytest.raises(TurnStopped):
            h.hw.call("c", "go", topic="user")
        check_stopped(h)
    assert tokens == ["a"]


@pytest.mark.parametrize("idempotent", [False, True])
def test_a_hanging_model_is_cancelled_while_a_payment_finishes(shop, idempotent):
    began, ended = asyncio.Event(), asyncio.Event()

    async def model(ctx):
        began.set()
        try:
            await ctx.stream(await asyncio.Future())
        finally:
            ended.set()

    async def pay():
        await began.wait()
        press_stop(h)
        await ended.wait()
        return shop.book("room")

    async def work(ctx):
        async def tool():
            ctx.messages.append(await ctx.run(pay, idempotent=idempotent))
            await ctx.run(shop.book, "car")

        await asyncio.gather(ctx.model(model, ctx), tool())

    with Harness(chat := chat_of(headwater.function, work)) as h:
        begin(h, chat)
        check_stopped(h, "book room")
    assert shop.log == ["book room"]


@pytest.mark.parametrize("options", [{}, {"idempotent": True, "check": lambda _: None}])
def test_a_payment_that_streams_its_progress_finishes(shop, options):
    async def pay(ctx):
        press_stop(h)
        await ctx.stream("paying")
        shop.book("room")

    async def work(ctx):
        await ctx.run(pay, ctx, **options)

    with Harness(chat := chat_of(headwater.function, work)) as h:
        begin(h, chat)
        check_stopped(h)
    assert shop.log == ["book room"]


@pytest.mark.slow
def test_only_the_open_saga_is_undone_at_any_crash(function, shop):
    harnesses = []

    def pay(item):
        shop.book(item)
        return find(item)

    def find(item):
        if found := shop.find_booking(item):
            press_stop(harnesses[-1])
        return found

    async def work(ctx):
        async with ctx.saga() as saga:
            await shop.reserve(ctx, saga, "flight")
        try:
            async with ctx.saga() as saga:
                await ctx.run(pay, "room", check=find)
                saga.undo(shop.refund, "room", check=shop.find_refund)
        except Cancelled:
            ctx.uuid()
            ctx.messages.append(await ctx.run(shop.book, "mail", check=shop.find_booking))
            return "this must not end the chat"

    def scenario(h):
        shop.log.clear()
        harnesses.append(h)
        h.start("c", kind=chat)
        with pytest.raises(TurnStopped):
            h.hw.call("c", "go", topic="user")
        check_stopped(h, "book mail")
        assert shop.log == ["book flight", "book room", "refund room", "book mail"]

    crash_at_every_point(scenario, chat := chat_of(function, work), max_faults=3, samples=15)


@pytest.mark.slow
@pytest.mark.parametrize("by_id", [False, True])
def test_an_answer_after_the_stop_is_refused_at_any_crash(function, shop, by_id):
    async def work(ctx):
        await ctx.ask("approval")
        await ctx.run(shop.book, "room")

    def scenario(h):
        begin(h, chat)
        h.advance("1h")  # it sleeps
        [question] = h.state("c").data["interrupts"]
        press_stop(h)
        for topic in (question["id" if by_id else "topic"], question["id"]):
            with pytest.raises(CallFailed, match="not being asked"):
                h.hw.call("c", True, topic=topic)
        check_stopped(h)
        assert not shop.log

    crash_at_every_point(scenario, chat := chat_of(function, work))


def test_stops_before_the_first_step_end_one_turn_even_in_a_full_inbox(function):
    with Harness(chat := chat_of(function, sleep), max_inbox_messages=2) as h:
        begin(h, chat, run=False)
        h.send("c", "queued", topic="user", run=False)
        assert press_stop(h)
        assert h.stop_turn("c")
        assert (h.state("c").messages, h.inbox("c")) == (["go", "queued", "QUEUED"], [])


def test_a_repeated_key_and_a_stale_stop_leave_a_later_turn_alone(function):
    with Harness(chat := chat_of(function, sleep)) as h:
        h.start("c", kind=chat)
        h.send("c", "go", topic="user", key=1)
        h.stop_turn("c", key=1)
        h.send("c", "go", topic="user")
        h.stop_turn("c", key=1)
        h.hw._stop_turn("c", None, TurnPlace(0, 1))
        h.advance("1s")
        assert not h.inbox("c")
        h.advance("1d")
        assert h.state("c").messages == ["go", "go", "GO"]


@pytest.mark.parametrize("error", [ConnectionError(), headwater.RetryAfter("1h"), None])
def test_a_back_off_is_cut_short(function, error):
    def model():
        raise error

    async def work(ctx):
        assert error, "a bug before the receive is recorded"
        await ctx.model(model)

    with Harness(chat := chat_of(function, work), retry=True) as h:
        begin(h, chat)
        h.advance("2s")
        h.stop_turn("c")
        check_stopped(h)


def test_the_thread_of_an_interrupted_call_ends_during_the_next_turn():
    may_stream, has_ended, tokens = threading.Event(), threading.Event(), []

    def model(ctx):
        try:
            press_stop(h)
            may_stream.wait(20)
            tokens.append(ctx.stream("late"))
        finally:
            has_ended.set()

    def release():
        may_stream.set()
        assert has_ended.wait(20)

    async def work(ctx):
        await (ctx.run(release) if ctx.messages[1:] else ctx.model(model, ctx))

    with Harness(chat := chat_of(headwater.function, work)) as h:
        begin(h, chat)
        assert h.hw.call("c", "go", topic="user") == "GO"
    assert not tokens


def test_a_failed_model_in_a_saga_is_not_repeated():
    async def model(ctx):
        await ctx.stream("a")
        raise ConnectionError

    async def work(ctx):
        async with ctx.saga():
            await ctx.model(model, ctx)

    with Harness(chat := chat_of(headwater.function, work), retry=True) as h:
        begin(h, chat)
        h.stop_turn("c")
        check_stopped(h)


def test_a_payment_with_a_lost_reply_is_repeated_with_its_key(function):
    keys = []

    def pay(key):
        keys.append(key)
        if len(keys) == 1:
            raise ConnectionError
        return "paid"

    async def work(ctx):
        ctx.messages.append(await ctx.run(pay, ctx.uuid(), idempotent=True))

    with Harness(chat := chat_of(function, work), retry=True) as h:
        begin(h, chat)
        h.stop_turn("c")
        check_stopped(h, "paid")
    assert keys == [keys[0]] * 2


@pytest.mark.parametrize("form", ["plain", "async", "parallel"])
def test_a_wait_for_a_permit_ends(shop, form, monkeypatch):
    limit = Limit("bank", concurrency=1)

    async def plain(ctx):
        with limit:
            await ctx.run(shop.book, "room")

    async def pay(ctx):
        async with limit:
            await ctx.run(shop.book, "room")

    async def parallel(ctx):
        await asyncio.gather(pay(ctx), pay(ctx))

    work = {"plain": plain, "async": pay, "parallel": parallel}[form]
    chat = chat_of(as_plain if form == "plain" else headwater.function, work)
    with Harness(chat) as h, limit.using(h.hw):
        for name in ("wait", "wait_async"):
            wait = getattr(AgentWait, name)
            monkeypatch.setattr(AgentWait, name, lambda own, w=wait: (press_stop(h), w(own))[1])
        begin(h, chat)
        monkeypatch.undo()
        check_stopped(h)
    assert not shop.log


def test_a_running_tool_of_a_framework_finishes_and_no_other_begins(shop):
    is_paying = asyncio.Event()

    async def pay(item):
        press_stop(h)
        is_paying.set()
        await asyncio.sleep(0.05)  # an interruption would come now
        return shop.book(item)

    async def tool(item):
        async with AsyncSession(headwater.current_agent()).effect(item, idempotent=True) as effect:
            await effect.run(pay, item)

    async def framework(ctx):
        async with asyncio.TaskGroup() as group:
            group.create_task(tool("room"))
            await is_paying.wait()
            await ctx.stream("paying")
            group.create_task(tool("car"))

    async def work(ctx):
        await ctx.run(framework, ctx, idempotent=True)

    with Harness(chat := chat_of(headwater.function, work)) as h:
        begin(h, chat)
        check_stopped(h)
    assert shop.log == ["book room"]


def test_a_loop_keeps_its_messages_and_the_children_of_earlier_ones(function):
    child = headwater.function(sleep)

    @function
    async def chat(ctx, _):
        while True:
            with suppress(Cancelled):
                ctx.messages.append(text := (await ctx.receive()).payload)
                children[text] = await ctx.spawn(child, text)
                if text == "go":
                    await ctx.gather([children[text]])

    children = {}
    with Harness(chat, child) as h:
        h.start("c", kind=chat)
        h.send("c", "first")
        assert not h.stop_turn("c")
        h.send("c", "go")
        h.send("c", "queued")
        assert h.stop_turn("c")
        assert not h.stop_turn("c")
        assert h.state("c").messages == ["first", "go"]
        assert not was_stopped(h.hw.recover("c").agent.document)
        assert list(map(h.status, children.values())) == ["waiting", "cancelled", "waiting"]


def test_a_late_stop_does_not_reach_the_next_message_of_a_loop(function, shop):
    def pay(item):
        return item == "go" and press_stop(h), shop.book(item)

    @function
    async def chat(ctx, _):
        while True:
            await ctx.run(pay, (await ctx.receive()).payload)

    with Harness(chat) as h:
        begin(h, chat, run=False)
        h.send("c", "queued")
        assert (shop.log, h.inbox("c")) == (["book go", "book queued"], [])


@pytest.mark.parametrize("first", ["read", "payment", "payment with a key"])
def test_only_reads_may_precede_the_receive(function, shop, first):
    @function
    async def order(ctx, _):
        await ctx.run(shop.book, "key" in first and ctx.uuid(), idempotent=first != "payment")
        await ctx.receive()
        await ctx.sleep("1d")

    with Harness(order) as h:
        begin(h, order, run=False)
        assert h.stop_turn("c")
        assert (h.state("c").step, h.inbox("c")) == (first == "read", [])
        if first != "read":
            with pytest.raises(ConfigError, match="not a chat"):
                h.stop_turn("c")
            assert len(shop.log) == 1


def test_a_class_never_sees_a_stop():
    class Collector(headwater.HostedAgent):
        def step(self, agent):
            with agent.change() as state:
                state.messages.extend(each.payload for each in state.inbox.take())
            return headwater.Wait()

    with Harness(Collector) as h:
        with pytest.raises(headwater.AgentNotFound):
            h.stop_turn("c")
        begin(h, Collector, run=False)
        h.stop_turn("c")
        assert h.state("c").messages == ["go"]
        with pytest.raises(ConfigError, match="not a chat"):
            h.stop_turn("c")


@pytest.mark.parametrize("event", ["stop", "cancel", "fork", "restore"])
def test_an_event_during_the_clean_up_repeats_nothing(function, shop, event):
    async def work(ctx):
        try:
            async with ctx.saga() as saga:
                await shop.reserve(ctx, saga, "room")
                await ctx.sleep("1d")
        except Cancelled:
            await ctx.sleep("1h")

    with Harness(chat := chat_of(function, work)) as h:
        begin(h, chat)
        h.stop_turn("c")
        version = h.hw.get("c").version
        if event == "fork":
            h.hw.fork("c", version, "f")
            h.start("f", kind=chat)
        elif event == "restore":
            h.advance("2h")
            h.hw.restore("c", version)
        else:
            (h.cancel if event == "cancel" else h.stop_turn)("c")
        h.advance("2h")
        if event == "cancel":
            assert (h.status("c"), h.stop_turn("c")) == ("cancelled", False)
        else:
            check_stopped(h, name="f" if event == "fork" else "c")
    assert shop.log == ["book room", "refund room"]


@pytest.mark.long
@pytest.mark.parametrize("is_cancelled", [False, True])
def test_parallel_handlers_keep_their_order_at_any_crash(shop, is_cancelled):
    async def work(ctx):
        async def stay(item):
            await shop.reserve(ctx, saga, item)
            try:
                await ctx.run(shop.book, "down", idempotent=True, check=shop.find_booking)
            finally:
                handled.append(item)
                await ctx.run(shop.book, "+".join(handled), check=shop.find_booking)

        handled = ["mail"]
        try:
            async with ctx.saga() as saga:
                await asyncio.gather(stay("room"), stay("car"))
        finally:
            await ctx.sleep("1h")

    def scenario(h):
        shop.log.clear()
        begin(h, chat)
        h.advance("1s")
        h.stop_turn("c")
        if is_cancelled:
            h.cancel("c")
        h.advance("2h")
        assert h.status("c") == ("cancelled" if is_cancelled else "waiting")
        assert sorted(shop.log[-2:]) == ["refund car", "refund room"]
        assert len(shop.log) == 6

    shop.is_down.add("book down")
    crash_at_every_point(scenario, chat := chat_of(headwater.function, work), retry=True)


def requests_of(api, items):
    if api == "anthropic":
        uses = [{"type": "tool_use", "id": i, "name": "book", "input": {"item": i}} for i in items]
        return [{"role": "assistant", "content": uses}]
    calls = {i: {"name": "book", "arguments": json.dumps({"item": i})} for i in items}
    if api == "responses":
        return [{"type": "function_call", "call_id": i, **call} for i, call in calls.items()]
    return [{"role": "assistant", "tool_calls": [{"id": i, "function": calls[i]} for i in items]}]


@pytest.mark.parametrize("api", ["completions", "responses", "anthropic"])
def test_open_tool_calls_get_results_that_name_finished_work(shop, api):
    def password():
        press_stop(h)
        return "secret"

    async def work(ctx):
        ctx.messages += requests_of(api, ["car", "room"])
        await asyncio.gather(ctx.run(shop.book, item="room", key="room"))
        await ctx.run(password, idempotent=True)
        await ctx.run(shop.book, item="car")

    with Harness(chat := chat_of(headwater.function, work)) as h:
        begin(h, chat)
        messages = h.state("c").messages
        h.send("c", "hi", topic="user", run=False)
        h.stop_turn("c")
        assert h.state("c").messages == [*messages, "hi"]
    car, room = messages[-1]["content"] if api == "anthropic" else messages[-2:]
    id_ = {"completions": "tool_call_id", "responses": "call_id", "anthropic": "tool_use_id"}[api]
    assert (car[id_], room[id_]) == ("car", "room")
    assert "no result" in str(car)
    assert "had returned: book room" in str(room)
    assert "secret" not in str(messages)


def place_of(h):
    return TurnPlace.of(h.hw.recover("c").agent.document)


def test_a_delayed_stop_does_not_reach_the_next_message_of_a_loop(function, shop):
    @function
    async def chat(ctx, _):
        while True:
            item = (await ctx.receive()).payload
            await ctx.sleep("1h")
            await ctx.run(shop.book, item)

    with Harness(chat) as h:
        begin(h, chat)
        h.send("c", "queued")
        seen = place_of(h)
        h.advance("90m")
        h.hw._stop_turn("c", None, seen)
        h.advance("1h")
        assert (shop.log, h.inbox("c")) == (["book go", "book queued"], [])


def test_the_model_of_a_queued_message_in_a_loop_is_stopped():
    def model(ctx, text):
        if text == "queued":
            press_stop(h)
        ctx.stream(text)

    @headwater.function
    def chat(ctx):
        while True:
            ctx.model(model, ctx, text := ctx.receive().payload)
            ctx.messages.append(text)

    with Harness(chat) as h:
        begin(h, chat, run=False)
        h.send("c", "queued")
        assert h.state("c").messages == ["go"]


def test_a_stop_follows_its_message_past_a_timeout_of_the_loop(function, shop):
    @function
    async def chat(ctx, _):
        while True:
            if (message := await ctx.receive(timeout="1h")) is not None:
                await ctx.run(shop.book, message.payload)

    with Harness(chat) as h:
        begin(h, chat)
        h.pause("c")
        h.advance("2h")
        h.send("c", "late")
        assert h.stop_turn("c")
        h.resume("c")
        assert (shop.log, h.inbox("c")) == (["book go"], [])


def test_a_turn_that_has_waited_for_a_second_message_can_be_stopped(function):
    async def work(ctx):
        await ctx.receive("user", timeout="1s")
        await sleep(ctx)

    with Harness(chat := chat_of(function, work)) as h:
        begin(h, chat)
        h.advance("2s")
        assert h.stop_turn("c")
        check_stopped(h)


@pytest.mark.parametrize("pause", ["0s", "1h"])
def test_the_message_alone_ends_a_wait(function, pause):
    with Harness(chat := chat_of(function, sleep)) as h:
        begin(h, chat)
        h.advance(pause)
        h.send("c", 0, topic=STOP_TOPIC)
        check_stopped(h)


def test_the_stops_of_a_paused_chat_are_bounded(function):
    with Harness(chat := chat_of(function, sleep), max_inbox_messages=2) as h:
        begin(h, chat)
        h.pause("c")
        assert all(h.stop_turn("c") for _ in range(50))
        assert h.stop_turn("c", key=1)
        with pytest.raises(headwater.InboxFull):
            h.stop_turn("c", key=2)
        h.resume("c")
        check_stopped(h)


@pytest.mark.parametrize("is_loop", [False, True])
@pytest.mark.parametrize("when", ["queued", "paying", "cleaning"])
def test_each_message_that_is_sent_and_stopped_stays_undone(function, shop, is_loop, when):
    def send_and_stop():
        press_stop(h)
        for item in ("car", "room"):
            h.send("c", item, topic="user", run=False)
            assert all(press_stop(h) for _ in "ab")
        h.send("c", "flight", topic="user", run=False)

    def pay(item):
        if (item, when) == ("go", "paying"):
            send_and_stop()
        shop.book(item)

    @function
    async def chat(ctx, _):
        while True:
            await ctx.run(pay, (await ctx.receive("user")).payload)
            if when == "cleaning":
                try:
                    await sleep(ctx)
                finally:
                    await ctx.sleep("1h")
            if not is_loop:
                return AGAIN

    with Harness(chat) as h:
        begin(h, chat, run=when != "queued")
        if when == "cleaning":
            h.stop_turn("c")
        if when != "paying":
            send_and_stop()
        h.advance("3d")
        assert (shop.log, h.inbox("c")) == (["book go", "book flight"][when == "queued" :], [])
