"""What can happen to a source's progress, in chosen orders and without random faults.

``python -m tests.simulation.progress_cases NAME...`` runs the functions with these names.
"""

# ruff: noqa: E402 - the project is imported after its surroundings were replaced
import os
import sys

from tests.simulation import runner
from tests.simulation.scenario import draw

runner.make_repeatable()
runner.prepare()

import threading
from contextlib import closing
from functools import partial
from unittest.mock import Mock, patch

from confluent_kafka import Producer, TopicPartition

import headwater
from headwater.backup import Archive
from headwater.backup.restore.cluster import plan_restore, restore
from headwater.kafka import clients
from headwater.kafka.groups import source_consumer
from headwater.kafka.topics.acls import source_group
from headwater.kafka.topics.identity import id_by_full_name
from headwater.lifecycle.messages.start_on_message import Deliveries
from headwater.node.hosted import kind_of
from headwater.node.node import Node, NodeSettings
from headwater.tiers import open_tier
from tests.simulation import family, services
from tests.simulation.broker import cluster as brokers
from tests.simulation.world import World


class Shop:
    """One case's topic and kind. A record's key is its agent, and its value is the same text."""

    def __init__(self, hw, name):
        self.hw, self.name, self.taken, self.nodes = hw, name, [], []
        self.prefix = hw.config.prefix

        def step(_, agent):
            with agent.change() as state:
                taken = [each.payload for each in state.inbox.take()]
            self.taken += taken
            return headwater.Wait() if "open" in agent.agent_id else headwater.Done()

        source = headwater.Source(name, decode=bytes.decode)
        self.kind = type(name, (headwater.HostedAgent,), {"sources": [source], "step": step})
        brokers.cluster.create(name, 1, {})

    def id(self, text):
        return f"{self.name}/{text.rstrip('0123456789')}"

    def write(self, *texts, **options):
        producer = Producer({"bootstrap.servers": "simulated:9092", "enable.idempotence": True})
        for text in texts:
            producer.produce(self.name, text.encode(), self.id(text).encode(), 0, **options)
            assert not producer.flush(30)  # a log loses only whole batches

    def config(self, name):
        return world.config(name).with_(prefix=self.prefix, max_inbox_messages=50)

    def start(self):
        def run():
            kinds = {self.kind.__name__: kind_of(self.kind)}
            self.node = Node(self.config(name), kinds, NodeSettings(replicas=0, grace_s=0.3))
            family.run_node(self.node, stop)
            sim.die()

        name, stop = f"node-{world.count()}", threading.Event()
        self.nodes.append((sim.process(name, run), stop))

    def stop(self):
        while self.nodes:
            process, stop = self.nodes.pop()
            stop.set()
            until(lambda process=process: not process.alive)

    def expect(self, *texts):
        """These were taken since the last call, and nothing else up to the end of the topic."""
        self.write("end")
        until(lambda: "end" in self.taken and len(self.taken) > len(texts))
        sim.sleep(1)
        assert sorted(self.taken) == sorted([*texts, "end"]), self.taken
        self.taken.clear()

    def erase(self, *texts):
        for text in texts:
            self.hw.delete(self.id(text), erase=True)

    def exists(self, text):
        return self.hw._recovery.recover_or_empty(self.id(text)).head.exists

    @property
    def log(self):
        return brokers.cluster.topics[self.name][0]

    @property
    def offsets(self):
        return brokers.cluster.groups[self.group].offsets

    @property
    def group(self):
        return source_group(self.config("judge"), self.name, self.name)

    def commit(self, offset, *, as_release=False):
        config = self.hw.config
        metadata = [id_by_full_name(clients.admin(config), config, self.name)] * as_release
        place = TopicPartition(self.name, 0, offset, *metadata)
        with closing(clients.consumer(config, {}, group_id=self.group)) as consumer:
            consumer.commit(offsets=[place], asynchronous=False)

    def alerts(self):
        return " ".join(each.message for each in self.node.intakes[0].conditions())


