"""The strategies report the last detector only if the brokers cannot have caused its silence."""

from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from consumers.strategies import fleet_view, service
from consumers.strategies.fleet_view import FleetView
from consumers.strategies.service import DetectorWatch
from headwater.config import Config
from headwater.fleet.nodes import ReceivedHeartbeat
from headwater.fleet.records import Heartbeat, ProcessRole

CONFIG, LEASE_S = Config(bootstrap_servers="unused:9092"), 3


class Fleet(FleetView):
    """The test keeps the time. Only the strategies send heartbeats, until `detector_back_s`."""

    now_s, detector_back_s, leaders_back_s = 0, 1000, 0

    def beat(self, role):
        record = Heartbeat(
            node_id="one", incarnation=role.encode(), kind="BEAT", role=role,
            sequence=self.now_s, lease_ms=1000 * LEASE_S, sent_at=self.now_s,
        )  # fmt: skip
        self._heartbeats.take(
            ReceivedHeartbeat(record=record, partition=0, offset=0, read_s=self.now_s)
        )

    def tick(self):
        self.now_s += 1
        self.beat(ProcessRole.STRATEGIES)
        if self.now_s >= self.detector_back_s:
            self.beat(ProcessRole.DETECTOR)

    def read_to_ends(self, topics, timeout_s):
        return self.now_s >= self.leaders_back_s

    def wait_for(self, true, timeout_s):
        end_s = self.now_s + timeout_s
        while not true() and self.now_s < end_s:
            self.tick()
        return true()


@pytest.fixture
def fleet():
    made = Fleet(CONFIG)
    made.beat(ProcessRole.DETECTOR)
    return made


@pytest.fixture
def reports(fleet, monkeypatch):
    """Watches for two more minutes, and returns the times of all reports."""
    times, failures = [], MagicMock()
    failures.report = lambda finding: times.append(fleet.now_s)
    monkeypatch.setattr(service, "FailureLog", lambda config: failures)
    for module in (service, fleet_view):
        monkeypatch.setattr(module, "suspended_clock", lambda: fleet.now_s)

    def at_once(target, args, daemon):
        return SimpleNamespace(start=lambda: target(*args))

    monkeypatch.setattr(service, "threading", SimpleNamespace(Thread=at_once))

    watch = DetectorWatch(CONFIG, fleet)

    def run():
        end_s = fleet.now_s + 120
        while fleet.now_s < end_s:
            fleet.tick()
            watch.tend()
        return times

    return run


def test_each_silence_of_a_detector_is_reported_once_after_five_leases(fleet, reports):
    assert reports() == [5 * LEASE_S]
    fleet.beat(ProcessRole.DETECTOR)
    assert reports() == [5 * LEASE_S, 120 + 5 * LEASE_S]


def test_a_detector_may_be_the_last_to_reconnect_after_an_outage(fleet, reports):
    fleet.now_s, fleet.detector_back_s = 60, 60 + LEASE_S
    assert reports() == []


def test_a_detector_whose_partition_has_no_leader_is_not_reported(fleet, reports):
    fleet.leaders_back_s, fleet.detector_back_s = 60, 60 + LEASE_S
    assert reports() == []


def test_a_detector_that_died_during_an_outage_is_reported_after_it(fleet, reports):
    fleet.leaders_back_s = 60
    assert reports() == [60 + 2 * LEASE_S]
