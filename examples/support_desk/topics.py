"""The company's side, in plain Kafka. As a program, it writes KEY VALUE to `tickets`."""

import os
import sys
from concurrent.futures import wait

from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic


def _settings():
    return {"bootstrap.servers": os.environ["HEADWATER_BOOTSTRAP_SERVERS"]}


def create_topics():
    """Headwater creates only its own topics."""
    admin = AdminClient(_settings())
    wait(admin.create_topics([NewTopic("tickets", 4), NewTopic("results", 1)]).values())


def submit(*records):
    """Write (key, value) pairs. The key keeps a ticket's questions in one partition, in order."""
    producer = Producer(_settings() | {"enable.idempotence": True})
    for key, value in records:
        producer.produce("tickets", value, key=str(key))
    producer.flush()


def results():
    """A consumer of `results` from its start. It must read only committed records."""
    consumer = Consumer(_settings() | {"group.id": "desk", "isolation.level": "read_committed"})
    consumer.assign([TopicPartition("results", 0, 0)])
    return consumer


if __name__ == "__main__":
    submit(sys.argv[1:])
