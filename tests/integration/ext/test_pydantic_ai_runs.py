"""Pydantic AI's runs on the effect ledger."""

import asyncio
from uuid import uuid4

import pytest
from pydantic_ai import Agent, DeferredToolResults, ModelResponse, TextPart, ToolCallPart
from pydantic_ai.durable_exec.conformance import DurableEngineSuite, EngineRun
from pydantic_ai.models.function import FunctionModel

import headwater
from headwater import AsyncClient, EffectUnknown
from headwater.ext.pydantic_ai import HeadwaterDurability
from headwater.state.runtime.ledger import recorded_effects

pytestmark = pytest.mark.kafka


@pytest.fixture
def anyio_backend():
    return "asyncio"


def effects_of(hw, name):
    return list(recorded_effects(hw.recover(name).agent.document["tool_contexts"]))


class Engine:
    name = "Headwater"
    durability = HeadwaterDurability

    def __init__(self, hw):
        self.hw = hw

    async def run(self, agent, prompt):
        self.call = lambda: agent.run(prompt)
        return await self.recover(EngineRun(str(uuid4()), ""))

    async def recover(self, run, *, after=None):
        async with AsyncClient(self.hw).agent(run.id) as agent:
            for effect in [] if after is None else effects_of(self.hw, run.id)[after:]:
                await agent.effect.withdraw(effect.key)
            try:
                output = (await self.call()).output
            except Exception as error:  # noqa: BLE001 - the suite judges it
                output = error
        return EngineRun(run.id, output, [each.name for each in effects_of(self.hw, run.id)])


class TestConformance(DurableEngineSuite):
    @pytest.fixture
    def engine(self, hw):
        return Engine(hw)


def clerk(calls, failing=(), **options):
    """Pays the words of its prompt in parallel, and answers with the receipts."""

    def model(messages, _):
        calls.append("model")
        texts = [part.content for part in messages[-1].parts]
        if messages[-1].parts[0].part_kind == "tool-return":
            return ModelResponse([TextPart(" ".join(texts))])
        return ModelResponse([ToolCallPart("pay", {"who": who}) for who in texts[0].split()])

    async def pay(who: str):
        calls.append(who)
        if who in failing:
            raise OSError("no answer")
        return who.upper()

    return Agent(
        FunctionModel(model),
        name="clerk",
        instructions=lambda: f"It is {uuid4()} o'clock",
        tools=[pay],
        capabilities=[HeadwaterDurability(**options)],
    )


def run(hw, name, agent, *prompts, **options):
    async def runs():
        async with AsyncClient(hw).agent(name):
            return await asyncio.gather(*(agent.run(each, **options) for each in prompts))

    return [each.output for each in asyncio.run(runs())]


def test_parallel_runs_find_their_results_in_another_order(hw, other):
    calls = []
    assert run(hw, "order", clerk(calls), "a b", "c", "c") == ["A B", "C", "C"]
    assert sorted(calls) == ["a", "b", "c", "c", *["model"] * 6]
    assert run(other, "order", clerk(calls), "c", "c", "a b") == ["C", "C", "A B"]
    assert len(calls) == 10


def test_another_history_or_step_is_another_run(hw):
    calls = []
    history = asyncio.run(clerk([]).run("z")).all_messages()
    run(hw, "again", clerk(calls), "a")
    run(hw, "again", clerk(calls), "a", message_history=history)
    with hw.agent("again") as agent, agent.change() as state:
        state.step += 1
    run(hw, "again", clerk(calls), "a")
    assert calls.count("a") == 3
    assert len(effects_of(hw, "again")) == 3


def test_an_approval_does_not_get_the_answer_to_an_earlier_denial(hw):
    calls = []
    history = asyncio.run(clerk([]).run("a")).all_messages()[:2]

    def decide(approved):
        given = DeferredToolResults(approvals={history[1].parts[0].tool_call_id: approved})
        options = {"message_history": history, "deferred_tool_results": given}
        return run(hw, "decided", clerk(calls), None, **options)[0]

    assert "denied" in decide(False)
    assert decide(True) == decide(True) == "A"
    assert calls == ["model", "a", "model"]


def test_a_hosted_step_that_has_returned_is_not_replayed(hw):
    calls = []
    for _ in range(2):
        with hw.agent("polling") as agent:
            asyncio.run(clerk(calls).run("a"))
            agent.effect._end_step(agent.effect._returned_in_step())
    assert calls.count("a") == 2


def test_a_tool_that_raised_is_unknown_until_it_is_confirmed(hw):
    calls = []
    with pytest.raises(OSError):
        run(hw, "unknown", clerk(calls, failing="a"), "a")
    with pytest.raises(EffectUnknown):
        run(hw, "unknown", clerk(calls), "a")
    with hw.agent("unknown") as agent:
        (effect,) = agent.effect.pending()
        agent.effect.confirm(effect.key, "found")
    assert run(hw, "unknown", clerk(calls), "a") == ["found"]
    assert calls == ["model", "a", "model"]


@pytest.mark.parametrize("idempotent", [True, "pay", ["pay"]])
def test_an_idempotent_tool_is_repeated(hw, idempotent):
    calls, name = [], uuid4()
    with pytest.raises(OSError):
        run(hw, name, clerk(calls, failing="a", idempotent=idempotent), "a")
    assert run(hw, name, clerk(calls, idempotent=idempotent), "a") == ["A"]
    assert calls == ["model", "a", "a", "model"]


def test_the_names_of_effects_stay(hw):
    run(hw, "names", clerk([]), "a")
    assert effects_of(hw, "names")[0].key == "clerk__model.request/b6b4c26351b13e2b/1@0"


def test_the_current_agent_is_the_innermost_claimed_one(hw):
    with hw.agent("outer") as outer:
        with hw.agent("inner") as inner, hw.agent("shared", claim=None):
            assert headwater.current_agent() is inner
        assert headwater.current_agent() is outer
    assert headwater.current_agent() is None
