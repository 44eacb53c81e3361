"""Logs whose changes are minutes apart: what their rebuild costs, and reads by time afterwards."""

from datetime import UTC, datetime

import pytest

import headwater
from benchmarks.load import BEGIN, Feeder, make_chains, set_data
from headwater import PointNotFound
from headwater.concurrency.clock import wall_ms
from headwater.kafka.topics.setup import connect_topics
from headwater.log.messages.dead_letters import decode_letter
from headwater.state.patch import encode_patch
from streams.rebuild import job, rebuild, table_replay
from streams.rebuild.sources import PartitionEvents
from tests.support.clusters import fresh_config
from tests.support.damage import delete_events
from tests.support.rebuilding import produce, prune, records

pytestmark = pytest.mark.kafka

VERSIONS = 12
MINUTE_MS = 60_000


@pytest.fixture
def config(headwater_kafka, monkeypatch):
    monkeypatch.setattr(job, "LEASE_S", 0.2)
    return fresh_config(headwater_kafka, partitions=1, profile="default", lease="30s")


@pytest.fixture
def began_ms(config):
    """Offset N has version N of "slow", from minute N. Its states are small beside its patches."""
    began_ms = wall_ms() - 60 * MINUTE_MS
    (chain,) = make_chains(["slow"], connect_topics(config), seed=1)
    feeder = Feeder(config, config.topic("events"))
    feeder.send([(0, chain.key, chain.claim(began_ms))], began_ms)
    for version in range(1, VERSIONS + 1):
        patch = set_data("page", page(version)) if version > 1 else encode_patch(BEGIN)
        at_ms = began_ms + version * MINUTE_MS
        feeder.send([(0, chain.key, chain.change(patch, at_ms))], at_ms)
    return began_ms


def page(version):
    return f"{version:5}" * 1000


def versions_by_time(config, began_ms):
    """The version half a minute after each change; None where the read is refused."""

    def version_after(minute):
        try:
            return hw.at("slow", datetime.fromtimestamp(began_ms / 1000 + minute * 60 + 30, UTC))
        except PointNotFound:
            return None

    with headwater.connect(config) as hw:
        found = [version_after(minute) for minute in range(1, VERSIONS + 1)]
    assert all(each.state.data["page"] == page(each.version) for each in found[1:] if each)
    return [each and each.version for each in found]


def test_few_snapshots_keep_every_version_and_the_times_of_kept_events(config, began_ms):
    assert rebuild(config).snapshots == 3  # the empty state, the changes, and the last state

    delete_events(config, 0, 5)

    assert versions_by_time(config, began_ms) == [None] * 4 + list(range(5, VERSIONS + 1))
    prune(config)
    with headwater.connect(config) as hw:
        pages = [hw.at("slow", version).state.data["page"] for version in range(2, VERSIONS + 1)]
    assert pages == [page(version) for version in range(2, VERSIONS + 1)]


def test_a_snapshot_answers_a_time_only_if_no_change_can_be_missing(config, began_ms, monkeypatch):
    def one_by_one(events, start, until):
        return ([each] for batch in batches(events, start, until) for each in batch)

    batches = PartitionEvents.batches
    monkeypatch.setattr(PartitionEvents, "batches", one_by_one)
    monkeypatch.setattr(table_replay, "COMMIT_BYTES", 14_000)  # after versions 4, 7 and 10
    assert rebuild(config).replaced

    delete_events(config, 0, 8)

    assert versions_by_time(config, began_ms) == [None] * 6 + list(range(7, VERSIONS + 1))
    prune(config)
    assert versions_by_time(config, began_ms) == [None] * (VERSIONS - 1) + [VERSIONS]
    refused = pytest.raises(PointNotFound, match="Version 4 was saved before it")
    with headwater.connect(config) as hw, refused:
        hw.at("slow", datetime.fromtimestamp(began_ms / 1000 + 6 * 60, UTC))


@pytest.mark.long
def test_a_dead_letter_has_the_time_of_its_event(config, began_ms):
    produce(config, "events", b"slow", b"garbage", timestamp=began_ms)
    assert rebuild(config).replaced
    ((_, letter),) = records(config, "dead-letters")
    assert decode_letter(letter).found_at == began_ms
