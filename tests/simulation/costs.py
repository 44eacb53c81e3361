"""Counts what a life, an intake record, a takeover, an expiry and an idle minute cost Kafka.

``python -m tests.simulation.costs [SEED]`` prints the counts as JSON. The run has default settings
and no faults. It does not import ``world``, which shrinks the product's pages and caches.
"""

# ruff: noqa: E402 - the project is imported after its surroundings were replaced
import gc
import sys

from tests.simulation import broker, eventloop, kernel, machine, runner, stdlib

runner.make_repeatable()
gc.disable()
for layer in (stdlib, machine, eventloop, broker):
    layer.install()

import asyncio
import json
import os
import random
import traceback
from collections import Counter, defaultdict
from contextlib import closing, contextmanager
from functools import partial

from confluent_kafka import Producer

import headwater
from consumers.retention import Retention
from headwater.concurrency.clock import wall_ms
from headwater.process.services import SERVICES
from streams.snapshots import compactor
from tests.simulation.broker import cluster as brokers
from tests.simulation.broker.client import Client
from tests.simulation.broker.consumer import Consumer
from tests.simulation.broker.log import Log
from tests.simulation.defaults import SERVERS, config, run_node, run_services

AGENTS, TURNS = 48, 5
WINDOW_S = 5
"""A warm-up and a measurement together last one interval of the backup."""
counts, costs = defaultdict(Counter), {}
ran_on = {}


def kilobytes(count):
    return random.randbytes(1000 * count)


class Conversation(headwater.HostedAgent):
    """The life of the benchmark `lives`."""

    async def step(self, agent):
        if agent.state.step == TURNS:
            async with agent.change() as state:
                state.then(headwater.Done(len(state.inbox.take("user"))))
            return
        async with agent.effect("model", idempotent=True) as effect:
            reply = await effect.run(call_model)
        async with agent.change() as state:
            state.messages.append(reply)
            state.step += 1
            if state.step == TURNS:
                state.then(headwater.Wait("user"))
        if agent.state.step == TURNS:
            note(agent)


class Ticket(headwater.HostedAgent):
    sources = (headwater.Source("tickets", decode=bytes),)

    async def step(self, agent):
        if not len(agent.state.inbox):
            return headwater.Wait("tickets")
        async with agent.effect("model", idempotent=True) as effect:
            await effect.run(call_model)
        async with agent.change() as state:
            state.then(headwater.Done(len(state.inbox.take())))
        return note(agent)


class Resident(headwater.HostedAgent):
    """Makes one change on each node that it comes to."""

    pause = "1s"

    async def step(self, agent):
        if ran_on.get(agent.agent_id) != sim.running().proc.name:
            async with agent.change() as state:
                state.step += 1
            note(agent)


class Family(headwater.HostedAgent):
    """Has as many children as its task says."""

    async def step(self, agent):
        async with agent.change() as state:
            for name in ids(f"{agent.agent_id}/", state.task):
                state.spawn(name, kind=Family, task=0)
            state.then(headwater.Done())


KINDS = Conversation, Ticket, Resident, Family


async def call_model():
    return kilobytes(1)


def note(agent):
    ran_on[agent.agent_id] = sim.running().proc.name


def count_calls(owner, method, count):
    def counted(*arguments, original=getattr(owner, method)):  # noqa: B008
        count(*arguments)
        return original(*arguments)

    setattr(owner, method, counted)


def add(measure, client, detail, amount):
    role = client.conf.get("client.id", "headwater-application").split("-")[1]
    if role in SERVICES:
        measure = f"services' {measure.removesuffix(' read')}"
    counts[measure][f"{role} {detail}"] += amount


def count_request(client, node, kind, *_):
    add("requests", client, kind, 1)


def count_written(log, batch, *_):
    if (topic := log.topic.removeprefix("headwater.")) != log.topic:
        counts["records"][topic] += len(batch)
        counts["kB written"][topic] += sum(size_kb(r.key, r.value, r.headers) for r in batch)


def count_read(client, position, ends, messages, behind):
    size = sum(size_kb(each.key(), each.value(), each.headers()) for each in messages)
    add("kB read", client, position.partition.topic.removeprefix("headwater."), size)


def size_kb(key, value, headers):
    parts = [key, value, *(part for pair in dict(headers or ()).items() for part in pair)]
    return sum(len(part or "") for part in parts) / 1000


@contextmanager
def measuring(name, units):
    counts.clear()
    yield
    costs[name] = {
        measure: {part: round(count / units, 2) for part, count in (+parts).most_common()}
        for measure, parts in counts.items()
    }


