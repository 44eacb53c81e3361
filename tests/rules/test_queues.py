"""A backlog holds up no other work."""

import pytest

from headwater.log.messages.limits import Allowance, kind_address, label_shares
from headwater.producer.limits.tickets import Ticket
from tests.rules import queues
from tests.rules.stages import Script, on_harness
from tests.rules.test_rules import on_nodes

QUICK = ("a_ticket_that", "woken_agents", "a_schedule", "a_queue_leaves")


@pytest.mark.parametrize("name", [each for each in queues.CASES if each not in queues.NEED_NODES])
def test_on_a_harness(name):
    on_harness(queues.script(name))


@pytest.mark.parametrize("is_quick", [True, pytest.param(False, marks=pytest.mark.long)])
@pytest.mark.simulated_fleet
def test_on_nodes(is_quick):
    names = [name for name in queues.CASES if name.startswith(QUICK) == is_quick]
    assert list(on_nodes("queues", *names)) == names


@pytest.mark.long
def test_a_hosted_graph_waits_for_its_label():
    from langgraph.graph import START, MessagesState, StateGraph

    from headwater.ext.langgraph import HostedGraph

    class Support(HostedGraph):
        max_running, max_running_per_label = 5, {"customer": 1}
        graph = StateGraph(MessagesState).add_node("a", lambda _: {}).add_edge(START, "a").compile()

    def run(stage):
        shares = label_shares(Support.max_running_per_label, {"customer": "big"})
        taken = Ticket(kind_address("Support"), Allowance(1), int, shares=shares)
        stage.life.context.permits.ask(taken)
        for name in ("big", "small"):
            stage.hw.start(name, kind=Support, task={"messages": ["hi"]}, labels={"customer": name})
        assert (stage.status("big"), stage.status("small")) == ("waiting", "done")
        stage.life.context.permits.end(taken)
        assert stage.hw.result("big")

    on_harness(Script(run, (Support,)))
