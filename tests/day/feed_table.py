"""A consumer of the feed that runs all day, and keeps a table."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition

from headwater.state.json_patch import json_value
from streams.feed.rows import DEFAULT_FIELDS


class FeedTable:
    def __init__(self):
        self.rows = {}
        self.last_rows = {}
        """Also of the agents that were deleted since."""
        self.faults = []
        """Each row with an error, or with a lower version than an earlier one."""
        self.records = 0

    def take(self, agent_id, value):
        self.records += 1
        if value is None:
            self.rows.pop(agent_id, None)
            return
        row = json.loads(value)
        if row["error"] or row["version"] < self.last_rows.get(agent_id, row)["version"]:
            self.faults.append(row)
        self.rows[agent_id] = self.last_rows[agent_id] = row


def stored_row(recovered):
    document = recovered.agent.document
    state = {name: json_value(document[name]) for name in DEFAULT_FIELDS}
    return {"version": recovered.version, "state": state}


def differences(rows, stored):
    """The ids whose row is missing, differs from their stored state, or has no stored state."""
    wrong = {
        agent_id
        for agent_id, recovered in stored.items()
        if not stored_row(recovered).items() <= rows.get(agent_id, {}).items()
    }
    return sorted(wrong | (rows.keys() - stored.keys()))


@contextmanager
def following(bootstrap_servers, topic):
    """It also reads aborted rows, since not even their versions may fall."""
    table, stop = FeedTable(), threading.Event()
    settings = {
        "bootstrap.servers": bootstrap_servers,
        "group.id": "table",
        "enable.auto.commit": False,
        "auto.offset.reset": "earliest",
        "isolation.level": "read_uncommitted",
        "log_level": 0,
    }

    def follow():
        while not stop.is_set():
            if (record := consumer.poll(0.5)) is not None and record.error() is None:
                table.take(record.key().decode(), record.value())

    with closing(Consumer(settings)) as consumer, ThreadPoolExecutor(1) as pool:
        partitions = consumer.list_topics(topic, 60).topics[topic].partitions
        assert partitions
        consumer.assign([TopicPartition(topic, n, OFFSET_BEGINNING) for n in partitions])
        running = pool.submit(follow)
        try:
            yield table
        finally:
            stop.set()
            running.result()
