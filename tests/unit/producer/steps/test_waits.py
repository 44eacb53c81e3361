"""Waits for other processes: they follow the brokers' round trips, or observed progress."""

import asyncio
import threading
from collections import deque
from types import SimpleNamespace
from uuid import uuid4

import pytest

from consumers.strategies.context import RecoveryContext
from consumers.strategies.runs.journal import RecoveryJournal
from headwater.client.aio import AsyncClient
from headwater.concurrency.staged import CallBatcher, apart
from headwater.config import Config
from headwater.fleet.commands import new_command
from headwater.fleet.records import AgentResult, CommandKind, CommandReply, Route
from headwater.kafka.health.round_trips import round_trips_of
from headwater.lifecycle.queries import outcomes, results
from headwater.log.fold import genesis
from headwater.log.lifecycle.entry import LifeEntry
from headwater.node.hosted import kind_of
from headwater.node.limits.queue_places import QueuePlaces
from headwater.node.ownership.pending_starts import PendingStarts
from headwater.recovery import index
from streams.snapshots.index.wait_review import WaitReview
from streams.snapshots.routes.reconciler import Reconciler
from tests.support.wiring import wiring
from tests.unit.consumers.strategies.runs.test_recovery_run import (
    FAILURE,
    first_result,
    shared_with,
)
from tests.unit.node.steps.test_agent_slot import ManualClock, Worker

FAST_S, SLOW_S = 0.001, 0.3


def cluster(round_trip_s):
    """The settings of a cluster whose broker has answered after so long."""
    config = Config(bootstrap_servers=f"{uuid4().hex}.invalid:9092", node_id="n")
    round_trips_of(config).note(0, round_trip_s)
    return config


@pytest.mark.parametrize(("round_trip_s", "due_at_s"), [(FAST_S, 2), (SLOW_S, 7)])
def test_the_reconciler_leaves_an_act_to_a_caller_that_is_only_slow(round_trip_s, due_at_s):
    ledger = SimpleNamespace(waits=WaitReview(), lives=SimpleNamespace(changed=deque([b"a"])))
    reconciler = Reconciler(cluster(round_trip_s), 1, lambda: {0: ledger}, lambda *_: {})
    reconciler._read_routes = reconciler._check_due = lambda _: None
    reconciler._round(0.0)
    assert next(s for s in range(60) if list(reconciler._due(s))) == due_at_s


def result_watch(monkeypatch, round_trip_s):
    """A wait for a running agent, its clock, and the times at which it has checked the status."""
    clock, checks = ManualClock(), []
    monkeypatch.setattr(results, "time", SimpleNamespace(monotonic=clock))
    running = genesis("a"), LifeEntry(kind="Job", status="RUNNING")
    monkeypatch.setattr(outcomes, "glanced_life", lambda *_: checks.append(clock.now_s) or running)
    context = SimpleNamespace(recovery=None, config=cluster(round_trip_s))
    life = SimpleNamespace(context=context, recovery=None, statuses=None, lives=None)
    watch = results.ResultWatch(life, list, "a", None)
    watch.is_loaded, watch.read_arrived = True, lambda **_: True
    return watch, clock, checks


@pytest.mark.parametrize("round_trip_s", [FAST_S, SLOW_S])
def test_a_short_life_needs_no_check_of_its_status_and_a_long_one_only_one(
    monkeypatch, round_trip_s
):
    watch, clock, checks = result_watch(monkeypatch, round_trip_s)
    clock.now_s += 60  # it waits for a thread
    for _ in range(14):
        watch._look()
        clock.now_s += round_trip_s
    assert not checks
    for _ in range(3):
        clock.now_s += 10
        watch._look()
    assert len(checks) == 1


def test_callers_that_waited_for_a_slow_read_of_the_index_do_not_repeat_it(monkeypatch):
    clock, reads = ManualClock(), []
    monkeypatch.setattr(index, "suspended_clock", clock)
    polled = index.PolledIndex(SimpleNamespace(topic=str), None, 0, set())
    polled._read = lambda: reads.append(clock.now_s)

    class HeldBySlowReader:
        def __enter__(self):
            polled._read_s = clock.now_s
            clock.now_s += 2

        def __exit__(self, *_):
            pass

    polled._lock = HeldBySlowReader()
    assert (polled.known([b"a"], 5), reads) == (None, [])
    polled._lock = threading.Lock()
    assert (polled.known([b"a"], 5), len(reads)) == (None, 1)


