"""An agent that waits for the topics in its task, and then for those in each message."""

from headwater import DONE, HostedAgent, Wait


class Awaiting(HostedAgent):
    max_attempts = 1

    def step(self, agent):
        with agent.change() as state:
            for message in state.inbox.take():
                state.task = message.payload
            if agent.agent_id == "large":
                state.data["text"] = str(state.task)[-1] * 2_000_000
            state.then(DONE if state.task is None else Wait(state.task))
