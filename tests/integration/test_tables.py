"""The fleet's topics as tables."""

from __future__ import annotations

from contextlib import closing

import pytest

from consumers.detectors.failure_log import FailureLog
from consumers.strategies.fleet_view import FleetView
from consumers.strategies.journal import first_result
from headwater.console.tables import FleetTables
from headwater.fleet.feed import Sender
from headwater.fleet.incidents import INCIDENT_TOPICS, read_incidents
from headwater.fleet.records import Escalation, FailureEvent, FailureType, Severity
from tests.support.healing import fleet_topics

pytestmark = pytest.mark.kafka


def test_every_reader_forgets_a_failure_at_its_tombstones(headwater_kafka):
    config, kind = fleet_topics(headwater_kafka, partitions=1), FailureType.RESOURCE_EXHAUSTION
    with closing(Sender(config)) as sender:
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
