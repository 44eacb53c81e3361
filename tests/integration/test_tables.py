"""The fleet's topics as tables."""

from __future__ import annotations

from contextlib import ExitStack, closing, suppress

import pytest

from consumers.detectors.failure_log import FailureLog
from consumers.strategies.fleet_view import FleetView
from consumers.strategies.runs.journal import first_result
from headwater.console.tables import FleetTables
from headwater.errors import HeadwaterError
from headwater.fleet.clients import FleetProducer
from headwater.fleet.failures.incidents import INCIDENT_TOPICS, read_incidents
from headwater.fleet.records import Escalation, FailureEvent, FailureType, Route, Severity
from headwater.fleet.routes.table import Routes
from headwater.fleet.tables import TopicTables
from headwater.kafka import clients
from headwater.kafka.topics.setup import connect_fleet
from tests.support.healing import fleet_topics
from tests.support.processes import eventually

pytestmark = pytest.mark.kafka


def test_every_reader_forgets_a_failure_at_its_tombstones(headwater_kafka):
    config, kind = fleet_topics(headwater_kafka, partitions=1), FailureType.RESOURCE_EXHAUSTION
    with closing(FleetProducer(config)) as sender:
        for name in ("kept", "erased"):
            about = {"type": kind, "severity": Severity.HIGH, "component": f"node:{name}"}
            failure = FailureEvent(
                failure_id=name, description="", first_symptom_at=1, detected_at=1, detected_by="",
                **about,
            )  # fmt: skip
            escalation = Escalation(failure_id=name, message="", opened_at=1, updated_at=1, **about)
            records = (failure, first_result(failure, 1), escalation)
            for topic, record in zip(INCIDENT_TOPICS, records, strict=True):
                sender.put(topic, name, record, by=failure.component)
        for topic in INCIDENT_TOPICS:
            sender.put(topic, "erased", None, by="node:erased")

    assert [each.failure_id for each in read_incidents(config)] == ["kept"]
    starts = dict.fromkeys(INCIDENT_TOPICS, "beginning")
    with closing(FleetTables().follow(config, starts)) as console:
        console.catch_up()
        assert [each.failure_id for each in console.incidents()] == ["kept"]
    with closing(FailureLog(config)) as detector:
        detector.wait()
        assert [each.failure_id for each in detector.open(kind)] == ["kept"]
    with closing(FleetView(config)) as strategies:
        strategies.start()
        assert [each.failure_id for each in strategies.escalations()] == ["kept"]
        assert strategies.exhausted() == {"kept"}


@pytest.mark.parametrize("is_noticed", [False, pytest.param(True, marks=pytest.mark.long)])
def test_followers_read_a_new_topic_of_routes_from_its_beginning(headwater_kafka, is_noticed):
    """It has grown past their positions. Clients that notice the gap mark the topic as missing."""
    config = fleet_topics(headwater_kafka, partitions=1).with_(
        send_timeout="3s",
        kafka={"topic.metadata.propagation.max.ms": 100} if is_noticed else {},
    )
    admin, topic = clients.admin(config), config.topic("routes")

    def put(name):
        with suppress(HeadwaterError):
            route = Route(agent_id=name, kind="K", node_id="n")
            return sender.put("routes", name, route, by="one partition") + 1

    def known():
        own.read(0.05)
        shared.read(0.05)
        return ["".join(route.agent_id for route in t.all()) for t in (own, shared.routes)]

    with ExitStack() as stack:
        sender = stack.enter_context(closing(FleetProducer(config)))
        assert put("a") and put("b")
        own = stack.enter_context(closing(Routes(config)))
        starts = {"routes": "beginning", "escalations": "beginning"}
        shared = stack.enter_context(closing(TopicTables().follow(config, starts)))
        eventually(lambda: known() == ["ab", "ab"], 20, "the first topic is read")
        admin.delete_topics([topic])[topic].result()
        eventually(lambda: topic not in admin.list_topics(timeout=10).topics, 20, "it is deleted")
        for _ in range(3 * is_noticed):
            assert not put("a")
            assert known() == ["ab", "ab"]
        connect_fleet(config)
        for name in "cde":
            eventually(lambda name=name: put(name), 30, "the sender reaches the new topic")
        eventually(lambda: known() == ["abcde"] * 2 and own.generation, 30, "the new one is read")
        eventually(lambda: known() and own.caught_up, 30, "its end is known")
        sender.put("escalations", "other topics continue", None)
        eventually(lambda: known() and shared.position("escalations", 0) == 1, 20, "they do")
