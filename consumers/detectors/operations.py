"""DATA_INCONSISTENCY: clients' operations on an agent that no sequential order explains.

Clients record a sample of their operations
(:mod:`headwater.producer.consistency.operation_samples`). A thread follows these records, and
checks them in short windows, agent by agent:

- acknowledged changes and STRONG reads of all clients are linearizable, by the log's clock, and
  BOUNDED reads lack no more versions than was reported to their clients;
- a single client's changes, STRONG and CAUSAL reads are linearizable, by that client's clock.

Any subset of a consistent history is consistent too, so missing operations cause no false alarm.
The check lacks the operations before its window, and those of clients that died or record nothing.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from headwater.checking import Counterexample, Operation, Outcome
from headwater.concurrency.clock import wall_ms
from headwater.concurrency.loops import LoopThreads, Restart
from headwater.config import Config
from headwater.config.levels import CAUSAL, STRONG
from headwater.fleet.clients import FleetConsumer, decoded
from headwater.fleet.components import agent_component
from headwater.fleet.records import ClientOperation, FailureEvent, FailureType, OperationKind
from headwater.kafka.consume.shared_consumer import SharedConsumer
from headwater.kafka.offsets import offset_of

from .detector import Finding

OPERATIONS = "operations"
"""The subject of these failures."""

_WINDOW_S = 2.0
_WINDOW_OPERATIONS = 1000
_OVERLAP_OPERATIONS = 50
_IDLE_S = 60.0
"""An agent's operations are forgotten if no new one arrives for this long."""
_POLL_S = 0.25
_RESTART_PAUSE_S = 1.0
_QUIET_MS = 3_600_000
"""A failure ends after this time without another contradiction."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RecordedOperation:
    """A client's operation, and the offset of its record."""

    offset: int
    operation: ClientOperation

    @property
    def version(self) -> int:
        """The version that it read or made."""
        return self.operation.version

    @property
    def is_change(self) -> bool:
        """Whether it made its version."""
        return self.operation.kind is OperationKind.CHANGE

    @property
    def may_lack(self) -> int:
        """By how many versions a read may lag behind the newest one at its start."""
        return self.operation.may_lack or 0

    def is_change_or_read_at(self, *levels: str) -> bool:
        """Whether it is an acknowledged change, or a read at one of these levels."""
        return self.is_change or self.operation.level in levels


@dataclass(frozen=True, slots=True, kw_only=True)
class Contradiction:
    """Operations on one agent that no order explains, and the rule that they break."""

    rule: str
    operations: tuple[RecordedOperation, ...]
    counterexample: Counterexample


class _OperationClock(NamedTuple):
    """Says when an operation was invoked and when it completed, on one time scale."""

    invoked: Callable[[RecordedOperation], int]
    completed: Callable[[RecordedOperation], int]


_LOG_CLOCK = _OperationClock(
    invoked=lambda recorded: recorded.operation.begun_offset,
    completed=lambda recorded: recorded.offset,
)
"""Offsets of the operations topic, which are comparable between clients."""

_CLIENT_CLOCK = _OperationClock(
    invoked=lambda recorded: recorded.operation.begun_us,
    completed=lambda recorded: recorded.operation.ended_us,
)
"""Microseconds of a client's clock, which are comparable only within that client."""


def find_contradiction(window: Sequence[RecordedOperation]) -> Contradiction | None:
    """Check operations on one agent. A record that a producer has repeated counts once."""
    first_records: dict[ClientOperation, RecordedOperation] = {}
    for recorded in window:
        first_records.setdefault(recorded.operation, recorded)

    across_clients: list[RecordedOperation] = []
    by_client: defaultdict[bytes, list[RecordedOperation]] = defaultdict(list)
    for recorded in first_records.values():
        is_bounded_read = recorded.operation.may_lack is not None
        if recorded.is_change_or_read_at(STRONG) or is_bounded_read:
            across_clients.append(recorded)
        if recorded.is_change_or_read_at(STRONG, CAUSAL):
            by_client[recorded.operation.incarnation].append(recorded)

    rule = "no order of the versions explains these operations"
    if contradiction := _check_linearizable(rule, across_clients, _LOG_CLOCK):
        return contradiction
    rule = "a client read an older version than it had seen"
    for of_one_client in by_client.values():
        if contradiction := _check_linearizable(rule, of_one_client, _CLIENT_CLOCK):
            return contradiction
    return None


