"""Two releases of the research example, whose calls and changes leave evidence outside of Kafka.

The tool's library is the mock model, so that one log has all calls. Each change goes to the journal
once it is acknowledged.
"""

from contextlib import contextmanager

import headwater
from examples.research import agents
from tests.support.loop_journal import note


def use_tool(call):
    """Asks the mock, in a request whose only message is from the system."""
    found = agents.ask_model([{"role": "system", "content": call["id"]}])
    return {"role": "tool", "tool_call_id": call["id"], "content": found["content"]}


agents.use_tool = use_tool


class Journaled:
    """A session that notes the last message after each change."""

    def __init__(self, agent):
        self._agent = agent

    @property
    def state(self):
        return self._agent.state

    @contextmanager
    def change(self):
        with self._agent.change() as state:
            yield state
        messages = self.state.messages.copy()
        note(self._agent, "acknowledged", index=len(messages) - 1, message=messages[-1])


@headwater.loop(kind="research")
def first(agent, question):
    """The example's own loop."""
    return agents.research.body(Journaled(agent), question)


@headwater.loop(kind="research")
def second(session, _):
    """Has another structure and another result, and a new change before all others."""
    agent = Journaled(session)

    def store(message):
        with agent.change() as state:
            state.messages.append(message)
            state.step += 1

    with session.change() as state:
        state.data["release"] = 2
    while True:
        for call in agents.open_calls(agent.state.messages.copy()):
            store(use_tool(call))
        if agent.state.messages[-1]["role"] == "assistant":
            return {"answer": agent.state.messages[-1]["content"]}
        store(agents.ask_model(agent.state.messages.copy()))
