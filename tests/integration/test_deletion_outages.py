"""What deletes from Kafka or replaces a state loses nothing while a dependency is down."""

from contextlib import closing
from dataclasses import replace
from datetime import timedelta
from itertools import count

import pytest

import headwater
from consumers.retention.erasure_traces import TraceRemover
from consumers.retention.kafka import RetentionClient
from headwater.config.checkpoint_policy import CheckpointPolicies, CheckpointPolicy
from headwater.kafka.consume.offset_survey import OffsetSurvey
from headwater.kafka.consume.reader import Reader
from headwater.kafka.produce.writer import TransactionalWriter, Writer
from headwater.tiers import Tier
from tests.integration.test_no_harm import compact, write
from tests.support.clusters import fresh_config
from tests.support.damage import erase_partition
from tests.support.outage import failing_call
from tests.support.pruned import TINY, live, now_ms, retention
from tests.support.restoring import once
from tests.support.stage import Stage

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(180)]

MINUTE_MS = 60_000
HELD = CheckpointPolicies(default=CheckpointPolicy(compress_after=timedelta(seconds=1)))


@pytest.fixture
def stage(headwater_kafka):
    with closing(Stage(fresh_config(headwater_kafka, partitions=1, profile="default"))) as made:
        yield made


@pytest.mark.parametrize(
    "dependency",
    [
        pytest.param(
            {RetentionClient: "identity read", OffsetSurvey: "firsts upper_ends since"},
            marks=pytest.mark.long,
        ),
        pytest.param({Reader: "get scan"}, marks=pytest.mark.long),
        {TransactionalWriter: "put commit"},
    ],
    ids=["offsets", "reads", "transactions"],
)
def test_a_failed_pass_deletes_no_event_and_no_checkpoint(stage, dependency, monkeypatch):
    # Dead letters are read after a pass has deleted, and an error there does not fail it.
    monkeypatch.setattr(TraceRemover, "run", lambda *_: False)
    config = stage.config
    with headwater.connect(config) as hw:
        write(hw, "order")
        kept = hw.checkpoint("order").checkpoint_id
        compact(config)
        hw.delete("order")
        write(hw, "order", text="again")
    compact(config)
    events, snapshots = len(stage.read("events")), live(stage, "snapshots")
    with retention(stage, replace(TINY, checkpoints=HELD)) as job:
        for number in count():
            with failing_call(number, dependency) as failed:
                job.run(now_ms() + MINUTE_MS)
            if not failed:
                break
            assert len(stage.read("events")) == events, failed
    assert number > 1 and not stage.read("events")
    assert snapshots.keys() - live(stage, "snapshots").keys()
    with headwater.connect(config) as hw:
        assert hw.at("order", kept).state.messages == ["paid"]
        assert hw.recover("order").state.messages == ["again"]


def test_retention_waits_for_the_compactor_and_the_backup(stage, tmp_path):
    def is_kept():
        with retention(stage) as job:
            job.run(now_ms() + MINUTE_MS)
        return any(b"paid" in message.value() for message in stage.read("events"))

    with headwater.connect(stage.config) as hw:
        write(hw, "order")
    assert is_kept()
    once(stage.config, str(tmp_path))
    compact(stage.config)
    with failing_call(0, {Tier: "save"}, lasting=True) as failed:
        once(stage.config, str(tmp_path))
    assert failed and is_kept()
    once(stage.config, str(tmp_path))
    assert not is_kept()


@pytest.mark.long
def test_a_repair_replaces_nothing_until_its_dead_letters_are_written(stage):
    with headwater.connect(stage.config) as hw:
        write(hw, "order")
        compact(stage.config)
        erase_partition(stage.config, 0)
        for call in ("put", "settle"):
            with failing_call(0, {Writer: call}) as failed:
                hw.repair("order")
            assert failed and hw.repair("order", dry_run=True).broken
