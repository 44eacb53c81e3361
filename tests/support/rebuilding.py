"""The steps of tests that lose and rebuild the tables."""

from contextlib import closing

import headwater
from consumers.backup import run_once
from headwater.kafka import clients
from headwater.kafka.consume.reader import Reader
from headwater.kafka.topics.setup import connect_topics
from headwater.tiers import open_tier
from headwater.upgrade.topic_set import TopicSet
from tests.support.damage import delete_events
from tests.support.fleet import await_compacted
from tests.support.processes import eventually
from tests.support.restoring import hashes
from tests.support.stage import compacting

BOTH = ("snapshots", "index")


def say(hw, name, *texts):
    with hw.agent(name) as agent:
        for text in texts:
            with agent.change() as state:
                state.messages.append(text)


def compact(config):
    with compacting(config):
        await_compacted(config, config.partitions)


def back_up(config, place, **options):
    with open_tier(place, config) as tier:
        run_once(config, tier, **options)


def prune(config):
    for partition, (_, end) in enumerate(TopicSet(config).ranges("events", config.partitions)):
        delete_events(config, partition, end)


def lose(config, names=BOTH):
    topics = TopicSet(config)
    topics.delete(names)
    eventually(lambda: not topics.existing().keys() & names, 60, "the topics are deleted")


def records(config, name):
    with closing(Reader(config, clients.SCANS_TO_THE_END)) as reader:
        numbers = range(TopicSet(config).existing()[name])
        batches = (each for p in numbers for each in reader.scan(config.topic(name), p, None))
        return [(each.key(), each.value()) for batch in batches for each in batch]


def produce(config, name, key, value, **options):
    producer = clients.producer(config)
    producer.produce(config.topic(name), value, key, 0, **options)
    assert not producer.flush(60)


def states(config):
    with headwater.connect(config) as hw:
        return hashes(hw)


def events_of_a_chat(config, turns):
    """A claim, large changes and a release, as written under another prefix."""
    source = config.with_(prefix=f"source-{config.prefix}")
    with headwater.connect(source) as hw, hw.agent("chat") as agent:
        for number in range(turns):
            with agent.change() as state:
                state.data["page"] = str(number) * 5000
    connect_topics(config)
    return [value for key, value in records(source, "events") if key == b"chat"]
