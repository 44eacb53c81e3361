"""A replayed run of the OpenAI Agents SDK equals the same run without the wrappers."""

import asyncio
import json
from copy import deepcopy

import agents
import httpx
import pytest
from agents import Agent, ModelSettings, RunConfig, Runner, Usage, function_tool
from agents.testing import ModelStep, ScriptedModel, assistant_message, function_call
from openai import AsyncOpenAI
from pydantic import BaseModel

from headwater.ext import openai_agents
from headwater.ext.openai_agents import DurableModel, durable_tool
from tests.integration.ext.test_openai_agents_sweep import run_streamed, twice

CONFIG = RunConfig(tracing_disabled=True)
PROGRESS, ANSWER = assistant_message("Checking."), assistant_message("Valid.", item_id="answer")
DEADLINE = "reasoning_deadline_exceeded"

either_way = pytest.mark.parametrize("run", [Runner.run, run_streamed])
with_decisions = pytest.mark.skipif(
    not hasattr(agents.Model, "with_turn_decision"), reason="needs openai-agents 0.30"
)


def outcome(result):
    return {
        "output": result.final_output,
        "checkpoint": getattr(result, "checkpoint_reason", None),
        "items": result.to_input_list(),
        "usage": result.context_wrapper.usage,
        "responses": [
            (each.request_id, each.raw_usage, each.to_input_items())
            for each in result.raw_responses
        ],
    }


def replayed(run, make_model, tools=(), **settings):
    """The outcome without wrappers, which a recorded run and its replay must have too."""

    async def program(model, tools):
        clerk = Agent("clerk", model=model, tools=tools, model_settings=ModelSettings(**settings))
        return outcome(await run(clerk, "Check.", run_config=CONFIG))

    expected = asyncio.run(program(make_model(), list(tools)))
    models = [make_model(), ScriptedModel([])]
    wrapped = [durable_tool(each) for each in tools]
    assert twice(lambda _: program(DurableModel(models.pop(0)), wrapped)) == [expected] * 2
    return expected


def edited(edit, *steps):
    """A model whose streams end with ``edit(event)``."""

    class Edited(ScriptedModel):
        async def stream_response(self, *args, **options):
            async for event in super().stream_response(*args, **options):
                yield edit(event) if event.type == "response.completed" else event

    return Edited(steps)


@with_decisions
@either_way
def test_a_run_continues_after_a_progress_message(run):
    steps = [ModelStep(output=[PROGRESS], end_turn=False), [ANSWER]]
    assert replayed(run, lambda: ScriptedModel(steps))["output"] == "Valid."


@with_decisions
@either_way
def test_a_run_pauses_at_a_checkpoint(run):
    steps = [ModelStep(output=[PROGRESS], checkpoint_reason="pause")]
    assert replayed(run, lambda: ScriptedModel(steps))["checkpoint"] == "pause"


@either_way
@pytest.mark.parametrize("tokens", [0, 7])
def test_request_ids_and_usage_are_replayed(run, tokens):
    usage = Usage(requests=3, input_tokens=tokens, total_tokens=tokens)
    step = ModelStep(output=[ANSWER], usage=usage, request_id="req-1", raw_usage={"cost": 2})
    found = replayed(run, lambda: ScriptedModel([step]), preserve_raw_usage=True)
    assert (found["usage"].requests, *found["responses"][0][:2]) == (3, "req-1", {"cost": 2})


def test_output_that_only_the_events_of_its_items_have_is_replayed():
    def emptied(event):
        event.response.output = []
        return event

    assert replayed(run_streamed, lambda: edited(emptied, [ANSWER]))["output"] == "Valid."


@with_decisions
def test_a_rejected_response_is_not_recorded():
    def rejected(event):
        control = agents.items._StreamResponseControl(rejected=True)
        object.__setattr__(event, "_agents_control", control)
        return event

    models = [edited(rejected, [PROGRESS]), ScriptedModel([[ANSWER]])]

    async def program(agent):
        clerk = Agent("clerk", model=DurableModel(models.pop(0)))
        try:
            return (await run_streamed(clerk, "Check.", run_config=CONFIG)).final_output
        except agents.ModelBehaviorError:
            return "rejected"

    assert twice(program) == ["rejected", "Valid."]


