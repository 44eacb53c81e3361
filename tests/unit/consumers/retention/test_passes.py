"""When retention makes its next pass, and its next round of expiries."""

from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from consumers.retention.app import INTERVAL, follow
from headwater.errors import Fenced, Unavailable, Unprovable


def pauses_after(error, monkeypatch, *, expiry_s=0, interval=INTERVAL):
    """The pause after each round of expiries, between two passes that raise ``error``."""
    pauses, retention = [], Mock(**{"run.side_effect": error("failed")})
    clock = SimpleNamespace(monotonic=lambda: expiry_s * retention.expire.call_count)
    monkeypatch.setattr("consumers.retention.app.time", clock)
    monkeypatch.setattr("consumers.retention.app.deletion_time_ms", lambda config: 0)
    stop = SimpleNamespace(is_set=lambda: retention.run.call_count > 1, wait=pauses.append)
    follow(retention, None, interval, stop)
    assert retention.expire.call_count == len(pauses)
    return pauses


@pytest.mark.parametrize(("error", "pause_s"), [(Unavailable, 30), (Unprovable, 300)])
def test_a_pass_is_repeated_soon_after_an_outage(error, pause_s, monkeypatch):
    assert pauses_after(error, monkeypatch) == [pause_s]


def test_a_fenced_instance_expires_a_backlog_without_a_pause(monkeypatch):
    assert pauses_after(Fenced, monkeypatch, expiry_s=600, interval=timedelta(hours=1)) == [0] * 6


def test_expiry_does_not_wait_for_a_rare_pass(monkeypatch):
    assert pauses_after(Fenced, monkeypatch, expiry_s=10, interval=2 * INTERVAL) == [290, 290]