def test_an_ageing_read_of_the_index_is_renewed_once_and_holds_up_no_call(monkeypatch):
    clock = ManualClock()

    def read(self):
        assert not polled._lock.locked() and polled._tail == "old"
        self._tail, self._read_s = "new", clock.now_s

    monkeypatch.setattr(index, "suspended_clock", clock)
    monkeypatch.setattr(index.PolledIndex, "_read", read)
    polled = index.PolledIndex(SimpleNamespace(topic=str), None, 0, set())
    polled._tail, polled._read_s = "old", clock.now_s
    assert polled.renewal() is None
    clock.now_s += 30
    renew = polled.renewal()
    clock.now_s += 30
    assert polled.renewal() is None
    renew()
    assert (polled._tail, polled.renewal()) == ("new", None)


def pending_starts(monkeypatch, round_trip_s, room):
    """Agents 0 to 9 wait for a node; the even ones are left to this one."""
    clock, kind = ManualClock(), kind_of(Worker)
    monkeypatch.setattr("headwater.node.ownership.pending_starts.suspended_clock", clock)
    assignment = SimpleNamespace(node=lambda name, _: "nm"[int(name) % 2])
    routes = [Route(agent_id=str(number), kind=kind.name, node_id="") for number in range(10)]
    client = SimpleNamespace(node_id="n", config=cluster(round_trip_s))
    host = SimpleNamespace(client=client, kinds_by_name={kind.name: kind})
    host.places, fleet = (
        QueuePlaces(None, {}, clock, wiring()),
        SimpleNamespace(assignment=lambda: assignment),
    )
    starts = PendingStarts(host, fleet, lambda: room, int)
    starts.room_for = lambda _: room
    for route in routes:
        starts.take(route.agent_id, route)

    def chosen_after(seconds):
        clock.now_s += seconds
        return "".join(each.route.agent_id for each in starts._choose())

    return chosen_after


@pytest.mark.parametrize(("round_trip_s", "chosen"), [(FAST_S, "0246813"), (SLOW_S, "02468")])
def test_a_node_takes_the_agents_of_another_last_and_later_if_brokers_are_slow(
    monkeypatch, round_trip_s, chosen
):
    chosen_after = pending_starts(monkeypatch, round_trip_s, room=7)
    assert [chosen_after(0), chosen_after(3), chosen_after(10)] == ["02468", chosen, "0246813"]


@pytest.mark.parametrize(("answering", "answered"), [(5, 5), (3, 3), (0, 0)])
def test_a_strategy_waits_while_a_node_replies_for_further_agents(answering, answered):
    agents = [(f"a{number}", "K") for number in range(5)]
    command, replies, waits = new_command("c", 1, "b", CommandKind.START, agents), [], []

    def wait_for(true, timeout_s):
        waits.append(timeout_s)
        if (count := len(replies)) < answering:
            done = [AgentResult(agent_id=f"a{count}", ok=True)]
            replies.append(
                CommandReply(command_id="c", node_id="b", results=done, final=count == 4)
            )
        return true()

    shared = shared_with(wait_for=wait_for, replies=lambda _: list(replies))
    shared.config = cluster(SLOW_S)
    journal = RecoveryJournal(shared.sender, first_result(FAILURE, 1), node_id="h")
    answers = RecoveryContext(shared, FAILURE, journal, 1, list).ask([command], 15)
    assert (len(answers.ok), len(waits)) == (answered, min(answering + 1, 5))
    assert min(waits) > 15 + 16 * SLOW_S


def test_other_calls_of_an_async_client_do_not_wait_behind_its_starts():
    order, may_end = [], threading.Semaphore(0)

    def start(agent_id, *_):
        yield from apart()
        order.append(agent_id)
        may_end.acquire()

    async def main():
        context = SimpleNamespace(batcher=CallBatcher())
        client = SimpleNamespace(_starting=start, status=order.append, _context=context)
        hw = SimpleNamespace(_client=client)
        starts = [asyncio.create_task(AsyncClient.start(hw, n, kind="K")) for n in range(200)]
        status = asyncio.create_task(AsyncClient.status(hw, "status"))
        await status
        may_end.release(len(starts))
        await asyncio.gather(status, *starts)

    asyncio.run(main())
    assert len(order) == 201 and order.index("status") < 100
