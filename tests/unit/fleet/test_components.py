"""Which nodes a recovery isolates."""

from __future__ import annotations

from typing import Any

import pytest

from headwater.config import Config
from headwater.fleet.components import THAW, isolated_nodes
from headwater.fleet.records import (
    FailureType,
    RecoveryResult,
    RecoveryStatus,
    RecoveryStep,
    Severity,
    StepState,
)
from streams.snapshots.checkpoints.isolation import IsolatedNodes


def recovery(*, thaw: StepState | None = None, **fields: Any) -> RecoveryResult:
    """The recovery of a partition, which has come as far as its last step, ``thaw``."""
    usual: dict[str, Any] = {
        "failure_id": "f",
        "type": FailureType.NETWORK_PARTITION,
        "severity": Severity.HIGH,
        "component": "partition:a,b",
        "started_at": 1,
    }
    steps = [] if thaw is None else [RecoveryStep(name=f"2.{THAW}", state=thaw, began_at=1)]
    return RecoveryResult(steps=steps, **(usual | fields))


@pytest.mark.parametrize(
    ("result", "isolated"),
    [
        (recovery(), ["a", "b"]),
        (recovery(thaw=StepState.BEGUN), ["a", "b"]),
        (recovery(status=RecoveryStatus.ESCALATED), ["a", "b"]),
        (recovery(status=RecoveryStatus.ESCALATED, thaw=StepState.DONE), []),
        (recovery(status=RecoveryStatus.SKIPPED), []),
        (recovery(type=FailureType.NODE_FAILURE, component="node:a"), []),
    ],
)
def test_a_partition_isolates_its_minority_until_that_is_writable(
    result: RecoveryResult, isolated: list[str]
) -> None:
    assert isolated_nodes(result) == isolated


def test_the_compactor_knows_the_isolated_nodes_of_all_partitions() -> None:
    nodes = IsolatedNodes(Config(bootstrap_servers="unused:1"))
    nodes.take(recovery())
    nodes.take(recovery(failure_id="g", component="partition:b"))
    assert "a" in nodes and "b" in nodes and "c" not in nodes
    nodes.take(recovery(thaw=StepState.DONE))
    assert "a" not in nodes and "b" in nodes
