"""A run that uses every feature which stores something, for `test_published_records.py`.

`python -m tests.simulation.every_feature FILE [MASTER_KEY]` saves all committed records by prefix,
also those that were deleted later.
"""

# ruff: noqa: E402
from tests.simulation import broker, eventloop, machine, stdlib

for layer in (stdlib, machine, eventloop, broker):
    layer.install()

import os
import random
import sys
import threading
from collections import defaultdict
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

from msgspec import msgpack
from opentelemetry import trace
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider

import headwater
from consumers.backup import run_once
from consumers.retention import Retention
from consumers.retention.app import run as run_retention
from consumers.strategies.app import built_in
from consumers.strategies.service import RecoveryService, ServiceSettings
from headwater.backup.archive import Archive
from headwater.backup.restore.cluster import plan_restore, restore
from headwater.concurrency.clock import wall_ms
from headwater.drill.alert_state import StandingWriter
from headwater.fleet.commands import CommandClient
from headwater.fleet.failures.drills import PASSED, DrillVerdict
from headwater.fleet.records import CommandKind
from headwater.kafka import clients
from headwater.node.hosted import kind_of
from headwater.tiers import open_tier
from streams.rebuild import rebuild
from streams.snapshots import Compactor
from streams.snapshots.skip import skip_records, unreadable_records
from tests.simulation import family, fleet, services
from tests.simulation.broker import cluster as brokers
from tests.simulation.broker import log
from tests.simulation.scenario import draw
from tests.simulation.world import TICKETS, World
from tools.write_fixture import VALUES, put, say

LIMIT = headwater.Limit("model", concurrency=2, rate="100/min")


class Order(headwater.HostedAgent):
    """Waits for an approval, and then for a child, which it retries."""

    def step(self, agent):
        with agent.change() as state:
            if state.inbox.take("approval"):
                state.attach("notes")
                state.spawn("payment", kind=Payment, topic="paid")
            for report in state.inbox.take("paid"):
                if report.payload["error"] is None:
                    return headwater.Done({"paid": report.payload["value"]})
                state.spawn("payment", kind=Payment, topic="paid", retry=True)
        return headwater.Wait(["approval", "paid"], 3600)

    def on_cancel(self, agent):
        pass


class Payment(headwater.HostedAgent):
    max_running = 1
    migrations = headwater.Migrations()
    migrations.upgrade(from_version=1)(lambda state: None)

    def step(self, agent):
        with LIMIT.key("acme"), agent.effect("charge") as effect:
            amount = effect.run(int, "42")
        with agent.change() as state:
            state.step += 1
        return headwater.Done(amount) if agent.state.step > 1 else headwater.Failed("declined")


class Desk(headwater.HostedAgent):
    sources = (headwater.Source(TICKETS),)

    def step(self, agent):
        with agent.change() as state:
            if any(each.payload == "poison" for each in state.inbox.take(TICKETS)):
                raise ValueError("poison")
        return headwater.Wait([TICKETS]) if agent.agent_id == "poisoned" else headwater.DONE


KINDS = {cls.__name__: kind_of(cls) for cls in (Order, Payment, Desk)}


