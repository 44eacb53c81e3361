"""A fork within a durable run of the OpenAI Agents SDK continues that run in its own session."""

import asyncio
from itertools import count

import pytest
from agents import Agent, RunConfig, Runner, function_tool
from agents.testing import ModelStep, ScriptedModel, assistant_message, function_call

import headwater
from headwater import Done, HostedAgent
from headwater.ext import openai_agents
from headwater.ext.openai_agents import DurableModel, HeadwaterSession, durable_tool
from headwater.state.conversations import SESSION_WRITES_KEPT, session_effects
from headwater.testing import Harness

RUN = ["user", "function_call", "function_call_output", "assistant"]
MOMENTS = 7
"""Before and after each of a run's three writes, and after the run."""


class Shop:
    """Its model has an order paid. At the given moment of a run, it calls ``act``."""

    def __init__(self, monkeypatch, moment, act):
        self.paid, self._ids = [], count()
        self._moments, self._moment, self._act = count(), moment, act
        update = openai_agents.update

        def watched(*args):
            self.pass_moment()
            result = update(*args)
            self.pass_moment()
            return result

        monkeypatch.setattr(openai_agents, "update", watched)

    def pass_moment(self):
        if next(self._moments) == self._moment:
            self._act()

    async def run(self, hw, session_id):
        def respond(call):
            if call.input[-1].get("role") == "user":
                return [function_call("pay", {}, call_id=f"call-{next(self._ids)}")]
            return [assistant_message("Paid.", item_id=f"item-{next(self._ids)}")]

        @function_tool
        async def pay():
            self.paid.append(headwater.current_agent().agent_id)
            return "ok"

        model = DurableModel(ScriptedModel([ModelStep.respond(respond)] * 2))
        clerk = Agent("clerk", model=model, tools=[durable_tool(pay)])
        session = HeadwaterSession(session_id, hw, durable=True)
        await Runner.run(
            clerk, "Pay.", session=session, run_config=RunConfig(tracing_disabled=True)
        )
        self.pass_moment()


def test_the_stored_names_of_a_sessions_effects_stay():
    assert (
        session_effects("openai-agents/ä") == f"session/{openai_agents._digest('openai-agents/ä')}/"
    )


def items(hw, name):
    found = asyncio.run(HeadwaterSession(name, hw).get_items())
    return [each.get("role") or each["type"] for each in found]


def fork(hw, name, new_name):
    hw.fork(name, hw.recover(name).version, new_name)


@pytest.mark.parametrize("moment", range(MOMENTS))
@pytest.mark.parametrize("style", ["class", "function"])
def test_a_fork_repeats_no_item_and_no_call(monkeypatch, style, moment):
    def fork_twice():
        fork(harness.hw, "a", "b")
        fork(harness.hw, "b", "c")
        paid_before.extend(shop.paid)

    class Clerk(HostedAgent):
        async def step(self, agent):
            await shop.run(self.hw, agent.agent_id)
            return Done(None)

    async def run(name):
        await shop.run(harness.hw, name)

    @headwater.function
    async def clerk(ctx):
        await ctx.run(lambda: run(ctx.agent_id), idempotent=True)

    shop, paid_before = Shop(monkeypatch, moment, fork_twice), []
    kind = Clerk if style == "class" else clerk
    with Harness(kind) as harness:
        for name in "abc":
            harness.start(name, kind=kind)
            assert (harness.status(name), items(harness.hw, name)) == ("done", RUN)
    assert shop.paid == (["a"] if paid_before else ["a", "b", "c"])


@pytest.mark.parametrize("moment", range(MOMENTS))
def test_a_fork_of_a_past_version_completes_the_session_that_it_was_given(monkeypatch, moment):
    def copy_session():
        if moment:
            fork(hw, "openai-agents/a", "openai-agents/b")
        else:  # the origin's has not begun
            with hw.agent("openai-agents/b") as session, session.change() as state:
                state.status = "empty"

    async def program(agent):
        await shop.run(hw, agent.agent_id)

    shop = Shop(monkeypatch, moment, copy_session)
    with Harness() as harness:
        hw = harness.hw
        harness.call("a", program)
        version = hw.recover("a").version
        with hw.agent("a") as agent, agent.change() as state:
            state.step += 1
        hw.fork("a", version, "b")
        harness.call("b", program)
        assert (items(hw, "b"), shop.paid) == (RUN, ["a"])


@pytest.mark.parametrize("moment", range(MOMENTS))
@pytest.mark.parametrize("later_effects", [False, True])
def test_a_session_that_is_newer_than_the_fork_repeats_no_item(monkeypatch, moment, later_effects):
    async def program(agent):
        await shop.run(hw, agent.agent_id)

    versions = []
    shop = Shop(monkeypatch, moment, lambda: versions.append(hw.recover("a").version))
    with Harness() as harness:
        hw = harness.hw
        harness.call("a", program)
        fork(hw, "openai-agents/a", "openai-agents/b")
        has_every_token = later_effects or moment >= 4
        if not has_every_token:
            with pytest.raises(headwater.AgentExists, match="items from after that version"):
                hw.fork("a", versions[0], "b", later_effects=False)
            assert hw._recovery.recover_or_empty("b").head.sequence == 0  # not even claimed
            hw.delete("openai-agents/b")
            hw.fork("openai-agents/a", 1, "openai-agents/b")
        hw.fork("a", versions[0], "b", later_effects=later_effects)
        harness.call("b", program)
        assert items(hw, "b") == RUN


def test_a_session_that_has_forgotten_the_forks_writes_is_refused(monkeypatch):
    async def program(agent):
        await shop.run(hw, agent.agent_id)
        session = HeadwaterSession("a", hw, durable=True)
        for number in range(SESSION_WRITES_KEPT):
            await session.add_items([{"role": "user", "content": str(number)}])

    versions = []
    shop = Shop(monkeypatch, 3, lambda: versions.append(hw.recover("a").version))
    with Harness() as harness:
        hw = harness.hw
        harness.call("a", program)
        fork(hw, "openai-agents/a", "openai-agents/b")
        with pytest.raises(headwater.AgentExists, match="items from after that version"):
            hw.fork("a", versions[0], "b", later_effects=False)
