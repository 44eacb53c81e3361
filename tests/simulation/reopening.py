"""A run in which senders start and reopen agents that finish after almost every message."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import headwater
import headwater.node.ownership.reclaim
from headwater.errors import InboxFull, RetryableError
from headwater.node.hosted import kind_of
from tests.simulation import family, kernel, services
from tests.simulation.ledger import BrokenPromise
from tests.simulation.world import World

PATIENCE_S = 100.0
SEALED, UNSEALED = "ticket-a", "ticket-b"
"""The first one has its outcome in the change that takes, and so counts its runs exactly."""
MOST_IGNORED = 2


class Ticket(headwater.HostedAgent):
    def step(self, agent):
        rng = kernel.sim.rng
        with agent.change() as state:
            taken = state.inbox.take("user", limit=rng.choice([1, None]))
            state.messages.extend(each.payload for each in taken)
            state.step += 1
            if agent.agent_id == SEALED:
                state.then(headwater.Done(list(state.messages)))
        kernel.sim.sleep(rng.choice([0, 0.001, 0.02, 0.3]))
        return rng.choice([headwater.Done] * 5 + [_wait])(list(agent.state.messages))


def _wait(_):
    return headwater.Wait(topics=["user"], until=0.001)


class ReopeningWorld(World):
    """A message's payload and key are one number."""

    def __init__(self, scenario):
        super().__init__(scenario)
        self.tickets = [SEALED, UNSEALED][:: 1 if scenario.seed % 2 else -1][: scenario.agents]
        self.tried: dict[int, tuple[str, str]] = {}
        self.acknowledged: set[int] = set()
        self.busy: set[str] = set()
        headwater.node.ownership.reclaim.ORPHANED_AFTER_S = 5.0

    def restart(self, name):
        """No strategy moves agents here, so a node keeps its name."""
        self._launch(name, self.jobs[name])

    def _populate(self):
        for _ in range(self.scenario.compactors):
            self.start("compactor", services.run_compactor)
        for _ in range(self.sim.rng.choice([1, 2])):
            self.start("node", partial(family.run_home, kinds={"Ticket": kind_of(Ticket)}))
        for _ in range(self.scenario.clients):
            self.start("client", ReopeningWorld._run_sender)
        self.sim.process("judge", self._judge)
        self.faults.start()

    def _run_sender(self, name):
        self.busy.add(name)
        while not self.closing:
            with suppress(RetryableError), headwater.connect(self.config(name)) as hw:
                while not self.closing:
                    with suppress(InboxFull, TimeoutError):
                        self._send(hw, name)
                    self.sim.sleep(self.sim.rng.choice([0, 0.005, 0.3, 2]))
            self.sim.sleep(0.2)
        self.busy.discard(name)
        self.rest()

    def _send(self, hw, name):
        rng = self.sim.rng
        if self.tried and rng.random() < 0.2:
            number = rng.choice(list(self.tried)[-3:])
        else:
            ignored = sum(topic != "user" for _, topic in self.tried.values())
            topic = "ignored" if ignored < MOST_IGNORED and rng.random() < 0.1 else "user"
            self.tried[number := self.count()] = rng.choice(self.tickets), topic
        agent_id, topic = self.tried[number]
        self.say(name, f"sends {number} of topic {topic} to {agent_id}")
        hw.send(agent_id, number, topic=topic, key=number, start=Ticket)
        self.acknowledged.add(number)
        asks = topic == "user" and rng.random() < 0.4
        if asks and number not in (result := hw.result(agent_id, timeout=2)):
            raise BrokenPromise(f"after message {number}, {agent_id} has the result {result}")

    def _judge(self):
        """It only looks: what a dead sender has left is completed without a further call."""
        self.sim.sleep(self.scenario.length_s)
        self.closing = True
        self.sim.sleep(1)
        self.faults.stop()
        self.say("judge", "all faults have ended")
        deadline_s = self.sim.now + PATIENCE_S
        with headwater.connect(self.config("judge")) as hw:
            while problem := self._unfinished(hw):
                if self.sim.now > deadline_s:
                    raise BrokenPromise(problem)
                self.sim.sleep(1)
            for agent_id in set(hw.agents()):
                self._check_ticket(hw, agent_id)
        self._check_rights()
        self.sim.done = True

    def _unfinished(self, hw):
        if self.busy:
            return f"{sorted(self.busy)} do not end"
        agents = sorted(hw.agents())
        if missing := {self.tried[number][0] for number in self.acknowledged} - set(agents):
            return f"{sorted(missing)} do not exist"
        for agent_id in agents:
            unread = [each.payload for each in hw.inbox(agent_id) if each.topic == "user"]
            if unread or hw.status(agent_id) != "done":
                return f"{agent_id} is {hw.status(agent_id)}, and has not taken {unread}"
        return ""

    def _check_ticket(self, hw, agent_id):
        taken = hw.result(agent_id, timeout=PATIENCE_S)
        stored = [*taken, *(each.payload for each in hw.inbox(agent_id))]
        for number, (name, _) in self.tried.items():
            if name == agent_id and not (number in self.acknowledged) <= stored.count(number) <= 1:
                raise BrokenPromise(f"{agent_id} got message {number} {stored.count(number)} times")
        runs = hw.recover(agent_id).state.step
        if agent_id == SEALED and runs > 1 + len(stored):
            raise BrokenPromise(f"{agent_id} ran {runs} times for {len(stored)} messages")
        self.say("judge", f"{agent_id} took {len(taken)} messages in {runs} steps")
