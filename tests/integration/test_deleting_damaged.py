"""Deleting an agent whose state cannot be verified."""

import pytest

import headwater
from headwater.errors import AgentNotFound, Unprovable
from streams.snapshots.partition import Timing
from tests.support.clusters import Kafka, fresh_config
from tests.support.damage import delete_events, spoil_snapshots
from tests.support.stage import Stage, compacting

pytestmark = pytest.mark.kafka


@pytest.mark.parametrize("erase", [False, True])
def test_its_descendants_are_deleted_with_it(headwater_kafka: Kafka, erase: bool) -> None:
    """Its own state no longer names them. Another agent's child stays."""
    config = fresh_config(headwater_kafka, partitions=1)
    families = {"damaged": "child", "child": "grandchild", "intact": "other-child"}
    with headwater.connect(config) as hw:
        for parent, child in families.items():
            with hw.agent(parent) as agent, agent.change() as state:
                state.spawn(child, kind="worker", task="private")
    stage = Stage(config)
    with compacting(config, timing=Timing(commit_s=0.02)):
        stage.await_end()
    keys = [m.key() for m in stage.read("snapshots") if m.key().startswith(b"damaged\0")]
    last_offset = max(m.offset() for m in stage.read("events") if m.key() == b"damaged")
    stage.close()
    spoil_snapshots(config, 0, keys, lambda _: None)
    delete_events(config, 0, last_offset + 1)

    with headwater.connect(config) as hw:
        with pytest.raises(Unprovable):
            hw.get("damaged")
        hw.delete("damaged", erase=erase)
        for name in ("damaged", "child", "grandchild"):
            with pytest.raises(AgentNotFound):
                hw.get(name)
        assert hw.get("other-child").state.task == "private"
