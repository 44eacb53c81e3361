"""Readers, checks and heartbeats that share their requests give the same results."""

import threading
from contextlib import closing
from itertools import count
from unittest.mock import Mock

import pytest

from consumers.backup import routes
from consumers.backup.job import Backup
from consumers.backup.source_cluster import SourceCluster
from consumers.detectors.audit import auditor, index_cursors, shared_rounds
from consumers.detectors.data_inconsistency import AuditScope
from headwater.errors import CorruptData, TopicsReplaced, Unavailable
from headwater.fleet.clients import FleetConsumer, FleetProducer, shared_consumer
from headwater.fleet.nodes import HeartbeatFeed
from headwater.fleet.records import ProcessRole, Route
from headwater.kafka import clients
from headwater.kafka.consume.offset_survey import OffsetSurvey
from headwater.kafka.consume.scanner import Scanner
from headwater.kafka.offsets import delete_before
from headwater.kafka.topics import positions
from headwater.kafka.topics.positions import ANCHOR_HEADER, anchor_in, last_position
from headwater.kafka.topics.setup import connect_fleet
from headwater.process.program import beating_together, heartbeats_of
from headwater.tiers import open_tier
from tests.support.audited import spoil
from tests.support.clusters import fresh_config
from tests.support.processes import eventually
from tests.support.stage import Stage, compacting

pytestmark = pytest.mark.kafka


@pytest.fixture
def stage(headwater_kafka, monkeypatch):
    monkeypatch.setitem(OffsetSurvey.__init__.__kwdefaults__, "soon_s", 30)
    with closing(Stage(fresh_config(headwater_kafka, partitions=2))) as made:
        with compacting(made.config):
            for name in "abcdef":
                made.say(name, "1")
            made.await_end()
        yield made


def test_a_feed_returns_each_record_once_while_its_consumer_changes(config):
    connect_fleet(config)
    numbers, found = count(), []

    def exchange():
        sender.put("metrics", str(next(numbers)), None, by="one partition")
        found.extend(int(each.key()) for each in feed.read(0.05))

    with (
        closing(shared_consumer(config)) as via,
        closing(FleetProducer(config)) as sender,
        closing(FleetConsumer(config, "metrics", "end")) as feed,
    ):
        feed.share(via)
        eventually(lambda: exchange() or len(found) > 3, 60, "records by its own consumer")
        via.start()
        eventually(lambda: exchange() or feed._consumer is None, 60, "the move")
        via.overrides = Mock(return_value=clients.in_batches(0.05))
        eventually(lambda: exchange() or via.overrides.call_count > 4, 60, "a new client")
        least = len(found) + 3
        eventually(lambda: exchange() or len(found) > least, 60, "records in batches")
    assert found == list(range(len(found)))


def test_services_that_beat_together_end_and_fall_silent_separately(config):
    connect_fleet(config := config.with_(profile="fast"))

    def beats(name):
        return heartbeats_of(config.with_(node_id=name), ProcessRole.BACKUP)

    def await_beats(service, more):
        def sequence():
            feed.read(0.05)
            process = feed.others.get(service.incarnation)
            return process.beat.sequence if process else 0

        least = service._sequence + more
        eventually(lambda: sequence() >= least, 60, "heartbeats")

    with closing(HeartbeatFeed(config)) as feed, beating_together(config), beats("a") as lasting:
        with pytest.raises(ZeroDivisionError), beats("b") as crashed, beats("c") as ended:
            await_beats(ended, 1)
            ended.stop()
            raise ZeroDivisionError
        with beats("d") as hung:
            hung.may_beat = lambda: False
            await_beats(lasting, 1)
            sent = hung._sequence, crashed._sequence
            await_beats(lasting, 2)
            assert (hung._sequence, crashed._sequence) == sent
        assert ended.incarnation not in feed.others
        assert len({feed.others[each.incarnation].partition for each in (lasting, crashed)}) == 1


def test_positions_that_are_checked_together_fail_separately(stage):
    producer = clients.producer(stage.config)
    with closing(SourceCluster(stage.config, 2)) as source:
        check, position = source.check_position, last_position(source._readers.topic("index"), 1)
        assert check.together([0, 1]) == {0, 1}
        for wrong in ({"snapshots_end": 1000}, {"offset": 1000}, {"timestamp": 1}):
            headers = [(ANCHOR_HEADER, anchor_in(position)._replace(**wrong).encode())]
            producer.produce(position.topic(), position.value(), position.key(), 1, headers=headers)
            producer.flush(30)
            assert check.together([0, 1]) == {0}
        with pytest.raises(TopicsReplaced):
            check.afresh([0, 1])


@pytest.mark.long
def test_the_sweep_replays_unchanged_agents_only_after_a_loss(stage, monkeypatch):
    """It keeps comparing the copies of an agent on a node."""
    routes = {"a": Route(agent_id="a", kind="K", node_id="n")}
    copies = Mock(**{"verify_next.return_value": ()})
    monkeypatch.setattr(auditor, "verify", verify := Mock(wraps=auditor.verify))
    monkeypatch.setattr(auditor, "OFFSET_CHECK_S", 0)
    with closing(auditor.StateAuditor(stage.config, 2, routes.get)) as audit:
        audit.scope = AuditScope(partitions=frozenset({0, 1}))
        for _ in range(6):
            audit._sweep(copies)
        assert (verify.call_count, copies.verify_next.call_count) == (2, 4)
        assert not audit._suspects
        other = 1 - audit._recovery.partition_of("a")
        delete_before(clients.admin(stage.config), stage.config.topic("events"), {other: 1}, 30)
        audit._sweep(copies)
        assert verify.call_count == 3


