"""A research agent: an ordinary loop, which a node continues from its messages after a crash."""

import os

from openai import OpenAI, pydantic_function_tool
from pydantic import BaseModel

import headwater

MODEL = os.getenv("OPENAI_MODEL") or "gpt-4o-mini"
LIBRARY = ["The Danube rises in the Black Forest.", "The Rhine rises in the Swiss Alps."]
llm = OpenAI()


class Search(BaseModel):
    """Find the sentences in the library that contain a word."""

    word: str


def ask_model(messages):
    """The model's next message: an answer, or tool calls."""
    tools = [pydantic_function_tool(Search)]
    response = llm.chat.completions.create(model=MODEL, messages=messages, tools=tools)
    return response.choices[0].message.model_dump(exclude_none=True)


def use_tool(call):
    """A search only reads, so it is safe to repeat. A tool that writes needs `agent.effect`."""
    word = Search.model_validate_json(call["function"]["arguments"]).word
    found = " ".join(each for each in LIBRARY if word.lower() in each.lower())
    return {"role": "tool", "tool_call_id": call["id"], "content": found or "Nothing found."}


def open_calls(messages):
    """The tool calls of the last reply that have no result yet."""
    for results, message in enumerate(reversed(messages)):
        if message["role"] != "tool":
            return message.get("tool_calls", [])[results:]
    return []


@headwater.loop(deadline="5m")
def research(agent, question):
    """Each pass makes one call and stores its result. The stored messages decide what is next."""
    while True:
        messages = agent.state.messages.copy()
        if not messages:
            message = {"role": "user", "content": question}
        elif calls := open_calls(messages):
            message = use_tool(calls[0])
        elif messages[-1]["role"] == "assistant":
            return messages[-1].get("content")
        else:
            message = ask_model(messages)
        with agent.change() as state:
            state.messages.append(message)
            state.step += 1
