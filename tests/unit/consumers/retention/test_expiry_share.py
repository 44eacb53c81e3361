"""Instances of retention do not interrupt each other's passes."""

from types import SimpleNamespace

import pytest

from consumers.retention import expiry_share
from consumers.retention.expiry_share import ExpiryShare
from headwater.config import Config
from headwater.errors import Fenced

KEEPS = [None, "1h"]


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now_s=0.0)
    monkeypatch.setattr(expiry_share, "suspended_clock", lambda: clock.now_s)
    return clock


def instance(keep):
    return ExpiryShare(Config(bootstrap_servers="unused", finished_keep=keep))


def broker_with_heartbeat_of(share):
    beat = SimpleNamespace(headers=share.headers)
    offsets = SimpleNamespace(since=lambda *_: {0: 0}, upper_ends=lambda *_: {0: 1})
    return SimpleNamespace(offsets=offsets, read=lambda *_: [beat])


def may_begin(share, beside):
    try:
        with share.making_pass(broker_with_heartbeat_of(beside)):
            return True
    except Fenced:
        return False


@pytest.mark.parametrize("uptime_s", [0, 86_400])
@pytest.mark.parametrize("second_keep", KEEPS)
@pytest.mark.parametrize("first_keep", KEEPS)
def test_no_pass_begins_during_another(clock, first_keep, second_keep, uptime_s):
    first, second = instance(first_keep), instance(second_keep)
    clock.now_s += uptime_s
    with first.making_pass(broker_with_heartbeat_of(second)):
        assert not may_begin(second, beside=first)
    assert may_begin(second, beside=first)


@pytest.mark.parametrize("keep", KEEPS)
def test_a_stuck_pass_is_left_to_others(clock, keep):
    first, second = instance(keep), instance(keep)
    with first.making_pass(broker_with_heartbeat_of(second)):
        clock.now_s += 899
        assert not may_begin(second, beside=first)
        clock.now_s += 2
        assert may_begin(second, beside=first)


def test_passes_do_not_keep_the_partitions_of_a_stuck_expiry(clock):
    first, second = instance("1h"), instance("1h")
    clock.now_s += 901
    assert may_begin(first, beside=second)
    assert second.partitions(broker_with_heartbeat_of(first), 4) == range(4)
