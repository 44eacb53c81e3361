"""What an instance of the strategies knows after its start."""

from __future__ import annotations

import threading
import time
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import pytest

from consumers.strategies.fleet_view import FleetView
from headwater.concurrency.clock import suspended_clock
from headwater.config import Config
from headwater.errors import Unavailable
from headwater.fleet import tables
from headwater.fleet.records import Command, CommandAgent, CommandKind, Route, RouteStatus

ROUTE = Route(agent_id="x", kind="K", node_id="dead", status=RouteStatus.RUNNING, updated_at=1)
START = Command(
    command_id="c", node_id="n", kind=CommandKind.START,
    agents=[CommandAgent(agent_id="x", kind="K")], issued_at=2,
)  # fmt: skip


class OldRecords:
    """A topic with records from before the instance started, which are read late."""

    generation = 0

    def __init__(self, _: Config, topic: str = "", *__: Any, **___: Any) -> None:
        records: dict[str, list[Any]] = {"routes": [ROUTE], "commands": [START]}
        self._unread = [
            SimpleNamespace(key=lambda: b"x", value=each.encode, headers=list, partition=lambda: 0)
            for each in records.get(topic, ())
        ]

    @property
    def caught_up(self) -> bool:
        return not self._unread

    def read(self, timeout_s: float) -> list[Any]:
        time.sleep(0.01)
        read, self._unread = self._unread, []
        return read

    def close(self) -> None:
        """Nothing is open."""


@pytest.fixture(autouse=True)
def no_consumer(monkeypatch):
    unused = SimpleNamespace(arrived=threading.Event(), start=lambda: None, close=lambda: None)
    monkeypatch.setattr(tables, "shared_consumer", lambda _: unused)


def test_a_started_agent_is_found_though_its_node_restarted_before_this_instance(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The node's new process is known from older heartbeats, which may be read first."""
    monkeypatch.setattr(tables, "FleetConsumer", OldRecords)
    restarted_s = suspended_clock()
    view = FleetView(Config(bootstrap_servers="none:1"))
    try:
        view.start()
        assert view.starting("n", restarted_s) == {"x": "K"}
    finally:
        view.close()


def test_an_instance_that_does_not_know_the_fleet_does_not_start(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Without the routes, it would leave agents of a failed node where they are."""

    class Unreadable(OldRecords):
        def __init__(self, config: Config, topic: str = "", *_: Any, **__: Any) -> None:
            super().__init__(config, topic)
            self.unreadable = topic == "routes"

        @property
        def caught_up(self) -> bool:
            return not self.unreadable

    monkeypatch.setattr(tables, "FleetConsumer", Unreadable)
    view = FleetView(Config(bootstrap_servers="none:1", read_timeout=timedelta(seconds=0.2)))
    try:
        with pytest.raises(Unavailable, match="routes: not read to the end"):
            view.start()
    finally:
        view.close()
