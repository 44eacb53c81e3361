"""Limits on a real broker: between connections, and on nodes in this process."""

import asyncio
import math
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, nullcontext
from datetime import timedelta

import openai
import pytest

import headwater
from headwater import ConfigError, Done, HostedAgent, Limit, SessionClosed, Wait
from headwater.log.messages.limits import kind_address
from headwater.node.hosted import kind_of
from headwater.node.monitoring.heartbeat_report import agent_record
from headwater.node.node import Node, NodeSettings
from headwater.node.ownership.sleepers import stays_for_s
from headwater.producer.limits import permits
from headwater.producer.publish.appender import Appender
from headwater.state.model import broken_rule
from tests.integration.node.test_node_cli import results
from tests.support.clusters import fresh_config
from tests.support.limited import Gauge, model_api, queue_of, stored, waiters
from tests.support.outage import failing_call
from tests.support.processes import eventually

pytestmark = pytest.mark.kafka

PATIENCE = 60


@pytest.fixture(scope="module")
def config(headwater_kafka):
    """With a lease that does not lapse on a busy machine."""
    return fresh_config(
        headwater_kafka, profile="default", partitions=1, lease=timedelta(minutes=1)
    )


@contextmanager
def node_of(config, name, *kinds, **settings):
    by_name = {each.name: each for each in map(kind_of, kinds)}
    node = Node(config.with_(node_id=name), by_name, NodeSettings(replicas=0, **settings))
    node.start()
    try:
        yield node
    finally:
        node.close()


def await_true(true, what):
    eventually(true, PATIENCE, what)


def test_two_connections_share_the_permits_of_threads_and_tasks(hw, other):
    model, gauge, full = Limit("shared", concurrency=3), Gauge(), threading.Event()

    def plain():
        with model.using(hw), gauge:
            full.wait(PATIENCE)

    async def call():
        async with model.using(headwater.AsyncClient(other)):
            with gauge:
                await asyncio.to_thread(full.wait, PATIENCE)

    async def calls():
        with pytest.raises(ConfigError, match="async with"), model.using(other):
            pass
        await asyncio.gather(*(call() for _ in range(20)))

    with ThreadPoolExecutor(21) as pool:
        running = [pool.submit(asyncio.run, calls()), *(pool.submit(plain) for _ in range(20))]
        await_true(lambda: gauge.now == 3 and waiters(hw, model._address) == 6, "both wait")
        full.set()
        for each in running:
            each.result(PATIENCE)
    assert (gauge.most, gauge.entered) == (3, 40)
    await_true(lambda: not stored(hw, model._address), "nothing is left")
    assert not [name for name in hw.agents() if "limit" in name]


def test_waiters_that_the_log_does_not_list_keep_their_turn(hw, other):
    model, order = Limit("fair", concurrency=1), []

    async def call(client, name):
        async with model.using(client):
            order.append(name)

    async def main():
        async with model.using(hw):
            early = [asyncio.create_task(call(hw, n)) for n in range(2000)]
            await asyncio.sleep(0)
            await asyncio.to_thread(await_true, lambda: waiters(hw, model._address) == 1, "listed")
            late = asyncio.create_task(call(other, "late"))
            await asyncio.to_thread(await_true, lambda: waiters(hw, model._address) == 2, "listed")
            for each in early[::2] + early[11:]:
                each.cancel()
        await asyncio.gather(*early, late, return_exceptions=True)

    asyncio.run(main())
    assert order == [1, 3, 5, 7, 9, "late"]


def test_a_rate_holds_between_connections_and_used_keys_are_forgotten(hw, other, monkeypatch):
    monkeypatch.setattr(permits, "_SWEEP_S", 0.05)
    model, starts = Limit("rate", rate="4/300ms").key("customer-7"), []

    def call(client):
        limit = model.using(client)
        with limit:
            starts.append(limit._open[0].ticket.started_at)

    with ThreadPoolExecutor(10) as pool:
        list(pool.map(call, [hw, other] * 5))
    starts.sort()
    assert all(late - early >= 300 for early, late in zip(starts, starts[4:], strict=False))
    await_true(lambda: not stored(hw, model._address), "the key is forgotten")


