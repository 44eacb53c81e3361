"""The reads of a connection whose Kafka is distant."""

from contextlib import closing
from functools import partial
from unittest.mock import Mock

import pytest

import headwater
from headwater.consumers.backup.source_cluster import SourceCluster
from headwater.errors import TopicsReplaced, Unprovable
from headwater.kafka import clients
from headwater.kafka.consume import overlap
from headwater.kafka.consume.offset_survey import OffsetSurvey
from headwater.kafka.consume.prefetch import Prefetch
from headwater.kafka.consume.reader import Reader
from headwater.kafka.health import round_trips
from headwater.kafka.topics import positions
from headwater.kafka.topics.layout import layout_reader
from headwater.kafka.topics.positions import ANCHOR_HEADER, anchor_in, last_position
from headwater.log.chain import partition_of
from headwater.recovery import Recovery
from tests.support.clusters import fresh_config
from tests.support.processes import eventually
from tests.support.stage import Stage, compacting

pytestmark = pytest.mark.kafka

NAMES = list("abcdefghijkl")


@pytest.fixture
def stage(headwater_kafka, monkeypatch):
    monkeypatch.setattr(round_trips, "_clusters", {})
    monkeypatch.setattr(round_trips, "_DISTANT_S", 0)
    monkeypatch.setattr(overlap, "_GATHER_S", 30)
    monkeypatch.setattr("headwater.recovery.log_reader._OPEN_S", 30)
    monkeypatch.setitem(OffsetSurvey.__init__.__kwdefaults__, "soon_s", 30)
    with closing(Stage(fresh_config(headwater_kafka, partitions=3))) as made:
        with compacting(made.config):
            for name in NAMES:
                made.say(name, "1")
            made.await_end()
            with closing(Recovery(made.config, 3)) as recovery:
                eventually(lambda: all(map(recovery.lists, range(3))), 60, "the lists are complete")
        yield made


def test_a_listing_fetches_no_partition_alone(stage, monkeypatch):
    stage.say("a", "2")
    stage.say("new", "1")
    with headwater.connect(stage.config) as hw:
        monkeypatch.setattr(Reader, "scan", Mock(side_effect=AssertionError))
        assert list(hw.agents(limit=50)) == [*NAMES, "new"]
        assert {each.agent_id: each.version for each in hw.recover_many(NAMES)} == {
            name: 1 + (name == "a") for name in NAMES
        }


def test_a_silent_partition_holds_up_no_other(stage):
    """The first read can end only after the second."""
    silent = partition_of(b"a", 3)
    end = stage.end(silent)

    def read_and_write():
        found = list(events.scan((silent + 1) % 3, 0, 1))
        stage.say("a", "2")
        return found

    with headwater.connect(stage.config, read_timeout="1h") as hw:
        events = hw._recovery.undecided.topic("events")
        reads = partial(list, events.scan(silent, end, end + 1)), read_and_write
        found = overlap.across_partitions(True, *reads)
    assert [[each.offset() for each in part] for part in found] == [[end], [0]]


def test_an_error_of_one_partition_fails_no_other_in_a_shared_fetch(stage):
    def first_offset(partition):
        try:
            return next(hw._recovery.undecided.topic("events").scan(partition, 0, 1)).offset()
        except Unprovable:
            return "deleted"

    stage.delete_events(1)
    with headwater.connect(stage.config) as hw:
        reads = (partial(first_offset, number) for number in range(3))
        assert overlap.across_partitions(True, *reads) == [0, "deleted", 0]


def test_calls_renew_the_positions_and_a_loss_is_noticed_as_soon(stage, monkeypatch):
    def call_at(now_s):
        for module in ("kafka.topics.positions", "recovery.index", "concurrency.renewal"):
            monkeypatch.setattr(f"headwater.{module}.suspended_clock", lambda: now_s)
        try:
            return [hw.get(name).version for name in NAMES]
        finally:
            if thread := hw._recovery.check_position._renewal._thread:
                thread.join()

    with headwater.connect(stage.config) as hw:
        versions = call_at(0)
        with monkeypatch.context() as patch:
            patch.setattr(positions.PositionCheck, "_check", Mock(side_effect=AssertionError))
            assert [call_at(now_s) for now_s in (6, 12, 18)] == [versions] * 3
        last, producer = (
            last_position(hw._recovery.points.topic("index"), 1),
            clients.producer(hw.config),
        )
        headers = [(ANCHOR_HEADER, anchor_in(last)._replace(timestamp=1).encode())]
        producer.produce(last.topic(), last.value(), last.key(), 1, headers=headers)
        producer.flush(30)
        call_at(24)
        with pytest.raises(TopicsReplaced):
            call_at(28.1)


def test_a_renewal_needs_no_admin_client_and_ends_with_its_connection(stage, monkeypatch):
    with headwater.connect(stage.config) as hw:
        check = hw._recovery.check_position
        monkeypatch.setattr(OffsetSurvey, "_ask", Mock(side_effect=AssertionError))
        assert check.together([0, 1]) == {0, 1}
    monkeypatch.setattr(clients, "consumer", Mock(side_effect=AssertionError))
    assert check.together([0, 1]) == set()


def test_a_failed_measurement_of_the_distance_fails_no_read(stage, monkeypatch):
    monkeypatch.setattr(round_trips.RoundTrips, "is_distance_unsure", True)
    with layout_reader(stage.config) as read:
        assert read()
        monkeypatch.setattr(Reader, "end", end := Mock(side_effect=headwater.Unavailable("slow")))
    end.assert_called_once()


def test_the_backup_fetches_the_tail_of_the_index_only_once(stage, monkeypatch):
    fetch, sizes = Prefetch.fetch, []

    def counted(self, topic, spans):
        sizes.append(max(end - start for start, end in spans.values()))
        fetch(self, topic, spans)

    monkeypatch.setattr(Prefetch, "fetch", counted)
    with closing(SourceCluster(stage.config, 3)) as source:
        assert source.lives(NAMES) == source.lives(NAMES)
    assert sizes[0] > 4 >= sizes[1]


def test_a_replaced_leaders_end_does_not_hide_events_that_were_read(stage, monkeypatch):
    end = stage.end(partition_of(b"a", 3))
    stage.say("a", "2")
    with closing(Recovery(stage.config, 3, follow_index=True)) as recovery:
        assert [recovery.recover("a").version for _ in range(3)] == [2] * 3
        monkeypatch.setattr(recovery, "events_end", lambda _: end)
        assert recovery.recover("a").version == 2
