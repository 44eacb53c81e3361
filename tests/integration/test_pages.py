"""Look-ups through the pages of the index, beside a model."""

import random
from collections import Counter
from contextlib import ExitStack, closing

import pytest

from headwater import Unavailable
from headwater.kafka.consume import reader
from headwater.kafka.topics.setup import connect_topics
from headwater.log.lifecycle.entry import LIFE_KEY, LifeEntry, encode_life
from headwater.log.skips import Skip, encode_skip
from headwater.log.snapshots import index_lists, index_pages
from headwater.log.snapshots.full_and_incremental import POSITION_KEY
from headwater.recovery import Recovery, index
from streams.snapshots.index import page_writer
from streams.snapshots.store import KafkaStore, Readers, encode_position
from streams.snapshots.tracked import Position
from tests.support.clusters import fresh_config
from tests.support.processes import eventually

pytestmark = pytest.mark.kafka

KEYS = [b"agent-%d" % number for number in range(400)]


class Index:
    """One partition, written as compactors do, and what it should hold."""

    def __init__(self, config, stack):
        self.config, self._stack = config, stack
        self._readers = stack.enter_context(closing(Readers(config, 1)))
        self.model, self.position, self.skips = {}, 0, set()
        self.take_over()

    def take_over(self):
        self.store = self._stack.enter_context(closing(KafkaStore(self.config, 0, self._readers)))
        return self.store.take_over()

    def commit(self, records, *, with_pages=True, rows=None):
        store, self.position = self.store, self.position + 1
        position = encode_position(0, Position(self.position), "n", len(self.skips))
        store.begin()
        store.put_rows(rows or {}, is_complete=True)
        for key, value in (*records.items(), (POSITION_KEY, position)):
            store.put_index(key, value) if with_pages else store._put(store._index, key, value)
        store.settle()
        store.commit()
        self.model |= records

    def is_shown_by(self, recovery, keys):
        found = recovery.index_of(0, keys, lives=True)
        if found.next_offset < self.position:
            return False
        assert [found.entries.get(key) for key in keys] == [self.model.get(key) for key in keys]
        assert [found.lives.get(k) for k in keys] == [self.model.get(LIFE_KEY + k) for k in keys]
        assert found.skips == self.skips
        return True


@pytest.fixture
def written(headwater_kafka, monkeypatch, either_distance):
    monkeypatch.setattr(index, "_SMALL", 30)
    monkeypatch.setattr(page_writer, "TAIL", 30)
    monkeypatch.setattr(page_writer, "MOST_ROWS", (40, 100, 200))
    monkeypatch.setattr(page_writer, "MOST_LISTED", (20, 100, 200))
    monkeypatch.setattr(page_writer, "LIST_PAGE_BYTES", 100)
    monkeypatch.setattr(index_pages, "ROWS_A_PAGE", 16)
    monkeypatch.setattr(index, "FOLLOWED_ENTRIES", 10)
    connect_topics(config := fresh_config(headwater_kafka, partitions=1))
    with ExitStack() as stack:
        yield Index(config, stack)


def test_look_ups_agree_with_a_model_through_takeovers_and_an_older_compactor(written):
    chance, config = random.Random(1), written.config
    with closing(Recovery(config, 1)) as plain, closing(Recovery(config, 1, True)) as following:
        for number in range(30):
            keys = [chance.choice([b"", LIFE_KEY]) + key for key in chance.sample(KEYS, 25)]
            value = encode_life(LifeEntry(revision=number))
            records = {key: None if chance.random() < 0.1 else value for key in keys}
            if number == 7:
                skip = Skip(offset=1, digest=bytes(32), reason="r", decided_by="d", decided_at=1)
                records[skip.key] = encode_skip(skip)
                written.skips.add(skip.digest)
            written.commit(records, with_pages=number not in (7, 15, 16))
            if number in (7, 16, 22):
                written.take_over()
            asked = chance.sample(KEYS, 30)
            for recovery in (plain, following):
                eventually(lambda: written.is_shown_by(recovery, asked), 30, "it is read")  # noqa: B023
        assert len(following._index._partitions[0].index.entries) < 60
    for follows in (False, True):
        with closing(Recovery(config, 1, follows)) as new:
            assert written.is_shown_by(new, KEYS)