@pytest.mark.parametrize("number", range(4))
def test_no_permit_is_lost_if_a_write_fails_or_is_in_doubt(hw, other, number):
    model = Limit(f"doubt-{number}", concurrency=1)
    with failing_call(number, {Appender: "append outcome"}) as failed:
        with model.using(hw):
            pass
        await_true(lambda: failed and not stored(hw, model._address), "it is released")
    with model.using(other):
        assert len(queue_of(hw, model._address).entries) == 1


def test_a_limits_state_is_valid_so_that_it_gets_full_snapshots(hw):
    model = Limit("valid", concurrency=1)
    with model.using(hw):
        assert (
            broken_rule(hw._recovery.recover_or_empty(model._address.state_id).agent.document)
            is None
        )


def test_a_dead_holders_permit_returns_and_a_close_writes_the_last_release(hw, config):
    model = Limit("dead", concurrency=1)
    short = config.with_(node_id="dying", heartbeat="200ms", lease="1s")
    with headwater.connect(short) as dying:
        model.using(dying).__enter__()
        dying._permits.closed.set()
        dying.lease.stop(in_order=False)
        with headwater.connect(config.with_(node_id="closing")) as closing, model.using(closing):
            assert not dying.lease.holds(dying.lease.clock.term.generation)
        assert not stored(hw, model._address)
        with pytest.raises(SessionClosed), model.using(closing):
            pass


def test_waiting_steps_miss_no_deadline_and_leave_their_threads_to_others(hw, config):
    model = Limit("deadline", concurrency=1)

    class Plain(HostedAgent):
        deadline = "10m"

        def step(self, agent):
            with model if agent.state.task else nullcontext():
                return Done()

    class Async(Plain):
        async def step(self, agent):
            async with model:
                return Done()

    names = ["plain-1", "plain-2", "async-1"]
    with node_of(config, "n1", Plain, Async, threads=1) as node:
        slots = node.host.slots
        with model.using(hw):
            for name in names:
                hw.start(name, kind=Async if "async" in name else Plain, task=True)
            await_true(lambda: all(hw.status(n) == "waiting" for n in names), "all wait")
            hw.start("free", kind=Plain)
            hw.result("free", timeout=PATIENCE)
            for slot in map(slots.get, names):
                with slot._lock:  # an hour has passed
                    slot.extend_deadline(-3600)
                assert not slot.is_overdue(slot._clock())
                assert agent_record(slot)["step_started_at"] == 0
        for name in names:
            hw.result(name, timeout=PATIENCE)
        assert [kind.statistics.timeouts for kind in node.host.kinds.values()] == [0, 0]
        await_true(lambda: node.host.thread_steps._pool._threads == 1, "spare threads end")


def test_the_permit_of_a_call_that_is_cancelled_with_its_step_is_not_handed_on_at_once(hw):
    model = Limit("interrupted", concurrency=1)

    async def call(began):
        async with model:
            began.set()
            await asyncio.sleep(PATIENCE)

    async def main():
        async with headwater.AsyncClient(hw).agent("interrupted"):
            task = asyncio.create_task(call(began := asyncio.Event()))
            await began.wait()
            ticket = model._open[0].ticket
        task.cancel()
        await asyncio.wait([task])
        return ticket

    ticket = asyncio.run(main())
    assert not ticket.is_ended
    ticket.abandoned_s = -math.inf  # a lease has passed
    await_true(lambda: not stored(hw, model._address), "it returns")


@pytest.mark.long
def test_the_permit_of_an_abandoned_step_returns_while_its_thread_hangs(hw, config):
    model, hangs, ends = Limit("hung", concurrency=1), threading.Event(), threading.Event()

    class Hanging(HostedAgent):
        def step(self, agent):
            with model:
                if not hangs.is_set():
                    hangs.set()
                    ends.wait(2 * PATIENCE)
            return Done()

    with ExitStack() as stack:
        stack.callback(ends.set)
        short = config.with_(heartbeat="200ms", lease="2s")
        node = stack.enter_context(node_of(short, "n2", Hanging))
        hw.start("hung", kind=Hanging)
        assert hangs.wait(PATIENCE)
        node.host.abandon(node.host.slots["hung"], SessionClosed("abandoned"))
        assert hw.result("hung", timeout=PATIENCE) is None