class EveryFeature(World):
    def __init__(self, master_key=None):
        scenario = draw(1, only=["nodes", "sleep", "sampling"])
        super().__init__(replace(scenario, partitions=1, profile="default", latency_s=0.001))
        self._master_key = master_key

    def config(self, name):
        return super().config(name).with_(encryption_key=self._master_key, max_message_attempts=1)

    def _populate(self):
        brokers.cluster.create(TICKETS, 1, {})
        self.start("compactor", services.run_compactor)
        self.start("detector", fleet.run_detector)
        self.sim.process("strategies", self._heal)
        self._launch("node", partial(family.run_home, kinds=KINDS))
        self.sim.process("user", self._use)

    def _heal(self):
        pager = SimpleNamespace(name="pager", repeats=False, notify=lambda escalation: None)
        settings = ServiceSettings(notifiers=[pager])
        RecoveryService(self.config("strategies"), built_in(), settings).run(threading.Event())

    def _use(self):
        self.sim.sleep(3)
        config = self.config("user")
        with headwater.connect(config) as hw:
            for part in (
                self._lives,
                self._sources,
                self._commands,
                self._states,
                self._damage,
                self._failure,
            ):
                with trace.get_tracer("test").start_as_current_span("request"):
                    part(hw)
                self.sim.sleep(3)
        self._kill("compactor", "detector", "strategies", "node")
        self._expiry(config.with_(prefix="expiring.", finished_keep="1s"))
        self._maintenance(config)
        self.sim.done = True

    def _kill(self, *names):
        for proc in self.sim.processes:
            if proc.alive and proc.name.startswith(names):
                self.sim.kill(proc)

    def _produce(self, hw, topic, key, value):
        producer = clients.producer(hw.config)
        producer.produce(topic, value, key, 0)
        assert not producer.flush(10)

    def _lives(self, hw):
        for name in ("order", "stopped", "cancelled", "deleted", "erased"):
            hw.start(name, kind=Order, labels={"user": "u1"})
            hw.send(name, "call me", topic="remark")
        self._produce(hw, TICKETS, b"erased", b"no JSON")
        hw.schedule("often", kind=Desk, cron="* * * * *")
        self.sim.sleep(5)
        hw.pause_schedule("often")
        hw.wake("order")
        hw.set_labels("order", {"user": "u2", "tier": "gold"})
        hw.send("order", {"by": "ann"}, topic="approval", key="once")
        hw.result("order", timeout=60)
        hw.stop("stopped", reason="by a person")
        hw.cancel("cancelled", reason="withdrawn")
        hw.delete("deleted")
        hw.restore("deleted", 1)
        hw.restore("payment", 1)
        hw.delete("erased", erase=True)
        writer = StandingWriter(config=hw.config, kind="layers", recover_ms=1, every=None)
        writer.end(DrillVerdict(kind="layers", result=PASSED, started_at=1), "")

    def _sources(self, hw):
        for key, value in (
            (b"poisoned", b'"poison"'),
            (b"desk", b"1"),
            (b"desk", b"{"),
            (b"desk", b"2"),
        ):
            self._produce(hw, TICKETS, key, value)
            self.sim.sleep(1)
        hw.redeliver("poisoned")
        hw.send("erased", "again", start="Desk")
        hw.send("payment", "again", start=Payment)

    def _commands(self, hw):
        control = CommandClient(hw.config, "operator")
        for kind in (CommandKind.START, CommandKind.PAUSE):
            agents = [("paused", "Order"), ("refused", "Unknown")]
            control.send(command := control.command("node", kind, agents, {}, reason="a test"))
            control.wait([command], 30)

    def _states(self, hw):
        hw.delete_checkpoint("values", put(hw, "values", VALUES))
        hw.set_checkpoint_policy("values", max_kept=5)
        put(hw, "large", {"noise": random.randbytes(1_200_000), "text": "a" * 5000})
        hw.checkpoint("large", self_contained=True)
        hw.fork("values", 1, "fork")
        hw.fork("order", 2, "order-fork")
        with hw.agent("owner") as owner, owner.change() as state:
            state.attach("attachment")
        say(hw, "attachment", 1)
        hw.delete("owner")
        hw.restore("owner", 1)
        hw.shared("board").write(colour="red")
        with hw.transaction() as transaction:
            for name in ("values", "fork"):
                transaction.change(name).step += 1

    def _damage(self, hw):
        say(hw, "repaired", 2)
        say(hw, "later", 1)  # or the loss would look like a truncated partition
        self.sim.sleep(3)
        (snapshots,), (events,) = (
            brokers.cluster.topics[self.topic(n)] for n in ("snapshots", "events")
        )
        snapshots._keep([r for r in snapshots.records if b"repaired" not in (r.key or b"")])
        events.delete_before(next(r.offset for r in events.records if r.key == b"later"))
        hw.repair("repaired")
        self._produce(hw, self.topic("events"), b"foreign", b"\xc3\x01of a later release")
        found = list(unreadable_records(hw.config, 0, events.start))
        skip_records(hw.config, 0, found, reason="a test", decided_by="user")

    def _failure(self, hw):
        self._kill("node", "compactor")
        self.sim.sleep(40)

    def _expiry(self, config):
        def outlasting_a_heartbeat(*arguments, run=Retention._run, **options):
            self.sim.sleep(3)
            return run(*arguments, **options)

        with headwater.connect(config) as hw:
            self.sim.process("compactor", lambda: Compactor(config).run(threading.Event()))
            hw.start("expired", kind=Order)
            hw.send("expired", "late")
            hw.cancel("expired")
            self.sim.sleep(15)
            quiet = config.with_(metrics_listen="off")
            with patch.object(Retention, "_run", outlasting_a_heartbeat):
                self.sim.process("retention", lambda: run_retention(quiet, stop=threading.Event()))
                self.sim.sleep(8)
        self._kill("compactor", "retention")

    def _maintenance(self, config):
        with open_tier("memory:backup", config) as tier:
            run_once(config, tier)
            copy = config.with_(prefix="restored.")
            restore(Archive(tier), copy, plan_restore(Archive(tier)), doubts_effects=True)
        self.sim.process("compactor", lambda: Compactor(copy).run(threading.Event()))
        self.sim.sleep(10)
        self._kill("compactor")
        self.sim.sleep(60)
        headwater.Config.erase_step_ms = 1000  # instead of hours
        with closing(Retention(config, 1, services.POLICY)) as retention:
            for _ in range(2):
                self.sim.sleep(5)
                retention.run(wall_ms())
        rebuilt = rebuild(config.with_(backup="memory:backup"))
        assert rebuilt.replaced, rebuilt
        self._partial_rebuild(config.with_(prefix="partial."))

    def _partial_rebuild(self, config):
        with headwater.connect(config) as hw:
            say(hw, "lost", 1)
            (events,) = brokers.cluster.topics[config.topic("events")]
            end = events.high
            hw.send("lost", "kept")
        events.delete_before(end)
        assert rebuild(config, partial=True).losses.lost == ("lost",)


def main(path, *master_key):
    written, add = [], log.Log._add

    def add_and_keep(partition, *arguments):
        add(partition, *arguments)
        written.append((partition.topic, partition.number, partition.records[-1]))

    log.Log._add = add_and_keep
    trace.set_tracer_provider(TracerProvider(resource=Resource({})))
    result, found = EveryFeature(*master_key).run(), defaultdict(list)
    for topic, number, r in written:
        if r.state in (log.PLAIN, log.COMMITTED) and topic != TICKETS and r.key != b"foreign":
            prefix, _, name = topic.partition(".")
            found[prefix].append((name, number, r.offset, r.key, r.value, r.headers))
    Path(path).write_bytes(msgpack.encode(found))
    print(result.problem, result.details, *result.story, sep="\n", flush=True)
    os._exit(bool(result.problem))  # the simulated threads never end


if __name__ == "__main__":
    main(*sys.argv[1:])
