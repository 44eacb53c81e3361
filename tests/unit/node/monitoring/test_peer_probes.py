"""Probes of a peer that advertises a host name."""

import socket
import threading
from types import SimpleNamespace

import aiohttp.connector
import pytest
from aiohttp import ThreadedResolver

from headwater import Config
from headwater.node.monitoring.health import HealthEndpoint
from tests.support.processes import eventually


@pytest.fixture
def probed(monkeypatch):
    """An endpoint that probes itself by name. Each answer takes an hour; the third is wrong."""
    seen = SimpleNamespace(lookups=0, answers=0)

    class Resolver(ThreadedResolver):
        async def resolve(self, host, port=0, family=socket.AF_INET):
            seen.lookups += 1
            return await super().resolve("127.0.0.1", port, family)

    def describe():
        seen.answers += 1
        return {"mode": "RUNNING", "node_id": "other" if seen.answers == 3 else "b"}

    monkeypatch.setattr(aiohttp.connector, "DefaultResolver", Resolver)
    monkeypatch.setattr(aiohttp.connector, "monotonic", lambda: 3600.0 * seen.answers)
    peers, stop = [], threading.Event()
    config = Config(bootstrap_servers="none:1", heartbeat="20s", lease="60s")
    fleet = SimpleNamespace(peers=lambda: peers)
    endpoint = HealthEndpoint(config, describe, fleet, "127.0.0.1:0", None)
    (thread := threading.Thread(target=endpoint.run, args=(stop,))).start()
    address = endpoint.await_address().replace("127.0.0.1", "Node-B.test")
    peers.append(SimpleNamespace(node_id="b", address=address))
    yield endpoint, seen
    stop.set()
    endpoint.wake()
    thread.join()


def test_a_name_is_resolved_again_only_after_a_failed_probe(probed):
    endpoint, seen = probed
    eventually(lambda: endpoint.wake() or seen.answers >= 6, 60, "six probes are answered")
    assert seen.lookups == 2
