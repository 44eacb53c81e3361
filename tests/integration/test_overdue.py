"""Agents that wait for a compactor or a node are named by an alert, on a real broker."""

import shlex
import threading
from contextlib import ExitStack, contextmanager
from functools import partial

import pytest
from confluent_kafka.admin import NewTopic

import headwater
from consumers.strategies.alerts import conditions
from headwater.concurrency.clock import wall_ms
from headwater.diagnostics import crash_points
from headwater.fleet.failures.alerts import firing
from headwater.fleet.failures.overdue import due_agents
from headwater.fleet.records import ProcessRole
from headwater.fleet.routes.table import read_routes
from headwater.kafka import clients
from headwater.lifecycle.queries import awaiting_compactor
from headwater.node.hosted import kind_of
from headwater.node.node import Node, NodeSettings
from headwater.process.program import heartbeats_of
from headwater.recovery import Recovery
from headwater.wire import MARKER
from tests.integration.test_monitoring import read, run, until
from tests.support.console import fetch, serving
from tests.support.healing import fleet_topics, healing
from tests.support.living import Echo, Sleeper, node_in_process
from tests.support.stage import compacting

pytestmark = pytest.mark.kafka
HOUR_MS = 3_600_000


@contextmanager
def compactor(config):
    with heartbeats_of(config.with_(node_id="c"), ProcessRole.COMPACTOR), compacting(config) as it:
        yield it


@pytest.fixture
def hw(headwater_kafka):
    """Three agents sleep, and neither a node nor a compactor is left."""
    config = fleet_topics(headwater_kafka, partitions=1, lease="30s", max_overdue="1s")
    with headwater.connect(config) as hw:
        with compactor(config) as running, node_in_process(config, "n1", sleep_after_s=0.1):
            hw.start("asked", kind=Echo)
            hw.start("quiet", kind=Echo)
            hw.start("timer", kind=Sleeper, task=3600)
            until(lambda: {k.name: n for k, n in running.stages().items() if n} == {"ASLEEP": 3})
            until(lambda: hw._recovery.lists(0) and not len(read_routes(config)))
        yield hw


def test_the_alert_follows_the_cause_until_the_agent_runs(hw, monkeypatch):
    monkeypatch.setattr(conditions, "_LASTS_S", 0)
    config = hw.config
    with ExitStack() as stack:
        stack.enter_context(heartbeats_of(config.with_(node_id="s"), ProcessRole.STRATEGIES))
        service = stack.enter_context(healing(config))

        def await_alerts(*names):
            def alerts():
                return [e for e in firing(service._fleet.escalations()) if "kind:" in e.component]

            until(lambda: [each.name for each in alerts()] == list(names), str(names))
            return alerts()

        hw.send("asked", "bye")
        (alert,) = await_alerts("AgentsNotWoken")
        assert alert.message == "1 agent of kind Echo cannot run, because no compactor runs: asked"
        stack.enter_context(compactor(config))
        (alert,) = await_alerts("NoNodeForKind")
        assert run(config, *shlex.split(alert.command)[1:]).exit_code == 0
        pending = next(each for each in service.metrics() if each.name == "agents_pending")
        assert ("", {"kind": "Echo"}, 1) in pending.samples
        stack.enter_context(node_in_process(config, "n2"))
        assert hw.result("asked", timeout=120) == ["bye"]
        await_alerts()


def test_the_log_shows_each_kind_of_work_that_waits_for_the_compactor(hw, monkeypatch):
    def waiting(finder, later_ms=0, **options):
        look = lambda: finder.look(0, wall_ms() + later_ms, **{"has_compactor": False} | options)  # noqa: E731
        found = next(each for each in iter(look, "") if each is not None)
        return sorted(each.agent_id for each in due_agents(read_routes(hw.config), [], found))

    def new_finder():
        return awaiting_compactor.UnwokenAgents(hw._recovery, lambda _: False)

    def die(name):
        if name == "start.before_route":
            raise InterruptedError

    monkeypatch.setattr(awaiting_compactor, "_MOST_EVENTS", 2)
    assert waiting(finder := new_finder()) == []
    assert waiting(finder, 2 * HOUR_MS) == ["timer"]
    producer = clients.producer(hw.config)
    producer.produce(hw.config.topic("events"), MARKER + bytes(40), b"unreadable", 0)
    producer.flush(30)
    hw.send("asked", "hello")
    with monkeypatch.context() as patch, pytest.raises(InterruptedError):
        patch.setattr(crash_points, "hook", die)
        hw.start("unrouted", kind=Echo)
    assert hw._directory.route("unrouted") is None
    assert waiting(finder) == ["asked", "unrouted"]

    def look_while_busy(finder):
        for _ in range(3):
            producer.produce(hw.config.topic("events"), b"noise", b"noise", 0)
        producer.flush(30)
        return finder.look(0, 0, has_compactor=False)

    busy = new_finder()
    assert any(look_while_busy(busy) is not None for _ in range(50))

    parked = new_finder()
    assert waiting(parked, has_compactor=True) == []
    assert waiting(parked, has_compactor=True) == ["asked", "unrouted"]
    with monkeypatch.context() as patch:
        patch.setattr(Recovery, "lists", lambda *_: None)
        assert waiting(new_finder(), 2 * HOUR_MS) == ["asked", "timer", "unrouted"]


