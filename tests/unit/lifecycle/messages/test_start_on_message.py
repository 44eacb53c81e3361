"""Send with start on a Harness."""

import pytest

import headwater
from headwater.testing import Harness, crash_at_every_point


class OneAtATime(headwater.HostedAgent):
    async def step(self, agent):
        async with agent.change() as state:
            state.step += 1
            state.messages.extend(each.payload for each in state.inbox.take("", limit=1))
            failed = "fail" in state.messages[-1:]
            state.then(headwater.Failed("told to") if failed else headwater.Done(state.step))


class Parent(headwater.HostedAgent):
    def step(self, agent):
        with agent.change() as state:
            state.spawn("child", kind=OneAtATime)
            state.messages.extend(each.payload["value"] for each in state.inbox.take())
        return headwater.Wait()


def test_each_message_gets_a_run_wherever_the_node_dies():
    def scenario(harness):
        for text in "abc":
            harness.send("t", text, start=OneAtATime, run=text == "c")
        harness.send("t", "d", start=OneAtATime)
        assert (harness.state("t").messages, harness.result("t")) == (list("abcd"), 4)

    assert crash_at_every_point(scenario, OneAtATime) > 10


def test_a_message_that_is_left_unread_reopens_its_agent_once():
    with Harness(OneAtATime) as harness:
        harness.start("t", kind=OneAtATime)
        for _ in range(2):
            harness.send("t", "a", topic="ignored", key="k", start=OneAtATime)
        harness.send("t", "b", topic="ignored")
        harness.advance("1h")
        assert (harness.result("t"), len(harness.inbox("t"))) == (2, 2)


def test_a_failed_agent_is_reopened_and_has_no_result_meanwhile():
    with Harness(OneAtATime) as harness:
        harness.send("t", "fail", start=OneAtATime)
        assert harness.status("t") == "failed"
        harness.send("t", "again", start=OneAtATime, run=False)
        with pytest.raises(AssertionError, match="has not finished"):
            harness.result("t")
        harness.advance(0)
        assert harness.result("t") == 2


def test_a_reopened_child_reports_only_its_first_outcome():
    with Harness(Parent, OneAtATime) as harness:
        harness.start("parent", kind=Parent)
        harness.send("child", "a", start=OneAtATime)
        assert (harness.result("child"), harness.state("parent").messages) == (2, [1])
