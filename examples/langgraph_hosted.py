"""A LangChain agent that nodes run: it waits for approval, survives its node, and pays once.

headwater node run examples.langgraph_hosted:Payer     # beside `headwater up`
python -m examples.langgraph_hosted
"""

from langchain.agents import create_agent
from langgraph.types import interrupt

import headwater
from examples.mock_chat_model import MockChatModel
from headwater.ext.langchain import HeadwaterMiddleware
from headwater.ext.langgraph import HostedGraph


def pay(invoice: int) -> str:
    """Pay an invoice, if a person approves."""
    return "paid" if interrupt(f"Pay invoice {invoice}?") == "yes" else "declined"


class Payer(HostedGraph):
    """The agent's task is the graph's input, and its result the graph's output."""

    graph = create_agent(MockChatModel(), [pay], middleware=[HeadwaterMiddleware()])


if __name__ == "__main__":
    with headwater.connect() as hw:
        hw.start("payer-1", kind=Payer, task={"messages": ["Pay invoices 17 and 18."]})
        asked_at = {}  # a key for each asking: after a restore, a question has a new version
        for seen in hw.watch("payer-1", timeout=60):
            ids = [question["id"] for question in seen.state.data.get("interrupts", [])[:1]]
            asked_at = {each: asked_at.get(each, seen.version) for each in ids}
            for topic, version in asked_at.items():
                hw.send("payer-1", "yes", topic=topic, key=f"{topic}/{version}")
            if seen.state.status in ("done", "failed"):
                break
        print(hw.result("payer-1", timeout=60)["messages"][-1]["content"])
