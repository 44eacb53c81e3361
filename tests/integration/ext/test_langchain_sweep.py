"""LangChain's and deepagents' hosted graphs after a crash at every record."""

import re

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import (
    HumanInTheLoopMiddleware,
    ModelFallbackMiddleware,
    ModelRetryMiddleware,
)
from langchain_core.exceptions import ContextOverflowError
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langchain_core.tools import StructuredTool

from headwater.ext.langchain import HeadwaterMiddleware
from headwater.ext.langgraph import HostedGraph
from tests.support.sweeps import ANSWER, ROUNDS, World

world = World()
ARGUMENTS = {
    "write_file": {"file_path": "/report.md", "content": "the report"},
    "task": {"description": "Pay.", "subagent_type": "payer"},
}


class Model(BaseChatModel):
    """Asks for the tools of each round, fails once in one, and finds another too long."""

    rounds: list = ROUNDS
    fails_in: int | None = None
    overflows_in: int | None = None

    @property
    def _llm_type(self):
        return "mock"

    def bind_tools(self, tools, **options):
        return self

    def _generate(self, messages, stop=None, run_manager=None, **options):
        done = {each.name: each.text for each in messages if each.type == "tool"}
        last = next((each for each in reversed(messages) if each.type == "tool"), None)
        at = next(
            (at + 1 for at, names in enumerate(self.rounds) if last and last.name in names), 0
        )
        if "Context Extraction" in messages[0].text:
            reply = AIMessage("the summary")
        elif at == self.fails_in and world.fails_now():
            raise ConnectionError
        elif at == self.overflows_in and any("An old order" in each.text for each in messages):
            raise ContextOverflowError("too long")
        elif at < len(self.rounds):
            calls = [
                {"name": name, "args": ARGUMENTS.get(name, {}), "id": world.call_id()}
                for name in self.rounds[at]
            ]
            reply = AIMessage("", tool_calls=calls)
        else:
            reply = AIMessage(", ".join(sorted(done.values())))
        return ChatResult(generations=[ChatGeneration(message=reply)])


def tool(name, is_async=False):
    def call() -> str:
        return world.do(name)

    async def call_async() -> str:
        return world.do(name)

    functions = (None, call_async) if is_async else (call, None)
    return StructuredTool.from_function(*functions, name=name, description=name)


def sweep(compiled):
    class Clerk(HostedGraph):
        graph = compiled

        async def decide_effects(self, agent, effects):
            await world.decide(agent, effects)

    def run(harness):
        harness.start("order", kind=Clerk, task={"messages": ["An old order. " * 99, "Settle it."]})
        (question,) = harness.state("order").data["interrupts"]
        assert not world.made["refund"]
        harness.send("order", {"decisions": [{"type": "approve"}]}, topic=question["id"])
        output = harness.result("order")
        files = output.get("files", {})
        return {
            "messages": [re.sub(r"call_\w+", "ID", each["content"]) for each in output["messages"]],
            "report": files.get("/report.md", {}).get("content"),
            "summaries": sum("conversation_history" in name for name in files),
        }

    return world.sweep(Clerk, run)


@pytest.mark.long
@pytest.mark.parametrize("how", ["retry", "fallback"])
def test_an_agent_pays_once_after_a_crash_at_any_record(how):
    recovery = {
        "retry": ModelRetryMiddleware(initial_delay=0.001, on_failure="error"),
        "fallback": ModelFallbackMiddleware(Model()),
    }[how]
    graph = create_agent(
        Model(fails_in=0),
        [tool("pay"), tool("mail", is_async=True), tool("refund")],
        middleware=[recovery, HumanInTheLoopMiddleware({"refund": True}), HeadwaterMiddleware()],
    )
    assert sweep(graph)["messages"][-1] == ANSWER


@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_deep_agent_keeps_its_files_and_its_summary_after_a_crash_at_any_record():
    from deepagents import create_deep_agent

    payer = {
        "name": "payer",
        "description": "Pays.",
        "system_prompt": "Pay.",
        "model": Model(rounds=[["pay"]]),
        "tools": [tool("pay")],
        "middleware": [HeadwaterMiddleware()],
    }
    rounds = [["task", "mail", "write_file"], ["look"], ["refund"]]
    look = StructuredTool.from_function(lambda: "nothing", name="look", description="Looks.")
    retry = ModelRetryMiddleware(
        retry_on=(ConnectionError,), initial_delay=0.001, on_failure="error"
    )
    graph = create_deep_agent(
        Model(rounds=rounds, fails_in=1, overflows_in=2),
        [tool("mail"), tool("refund"), look],
        subagents=[payer],
        interrupt_on={"refund": True},
        middleware=[retry, HeadwaterMiddleware(idempotent=["task", "write_file", "look"])],
    )
    end = sweep(graph)
    assert (end["report"], end["summaries"]) == ("the report", 1)
    assert "pay done" in end["messages"]
