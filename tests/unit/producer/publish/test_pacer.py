"""When large records and heartbeats are sent under a broker's quota."""

import logging
from types import SimpleNamespace

import pytest
from confluent_kafka import KafkaError, ThrottleEvent

from headwater.config import Config
from headwater.kafka.errors import to_headwater
from headwater.kafka.health import quotas
from headwater.producer.ownership.lease import Heartbeats
from headwater.producer.publish import pacer as pacer_module

PART = 900_000


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now_s=1000.0, monotonic=lambda: clock.now_s)
    for module in (pacer_module, quotas):
        monkeypatch.setattr(module, "time", clock)
    monkeypatch.setattr(quotas, "_process", quotas._ProcessThrottling())
    return clock


@pytest.fixture
def heartbeats():
    return quotas.Throttling()


@pytest.fixture
def pacer(clock, heartbeats):
    made = pacer_module.Pacer(heartbeats, lease_s=3.0)
    made.admit(PART, lambda *_: None)(None, None)
    return made


def throttled(seconds):
    return ThrottleEvent("broker:9092", 2, seconds)


def test_without_a_quota_only_a_third_part_waits_and_not_for_long(clock, pacer):
    assert all(pacer.admit(100_000, print) is print for _ in range(100))
    assert [pacer.admit(PART, print) is None for _ in range(3)] == [False, False, True]
    clock.now_s += 1.1
    assert pacer.admit(PART, print) is not None


@pytest.mark.parametrize(("throttle_s", "held_s"), [(0.25, 0.25), (2.0, 3.0)])
def test_a_record_waits_for_its_connection_and_a_heartbeat(clock, pacer, throttle_s, held_s):
    pacer.throttling(throttled(throttle_s))
    clock.now_s += held_s - 0.125
    assert pacer.admit(PART, print) is None
    clock.now_s += 0.125
    assert pacer.admit(PART, print) is not None


def test_near_a_quota_one_part_is_in_flight(clock, pacer):
    reports = []
    pacer.throttling(throttled(0.25))
    clock.now_s += 1
    report = pacer.admit(PART, lambda *each: reports.append(each))
    assert pacer.admit(PART, print) is None
    assert pacer.admit(5000, print) is not None
    report(None, "message")
    assert reports == [(None, "message")] and pacer.admit(PART, print) is not None
    clock.now_s += quotas.RECENT_S
    assert pacer.admit(5000, print) is print


def test_records_wait_for_heartbeats_that_share_the_quota(clock, pacer, heartbeats):
    pacer.throttling(throttled(0.5))
    heartbeats(throttled(0.9))
    clock.now_s += 5
    assert pacer.admit(PART, print) is None
    heartbeats(throttled(0.0))
    assert pacer.admit(PART, print) is not None


def test_neither_other_users_of_the_quota_nor_a_lost_report_stop_a_process(
    clock, pacer, heartbeats
):
    heartbeats(throttled(2.0))
    for _ in range(3):
        pacer.throttling(throttled(2.0))
        clock.now_s += 13
        assert pacer.admit(PART, print) is not None
        assert pacer.admit(PART, print) is None


def test_no_heartbeat_is_queued_on_a_muted_connection(clock):
    beats = Heartbeats(Config(bootstrap_servers="127.0.0.1:1"), clock.monotonic)
    try:
        assert beats._due_s(clock.now_s, 0.5) <= clock.now_s + 0.75
        beats.throttling(throttled(2.0))
        assert beats._due_s(clock.now_s, 0.5) == clock.now_s + 2.0
    finally:
        beats._producer.close()


def test_the_log_and_timeouts_name_the_quota(clock, heartbeats, caplog):
    def timeout():
        return str(to_headwater(KafkaError(KafkaError._MSG_TIMED_OUT), "sending a change"))

    heartbeats(throttled(0.01))
    assert "quota" not in timeout()
    with caplog.at_level(logging.WARNING):
        for _ in range(5):
            heartbeats(throttled(1.5))
    assert sum("producer_byte_rate" in line for line in caplog.messages) == 1
    assert "broker 2 throttles this process for 1.5 s" in timeout()
    clock.now_s += 2 + quotas.RECENT_S
    assert "quota" not in timeout()
