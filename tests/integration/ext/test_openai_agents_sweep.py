"""Runs of the OpenAI Agents SDK after a crash at every record."""

import asyncio
import datetime
import itertools
from types import SimpleNamespace

import agents
import pytest
from agents import Agent, RunConfig, Runner, RunState, function_tool
from agents.testing import ModelStep, ScriptedModel, assistant_message, function_call
from openai import AsyncOpenAI

import headwater
from examples.mock_server import mock_server
from headwater import Done, HostedAgent, Wait
from headwater.ext.openai_agents import DurableModel, HeadwaterSession, durable_tool
from headwater.testing import Harness, crash_at_every_point
from tests.support.sweeps import ANSWER, ROUNDS, World

world = World()
clock = itertools.count()
CONFIG = RunConfig(tracing_disabled=True)
RETRY = {"max_retries": 1, "backoff": {"initial_delay": 0.001}, "policy": lambda _: True}
SUMMARY = {"type": "compaction", "encrypted_content": "summary"}


def model(respond):
    async def step(call):
        scripted.enqueue(ModelStep.respond(step))
        return ModelStep(output=respond(call), response_id=world.call_id())

    scripted = ScriptedModel([ModelStep.respond(step)])
    return DurableModel(scripted)


def text(content):
    return [assistant_message(content, item_id=world.call_id())]


def outputs(call):
    return sorted(item["output"] for item in call.input if "output" in item)


def settle(call):
    done = outputs(call)
    if done and world.fails_now():
        raise ConnectionError("the model failed")
    if call.input[-1].get("content") == "Thanks.":
        return text(f"That took {len(call.input)} items.")
    names = next((names for names in ROUNDS if f"{names[0]} done" not in done), ())
    calls = [function_call(name, {}, call_id=world.call_id()) for name in names]
    return calls or text(", ".join(done))


def tool(name, **options):
    async def call_async() -> str:
        return world.do(name)

    call = call_async if name == "mail" else lambda: world.do(name)
    return durable_tool(function_tool(call, name_override=name, **options))


def compacting(session):
    async def compact(**request):
        assert all(each.get("type") != "compaction" for each in request["input"])
        return SimpleNamespace(output=[SUMMARY | {"encrypted_content": str(len(request["input"]))}])

    return agents.OpenAIResponsesCompactionSession(
        "chat",
        session,
        client=SimpleNamespace(responses=SimpleNamespace(compact=compact)),
        compaction_mode="input",
        should_trigger_compaction=lambda found: len(found["session_items"]) >= 10,
    )


async def run_streamed(*arguments, **options):
    result = Runner.run_streamed(*arguments, **options)
    async for _ in result.stream_events():
        pass
    return result


@pytest.mark.long
@pytest.mark.parametrize("run", [Runner.run, run_streamed])
def test_a_run_pays_once_after_a_crash_at_any_record(run):
    clerk = Agent(
        name="clerk",
        instructions=lambda _, __: f"It is {next(clock)} o'clock.",
        model=model(settle),
        model_settings=agents.ModelSettings(retry=RETRY),
        tools=[tool("pay"), tool("mail"), tool("refund", needs_approval=True)],
    )

    class Clerk(HostedAgent):
        async def step(self, agent):
            session = compacting(HeadwaterSession("chat", self.hw, durable=True))
            given = agent.state.task
            if paused := agent.state.data.get("paused"):
                async with agent.change() as state:
                    if state.inbox.take("approval"):
                        state.data["approved"] = True
                if not agent.state.data.get("approved"):
                    return Wait("approval")
                given = await RunState.from_string(clerk, paused)
                given.approve(*given.get_interruptions())
            result = await run(clerk, given, session=session, run_config=CONFIG)
            if not result.interruptions:
                last = await run(clerk, "Thanks.", session=session, run_config=CONFIG)
                return Done([result.final_output, last.final_output])
            async with agent.change() as state:
                state.data["paused"] = result.to_state().to_string()
                state.step += 1
            return None

        async def decide_effects(self, agent, effects):
            await world.decide(agent, effects)

    def scenario(harness):
        def items():
            found = harness.state("openai-agents/chat").messages
            return [
                each.get("output") or each.get("name") or each.get("role") or each for each in found
            ]

        harness.start("order", kind=Clerk, task="Settle it.")
        before = items()
        assert not world.made["refund"]
        harness.send("order", "yes", topic="approval")
        return before, harness.result("order"), items()

    before, result, after = world.sweep(Clerk, scenario)
    assert before[:5] == ["user", "pay", "mail", "pay done", "mail done"]
    assert result == [ANSWER, "That took 9 items."]
    assert after == [SUMMARY | {"encrypted_content": "10"}]


