"""The agents of a run with a backlog. Each notes in ``messages`` what it has taken or done."""

from __future__ import annotations

import asyncio
import time
from datetime import timedelta

import headwater
from headwater.node.hosted import kind_of
from tests.simulation import kernel
from tests.simulation.world import TICKETS

ACCOUNT, CHAT, CAMPAIGN, CLOSER = "account", "chat", "campaign", "closer"
APPROVAL, SCHEDULE = "approval", "digest"
HOG = "eve"
"""The customer whose orders never end."""
OF_HOG, OF_CAMPAIGN = {"customer": HOG}, {"campaign": "spring"}
MAILS = 6
MOST_AT_ONCE = {"orders": 3, "charges": 1, "customer": 1}
FOREVER = timedelta(hours=1)


class ShopAgent(headwater.HostedAgent):
    world = None
    deadline = FOREVER


class Order(ShopAgent):
    """Charges for its records, and finishes. The account first waits for an approval."""

    max_running = MOST_AT_ONCE["orders"]
    max_running_per_label = {"customer": MOST_AT_ONCE["customer"]}  # noqa: RUF012
    sources = (headwater.Source(TICKETS, labels=lambda r: {"customer": r.value["customer"]}),)
    gateway = headwater.Limit("gateway", concurrency=MOST_AT_ONCE["charges"])

    async def step(self, agent):
        self.world.begin(self.hw, agent, "a step")
        for first in agent.state.inbox.peek(TICKETS, limit=1):
            await self._charge(agent, first.payload["customer"])
        async with agent.change() as state:
            state.then(self._take(state, agent.agent_id))

    async def _charge(self, agent, customer):
        places = "orders", f"customer {customer}"
        while customer == HOG:
            with self.world.using(self.hw, agent, *places):
                await asyncio.sleep(1)
        with self.world.using(self.hw, agent, *places):
            async with self.gateway:
                with self.world.using(self.hw, agent, "charges"):
                    await asyncio.sleep(kernel.sim.rng.choice([0.01, 0.05, 0.2]))

    def _take(self, state, agent_id):
        state.messages.extend(each.payload for each in state.inbox.take(APPROVAL))
        if agent_id == ACCOUNT and APPROVAL not in state.messages:
            return headwater.Wait(APPROVAL)
        if agent_id.startswith(HOG):  # its record has not arrived yet
            return headwater.Wait()
        for record in state.inbox.take(TICKETS):
            state.messages.append(name := record.payload["name"])
            if record.payload["is_checked"]:
                state.spawn(f"{agent_id}/{name}", kind=Errand)
        reports = state.inbox.take("children")
        state.messages.extend(f"report of {each.payload['agent_id']}" for each in reports)
        has_reports = all(f"report of {each}" in state.messages for each in state.children)
        is_done = state.messages and has_reports and agent_id != ACCOUNT
        return headwater.Done() if is_done else headwater.Wait()


class Errand(ShopAgent):
    """An order's child, or a run of the schedule."""

    def step(self, agent):
        with agent.change() as state:
            state.messages.append(agent.agent_id)
            state.then(headwater.Done())


class Chat(ShopAgent):
    def step(self, agent):
        with agent.change() as state:
            state.messages.extend(each.payload for each in state.inbox.take())
            state.then(headwater.Wait())


class Campaign(ShopAgent):
    """Its task is the kind of its mails. Their calls never end, so only two of them begin."""

    async def step(self, agent):
        self.world.begin(self.hw, agent, "a step")
        async with agent.change() as state:
            for number in range(MAILS):
                state.spawn(f"{CAMPAIGN}/{number}", kind=state.task, labels=OF_CAMPAIGN)
            state.then(headwater.Wait("never"))


class PlainMail(ShopAgent):
    max_running = 2

    def step(self, agent):
        self.world.begin(self.hw, agent, "a step")
        while not agent.ended:  # an interrupted call keeps its place until it returns
            time.sleep(1)


class LabelledMail(ShopAgent):
    max_running_per_label = {"campaign": 2}  # noqa: RUF012

    async def step(self, agent):
        self.world.begin(self.hw, agent, "a step")
        await asyncio.sleep(FOREVER.total_seconds())

    async def on_cancel(self, agent):
        pass


class LimitedMail(ShopAgent):
    """One of the two waits within its step."""

    max_running = 2
    server = headwater.Limit("mail", concurrency=1)

    async def step(self, agent):
        self.world.begin(self.hw, agent, "a step")
        async with self.server:
            self.world.begin(self.hw, agent, "a call")
            await asyncio.sleep(FOREVER.total_seconds())


class Closer(ShopAgent):
    """Cancels the campaign by a label that it has itself."""

    async def step(self, agent):
        with self.world.cancelling(agent.state.task) as reason:
            await headwater.AsyncClient(self.hw).cancel(labels=OF_CAMPAIGN, reason=reason)
        return headwater.Done()


MAIL_KINDS = PlainMail, LabelledMail, LimitedMail
KINDS = {
    each.__name__: kind_of(each) for each in (Order, Errand, Chat, Campaign, Closer, *MAIL_KINDS)
}
