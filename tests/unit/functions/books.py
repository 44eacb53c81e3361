"""A bank that keeps books, and the scenarios that the tests of the six rules share."""

import asyncio
from contextlib import contextmanager

import pytest

import headwater
from headwater.testing import Harness
from tests.support.suppliers import SoldOut

ENDED = {"cancel": "cancelled", "stop_turn": "waiting"}
cancelled_or_stopped = pytest.mark.parametrize("end", ENDED)


class Bank:
    """It books a verb and reference once. A verb in `down` fails before that, in `silent` after.

    `requests` also has the repetitions, so it shows the books of a call that is not idempotent.
    """

    def __init__(self, *, down=(), silent=()):
        self.entries, self.requests = [], []
        self.down, self.silent = set(down), set(silent)

    @property
    def books(self):
        return [verb for verb, _ in self.entries]

    def mend(self):
        self.down, self.silent = set(), set()

    def charge(self, reference=1):
        return self._book("charge", reference)

    def refund(self, reference=1):
        return self._book("refund", reference)

    def ship(self, reference=1):
        return self._book("ship", reference)

    def mail(self, reference=1):
        return self._book("mail", reference)

    def quote(self, question=1):
        """A read, whose answer differs each time."""
        self._request("quote", question)
        return f"{question} {self.requests.count('quote')}"

    def _request(self, verb, reference):
        self.requests.append(verb)
        if verb in self.down:
            raise ConnectionError("the bank is down")
        if reference == "sold out":
            raise SoldOut(reference)

    def _book(self, verb, reference):
        self._request(verb, reference)
        if (verb, reference) not in self.entries:
            self.entries.append((verb, reference))
        if verb in self.silent:
            raise ConnectionError("the reply was lost")
        return f"{verb} {reference}"


def order_of(work, function=headwater.function):
    """A kind whose turn does `work` after a message, so that the turn can be stopped."""

    @function(kind="order")
    async def order(ctx, task):
        await ctx.receive("user")
        return await work(ctx)

    return order


@contextmanager
def running(work, function=headwater.function, **settings):
    """A harness on which the agent "o" has done `work` up to its first wait or error."""
    with Harness(order_of(work, function), retry=True, **settings) as h:
        h.start("o", kind="order")
        h.send("o", "go", topic="user")
        yield h


def deploy(h, work, bank, function=headwater.function):
    """Deploy other work, end the bank's outage, and return the status after two hours."""
    h.deploy(order_of(work, function))
    bank.mend()
    h.advance("2h")
    return h.status("o")


def interrupt(h, end, bank):
    """Cancel or stop the turn during an outage, which then ends."""
    getattr(h, end)("o", run=False)
    bank.mend()
    h.advance("10m")
    return h.status("o")


def decide(h, result=None, name="o"):
    """Confirm the unknown effects with a result, or else withdraw them."""
    assert h.status(name) == "stopped"
    with h.hw.agent(name) as agent:
        for each in agent.effect.pending():
            agent.effect.confirm(each.key, result) if result else agent.effect.withdraw(each.key)
    h.start(name, kind="order")


async def directly(work):
    return await work()


async def in_task(work):
    return await asyncio.create_task(directly(work))


async def in_group(work):
    async with asyncio.TaskGroup() as group:
        task = group.create_task(directly(work))
    return task.result()


async def in_nested_task(work):
    return await in_task(lambda: in_task(work))
