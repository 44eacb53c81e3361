"""An inbox keeps room for each group of senders, and never keeps its agent from running."""

from contextlib import suppress

import pytest

from headwater import Done, HostedAgent, InboxFull, Source, Wait
from headwater.testing import Harness


class Child(HostedAgent):
    def step(self, agent):
        return Done("x" * 98)


class Deaf(HostedAgent):
    sources = (Source("orders"), Source("refunds"))

    def step(self, agent):
        with agent.change() as state:
            state.messages.extend(each.payload for each in state.inbox.take("approval"))
            for number in range(state.task or 0):
                state.spawn(f"child-{number}", kind=Child)
        return Wait("approval")


class Clerk(HostedAgent):
    """Takes as many messages in a run as its task says, and returns the number of its runs."""

    sources = (Source("orders"),)

    def step(self, agent):
        with agent.change() as state:
            state.inbox.take(limit=state.task)
            state.step += 1
        return Done(agent.state.step)


def fill(send):
    for count in range(30):
        try:
            send("x" * 98)  # 100 bytes
        except InboxFull:
            return count
    return None


@pytest.mark.parametrize("limit", [{"max_inbox_messages": 8}, {"max_inbox_bytes": 800}])
@pytest.mark.parametrize("children", [0, 10])
def test_each_group_of_senders_has_a_quarter_of_a_full_inbox(limit, children):
    with Harness(Deaf, Child, **limit) as harness:
        harness.start("a", kind=Deaf, task=children)
        assert fill(lambda text: harness.feed("orders", text, key="a")) == (2 if children else 8)
        assert fill(lambda text: harness.feed("refunds", text, key="a")) == 2
        assert fill(lambda text: harness.send("a", text)) == 2
        assert fill(lambda text: harness.send("a", text, sender="other[0]@1")) == 0


def test_the_first_message_of_a_group_may_be_larger_than_its_quarter():
    with Harness(Deaf, max_inbox_bytes=800) as harness:
        fill(lambda text: harness.feed("orders", text, key="a"))
        assert harness.send("a", "x" * 700)


def test_one_message_that_ends_the_wait_always_fits():
    with Harness(Deaf, max_inbox_messages=2) as harness:
        harness.start("a", kind=Deaf)
        assert fill(lambda text: harness.send("a", text)) == 2
        assert fill(lambda text: harness.send("a", 1, topic="approval", run=False)) == 1
        harness.advance(0)
        assert harness.state("a").messages == [1]


def test_a_refused_send_with_start_reopens_its_agent():
    with Harness(Clerk, max_inbox_messages=2) as harness:
        harness.start("a", kind=Clerk)
        assert fill(lambda text: harness.send("a", text)) == 2
        assert harness.result("a") == 1
        with pytest.raises(InboxFull):
            harness.send("a", "more", start=Clerk)
        harness.advance(0)
        assert (harness.result("a"), harness.inbox("a")) == (2, [])


def test_a_waiting_record_reopens_an_agent_that_takes_nothing_only_once():
    with Harness(Clerk, max_inbox_messages=2) as harness:
        harness.start("a", kind=Clerk, task=0)
        for number in range(6):
            with suppress(InboxFull):
                harness.feed("orders", number, key="a")
            harness.advance(0)
        assert harness.result("a") == 1 + 2 + 1