def _check_linearizable(
    rule: str, operations: Sequence[RecordedOperation], clock: _OperationClock
) -> Contradiction | None:
    """Check operations that promise to take effect one after the other.

    Versions are made in order, and each once. So an operation that begins after another one has
    completed must not read an older version, and must make a newer one. This check is sufficient:
    where it passes, the order of the versions is a valid order of the operations. The change that
    made a version need not be among the operations.
    """
    change_by_version: dict[int, RecordedOperation] = {}
    by_completion = iter(sorted(operations, key=clock.completed))
    completing = next(by_completion, None)
    # Of the operations that completed before `current` began, the one with the highest version.
    newest: RecordedOperation | None = None
    for current in sorted(operations, key=clock.invoked):
        while completing is not None and clock.completed(completing) < clock.invoked(current):
            if newest is None or completing.version > newest.version:
                newest = completing
            completing = next(by_completion, None)
        rival = current  # stays so unless another operation contradicts it
        if current.is_change:
            rival = change_by_version.setdefault(current.version, current)
        if newest is not None and _is_stale(current, newest):
            rival = newest
        if rival is not current:
            counterexample = Counterexample(
                operations=(_as_operation(rival, clock), _as_operation(current, clock))
            )
            return Contradiction(
                rule=rule, operations=(rival, current), counterexample=counterexample
            )
    return None


def _is_stale(later: RecordedOperation, earlier: RecordedOperation) -> bool:
    """Whether an operation's version is too old, given one that completed before it began."""
    versions_behind = earlier.version - later.version
    repeats_version = later.is_change and versions_behind == 0
    return versions_behind > later.may_lack or repeats_version


def _as_operation(recorded: RecordedOperation, clock: _OperationClock) -> Operation:
    operation = recorded.operation
    return Operation(
        # In a checked history, a process has one operation at a time. Those of a client may
        # overlap, so each gets a process of its own.
        process=f"{operation.node_id}@{recorded.offset}",
        function=operation.kind.lower(),
        key=operation.agent_id,
        result=operation.version,
        outcome=Outcome.OK,
        invoked=clock.invoked(recorded),
        completed=clock.completed(recorded),
    )


@dataclass(slots=True)
class _OperationWindow:
    closes_s: float = 0.0
    unchecked: int = 0
    """How many of the last operations are new. The others overlap with the previous window."""
    recorded: list[RecordedOperation] = field(default_factory=list)


class OperationWindows:
    """The latest operations on each agent. Pure.

    A window closes two seconds after its first new operation, or at 1,000 new operations. Its last
    50 operations belong to the next window, too.
    """

    def __init__(self) -> None:
        self._windows: defaultdict[str, _OperationWindow] = defaultdict(_OperationWindow)

    def take(self, recorded: RecordedOperation, now_s: float) -> None:
        """Add an operation. Operations must arrive in the order of their offsets."""
        window = self._windows[recorded.operation.agent_id]
        if not window.unchecked:
            window.closes_s = now_s + _WINDOW_S
        window.unchecked += 1
        window.recorded.append(recorded)

    def close(self, now_s: float) -> Iterator[list[RecordedOperation]]:
        """The operations of each window that closes now."""
        for agent_id, window in tuple(self._windows.items()):
            is_full = window.unchecked >= _WINDOW_OPERATIONS
            is_due = window.unchecked > 0 and now_s >= window.closes_s
            if is_full or is_due:
                yield window.recorded
                window.recorded = window.recorded[-_OVERLAP_OPERATIONS:]
                window.unchecked = 0
            elif now_s >= window.closes_s + _IDLE_S:
                del self._windows[agent_id]

    def forget(self, agent_id: str) -> None:
        """Drop an agent's operations, so that a contradiction among them is not found again."""
        self._windows.pop(agent_id, None)