def served(*responses):
    """OpenAI's own model class, whose requests get these responses."""
    waiting = [{"id": "r", "object": "response", **each} for each in deepcopy(responses)]

    def reply(request):
        response, headers = waiting.pop(0), {"x-request-id": "req-1"}
        if not json.loads(request.content).get("stream"):
            return httpx.Response(200, json=response, headers=headers)
        event = {"type": f"response.{response['status']}", "response": response}
        return httpx.Response(200, text=f"data: {json.dumps(event)}\n\n", headers=headers)

    transport = httpx.AsyncClient(transport=httpx.MockTransport(reply))
    client = AsyncOpenAI(base_url="http://127.0.0.1/v1", api_key="mock", http_client=transport)
    return agents.OpenAIResponsesModel("m", client)


COMMENTARY = PROGRESS.model_dump(exclude_none=True) | {"phase": "commentary"}
COMPLETED = {"status": "completed", "output": [ANSWER.model_dump(exclude_none=True)]}
CONTINUED = {"status": "completed", "output": [COMMENTARY], "end_turn": False}
PAUSED = {
    "status": "incomplete",
    "output": [COMMENTARY],
    "incomplete_details": {"reason": DEADLINE},
}
PERSISTENT = {"experimental": {"persistent": {"deadline": "24h"}}}


@with_decisions
@either_way
def test_persistent_reasoning_continues_and_pauses(run):
    found = replayed(run, lambda: served(CONTINUED, PAUSED), reasoning=PERSISTENT)
    assert (found["checkpoint"], len(found["responses"])) == (DEADLINE, 2)


@with_decisions
@either_way
def test_a_configuration_update_keeps_its_place_in_the_output(run):
    update = {"type": "configuration_update", "id": "update"}
    response = COMPLETED | {"output": [update, *COMPLETED["output"]]}
    items = replayed(run, lambda: served(response))["responses"][0][2]
    assert [each["type"] for each in items] == ["configuration_update", "message"]


@with_decisions
@either_way
def test_a_resumed_run_counts_its_turns(run):
    async def turns(wrap):
        model = wrap(served(PAUSED, PAUSED))
        clerk = Agent("clerk", model=model, model_settings=ModelSettings(reasoning=PERSISTENT))
        state = (await run(clerk, "Check.", run_config=CONFIG)).to_state()
        return (await run(clerk, state, run_config=CONFIG)).to_state().to_json()["current_turn"]

    assert twice(lambda _: turns(DurableModel)) == [asyncio.run(turns(lambda model: model))] * 2


class Receipt(BaseModel):
    number: int


def test_the_error_message_of_a_tool_need_not_fit_its_schema():
    @function_tool(output_type=Receipt)
    def pay(cents: int) -> Receipt:
        return Receipt(number=cents)

    steps = [[function_call("pay", {"cents": "many"}, call_id="c")], [ANSWER]]
    assert replayed(Runner.run, lambda: ScriptedModel(steps), [pay])["output"] == "Valid."


@either_way
def test_results_of_earlier_releases_are_replayed(run, monkeypatch):
    output = COMPLETED["output"]
    response = {"output": output, "usage": {}, "response_id": "r", "_omitted_mcp_arguments": {}}
    event = {"type": "response.completed", "response": {"id": "r", "output": output}}
    monkeypatch.setattr(openai_agents, "dump_response", lambda _: response)
    monkeypatch.setattr(openai_agents, "dump_stream", lambda *_: event)
    clerk = Agent("clerk", model=DurableModel(ScriptedModel([[ANSWER]])))
    results = twice(lambda _: run(clerk, "Check.", run_config=CONFIG))
    assert [each.final_output for each in results] == ["Valid."] * 2
