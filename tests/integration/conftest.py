"""Connections to one broker, for tests of sessions."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

import headwater
from headwater import Client, Config
from headwater.kafka import clients
from tests.support.clusters import Kafka, fresh_config
from tests.support.healing import Detector
from tests.support.living import steps
from tests.support.one_thread import OneThreadConsumer, overlaps


@pytest.fixture(scope="module", autouse=True)
def consumers_that_note_threads() -> Iterator[None]:
    """Every consumer that a test makes in this process is one."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(clients, "Consumer", OneThreadConsumer)
        yield


@pytest.fixture(autouse=True)
def one_thread_for_each_consumer() -> Iterator[None]:
    """No consumer is called by two threads at once: the second would wait for a long poll."""
    overlaps.clear()
    yield
    assert not overlaps


@pytest.fixture(autouse=True)
def no_earlier_steps():
    """Other tests of this process may have had agents with the same ids."""
    steps.clear()


@pytest.fixture(scope="module")
def config(headwater_kafka: Kafka) -> Config:
    """Settings of this module's own topics."""
    return fresh_config(headwater_kafka)


@pytest.fixture(scope="module")
def hw(config: Config) -> Iterator[Client]:
    """A connection that the module's tests share."""
    with headwater.connect(config) as client:
        yield client


@pytest.fixture(scope="module")
def other(hw: Client, config: Config) -> Iterator[Client]:
    """A connection of another node."""
    with headwater.connect(config.with_(node_id="there")) as client:
        yield client


@pytest.fixture
def detector(config: Config) -> Iterator[Detector]:
    """Reports failures."""
    made = Detector(config)
    yield made
    made.close()
