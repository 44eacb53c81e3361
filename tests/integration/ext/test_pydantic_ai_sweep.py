"""Pydantic AI's runs after a crash at every record."""

import uuid

import pytest
from pydantic_ai import (
    Agent,
    DeferredToolRequests,
    DeferredToolResults,
    ModelMessagesTypeAdapter,
    ModelRequest,
    ModelResponse,
    TextPart,
    Tool,
    ToolCallPart,
    UserPromptPart,
)
from pydantic_ai.capabilities import ModelFallback, ProcessHistory, RetryOnModelErrors
from pydantic_ai.exceptions import ModelHTTPError
from pydantic_ai.models.function import FunctionModel

import headwater
from headwater.ext.pydantic_ai import HeadwaterDurability
from headwater.testing import Harness
from tests.support.sweeps import ANSWER, ROUNDS, World

world = World()


def answer(messages, _):
    done = sorted(p.content for m in messages for p in m.parts if p.part_kind == "tool-return")
    if tools := next((each for each in ROUNDS if f"{each[0]} done" not in done), None):
        return ModelResponse([ToolCallPart(name, {}, world.call_id()) for name in tools])
    return ModelResponse([TextPart(", ".join(done))])


def overloaded_once(messages, info):
    if world.fails_now():
        raise ModelHTTPError(503, "large")
    return answer(messages, info)


def tool(name):
    async def call() -> str:
        return world.do(name)

    return Tool(call, name=name, requires_approval=name == "refund")


def summarise(messages):
    return [ModelRequest([UserPromptPart(f"Summary {uuid.uuid4()}")]), *messages[1:]]


def clerk(how):
    small = FunctionModel(answer, model_name="small")
    retry = RetryOnModelErrors(retry_on=ModelHTTPError, initial_delay=0.001)
    capabilities = {
        "retry": [retry],
        "fallback": [ModelFallback(small)],
        "summary": [retry, ProcessHistory(summarise)],
        "own loop": [],
    }[how]
    return Agent(
        FunctionModel(overloaded_once, model_name="large"),
        name="clerk",
        tools=[tool(name) for names in ROUNDS for name in names],
        output_type=[str, DeferredToolRequests],
        capabilities=[*capabilities, HeadwaterDurability(models={"small": small})],
    )


def hosted(ai, prompt=lambda: "Settle the order."):
    class Clerk(headwater.HostedAgent):
        async def decide_effects(self, agent, effects):
            await world.decide(agent, effects)

        async def step(self, agent):
            data = agent.state.data
            given = {"user_prompt": prompt()}
            if "history" in data:
                given = {
                    "message_history": ModelMessagesTypeAdapter.validate_json(data["history"]),
                    "deferred_tool_results": DeferredToolResults(approvals={data["asked"]: True}),
                }
            try:
                result = await ai.run(**given)
            except ModelHTTPError:
                result = await ai.run(**given)
            async with agent.change() as state:
                state.step += 1
                if isinstance(result.output, str):
                    state.then(headwater.Done(result.output))
                else:
                    asked = result.output.approvals[0].tool_call_id
                    state.data.update(history=result.all_messages_json(), asked=asked)
                    state.then(headwater.Wait(["approval"]))

    return Clerk


@pytest.mark.slow
@pytest.mark.parametrize(
    "how",
    [
        "retry",
        *(pytest.param(e, marks=pytest.mark.long) for e in ("fallback", "own loop", "summary")),
    ],
)
def test_nothing_is_paid_twice_after_a_crash_at_any_record(how):
    kind = hosted(clerk(how))

    def run(harness):
        harness.start("order", kind=kind)
        assert not world.made["refund"]
        harness.send("order", "yes", topic="approval")
        return harness.result("order")

    assert world.sweep(kind, run) == ANSWER


def test_a_run_with_another_prompt_stops_before_it_pays_again():
    def dies_after_the_tools(messages):
        if len(messages) > 1 and not harness.errors:
            raise OSError
        return messages

    ai = Agent(
        FunctionModel(answer),
        name="clerk",
        tools=[tool("pay"), tool("mail")],
        capabilities=[ProcessHistory(dies_after_the_tools), HeadwaterDurability()],
    )
    kind = hosted(ai, lambda: f"It is {uuid.uuid4()} o'clock.")
    world.reset()
    with Harness(kind, retry=True, effects_wait="20ms") as harness:
        harness.start("order", kind=kind)
        harness.advance("1m")
        assert "has diverged" in repr(harness.errors[1])
        assert world.made == {"pay": 1, "mail": 1}
