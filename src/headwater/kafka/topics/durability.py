"""Durability beyond Headwater's topics: Kafka's internal topics, and a broker as a whole."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource, ResourceType

from headwater.concurrency.threads import wait_until
from headwater.config import Config
from headwater.errors import AuthenticationFailed, Unavailable
from headwater.kafka import clients
from headwater.kafka.errors import mapped
from headwater.kafka.topics.setup import TopicProblem, find_unsynced

TRANSACTION_STATE, CONSUMER_OFFSETS = "__transaction_state", "__consumer_offsets"
"""Where brokers store the decision of a transaction, and the offsets that it commits."""


def internal_problems(config: Config) -> dict[str, list[TopicProblem]]:
    """For each internal topic, why a power cut can lose its records. Leaves out a topic that does
    not exist yet, or that this login may not describe.
    """
    cluster = clients.metadata(clients.admin(config), config)
    found = {}
    for name in (TRANSACTION_STATE, CONSUMER_OFFSETS):
        if name in cluster.topics:
            with suppress(AuthenticationFailed):
                found[name] = find_unsynced(config, cluster, [name], prefers_replicas=True)
    return found


def set_on_broker(config: Config, broker: int, settings: Mapping[str, str]) -> bool:
    """Give a running broker these settings, which it keeps across restarts. False if it had
    them.
    """
    admin, timeout_s = clients.admin(config), config.read_timeout.total_seconds()

    def has_them() -> bool:
        resource = ConfigResource(ResourceType.BROKER, str(broker))
        found = admin.describe_configs([resource], request_timeout=timeout_s)[resource].result()
        return all(found[key].value == value for key, value in settings.items())

    entries = [
        ConfigEntry(key, value, incremental_operation=AlterConfigOpType.SET)
        for key, value in settings.items()
    ]
    change = ConfigResource(ResourceType.BROKER, str(broker), incremental_configs=entries)
    with mapped(f"changing the settings of broker {broker}"):
        if has_them():
            return False
        admin.incremental_alter_configs([change], request_timeout=timeout_s)[change].result()
        if not wait_until(has_them, 0.02, timeout_s):
            raise Unavailable(f"broker {broker} has not applied its new settings yet; try again")
    return True
