"""The lag of sources by their consumer groups, which needs no node."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from confluent_kafka import ConsumerGroupState, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient

from headwater.config import Config
from headwater.errors import HeadwaterError
from headwater.kafka.errors import mapped
from headwater.kafka.groups.coordinator import committed_offsets
from headwater.kafka.offsets import EARLIEST, LATEST, told_offsets
from headwater.kafka.topics.acls import source_group

GroupLags = dict[tuple[str, str], dict[int, int]]
"""By kind and topic, the lag of each partition."""


class SourceLags(NamedTuple):
    """The lags that are known, and whether every broker has answered."""

    lags: GroupLags
    is_complete: bool
    committed: dict[tuple[str, str], list[TopicPartition]]


def source_lags(
    admin: AdminClient, config: Config, timeout_s: float, *, unread_only: bool = False
) -> SourceLags:
    """``unread_only`` leaves out groups with members. Kafka lists only the groups that this login
    may describe.
    """
    prefix = source_group(config, "", "").removesuffix(".")
    with mapped("listing consumer groups"):
        listed = admin.list_consumer_groups(request_timeout=timeout_s).result()
        groups = (e for e in listed.valid if not unread_only or e.state is ConsumerGroupState.EMPTY)
        names = [each.group_id for each in groups if each.group_id.startswith(prefix)]
        topics = admin.list_topics(timeout=timeout_s).topics if names else {}
    found, committed, is_complete = GroupLags(), {}, not listed.errors
    for name in names:
        try:
            # Kinds and topics may both have dots, so the name can fit several topics.
            fitting = [each for topic, each in topics.items() if name.endswith(f".{topic}")]
            if places := committed_offsets(config, name, fitting, timeout_s):
                topic = places[0].topic
                source = name[len(prefix) : -len(topic) - 1], topic
                lags = found[source] = {}
                committed[source] = places
                offsets = {each.partition: each.offset for each in places}
                numbers = topics[topic].partitions.keys()
                if unread := numbers - offsets.keys():  # an empty partition has no commit
                    offsets |= told_offsets(admin, topic, unread, EARLIEST, timeout_s)
                ends = told_offsets(admin, topic, offsets, LATEST, timeout_s)
                lags.update({n: max(0, end - offsets[n]) for n, end in ends.items()})
                is_complete &= ends.keys() >= numbers
        except KafkaException, HeadwaterError:
            is_complete = False
    return SourceLags(found, is_complete, committed)


class GroupOffsets(NamedTuple):
    """The offset that a node has ``committed``, or to which a person has ``reset`` the group since,
    and the partition's ``oldest``. Each is -1 if there is none, or it is unknown.
    """

    committed: int = -1
    reset: int = -1
    oldest: int = -1


def group_offsets(
    admin: AdminClient, config: Config, timeout_s: float
) -> Iterator[tuple[tuple[str, str, int], GroupOffsets]]:
    """For each kind, topic and partition of :func:`source_lags`."""
    groups = source_lags(admin, config, timeout_s)
    for (kind, topic), lags in groups.lags.items():
        places = groups.committed[kind, topic]
        offsets = (
            {each.partition: each.offset for each in places if each.metadata},
            {each.partition: each.offset for each in places if not each.metadata},
            told_offsets(admin, topic, lags, EARLIEST, timeout_s) if lags else {},
        )
        for number in lags:
            yield (kind, topic, number), GroupOffsets(*(each.get(number, -1) for each in offsets))
