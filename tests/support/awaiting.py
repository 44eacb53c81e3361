"""An agent that waits for the topics in its task, and then for those in each message."""

from headwater import Done, HostedAgent, Wait


class Awaiting(HostedAgent):
    def step(self, agent):
        with agent.change() as state:
            for message in state.inbox.take():
                state.task = message.payload
            if agent.agent_id == "large":
                state.data["text"] = str(state.task)[-1] * 2_000_000
            state.then(Done() if state.task is None else Wait(state.task))
