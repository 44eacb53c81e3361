"""The order of a node's queues, and what a start costs behind a backlog."""

import cProfile
import random
import threading
import time
from collections import Counter
from types import SimpleNamespace

import pytest

from headwater import Config, HostedAgent
from headwater.errors import ConfigError
from headwater.fleet.records import Route
from headwater.fleet.routes.table import RouteTable
from headwater.log.lifecycle.entry import LifeEntry
from headwater.node.hosted import kind_of
from headwater.node.limits.queue_places import QueuePlaces
from headwater.node.ownership.pending_starts import PendingStarts, start_gate
from headwater.testing.limits import MemoryPermits
from tests.support.wiring import new_slot, wiring


def kind(name="Job", **settings):
    return kind_of(type(name, (HostedAgent,), {"step": lambda *_: None, **settings}))


class Starter:
    """A node's starts and places, without threads. A claim only writes the route."""

    def __init__(self, room=100, **limits):
        kinds, ready = {"Job": kind(**limits), "Chat": kind("Chat")}, threading.Event()
        ready.set()
        config = Config(bootstrap_servers="nowhere:9092")
        context = SimpleNamespace(config=config, permits=MemoryPermits(SimpleNamespace(now_ms=0)))
        self.places = QueuePlaces(SimpleNamespace(context=context), kinds, time.monotonic, wiring())
        self.places._lives = lambda names: {n: LifeEntry(labels=self.labels[n]) for n in names}
        self.kinds_by_name, self.slots, self.max_agents = kinds, {}, 1
        self.client = SimpleNamespace(node_id="n", config=config)
        self.routes, self.running, self.labels = RouteTable(), {}, {}
        self.fleet = SimpleNamespace(is_read=True, heartbeats_read=ready)
        self.fleet.assignment = lambda: SimpleNamespace(node=lambda *_: "n")
        self.fleet.count_pending = self.routes.pending_counts.__getitem__
        self.starts = PendingStarts(self, self.fleet, lambda: room - len(self.running), int)
        self.starts._start, self.routes.on_pending = self._claim, self.starts.take

    def _claim(self, chosen):
        for each in chosen:
            name = each.route.agent_id
            self.running[name] = self.places.attach(new_slot(name, each.kind), each.route, int)
            self.routes.take(name, Route(agent_id=name, kind=each.kind.name, node_id="n", epoch=1))

    def add(self, kind="Job", **labels):
        self.labels[name := str(len(self.labels))] = labels
        self.routes.take(name, Route(agent_id=name, kind=kind, node_id="", updated_at=int(name)))
        return name

    def finish(self, name):
        if (place := self.running.pop(name, None)) is not None:
            place.leave()
        self.routes.take(name, None)

    def settle(self):
        while (chosen := self.starts._choose()) or self.places.changed.is_set():
            self.starts._attempt(chosen)
            self.places.read_lives()
            self.places.serve(self.starts.room_for)


@pytest.mark.parametrize("seed", range(5))
def test_no_limit_is_exceeded_and_no_agent_waits_that_could_run(seed):
    rng, limits = random.Random(seed), {"customer": 2, "region": 3}
    node = Starter(max_running=6, max_running_per_label=limits)
    for _ in range(300):
        waiting = [route.agent_id for route in node.routes.pending()]
        if rng.random() < 0.6 or not waiting:
            node.add(**{name: rng.choice("aaabc") for name in limits if rng.random() < 0.9})
        else:
            node.finish(rng.choice(waiting if rng.random() < 0.3 else list(node.running)))
        node.settle()
        used = Counter(each for name in node.running for each in node.labels[name].items())
        assert len(node.running) <= 6
        assert all(count <= limits[name] for (name, _), count in used.items())
        for route in node.routes.pending():
            labels = node.labels[route.agent_id]
            assert len(node.running) == 6 or any(used[e] == limits[e[0]] for e in labels.items())
            peers = (int(name) for name in node.running if node.labels[name] == labels)
            assert max(peers, default=-1) < int(route.agent_id)


BACKLOGS = {
    "a full node": ({"room": 5}, "Chat"),
    "a kind": ({"max_running": 5}, "Chat"),
    "a customer": ({"max_running": 10, "max_running_per_label": {"customer": 5}}, "Job"),
    "a customer's users": ({"max_running_per_label": {"user": 1, "customer": 5}}, "Job"),
}


def calls_behind(size, limits, other_kind):
    """Function calls for 20 starts from a backlog, and 20 that pass it."""
    node = Starter(**limits)
    for number in range(size):
        node.add(customer="big", user=str(number))
    node.settle()

    def work():
        for _ in range(20):
            start_gate(node, node.fleet, node.kinds_by_name["Job"], 200, 1000)({})
            other = node.add(other_kind, customer="small")
            node.finish(next(iter(node.running)))
            node.settle()
            assert other in node.running
            node.finish(other)
            node.settle()

    began_s = time.process_time()
    work()
    print(f"{size} queued: {(time.process_time() - began_s) * 25:.2f} ms for each start")
    with cProfile.Profile() as profile:
        work()
    return sum(each.callcount for each in profile.getstats())


@pytest.mark.parametrize("size", [3000, pytest.param(100_000, marks=pytest.mark.long)])
@pytest.mark.parametrize("name", BACKLOGS)
def test_the_work_for_a_start_does_not_grow_with_the_backlog(name, size):
    assert calls_behind(size, *BACKLOGS[name]) < 1.5 * calls_behind(100, *BACKLOGS[name])


def test_beyond_its_limit_a_source_starts_only_agents_of_short_queues(monkeypatch):
    monkeypatch.setattr("headwater.node.ownership.pending_starts.MOST_LABELLED", 10)
    node = Starter(max_running_per_label={"customer": 1})
    for _ in range(10):
        node.add(customer="big")
    node.settle()
    may_start = start_gate(node, node.fleet, node.kinds_by_name["Job"], 2, 2)
    assert [may_start({"customer": name}) for name in ("big", "big", "new")] == [True, False, True]


@pytest.mark.parametrize("limits", [5, "customer", {"a": 0}, {"a": True}, {"a": 1.5}, {None: 1}])
def test_invalid_limits_by_label_are_refused(limits):
    with pytest.raises(ConfigError, match=r"Job\.max_running_per_label"):
        kind(max_running_per_label=limits)


def test_a_full_node_keeps_room_for_the_limited_kind_whose_turn_it_is():
    node = Starter(room=1, max_running=5)
    first, _ = node.add("Chat"), node.add("Chat")
    node.settle()
    job = node.add()
    node.settle()
    node.finish(first)
    node.places.changed.set()
    node.settle()
    assert list(node.running) == [job]
