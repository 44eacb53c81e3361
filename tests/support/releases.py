"""Releases of an application, for tests of deploys."""

from headwater import Done, HostedAgent, Migrations, Wait

IN_CENTS = Migrations()


@IN_CENTS.upgrade(from_version=1)
def euros_to_cents(state):
    state.task *= 100


class Repayment(HostedAgent):
    """Release 1: its task is an amount in euros."""

    migrations = Migrations()

    def step(self, agent):
        with agent.change() as state:
            for message in state.inbox.take("approval"):
                return state.then(Done((state.task, message.payload["approved"])))
            state.step += 1
        return Wait(topics=["approval"], until="1d")


class Refund(Repayment):
    """Release 2: renamed, and in cents."""

    former_kinds = ("Repayment",)
    migrations = IN_CENTS


class AsyncRefund(HostedAgent):
    migrations = IN_CENTS

    async def step(self, agent):
        return Done(agent.state.task)


class RolledBack(Repayment):
    """Has no migrations, as most first releases."""

    former_kinds, migrations = ("Refund",), None
    kind = "Repayment"


class Mistyped(Repayment):
    kind = "Repayment"

    def step(self, agent):
        with agent.change() as state:
            for message in state.inbox.take("approval"):
                return state.then(Done(message.payload["aproved"]))
        return Wait(topics=["approval"])


class Ticket(HostedAgent):
    """Has no migrations, and spawns agents that have."""

    def step(self, agent):
        with agent.change() as state:
            state.spawn(f"{agent.agent_id}/class", kind=AsyncRefund, task=4900)
            state.spawn(f"{agent.agent_id}/name", kind="AsyncRefund", task=4900)
            state.messages.extend(each.payload["value"] for each in state.inbox.take())
        return Done(agent.state.messages) if len(agent.state.messages) == 2 else Wait()


def approve(hw, agent_id):
    return hw.send(agent_id, {"approved": True}, topic="approval")
