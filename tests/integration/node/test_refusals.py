"""Commands that a node refuses, and routes that it writes again."""

from __future__ import annotations

import json
from contextlib import closing

import pytest

from headwater import Client, Config
from headwater.cli.errors import Exit
from headwater.fleet.clients import FleetConsumer, decoded
from headwater.fleet.records import Command
from headwater.fleet.routes.table import read_routes
from headwater.kafka import clients
from headwater.kafka.topics.setup import connect_fleet
from tests.integration.node.test_node_cli import headwater_, results
from tests.support.nodes import NodeFleet
from tests.support.processes import eventually
from tests.support.scripted import scripted

pytestmark = pytest.mark.kafka

FULL = "the node is full: it has 0 agents"


@pytest.mark.long
def test_a_command_for_a_deleted_agent_leaves_its_successor_alone(
    fleet: NodeFleet, config: Config, reader: Client
):
    def late(kind, epoch, **arguments):
        (result,) = fleet.execute("n1", kind, "r:ThreadAgent", epochs={"r": epoch}, **arguments)
        return result.error

    first = results(config, "start", "r", "--kind", "ThreadAgent")["r"]["epoch"]
    assert late("RESTART", first) == late("PAUSE", first) == ""  # an earlier epoch of this life
    assert late("STOP", first) == late("START", first) == late("STOP", first) == ""
    reader.delete("r")
    assert "was deleted" in late("START", first)
    second = results(config, "start", "r", "--kind", "ThreadAgent")["r"]["epoch"]
    for kind in ("STOP", "PAUSE", "RESTART", "MIGRATE", "READ_ONLY", "START", "REPAIR"):
        assert "was deleted" in late(kind, first), kind
    fleet.await_route("r", "n1", "RUNNING")
    assert late("STOP", second) == ""
    assert "was deleted" in late("START", first)
    assert not reader.recover("r").head.owned
    assert results(config, "start", "r")["r"]["ok"]
    results(config, "stop", "r")
    with closing(FleetConsumer(config, "commands")) as feed:
        last = [decoded(Command, message) for message in feed.read_all()][-2:]
    assert all(each.arguments["epochs"]["r"] >= second for each in last)


@pytest.mark.long
def test_a_node_writes_its_routes_again_to_a_new_topic(fleet: NodeFleet, config: Config):
    fleet.start("n1", "kept:ThreadAgent")
    fleet.await_route("kept", "n1", "RUNNING")
    admin, topic = clients.admin(config), config.topic("routes")
    admin.delete_topics([topic])[topic].result()
    eventually(lambda: topic not in admin.list_topics(timeout=10).topics, 20, "it is deleted")
    connect_fleet(config)
    eventually(lambda: read_routes(config).get("kept"), 30, "the route is back")
    assert results(config, "stop", "kept")["kept"]["node_id"] == "n1"


@pytest.mark.long
def test_a_start_and_a_drain_try_each_node_until_one_has_room(fleet: NodeFleet, config: Config):
    """The last test here: the node accepts no agents afterwards."""
    fleet.start("n1", "moved:ThreadAgent")
    with scripted(config, *"abcd", kinds=("Other", "ThreadAgent")) as nodes:
        for node in nodes[:3]:
            node.script = lambda *_: FULL
        fleet.await_nodes(*"abcd")
        started = results(config, "start", "x", "y", "--kind", "Other")
        assert {name: each["node_id"] for name, each in started.items()} == {"x": "d", "y": "d"}
        assert results(config, "node", "drain", "n1", "--stay")["moved"]["ok"]
        assert "moved" in nodes[3].agents

        nodes[3].script = lambda *_: FULL
        refused = headwater_(config, "start", "z", "--kind", "Other", "--json")
        assert refused.exit_code == Exit.FAILED
        assert [(e["agent_id"], e["error"]) for e in json.loads(refused.stdout)] == [("z", FULL)]
        asked = [[a.agent_id for c in node.obeyed for a in c.agents] for node in nodes]
        assert [each.count("z") for each in asked] == [1, 1, 1, 1]
