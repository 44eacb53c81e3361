"""The ways to read Headwater's Avro: `examples/feed`, and the consumer in `schemas/README.md`."""

import json
import sys

import pytest
from confluent_kafka import Producer

from headwater.fleet.records import (
    FailureEvent,
    FailureType,
    RecoveryResult,
    RecoveryStatus,
    Severity,
)
from headwater.kafka.topics.setup import connect_fleet
from tests.support.clusters import fresh_config
from tests.support.outputs import OutputTopic
from tests.support.processes import ROOT, count_down, programs

pytestmark = pytest.mark.kafka


@pytest.fixture
def config(headwater_kafka):
    config = fresh_config(headwater_kafka, partitions=1)
    connect_fleet(config)
    return config


def report(config, numbers):
    """Write a failure and its outcome for each number, and a tombstone to each topic."""
    producer = Producer({"bootstrap.servers": config.bootstrap_servers})
    for name in (f"f-{number}" for number in numbers):
        shared = {"failure_id": name, "type": FailureType.NODE_FAILURE, "component": "node:n"}
        shared["severity"] = Severity.HIGH
        failure = FailureEvent(
            **shared, description="silent", context={"agents": 3}, first_symptom_at=1,
            detected_at=2, detected_by="d",
        )  # fmt: skip
        outcome = RecoveryResult(**shared, status=RecoveryStatus.SUCCEEDED, started_at=3)
        for topic, record in (("recovery", failure), ("outcomes", outcome)):
            producer.produce(config.topic(topic), None, "!erasure")
            producer.produce(config.topic(topic), record.encode(), name)
    assert producer.flush(60) == 0


def start_feed(run, name):
    words = ["--datadir", str(run.directory), "worker", "--without-web", "-l", "info"]
    return run.start(name, "examples.feed.feed", words, FEED_PREFIX=run.config.topic("feed."))


@pytest.mark.skipif(sys.version_info >= (3, 15), reason="Faust is not installed on Python 3.15")
@pytest.mark.parametrize("kills", [0, pytest.param(3, marks=pytest.mark.long)])
def test_the_feed_copies_each_failure_and_outcome(config, tmp_path, kills):
    with (
        OutputTopic(config, "feed.failures") as failures,
        OutputTopic(config, "feed.outcomes") as outcomes,
        programs(config, tmp_path) as run,
    ):

        def await_copies(count):
            def missing():
                return sum(count - len(each.by_key()) for each in (failures, outcomes))

            count_down(missing, 90, "the feed copies all records")

        for life in range(kills + 1):
            report(config, range(100 * life, 100 * life + 50))
            feed = start_feed(run, f"feed-{life}")
            await_copies(100 * life + 50)
            report(config, range(100 * life + 50, 100 * life + 100))
            if life == kills:
                await_copies(100 * life + 100)
            feed.kill()
        failure, outcome = (json.loads(each.by_key()["f-7"][0]) for each in (failures, outcomes))
    assert (failure["type"], failure["context"]) == ("NODE_FAILURE", {"agents": 3})
    assert (outcome["failure_id"], outcome["status"]) == ("f-7", "SUCCEEDED")


@pytest.mark.long
def test_the_feed_stops_at_a_record_that_it_cannot_read(config, tmp_path):
    producer = Producer({"bootstrap.servers": config.bootstrap_servers})
    producer.produce(config.topic("recovery"), b"not Avro", "f-1")
    assert producer.flush(60) == 0
    with programs(config, tmp_path) as run:
        for name in ("first", "second"):
            start_feed(run, name).await_status(1, 90)


def test_the_consumer_in_the_readme_prints_failures(config, monkeypatch):
    class Printed(Exception):
        pass

    def print_one(record):
        raise Printed(record)

    report(config, [7])
    monkeypatch.chdir(ROOT)
    code = (ROOT / "schemas/README.md").read_text().partition("```python")[2].partition("```")[0]
    assert len(code.split("\n")) - code.split("\n").count("") <= 10
    code = code.replace("localhost:9092", config.bootstrap_servers)
    names = {"print": print_one}
    with pytest.raises(Printed) as printed:
        exec(code.replace("headwater.", config.prefix), names)
    names["consumer"].close()
    assert printed.value.args[0]["failure_id"] == "f-7"
