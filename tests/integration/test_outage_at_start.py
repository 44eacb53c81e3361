"""Services that start while the brokers do not answer."""

import socket
import threading
from contextlib import closing

import pytest

from consumers.backup import app as backup_app
from consumers.retention import Retention
from headwater.errors import Unavailable
from headwater.kafka.topics.setup import connect_fleet
from headwater.local import LocalKafka
from tests.support import faulty_agents
from tests.support.clusters import fresh_config
from tests.support.processes import eventually, programs

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(240)]


def test_retention_needs_no_broker_before_its_first_pass(config, monkeypatch):
    def silent(*_):
        raise Unavailable("no answer")

    partitions = connect_fleet(config)
    with monkeypatch.context() as patch:
        patch.setattr("headwater.kafka.consume.reader.Reader.range", silent)
        retention = Retention(config, partitions)
    with closing(retention):
        assert len(retention.plan(10**12).partitions) == partitions


def test_a_backup_reports_the_outage_of_its_tier(config, monkeypatch):
    def down(*_):
        raise Unavailable("the store is down")

    def serve(config, role, work, monitor, stop):
        for _ in range(2):
            with pytest.raises(Unavailable):
                work(threading.Event())
        reported.extend([monitor.why_not_ready(), *monitor.reported_conditions()])

    reported = []
    monkeypatch.setattr("headwater.tiers.Tier.load", down)
    monkeypatch.setattr(backup_app, "serve", serve)
    monkeypatch.setattr(backup_app, "yield_to_others", lambda: None)
    backup_app.run(config, "memory:")
    why, condition = reported
    assert (why, condition.name) == ("the store is down", "BackupFailing")


@pytest.mark.long
def test_all_services_wait_for_the_brokers(tmp_path):
    commands = ["compact", "retain", "detect", "heal", f"backup run --to {tmp_path / 'backup'}"]
    commands.append(f"node run {' '.join(faulty_agents.KINDS)} --data-dir {tmp_path}")
    with LocalKafka() as kafka:
        config = fresh_config(kafka, partitions=1, profile="default")
        connect_fleet(config)
        kafka.kill(*kafka.nodes)
        with programs(config, tmp_path) as started:
            services = [
                started.start(words[0], "headwater", ["-v", *words], HEADWATER_READ_TIMEOUT="3s")
                for words in map(str.split, commands)
            ]
            eventually(
                lambda: all("not running, trying" in s.tail(999) for s in services), 90, "they wait"
            )
            kafka.start_node(*kafka.nodes)
            eventually(lambda: all(" started" in s.tail(999) for s in services), 90, "they run")


def test_a_node_waits_for_the_brokers_until_it_is_stopped(config, tmp_path):
    words = ["node", "run", *faulty_agents.KINDS, "--data-dir", str(tmp_path)]
    with socket.create_server(("127.0.0.1", 0)) as silent:
        down = config.with_(bootstrap_servers=f"127.0.0.1:{silent.getsockname()[1]}")
        with programs(down, tmp_path) as started:
            node = started.start("node", "headwater", words, HEADWATER_READ_TIMEOUT="1s")
            eventually(
                lambda: not node.running or "not running, trying" in node.tail(999), 90, "it waits"
            )
            node.end()
