"""Real nodes run and follow their assigned partitions, also after a restart or when one is full."""

import threading
from contextlib import ExitStack, closing

import pytest

import headwater
from headwater import HostedAgent, Wait
from headwater.fleet.commands import CommandClient
from headwater.fleet.records import CommandKind
from headwater.node.hosted import kind_of
from headwater.node.node import Node, NodeSettings
from headwater.node.ownership import displaced_agents, pending_starts
from tests.support.clusters import fresh_config
from tests.support.processes import eventually

pytestmark = pytest.mark.kafka

NAMES = [f"agent-{number}" for number in range(16)]
GATES, GATED_STEPS = {}, []


class Sitter(HostedAgent):
    def step(self, agent):
        if agent.agent_id in GATES:
            GATED_STEPS.append(agent.agent_id)
            GATES[agent.agent_id].wait(60)
        return Wait()


def until(condition, what):
    eventually(condition, 60, what, step_s=0.05)


@pytest.fixture
def hw(headwater_kafka, monkeypatch):
    monkeypatch.setattr(pending_starts, "FIRST_CHOICE_S", 600.0)
    config = fresh_config(headwater_kafka, partitions=4, heartbeat="200ms", lease="30s")
    with headwater.connect(config) as client:
        yield client


@pytest.fixture
def node(hw):
    def start(name, **settings):
        config, kinds = hw.config.with_(node_id=name), {"Sitter": kind_of(Sitter)}
        made = Node(config, kinds, NodeSettings(replicas=0, sleep_after_s=None, **settings))
        stack.callback(lambda: made.host.draining or made.close())
        made.start()
        return made

    with ExitStack() as stack:
        yield start


def await_each_other(*nodes):
    until(lambda: all(len(each.fleet.own_partitions()) == 2 for each in nodes), "they agree")
    return [{a for a in NAMES if partition(n, a) in n.fleet.own_partitions()} for n in nodes]


def partition(node, agent_id):
    return node.host.life.recovery.partition_of(agent_id)


def waiting(node):
    return {name for name, slot in list(node.host.slots.items()) if slot.waiting}


def test_agents_start_on_their_assigned_nodes_and_return_after_a_restart(hw, node, monkeypatch):
    monkeypatch.setattr(displaced_agents, "SETTLED_S", 0.0)
    monkeypatch.setattr(displaced_agents, "_CHECK_S", 0.1)
    one, two = node("one"), node("two")
    of_one, of_two = await_each_other(one, two)
    for name in NAMES:
        hw.start(name, kind=Sitter)
    until(lambda: (waiting(one), waiting(two)) == (of_one, of_two), "all have started")
    index, own = two.host.life.recovery._index, two.fleet.own_partitions()
    until(lambda: set(filter(index.follows, range(4))) == own, "it follows its own index")

    two.drain("a deploy")
    pinned, busy, *others = sorted(of_two)
    with closing(CommandClient(hw.config, "test")) as control:
        stay = control.command("one", CommandKind.MIGRATE, [(pinned, "")], {"target": "one"})
        assert pinned in control.ask([stay], 60).ok
    monkeypatch.setitem(GATES, busy, threading.Event())
    hw.wake(busy)
    until(lambda: GATED_STEPS, "a step is in progress")
    two = node("two")
    until(lambda: waiting(two) == set(others), "the waiting agents have returned")
    assert one.host.slots[busy].stepping
    GATES[busy].set()
    until(lambda: busy in waiting(two), "the busy agent has returned")
    assert (waiting(one), GATED_STEPS) == (of_one | {pinned}, [busy])


@pytest.mark.long
def test_the_agents_of_a_full_node_do_not_wait_for_it(hw, node):
    one, two = node("one", max_agents=1), node("two")
    (first, *others), _ = await_each_other(one, two)
    hw.start(first, kind=Sitter)
    until(lambda: two.fleet.peer("one").beat.saturated, "it has reported that it is full")
    for name in others:
        hw.start(name, kind=Sitter)
    until(lambda: waiting(two) == set(others), "the other node has started them")
    assert set(one.host.slots) == {first}