@pytest.mark.long
def test_a_refused_call_pauses_the_limit_for_other_processes_and_is_repeated(hw, config):
    model, times = Limit("refused", concurrency=5), []

    class Asking(HostedAgent):
        max_attempts = 1

        async def step(self, agent):
            async with model, agent.effect("model", idempotent=True) as effect:
                times.append(time.time())
                await effect.run(ask)
            return Done()

    async def ask():
        async with openai.AsyncOpenAI(base_url=url, api_key="none", max_retries=0) as client:
            return (await client.chat.completions.create(model="mock", messages=[])).id

    refusal = 429, {"retry-after-ms": "400"}
    with model_api(refusal, refusal) as url, node_of(config, "n3", Asking) as node:
        with model.using(hw):  # so that the queue stays
            hw.start("asking", kind=Asking)
            hw.result("asking", timeout=PATIENCE)
            assert queue_of(hw, model._address).paused_until >= 1000 * times[1] + 399
        assert node.host.kinds["Asking"].statistics.errors == 0
    assert len(times) == 3
    assert min(times[1] - times[0], times[2] - times[1]) >= 0.39


def test_a_node_backs_off_from_a_provider_that_names_no_useful_time(hw, config):
    times = []

    class Asking(HostedAgent):
        max_attempts = 2

        def step(self, agent):
            times.append(time.monotonic())
            with openai.OpenAI(base_url=url, api_key="none", max_retries=0) as client:
                client.chat.completions.create(model="mock", messages=[])
            return Done()

    refusals = [(429, {"retry-after-ms": "1"})] * 4 + [(429, {"Retry-After": "0"})]
    with model_api(*refusals) as url, node_of(config, "n6", Asking) as node:
        hw.start("backing-off", kind=Asking)
        hw.result("backing-off", timeout=PATIENCE)
        assert node.host.kinds["Asking"].statistics.errors == 1
    assert times[4] - times[3] >= 0.79 and times[5] - times[4] >= 0.49


@pytest.mark.long
def test_max_running_holds_across_nodes_and_a_parent_leaves_room_for_its_children(hw, config):
    gauge, full = Gauge(), threading.Event()

    class Family(HostedAgent):
        max_running = 2

        def step(self, agent):
            with agent.change() as state:
                state.step += 1
                if state.task == "child":
                    if state.step == 1:
                        gauge.__enter__()
                        full.wait(PATIENCE)
                    else:
                        gauge.__exit__()
                        state.then(Done())
                    return
                for number in range(3 if state.step == 1 else 0):
                    state.spawn(f"{agent.agent_id}/{number}", kind=Family, task="child")
                state.messages.extend(each.id for each in state.inbox.take())
                state.then(Done() if len(state.messages) == 3 else Wait(topics="children"))

    parents, address = ["p1", "p2", "p3"], kind_address("Family")
    with node_of(config, "n4", Family), node_of(config, "n5", Family):
        for name in parents:
            hw.start(name, kind=Family)
        await_true(lambda: gauge.now == 2 and waiters(hw, address), "others wait")
        full.set()
        for name in parents:
            hw.result(name, timeout=PATIENCE)
        await_true(lambda: not stored(hw, address), "all places are free")
    assert (gauge.most, gauge.entered) == (2, 9)


@pytest.mark.long
def test_commands_reach_queued_agents(config, hw):
    begun = []

    class Commanded(HostedAgent):
        max_running, deadline = 1, "10m"

        async def step(self, agent):
            begun.append(agent.agent_id)
            await asyncio.sleep(600)

    names = ["q-first", "q-paused", "q-throttled", "q-stopped", "q-last"]
    with node_of(config, "n1", Commanded) as node:
        for name in names:
            hw.start(name, kind=Commanded)
            await_true(lambda: begun, "the first one runs")
        results(config, "pause", "q-paused")
        assert hw.status("q-paused") == "paused"
        results(config, "node", "command", "n1", "throttle", "q-throttled", "--argument", "rate=1")
        assert stays_for_s(node.host, node.host.slots["q-throttled"]) == math.inf
        assert results(config, "stop", *names).keys() == set(names)
        assert {hw.status(name) for name in names} == {"stopped"}
    assert begun == ["q-first"]
