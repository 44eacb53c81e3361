"""A run in which a family keeps expiring while its members get messages, some of them poison."""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta
from functools import partial

import headwater
import headwater.node.ownership.reclaim
from consumers.retention.agent_expiry import Expirer, ExpiryCandidate, ExpiryOutcome
from headwater.errors import AgentNotFound, InboxFull, RetryableError
from headwater.log.messages.inboxes import inbox_id, messages_of
from headwater.node.hosted import kind_of
from headwater.state.values.codec import unpack
from tests.simulation import family, kernel, services
from tests.simulation.ledger import BrokenPromise
from tests.simulation.world import World

PATIENCE_S = 150.0
KEEP_S = 0.3
ROOT, CHILD, ATTACHED = MEMBERS = "case", "case/child", "case/attached"


def expire_now(expirer, names, keep, *, is_hosted=True):
    """The ids that one batch has erased."""
    candidates = [ExpiryCandidate(name, keep, is_hosted) for name in names]
    outcomes = expirer.expire(candidates, int(kernel.wall() * 1000))
    with suppress(RetryableError):  # it cannot connect, and the service would try again
        return [each.agent_id for each, outcome in outcomes if outcome is ExpiryOutcome.ERASED]
    return []


class Case(headwater.HostedAgent):
    world: ExpiringWorld

    def step(self, agent):
        with suppress(ZeroDivisionError):  # or the node would pause it
            with agent.change() as state:
                if agent.agent_id == ROOT and self.world.scenario.seed % 4:
                    state.spawn(CHILD, kind=Case)
                    state.attach(ATTACHED)
                taken = state.inbox.take("user")
                if any(each.attempts < self.world.failures[each.payload] for each in taken):
                    raise ZeroDivisionError
                self.world.taken.update(each.payload for each in taken)
            # Only a redelivery has a run of its own for an attempt that is made alone.
            return None if [each.attempts for each in taken] == [2] else headwater.Done()


class ExpiringWorld(World):
    """A message's payload is a number."""

    def __init__(self, scenario):
        super().__init__(scenario)
        self.failures: dict[int, int] = {}
        self.acknowledged: set[int] = set()
        self.taken: set[int] = set()
        self.busy: set[str] = set()
        Case.world = self
        headwater.node.ownership.reclaim.ORPHANED_AFTER_S = 5.0

    def restart(self, name):
        """No strategy moves agents here, so a node keeps its name."""
        self._launch(name, self.jobs[name])

    def _populate(self):
        for _ in range(self.scenario.compactors):
            self.start("compactor", services.run_compactor)
        self.start("node", partial(family.run_home, kinds={"Case": kind_of(Case)}))
        for _ in range(self.scenario.clients):
            self.start("client", ExpiringWorld._run_sender)
        for _ in range(self.sim.rng.choice([1, 2])):
            self.start("retention", ExpiringWorld._run_expirer)
        self.sim.process("judge", self._judge)
        self.faults.start()

    def _run_expirer(self, name):
        """Without retention's cache, which names a candidate only after seconds."""
        expirer, rng = Expirer(self.config(name)), self.sim.rng
        while True:
            batch = dict.fromkeys(rng.choices([ROOT, ROOT, *MEMBERS], k=rng.choice([1, 2, 4])))
            for agent_id in expire_now(expirer, batch, timedelta(seconds=KEEP_S)):
                self.say(name, f"has erased {agent_id}")
            self.sim.sleep(0.3 * self.sim.rnd())

    def _run_sender(self, name):
        self.busy.add(name)
        while not self.closing:
            with suppress(RetryableError), headwater.connect(self.config(name)) as hw:
                while not self.closing:
                    with suppress(InboxFull, AgentNotFound):
                        self._send(hw, name)
                    self._redeliver(hw)
                    self._await_expiry()
            self.sim.sleep(0.2)
        self.busy.discard(name)
        self.rest()

    def _await_expiry(self):
        places = ["expiry.before_seal", "expiry.before_note", "delete.before_record"]
        place, until_s = self.sim.rng.choice(places), self.sim.now + 3 * self.sim.rnd()
        self.faults.at_points[place] = lambda: None
        while place in self.faults.at_points and self.sim.now < until_s:
            self.sim.sleep(0.003)

    def _send(self, hw, name):
        rng, number, began_s = self.sim.rng, self.count(), self.sim.now
        agent_id, start = rng.choice([ROOT, *MEMBERS]), rng.choice([Case, Case, None])
        self.failures[number] = rng.choice([0] * 8 + [3, 4])
        self.say(name, f"sends {number} to {agent_id}; {start=}; fails {self.failures[number]}")
        hw.send(agent_id, number, topic="user", start=start)
        self.say(name, f"{number} is acknowledged")
        if start:
            self.acknowledged.add(number)
            return
        until, _ = hw._inboxes.sent(agent_id)  # an isolated broker lacks the message
        self.sim.sleep(KEEP_S / 2)
        inbox = hw._recovery.recover_or_empty(
            inbox_id(agent_id, self.scenario.partitions), until=until or None
        )
        unread = [unpack(each.payload) for each in messages_of(inbox.agent.document)]
        if number not in [*unread, *self.taken] and self.sim.now < began_s + KEEP_S:
            raise BrokenPromise(f"message {number} to {agent_id} was erased within the keep time")

    def _redeliver(self, hw):
        for agent_id in hw._directory.set_aside():
            with suppress(AgentNotFound):
                hw.redeliver(agent_id)

    def _judge(self):
        self.sim.sleep(self.scenario.length_s)
        self.closing = True
        self.faults.stop()
        self.say("judge", "all faults have ended")
        deadline_s = self.sim.now + PATIENCE_S
        with headwater.connect(self.config("judge")) as hw:
            while left := [*self.busy, *hw.agents(), *hw._directory.set_aside()]:
                if self.sim.now > deadline_s:
                    found = {name: (hw.status(name), hw.inbox(name)) for name in hw.agents()}
                    raise BrokenPromise(f"{left} do not end: {found}")
                self._redeliver(hw)
                self.sim.sleep(1)
        if lost := self.acknowledged - self.taken:
            raise BrokenPromise(f"the messages {lost} were acknowledged, and erased unread")
        self._check_rights()
        self.sim.done = True