def test_a_durable_session_reads_and_writes_once_after_a_crash_at_any_record():
    class Writer(HostedAgent):
        async def step(self, agent):
            session = HeadwaterSession("chat", self.hw, durable=True)
            before = await session.get_items()
            for _ in range(2):
                await session.add_items([{"n": 1}, {"n": 2}])
            return Done([before, await session.pop_item()])

    def scenario(harness):
        harness.start("writer", kind=Writer)
        assert harness.result("writer") == [[], {"n": 2}]
        assert [each["n"] for each in harness.state("openai-agents/chat").messages] == [1, 2, 1]

    assert crash_at_every_point(scenario, Writer) > 20


def twice(program, between=lambda: None):
    """The results of a step that is interrupted at its end, and of its repetition."""
    results = []

    async def attempt(agent):
        results.append(await program(agent))
        if len(results) == 1:
            raise asyncio.CancelledError

    with Harness() as harness:
        with pytest.raises(asyncio.CancelledError):
            harness.call("a", attempt)
        harness.crash()
        between()
        harness.call("a", attempt)
    return results


def calling(name, arguments=None):
    def respond(call):
        if done := outputs(call):
            return text(str(done))
        return [function_call(name, arguments or {}, call_id=world.call_id())]

    return model(respond)


@pytest.mark.parametrize(
    "output",
    [
        "\ud83d",
        None,
        {"b": [1.0], "a": {1: 2}},
        datetime.date(2026, 1, 2),
        agents.ToolOutputText(text="one"),
        (agents.ToolOutputImage(file_id="f"), {"type": "text", "text": "two"}),
    ],
    ids=ascii,
)
def test_the_model_sees_a_recorded_output_as_it_sees_the_tools_own(output):
    made = []

    def give():
        made.append(1)
        return output

    async def program(_, wrap=durable_tool):
        clerk = Agent(name="clerk", model=calling("give"), tools=[wrap(function_tool(give))])
        return outputs(
            SimpleNamespace(
                input=(await Runner.run(clerk, "Go.", run_config=CONFIG)).to_input_list()
            )
        )

    found = twice(program)
    assert made == [1]
    assert found == [asyncio.run(program(None, lambda each: each))] * 2


def test_a_real_client_is_asked_once():
    asked = []

    def reply(messages):
        asked.append(messages)
        return {"role": "assistant", "content": f"answer {len(asked)}"}

    async def program(_):
        async with AsyncOpenAI(base_url=variables["OPENAI_BASE_URL"], api_key="mock") as client:
            clerk = Agent(
                name="a", model=DurableModel(agents.OpenAIChatCompletionsModel("m", client))
            )
            results = [
                await run(clerk, "Hi.", run_config=CONFIG) for run in (Runner.run, run_streamed)
            ]
        return [each.to_input_list() for each in results], results[0].context_wrapper.usage

    with mock_server(reply) as variables:
        first, second = twice(program)
    assert first == second and len(asked) == 2


def test_parallel_agents_find_their_own_responses_in_any_order():
    names = ["French", "German"]

    async def program(_):
        shared = model(lambda call: text(f"{call.system_instructions} {next(clock)}"))
        team = [Agent(name=name, instructions=name, model=shared) for name in names]
        results = await asyncio.gather(*(Runner.run(a, "Hi.", run_config=CONFIG) for a in team))
        return {each.last_agent.name: each.final_output for each in results}

    first, second = twice(program, names.reverse)
    assert first == second


@pytest.mark.long
@pytest.mark.parametrize("nested", [False, True])
def test_a_run_that_diverges_stops_and_the_model_is_not_told(nested):
    world.reset()
    prompts = ["Pay.", "Pay now."]

    async def program(_):
        clerk = Agent(name="payer", model=calling("pay"), tools=[tool("pay")])
        if nested:
            payer = durable_tool(clerk.as_tool("payer", "Pays."))
            clerk = Agent(
                name="clerk", model=calling("payer", {"input": prompts[0]}), tools=[payer]
            )
        await Runner.run(clerk, prompts.pop(0), run_config=CONFIG)

    with pytest.raises(headwater.EffectUnknown):
        twice(program)
    assert world.made == {"pay": 1}


@pytest.mark.parametrize(
    ("arguments", "asks"), [({"euros": 5}, False), ({"euros": 500}, True), ({}, True)]
)
def test_a_policy_for_approvals_applies_as_without_the_wrapper(arguments, asks):
    async def is_large(_, parameters, __):
        return parameters.get("euros", 0) > 100

    @function_tool(needs_approval=is_large)
    def pay(euros: int = 9000) -> str:
        return "paid"

    for each in (pay, durable_tool(pay)):
        clerk = Agent(name="clerk", model=calling("pay", arguments), tools=[each])
        assert bool(asyncio.run(Runner.run(clerk, "Pay.", run_config=CONFIG)).interruptions) == asks


def test_what_cannot_be_wrapped_is_refused():
    with pytest.raises(headwater.ConfigError, match="get_model"):
        DurableModel("a-name")
    with pytest.raises(headwater.ConfigError, match="function_tool"):
        durable_tool(print)
