"""A deletion is undone in full or not at all, also after the compactor and retention have run."""

from contextlib import closing

import pytest

import headwater
from consumers.retention import Retention
from headwater import PointNotFound
from headwater.concurrency.clock import wall_ms
from tests.support.clusters import fresh_config
from tests.support.fleet import await_compacted
from tests.support.stage import compacting

pytestmark = pytest.mark.kafka

HOUR_MS = 3_600_000
LABELS = {"user": "u1"}


def test_the_undoing_is_whole_or_refused(headwater_kafka):
    config, kept = fresh_config(headwater_kafka, partitions=1), {}
    names = "soon", "keys", "labelled", "unread", "read", "owner"

    def retain(hours):
        with compacting(config):
            await_compacted(config, 1)
        with closing(Retention(config, 1)) as retention:
            retention.run(wall_ms() + hours * HOUR_MS)

    with headwater.connect(config) as hw:
        for name in (*names, "attached"):
            with hw.agent(name) as agent, agent.change() as state:
                state.step = 1
                if name == "owner":
                    state.attach("attached")
        ids = {name: hw.send(name, "hi", key="k") for name in ("soon", "keys", "unread", "read")}
        for name in ("soon", "labelled"):
            hw.set_labels(name, LABELS)
        for name in ("keys", "read"):
            with hw.agent(name) as agent, agent.change() as state:
                state.inbox.take()
        for name in names:
            kept[name] = hw.checkpoint(name).checkpoint_id
            hw.delete(name)
    retain(hours=23)
    with headwater.connect(config) as hw:
        for name in ("soon", "keys"):
            hw.restore(name, kept[name])
            assert hw.send(name, "hi", key="k") == ids[name]
    retain(hours=72)
    with headwater.connect(config) as hw:
        assert (hw.labels("soon"), [each.payload for each in hw.inbox("soon")]) == (LABELS, ["hi"])
        hw.restore("read", kept["read"])
        for name in ("labelled", "unread", "owner"):
            with pytest.raises(PointNotFound, match="cannot be undone"):
                hw.restore(name, kept[name])
        assert sorted(hw.agents()) == ["keys", "read", "soon"]
