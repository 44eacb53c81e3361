"""Orders that take messages, spawn payments and wait for a timer; and the program that sends them.

``python -m tests.support.ordering COUNT FILE`` may be killed and run again: FILE has its progress.
"""

import random
import sys
import time
from contextlib import suppress
from pathlib import Path

import headwater
from headwater import Done, HostedAgent, Wait

ACCOUNTS = [f"account-{number}" for number in range(12)]
OPENING, ITEMS = 1_000_000, 2


def transfer(payment):
    """Source, target and amount."""
    chance = random.Random(payment)
    return *chance.sample(ACCOUNTS, 2), chance.randrange(1, 1000)


class Payment(HostedAgent):
    def step(self, agent):
        source, target, amount = transfer(agent.agent_id)
        with agent.change() as state:
            state.status = "paying"
        try:
            with self.hw.transaction() as tx:
                own = tx.change(agent)
                tx.change(source).data["balance"] -= amount
                tx.change(target).data["balance"] += amount
                own.then(Done(amount))
        except headwater.Conflict:
            time.sleep(random.random() / 10)


class Order(HostedAgent):
    async def step(self, agent):
        async with agent.change() as state:
            for message in state.inbox.take("item"):
                state.messages.append(["item", message.payload])
                state.spawn(f"{agent.agent_id}/{message.payload}", kind=Payment)
            for message in state.inbox.take("children"):
                state.messages.append(["paid", message.payload["value"]])
            if len(state.messages) < 2 * ITEMS:
                state.then(Wait(topics=["item", "children"]))
            elif not state.step:
                state.step = 1
                state.then(Wait(until=2))
            else:
                state.then(Done(sorted(state.messages)))


def orders(count):
    return [f"order-{number}" for number in range(count)]


def open_accounts(hw):
    for name in ACCOUNTS:
        with hw.agent(name, claim=None) as agent, agent.change() as state:
            state.data["balance"] = OPENING


def balances(hw):
    return {found.agent_id: found.state.data["balance"] for found in hw.recover_many(ACCOUNTS)}


def check_orders(hw, count, timeout_s):
    """All finish; each has taken each message and report once; each payment was made once."""
    expected = dict.fromkeys(ACCOUNTS, OPENING)
    for name in orders(count):
        taken = [["item", item] for item in range(ITEMS)]
        for item in range(ITEMS):
            source, target, amount = transfer(f"{name}/{item}")
            expected[source] -= amount
            expected[target] += amount
            taken.append(["paid", amount])
        assert hw.result(name, timeout=timeout_s) == sorted(taken)
    assert balances(hw) == expected
    assert not [message for name in orders(count) for message in hw.inbox(name)]
    assert list(hw.agents(labels={"shop": "north"})) == sorted(orders(count))


def send(count, progress):
    while (number := int(progress.read_text() or 0) if progress.exists() else 0) < count:
        with suppress(headwater.RetryableError, headwater.InDoubt), headwater.connect() as hw:
            for name in orders(count)[number:]:
                hw.start(name, kind=Order, labels={"shop": "north"})
                for item in range(ITEMS):
                    hw.send(name, item, topic="item", key=item)
                progress.write_text(str(number := number + 1))
                time.sleep(0.1)


if __name__ == "__main__":
    send(int(sys.argv[1]), Path(sys.argv[2]))
