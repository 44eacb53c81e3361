"""When the strategies read the fleet's topics in batches."""

from types import SimpleNamespace

import pytest

from consumers.strategies import fleet_view
from headwater import Config


@pytest.mark.parametrize(
    ("lease_s", "silent_s", "is_calm"),
    [(3, 1.5, True), (3, 1.9, False), (3, 60, True), (0.6, 0, False)],
)
def test_batches_end_before_a_failure_can_be_reported(monkeypatch, lease_s, silent_s, is_calm):
    monkeypatch.setattr(fleet_view, "suspended_clock", lambda: 100.0)
    view = fleet_view.FleetView(Config(bootstrap_servers="none:1"))
    view._heartbeats.latest["n"] = SimpleNamespace(
        beat=SimpleNamespace(lease_ms=lease_s * 1000), lease_s=lease_s, read_s=100 - silent_s
    )
    assert view._is_calm() == is_calm
    view.hurry()
    assert not view._is_calm()
