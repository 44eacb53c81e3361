"""A source never moves past a record that is not finished, whatever the brokers answer."""

from itertools import islice
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from confluent_kafka import KafkaError, KafkaException, Message, TopicPartition

from headwater import Config, Unavailable
from headwater.kafka.groups import source_consumer
from headwater.kafka.groups.source_history import intact_part, mark_of
from headwater.log.messages.source_progress import SourceProgress

ERROR = KafkaError(KafkaError.COORDINATOR_NOT_AVAILABLE)
PLACE = TopicPartition("tickets", 0)


def record(offset, error=None):
    return Message(topic="tickets", partition=0, offset=offset, value=b"v", error=error)


@pytest.fixture
def member(monkeypatch):
    """The group's member, in place of a broker at which offset 5 is committed."""
    member = Mock()
    member.consumer.get_watermark_offsets.return_value = None
    member.consumer.committed.return_value = [TopicPartition("tickets", 0, 5, "id")]

    def join(*_, on_assign, **__):
        member.assign = lambda: on_assign(member.consumer, [PLACE])
        return member

    monkeypatch.setattr(source_consumer, "GroupMember", join)
    monkeypatch.setattr(source_consumer, "clients", Mock())
    monkeypatch.setattr(source_consumer, "id_by_full_name", lambda *_: "id")
    monkeypatch.setattr(source_consumer, "ask_ids", Mock())
    monkeypatch.setattr(source_consumer, "told_ids", lambda _: {"headwater.events": "events"})
    monkeypatch.setattr(source_consumer, "check_unchanged", Mock())
    return member


@pytest.fixture
def source(member):
    config = Config(bootstrap_servers="127.0.0.1:1")
    stored = SourceProgress(topic_id="id", position=5)
    topic = SimpleNamespace(name="tickets", range=lambda _: (5, 5))
    store = Mock(load=lambda *_: {0: stored})
    made = source_consumer.SourceConsumer(config, topic, ["Desk"], 0, store)
    member.assign()
    return made


def test_the_first_unfinished_offset_is_committed_until_that_succeeds(source, member):
    member.read.return_value = [record(offset) for offset in (4, 5, 6, 7)]
    assert [each.offset for _, each in source.read(0)] == [5, 6, 7]
    del source.partitions[0].unfinished[5], source.partitions[0].unfinished[7]
    commit = member.commit
    commit.side_effect = [KafkaException(ERROR), [SimpleNamespace(partition=0, error=ERROR)], []]
    for _ in range(4):
        source.commit()
    assert [call.kwargs["offsets"][0].offset for call in commit.call_args_list] == [6, 6, 6]


def test_what_was_fetched_before_a_pause_is_kept_and_checked_once(source, member):
    queue, offsets, held = iter(map(record, range(5, 1600))), [], source.partitions[0].unfinished
    member.read.side_effect = lambda _, most: list(islice(queue, most))
    member.consumer.pause.side_effect = lambda _: list(queue)
    for _ in range(4):
        offsets += [each.offset for _, each in source.read(0) + source.read(0)]
        assert len(held) <= 500
        held.clear()
    assert offsets == list(range(5, 1600))
    assert sum(bool(call.args[1]) for call in source_consumer.check_unchanged.call_args_list) == 2


def test_a_replay_delivers_nothing_until_its_reset_is_used_up(source, member):
    member.consumer.committed.return_value = [TopicPartition("tickets", 0, 2)]
    member.assign()
    member.commit.side_effect = KafkaException(ERROR)
    member.read.return_value = [record(2)]
    source.commit()
    assert source.read(0) == []
    source.partitions[0].fresh_until_s = 0
    with pytest.raises(Unavailable, match="was reset"):
        source.commit()


def test_a_record_of_a_former_assignment_does_not_skip_earlier_ones(source, member):
    member.read.side_effect = lambda *_: member.assign() or [record(9)]
    with pytest.raises(Unavailable, match="revoked and assigned"):
        source.read(0)
    assert source.partitions[0].next_offset == 5


def test_a_record_of_a_recreated_topic_is_not_dropped_as_a_repeat(source, member, monkeypatch):
    monkeypatch.setattr(source_consumer, "id_by_full_name", lambda *_: "another id")
    member.read.return_value = [record(0)]
    with pytest.raises(Unavailable, match="was deleted"):
        source.read(0)


def test_a_log_that_ends_before_the_position_is_no_gap(source, member, monkeypatch):
    monkeypatch.setattr(source_consumer, "watermarks", lambda *_: (0, 3))
    member.read.return_value = [record(5, KafkaError(KafkaError._AUTO_OFFSET_RESET))]
    with pytest.raises(Unavailable, match="offsets 0 to 3"):
        source.read(0)
    assert (source.gaps, source.partitions[0].next_offset) == ([], 5)


def test_an_unreadable_offset_is_not_taken_for_a_new_group(source, member):
    unknown = SimpleNamespace(partition=0, offset=-1, metadata=None, error=ERROR)
    member.consumer.committed.return_value = [unknown]
    with pytest.raises(KafkaException):
        member.assign()
    assert source.partitions[0].next_offset == 5


def test_a_checksum_that_matches_by_chance_hides_no_loss():
    marks = [mark_of(record(offset)) for offset in range(10)]
    for offset in (4, 5, 6, 8, 9):
        marks[offset] = marks[offset]._replace(fingerprint=0)
    topic = SimpleNamespace(range=lambda _: (0, 10), get=lambda _, offset: record(offset))
    assert intact_part(topic, 0, marks).next_offset == 4
