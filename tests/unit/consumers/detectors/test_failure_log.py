"""A report follows its audit record, unless the audit is unavailable."""

from unittest.mock import MagicMock

import pytest

from consumers.detectors import failure_log
from headwater.config import Config
from headwater.fleet.records import FailureEvent, FailureType, Severity
from headwater.kafka.produce.delivery import DeliveryReport


class Brokers:
    """Acknowledge nothing by themselves."""

    def __init__(self):
        self.now_s, self.sent = 0.0, {"audit": {}, "recovery": {}}

    def send(self, topic, key, _record, **_):
        self.sent[topic][key] = DeliveryReport(topic)
        return self.sent[topic][key]


@pytest.fixture
def brokers():
    return Brokers()


@pytest.fixture
def failures(brokers, monkeypatch):
    monkeypatch.setattr(failure_log, "TopicTables", MagicMock())
    monkeypatch.setattr(failure_log, "FleetProducer", lambda _: MagicMock(send=brokers.send))
    monkeypatch.setattr(failure_log, "suspended_clock", lambda: brokers.now_s)
    return failure_log.FailureLog(Config(bootstrap_servers="none:1"))


def resolve(failures, name):
    event = FailureEvent(
        failure_id=name, type=FailureType.NODE_FAILURE, severity=Severity.HIGH,
        component=f"node:{name}", description="", first_symptom_at=1, detected_at=1, detected_by="",
    )  # fmt: skip
    failures.resolve(event, "it is back")
    failures.read()


def test_a_report_is_sent_once_the_audit_has_it(failures, brokers):
    resolve(failures, "a")
    assert not brokers.sent["recovery"]
    brokers.sent["audit"]["a"].done = True
    failures.read()
    assert list(brokers.sent["recovery"]) == ["a"]


def test_reports_share_one_short_wait_for_an_unavailable_audit(failures, brokers):
    resolve(failures, "a")
    resolve(failures, "b")
    brokers.now_s += 0.5
    failures.read()
    assert list(brokers.sent["recovery"]) == ["a", "b"]


@pytest.mark.parametrize("end", ["settle", "close"])
def test_no_report_is_left_behind(failures, brokers, end):
    resolve(failures, "a")
    getattr(failures, end)()
    assert list(brokers.sent["recovery"]) == ["a"]
