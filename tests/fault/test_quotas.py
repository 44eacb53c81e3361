"""A node under a broker's quota of 1 MiB/s."""

import os
import socket
import struct
from collections import Counter
from contextlib import closing

import pytest

from headwater import Done, HostedAgent
from headwater.config import Config
from headwater.kafka.health import quotas
from headwater.local import LocalKafka
from headwater.node.hosted import kind_of
from headwater.node.node import Node, NodeSettings

pytestmark = [pytest.mark.kafka, pytest.mark.fault, pytest.mark.long, pytest.mark.timeout(400)]

STEPS = 3
begun = Counter()


class Heavy(HostedAgent):
    deadline = 300

    def step(self, agent):
        if agent.state.step == STEPS:
            return Done()
        begun[agent.agent_id] += 1
        with agent.change() as state:
            state.step += 1
            state.data["document"] = os.urandom(3_500_000)
        return None


def limit_writes(servers, entity, bytes_per_s):
    """AlterClientQuotas, version 0, for the default of an entity; the client has no such call."""

    def text(value):
        return struct.pack(">h", len(value)) + value

    request = struct.pack(">hhi", 49, 0, 1) + text(b"admin") + struct.pack(">ii", 1, 1)
    request += text(entity) + struct.pack(">hi", -1, 1) + text(b"producer_byte_rate")
    request += struct.pack(">d??", bytes_per_s, False, False)
    host, port = servers.split(":")
    with socket.create_connection((host, int(port))) as connection:
        connection.sendall(struct.pack(">i", len(request)) + request)
        assert connection.recv(4096)[16:18] == b"\0\0"


@pytest.mark.parametrize("entity", ["client-id", "user"])
def test_a_node_slows_down_and_keeps_its_agents(entity, caplog, monkeypatch):
    monkeypatch.setattr(quotas, "_process", quotas._ProcessThrottling())  # it warns once a minute
    agents = [f"{entity}-{number}" for number in range(3)]
    with LocalKafka() as kafka:
        limit_writes(kafka.bootstrap_servers, entity.encode(), 1 << 20)
        config = Config(bootstrap_servers=kafka.bootstrap_servers, partitions=2, node_id="n")
        with closing(Node(config, {"Heavy": kind_of(Heavy)}, NodeSettings(replicas=0))) as node:
            node.start()
            for agent_id in agents:
                node.client.start(agent_id, kind=Heavy)
            for agent_id in agents:
                node.client.result(agent_id, timeout=300)
            assert [node.client.recover(each).head.epoch for each in agents] == [1] * len(agents)
    assert [begun[each] for each in agents] == [STEPS] * len(agents)
    assert any("over a quota" in line for line in caplog.messages)
