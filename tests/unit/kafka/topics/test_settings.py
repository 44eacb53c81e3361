"""Which topic settings are accepted, overridden and left out."""

from dataclasses import fields
from itertools import combinations

import pytest

from headwater import Config
from headwater.errors import ConfigError
from headwater.kafka.topics.settings import SYNC, is_unsynced, negotiate
from headwater.kafka.topics.setup import (
    DEAD_LETTERS,
    EVENTS,
    HEARTBEATS,
    RECOVERY,
    SNAPSHOTS,
    settings_of,
)


def settings(spec, replication=3, topics=None, **more):
    config = Config(bootstrap_servers="127.0.0.1:1", topics=topics or {}, **more)
    return {each.key: each for each in settings_of(config, spec, replication)}


@pytest.mark.parametrize(
    ("spec", "key", "good", "bad"),
    [
        (EVENTS, "retention.ms", "-1", "604800000"),
        (EVENTS, "unclean.leader.election.enable", "FALSE", "true"),
        (EVENTS, "unclean.leader.election.enable", "false", None),
        (EVENTS, "min.insync.replicas", "2", "1"),
        (RECOVERY, "cleanup.policy", "delete, compact", "delete"),
        (SNAPSHOTS, "cleanup.policy", "compact", "compact,delete"),
        (SNAPSHOTS, "max.message.bytes", "1048576", "900000"),
        (DEAD_LETTERS, "max.message.bytes", "2000000", "1048588"),
        (HEARTBEATS, "segment.ms", "60000", "604800000"),
    ],
)
def test_values_are_compared_by_their_meaning(spec, key, good, bad):
    setting = settings(spec, replication=5)[key]
    assert setting.accepts(good, inherited=True)
    assert not setting.accepts(bad, inherited=True)


def test_an_administrators_tuning_is_accepted():
    assert settings(HEARTBEATS)["retention.ms"].accepts("86400000", inherited=False)


def test_an_override_for_one_topic_wins():
    topics = {"dead.letters.segment.ms": 1, "segment.ms": 2, "heartbeats.segment.ms": ""}
    assert settings(DEAD_LETTERS, topics=topics)["segment.ms"].value == "1"
    assert settings(EVENTS, topics=topics)["segment.ms"].value == "2"
    assert settings(HEARTBEATS, topics=topics).keys() == settings(HEARTBEATS).keys() - {
        "segment.ms"
    }


@pytest.mark.parametrize("value", [1000, ""])
def test_retention_cannot_be_overridden_for_all_topics(value):
    with pytest.raises(ConfigError, match="would delete agents"):
        settings(EVENTS, topics={"retention.ms": value})


@pytest.mark.parametrize("text", ["no", "{bad}", "allowed: {good}"])
def test_exactly_the_refused_settings_are_left_out_whatever_the_text(text):
    wanted = list(settings(SNAPSHOTS).values())
    optional = [each for each in wanted if each.is_optional]

    def agreed(refused):
        def answer(proposal):
            bad = [each.key for each in proposal if each in refused]
            good = [each.key for each in wanted if each not in refused]
            return text.format(bad=bad[0], good=good) if bad else None

        negotiation, refusal = negotiate(wanted, answer(wanted)), None
        try:
            while True:
                refusal = answer(negotiation.send(refusal))
        except StopIteration as end:
            return set(end.value)

    for count in range(len(optional) + 1):
        for refused in combinations(optional, count):
            assert agreed(refused) == set(wanted) - set(refused)


def test_the_time_for_an_erasure_sets_segments_and_compaction():
    short = {"snapshots_keep": "1h", "erase_within": "68m"}
    assert settings(EVENTS)["segment.ms"].value == str(6 * 3_600_000)
    assert settings(HEARTBEATS, **short)["retention.ms"].value == "240000"
    lag = settings(SNAPSHOTS, **short)["max.compaction.lag.ms"]
    assert lag.value == "60000" and not (lag.is_optional or lag.accepts("600000", inherited=False))
    with pytest.raises(ConfigError, match="snapshots_keep"):
        settings(EVENTS, erase_within="1h")


@pytest.mark.parametrize(
    ("replication", "in_sync", "flush", "expected"),
    [
        (1, "1", "9223372036854775807", True),
        (3, "1", "2", True),
        (3, "1", None, True),
        (1, "2", "2", True),
        (1, "1", "1", False),
        (3, "2", "2", False),
        (1, None, None, False),
        (3, None, "2", False),
    ],
)
def test_only_a_reported_min_isr_needs_a_sync(replication, in_sync, flush, expected):
    values = {"min.insync.replicas": in_sync, "flush.messages": flush}
    assert is_unsynced(values, replication) is expected


def test_new_topics_sync_by_default_if_one_replica_is_enough():
    config = Config.load({"HEADWATER_BOOTSTRAP_SERVERS": "a:1", "HEADWATER_DISK_SYNC": "true"})
    assert next(each.default for each in fields(Config) if each.name == "disk_sync") is True
    assert [SYNC in settings_of(config, EVENTS, n) for n in (1, 2, 3)] == [True, True, False]
    assert SYNC not in settings_of(config.with_(disk_sync=False), EVENTS, 1)
