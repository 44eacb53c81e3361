"""Which agents the audit takes next."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest
from confluent_kafka import Message

from consumers.detectors.audit import index_cursors
from consumers.detectors.audit.index_cursors import IndexCursors, SweepPosition
from headwater.kafka.consume.reader import TopicReader


class ListedIndex:
    def __init__(self, keys):
        self.keys, self.records = list(keys), 0
        log = SimpleNamespace(near=SimpleNamespace(topic=lambda name: TopicReader(name, self)))
        self.cursors = IndexCursors(log)

    def shares(self):
        return False

    def lend(self):
        return nullcontext(self)

    def range(self, topic, partition):
        return 0, len(self.keys)

    def scan(self, topic, partition, start, end):
        for offset in range(start, end):
            self.records += 1
            yield [Message(offset=offset, key=self.keys[offset].encode(), value=b"entry")]

    def changed(self):
        return "".join(self.cursors.next_changed({0})[1])

    def swept(self):
        return "".join(self.cursors.next_of_all({0})[1])


@pytest.fixture(autouse=True)
def small_rounds(monkeypatch):
    monkeypatch.setattr(index_cursors, "AGENTS_A_ROUND", 3)
    monkeypatch.setattr(index_cursors, "RECORDS_A_ROUND", 5)


def test_recent_changes_are_taken_once_without_reading_older_entries():
    index = ListedIndex("z" * 1000 + "ab!cd")
    assert [index.changed() for _ in range(3)] == ["abc", "d", ""]
    index.keys += "aa"
    assert index.changed() == ""
    index.cursors.expect_changes({0})
    assert index.changed() == "a"
    assert index.records == 8


def test_a_sweep_reaches_every_agent_and_begins_again_although_the_index_grows_faster():
    index, rounds = ListedIndex("abcd!!!!!!ef"), []
    for _ in range(4):
        index.cursors.sweep_again({0})
        rounds.append(index.swept())
        index.keys += "x" * 10
    assert rounds == ["abc", "d", "ef", "abc"]


def test_partitions_are_taken_round_robin():
    cursors = ListedIndex("a").cursors
    assert [cursors.next_changed({1, 5})[0] for _ in range(3)] == [1, 5, 1]


def test_a_swept_partition_rests_and_comes_first_once_it_is_doubted():
    cursors, numbers = ListedIndex("a").cursors, range(3)
    assert [cursors.next_of_all(numbers)[1] for _ in range(6)] == [["a"]] * 3 + [[]] * 3
    cursors.sweep_first({2})
    assert [cursors.next_of_all(numbers) for _ in range(2)] == [(2, ["a"]), (0, [])]


def test_an_unused_partition_is_read_only_once_it_may_have_changed():
    index = ListedIndex("a")
    index.cursors.pass_over({0})
    assert (index.changed(), index.swept(), index.records) == ("", "", 0)
    index.cursors.expect_changes({0})
    assert index.changed() == "a"


def test_a_successor_continues_a_sweep_and_knows_when_it_began(monkeypatch):
    before, after = ListedIndex("abcdefg"), ListedIndex("abcdefgh")
    before.cursors.resume((), {0: SweepPosition(covered_at=5)})
    monkeypatch.setattr(index_cursors, "wall_ms", lambda: 7)
    assert before.swept() == "abc" and not before.cursors.is_late
    monkeypatch.setattr(index_cursors, "wall_ms", lambda: 8 + index_cursors.LATE_MS)
    after.cursors.resume((), before.cursors.sweeps)
    rounds = [
        (after.swept(), after.cursors.sweeps[0].covered_at, after.cursors.is_late) for _ in "123"
    ]
    assert rounds == [("def", 5, True), ("g", 7, False), ("abc", 7, False)]


def test_a_position_beyond_the_end_of_the_index_is_dropped():
    index = ListedIndex("ab")
    index.cursors.resume((), {0: SweepPosition(offset=50, end=90)})
    assert index.swept() == "ab"


def test_without_a_position_a_large_partition_is_swept_around_a_random_offset(monkeypatch):
    monkeypatch.setattr(index_cursors, "_LARGE_RECORDS", 4)
    monkeypatch.setattr(index_cursors.random, "randrange", lambda *_: 4)
    index = ListedIndex("abcdefgh")
    assert [index.swept() for _ in range(5)] == ["efg", "h", "abc", "d", ""]


@pytest.mark.parametrize(("failures", "rest", "is_covered"), [(2, "abcd", True), (3, "d", False)])
def test_a_failed_round_is_repeated_or_else_leaves_the_sweep_incomplete(failures, rest, is_covered):
    index = ListedIndex("abcd")
    index.cursors.resume((), {0: SweepPosition(covered_at=5)})
    for _ in range(failures):
        assert index.swept() == "abc"
        index.cursors.repeat()
    assert index.swept() + index.swept() == rest
    assert (index.cursors.sweeps[0].covered_at > 5) == is_covered
