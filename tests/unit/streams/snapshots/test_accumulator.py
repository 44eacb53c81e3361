"""Admission record by record, and what is handed out for a commit."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import cast

import pytest
from confluent_kafka import Message

from headwater.log.chain import partition_of
from headwater.log.fold import genesis
from headwater.log.snapshots.encoding import IndexEntry
from headwater.log.snapshots.full_and_incremental import encode_entry
from headwater.wire import MARKER
from streams.snapshots.accumulator import ChangeAccumulator
from streams.snapshots.store import Committed
from streams.snapshots.tracked import Position
from tests.support.compaction import STARTS, Author, messages


def _accumulator(
    segment_bytes: int = 900_000, partitions: int = 1, partition: int = 0
) -> ChangeAccumulator:
    return ChangeAccumulator(
        partition, partitions, Committed(position=Position(), records={}), segment_bytes
    )


def test_changes_are_kept_pending_until_they_are_harvested() -> None:
    """A batch holds every agent that something was admitted of, once."""
    accumulator, a, b = _accumulator(), Author("a"), Author("b")
    log = [(a.key, a.claim()), (b.key, b.claim()), (a.key, a.say("1")), (a.key, a.say("2"))]
    accumulator.take(messages(log))
    batch = accumulator.harvest()
    assert [dirty.key for dirty in batch.agents] == [b"a", b"b"]
    assert [len(dirty.segments[0].patches) for dirty in batch.agents] == [2, 0]
    assert batch.agents[0].head.hash == a.hash
    assert (batch.start, batch.position.next_offset, batch.events) == (0, 4, 4)
    assert not accumulator.has_pending
    accumulator.take(messages([(a.key, a.say("3"))], start=4))
    batch = accumulator.harvest()
    assert [(d.key, len(d.segments[0].patches)) for d in batch.agents] == [(b"a", 1)]
    assert batch.start == 4


def test_records_from_before_the_position_are_passed_over() -> None:
    """What is delivered again after a seek is not taken in again, nor counted."""
    accumulator, a = _accumulator(), Author("a")
    log = messages([(a.key, a.claim()), (a.key, a.say("1"))])
    accumulator.take(log)
    accumulator.take(log)
    assert accumulator.harvest().position == Position(next_offset=2)


def test_a_record_that_came_too_early_is_not_taken_in() -> None:
    """Where one is missing, reading starts again; only a gap that stays is the log's own."""
    accumulator, a = _accumulator(), Author("a")
    log = messages([(a.key, a.claim()), (a.key, a.say("1")), (a.key, a.say("2"))])
    accumulator.take(log[:1])
    accumulator.check_next()
    accumulator.take(log[2:])
    assert (accumulator.suspect_offset, accumulator.next_offset) == (2, 1)
    accumulator.take(log[1:])
    assert accumulator.next_offset == 3
    (dirty,) = accumulator.harvest().agents
    assert dirty.head.version == 2
    behind = messages([(a.key, a.say("3"))], start=4)
    accumulator.check_next()
    accumulator.take(behind)
    assert (accumulator.suspect_offset, accumulator.next_offset) == (4, 3)
    accumulator.take(behind)
    assert accumulator.next_offset == 5


def test_transaction_markers_are_passed_without_reading_again() -> None:
    """Between two records, and at the end of the partition."""
    accumulator, a = _accumulator(), Author("a")
    accumulator.take([*messages([(a.key, a.claim())]), *messages([(a.key, a.say("1"))], start=2)])
    assert (accumulator.suspect_offset, accumulator.next_offset) == (None, 3)
    accumulator.end_at(4)
    assert (accumulator.suspect_offset, accumulator.next_offset) == (None, 4)
    accumulator.harvest()
    accumulator.check_next()
    accumulator.end_at(5)  # as if the client had ignored the seek, and read on from the end
    assert (accumulator.suspect_offset, accumulator.next_offset) == (5, 4)
    accumulator.end_at(5)
    assert accumulator.harvest().position.next_offset == 5


def test_refused_records_are_counted_by_kind(caplog: pytest.LogCaptureFixture) -> None:
    """A repeat, a stale record and a conflict leave the head alone, and show in the position."""
    caplog.set_level(logging.INFO, "headwater.compactor")
    accumulator, a = _accumulator(), Author("a")
    claim, first = a.claim(), a.say("1")
    rival = Author("a")
    rival.claim()
    rival.sequence, conflicting = 7, rival.say("not this")
    log = [claim, first, first, claim, conflicting]
    accumulator.take(messages([(a.key, value) for value in log]))
    batch = accumulator.harvest()
    assert batch.position == Position(next_offset=5, repeats=1, stale=1, conflicts=1)
    assert batch.agents[0].head.hash == a.hash
    assert "repeat CHANGE of agent 'a'" in caplog.text


