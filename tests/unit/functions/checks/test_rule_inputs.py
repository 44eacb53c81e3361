"""A call that changes its arguments, `ctx.data` or `ctx.messages` pauses the agent."""

import asyncio
from dataclasses import dataclass

import openai
import pydantic_ai
import pytest
from langchain_core.messages import HumanMessage
from langgraph.graph import add_messages
from pydantic_ai.messages import ModelRequest

from headwater.testing import Harness
from tests.unit.functions.books import Bank, deploy, order_of, running

pytestmark = pytest.mark.slow


@dataclass
class Cart:
    cents: int
    _seen: int = 0


def ends_as(work, *options):
    with running(work, *options) as h:
        h.advance("2h")
        return h.status("o"), h.hw.locate("o").reason


@pytest.mark.parametrize("method", ["run", "read", "model"])
@pytest.mark.parametrize(
    ("make", "change"),
    [
        (list, lambda each: each.append(1)),
        (lambda: [1, 2], list.reverse),
        (lambda: {"cents": 49}, lambda each: each.update(cents=39)),
        (lambda: [{}, {}, {"content": "a"}], lambda each: each[-1].update(content="b")),
    ],
)
def test_a_changed_argument_pauses(function, method, make, change):
    async def work(ctx):
        await getattr(ctx, method)(change, make())

    status, reason = ends_as(work, function)
    assert status == "paused"
    assert (
        f"test_rule_inputs.py:{work.__code__.co_firstlineno + 1}" in reason or "suppliers" in reason
    )
    assert "has changed an argument" in reason


@pytest.mark.parametrize(
    ("make", "change"),
    [
        (lambda: Cart(49), lambda each: setattr(each, "cents", 39)),
        (lambda: {"items": [{"cents": 49}]}, lambda each: each["items"][0].clear()),
        (set, lambda each: each.add(1)),
    ],
)
@pytest.mark.parametrize("spelling", ["argument", "lambda", "task", "undo"])
def test_an_effect_is_watched_in_depth(make, change, spelling):
    async def work(ctx):
        cart = make()
        if spelling == "undo":
            async with ctx.saga() as saga:
                saga.undo(change, cart)
                await ctx.run(int, "refused", raises=ValueError)
        call = ctx.run(lambda: change(cart)) if spelling == "lambda" else ctx.run(change, cart)
        await (asyncio.gather(call) if spelling == "task" else call)

    assert "has changed an argument" in ends_as(work)[1]


@pytest.mark.parametrize("method", ["run", "read", "model"])
@pytest.mark.parametrize(("edits", "status"), [(True, "paused"), (False, "done")])
def test_a_local_function_must_not_edit_what_it_captures(function, method, edits, status):
    async def work(ctx):
        receipts = ["r-1"]

        def collect():
            (receipts if edits else [*receipts]).append("r-2")

        await getattr(ctx, method)(collect)

    assert ends_as(work, function)[0] == status


@pytest.mark.parametrize("method", ["run", "read", "model"])
@pytest.mark.parametrize("in_task", [False, True])
@pytest.mark.parametrize(("cents", "status"), [(49, "paused"), (0, "done")])
def test_a_local_function_must_not_assign_what_it_captures(method, in_task, cents, status):
    async def work(ctx):
        total, client = 1000, openai.AsyncOpenAI(api_key="none")

        def add():
            nonlocal total, calls
            total, calls = total + cents, calls + 1
            return ctx.agent_id, client.max_retries

        call = getattr(ctx, method)(add)
        await (asyncio.gather(call) if in_task else call)

    calls = 0  # the test's own, and not the function's
    assert ends_as(work)[0] == status


@pytest.mark.parametrize("is_read_before", [False, True])
@pytest.mark.parametrize(
    ("name", "change"),
    [
        ("data", lambda ctx: ctx.data.update(count=1)),
        ("data", lambda ctx: setattr(ctx, "data", {"count": 1})),
        ("messages", lambda ctx: ctx.messages.append("hello")),
        ("messages", lambda ctx: setattr(ctx, "messages", ["hello"])),
    ],
)
def test_a_call_that_changes_the_context_pauses(name, change, is_read_before):
    async def work(ctx):
        assert not (is_read_before and getattr(ctx, name))
        await ctx.read(change, ctx)

    assert f"has changed ctx.{name}" in ends_as(work)[1]


def test_a_change_within_ctx_data_pauses():
    async def work(ctx):
        ctx.data["cart"] = []
        await ctx.read(lambda: ctx.data["cart"].append(1))

    assert "has changed ctx.data" in ends_as(work)[1]


@pytest.mark.parametrize("idempotent", [False, True])
def test_returning_the_new_value_continues_the_paused_agent(function, idempotent):
    def release(is_mended):
        def redeem(cart):
            redeemed.append(is_mended)
            new = dict(cart) if is_mended else cart
            new["cents"] -= 10
            return new

        async def work(ctx):
            cart = await ctx.run(redeem, {"cents": 49}, idempotent=idempotent)
            await ctx.run(bank.charge, cart["cents"])

        return work

    bank, redeemed = Bank(), []
    with running(release(False), function) as h:
        h.advance("1h")
        assert (h.status("o"), bank.entries) == ("paused", [])
        if not idempotent:
            reason = h.hw.locate("o").reason
            assert '"cents": 39' in reason
            assert "headwater effects confirm o" in reason
            key = reason.partition("effects confirm o '")[2].partition("'")[0]
            h.stop("o")
            with h.hw.agent("o") as agent:
                agent.effect.confirm(key, {"cents": 39})
            h.deploy(order_of(release(True), function))
            h.start("o", kind="order")
        assert deploy(h, release(True), bank, function) == "done"
    assert bank.entries == [("charge", 39)]
    assert idempotent or redeemed == [False]


class Client:
    requests = 0

    def get(self):
        self.requests += 1


def test_clients_and_private_fields_may_change(function):
    def use(client, sdk, cart):
        client.get()
        sdk.api_key += "renewed"
        cart._seen += 1

    async def work(ctx):
        for call in ctx.run, ctx.read, ctx.model:
            await call(use, client, sdk, Cart(49))
            await call(client.get)
        await ctx.sleep("1h")

    client = Client()
    with openai.OpenAI(api_key="key") as sdk:
        assert (ends_as(work, function)[0], client.requests) == ("done", 6)


def test_other_tasks_may_change_what_a_call_was_given():
    async def count(seen, ticks):
        for _ in range(ticks):
            await asyncio.sleep(0)
        return ticks

    async def work(ctx):
        async def look(ticks):
            ctx.messages.append(await ctx.model(count, ctx.messages, ticks))
            ctx.data[str(ticks)] = await ctx.read(count, ctx.data, ticks)

        await asyncio.gather(*map(look, range(0, 300, 23)))
        await ctx.sleep("1h")

    assert ends_as(work)[0] == "done"


@pytest.mark.parametrize("method", ["run", "read", "model"])
def test_frameworks_may_stamp_their_messages(method):
    def run_graph(state):
        return len(add_messages([], state["messages"]))  # gives each message an id

    async def run_agent(history):
        return (await pydantic_ai.Agent("test").run(message_history=history)).output

    async def work(ctx):
        call = getattr(ctx, method)
        await call(run_graph, {"messages": [HumanMessage("tea"), HumanMessage("rice", id="7")]})
        await call(run_agent, [ModelRequest.user_text_prompt("tea")])
        await ctx.sleep("1h")

    with Harness(order_of(work)) as h:
        h.start("o", kind="order")
        h.send("o", "go", topic="user")
        h.advance("2h")
        assert h.status("o") == "done"
