"""A hosted graph runs on the harness, and the writes to its thread are crash points."""

import pytest

from examples.langgraph_hosted import Payer
from headwater import ConfigError
from headwater.ext.langgraph import HeadwaterSaver, HostedGraph
from headwater.testing import Harness, crash_at_every_point
from tests.support.graphs import chat, on, said


class Chat(HostedGraph):
    graph = chat(HeadwaterSaver(labels=["user"]))

    def config(self, agent):
        return {"configurable": {"user": "ada"}}


def test_a_graph_survives_a_crash_at_each_write_to_its_thread():
    points = set()

    def scenario(harness):
        harness.start("chat", kind=Chat, task={"messages": ["hi"]})
        assert [each["content"] for each in harness.result("chat")["messages"]] == ["hi", "ih"]
        assert said(chat(HeadwaterSaver(harness.hw)), on("chat")) == ["hi", "ih"]
        points.update(each.where for each in harness._fleet.faults.struck)

    crash_at_every_point(scenario, Chat)
    assert sum("langgraph/chat" in point for point in points) >= 8


def test_a_test_lists_and_deletes_threads():
    with Harness(Chat) as harness:
        harness.start("chat", kind=Chat, task={"messages": ["hi"]})
        saver = HeadwaterSaver(harness.hw)
        assert saver.threads({"user": "ada"}) == ["chat"]
        saver.delete_thread("chat")
        assert harness.agents() == []
        with pytest.raises(ConfigError, match="headwater_kafka"):
            harness.hw.snapshots("chat")


@pytest.mark.parametrize(
    ("keep", "erase", "left"),
    [(True, False, ["langgraph/chat"]), (True, True, []), (False, False, [])],
)
def test_a_kept_thread_outlives_only_a_plain_deletion_of_its_graph(keep, erase, left):
    class Keeping(Chat):
        keep_thread = keep

    with Harness(Keeping) as harness:
        harness.start("chat", kind=Keeping, task={"messages": ["hi"]})
        harness.hw.delete("chat", erase=erase)
        assert harness.agents() == left


@pytest.mark.long
def test_a_langchain_agent_with_plain_tools_is_swept():
    class Deciding(Payer):
        def decide_effects(self, agent, effects):
            return agent.effect.withdraw(effects[0].key)

    def scenario(harness):
        harness.start("payer", kind=Deciding, task={"messages": ["Pay 17."]})
        harness.send("payer", "yes")
        assert harness.result("payer")["messages"][-1]["content"] == "1 invoices are paid."

    assert crash_at_every_point(scenario, Deciding) > 30
