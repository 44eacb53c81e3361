"""Nodes in processes of their own, shared by the tests of a module."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

import headwater
from headwater import Client, Config
from headwater.kafka.topics.setup import connect_fleet
from tests.support.clusters import Kafka, fresh_config
from tests.support.faulty_agents import DEADLINE_MS, PAUSE_MS
from tests.support.nodes import NodeFleet, nodes_on

QUICK_STEPS = {PAUSE_MS: "20", DEADLINE_MS: "1000"}


@pytest.fixture(scope="module")
def config(headwater_kafka: Kafka) -> Config:
    """Settings of the nodes; the default profile, for machines that are busy."""
    config = fresh_config(headwater_kafka, profile="default")
    connect_fleet(config)
    return config


@pytest.fixture(scope="module")
def fleet(config: Config, tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeFleet]:
    """One node, ``n1``, that all tests of the module share."""
    with nodes_on(config, tmp_path_factory.mktemp("nodes"), node_environment=QUICK_STEPS) as fleet:
        fleet.running_node("n1")
        yield fleet


@pytest.fixture(scope="module")
def reader(config: Config) -> Iterator[Client]:
    """A connection that only reads."""
    with headwater.connect(config) as client:
        yield client
