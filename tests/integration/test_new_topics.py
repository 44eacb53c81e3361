"""Reading the settings of new topics from a broker that has not heard of them yet."""

import itertools
import math

import pytest
from confluent_kafka.admin import AdminClient, ConfigResource, ResourceType

from headwater.errors import Unavailable
from headwater.kafka.topics.setup import connect_fleet, takes_old_timestamps
from tests.support.clusters import fresh_config

pytestmark = pytest.mark.kafka


@pytest.fixture
def config(headwater_kafka):
    return fresh_config(headwater_kafka, partitions=1)


def lag(monkeypatch, answers):
    """The first `answers` descriptions of settings say that the topics are unknown."""
    describe, asked = AdminClient.describe_configs, itertools.count()

    def lagging(admin, resources, **options):
        if next(asked) >= answers:
            return describe(admin, resources, **options)
        unknown = ConfigResource(ResourceType.TOPIC, "not-heard-of")
        return dict.fromkeys(resources, describe(admin, [unknown], **options)[unknown])

    monkeypatch.setattr(AdminClient, "describe_configs", lagging)


def test_the_first_connection_waits_for_a_lagging_broker(config, monkeypatch):
    lag(monkeypatch, answers=3)
    assert connect_fleet(config) == 1


def test_a_restore_waits_to_learn_that_it_can_keep_timestamps(config, monkeypatch):
    connect_fleet(config)
    lag(monkeypatch, answers=3)
    assert takes_old_timestamps(config, "events")


def test_the_wait_ends_with_the_read_timeout(config, monkeypatch):
    connect_fleet(config)
    lag(monkeypatch, answers=math.inf)
    with pytest.raises(Unavailable, match="a broker does not know all topics"):
        connect_fleet(config.with_(read_timeout="2s"))
