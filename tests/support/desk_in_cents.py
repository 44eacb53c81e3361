"""The support desk's second release, which stores refunds in cents."""

from examples.support_desk import agents
from headwater import Migrations

migrations = Migrations()


@migrations.upgrade(from_version=1)
def euros_to_cents(state):
    if state.data:
        state.data["refund"] *= 100


class Ticket(agents.Ticket):
    migrations = migrations

    def listen(self, agent, state):
        if (outcome := super().listen(agent, state)) is None:
            state.data["refund"] *= 100
        return outcome

    def result(self, state, answer):
        result = super().result(state, answer)
        return result | {"refund": result["refund"] / 100, "release": 2}
