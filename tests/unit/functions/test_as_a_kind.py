"""Functions with the other features of kinds, and with the SDKs."""

import asyncio
import runpy

import pytest

import headwater
from headwater import ConfigError, Limit, Source
from headwater.node.hosted import load_kinds
from headwater.testing import Harness, crash_at_every_point
from tests.support.processes import ROOT


def test_a_source_gives_each_record_a_turn(function, shop):
    @function(sources=[Source("orders", agent_id=lambda record: "desk")])
    async def desk(ctx, task):
        item = (await ctx.receive("orders")).payload
        await ctx.run(shop.book, item, check=shop.find_booking)

    def scenario(h):
        shop.log.clear()
        h.feed("orders", "a", run=False)
        h.feed("orders", "b")
        assert shop.log == ["book a", "book b"]

    crash_at_every_point(scenario, desk)


def test_scheduled_runs_have_labels_and_are_erased_with_their_children(function):
    @function(max_running=1)
    async def report(ctx, depth):
        if depth:
            return await ctx.gather([await ctx.spawn(report, 0, labels={"part": "1"})])
        return "part"

    with Harness(report) as h:
        h.hw.schedule("hourly", kind=report, cron="0 * * * *", task=1, labels={"user": "u1"})
        h.advance("1h")
        [run] = h.agents(kind=report, labels={"user": "u1"})
        assert (h.result(run), len(h.agents(labels={"part": "1"}))) == (["part"], 1)
        h.hw.delete(run, erase=True)
        assert h.agents(kind=report) == []


def test_parallel_calls_keep_to_a_limit(shop):
    limit, running = Limit("shop", concurrency=2), set()

    async def book(item):
        running.add(item)
        try:
            await asyncio.sleep(0.001)
            assert len(running) <= 2
        finally:
            running.discard(item)
        return shop.book(item)

    @headwater.function
    async def fan(ctx):
        async def one(item):
            async with limit:
                await ctx.run(book, item, check=shop.find_booking)

        await asyncio.gather(*map(one, "abcd"))
        await ctx.sleep("1h")

    def scenario(h):
        shop.log.clear()
        h.start("f", kind=fan)
        h.advance("2h")
        assert (h.status("f"), sorted(shop.log)) == ("done", [f"book {each}" for each in "abcd"])

    crash_at_every_point(scenario, fan)


def test_a_node_finds_the_functions_of_a_file(tmp_path):
    code = "from headwater import function\n@function(kind='Hi', deadline=7)\ndef hi(ctx): ..."
    (tmp_path / "one_function.py").write_text(code)
    kinds = load_kinds([str(tmp_path / "one_function.py")])
    assert {name: kind.deadline_s for name, kind in kinds.items()} == {"Hi": 7}


def test_a_wrong_declaration_is_refused():
    with pytest.raises(ConfigError, match="no option retries="):
        headwater.function(retries=3)
    with pytest.raises(ConfigError, match=r"must take \(ctx, task\)"):
        headwater.function(lambda ctx, a, b: None)
    with pytest.raises(ConfigError, match=r"ctx\.spawn"):
        headwater.function(lambda ctx: None)("ctx")


@pytest.fixture
def model(monkeypatch):
    """The requests that a mock of OpenAI's API has got."""
    mock, requests = runpy.run_path(str(ROOT / "examples" / "mock_server.py")), []
    with mock["mock_server"](
        lambda sent: requests.append(sent) or mock["pay_invoices"](sent)
    ) as env:
        for name, value in env.items():
            monkeypatch.setenv(name, value)
        yield requests


@pytest.mark.parametrize("client", ["OpenAI", "AsyncOpenAI"])
def test_a_response_of_the_openai_sdk_comes_back_as_what_it_was(model, client):
    import openai

    create = getattr(openai, client)().chat.completions.create

    @headwater.function
    async def clerk(ctx):
        messages = [{"role": "user", "content": "Pay 7"}]
        response = await ctx.run(create, model="mock", messages=messages, idempotent=True)
        await ctx.sleep("1h")
        return type(response).__name__, response.choices[0].message.tool_calls[0].function.name

    with Harness(clerk) as h:
        h.start("c", kind=clerk)
        h.advance("1h")
        assert (h.result("c"), len(model)) == (("ChatCompletion", "Pay"), 1)


def on_openai_agents(pay):
    import agents
    import openai

    from headwater.ext.openai_agents import DurableModel, durable_tool

    clerk = agents.Agent(
        name="clerk",
        model=DurableModel(agents.OpenAIChatCompletionsModel("mock", openai.AsyncOpenAI())),
        tools=[durable_tool(agents.function_tool(pay, name_override="Pay"))],
    )

    async def consult(prompt):
        config = agents.RunConfig(tracing_disabled=True)
        return (await agents.Runner.run(clerk, prompt, run_config=config)).final_output

    return consult


def on_pydantic_ai(pay):
    from pydantic_ai import Agent

    from headwater.ext.pydantic_ai import HeadwaterDurability

    clerk = Agent("test", name="clerk", capabilities=[HeadwaterDurability()])
    clerk.tool_plain(pay)

    async def consult(prompt):
        return (await clerk.run(prompt)).output

    return consult


@pytest.mark.parametrize("framework", [on_openai_agents, on_pydantic_ai])
@pytest.mark.parametrize("everywhere", [False, pytest.param(True, marks=pytest.mark.long)])
def test_two_equal_runs_of_a_framework_each_pay_once(model, framework, everywhere):
    paid = []

    async def pay(invoice: int) -> str:
        paid.append(invoice)
        return "paid"

    consult = framework(pay)

    @headwater.function
    async def desk(ctx):
        for _ in range(2):
            answer = await ctx.run(consult, "Pay 7", idempotent=True)
            await ctx.sleep("1m")
        return answer

    def decide(agent):
        [unknown] = agent.effect.pending()
        if len(paid) == int(unknown.name.partition("/")[0][-1]):
            agent.effect.confirm(unknown.key, "paid")
        else:
            agent.effect.withdraw(unknown.key)

    def scenario(h):
        paid.clear()
        h.start("d", kind=desk)
        h.advance("1h")
        if everywhere and h.status("d") == "stopped":
            h.call("d", decide)
            h.start("d", kind=desk)
            h.advance("1h")
        assert ("paid" in h.result("d"), len(paid)) == (True, 2)

    if everywhere:
        crash_at_every_point(scenario, desk, retry=True)
    else:
        with Harness(desk, faults=["error after call 7"]) as h:  # after the second run
            scenario(h)


@pytest.mark.parametrize("framework", [on_openai_agents, on_pydantic_ai])
@pytest.mark.parametrize("in_an_effect", [False, True])
def test_a_stopped_run_of_a_framework_names_its_finished_tool(model, framework, in_an_effect):
    async def pay(invoice: int) -> str:
        h.stop_turn("d", run=False)
        return "paid"

    consult = framework(pay)

    @headwater.function(deadline="30s")
    async def desk(ctx):
        ctx.messages.append({"role": "user", "content": (await ctx.receive()).payload})
        return await ctx.run(consult, "Pay 7", idempotent=True)

    def call():
        with pytest.raises(headwater.TurnStopped):
            h.hw.call("d", "Pay 7")

    with Harness(desk) as h:
        h.start("d", kind=desk)
        if in_an_effect:
            with h.hw.agent("caller") as caller, caller.effect("ask") as effect:
                effect.run(call)
        else:
            call()
        assert h.state("d").messages[-1]["content"].lower().endswith("had finished: pay.")
