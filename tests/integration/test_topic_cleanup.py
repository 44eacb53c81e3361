"""A module's topics are deleted from the shared broker after it."""

import pytest
from confluent_kafka.admin import NewTopic

from headwater.kafka import clients
from tests.support.clusters import delete_fresh_topics, fresh_config
from tests.support.processes import eventually

pytestmark = pytest.mark.kafka


def test_only_topics_with_a_prefix_of_this_process_are_deleted(headwater_kafka):
    config = fresh_config(headwater_kafka)
    admin = clients.admin(config)
    ours, foreign = config.topic("events"), f"another-{config.prefix.removeprefix('test-')}events"

    def listed():
        return admin.list_topics(timeout=60).topics.keys() & {ours, foreign}

    for created in admin.create_topics([NewTopic(ours, 1), NewTopic(foreign, 1)]).values():
        created.result()
    eventually(lambda: listed() == {ours, foreign}, 60, "both topics exist")

    delete_fresh_topics(headwater_kafka)

    eventually(lambda: ours not in listed(), 60, "our topic is deleted")
    assert listed() == {foreign}
    admin.delete_topics([foreign])[foreign].result()
