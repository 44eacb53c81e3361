import asyncio
import operator
import uuid
from typing import Annotated

import pytest
from langchain.agents import AgentState, create_agent
from langchain.agents.middleware import AgentMiddleware
from langchain.tools import ToolRuntime
from langchain_core.language_models import FakeListChatModel
from langchain_core.messages import ToolMessage
from langgraph.config import get_config
from langgraph.types import Command, interrupt

import headwater
from headwater.ext.langchain import HeadwaterMiddleware
from headwater.ext.langgraph import HeadwaterSaver
from tests.support.clusters import fresh_config
from tests.support.graphs import AES, on
from tests.support.killed_graphs import NotingModel, calls, note

pytestmark = pytest.mark.kafka

TASK = {"messages": ["Pay 1."]}


@pytest.fixture(scope="module")
def config(headwater_kafka):
    """With a long lease, so that only the tests make calls fail."""
    return fresh_config(
        headwater_kafka, profile="default", lease="30s", partitions=1, effects_wait="50ms"
    )


@pytest.fixture(params=["sync", "async"])
def run(request, hw, tmp_path, monkeypatch):
    """Runs a graph in a new session of the same agent; returns the last message."""
    monkeypatch.setenv("CALLS", str(tmp_path / "calls"))

    def run(graph, given, durability="sync"):
        graph.checkpointer = HeadwaterSaver(hw, serde=AES)
        with hw.agent(run.name):
            if request.param == "sync":
                output = graph.invoke(given, on(run.name), durability=durability)
            else:
                output = asyncio.run(graph.ainvoke(given, on(run.name), durability=durability))
        run.output = output
        return output["messages"][-1].content

    run.name = uuid.uuid4().hex
    return run


class LosesEachResultOnce(AgentMiddleware):
    """Fails after the ledger has a result, and before LangGraph has it."""

    lost = False

    def _after(self, result):
        self.lost = not self.lost
        if self.lost:
            raise ConnectionError
        return result

    def wrap_model_call(self, request, handler):
        return self._after(handler(request))

    async def awrap_model_call(self, request, handler):
        return self._after(await handler(request))

    wrap_tool_call, awrap_tool_call = wrap_model_call, awrap_model_call


def test_no_finished_call_is_repeated(hw, run):
    def pay(invoice: int, runtime: ToolRuntime) -> Command:
        """Pay."""
        note(invoice)
        return Command(
            update={"messages": [ToolMessage("paid", tool_call_id=runtime.tool_call_id)]}
        )

    middleware = [LosesEachResultOnce(), HeadwaterMiddleware()]
    graph = create_agent(NotingModel(), [pay], middleware=middleware)
    for given in (TASK, None, None):
        with pytest.raises(ConnectionError):
            run(graph, given)
    assert run(graph, None) == "1 invoices are paid."
    assert calls() == ["model", "1", "model"]
    assert "invoices" not in repr(hw.recover(run.name).state.tool_contexts)


@pytest.mark.parametrize("idempotent", [[], ["pay"]])
def test_a_tool_that_did_not_return_is_repeated_only_if_idempotent(hw, run, idempotent):
    def pay(invoice: int) -> str:
        """Pay."""
        note(invoice)
        if calls().count("1") == 1:
            raise ConnectionError
        return "paid"

    middleware = [HeadwaterMiddleware(idempotent=idempotent)]
    graph = create_agent(NotingModel(), [pay], middleware=middleware)
    with pytest.raises(ConnectionError):
        run(graph, TASK)
    if not idempotent:
        with pytest.raises(headwater.EffectUnknown) as unknown:
            run(graph, None)
        with hw.agent(run.name) as agent:
            agent.effect.confirm(unknown.value.effects[0].key, "paid")
    assert run(graph, None) == "1 invoices are paid."
    assert calls().count("1") == 1 + len(idempotent)


def test_a_tool_may_interrupt(run):
    def pay(invoice: int) -> str:
        """Pay."""
        return interrupt(invoice)

    graph = create_agent(NotingModel(), [pay], middleware=[HeadwaterMiddleware()])
    run(graph, TASK)
    assert run(graph, Command(resume="paid")) == "1 invoices are paid."


