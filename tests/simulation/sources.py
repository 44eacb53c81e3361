"""A run of sources: nodes share a topic, whose records go to a few slow agents with small inboxes.

The topic's own log is the model: each agent takes its records once, in each partition's order.
"""

from __future__ import annotations

import json
from datetime import timedelta
from functools import partial

from confluent_kafka import Producer

import headwater
import headwater.node.ownership.reclaim
import headwater.node.sources.intake
from headwater.errors import AgentNotFound
from headwater.log.messages.dead_letters import decode_letter
from headwater.node.hosted import kind_of
from tests.simulation import family, kernel, services
from tests.simulation.broker import cluster as brokers
from tests.simulation.keys import decrypted
from tests.simulation.ledger import BrokenPromise
from tests.simulation.world import TICKETS, World

PARTITIONS = 3
PATIENCE_S = 120.0
GARBAGE = b"{"


class Desk(headwater.HostedAgent):
    """Notes where each message is from. It often finishes, so that records reopen it."""

    sources = (headwater.Source(TICKETS),)

    async def step(self, agent):
        async with agent.change() as state:
            state.messages.extend(each.sender for each in state.inbox.take(TICKETS, limit=5))
            is_empty = not len(state.inbox)
        if not is_empty:
            return timedelta(seconds=0.5)
        return headwater.Done(None) if kernel.sim.rnd() < 0.3 else headwater.Wait(topics=[TICKETS])


KINDS = {"Desk": kind_of(Desk)}


def _read(partition):
    return partition.read(partition.start, partition.end, committed=True, max_bytes=1 << 40)[0]


def _place(message):
    return f"{TICKETS}[{message.partition()}]@{message.offset()}"


class SourcesWorld(World):
    """Two nodes, a compactor and an application's producer."""

    def restart(self, name):
        """No strategy moves agents here, so a node keeps its name."""
        if name in self.jobs:
            self._launch(name, self.jobs[name])

    def _populate(self):
        headwater.node.ownership.reclaim.ORPHANED_AFTER_S = 5.0
        headwater.node.sources.intake.MOST_PENDING = 2
        self.start("compactor", services.run_compactor)
        for _ in range(2):
            self.start("node", partial(family.run_home, kinds=KINDS))
        self.sim.process("customer", self._produce)
        self.sim.process("judge", self._judge)
        self.faults.start()

    def _produce(self):
        rng = self.sim.rng
        self.sim.sleep(rng.choice([0, 0, 2]))  # the nodes wait for the topic
        brokers.cluster.create(TICKETS, PARTITIONS, {})
        producer = Producer({"bootstrap.servers": "simulated:9092", "enable.idempotence": True})
        while not self.closing:
            key = f"desk-{rng.randrange(4)}".encode()
            for _ in range(rng.choice([1, 1, 3, 14])):
                value = rng.choices([json.dumps(self.count()).encode(), GARBAGE, None], [18, 1, 1])
                producer.produce(TICKETS, value[0], key, rng.randrange(PARTITIONS))
            producer.poll(0)
            self.sim.sleep(rng.uniform(0.1, 1))
        producer.flush(30)
        self.is_produced = True

    is_produced = False

    def _judge(self):
        self.sim.sleep(self.scenario.length_s)
        self.faults.stop()
        self.closing = True
        self.say("judge", "all faults have ended")
        deadline_s = self.sim.now + PATIENCE_S
        with headwater.connect(self.config("judge")) as hw:
            while problem := next(self._unfinished(hw), ""):
                if self.sim.now > deadline_s:
                    raise BrokenPromise(problem)
                self.sim.sleep(2)
        self._check_rights()
        self.sim.done = True

    def _unfinished(self, hw):
        """What may yet happen. Raises for what never can."""
        if not self.is_produced:
            yield "the producer does not end"
        logs = [_read(each) for each in brokers.cluster.topics[TICKETS]]
        records = [each for log in logs for each in log]
        (dead,) = brokers.cluster.topics[self.topic("dead-letters")]
        letters = {decode_letter(each.value()).place for each in decrypted(_read(dead))}
        garbage = {_place(each) for each in records if each.value() == GARBAGE}
        if letters - garbage:
            raise BrokenPromise(f"sound records are dead letters: {sorted(letters - garbage)}")
        for key in sorted({each.key() for each in records}):
            try:
                taken = list(hw.recover(key.decode()).state.messages)
            except AgentNotFound:
                taken = []
            for number, log in enumerate(logs):
                sound = (m for m in log if m.key() == key and m.value() not in (GARBAGE, None))
                wanted = list(map(_place, sound))
                found = [each for each in taken if each.startswith(f"{TICKETS}[{number}]")]
                if found != wanted[: len(found)]:
                    raise BrokenPromise(f"{key.decode()} took {found} of {wanted}")
                if found != wanted:
                    yield f"{key.decode()} has not taken {wanted[len(found) :]}"
        if garbage - letters:
            yield f"no dead letters for {sorted(garbage - letters)}"
        offsets = brokers.cluster.groups[self.topic(f"source.Desk.{TICKETS}")].offsets
        for number, log in enumerate(logs):
            if log and offsets.get((TICKETS, number), -1) <= log[-1].offset():
                yield f"partition {number} is not committed to its end: {offsets}"
        self.say("judge", f"{len(records)} records, of which {len(garbage)} are dead letters")
