"""The agents that run on both releases."""

from headwater import Done, HostedAgent, Source, Wait
from tests.day import bank


class Account(HostedAgent):
    """Lives all day, and books its deposits in order."""

    sources = (Source("deposits"),)

    def step(self, agent):
        if "entry" not in agent.state.data:
            with agent.change() as state:
                if not (taken := state.inbox.take(limit=1)):
                    return state.then(Wait())
                state.data["entry"] = taken[0].payload
        with agent.effect("book", key=agent.state.data["entry"]) as effect:
            effect.run(bank.book, effect.key)
        with agent.change() as state:
            state.messages.append(state.data.pop("entry"))
            state.step += 1
            return self.after_booking(state)

    def after_booking(self, state):
        return None

    def decide_effects(self, agent, effects):
        for effect in effects:
            if receipt := bank.find(effect.key):
                agent.effect.confirm(effect.key, receipt)
            else:
                agent.effect.withdraw(effect.key)


class Invoice(Account):
    """Books one entry, and finishes."""

    sources = (Source("invoices"),)

    def after_booking(self, state):
        return state.then(Done())
