"""Commands that a node refuses."""

from __future__ import annotations

import json

import pytest

from headwater import Config
from headwater.cli.errors import Exit
from tests.integration.node.test_node_cli import headwater_, results
from tests.support.nodes import NodeFleet
from tests.support.scripted import scripted

pytestmark = pytest.mark.kafka

FULL = "the node is full: it has 0 agents"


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
