"""A slow Kafka in the alerts, the metrics and `doctor`."""

import secrets
from types import SimpleNamespace

import pytest

from consumers.strategies import app
from headwater import Config
from headwater.cli.setup.doctor import _round_trip
from headwater.fleet.failures.slow_brokers import SlowBrokers
from headwater.kafka.health import round_trips
from headwater.kafka.health.round_trips import round_trips_of
from headwater.process.endpoint import Monitor
from tests.unit.consumers.strategies.alerts.test_conditions import Watched


@pytest.fixture
def config():
    return Config(bootstrap_servers=f"{secrets.token_hex(4)}.invalid:1")


class Heal:
    """The strategies of a fleet in memory, whose heartbeats take a given time."""

    def __init__(self, config, monkeypatch):
        self.config, self.fleet, self.brokers = config, Watched(), SlowBrokers()
        self.monitor = SimpleNamespace(reaches_kafka=True, problem=str)
        monkeypatch.setattr(app, "suspended_clock", lambda: self.fleet.now_s)

    def after(self, seconds, heartbeat_s):
        self.monitor.heartbeats, written = SimpleNamespace(round_trip_s=heartbeat_s), []
        for _ in range(seconds):
            self.fleet.live[0].conditions = app._slowness(self.config, self.monitor, self.brokers)
            written += self.fleet.after(1)
        return written


@pytest.fixture
def heal(config, monkeypatch):
    heal = Heal(config, monkeypatch)
    assert heal.after(100, 0.002) == []
    return heal


def test_the_alert_names_the_round_trip_and_outlasts_pauses_and_a_restart(heal):
    assert heal.after(60, 0.25) + heal.after(100, 0.002) == []
    assert heal.after(80, 0.25) == ["BrokersSlow OPEN"]
    (alert,) = heal.fleet.written
    assert (alert.component, alert.message) == ("kafka", "Kafka is slow: a round trip takes 250 ms")
    assert heal.after(40, 0.002) + heal.after(40, 0.25) == []
    heal.brokers = SlowBrokers()
    assert heal.after(120, 0.25) == []
    assert heal.after(80, 0.002) == ["BrokersSlow RESOLVED"]


def test_one_slow_broker_is_named(heal, config):
    round_trips_of(config).note(2, 0.4)
    assert heal.after(80, 0.002) == ["BrokersSlow OPEN"]
    assert heal.fleet.written[0].message.endswith("400 ms; broker 2 is slowest")


def test_the_metrics_name_the_slowest_broker(config):
    def metrics():
        return Monitor(config, "node").answer("/metrics")[2].decode()

    assert "slowest_broker_seconds{" not in metrics()
    round_trips_of(config).note(1, 0.01)
    round_trips_of(config).note(2, 0.25)
    assert 'headwater_kafka_slowest_broker_seconds{broker="2"} 0.25\n' in metrics()


@pytest.mark.parametrize(("ms", "level"), [(3, "ok"), (250, "warning")])
def test_doctor_names_the_round_trip(config, ms, level):
    assert not list(_round_trip(config))
    round_trips_of(config).note(2, ms / 1000)
    (found,) = _round_trip(config)
    assert (found.level, found.details) == (level, {"broker": 2, "ms": ms})
    assert ("Kafka is slow" in found.message) == (level == "warning")


@pytest.mark.parametrize("every_s", [1, 5, 25, 55])
def test_one_slow_answer_raises_no_alert_however_rare_requests_are(
    every_s, heal, config, monkeypatch
):
    monkeypatch.setattr(round_trips, "time", SimpleNamespace(monotonic=lambda: heal.fleet.now_s))
    round_trips_of(config).note(1, 3.0)
    for _ in range(200 // every_s):
        assert heal.after(every_s, 0.002) == []
        round_trips_of(config).note(1, 0.002)
