"""The consumer groups that have members, for commands that need a cluster to themselves."""

from __future__ import annotations

from confluent_kafka import ConsumerGroupState

from headwater.config import Config
from headwater.errors import Unavailable
from headwater.kafka import clients
from headwater.kafka.errors import mapped

STOPPED = (ConsumerGroupState.EMPTY, ConsumerGroupState.DEAD)


def running_groups(config: Config) -> list[str]:
    """Their ids, in order. A killed member counts until its session times out.

    Raises :class:`Unavailable` unless every broker answers, since any may coordinate a group.
    """
    admin, timeout_s = clients.admin(config), config.read_timeout.total_seconds()
    with mapped("listing consumer groups"):
        listed = admin.list_consumer_groups(request_timeout=timeout_s).result()
    if listed.errors:
        raise Unavailable(f"not all brokers list their groups, try again: {listed.errors[0]}")
    return sorted(group.group_id for group in listed.valid if group.state not in STOPPED)
