"""The harness for users' tests runs agents as a node does, and finds what a crash would break."""

import asyncio
from datetime import timedelta

import pytest

import headwater
from headwater import Done, HostedAgent, Wait
from headwater.errors import AgentFailed, AgentNotFound, ConfigError, EffectUnknown, InboxFull
from headwater.testing import Harness, crash_at_every_point


class Square(HostedAgent):
    max_attempts = 2

    async def step(self, agent):
        async def multiply(key):
            async with agent.effect("multiply", key=key, idempotent=True) as effect:
                return await effect.run(asyncio.sleep, 0, agent.state.task**2)

        return Done(max(await asyncio.gather(multiply("a"), multiply("b"))))


class Sum(HostedAgent):
    def step(self, agent):
        with agent.change(level="strong") as state:
            for message in state.inbox.take("number"):
                state.spawn(f"square-{message.payload}", kind=Square, task=message.payload)
            state.messages += [each.payload["value"] for each in state.inbox.take("children")]
            until = state.data.setdefault("until", agent.now() + timedelta(days=1))
        return Wait("*", until) if agent.now() < until else Done(agent.state.messages.copy())


def add_squares(harness):
    assert harness.start("sum", kind=Sum) and not harness.start("sum", kind=Sum)
    for number in (2, 3, 2):
        harness.send("sum", number, topic="number", key=f"key-{number}")
    harness.advance(86_399.999)
    with pytest.raises(AssertionError, match="not finished"):
        harness.result("sum")
    harness.advance(0.001)
    assert (harness.result("sum"), harness.inbox("sum")) == ([4, 9], [])


@pytest.mark.slow
def test_messages_children_and_waits_survive_a_crash_at_every_point():
    assert crash_at_every_point(add_squares, Sum, Square) > 40


def test_a_star_means_any_topic_as_in_a_wait():
    def take(agent):
        assert agent.wait_for_message("*", timeout=0)
        with agent.change() as state:
            return [each.payload for each in state.inbox.take("*")]

    with Harness(Sum) as harness:
        harness.start("sum", kind=Sum)
        harness.send("sum", 1, topic="other")
        assert harness.call("sum", take) == [1]


def test_misspelt_kinds_and_topics_are_named():
    with Harness(Sum) as harness:
        with pytest.raises(ConfigError, match="'Summ'"):
            harness.start("sum", kind="Summ")
        assert harness.start("sum", kind=Sum)
        harness.send("sum", 1, topic="nubmer")
        with pytest.raises(AssertionError, match=r"for any message until .*'nubmer'"):
            harness.result("sum")


def test_agents_are_found_by_their_labels():
    with Harness(Sum) as harness:
        for name, labels in (("c", {"user": 1}), ("b", {"user": 2}), ("a", None)):
            harness.start(name, kind=Sum, labels=labels)
        assert harness.agents(labels={"user": 1}) == ["c"]
        assert harness.agents(labels={"user": ...}) == ["b", "c"]
        assert (harness.labels("b"), harness.labels("none")) == ({"user": "2"}, {})


def test_it_works_inside_an_event_loop():
    async def test():
        add_squares(Harness(Sum, Square))

    asyncio.run(test())


@pytest.mark.parametrize(
    ("care", "error"), [("none", AssertionError), ("effect", EffectUnknown), ("decides", None)]
)
def test_a_payment_that_a_crash_repeats_or_leaves_unknown_is_found(care, error):
    bank = []

    class Payer(HostedAgent):
        def step(self, agent):
            if care == "none":
                bank.append(17)
            else:
                with agent.effect("pay", key="17") as effect:
                    effect.run(bank.append, 17)
            return Done()

        def decide_effects(self, agent, effects):
            if care == "decides":
                agent.effect.confirm("17", None) if bank else agent.effect.withdraw("17")

    def scenario(harness):
        bank.clear()
        harness.start("payer", kind=Payer)
        assert bank == [17]

    if error is None:
        assert crash_at_every_point(scenario, Payer) == 6
    else:
        with pytest.raises(error, match=r"crash_at=\d.*agent 'payer'"):
            crash_at_every_point(scenario, Payer)


def test_errors_are_raised_or_handled_as_on_a_node():
    with pytest.raises(TypeError):
        Harness(Square).start("square", kind=Square, task="x")
    with Harness(Sum, Square, retry=True) as harness:
        harness.start("sum", kind=Sum)
        harness.send("sum", "x", topic="number")
        assert len(harness.errors) == 1
        harness.advance("1d")
        assert (len(harness.errors), harness.result("sum")) == (2, [None])
        with pytest.raises(AgentFailed, match="TypeError"):
            harness.result("square-x")
        harness.call("sum", lambda agent: agent.delete())
        assert harness.agents() == []


def test_a_program_is_called_again_after_a_crash_even_with_a_change_in_parts():
    async def program(agent):
        if not agent.state.messages:
            async with agent.change() as state:
                state.messages.append("x" * 1_500_000)
        return (await agent.checkpoint()).version

    def scenario(harness):
        assert harness.call("large", program) == len(harness.state("large").messages) == 1

    assert crash_at_every_point(scenario) >= 10


def test_mistakes_are_named():
    class Busy(HostedAgent):
        async def step(self, agent):
            await headwater.AsyncClient(self.hw).send("busy", 1, key="once")

    harness = Harness(Busy, max_steps=20, max_inbox_messages=1)
    with pytest.raises(AssertionError, match="still busy"):
        harness.start("busy", kind=Busy)
    with pytest.raises(InboxFull):
        harness.send("busy", 2)
    with pytest.raises(AgentNotFound):
        harness.send("other", 1)
    with pytest.raises(ConfigError, match="lacks predict"):
        harness.hw.predict("busy")
    with pytest.raises(ConfigError, match="pass it to Harness"):
        harness.start("sum", kind=Sum)


def test_the_result_of_an_agent_whose_steps_fail_names_the_error():
    with Harness(Square, retry=True) as harness:
        harness.start("square", kind=Square, task="x")
        with pytest.raises(AssertionError, match=r"has not finished.*TypeError"):
            harness.result("square")
        harness.advance("1m")
        harness.crash()
        with pytest.raises(
            AgentFailed, match="no result: it is paused: 2 steps in a row failed: TypeError"
        ):
            harness.result("square")


def test_a_step_may_delete_its_agent():
    class Forgetful(HostedAgent):
        async def step(self, agent):
            await agent.delete(erase=True)
            return Done("forgotten")

    with Harness(Forgetful) as harness:
        harness.start("chat", kind=Forgetful)
        assert harness.agents() == []
