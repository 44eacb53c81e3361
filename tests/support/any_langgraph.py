"""A graph that every LangGraph from 1.0 on can run. As a program: THREAD [ANSWER]."""

import json
import sys
from typing import Annotated, TypedDict

from langchain_core.messages import AIMessage, HumanMessage
from langgraph.graph import START, StateGraph, add_messages
from langgraph.types import Command, Send, interrupt

from headwater.ext.langgraph import HeadwaterSaver


class State(TypedDict):
    messages: Annotated[list, add_messages]


def reviewed(saver):
    """Parallel drafts, and then a subgraph that asks for a review."""

    def draft(number):
        return {"messages": [AIMessage(f"draft {number}")]}

    def ask(state):
        return {"messages": [HumanMessage(interrupt(len(state["messages"])))]}

    graph = StateGraph(State).add_node(draft).add_edge("draft", "review")
    graph.add_node("review", StateGraph(State).add_node(ask).add_edge(START, "ask").compile())
    graph.add_conditional_edges(START, lambda _: [Send("draft", n) for n in (1, 2)])
    return graph.compile(saver)


def seen(snapshot):
    messages = [message.content for message in snapshot.values.get("messages", [])]
    return [messages, list(snapshot.next), [each.value for each in snapshot.interrupts]]


def turn(graph, thread_id, answer=None, **options):
    """Answer the open question, and run to the next one; returns the whole history."""
    config = {"configurable": {"thread_id": thread_id}}
    if answer:
        graph.invoke(Command(resume=answer), config, **options)
    graph.invoke({"messages": [HumanMessage("write")]}, config, **options)
    return [seen(each) for each in graph.get_state_history(config)]


if __name__ == "__main__":
    print(json.dumps(turn(reviewed(HeadwaterSaver()), *sys.argv[1:])))