def test_a_sweep_that_ends_with_a_doubt_counts_once_the_doubt_is_settled(stage):
    copies = Mock(**{"verify_next.return_value": ()})
    with closing(auditor.StateAuditor(stage.config, 2, lambda _: None)) as audit:
        audit.scope = AuditScope(partitions=frozenset({0}))
        audit.derived.is_confirming = lambda _: True
        audit._sweep(copies)
        assert not audit.sweeps[0].end
        audit.derived.is_confirming = lambda _: False
        audit._cursors.sweep_again([0])  # so soon after a full sweep, it checks only states
        audit._sweep(copies)
        assert audit.sweeps[0].end and audit.sweeps[0].is_full


def change_all(stage):
    with compacting(stage.config):
        for name in "abcdef":
            stage.say(name, "2")
        stage.await_end()


def single_reads(monkeypatch):
    """Collects this thread's reads of one partition."""
    reads, thread = [], threading.get_ident()
    for method in Scanner.scan, Scanner.range:

        def noted(self, *arguments, method=method):
            if threading.get_ident() == thread:
                reads.append(arguments)
            return method(self, *arguments)

        monkeypatch.setattr(Scanner, method.__name__, noted)
    monkeypatch.setattr(positions, "_VALID_S", 600)
    return reads


@pytest.fixture
def audit(stage):
    """It has swept both partitions. All agents are on a node."""
    route = Route(agent_id="a", kind="K", node_id="n")
    with closing(auditor.StateAuditor(stage.config, 2, lambda _: route)) as made:
        made.scope = AuditScope(partitions=frozenset({0, 1}))
        made.copies = Mock(**{"verify_next.return_value": ()})
        for _ in range(2):
            made._sweep(made.copies)
        made.copies.reset_mock()
        made._counts.clear()
        yield made


def test_the_audit_reads_no_small_partition_alone(stage, audit, monkeypatch):
    change_all(stage)
    reads = single_reads(monkeypatch)
    for turns in 1, 2:
        audit._audit_changed_throttled(audit.copies)
        assert (audit._counts["agents"], audit.copies.verify_next.call_count) == (6, turns)
    audit._sweep(audit.copies)
    assert (reads, audit._suspects, audit.copies.verify_next.call_count) == ([], {}, 3)

    monkeypatch.setattr(index_cursors, "_FULL_MS", 0)
    audit.derived.check = Mock(wraps=audit.derived.check)
    for _ in range(3):
        audit._sweep(audit.copies)
    audit.derived.check.assert_called_once()
    assert len(reads) == 2  # the range and the records of its portion


def test_shared_rounds_find_damage_and_leave_much_work_to_its_turn(stage, audit, monkeypatch):
    monkeypatch.setattr(shared_rounds, "_NEW_RECORDS", 1)
    name = next(filter(audit._recovery.partition_of, "abcdef"))
    assert spoil(stage.config, 2, name)
    for suspects in [], [name]:
        audit._audit_changed(audit.copies)
        assert list(audit._suspects) == suspects


def test_partitions_are_audited_alone_if_their_shared_requests_fail(audit, monkeypatch):
    monkeypatch.setattr(auditor, "fetch_changes", Mock(side_effect=Unavailable("no leader")))
    for _ in range(2):
        audit._audit_changed_throttled(audit.copies)
    assert audit._counts["agents"] == 6


def test_the_sweep_returns_to_a_partition_whose_changes_are_unreadable(audit, monkeypatch):
    damaged = CorruptData("a batch has a wrong checksum", "checksum")
    monkeypatch.setattr(index_cursors, "read_portion", Mock(side_effect=damaged))
    for task in audit._audit_changed, audit._sweep:
        with pytest.raises(CorruptData):
            task(audit.copies)
    assert [each.component for each in audit._findings.values()] == ["events:0"]


@pytest.mark.parametrize("lookup_cost", [0, 1000])
def test_a_pass_of_the_backup_reads_no_partition_alone(stage, monkeypatch, lookup_cost):
    monkeypatch.setattr(routes, "_LOOKUP_COST", lookup_cost)
    connect_fleet(stage.config)
    backup, found = Backup(stage.config, open_tier("memory:")), []

    def work(stop):
        eventually(lambda: len(backup._copiers) == 2, 60, "partitions")
        backup._pass(stop)
        change_all(stage)
        with closing(FleetProducer(stage.config)) as sender:
            for name in "abcdef":
                stage.say(name, "3")
                sender.put("routes", name, Route(agent_id=name, kind="K", node_id="n"))
        before, reads = backup.stats().copies, single_reads(monkeypatch)
        backup._pass(stop)
        after = backup.stats().copies
        found.extend([reads, after.segments - before.segments, after.events - before.events])
        stop.set()

    backup._work = work
    backup.run(threading.Event())
    assert found == [[], 2, 6]
