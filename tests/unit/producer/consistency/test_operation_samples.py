"""Which operations a client records, and what it says of their time."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import pytest

from headwater import Config, InDoubt
from headwater.config.levels import BOUNDED, STRONG, WEAK
from headwater.errors import ConfigError
from headwater.fleet.records import ClientOperation, OperationKind
from headwater.producer.consistency.operation_samples import OperationRecorder
from tests.support.memory_log import AGENT, MemoryProcess, memory_process
from tests.support.sessions import append


class Sent:
    """In place of a publisher: keeps the records, and acknowledges them when told."""

    def __init__(self) -> None:
        self.operations: list[ClientOperation] = []
        self._reports: list[Any] = []

    def record_operation(self, key: bytes, value: bytes, delivered: Any) -> None:
        """Take a record."""
        assert key == AGENT.encode()
        self.operations.append(ClientOperation.decode(value))
        self._reports.append(delivered)

    def acknowledge(self, number: int, offset: int) -> None:
        """Report a delivery."""
        self._reports[number](None, SimpleNamespace(offset=lambda: offset))


def recorder(sent: Sent, share: float = 1.0) -> OperationRecorder:
    """Records the operations on this share of the agents."""
    config = Config(bootstrap_servers="none", node_id="ada", operations_sampled=share)
    publisher: Any = sent
    return OperationRecorder(config, bytes(16), publisher)


@pytest.fixture
def process(monkeypatch: pytest.MonkeyPatch) -> Iterator[MemoryProcess]:
    """A process that changes agents."""
    with memory_process(monkeypatch) as made:
        yield made


def test_acknowledged_changes_are_recorded(process: MemoryProcess) -> None:
    sent = Sent()
    process.context = replace(process.context, operations=recorder(sent))
    session = process.open()
    append(session, "sent", level=WEAK)
    session.flush()
    append(session, "acknowledged")
    process.log.losing = True
    with pytest.raises(InDoubt):
        append(session, "lost")
    (operation,) = sent.operations
    assert (operation.kind, operation.version) == (OperationKind.CHANGE, session.version - 1)
    assert (operation.node_id, operation.level) == ("ada", "EVENTUAL")


def test_an_operation_names_the_newest_record_that_was_acknowledged_before_it() -> None:
    sent = Sent()
    recording = recorder(sent)
    first, second = recording.begin(AGENT), recording.begin(AGENT)
    assert first is not None and second is not None
    first.read(STRONG, 1)
    second.read(STRONG, 1)
    sent.acknowledge(1, 8)
    sent.acknowledge(0, 7)
    third = recording.begin(AGENT)
    assert third is not None
    third.read(STRONG, 1)
    assert [each.begun_offset for each in sent.operations] == [0, 0, 9]
    assert all(each.begun_us <= each.ended_us for each in sent.operations)


def test_the_record_of_a_read_has_its_staleness_in_versions() -> None:
    sent = Sent()
    for staleness in (2, timedelta(seconds=1), None):
        begun = recorder(sent).begin(AGENT)
        assert begun is not None
        begun.read(BOUNDED, 1, staleness)
    assert [each.may_lack for each in sent.operations] == [2, None, None]


def test_all_processes_sample_the_same_agents() -> None:
    ids = [f"agent-{number}" for number in range(1000)]
    some, more, none = (recorder(Sent(), share) for share in (0.1, 0.5, 0.0))
    sampled = {each for each in ids if some.begin(each)}
    assert 50 < len(sampled) < 200
    assert sampled <= {each for each in ids if more.begin(each)}
    assert not any(none.begin(each) for each in ids)
    with pytest.raises(ConfigError, match="a share from 0 to 1"):
        recorder(Sent(), 50)
