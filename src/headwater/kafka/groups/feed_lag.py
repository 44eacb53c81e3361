"""The progress of feeds by their consumer groups, which also shows stopped feeds."""

from __future__ import annotations

from typing import NamedTuple

from confluent_kafka import KafkaError, KafkaException
from confluent_kafka.admin import AdminClient

from headwater.config import Config
from headwater.errors import HeadwaterError
from headwater.kafka.errors import mapped
from headwater.kafka.groups.coordinator import committed_offsets
from headwater.kafka.groups.listing import STOPPED
from headwater.kafka.offsets import LATEST, list_offsets
from headwater.kafka.topics.acls import feed_group


class FeedProgress(NamedTuple):
    """A feed's ``committed`` offsets, and the ``ends`` of the index, by partition."""

    topic: str
    is_running: bool
    committed: dict[int, int]
    ends: dict[int, int]

    @property
    def lag(self) -> int:
        """The number of records in the index that the feed has not handled."""
        return sum(max(0, end - self.committed.get(n, 0)) for n, end in self.ends.items())


def read_feeds(admin: AdminClient, config: Config) -> tuple[list[FeedProgress], bool]:
    """The feeds whose topics exist, and whether every broker has answered. The brokers forget a
    stopped feed after ``offsets.retention.minutes``, by default a week.
    """
    prefix, timeout_s = feed_group(config, ""), config.read_timeout.total_seconds()
    with mapped("listing consumer groups"):
        listed = admin.list_consumer_groups(request_timeout=timeout_s).result()
    feeds, is_complete = [], not listed.errors
    for group in sorted(listed.valid, key=lambda each: each.group_id):
        if not group.group_id.startswith(prefix):
            continue
        topic = group.group_id.removeprefix(prefix)
        try:
            if _may_exist(admin, topic, timeout_s):
                offsets = _offsets(admin, config, group.group_id, timeout_s)
                feeds.append(FeedProgress(topic, group.state not in STOPPED, *offsets))
        except KafkaException, HeadwaterError:
            is_complete = False
    return feeds, is_complete


def _may_exist(admin: AdminClient, topic: str, timeout_s: float) -> bool:
    """A login that may not describe the topic gets another error."""
    error = admin.list_topics(topic, timeout_s).topics[topic].error
    return error is None or error.code() != KafkaError.UNKNOWN_TOPIC_OR_PART


def _offsets(
    admin: AdminClient, config: Config, group: str, timeout_s: float
) -> tuple[dict[int, int], dict[int, int]]:
    index = config.topic("index")
    described = admin.list_topics(index, timeout_s).topics[index]
    ends = list_offsets(admin, index, described.partitions, LATEST, timeout_s, committed=True)
    places = committed_offsets(config, group, [described], timeout_s)
    return {each.partition: each.offset for each in places}, ends
