"""What a backup keeps of ``routes``, and what a restore derives."""

from contextlib import closing

import pytest

import headwater
from headwater.backup import Archive
from headwater.backup.hosted import load_hosted
from headwater.fleet.deriving import labels_record, route_without_node
from headwater.fleet.feed import Sender
from headwater.fleet.records import RouteStatus
from headwater.tiers import open_tier
from tests.support.clusters import fresh_config
from tests.support.processes import eventually
from tests.support.restoring import once, restored
from tests.support.stage import compacting

pytestmark = pytest.mark.kafka


def test_acts_of_format_3_are_saved_until_the_log_has_them(hw, config, headwater_kafka, tmp_path):
    url = str(tmp_path)

    def saved():
        once(config, url)
        with open_tier(url) as tier:
            return {each.agent_id for each in load_hosted(Archive(tier))}

    def check():
        restored(new := fresh_config(headwater_kafka, partitions=None), url)
        with headwater.connect(new) as there:
            found = [(there.locate(name).status, there.labels(name)) for name in ("new", "old")]
        assert found == [("RUNNING", {"user": "a"}), ("STOPPED", {"user": "c"})]

    hw.start("new", kind="K", labels={"user": "a"})
    hw.start("old", kind="K", labels={"user": "b"})
    with closing(Sender(config)) as older:
        older.put("routes", "old", route_without_node("old", "K", RouteStatus.STOPPED, 0, ""))
        older.put("routes", "!labels/old", labels_record("old", {"user": "c"}))
    assert saved() >= {"old", "!labels/old"}
    check()
    with compacting(config):
        eventually(lambda: not saved(), 60, "the acts are imported")
    check()
