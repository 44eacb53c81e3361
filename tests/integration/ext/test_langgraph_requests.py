"""What the first checkpoint of a thread asks of the brokers."""

import uuid

import pytest
from langgraph.checkpoint.base import empty_checkpoint

import headwater
from headwater.ext.langgraph import HeadwaterSaver
from headwater.producer.publish import markers
from tests.support.clusters import fresh_config
from tests.support.graphs import on
from tests.support.processes import eventually

pytestmark = pytest.mark.kafka


def begin_thread(hw):
    name = uuid.uuid4().hex
    HeadwaterSaver(hw).put(on(name), empty_checkpoint(), {}, {})
    return name


@pytest.mark.parametrize(("lost", "waits", "enabled"), [(0, 1, False), (1, 2, False), (9, 2, True)])
def test_the_policy_goes_with_the_first_change_and_again_if_it_is_lost(
    hw, monkeypatch, caplog, lost, waits, enabled
):
    def queue(context, sent, original=markers._try_to_queue, **options):
        if next(losses, None) is not None:
            sent.fail(headwater.Unavailable("lost"))
        return original(context, sent, **options)

    publisher, losses, waited = hw._context.publisher, iter(range(lost)), []
    wait = publisher.wait
    monkeypatch.setattr(markers, "_try_to_queue", queue)
    monkeypatch.setattr(publisher, "wait", lambda *args: waited.append(1) or wait(*args))
    name = begin_thread(hw)
    assert len(waited) == waits
    assert HeadwaterSaver(hw).get(on(name))
    assert hw.checkpoint_policy(f"langgraph/{name}").enabled == enabled
    assert ("automatic checkpoints" in caplog.text) == enabled


def test_a_thread_is_opened_from_the_followed_records_up_to_the_end_of_the_log(
    headwater_kafka, monkeypatch
):
    config = fresh_config(headwater_kafka, partitions=1)
    with headwater.connect(config, follow_index=True) as hw, headwater.connect(config) as other:
        begin_thread(hw)
        look, looked = hw._recovery.recover_or_empty, []
        monkeypatch.setattr(
            hw._recovery, "recover_or_empty", lambda name: looked.append(name) or look(name)
        )

        def opens_without_a_recovery():
            looked.clear()
            assert HeadwaterSaver(hw).get(on(begin_thread(other)))
            return not looked

        eventually(opens_without_a_recovery, 20, "the follower has the partition")
