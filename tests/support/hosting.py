"""Hosted graphs on the harness, with deploys and with access to their threads from outside."""

from langgraph.graph import START, StateGraph

from headwater.ext.langgraph import HeadwaterSaver, HostedGraph

ID = "desk"
THREAD = {"configurable": {"thread_id": ID}}


def hosting(graph, **options):
    """A kind whose ``graph`` a test may replace, as a deploy does."""
    return type("Desk", (HostedGraph,), {"graph": graph, **options})


def line(**nodes):
    """The nodes one after the other, on a state that is a dict."""
    builder = StateGraph(dict).add_sequence(list(nodes.items()))
    return builder.add_edge(START, next(iter(nodes))).compile()


def data(harness):
    return harness.state(ID).data


def shown(harness):
    """The ids of the open questions, by their values."""
    return {str(each["value"]): each["id"] for each in data(harness)["interrupts"]}


def answer(harness, question, value):
    harness.send(ID, value, topic=shown(harness)[question])


def unused(harness):
    return [each["answer"] for each in data(harness).get("unused", ())]


def outside(harness, kind):
    return kind.graph.copy({"checkpointer": HeadwaterSaver(harness.hw)})
