"""A run loses its tables or its cluster while agents work, and is rebuilt or restored.

With "losses", events or segments of the backup are gone, too. The operator then accepts that, and
repairs the agents that the command names.
"""

from __future__ import annotations

from contextlib import suppress

import headwater
from consumers.backup import release, run_once
from headwater.backup import Archive
from headwater.backup.names import MANIFEST_KEY
from headwater.backup.restore.cluster import plan_restore, restore
from headwater.errors import AgentNotFound, Unprovable
from headwater.kafka.topics.positions import last_position, next_offset_in
from headwater.log.messages.inboxes import is_inbox
from headwater.recovery.verify import verify
from headwater.tiers import memory, open_tier
from streams.rebuild import rebuild
from tests.simulation import services
from tests.simulation.broker import cluster as brokers
from tests.simulation.ledger import BrokenPromise
from tests.simulation.world import RESTORED

OLD, PROBE = "disturbed", "probe"
"""The copy of the backup from before the loss, and the topic of the judge's messages."""
CRASHES = ("noted", "noted", "noted", "deleted", "snapshots_written", "index_written")


class Disaster:
    """Its methods run in the judge's process. ``named`` has the agents that a command has reported
    with a loss, and ``rewound`` those of them that may lack changes of their own.
    """

    def __init__(self, world):
        self.world, self.sim = world, world.sim
        self.is_partial = world.scenario.has("losses")
        self.is_rebuild = world.scenario.has("rebuilds")
        self.named, self.rewound, self.blocked = set(), set(), set()
        self.is_uncertain = False
        """Whether a restore has named whole partitions."""
        self._ids = set()

    @property
    def config(self):
        has_backup = MANIFEST_KEY in memory._named.get(OLD, ())
        return self.world.config("judge").with_(backup=f"memory:{OLD}" if has_backup else None)

    def strike(self):
        """Afterwards no process runs, and all agents can be read."""
        self.kill_all()
        before = self._heads()
        if self.is_rebuild:
            self._lose_tables()
        else:
            self._lose_cluster()
        after = self._heads()
        for name in before.keys() - self.named:
            has_trace = name in after and not (is_inbox(name) or self.is_uncertain)
            if before[name] != after.get(name) and (has_trace or not self.is_partial):
                self._check_unchanged(name, before[name], after.get(name))
        with headwater.connect(self.config) as hw:
            for name in sorted(self.blocked):
                self.world.say("judge", f"repairs {name}: {hw.repair(name).version}")

    def _check_unchanged(self, name, before, after):
        """An agent that lived only in the lost events leaves no trace."""
        if not (self.is_partial and after[2]):
            raise BrokenPromise(f"{name} was at {before} and is at {after}, but was not named")

    def kill_all(self):
        self.world.jobs.clear()
        for proc in self.sim.processes:
            if proc.alive and proc.name != "judge":
                self.sim.kill(proc)
        self.sim.sleep(80)  # until open transactions are aborted

    def _heads(self):
        """Of all ids that ever had a record, with the inboxes."""
        logs = brokers.cluster.topics[self.config.topic("events")]
        keys = (
            m.key()
            for p in logs
            for m in p.read(p.start, p.high, committed=True, max_bytes=1 << 40)[0]
        )
        self._ids |= {k.decode() for k in keys if k[:1] != b"!"}
        found = {}
        with headwater.connect(self.config) as hw:
            for name in sorted(self._ids):
                try:
                    if (head := hw._recovery.recover_or_empty(name).head).sequence:
                        found[name] = head.version, head.hash.hex()[:8], head.deleted
                except Unprovable:
                    found[name] = None, "blocked", False
        return found

    def _back_up(self):
        run_once(self.config, open_tier(f"memory:{services.BACKUP}"))
        services.keep_backup(OLD)

    def _lose_tables(self):
        if not self.is_partial:
            self._back_up()
        with headwater.connect(self.config) as hw:
            for log in brokers.cluster.topics[self.config.topic("events")]:
                position = last_position(hw._recovery.scans.topic("index"), log.number)
                end = next_offset_in(position) if position else 0
                sent = [each.offset + 1 for each in log.records if is_inbox(each.key or b"")][-1:]
                first = min(end, self.sim.rng.choice([end, self.sim.rng.randint(0, end), *sent]))
                log.delete_before(first)
                self.world.say("judge", f"events[{log.number}] has {first} to {log.high}")
        done = self._rebuild(self.sim.rng.choice([None, None, *CRASHES]))
        if self.config.backup is None:
            release(self.config)
        self.blocked = set(done.unprovable)
        self._take(done.losses, *done.unprovable, *done.uncertain)
        self.named.update(done.uncertain_inboxes)
        if self.sim.rnd() < 0.4:
            self.rebuild_again()

    def _rebuild(self, crash=None):
        for name in ("snapshots", "index")[: self.sim.rng.choice([1, 2, 2])]:
            brokers.cluster.delete(self.config.topic(name))
        has_backup, results = self.config.backup is not None, []

        def run():
            options = {"partial": self.is_partial, "with_backup": has_backup}
            results.append(rebuild(self.config, **options))
            self.sim.die()

        def die(passes):
            if not passes:
                self.sim.die()
            self.world.faults.at_points[f"rebuild.{crash}"] = lambda: die(passes - 1)

        die(1 + self.sim.rng.randrange(3) * (crash == "noted"))
        while not results:
            proc = self.sim.process(f"administrator-{self.world.count()}", run)
            while proc.alive:
                self.sim.sleep(0.5)
            self.world.say("judge", str(results or f"the rebuild died at {crash}"))
        self.world.faults.at_points.clear()
        if not results[0].replaced:
            raise BrokenPromise(f"the rebuild was refused: {results[0]}")
        return results[0]

    def rebuild_again(self):
        """From the same backup. It must neither find a further loss, nor change a state."""
        if not self.is_rebuild:
            return
        self.kill_all()
        before, done, after = self._heads(), self._rebuild(), self._heads()
        for name in sorted(before):
            if before[name] != after.get(name):
                change = f"{name} from {before[name]} to {after.get(name)}"
                raise BrokenPromise(f"another rebuild has changed {change}: {done}")

    def _lose_cluster(self):
        self._back_up()
        stored = memory._named[OLD]
        segments = sorted(key for key in stored if key.endswith(".seg"))
        for key in self.sim.rng.sample(segments, min(len(segments), 2) * self.is_partial):
            value, at_ms = stored[key]
            stored[key] = self.sim.rng.choice([value[:-9] + bytes(9), b""]), at_ms
        self.world.prefix = f"{RESTORED}{OLD}."
        archive = Archive(open_tier(f"memory:{OLD}"))
        plan = plan_restore(archive, partial=self.is_partial)
        self.world.say(
            "judge", str(done := restore(archive, self.config, plan, partial=self.is_partial))
        )
        self._take(done)
        self.is_uncertain = bool(done.uncertain)

    def _take(self, losses, *rewound):
        self.rewound = {*losses.lost, *losses.outdated, *rewound}
        self.named = {*self.rewound, *losses.lost_inboxes, *losses.lost_children}

    def check_messages(self, hw):
        """A new message to each agent is unread, whatever that agent has taken before."""
        for name in list(hw.agents()):
            with suppress(AgentNotFound):  # its deletion is under way
                hw._inboxes.send(name, number := self.world.count(), topic=PROBE, unlimited=True)
                if number not in [each.payload for each in hw.inbox(name) if each.topic == PROBE]:
                    raise BrokenPromise(f"a new message to {name} has vanished")

    def check_proofs(self, hw):
        self.sim.sleep(10)  # a repair counts once the compactor has committed it
        for each in verify(hw._recovery):
            if not getattr(each, "ok", False):
                raise BrokenPromise(f"verify reports {each}")