def test_it_needs_stored_checkpoints_but_only_within_an_agent(run):
    graph = create_agent(NotingModel(), middleware=[HeadwaterMiddleware()])
    graph.invoke({"messages": ["Hello"]})
    with pytest.raises(headwater.ConfigError, match="durability='sync'"):
        run(graph, TASK, "async")
    assert calls() == ["model"]


class Reviews(AgentMiddleware):
    """Asks a person about each answer of the model."""

    def wrap_model_call(self, request, handler):
        response = handler(request)
        interrupt(response.result[0].content)
        return response


def test_the_answer_that_was_reviewed_is_the_one_that_is_used(hw):
    model = FakeListChatModel(responses=["reviewed", "unseen"])
    middleware = [Reviews(), HeadwaterMiddleware()]
    graph = create_agent(model, middleware=middleware, checkpointer=HeadwaterSaver(hw))
    with hw.agent("review"):
        for given in (TASK, Command(resume="yes")):
            output = graph.invoke(given, on("review"), durability="sync")
    assert output["messages"][-1].content == "reviewed"


@pytest.mark.parametrize(("idempotent", "made"), [(False, [1, 2]), (True, [1, 2, 2])])
@pytest.mark.long
def test_other_middleware_may_call_a_tool_several_times(run, idempotent, made):
    paid = []

    def pay(invoice: int) -> str:
        """Pay."""
        paid.append(invoice)
        return "paid"

    def requests(first):
        other = first.override(tool_call=first.tool_call | {"args": {"invoice": 2}})
        return first, other, other

    class Several(AgentMiddleware):
        def wrap_tool_call(self, request, handler):
            results = [handler(each) for each in requests(request)]
            interrupt("continue?")
            return results[-1]

        async def awrap_tool_call(self, request, handler):
            results = [await handler(each) for each in requests(request)]
            interrupt("continue?")
            return results[-1]

    middleware = [Several(), HeadwaterMiddleware(idempotent=idempotent)]
    graph = create_agent(NotingModel(), [pay], middleware=middleware)
    run(graph, TASK)
    assert run(graph, Command(resume="yes")) == "1 invoices are paid."
    assert paid == made


class LosesToolResults(LosesEachResultOnce):
    def wrap_model_call(self, request, handler):
        return handler(request)

    async def awrap_model_call(self, request, handler):
        return await handler(request)


def test_a_replayed_tool_writes_to_its_channels_again(run):
    class State(AgentState):
        files: Annotated[list, operator.add]

    def pay(invoice: int) -> str:
        """Pay."""
        note(invoice)
        get_config()["configurable"]["__pregel_send"]([("files", ["receipt.txt"])])
        return "paid"

    middleware = [LosesToolResults(), HeadwaterMiddleware()]
    graph = create_agent(NotingModel(), [pay], middleware=middleware, state_schema=State)
    with pytest.raises(ConnectionError):
        run(graph, TASK)
    run(graph, None)
    assert (run.output["files"], calls().count("1")) == (["receipt.txt"], 1)


@pytest.mark.long
def test_the_answer_to_a_replayed_tool_reaches_no_later_question(run):
    answers = []

    def pay(invoice: int) -> str:
        """Pay."""
        return interrupt("pay?")

    class Publishes(AgentMiddleware):
        def _ask(self, result):
            answers.append((result.content, interrupt("publish?")))
            return result

        def wrap_tool_call(self, request, handler):
            return self._ask(handler(request))

        async def awrap_tool_call(self, request, handler):
            return self._ask(await handler(request))

    graph = create_agent(NotingModel(), [pay], middleware=[Publishes(), HeadwaterMiddleware()])
    for given in (TASK, Command(resume="paid"), Command(resume="no")):
        run(graph, given)
    assert answers == [("paid", "no")]


def test_a_new_run_does_not_repeat_a_call_that_its_thread_lacks(run):
    class AlwaysPays(NotingModel):
        def _generate(self, messages, stop=None, run_manager=None, **options):
            return super()._generate(messages[-1:])

    def pay(invoice: int) -> str:
        """Pay."""
        note(invoice)
        return "paid"

    graph = create_agent(
        AlwaysPays(), [pay], middleware=[LosesToolResults(), HeadwaterMiddleware()]
    )
    with pytest.raises(ConnectionError):
        run(graph, TASK)
    with pytest.raises(headwater.EffectUnknown, match="has diverged"):
        run(graph, TASK)
    assert calls().count("1") == 1
