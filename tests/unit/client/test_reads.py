"""Reads at each level over a log in memory: what they wait for, and how they fail."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from types import SimpleNamespace
from typing import Unpack
from unittest.mock import MagicMock, Mock

import pytest

from headwater import CAUSAL, EVENTUAL, STRONG, WEAK, AgentNotFound, Unavailable
from headwater.client.reads import ReadOptions, ReadResult, Reads
from headwater.errors import ChangeRejected, ConfigError, Fenced, InDoubt, TooStale
from headwater.log.causal_past import CausalPast, parse_token
from headwater.log.records import READERS
from headwater.producer.consistency.barriers import Barriers
from tests.support.memory_log import AGENT, MemoryProcess, memory_process
from tests.support.sessions import append

SOON = timedelta(seconds=0.1)


@pytest.fixture
def process(monkeypatch: pytest.MonkeyPatch) -> Iterator[MemoryProcess]:
    """A process over an empty log."""
    with memory_process(monkeypatch) as made:
        yield made


@pytest.fixture
def read(process: MemoryProcess) -> Iterator[Callable[..., ReadResult]]:
    """Reads the agent, which the process follows from the first read on."""
    append(process.open(), 1)
    reads = Reads(process.context, None)
    reads.get(AGENT, ReadOptions(level=WEAK))
    while not len(reads.replica):
        time.sleep(0.001)

    def get(**options: Unpack[ReadOptions]) -> ReadResult:
        return reads.get(AGENT, options)

    yield get
    reads.close()


def barriers(process: MemoryProcess) -> int:
    """How many the log has."""
    return sum(record.key() == READERS.encode() for record in process.log.records)


def test_a_strong_read_waits_until_it_has_passed_its_barrier(
    process: MemoryProcess, read: Callable[..., ReadResult]
) -> None:
    process.log.visible = len(process.log.records)
    append(process.open(), 2)
    assert read(level=WEAK).version == 1
    with pytest.raises(TooStale, match="below"):
        read(level=STRONG, timeout=SOON)
    shown = threading.Timer(0.1, setattr, (process.log, "visible", 1000))
    shown.start()
    assert read(level=STRONG).state.messages == [1, 2]


def test_reads_that_wait_share_a_barrier(
    process: MemoryProcess, read: Callable[..., ReadResult]
) -> None:
    """One that was sent before a read began does not answer for it; the next one does for all."""
    process.log.reporting = False
    with ThreadPoolExecutor(10) as threads:
        first = threads.submit(read, level=STRONG, timeout=SOON)
        while barriers(process) < 1:
            time.sleep(0.001)
        assert isinstance(first.exception(), Unavailable)
        process.log.reporting = True
        before = barriers(process)
        found = list(threads.map(lambda _: read(level=STRONG).version, range(10)))
    assert found == [1] * 10
    assert barriers(process) - before <= 10


def test_without_an_acknowledgement_there_is_no_strong_read(
    process: MemoryProcess, read: Callable[..., ReadResult]
) -> None:
    process.log.losing = True
    with pytest.raises(Unavailable):
        read(level=STRONG, timeout=SOON)
    assert read(level=WEAK).version == 1
    process.log.losing = False
    assert read(level=STRONG).version == 1


def test_a_causal_read_includes_the_own_changes(
    process: MemoryProcess, read: Callable[..., ReadResult]
) -> None:
    session = process.open()
    read(level=CAUSAL)
    process.log.visible = len(process.log.records)
    append(session, 2)
    with pytest.raises(TooStale):
        read(level=CAUSAL, timeout=SOON)
    process.log.visible = 1000
    assert read(level=CAUSAL).version == 2
    before = len(process.log.records)
    assert read(level=CAUSAL).version == 2
    assert len(process.log.records) == before


def test_a_bounded_read_needs_a_barrier_only_now_and_then(
    process: MemoryProcess, read: Callable[..., ReadResult]
) -> None:
    ages = [read(max_staleness=timedelta(hours=1)).staleness for _ in range(100)]
    assert barriers(process) == 1
    assert all(isinstance(age, timedelta) and age < timedelta(hours=1) for age in ages)
    with pytest.raises(TooStale):
        read(max_staleness=timedelta(microseconds=1), timeout=SOON)


def test_a_bound_of_versions_counts_records(
    process: MemoryProcess, read: Callable[..., ReadResult]
) -> None:
    session = process.open()
    read(level=STRONG)
    process.log.visible = len(process.log.records)
    append(session, 2)
    append(session, 3)
    found = read(max_staleness=2, timeout=SOON)
    assert (found.version, found.staleness) == (1, 2)
    with pytest.raises(TooStale):
        read(max_staleness=1, timeout=SOON)


def test_a_strong_change_reads_only_what_precedes_it(process, read):
    session = process.open()
    process.log.visible = len(process.log.records)
    append(session, 2, level=STRONG)
    append(session, 3, level=STRONG)
    process.log.visible = 1000
    process.open()
    with pytest.raises(Fenced):
        append(session, 4, level=STRONG)
    assert read(level=STRONG).state.messages == [1, 2, 3]


def test_a_state_that_was_read_stays_as_it_is(
    process: MemoryProcess, read: Callable[..., ReadResult]
) -> None:
    session, before = process.open(), read(level=STRONG)
    append(session, 2)
    after = read(level=STRONG)
    assert before.state.messages == [1]
    assert after.state.messages == [1, 2]
    with pytest.raises(ChangeRejected):
        after.state.status = "changed"


def test_an_agent_that_is_not_there(process: MemoryProcess) -> None:
    reads = Reads(process.context, None)
    for level in (STRONG, CAUSAL, EVENTUAL, WEAK):
        with pytest.raises(AgentNotFound):
            reads.get("nobody", ReadOptions(level=level))
    reads.close()


def test_options_that_contradict_each_other(read: Callable[..., ReadResult]) -> None:
    with pytest.raises(ConfigError, match="BOUNDED"):
        read(level=STRONG, max_staleness=SOON)
    with pytest.raises(ConfigError, match="BOUNDED"):
        read(max_staleness=1, after="gA")


def test_a_change_without_a_claim_is_seen_once_it_is_settled(process: MemoryProcess) -> None:
    """Causal reads include it, and so do those of processes that get the token."""
    session = process.open_unclaimed()
    process.log.reporting = False
    with pytest.raises(InDoubt):
        append(session, 1)
    process.log.reporting = True
    session.flush()
    assert process.context.causality.past.offsets == {0: len(process.log.records)}


def test_the_barriers_of_several_partitions_share_their_round_trips():
    context, in_flight, trips = MagicMock(), [], []

    def wait(is_done, _):
        if not is_done():
            trips.append(sorted(partition for partition, _ in in_flight))
            while in_flight:
                in_flight.pop()[1](None, Mock(offset=lambda: len(trips)))

    context.lease = SimpleNamespace(node_id="n", incarnation=bytes(16), lease_ms=1)
    context.publisher.send = lambda partition, *args, **_: in_flight.append((partition, args[-1]))
    context.publisher.wait = wait
    sender = Barriers(context)
    for partition in (0, 1):  # these are older than the call, so they prove nothing for it
        sender.renew(partition)
    found = sender.append_all([0, 1, 2, 3, 3], time.monotonic() + 60)
    assert trips == [[0, 1, 2, 3], [0, 1]]
    assert {partition: each.offset for partition, each in found.items()} == {0: 2, 1: 2, 2: 1, 3: 1}


def test_a_barrier_whose_report_is_lost_is_sent_again(process, read, monkeypatch):
    """A signal's exception in another thread can take the report's place."""
    send, reports = process.context.publisher.send, [lambda *_: None]

    def send_once_unreported(partition, key, value, report, **options):
        send(partition, key, value, reports.pop() if reports else report, **options)

    monkeypatch.setattr(process.context.publisher, "send", send_once_unreported)
    assert read(level=STRONG).version == 1
    assert barriers(process) >= 2


def test_a_foreign_token_fails_its_own_read_alone(process, read):
    with pytest.raises(TooStale, match="another cluster"):
        read(after=CausalPast({0: 1000}).token)
    assert read(after=read(level=CAUSAL).token).version == 1


def test_offsets_of_other_partitions_are_not_taken_on_trust(process, read):
    """A barrier takes their place when such a partition is read."""
    before_s = process.context.causality.past.until_s
    assert read(after=CausalPast({0: 1, 3: 1000}).token).version == 1
    past = process.context.causality.past
    assert 3 not in past.offsets
    assert not past.is_known(3) and past.until_s > before_s


def test_options_as_people_write_them(process, read):
    assert read(level="strong", timeout="1m").level is STRONG
    assert barriers(process) >= 1
    assert read(max_staleness="1 minute", timeout=60).staleness < timedelta(minutes=1)
    assert read(max_staleness=0).staleness == 0
    for name, wrong in (("level", "firm"), ("timeout", "soon"), ("max_staleness", -1)):
        with pytest.raises(ConfigError, match=name):
            read(**{name: wrong})
    with pytest.raises(ConfigError, match="token"):
        read(after=7)


def test_there_is_a_token_after_a_read_of_an_empty_partition(process):
    process.context.causality.recovered(0, 0)
    assert parse_token(process.context.causality.past.token, 0).is_known(0)
