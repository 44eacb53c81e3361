"""The audit of the index on a real broker. `tests/simulation/damage_cases.py` has more cases."""

from contextlib import closing

import pytest

import headwater
from consumers.detectors.audit.index_cursors import SweepPosition
from consumers.detectors.audit.saved_sweeps import SweepSaver, load_sweeps
from consumers.strategies.state_corruption import StateCorruptionStrategy
from headwater.fleet.failures.incidents import read_incidents
from headwater.fleet.records import ProcessRole
from headwater.kafka import clients
from headwater.kafka.groups.membership import Membership
from headwater.kafka.produce.writer import Writer
from headwater.kafka.topics.acls import DETECTOR
from headwater.log.lifecycle.entry import LIFE_KEY
from headwater.process.program import heartbeats_of
from tests.support.healing import fleet_topics, healing
from tests.support.living import Echo, Sleeper, node_in_process
from tests.support.processes import eventually, programs
from tests.support.stage import compacting

pytestmark = pytest.mark.kafka


@pytest.mark.parametrize("kafka", [{}, {"group.protocol": "classic"}], ids=["offered", "classic"])
def test_the_position_of_a_sweep_outlasts_its_detector(headwater_kafka, kafka):
    config = fleet_topics(headwater_kafka, partitions=2)
    config = config.with_(kafka={**config.kafka, **kafka})
    sweeps = {1: SweepPosition(offset=3, end=9, began_at=2, covered_at=1)}
    with closing(Membership(config, DETECTOR.group_id(config), "heartbeats")) as group:
        eventually(lambda: group.poll(0.05) or group.owned, 60, "an assignment")
        assert load_sweeps(config, [0, 1]) == {}

        def is_saved():
            group.poll()
            SweepSaver(config).save(group.member.consumer, sweeps)
            return load_sweeps(config, [0, 1])

        eventually(is_saved, 60, "the commit")
    assert load_sweeps(config, [0, 1]) == sweeps


@pytest.mark.long
def test_sleepers_with_damaged_life_entries_wake_and_are_reported(headwater_kafka, tmp_path):
    config = fleet_topics(headwater_kafka, partitions=1)
    keys = b"mail", b"timer", b"audited"

    def stored():
        return hw._recovery.index_of(0, keys, lives=True)

    def repaired():
        found = (each for each in read_incidents(config) if each.type == "STATE_CORRUPTION")
        return {each.component for each in found if each.status == "SUCCEEDED" and each.cleared}

    with (
        headwater.connect(config) as hw,
        heartbeats_of(config.with_(node_id="waker"), ProcessRole.COMPACTOR),
        node_in_process(config, "node", sleep_after_s=0.2),
    ):
        with compacting(config):
            hw.start("mail", kind=Echo)
            hw.start("audited", kind=Echo)
            hw.set_labels("audited", {"user": "ada"})
            hw.start("timer", kind=Sleeper, task=30)
            eventually(lambda: all(stored().life(key).sleep for key in keys), 60, "their sleep")
        for key in keys:
            with closing(Writer(clients.producer(config), 30)) as writer:
                writer.put(config.topic("index"), 0, LIFE_KEY + key, stored().lives[key][:-1])
                writer.settle()
        with compacting(config):
            hw.result("timer", timeout=90)
            hw.send("mail", "bye")
            assert hw.result("mail", timeout=60) == ["bye"]
            with healing(config, StateCorruptionStrategy()), programs(config, tmp_path) as started:
                started.start("detector", "headwater", ["-v", "detect", "--audit-after", "1s"])
                wanted = {f"agent:{key.decode()}" for key in keys}
                eventually(lambda: repaired() == wanted, 90, "the repairs", step_s=1)
                eventually(lambda: load_sweeps(config, [0]), 60, "a saved position", step_s=1)
            assert list(hw.agents(labels={"user": "ada"})) == ["audited"]
            hw.send("audited", "bye")
            assert hw.result("audited", timeout=60) == ["bye"]
