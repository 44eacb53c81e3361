"""The figures of the benchmark `slow`, and its relay."""

import asyncio
import socket
import threading
from collections import defaultdict
from unittest.mock import AsyncMock

import pytest

from benchmarks import slow
from benchmarks.slow import BUSIEST, BUSY, FAR, NEAR, OVERLOAD, TARGETS, SlowPhase, figures
from tests.support.relay import Relay, framed


def phase(**given):
    usual = {"began_ms": 0, "seconds": 20, "lives": 30, "lives_per_s": 1.5, "p50_s": 3.0}
    counts = {"errors": {}, "requests_by_kind": {}, "requests": {}, "connections": {}}
    return SlowPhase(**usual | counts | {"expired_leases": 0, "requests_per_s": 100} | given)


def test_each_figure_comes_from_its_phases():
    found = figures(
        {
            NEAR: phase(seconds=30, connections={"node": 3, "client": 1}, requests_per_s=200),
            FAR: phase(p50_s=4.0, requests_per_s=240, expired_leases=1),
            BUSIEST: phase(lives=7),
            BUSY: phase(p50_s=2.5, connections={"node": 50}),
            "8/s": phase(offered_per_s=8, lives_per_s=8),
            "16/s": phase(offered_per_s=16, lives_per_s=10, requests_per_s=900),
            OVERLOAD: phase(offered_per_s=30, lives_per_s=12, expired_leases=2, failures=["x"]),
        }
    )
    assert found.keys() == TARGETS.keys()
    assert found == pytest.approx(
        {
            "busy_delays": 25,
            "far_delays": 20,
            "fewest_lives": 7,
            "request_ratio": 1.2,
            "expired_leases": 3,
            "false_failures": 1,
            "new_connections": 8,
            "overload_ratio": 1.2,
        }
    )


def test_a_phase_without_lives_gives_no_duration():
    stuck = phase(lives=0, lives_per_s=0, p50_s=None)
    found = figures({NEAR: phase(), FAR: phase(), BUSIEST: stuck, BUSY: stuck})
    assert found["fewest_lives"] == 0
    assert TARGETS.keys() - found.keys() == {"busy_delays", "overload_ratio"}


def test_an_overload_that_beats_the_capacity_is_repeated_with_more():
    class Meter:
        def __init__(self):
            self.phases, self.rates = {BUSY: phase()}, iter([2, 6, 10, 7])

        def end(self, name, offered, rise_s=0):
            self.phases[name] = phase(offered_per_s=offered, lives_per_s=next(self.rates))
            return self.phases[name]

    meter = Meter()
    asyncio.run(slow._overload(AsyncMock(), meter, defaultdict(int), (8, 16)))
    assert [each.offered_per_s for each in meter.phases.values()] == [None, 8, 6, 18, 30]
    assert (slow.capacity(meter.phases), meter.phases[OVERLOAD].lives_per_s) == (10, 7)


def request(key, client):
    return framed(key.to_bytes(2) + bytes(6) + len(client).to_bytes(2) + client)


def echo(server):
    connection, _ = server.accept()
    with connection:
        while data := connection.recv(1024):
            connection.sendall(data)


def test_the_relay_answers_in_order_and_counts_by_client_and_kind():
    sent = request(3, b"one") + request(2, b"one") + request(3, b"one")
    with socket.create_server(("127.0.0.1", 0)) as broker, Relay(broker.getsockname()[1]) as relay:
        threading.Thread(target=echo, args=(broker,), daemon=True).start()
        relay.delay(far_s=0.01, busy_s=0.01)
        host, port = relay.address.split(":")
        with (
            socket.create_connection((host, int(port)), 30) as client,
            client.makefile("rb") as got,
        ):
            client.sendall(sent)
            assert got.read(len(sent)) == sent
        traffic = relay.take_traffic()
        assert traffic.requests == {("one", "Metadata"): 2, ("one", "ListOffsets"): 1}
        assert traffic.connections == {"one": 1}
        assert not relay.take_traffic().requests
