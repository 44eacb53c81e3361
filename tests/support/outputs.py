"""A topic of the application, and the committed records in it."""

from collections import defaultdict

from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

PARTITIONS = 3


class OutputTopic:
    """Creates the topic under the prefix of a test, so that it is deleted with the others."""

    def __init__(self, config, name, replicas=1):
        self.name, self.records = config.topic(name), []
        servers = {"bootstrap.servers": config.bootstrap_servers, "log_level": 0}
        admin = AdminClient(servers)
        admin.create_topics([NewTopic(self.name, PARTITIONS, replicas)])[self.name].result(60)
        reading = {"group.id": self.name, "isolation.level": "read_committed"}
        self._consumer = Consumer(servers | reading | {"enable.auto.commit": False})
        places = [TopicPartition(self.name, n, OFFSET_BEGINNING) for n in range(PARTITIONS)]
        self._consumer.assign(places)

    def read(self, wait_s=0.05):
        """All records so far."""
        self.records += (e for e in self._consumer.consume(10_000, wait_s) if not e.error())
        return self.records

    def by_key(self, wait_s=0.05):
        """The values of each key, in order."""
        found = defaultdict(list)
        for each in self.read(wait_s):
            found[each.key().decode()].append(each.value())
        return dict(found)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._consumer.close()