def test_a_new_id_costs_few_records_and_a_missing_page_hides_no_agent(written, monkeypatch):
    for start in range(0, len(KEYS), 100):
        written.commit(dict.fromkeys(KEYS[start : start + 100], b"entry"))
    read_batch, fetched = reader.read_batch, []

    def counted(*arguments):
        fetched.extend(batch := read_batch(*arguments))
        return batch

    monkeypatch.setattr("headwater.kafka.consume.scanner.read_batch", counted)
    with closing(Recovery(written.config, 1)) as recovery:
        eventually(lambda: written.is_shown_by(recovery, []), 30, "the commit is visible")
        fetched.clear()
        assert recovery.lookup(0, b"new") == (None, 4)
        assert len(fetched) < 20

    pick = reader.Reader.pick
    monkeypatch.setattr(reader.Reader, "pick", lambda *_: {})
    with closing(Recovery(written.config, 1)) as recovery:
        assert written.is_shown_by(recovery, KEYS)
    monkeypatch.setattr(reader.Reader, "pick", pick)

    with monkeypatch.context() as patch, pytest.raises(Unavailable, match="lacks a record"):
        patch.setattr(reader.Reader, "pick", lambda *_: {})
        written.take_over().older.values(KEYS)
    assert written.take_over().older.values(KEYS) == written.model
    written.commit({})
    with closing(Recovery(written.config, 1)) as recovery:
        eventually(lambda: written.is_shown_by(recovery, KEYS), 30, "the pages are built anew")
        assert recovery._polled[0].lookup(KEYS) is not None


def test_after_a_pause_a_tail_continues_only_from_its_own_position(written, monkeypatch):
    monkeypatch.setattr(index, "_REUSE_S", 0)
    with closing(Recovery(written.config, 1)) as recovery:

        def tail_after(records):
            written.commit(records)
            eventually(lambda: written.is_shown_by(recovery, KEYS[:2]), 30, "it is read")
            return recovery._polled[0]._tail

        tail = tail_after({KEYS[0]: b"one", KEYS[1]: b"one"})
        assert tail_after({KEYS[0]: None}) is tail
        tail.position.set_value(b"as if the partition had been truncated")
        assert tail_after({KEYS[1]: b"two"}) is not tail


def test_lists_agree_with_a_model_through_merges_and_takeovers(written):
    chance, model = random.Random(2), set()
    prefixes = [index_lists.stage_prefix(stage, "Chat") for stage in index_lists.LifeStage]
    rows = [prefix + key for prefix in prefixes for key in KEYS[:150]]
    with closing(Recovery(written.config, 1)) as recovery:
        for number in range(40):
            after = model ^ set(chance.sample(rows, chance.choice([0, 3, 60])))
            records = dict.fromkeys(chance.sample(KEYS, chance.choice([1, 30])), b"entry")
            written.commit(records, rows=index_lists.changes_between(model, after))
            model = after
            if number % 13 == 12:
                assert written.take_over().older.rows(b"") == sorted(model)
            eventually(lambda: written.is_shown_by(recovery, []), 30, "the commit is visible")
            found, _ = recovery.lists(0)
            prefix, start = chance.choice(prefixes), chance.choice(rows)
            wanted = sorted(row for row in model if row.startswith(prefix) and row >= start)
            assert found.rows(prefix, start, 10) == wanted[:10]
            assert +Counter(found.counts()) == Counter(row[1:2] for row in model)
        assert found.rows(b"") == sorted(model)
        assert found.root.lists[-1].height > 1