def test_what_is_no_agents_event_is_set_aside() -> None:
    """Garbage, a missing key, a foreign key and a wrong partition become dead letters."""
    a = Author("a")
    right = partition_of(b"a", 4)
    accumulator = _accumulator(partitions=4, partition=(right + 1) % 4)
    claim = a.claim()
    accumulator.take(messages([(b"x", b"junk"), (None, claim), (b"b", claim), (b"a", claim)]))
    batch = accumulator.harvest()
    assert [letter.offset for letter in batch.dead_letters] == [0, 1, 2, 3]
    assert batch.dead_letters[0].value == b"junk"
    assert f"belongs in partition {right}" in batch.dead_letters[3].reason
    assert batch.position.dead_letters == 4
    assert batch.agents == []


class _Misnamed:
    """A record with a header whose name is not UTF-8, as the client hands it out."""

    def __getattr__(self, name: str) -> Callable[[], object]:
        return lambda: {"offset": 0, "key": b"k", "value": b"v", "timestamp": (1, 1)}.get(name)

    def headers(self) -> None:
        """Fail as the client does."""
        raise SystemError("returned a result with an exception set")


def test_headers_that_the_client_cannot_decode_stop_nothing() -> None:
    """The dead letter says so instead."""
    accumulator = _accumulator()
    accumulator.take([cast("Message", _Misnamed())])
    (letter,) = accumulator.harvest().dead_letters
    assert (letter.value, letter.headers[0][0]) == (b"v", "(headers whose names are not UTF-8)")


def test_a_newer_schema_parks_the_partition_where_it_stands() -> None:
    """All before it can be committed; nothing behind it is taken in, however often it comes."""
    accumulator, a = _accumulator(), Author("a")
    unknown = MARKER + b"newer..." + b"body"
    log = messages([(a.key, a.claim()), (b"b", unknown), (a.key, a.say("1"))])
    accumulator.take(log)
    accumulator.take(log)
    assert accumulator.parked is not None
    assert accumulator.parked.offset == 1
    assert accumulator.harvest().position.next_offset == 1


def test_an_unreadable_index_entry_parks_instead_of_blaming_the_event() -> None:
    """Without its head nothing of an agent can be decided, and the event is not at fault."""
    a = Author("a")
    accumulator = ChangeAccumulator(
        0, 1, Committed(position=Position(), records={b"a": b"broken"}), 900_000
    )
    accumulator.take(messages([(a.key, a.claim())]))
    assert accumulator.parked is not None
    assert "index entry" in accumulator.parked.reason
    assert "headwater repair a" in accumulator.parked.remedy


def test_entries_are_where_heads_come_from() -> None:
    """An agent that is in the index goes on from there, whatever came before."""
    a = Author("a")
    head = genesis("a")
    entry = encode_entry(IndexEntry(head, head.hash, ()))
    accumulator = ChangeAccumulator(
        0, 1, Committed(position=Position(next_offset=9), records={b"a": entry}), 900_000
    )
    accumulator.take(messages([(a.key, a.claim())], start=9))
    assert accumulator.harvest().agents[0].head.hash == a.hash


def test_a_delete_forgets_what_is_pending() -> None:
    """What came before in the same batch is gone; what a new owner does afterwards is not."""
    accumulator, a = _accumulator(), Author("a")
    log = [a.claim(), a.say("1"), a.raw("DELETE")]
    deleted_hash = a.hash
    log += [a.claim(), a.say("2")]
    accumulator.take(messages([(a.key, value) for value in log]))
    (dirty,) = accumulator.harvest().agents
    assert dirty.reset is not None
    assert (dirty.reset.head.hash, dirty.reset.events_offset) == (deleted_hash, 3)
    assert dirty.reset.head.deleted
    assert [len(s.patches) for s in dirty.segments] == [1]
    assert not dirty.head.deleted


def test_patches_over_the_limit_go_into_segments_of_their_own() -> None:
    """No increment can outgrow a message, and each segment knows the head it leads to."""
    accumulator, a = _accumulator(segment_bytes=5000), Author("a")
    log = [a.claim()]
    heads = []
    for _ in range(10):
        log.append(a.change(*STARTS, (STARTS[0][0], ["task"], "x" * 1500)))
        heads.append(a.hash)
    accumulator.take(messages([(a.key, value) for value in log]))
    (dirty,) = accumulator.harvest().agents
    assert sum(len(s.patches) for s in dirty.segments) == 10
    assert all(sum(map(len, s.patches)) <= 5000 for s in dirty.segments)
    assert [s.head.hash in heads for s in dirty.segments] == [True] * len(dirty.segments)
    assert [s.head.version for s in dirty.segments][-1] == 10
    assert len(dirty.segments) > 2