class ProgressWorld(World):
    def _populate(self):
        self.start("compactor", services.run_compactor)
        self.sim.process("judge", self._judge)

    def _judge(self):
        with headwater.connect(self.config("judge")) as hw:
            for name in sys.argv[1:]:
                globals()[name](shop := Shop(hw, name))
                shop.stop()
        self.sim.done = True


world = ProgressWorld(draw(1, only=[]))
sim = world.sim


def until(condition):
    deadline_s = sim.now + 90
    while not condition():
        assert sim.now < deadline_s
        sim.sleep(0.1)


def interrupt(place, fault):
    world.faults.at_points[place] = fault
    until(lambda: place not in world.faults.at_points)


def numbered(name, *span):
    return [f"{name}{number}" for number in range(*span)]


def deploy_with_a_waiting_record_and_a_forgotten_group(shop):
    shop.hw.start(shop.id("full"), kind=shop.kind)
    shop.hw.stop(shop.id("full"))
    shop.write(*numbered("full", 51), "a")
    shop.start()
    shop.expect("a")
    shop.erase("a")
    shop.stop()
    shop.offsets.clear()
    shop.start()
    shop.expect()
    assert (shop.node.intakes[0].delivered, list(shop.offsets.values())) == (1, [50])
    shop.hw.start(shop.id("full"), kind=shop.kind)
    shop.expect(*numbered("full", 51))
    assert not shop.alerts()


def queue_is_filled_in_the_order_of_the_records(shop):
    texts, started, delivering = list("qwertyuiopasdfghjklz"), [], Deliveries.delivering
    assert len({shop.hw._recovery.partition_of(shop.id(each)) for each in texts}) > 1

    def noting(self, agent_id, *more):
        started.append(agent_id[-1])
        return delivering(self, agent_id, *more)

    shop.kind.max_running, Deliveries.delivering = 1, noting
    shop.write(*texts)
    shop.start()
    shop.expect(*texts)
    Deliveries.delivering = delivering
    assert started[:-1] == texts


def kill_before_the_progress_is_stored(shop):
    shop.write("a", "b", "c", "open")
    shop.start()
    interrupt("source.after_delivery", partial(sim.sleep, 60))
    until(lambda: len(shop.taken) == 4)
    shop.hw.delete(shop.id("a"))
    shop.erase("a", "b")
    shop.hw.send(shop.id("b"), "successor", start=shop.kind)
    shop.hw.cancel(shop.id("open"))
    sim.sleep(3)
    sim.kill(shop.nodes[0][0])
    shop.write("b2")
    shop.start()
    shop.expect("a", "b", "c", "open", "successor", "b2")
    assert not (shop.exists("a") or shop.alerts())


def stalled_member(shop, place="source.before_delivery"):
    def stall():
        sim.pause(shop.nodes[0][0], 1000)
        sim.sleep(0.01)

    shop.write("a")
    shop.start()
    interrupt(place, stall)
    shop.start()
    shop.expect("a")
    shop.erase("a")
    shop.nodes[0][0].paused_until = 0
    sim.resume(shop.nodes[0][0])
    sim.sleep(3)
    shop.expect()
    assert not shop.exists("a")


def member_that_stalls_after_the_start(shop):
    stalled_member(shop, "delivery.before_message")


def member_that_is_expelled_during_each_assignment(shop):
    def stalling(*args, read=source_consumer.intact_part):
        sim.pause(shop.nodes[0][0], 2)
        return read(*args)

    shop.config = lambda name, usual=shop.config: usual(name).with_(lease="30s")
    shop.write("a")
    shop.start()
    shop.expect("a")
    shop.erase("a")
    shop.stop()
    shop.commit(0)
    with patch.object(source_consumer, "intact_part", stalling):
        shop.start()
        shop.expect("a")


def resets(shop):
    shop.write("a", "b")
    shop.start()
    shop.expect("a", "b")
    for _ in range(2):
        shop.erase("a")
        shop.stop()
        shop.commit(0)
        shop.start()
        shop.expect("a")
    shop.stop()
    shop.write("skipped", "c")
    shop.commit(shop.log.end - 1)
    shop.start()
    shop.expect("c")
    assert not shop.alerts()


