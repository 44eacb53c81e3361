"""An upgrade deletes topics only while another copy is whole, and it alone writes to them."""

import pytest
from click.testing import CliRunner

from headwater import Conflict, CorruptData, Unavailable
from headwater.cli import cli
from headwater.diagnostics import crash_points
from headwater.recovery import Failed
from headwater.upgrade import cluster
from headwater.upgrade.spool import LogRecord
from headwater.upgrade.topic_set import TopicSet, TopicShape
from tests.integration.test_upgrade import DATA, produce
from tests.support.clusters import fresh_config
from tests.support.stored import installed
from tools.write_fixture import dump_topics, read_fixture

pytestmark = pytest.mark.kafka


@pytest.fixture
def old(headwater_kafka, monkeypatch):
    """An installation of 0.1.0, whose data the test must leave as it is."""
    monkeypatch.setattr(cluster, "QUIET_S", 0.3)
    config = installed(headwater_kafka, read_fixture(1)["whole"]["topics"])
    before = dump_topics(config, DATA)
    yield config
    assert dump_topics(config, DATA) == before


def upgrade(config, *options):
    where = ["--bootstrap-servers", config.bootstrap_servers, "--prefix", config.prefix]
    return CliRunner().invoke(cli, [*where, "upgrade", *options])


def staged(config):
    return {name for name in TopicSet(config).existing() if name.startswith("upgrade-")}


def test_a_changed_staging_topic_stops_the_upgrade_and_both_copies_stay(old, monkeypatch):
    def damage(place):
        if place == "upgrade.committed":
            produce(old, next(name for name in staged(old) if name.endswith(".events")), b"x")

    monkeypatch.setattr(crash_points, "hook", damage)
    with pytest.raises(CorruptData, match="events was changed"):
        cluster.upgrade_cluster(old)
    copies = staged(old)
    cluster.clean_up(old)
    assert "an earlier run has translated" in upgrade(old, "--dry-run", "--yes").stderr
    assert staged(old) == copies


def test_partial_does_not_give_up_an_agent_because_of_an_outage(old, monkeypatch):
    recover = cluster.recover_partition

    def unreadable(*given):
        for each in recover(*given):
            yield Failed(agent_id=each.agent_id, error=Unavailable("an outage"))

    monkeypatch.setattr(cluster, "recover_partition", unreadable)
    assert upgrade(old, "--partial").exit_code == 2
    refused = upgrade(old, "--partial", "--yes")
    assert refused.exit_code != 0 and "an outage" in refused.stderr
    assert cluster.cluster_format(old) == 1


def test_a_foreign_record_that_shifts_the_offsets_fails_the_copy(headwater_kafka):
    config = fresh_config(headwater_kafka, profile="default")
    topics, shape = TopicSet(config), TopicShape(replication=1, settings={}, ranges=[(0, 1)])
    topics.recreate({"events": shape})
    produce(config, "events", b"foreign")
    with pytest.raises(Conflict, match="another process wrote"):
        topics.fill("events", shape.ranges, [(0, LogRecord(0, 0, b"a", b"ours"))])
