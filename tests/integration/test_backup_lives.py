"""A restored cluster is one moment, and has the acts of its agents' lives."""

import threading
from contextlib import ExitStack, closing, suppress

import pytest

import headwater
from headwater.backup import Archive
from headwater.backup.hosted_routes import load_hosted
from headwater.fleet.clients import FleetProducer
from headwater.fleet.records import RouteStatus
from headwater.fleet.routes.derivation import labels_record, route_without_node
from headwater.log.lifecycle.causes import PERSON, UNKNOWN_EFFECT
from headwater.tiers import open_tier
from tests.support.clusters import fresh_config
from tests.support.hearts import Reports
from tests.support.processes import eventually
from tests.support.restoring import once, restored
from tests.support.stage import compacting

pytestmark = pytest.mark.kafka


@pytest.mark.long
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
    with closing(FleetProducer(config)) as older:
        older.put("routes", "old", route_without_node("old", "K", RouteStatus.STOPPED, 0, ""))
        older.put("routes", "!labels/old", labels_record("old", {"user": "c"}))
    assert saved() >= {"old", "!labels/old"}
    check()
    with compacting(config):
        eventually(lambda: not saved(), 60, "the acts are imported")
    check()


@pytest.mark.long
def test_transfers_and_their_receipts_are_whole_in_each_restore(headwater_kafka, tmp_path):
    config, url = fresh_config(headwater_kafka, partitions=4), str(tmp_path)
    pairs, stop = [(f"from-{n}", f"to-{n}", f"receipts-{n}") for n in range(4)], threading.Event()

    def transfer(hw, *names):
        with ExitStack() as stack:
            source, target, receipts = (stack.enter_context(hw.agent(name)) for name in names)
            while not stop.is_set():
                with suppress(headwater.Conflict, headwater.Unavailable):
                    with hw.transaction() as tx:
                        tx.change(source).step += 1
                        tx.change(target).step += 1
                    with receipts.change() as state:
                        state.step = source.state.step

    with headwater.connect(config) as hw, ExitStack() as stack:
        for names in pairs:
            (thread := threading.Thread(target=transfer, args=(hw, *names))).start()
            stack.callback(thread.join)
        stack.callback(stop.set)
        eventually(lambda: len(list(hw.agents())) == 12, 60, "all accounts exist")
        for number in range(4):
            if number == 1:
                stack.enter_context(compacting(config))
            once(config, url)
            new = fresh_config(headwater_kafka, partitions=None)
            assert restored(new, url).warnings == ()
            with headwater.connect(new) as there:
                steps = {
                    each.agent_id: each.agent.document["step"] for each in there.recover_many()
                }
            for source, target, receipts in pairs:
                assert steps[source] == steps[target] >= steps[receipts] >= steps[source] - 1
        assert all(steps.values())


@pytest.mark.long
def test_a_stop_for_an_unknown_effect_is_reported_again(hw, config, headwater_kafka, tmp_path):
    for name, cause in (("payer", UNKNOWN_EFFECT), ("other", PERSON)):
        hw.start(name, kind="K")
        route = route_without_node(name, "K", RouteStatus.STOPPED, 0, "decide 'pay@0'", cause)
        hw._context.directory.set_route(route)
    once(config, str(tmp_path))
    restored(new := fresh_config(headwater_kafka, partitions=None), str(tmp_path))
    with closing(Reports(new)) as reports:
        assert "'pay@0'" in reports.wait("effects:payer").description
        assert not reports.of("effects:other")