def offsets_of_an_earlier_release(shop):
    for name in "ab":  # before the upgrade, and during it
        shop.stop()
        shop.write("theirs", "theirs", name)
        shop.commit(shop.log.end - 1, as_release=True)
        shop.start()
        shop.expect(name)
    shop.log.lose_tail(1)
    shop.write(*numbered("new", 9))
    shop.expect(*numbered("new", 9))


def renamed_kind_whose_group_is_forgotten(shop):
    shop.write("a")
    shop.start()
    shop.expect("a")
    shop.erase("a")
    shop.stop()
    shop.offsets.clear()
    shop.kind = type("Renamed", (shop.kind,), {"former_kinds": [shop.name]})
    shop.start()
    shop.expect()


def lost_tails(shop, **options):
    shop.write(*numbered("a", 6), **options)
    shop.start()
    shop.expect(*numbered("a", 6))
    for first, count, is_down in ((10, 8, False), (20, 1, False), (30, 8, True), (40, 1, True)):
        shop.stop() if is_down else sim.pause(shop.nodes[0][0], 0.7)
        end = shop.log.end
        shop.log.lose_tail(end - 4)
        shop.write(*(new := numbered("a", first, first + count)), **options)
        if is_down:
            shop.start()
        shop.expect(*new)
        assert f"lost its records at offsets {end - 4} to {end - 1}" in shop.alerts()
    shop.stop()
    shop.commit(0)
    shop.start()
    shop.expect()


def lost_tails_with_equal_timestamps(shop):
    lost_tails(shop, timestamp=1000)


def tail_that_regrows_to_its_old_end(shop):
    shop.write("a1", "a2")
    shop.start()
    shop.expect("a1", "a2")
    with patch.object(shop.log, "fetches", {}):  # no fetch sees the short log
        shop.log.lose_tail(1)
        shop.write("a3", "a4")
    until(lambda: shop.taken == ["a3", "a4"])


def backlog_is_checked_by_its_last_record(shop):
    check = Mock(wraps=source_consumer.check_unchanged)
    with patch.multiple(source_consumer, _BATCH=4, _BACKLOG=8, check_unchanged=check):
        shop.write(*numbered("a", 40))
        shop.start()
        until(lambda: len(shop.taken) == 40)
        assert sum(len(call.args[1].get(0, ())) for call in check.call_args_list) == 4 + 9
        shop.stop()
        shop.write(*numbered("a", 40, 80))
        shop.start()
        interrupt("source.after_delivery", partial(sim.sleep, 5))
        shop.log.lose_tail(42)
        shop.write(*numbered("a", 100, 150))
        shop.expect(*numbered("a", 44), *numbered("a", 100, 150))


def tail_that_is_lost_before_the_progress_is_stored(shop):
    shop.write("a1", "a2")
    shop.start()
    interrupt("source.after_delivery", partial(sim.sleep, 60))
    sim.sleep(2)
    sim.kill(shop.nodes[0][0])
    shop.log.lose_tail(1)
    shop.start()
    until(lambda: sim.sleep(2) or "ends at offset 1" in shop.alerts())
    shop.write("a3")
    shop.expect("a1", "a2", "a3")


def restore_while_the_group_is_ahead(shop):
    world.start("backup", services.run_backup)
    shop.write("a", "b")
    shop.start()
    shop.expect("a", "b")
    shop.erase("a")
    sim.sleep(8)
    services.keep_backup("kept")
    shop.write("b2", "c")
    until(lambda: len(shop.taken) == 2)
    shop.stop()
    shop.prefix, shop.taken, archive = "again.", [], Archive(open_tier("memory:kept"))
    restore(archive, shop.config("judge"), plan_restore(archive))
    shop.commit(shop.log.end, as_release=True)  # as under the former prefix
    shop.start()
    shop.expect("b2", "c")


result = world.run()
print(result.problem, result.details, flush=True)
os._exit(bool(result.problem))