class OperationDetector:
    """Follows the recorded operations on its own thread, and finds contradictions among them. It
    checks only the agents whose component ``is_mine`` accepts.
    """

    def __init__(
        self, config: Config, is_mine: Callable[[str], bool], via: SharedConsumer | None = None
    ) -> None:
        self.type = FailureType.DATA_INCONSISTENCY
        self._is_mine = is_mine
        self._feed = FleetConsumer(config, "operations", "end", via)
        self._windows = OperationWindows()
        self._findings: dict[str, Finding] = {}
        """The latest finding of each component. The service's thread reads it."""
        self._loops = LoopThreads()

    def start(self) -> None:
        """Start the thread."""
        self._loops.every("operations", self._follow, Restart(longest_s=_RESTART_PAUSE_S), 0.0)

    def close(self) -> None:
        """Stop the thread."""
        self._loops.stop(None)
        self._feed.close()

    def findings(self, now_s: float) -> list[Finding]:
        """The contradictions of the last hour."""
        findings = tuple(self._findings.values())
        return [finding for finding in findings if _is_recent(finding.first_symptom_at)]

    def is_own(self, event: FailureEvent) -> bool:
        """Whether the failure is about recorded operations."""
        return event.subject == OPERATIONS and "counterexample" in event.context

    def cleared(self, event: FailureEvent, now_s: float) -> str:
        """The failure ends after an hour without a contradiction: only people can fix a client."""
        last = self._findings.get(event.component)
        if _is_recent(event.detected_at):
            return ""
        if last is not None and _is_recent(last.first_symptom_at):
            return ""
        return "no contradiction for an hour"

    def _follow(self) -> None:
        for message in self._feed.read(_POLL_S):
            operation = decoded(ClientOperation, message)
            offset = offset_of(message)
            # An operation that seems to begin after its own record began in a topic that has been
            # deleted since.
            if operation is None or operation.begun_offset > offset:
                continue
            if self._is_mine(agent_component(operation.agent_id)):
                recorded = RecordedOperation(offset=offset, operation=operation)
                self._windows.take(recorded, time.monotonic())
        for window in self._windows.close(time.monotonic()):
            contradiction = find_contradiction(window)
            if contradiction is not None:
                finding = _finding(contradiction)
                self._findings[finding.component] = finding
                self._windows.forget(window[0].operation.agent_id)


def _is_recent(at_ms: int) -> bool:
    return wall_ms() - at_ms < _QUIET_MS


def _describe(operation: ClientOperation) -> str:
    verb = "made" if operation.kind is OperationKind.CHANGE else "read"
    return f"{operation.node_id} {verb} version {operation.version}"


def _finding(contradiction: Contradiction) -> Finding:
    operations = [recorded.operation for recorded in contradiction.operations]
    agent_id = operations[0].agent_id
    history = ", then ".join(map(_describe, operations))
    return Finding(
        type=FailureType.DATA_INCONSISTENCY,
        component=agent_component(agent_id),
        subject=OPERATIONS,
        mark=tuple(str(recorded.offset) for recorded in contradiction.operations),
        description=f"the history of agent {agent_id} is inconsistent "
        f"({contradiction.rule}): {history}",
        first_symptom_at=max(operation.at for operation in operations),
        context={
            "agent_id": agent_id,
            "counterexample": str(contradiction.counterexample),
            "nodes": sorted({operation.node_id for operation in operations}),
            "versions": [operation.version for operation in operations],
        },
    )