def ids(prefix, count=AGENTS):
    return [f"{prefix}-{number}" for number in range(count)]


async def until(condition):
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110 - other processes change it
            await asyncio.sleep(0.02)


async def lives(hw, prefix):
    async def life(agent_id):
        await hw.start(agent_id, kind=Conversation, task=kilobytes(1), labels={"user": "a"})
        await until(lambda: agent_id in ran_on)
        await hw.send(agent_id, "approved", topic="user")
        assert await hw.result(agent_id, timeout=60) == 1

    await asyncio.gather(*map(life, ids(prefix)))


async def tickets(prefix):
    producer = Producer({"bootstrap.servers": SERVERS, "enable.idempotence": True})
    for number, agent_id in enumerate(ids(prefix)):
        producer.produce("tickets", kilobytes(1), agent_id.encode(), number % 3)
    assert not producer.flush(30)
    await until(lambda: ran_on.keys() >= set(ids(prefix)))


async def takeover(hw, victim):
    residents = ids("resident", 2 * AGENTS)
    await asyncio.gather(*(hw.start(each, kind=Resident, task=kilobytes(20)) for each in residents))
    await until(lambda: ran_on.keys() >= set(residents))
    await asyncio.sleep(10)  # for snapshots and warm replicas
    moving = [each for each in residents if ran_on[each] == victim.name]
    with measuring("takeover", len(moving)):
        sim.kill(victim)
        moved = until(lambda: all(ran_on[each] != victim.name for each in moving))
        await asyncio.gather(moved, asyncio.sleep(2 * WINDOW_S))


async def expiry(hw):
    """Of all agents that have finished so far, of small families, and of a large one."""
    sizes = dict.fromkeys(ids("family", AGENTS // 2), 2) | {"large": 8 * AGENTS}
    await asyncio.gather(*(hw.start(name, kind=Family, task=n) for name, n in sizes.items()))
    await asyncio.sleep(2 * WINDOW_S)
    async with headwater.connect(config("operator")) as operator:
        with measuring("cancellation", sizes["large"]):
            await asyncio.gather(operator.cancel("large"), asyncio.sleep(2 * WINDOW_S))
    count = 6 * AGENTS + len(sizes) + sum(sizes.values())
    own = config("expiry").with_(finished_keep="1s")
    with closing(Retention(own, hw.partitions)) as retention, measuring("expiry", count):
        if retention.expire(wall_ms()) < count:  # a parent may have waited for its children
            retention.expire(wall_ms())
        await asyncio.sleep(WINDOW_S)
    assert not [name async for name in hw.agents(status="done")]


async def warm_and_measure(name, work):
    await asyncio.gather(work(f"warm{len(costs)}"), asyncio.sleep(WINDOW_S))
    with measuring(name, AGENTS):
        await asyncio.gather(work(f"load{len(costs)}"), asyncio.sleep(WINDOW_S))


async def measure():
    async with headwater.connect(config("client")) as hw:
        sim.process("services", run_services)
        first = sim.process("node-1", partial(run_node, "node-1", *KINDS))
        await asyncio.sleep(12)
        with measuring("idle minute", 1):
            await asyncio.sleep(60)
        await warm_and_measure("life", partial(lives, hw))
        await warm_and_measure("intake record", tickets)
        for name in ("node-2", "node-3"):
            sim.process(name, partial(run_node, name, *KINDS))
        await asyncio.sleep(2 * WINDOW_S)
        await warm_and_measure("life, three nodes", partial(lives, hw))
        await takeover(hw, first)
        await expiry(hw)
        sim.done = True


count_calls(Client, "send", count_request)
count_calls(Log, "append", count_written)
count_calls(Consumer, "fetched", count_read)
Consumer.is_contended = lambda *_: True  # or the simulator would leave out empty fetches
compactor.LONGEST_S = compactor.LONG_S  # or the commits of one case would count for the next
seed = int(sys.argv[1]) if sys.argv[1:] else 1
random.seed(seed)
sim = kernel.start(kernel.Simulation(seed))
brokers.start(brokers.Cluster(slow_p=0)).create("tickets", 3, {})
sim.process("client", lambda: asyncio.run(measure()))
sim.run(until=kernel.START_S + 600)
if sim.failure:
    traceback.print_exception(sim.failure[1])
print(json.dumps(costs, indent=1, sort_keys=True), flush=True)
os._exit(bool(sim.failure) or not sim.done)
