"""How long a drill waits."""

import threading
from types import SimpleNamespace

import pytest

from headwater.drill import observer
from headwater.drill.observer import DrillStopped, FleetObserver


class Tables:
    """Each wait that times out takes one tick."""

    nodes = routes = None

    def __init__(self):
        self.ticks = 0

    def follow(self, *_):
        pass

    catch_up = follow

    def wait_for(self, true, timeout_s):
        self.ticks += 1
        return true()


@pytest.fixture
def fleet(monkeypatch):
    tables, stop = Tables(), threading.Event()
    monkeypatch.setattr(observer, "TopicTables", lambda _: tables)
    return SimpleNamespace(tables=tables, stop=stop, wait_for=FleetObserver(None, stop).wait_for)


def test_a_wait_lasts_for_as_long_as_there_is_progress(fleet):
    assert fleet.wait_for(lambda: fleet.tables.ticks == 9, 30, lambda: fleet.tables.ticks)


def test_a_wait_ends_one_timeout_after_the_last_progress(fleet):
    assert not fleet.wait_for(lambda: False, 30, lambda: min(fleet.tables.ticks, 3))
    assert fleet.tables.ticks == 4


def test_a_stop_ends_a_wait(fleet):
    fleet.stop.set()
    with pytest.raises(DrillStopped):
        fleet.wait_for(lambda: False, 30)
