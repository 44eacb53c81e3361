"""What the service does with failures that it has read while something else fails."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from consumers.strategies.app import built_in
from consumers.strategies.service import RecoveryService
from headwater.concurrency.clock import suspended_clock
from headwater.config import Config
from headwater.errors import Unavailable
from headwater.fleet.records import FailureEvent, FailureType, Severity


def record(offset: int) -> Any:
    """A message with a failure."""
    found = FailureEvent(
        failure_id=str(offset), type=FailureType.NODE_FAILURE, severity=Severity.HIGH,
        component="node:x", description="", first_symptom_at=1, detected_at=1, detected_by="d",
    )  # fmt: skip
    return SimpleNamespace(
        error=lambda: None, partition=lambda: 0, offset=lambda: offset, value=found.encode,
        key=lambda: b"", topic=lambda: "recovery", headers=list,
    )  # fmt: skip


class Partition:
    """Takes failures; the first time, it cannot if it ``fails``."""

    def __init__(self, *, fails: bool) -> None:
        self.runs: dict[str, Any] = {}
        self.read = self.next_offset = 1
        self.taken: list[str] = []
        self._fails = fails

    def take(self, failure: FailureEvent, _: int) -> None:
        if self._fails:
            self._fails = False
            raise Unavailable("no answer")
        self.taken.append(failure.failure_id)

    def await_outcomes(self, _: int) -> None:
        """They were read."""

    def tend(self, _: Any) -> None:
        """Nothing runs."""


def service(partition: Partition, *, stalled_s: float) -> Any:
    """An instance that has two records to read, and whose group does not answer."""
    made: Any = RecoveryService(Config(bootstrap_servers="none:1"), built_in())
    polled = [record(1), record(2)]
    made._partitions = {0: partition}
    made._poll = lambda: [polled.pop(0) for _ in range(len(polled))]
    made._commit = lambda **_: False
    made._outcomes_end = lambda _: 0
    made._shared = SimpleNamespace(polled_s=suspended_clock() - stalled_s)
    nothing = SimpleNamespace(check=lambda: None, tend=lambda: None, poll=lambda: None)
    made._fleet = made._detectors = made._sender = nothing
    return made


def test_failures_that_come_while_the_group_does_not_answer_are_kept() -> None:
    """Detectors do not report them again."""
    partition = Partition(fails=False)
    service(partition, stalled_s=1.0)._run_once()
    assert partition.taken == ["1", "2"]


def test_a_failure_that_cannot_be_handled_now_is_handled_next() -> None:
    """The others of the same batch are not lost."""
    partition = Partition(fails=True)
    instance = service(partition, stalled_s=0.0)
    with pytest.raises(Unavailable):
        instance._run_once()
    instance._run_once()
    assert partition.taken == ["1", "2"]
