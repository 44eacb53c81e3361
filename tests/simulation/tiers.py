"""Unreachable tiers, the check that a repair waits for them, and a long-lived writer."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import headwater
from headwater.backup import Archive
from headwater.backup.restore.cluster import plan_restore, restore
from headwater.errors import ConfigError, HeadwaterError, TerminalError, Unavailable, Unprovable
from headwater.kafka import clients
from headwater.kafka.produce.writer import OnDemandWriter, open_writer
from headwater.kafka.topics.setup import TopicSpec, create_missing
from headwater.recovery.fallbacks import BACKUP
from headwater.tiers import open_tier
from headwater.tiers.memory import MemoryStore
from tests.simulation import kernel
from tests.simulation.broker import cluster as brokers
from tests.simulation.ledger import BrokenPromise

ARCHIVE = "archive"
"""The prefix of the topic of `run_archivist`."""
_CALLS = {name: getattr(MemoryStore, name) for name in ("put", "get", "remove", "scan")}


class TierOutages:
    """Makes the calls of all tiers fail for a while."""

    def __init__(self, sim):
        self._sim, self._until, self._error = sim, 0.0, Unavailable
        for name, call in _CALLS.items():
            setattr(MemoryStore, name, self._guarded(call))

    def _guarded(self, call):
        def guarded(*args):
            if self._sim.now < self._until:
                raise self._error("the tier does not answer")
            return call(*args)

        return guarded

    def begin(self, seconds):
        """Returns the class of the error that calls raise."""
        self._until = self._sim.now + seconds
        self._error = self._sim.rng.choice([Unavailable, ConfigError, TerminalError])
        return self._error

    def end(self):
        self._until = 0.0

    def check_repair(self, world):
        """A copy of the cluster loses its snapshots: only the backup has its agents then."""
        config = world.config("judge").with_(prefix="restored-lost.", backup="memory:complete")
        archive = Archive(open_tier(config.backup))
        restore(archive, config, plan_restore(archive))
        for proc in self._sim.processes:  # it expects no errors after the faults have ended
            if proc.alive and proc.name.startswith("backup-"):
                self._sim.kill(proc)
        with headwater.connect(config) as hw:
            states = []
            for agent_id in hw.agents():
                with suppress(Unprovable):  # the backup has its last changes only as events
                    states.append(hw.recover(agent_id, layers=[BACKUP]))
            for partition in brokers.cluster.topics[config.topic("snapshots")]:
                partition.delete_before(partition.high)
            for before in states:
                self.begin(kernel.FOREVER_S)
                try:
                    hw.repair(before.agent_id)
                except Unavailable:
                    world.say("judge", f"the repair of {before.agent_id} waits for the backup")
                self.end()
                if hw.recover(before.agent_id).state_hash != before.state_hash:
                    raise BrokenPromise(f"{before.agent_id} lost a state that its backup has")


def run_archivist(world):
    """Writes through one writer, as the backup writes its pins. It must work again once the faults
    have ended.
    """
    config = world.config("archivist").with_(prefix=f"{ARCHIVE}.")
    spec = TopicSpec(name="values", partitions=1, settings={}, checked=())

    def connect():
        create_missing(clients.admin(config), config, (spec,))
        return open_writer(config, "writing", linger_ms=0)

    writer = OnDemandWriter(connect)
    write = partial(writer.write, config.topic(spec.name), 0, [(b"key", b"value")])
    while not world.closing:
        with suppress(HeadwaterError):
            write()
        kernel.sim.sleep(0.2 * kernel.sim.rnd() if brokers.cluster.risks else 5)
    try:
        write()
    except HeadwaterError as error:
        raise BrokenPromise(f"a writer fails though faults have ended: {error!r}") from error
    writer.close()
