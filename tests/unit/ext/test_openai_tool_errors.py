"""The error of a `durable_tool` is no outcome."""

import asyncio

import pytest
from agents import Agent, ModelBehaviorError, Runner, function_tool, set_tracing_disabled
from agents.testing import ScriptedModel, assistant_message, function_call

import headwater
from headwater.ext.openai_agents import DurableModel, durable_tool
from headwater.testing import Harness


def run(error, first='{"invoice": 17}', idempotent=False, **options):
    @function_tool(**options)
    async def pay(invoice: int) -> str:
        paid.append(invoice)
        if len(paid) == 1 and error == "hangs":
            await asyncio.sleep(60)
        if len(paid) == 1 and error:
            raise error
        return "paid"

    async def consult():
        return (await Runner.run(clerk, "Pay invoice 17.")).final_output

    @headwater.function
    async def errand(ctx):
        return await ctx.run(consult, idempotent=True)

    set_tracing_disabled(True)
    calls = enumerate([first, '{"invoice": 17}'])
    replies = [[function_call("pay", each, call_id=str(n))] for n, each in calls]
    model = DurableModel(ScriptedModel([*replies, [assistant_message("Paid.")]]))
    paid, clerk = [], Agent("clerk", model=model, tools=[durable_tool(pay, idempotent=idempotent)])
    with Harness(errand, retry=True) as h:
        h.start("e", kind=errand)
        h.advance("5m")
        return h.status("e"), len(paid)


@pytest.mark.parametrize(
    ("error", "options"),
    [
        (TimeoutError(), {}),
        (TimeoutError(), {"failure_error_function": lambda *_: "Please try again."}),
        (ModelBehaviorError("of a run within the tool"), {}),
        ("hangs", {"timeout": 0.01}),
    ],
)
def test_a_tool_that_fails_is_unknown(error, options):
    assert run(error, **options) == ("stopped", 1)


@pytest.mark.parametrize("arguments", ['{"invoice": "many"}', "{"])
def test_the_model_learns_of_rejected_arguments(arguments):
    assert run(None, arguments) == ("done", 1)


def test_the_model_learns_of_an_idempotent_tools_error():
    assert run(TimeoutError(), idempotent=True) == ("done", 2)