def test_doctor_needs_no_service_to_name_them(hw, monkeypatch):
    monkeypatch.setenv("HEADWATER_MAX_OVERDUE", "1s")
    hw.send("asked", "hello")
    hw.start("typo", kind="Ecko")

    def alerts():
        details = (each["details"] for each in read(hw.config, "doctor")["findings"])
        return {each["alert"]: each["component"] for each in details if "alert" in each}

    until(lambda: alerts() == {"AgentsNotWoken": "kind:Echo", "NoNodeForKind": "kind:Ecko"})


def test_records_of_a_source_without_a_node_raise_an_alert(headwater_kafka, monkeypatch):
    monkeypatch.setattr(conditions, "_LASTS_S", 0)
    config = fleet_topics(headwater_kafka, partitions=1, lease="30s", max_overdue="1s")
    topic, admin, producer = (
        config.topic("tickets"),
        clients.admin(config),
        clients.producer(config),
    )
    admin.create_topics([NewTopic(topic, 2)])[topic].result()

    class Ticket(Echo):
        sources = (headwater.Source(topic),)

    def produce(name, partition):
        producer.produce(topic, b'"bye"', name.encode(), partition)
        assert producer.flush(60) == 0

    def host(name):
        kinds = {"Ticket": kind_of(Ticket)}
        node = Node(config.with_(node_id="n1"), kinds, NodeSettings(replicas=0))
        node.start()
        try:
            until(lambda: name in hw.agents(status="done"))
        finally:
            node.drain("its kind is dropped")

    def messages():
        return [e.message for e in firing(service._fleet.escalations()) if e.name == "SourceUnread"]

    beating = heartbeats_of(config.with_(node_id="s"), ProcessRole.STRATEGIES)
    with headwater.connect(config) as hw, beating, healing(config) as service:
        produce("first", 0)
        host("first")
        produce("in a partition that was empty", 1)
        expected = f"{topic} has 1 unread record, and no node reads it for the kind Ticket"
        assert until(messages) == [expected]
        host("in a partition that was empty")
        until(lambda: not messages())


def test_waits_on_a_healthy_node_raise_alerts(headwater_kafka, monkeypatch):
    monkeypatch.setattr(conditions, "_LASTS_S", 0)
    waits = {"max_overdue": "1s", "max_queue_stall": "2s"}
    config, freed = (
        fleet_topics(headwater_kafka, partitions=1, lease="30s", **waits),
        threading.Event(),
    )

    class Long(headwater.HostedAgent):
        deadline = 600

        def step(self, agent):
            return headwater.Done(freed.wait(500))

    class Refused(headwater.HostedAgent):
        async def step(self, agent):
            if not freed.is_set():
                raise headwater.RetryAfter(0.3)
            return headwater.Done()

    def alerts():
        return {(each.name, each.component): each for each in firing(service._fleet.escalations())}

    blocked = "ScheduleBlocked", "agent:headwater.schedule:tick"
    refused, starved = ("QueueStalled", "kind:Refused"), ("NodesFull", "kind:Long")
    with ExitStack() as stack:
        stack.enter_context(heartbeats_of(config.with_(node_id="s"), ProcessRole.STRATEGIES))
        service, hw = map(stack.enter_context, (healing(config), headwater.connect(config)))
        kinds = {each.__name__: kind_of(each) for each in (Long, Refused)}
        node = Node(config.with_(node_id="n1"), kinds, NodeSettings(replicas=0, threads=1))
        node.start()
        stack.callback(node.drain, "the test has ended")
        stack.callback(freed.set)
        hw.schedule("tick", kind=Refused, cron="*/2 * * * * *", overlap="wait")
        for key in blocked, refused:
            alert = until(lambda key=key: alerts().get(key), str(key))
            assert hw.schedules()[0].last_run_id in alert.message
            assert run(config, *alert.words).exit_code == 0
        for name in "ab":
            hw.start(name, kind=Long)
        assert until(lambda: alerts().get(starved), "no thread").message.startswith("1 agent ")
        with serving(config) as url:
            page = partial(fetch, f"{url}/agents/b")
            until(lambda: "all threads of a node" in page().text, "its page has the alert")
        freed.set()
        until(lambda: not alerts().keys() & {blocked, refused, starved}, "they resolve")
