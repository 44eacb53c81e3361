"""A topic's id, which tells it from a deleted one of the same name."""

from __future__ import annotations

from confluent_kafka import KafkaError, KafkaException, TopicCollection

from headwater.config import Config
from headwater.kafka import clients
from headwater.kafka.errors import mapped


def topic_id(config: Config, name: str) -> str | None:
    """The id of one of Headwater's topics; None if it does not exist."""
    topic, timeout_s = config.topic(name), config.read_timeout.total_seconds()
    admin = clients.admin(config)
    with mapped(f"asking for the id of {topic}"):
        described = admin.describe_topics(TopicCollection([topic]), request_timeout=timeout_s)
        try:
            return str(described[topic].result().topic_id)
        except KafkaException as error:
            if error.args[0].code() != KafkaError.UNKNOWN_TOPIC_OR_PART:
                raise
    return None
