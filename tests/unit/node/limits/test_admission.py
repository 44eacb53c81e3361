"""How much work a node begins while its heartbeats are late, and after its lease has expired."""

import math
import threading
from collections import Counter
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from headwater.config import Config
from headwater.fleet.records import Route
from headwater.node.background import TaskPool
from headwater.node.hosted import kind_of
from headwater.node.limits.admission import WorkAdmission
from headwater.node.limits.queue_places import QueuePlaces
from headwater.node.ownership.pending_starts import PendingStarts
from headwater.node.ownership.reclaim import Reclaimer
from headwater.node.steps.agent_slot import NEVER
from tests.support.wiring import new_slot, wiring
from tests.unit.node.steps.test_agent_slot import ManualClock, Worker, start_run

TICK_S, BEAT_S, LEASE_S = 0.02, 0.2, 0.6
KIND = kind_of(Worker)


class Stage:
    """A node under a manual clock. Its agents want a step in each tick, and steps take no time."""

    def __init__(self, agents=0):
        self.clock, self.backlog_s, self.steps = ManualClock(), 0.0, []
        self.process_late_s = 0.0
        self.lease = SimpleNamespace(
            clock=SimpleNamespace(now=self.clock),
            config=Config(bootstrap_servers="nowhere:9092", profile="fast"),
            lease_ms=LEASE_S * 1000,
            late_s=0.01,
            round_trip_s=0.01,
        )
        self.host = SimpleNamespace(
            slots={}, fenced=False, schedule=self.schedule, clock=self.clock
        )
        self.admission = WorkAdmission(self.host, self.lease, lambda: self.backlog_s)
        for number in range(agents):
            slot = self.host.slots[f"a{number}"] = new_slot(f"a{number}", KIND, self.clock)
            slot._checks.admit = self.admission.step
            start_run(slot)

    def schedule(self, slot):
        if slot.run is not None and slot.begin_step(slot.run) == 0:
            self.steps.append(slot.agent_id)
            slot.end_step(slot.run, 0.0)

    def run(self, seconds, each_tick=None):
        """The agents that took a step, in order."""
        self.steps = []
        for _ in range(round(seconds / TICK_S)):
            self.clock.now_s += TICK_S
            self.admission.tick(self.process_late_s)
            (each_tick or self.want_steps)()
        return self.steps

    def want_steps(self):
        for slot in self.host.slots.values():
            if slot not in self.admission._queue:
                self.schedule(slot)

    def total(self, admit, seconds):
        """What a caller gets that always wants a thousand."""
        taken = []
        self.run(seconds, lambda: taken.append(admit(1000)))
        return sum(taken)

    def lose_lease(self):
        self.host.fenced = True
        self.run(1, list)
        self.host.fenced = False


def test_a_healthy_node_is_not_limited():
    stage = Stage(200)
    stage.lease.late_s = 0.1
    assert len(stage.run(1)) == 200 * 50
    admission = stage.admission
    assert admission.starts(5000) == admission.claims(5000) == admission.deliveries(5000) == 5000


@pytest.mark.parametrize("capacity", [60, 400, 3000])
def test_an_overloaded_node_keeps_its_lease_and_most_of_its_capacity(capacity):
    """Steps and heartbeats share one queue, which serves ``capacity`` steps a second."""
    stage, done, queued_s, worst_s = Stage(100), 0, 0.0, 0.0
    stage.lose_lease()
    for _ in range(round(30 / TICK_S)):
        done += (begun := len(stage.run(TICK_S)))
        queued_s = max(0.0, queued_s + begun / capacity - TICK_S)
        stage.lease.late_s, worst_s = 0.01 + queued_s, max(worst_s, queued_s)
    assert worst_s < LEASE_S - BEAT_S
    assert done > 0.7 * capacity * 30


@pytest.mark.parametrize(("heartbeat_s", "process_s"), [(0.2, 0.0), (0.01, 0.2)])
def test_a_late_heartbeat_or_process_limits_steps_at_once(heartbeat_s, process_s):
    stage = Stage(100)
    stage.run(1)
    stage.lease.late_s, stage.process_late_s = heartbeat_s, process_s
    assert len(stage.run(TICK_S * 9)) < 100 * 9 * 0.8
    assert stage.admission.waiting


@pytest.mark.parametrize(("agents", "seconds"), [(40, 5), (900, 30.2)])
def test_every_agent_gets_its_turn_however_late_heartbeats_are(agents, seconds):
    stage = Stage(agents)
    stage.lease.late_s = 5.0
    stage.run(5)
    steps = Counter(stage.run(seconds))
    assert len(steps) == agents
    assert max(steps.values()) <= 2


def test_the_first_step_on_a_node_does_not_queue_behind_others():
    stage = Stage(100)
    stage.run(1)
    stage.lease.late_s = 5.0
    stage.run(5)
    stage.steps, rate = [], int(stage.admission.rate)
    for number in range(rate + 1):
        slot = new_slot(f"taken-{number}", KIND, stage.clock)
        slot._checks.admit = stage.admission.step
        start_run(slot, epoch=2)
        stage.schedule(slot)
    assert len(stage.steps) == rate
    assert stage.run(1)[0] == f"taken-{rate}"


def test_a_late_heartbeat_of_an_idle_node_does_not_lead_to_the_lowest_limit():
    stage = Stage()
    stage.lease.late_s = 0.3
    stage.run(2)
    assert stage.admission.rate == 100


def test_a_broker_that_is_always_slow_limits_nothing():
    stage = Stage(50)
    stage.run(1)
    stage.lease.late_s = stage.lease.round_trip_s = 0.2
    stage.run(10)
    assert len(stage.run(1)) == 50 * 50


