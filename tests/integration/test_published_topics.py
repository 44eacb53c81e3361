"""`schemas/` also describes what the simulation does not run: Faust, upgrades, the Kafka tier."""

from contextlib import closing

import pytest

from headwater.concurrency.clock import wall_ms
from headwater.kafka import clients
from headwater.kafka.consume.reader import Reader
from headwater.kafka.topics.setup import connect_fleet, partition_counts
from headwater.upgrade import cluster
from tests.integration.test_insights import ARGUMENTS, PATIENCE_S, inputs, write
from tests.support.clusters import fresh_config
from tests.support.outside_reader import OutsideReader, PublishedSchemas
from tests.support.processes import eventually, programs
from tests.support.stored import installed
from tools.write_fixture import read_fixture

pytestmark = [pytest.mark.kafka, pytest.mark.long]


def newest(config, name):
    """Decodes all records of a topic, and returns the last of each key."""
    outside, topic = OutsideReader(PublishedSchemas()), config.topic(name)
    with closing(Reader(config, clients.SCANS)) as reader:
        for number in range(partition_counts(clients.admin(config), config)[topic]):
            for m in (each for batch in reader.scan(topic, number, None) for each in batch):
                outside.take(name, number, m.offset(), m.key(), m.value(), m.headers())
    return outside.newest[name]


@pytest.mark.faust
def test_the_topics_of_insights_are_published(headwater_kafka, tmp_path):
    connect_fleet(config := fresh_config(headwater_kafka))
    write(config, inputs(wall_ms() // 1000 * 1000 - 50_000))

    def has_all():
        kinds = {key.partition("|")[0] for key in newest(config, "insights-sources-changelog")}
        return kinds == {"pane", "memory", "settled"} and newest(config, "metrics")

    with programs(config, tmp_path) as under:
        under.start("insights", "headwater", ["-v", "insights", *ARGUMENTS])
        eventually(has_all, PATIENCE_S, "insights writes its table and metrics")
    assert newest(config, "samples")[""][0] in ("node", "commit", "outcome", "tick")


def test_the_records_of_an_upgrade_are_published(headwater_kafka, monkeypatch):
    monkeypatch.setattr(cluster, "QUIET_S", 0.3)
    config, layouts = installed(headwater_kafka, read_fixture(1)["whole"]["topics"]), []
    cluster.upgrade_cluster(config, advance=lambda _: layouts.append(newest(config, "layout")[""]))
    assert any(each.get("committed") for each in layouts)
    assert "!upgrade" in newest(config, "snapshots")
    assert "chat" in newest(config, "index")


def test_the_topics_of_the_kafka_tier_are_published(headwater_kafka):
    config = installed(headwater_kafka, read_fixture(1)["backup"]["topics"])
    sizes = [manifest[-1] for manifest in newest(config, "tier.manifests").values()]
    assert sum(sizes) == sum(map(len, newest(config, "tier.chunks").values())) > 0
