"""A feed in a thread of the test, and the rows of its topic."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

from headwater.kafka import clients
from headwater.kafka.consume.reader import ReaderPool
from headwater.kafka.topics.feeds import unprefixed
from streams.feed.rows import DEFAULT_FIELDS
from streams.feed.service import Feed
from tests.support.processes import eventually


@contextmanager
def feeding(config, fields=DEFAULT_FIELDS):
    """Keeps the topic `states`, and raises the feed's error at the end."""
    feed, stop = Feed(config, config.topic("states"), fields), threading.Event()
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(feed.run, stop)
        try:
            eventually(lambda: running.done() or not feed.problem(), 60, "the feed is ready")
            if running.done():
                running.result()
            yield feed
        finally:
            stop.set()
        running.result()


def feed_records(config, topic="states"):
    """Each key with its decoded row, in order, also those of aborted transactions."""
    with closing(ReaderPool(unprefixed(config), clients.UNDECIDED)) as pool:
        reader = pool.topic(config.topic(topic))
        return [
            (each.key().decode(), each.value() and json.loads(each.value()))
            for number in range(config.partitions)
            for each in reader.scan(number)
        ]


def await_row(config, agent_id, **wanted):
    """The agent's last row once it has these values; without any, once it is a tombstone."""
    rows = {}

    def has_arrived():
        rows.update(feed_records(config))
        row = rows.get(agent_id, {})
        return row is None if not wanted else row and wanted.items() <= row.items()

    eventually(has_arrived, 60, lambda: f"{rows.get(agent_id, 'no row')} becomes {wanted}", 0.1)
    return rows[agent_id]
