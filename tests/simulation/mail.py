"""Clients send messages to one agent, and take them: each acknowledged one once, and in order."""

from __future__ import annotations

import asyncio
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from math import inf

from headwater.errors import AgentNotFound, InboxFull, InDoubt, Unavailable
from tests.simulation import kernel
from tests.simulation.crowds import Declined
from tests.simulation.ledger import BrokenPromise
from tests.support.at_once import at_once

AGENT = "mailbox"
TOPICS = ("a", "b")
CAPACITY = 8


@dataclass
class Letter:
    """``began`` and ``acknowledged`` are ticks of one counter; ``open`` sends were not refused."""

    topic: str
    key: str | None
    began: int
    acknowledged: float = inf
    id: int | None = None
    open: int = 0


class Mail:
    """What senders were told. A message's payload is its ``began``."""

    def __init__(self, count):
        self._count = count
        self._letters: dict[int, Letter] = {}

    @contextmanager
    def _sending(self):
        """A new message, or a recent one with a key again."""
        rng = kernel.sim.rng
        keyed = [each for each in list(self._letters.values())[-10:] if each.key]
        if keyed and rng.random() < 0.3:
            letter = rng.choice(keyed)
        else:
            tick = self._count()
            letter = Letter(rng.choice(TOPICS), rng.choice([None, f"key-{tick}"]), tick)
            self._letters[tick] = letter
        letter.open += 1
        try:
            with suppress(InDoubt):
                yield letter
        except AgentNotFound, InboxFull, Unavailable:
            letter.open -= 1

    def _acknowledge(self, letter, message_id):
        if letter.id not in (None, message_id):
            raise BrokenPromise(f"{letter} was stored again, as {message_id}")
        letter.id, letter.acknowledged = message_id, min(letter.acknowledged, self._count())

    def send(self, hw):
        with self._sending() as letter:
            made = hw.send(AGENT, letter.began, topic=letter.topic, key=letter.key)
            self._acknowledge(letter, made)

    def send_together(self, hw):
        at_once([partial(self.send, hw)] * 3)

    async def send_async(self, hw, patience):
        async def send():
            with suppress(TimeoutError), self._sending() as letter:
                async with asyncio.timeout(patience(0.5)):
                    made = await hw.send(AGENT, letter.began, topic=letter.topic, key=letter.key)
                self._acknowledge(letter, made)

        await asyncio.gather(send(), send())

    def take(self, hw, claim):
        with hw.agent(AGENT, claim=claim, timeout=2) as session:
            for topic in kernel.sim.rng.choices(TOPICS, k=2):
                tick = self._count()
                if not session.wait_for_message(topic, timeout=0.1) and claim:
                    self._check_none_unread(session, topic, tick)
                with suppress(Declined), session.change() as state:
                    _react(state, topic)

    async def take_async(self, hw):
        async with hw.agent(AGENT, timeout=2) as session:
            for topic in kernel.sim.rng.choices(TOPICS, k=2):
                tick = self._count()
                if not await session.wait_for_message(topic, timeout=0.1):
                    self._check_none_unread(session._session, topic, tick)
                with suppress(Declined):
                    async with session.change() as state:
                        _react(state, topic)

    def take_rest(self, hw):
        """After the faults: the agent can be claimed, even if its last owner died."""
        with hw.agent(AGENT, timeout=20) as session, session.change() as state:
            state.messages.extend(each.payload for each in state.inbox.take())

    def _check_none_unread(self, session, topic, tick):
        aside = session.state.inbox.peek(set_aside=True)
        session.check_ownership()  # else another owner may have taken them
        known = {*session.state.messages, *(each.payload for each in aside)}
        for each in list(self._letters.values()):
            if each.topic == topic and each.acknowledged < tick and each.began not in known:
                raise BrokenPromise(f"a wait timed out although {each} was unread")

    def check(self, hw, *, complete=True):
        """Returns a summary. A cluster that is not ``complete`` may lack the newest messages."""
        try:
            taken, unread = hw.recover(AGENT).state.messages, hw.inbox(AGENT)
        except AgentNotFound:
            taken, unread = [], []
        found = [*taken, *(each.payload for each in unread)]
        if len(unread) > CAPACITY:
            raise BrokenPromise(f"{AGENT} has {len(unread)} unread messages")
        until = inf if complete else max(found, default=0)
        for each in self._letters.values():
            if not (each.acknowledged < until) <= found.count(each.began) <= bool(each.open):
                raise BrokenPromise(f"{each} arrived {found.count(each.began)} times")
        latest = dict.fromkeys(TOPICS, 0)
        for each in map(self._letters.get, taken):
            if each.acknowledged < latest[each.topic]:
                raise BrokenPromise(f"{each} was taken after message {latest[each.topic]}")
            latest[each.topic] = max(latest[each.topic], each.began)
        return f"of {len(self._letters)} messages {len(taken)} were taken, {len(unread)} are unread"


def _react(state, topic):
    state.status = "open"
    taken = state.inbox.take(topic, limit=kernel.sim.rng.choice([1, None, None]))
    state.messages.extend(each.payload for each in taken)
    if kernel.sim.rnd() < 0.1:
        raise Declined
