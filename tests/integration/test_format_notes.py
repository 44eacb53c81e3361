"""The format gate goes by a detector's note, and is as strict with it as without."""

import math
import threading
from contextlib import closing

import pytest

from consumers.detectors.service import DetectionService
from headwater.clock import wall_ms
from headwater.errors import OutdatedService
from headwater.fleet.feed import Sender
from headwater.fleet.formats import FORMAT_HEADERS, FormatGate, FormatWitness
from headwater.fleet.records import FormatNote, Heartbeat, NodeMode, ProcessRole
from headwater.kafka import clients
from headwater.kafka.reader import ReaderPool
from headwater.kafka.topics import connect_fleet
from headwater.wire import FORMAT
from tests.support.clusters import fresh_config
from tests.support.processes import eventually

pytestmark = pytest.mark.kafka


@pytest.fixture(scope="module")
def config(headwater_kafka):
    connect_fleet(made := fresh_config(headwater_kafka, partitions=1))
    return made


@pytest.fixture
def readers(config):
    with closing(ReaderPool(config, clients.SCANS_TO_THE_END)) as pool:
        yield pool
    write(config, beat(mode=NodeMode.STOPPED), 1)


def beat(name="old", role=ProcessRole.NODE, **fields):
    usual = {"sequence": 1, "lease_ms": 60_000, "sent_at": wall_ms()}
    return Heartbeat(
        node_id=name, incarnation=name.encode().ljust(16), role=role, **usual, **fields
    )


def write(config, record, partition, headers=None, times=1):
    with closing(Sender(config)) as sender:
        how = {"partition": partition, "headers": headers}
        sender.settle(
            *[sender.send("heartbeats", record.node_id, record, **how) for _ in range(times)]
        )


def write_note(config, readers, age_ms):
    offsets = [readers.topic("heartbeats").end(number) for number in range(4)]
    note = FormatNote(oldest=FORMAT, at=wall_ms() - age_ms, offsets=offsets)
    write(config, beat("", kind="PROBE", formats=note), 0)


def opens_without_a_scan(config, readers):
    return FormatGate(config, readers)._open_by_note()


def test_a_detector_notes_whether_an_older_node_runs(config, readers):
    assert not opens_without_a_scan(config, readers)
    write(config, beat(), 1)
    stop, gate = threading.Event(), FormatGate(config, readers)
    thread = threading.Thread(target=DetectionService(config).run, args=(stop,))
    thread.start()
    try:
        eventually(lambda: gate._newest_note()[0], 30, "there is a note")
        with pytest.raises(OutdatedService, match="node 'old'"):
            gate.require()
        write(config, beat(mode=NodeMode.STOPPED), 1)
        eventually(lambda: opens_without_a_scan(config, readers), 30, "the note has changed")
    finally:
        stop.set()
        thread.join()


@pytest.mark.parametrize("age_ms", [6000, -600_000])
def test_heartbeats_after_an_expired_note_or_one_from_the_future_count(config, readers, age_ms):
    write_note(config, readers, age_ms)
    write(config, beat("new"), 0, FORMAT_HEADERS, times=20)
    assert opens_without_a_scan(config, readers)
    write(config, beat(), 1)
    with pytest.raises(OutdatedService):
        FormatGate(config, readers).require()


def test_a_note_opens_the_gate_only_for_the_rest_of_its_time(config, readers):
    now_s = 0.0
    gate = FormatGate(config, readers, lambda: now_s)
    gate._newest_note = lambda: (FormatNote(oldest=FORMAT, at=0, offsets=[]), 3.0)
    gate.require()
    now_s = 1.9
    assert gate.is_open
    now_s = 2.1
    assert not gate.is_open


def test_a_gate_in_use_is_renewed_without_holding_up_a_call(config, readers):
    now_s, checkers, answer = 0.0, [], threading.Semaphore(1)

    def newest_note():
        checkers.append(threading.current_thread())
        assert answer.acquire(timeout=30)
        return FormatNote(oldest=FORMAT, at=0, offsets=[]), 0.0

    with closing(FormatGate(config, readers, lambda: now_s)) as gate:
        gate._newest_note = newest_note
        gate.keep_open()  # it was never required
        gate.require()
        now_s = 2.0
        gate.require()
        assert checkers == [threading.current_thread()]
        now_s = 3.0
        gate.require()
        eventually(lambda: len(checkers) == 2, 10, "the renewal has begun")
        gate.require()
        answer.release()
        checkers[1].join()
        now_s = 7.9
        assert gate.is_open


def test_a_renewal_that_finds_an_older_node_lets_the_gate_close_on_time(config, readers):
    now_s = 0.0
    gate = FormatGate(config, readers, lambda: now_s)
    gate._newest_note = lambda: (None, math.inf)
    gate.require()
    write(config, beat(), 1)
    now_s = 3.0
    gate.require()
    eventually(lambda: gate._outdated, 10, "the renewal has read the heartbeat")
    now_s = 5.0
    with pytest.raises(OutdatedService):
        gate.require()


def test_a_detector_notes_nothing_that_it_has_not_read(config):
    witness = FormatWitness(config, {0: 7, 1: 9})
    witness.has_read(0, 0)
    witness.has_read(1, wall_ms() - 1000)
    assert witness.note(1.0) is None
    witness.has_read(1, wall_ms() - 61_000)
    assert witness.note(math.inf) is None
    witness.take(beat("client", ProcessRole.CLIENT), 2)
    witness.take(beat(), 3)
    note = witness.note(2.0)
    assert (note.oldest, note.offsets) == (3, [7, 9]) and note.at <= wall_ms() - 2000
