"""An agent that answers calls."""

from dataclasses import dataclass

from headwater import AsyncClient, Done, Failed, HostedAgent, Wait


@dataclass
class Receipt:
    number: int
    amount: object


class Cashier(HostedAgent):
    """The topic of a message says what to do with it."""

    types = (Receipt,)
    topics = ("", "last", "ignore", "refuse", "defer", "answer", "done", "fail", "bytes")

    async def step(self, agent):
        async with agent.change() as state:
            state.then(Wait(self.topics))
            for message in state.inbox.take(*self.topics):
                self.handle(state, message)

    def handle(self, state, message):
        match message.topic:
            case "" | "last":
                state.step += 1
                state.inbox.reply(message, Receipt(state.step, message.payload))
            case "bytes":
                state.inbox.reply(message.id, bytes(message.payload))
            case "refuse":
                state.inbox.reply(message, Failed(message.payload))
            case "defer":
                state.data["call"] = state.inbox.defer(message)
            case "answer":
                state.inbox.reply(state.data.pop("call"), message.payload)
            case "fail":
                state.then(Failed("bankrupt"))
        if message.topic in ("last", "done"):
            state.then(Done())


class Customer(HostedAgent):
    """Calls the agent that its task names."""

    types = (Receipt,)
    max_attempts = 1

    async def step(self, agent):
        return Done(await AsyncClient(self.hw).call(agent.state.task, 5, key=agent.agent_id))


class BlockingCustomer(Customer):
    async def step(self, agent):
        return Done(self.hw.call(agent.state.task, 5))
