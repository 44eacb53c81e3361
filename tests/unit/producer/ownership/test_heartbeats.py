"""When processes last sent a heartbeat: what was not read is never taken for silence."""

from __future__ import annotations

import math
import threading
from types import SimpleNamespace
from typing import Any, ClassVar

import pytest

from headwater.config import Config
from headwater.fleet import nodes
from headwater.fleet.nodes import ReceivedHeartbeat
from headwater.node import fleet_follower
from headwater.node.fleet_follower import FleetFollower
from headwater.producer.ownership import heartbeats
from headwater.producer.ownership.heartbeats import HeartbeatReader, HeartbeatTracker
from tests.support import fleetlings
from tests.support.fleetlings import of_a_newer_release

X, Y = b"x" * 16, b"y" * 16


class FakeClock:
    """A clock that a test sets."""

    def __init__(self) -> None:
        self.now_s = 0.0

    def __call__(self) -> float:
        return self.now_s


def beat(incarnation: bytes, read_s: float, kind: str = "BEAT") -> ReceivedHeartbeat:
    """A heartbeat that was read at a time."""
    record = fleetlings.beat(incarnation=incarnation, kind=kind)
    return ReceivedHeartbeat(record=record, partition=0, offset=0, read_s=read_s)


def tracker(started_s: float = 0.0) -> HeartbeatTracker:
    """A tracker whose reader was positioned at a time."""
    made = HeartbeatTracker(lambda: started_s)
    made.start()
    return made


def test_an_unknown_process_counts_from_the_start() -> None:
    """Its last heartbeat may stand right before the position at which reading began."""
    heard = tracker(100.0)
    assert heard.last_s(X) == 100.0
    heard.take([beat(X, 105.0), beat(Y, 106.0, "PROBE")], {0: 7})
    assert heard.last_s(X) == 105.0
    assert heard.last_s(Y) == 100.0


def test_no_lease_expires_before_anything_is_read() -> None:
    """A node's tracker exists before its reader does."""
    assert HeartbeatTracker(lambda: 5.0).last_s(X) == math.inf


def test_a_new_reader_begins_anew() -> None:
    """Heartbeats between two readers were read by neither of them."""
    clock = FakeClock()
    heard = HeartbeatTracker(clock)
    heard.start()
    heard.take([beat(X, 1.0)], {0: 7})
    clock.now_s = 50.0
    heard.start()
    assert heard.last_s(X) == 50.0


def test_how_far_a_partition_was_read() -> None:
    """An offset is reached once the position is behind it; unknown partitions are not."""
    heard = tracker()
    assert not heard.reached(0, 0)
    heard.take([], {0: 7})
    assert heard.reached(0, 6) and not heard.reached(0, 7) and not heard.reached(1, 0)


def test_forgetting_makes_no_process_look_silent_for_longer() -> None:
    """After very many processes the oldest are forgotten, to the side of patience."""
    heard = tracker()
    heard.take([beat(i.to_bytes(16, "big"), float(i)) for i in range(10_001)], {0: 1})
    assert heard.last_s((10_000).to_bytes(16, "big")) == 10_000.0
    assert heard.last_s((1).to_bytes(16, "big")) >= 1.0


class SlowFeed:
    """Reads of heartbeats whose positioning takes ten seconds: a partition has no leader."""

    positions: ClassVar[dict[int, int]] = {}

    def __init__(self, clock: FakeClock) -> None:
        clock.now_s += 10.0

    def read(self, timeout_s: float) -> list[ReceivedHeartbeat]:
        raise RuntimeError("read far enough")

    def share(self, via):
        pass

    def close(self) -> None:
        pass


class FakeFeed:
    """Heartbeats as they are in Kafka."""

    def __init__(self, *values: bytes) -> None:
        self._values = values
        self.positions = {0: len(values)}
        self.caught_up = True

    def read(self, timeout_s: float) -> list[Any]:
        """All of them."""
        return [
            SimpleNamespace(
                topic=str,
                key=lambda: b"n",
                headers=list,
                value=lambda v=v: v,
                partition=lambda: 0,
                offset=lambda o=o: o,
            )
            for o, v in enumerate(self._values)
        ]


def test_a_heartbeat_of_a_newer_release_renews_the_lease(monkeypatch: pytest.MonkeyPatch) -> None:
    """During a rolling upgrade no old process takes the agents of a new one over."""
    newer = of_a_newer_release(fleetlings.beat(incarnation=X))
    monkeypatch.setattr(nodes, "FleetConsumer", lambda *_: FakeFeed(newer))
    monkeypatch.setattr(heartbeats, "ends_of", lambda *_: {0: 0})
    clock = FakeClock()
    made = HeartbeatReader(Config(bootstrap_servers="none:1"), clock, None)
    clock.now_s = 5.0
    made.read(0)
    assert made.tracker.last_s(X) == 5.0


def test_a_claimers_clock_starts_after_its_reader_was_positioned(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise an owner that sends heartbeats all the time looks silent for those ten seconds."""
    clock = FakeClock()
    monkeypatch.setattr(heartbeats, "ends_of", lambda *_: SlowFeed(clock))
    made = HeartbeatReader(Config(bootstrap_servers="none:1"), clock, None)
    assert made.tracker.last_s(X) == 10.0


def test_a_nodes_clock_starts_after_each_reader_was_positioned(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Also after an error has ended the reader before."""
    clock = FakeClock()
    monkeypatch.setattr(fleet_follower, "HeartbeatFeed", lambda *_, **__: SlowFeed(clock))
    made = FleetFollower(Config(bootstrap_servers="none:1", node_id="n"), Y)
    made.heartbeats = HeartbeatTracker(clock)
    stop = threading.Event()
    for positioned_s in (10.0, 20.0):
        with pytest.raises(RuntimeError):
            made.follow_heartbeats(stop)
        assert made.heartbeats.last_s(X) == positioned_s