def test_after_an_expired_lease_the_limit_rises_from_a_low_one_until_it_ends():
    stage = Stage(100)
    stage.run(1)
    stage.lose_lease()
    counts = [len(stage.run(2 * BEAT_S)) for _ in range(4)]
    assert 0 < counts[0] < 40 < counts[1] < counts[2] < counts[3]
    stage.run(1)
    assert (stage.admission.rate, stage.admission.waiting) == (math.inf, 0)


def test_each_further_loss_of_the_lease_halves_the_rate_until_the_node_has_recovered():
    stage, rates = Stage(), []
    for calm_s in (0.4, 0.4, 0.4, 10, 0):
        stage.lose_lease()
        rates.append(stage.admission.rate)
        stage.run(calm_s)
    assert rates == [50, 25, 12.5, 10, 50]


def test_a_turn_is_good_for_one_step():
    stage = Stage(1)
    (slot,) = stage.host.slots.values()
    slot._checks.admit = lambda _: False
    slot.give_turn()
    stage.schedule(slot)
    assert (stage.steps, slot.begin_step(slot.run)) == (["a0"], NEVER)


def test_a_backlog_holds_back_new_agents_and_nothing_else():
    stage = Stage(10)
    stage.backlog_s = 2.0
    assert 45 <= stage.total(stage.admission.starts, 10) <= 55
    assert stage.admission.claims(1000) == 1000
    assert len(stage.run(1)) == 10 * 50
    stage.backlog_s = 0.0
    assert stage.admission.starts(1000) == 1000


def test_steps_that_wait_come_before_new_agents():
    stage = Stage(100)
    stage.lease.late_s = 0.3
    stage.run(5)
    assert (stage.admission.starts(1000), stage.admission.claims(1000)) == (5, 10)
    assert stage.admission.deliveries(1000) == 10


def test_a_backlog_of_records_lets_begun_work_go_first_but_a_lone_one_does_not_wait():
    stage = Stage(0)
    admission = WorkAdmission(stage.host, stage.lease, lambda: 0.5)
    assert [admission.deliveries(each) for each in (200, 200, 1)] == [200, 0, 1]
    assert admission.deliveries(200, "another source") == 200
    stage.run(3)
    assert admission.deliveries(200) == 200


def test_a_task_that_waits_for_a_thread_is_a_backlog():
    pool, begun, end = TaskPool(1), threading.Event(), threading.Event()
    pool.submit(lambda: (begun.set(), end.wait()))
    assert begun.wait(30)
    assert pool.delay_s == 0
    pool.submit(list)
    assert 0 < pool.delay_s < 600
    end.set()
    pool.stop()


def test_agents_are_claimed_again_in_growing_portions_and_audited_once():
    stage, portions, audits = Stage(300), [], []

    def reclaim(slots):
        portions.append(len(slots))
        for slot in slots:
            start_run(slot)
            if slot.agent_id == "a3":
                del stage.host.slots["a3"]
            yield SimpleNamespace(agent_id=slot.agent_id, slot=slot, error="another has it")

    stage.host.reclaim = reclaim
    stage.host.outbox = SimpleNamespace(audit=lambda _, **detail: audits.append(detail))
    for slot in stage.host.slots.values():
        slot.abandon()
    stage.lose_lease()
    reclaimer = Reclaimer(stage.host, stage.admission.claims)
    reclaimer.lease_restored(1000)
    stage.run(3, reclaimer.check)
    assert portions[0] == 50
    assert sum(portions) == 300 and len(portions) < 10
    assert [(each["agents"], each["lost"]) for each in audits] == [(299, {"a3": "another has it"})]


def test_only_admitted_agents_are_started_and_the_oldest_first():
    routes = [Route(agent_id=f"a{number}", kind=KIND.name, node_id="") for number in range(10)]
    stop, ready, claimed = threading.Event(), threading.Event(), []
    ready.set()

    def claim(kinds, *_, **__):
        claimed.extend(kinds)
        stop.set()
        return []

    client = SimpleNamespace(
        node_id="n",
        config=Config(bootstrap_servers="nowhere:9092"),
    )
    host = SimpleNamespace(client=client, kinds_by_name={KIND.name: KIND}, slots={}, claim=claim)
    host.life = SimpleNamespace(
        recovery=SimpleNamespace(recover_recent=lambda *_, **__: None, partition_of=len)
    )
    host.places, host.max_agents = QueuePlaces(None, {}, float, wiring()), 100
    fleet = SimpleNamespace(is_read=True, heartbeats_read=ready)
    fleet.assignment = lambda: SimpleNamespace(node=lambda *_: "n")
    starts = PendingStarts(host, fleet, lambda: 100, lambda _: 3)
    for route in routes:
        starts.take(route.agent_id, route)
    starts.run(stop)
    assert claimed == ["a0", "a1", "a2"]


@pytest.mark.parametrize(
    ("is_crowded", "count", "since_s", "queues", "gathers"),
    [
        (True, 3, 0.1, (), True),
        (False, 3, 0.1, (), False),
        (True, 64, 0.1, (), False),
        (True, 3, 0.3, (), False),
        (True, 3, 0.1, (KIND.name,), False),
    ],
)
def test_only_a_busy_node_gathers_starts_and_only_briefly(
    monkeypatch, is_crowded, count, since_s, queues, gathers
):
    monkeypatch.setattr("headwater.node.ownership.pending_starts.suspended_clock", lambda: since_s)
    host = Mock(kinds_by_name={})
    host.places.queues, host.life.context.publisher.is_crowded = queues, is_crowded
    starts = PendingStarts(host, None, int, int)
    starts._attempted_s = 0.0
    assert starts._gathers([SimpleNamespace(kind=KIND)] * count) is gathers
