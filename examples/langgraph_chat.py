"""A LangGraph chat whose threads are in Headwater. Only the checkpointer differs."""

from langgraph.graph import START, MessagesState, StateGraph
from mock_server import local_services

import headwater
from headwater.ext.langgraph import HeadwaterSaver


def model(state: MessagesState):
    """Stands in for a chat model."""
    said = [message.content for message in state["messages"] if message.type == "human"]
    return {"messages": [("assistant", f"You said: {', '.join(said)}")]}


builder = StateGraph(MessagesState).add_node(model).add_edge(START, "model")
config = {"configurable": {"thread_id": "chat-7", "user_id": "u1"}}

with local_services(), headwater.connect() as hw:
    for text in ("hello", "goodbye"):  # each turn with a new saver, as on another web worker
        saver = HeadwaterSaver(hw, labels=["user_id"])
        graph = builder.compile(checkpointer=saver)
        print(graph.invoke({"messages": [("user", text)]}, config)["messages"][-1].content)

    for thread_id in saver.threads({"user_id": "u1"}):
        saver.delete_thread(thread_id)
        print("Erased", thread_id)
