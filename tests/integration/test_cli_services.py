"""`headwater services`: real services in one process."""

import signal

import pytest

import headwater
from headwater.backup.pin import read_pins
from headwater.fleet.processes import read_processes
from headwater.kafka.topics.setup import connect_fleet
from tests.support.processes import eventually, programs

pytestmark = pytest.mark.kafka


def test_a_failing_backup_starts_again_beside_a_working_compactor(config, tmp_path):
    partitions = connect_fleet(config)
    place = tmp_path / "backup"
    place.write_text("a file, where a directory is needed")
    with programs(config, tmp_path) as started, headwater.connect(config) as hw:
        words = ["services", "compactor", "backup"]
        both = started.start("both", "headwater", words, HEADWATER_BACKUP=str(place))
        eventually(lambda: "backup failed, and starts again" in both.tail(999), 90, "it fails")
        with hw.agent("a") as agent, agent.change() as state:
            state.step = 1
        eventually(lambda: hw.snapshots("a"), 90, "the compactor works")
        place.unlink()
        eventually(lambda: read_pins(config, range(partitions)), 90, "the backup works")
        assert {"both-compactor", "both-backup"} <= {p.node_id for p in read_processes(config)}
        both.send_signal(signal.SIGTERM)
        assert both.wait(90) == 0
        assert "compactor failed" not in both.tail(999)
