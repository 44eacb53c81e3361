"""DATA_INCONSISTENCY: no order of what clients did with an agent explains what they got.

Clients record a sample of their operations
(:mod:`headwater.producer.consistency.operation_samples`). A thread follows these records, and
checks them in short windows, agent by agent:

- acknowledged changes and STRONG reads of all clients are linearizable, by the log's clock, and
  BOUNDED reads lack no more versions than their clients were told;
- so are a single client's changes, STRONG and CAUSAL reads, by that client's clock.

If the versions that clients saw are consistent, so is any part of them. Operations may therefore be
missing: those of clients that died or record nothing, and all that came before a window.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field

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
_MOST = 1000
_KEPT = 50
_IDLE_S = 60.0
_POLL_S = 0.25
_PAUSE_S = 1.0
_QUIET_MS = 3_600_000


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
        """How many versions that were made before it began may be missing."""
        return self.operation.may_lack or 0

    def promises(self, *levels: str) -> bool:
        """Whether it is an acknowledged change, or a read at one of these levels."""
        return self.is_change or self.operation.level in levels


@dataclass(frozen=True, slots=True, kw_only=True)
class Contradiction:
    """Operations on one agent that no order explains, and the rule that they break."""

    rule: str
    operations: tuple[RecordedOperation, ...]
    counterexample: Counterexample


def find_contradiction(recorded: Sequence[RecordedOperation]) -> Contradiction | None:
    """Check operations on one agent. A record that a producer has repeated counts once."""
    first: dict[ClientOperation, RecordedOperation] = {}
    recorded = [each for each in recorded if first.setdefault(each.operation, each) is each]
    found = _check(
        "no order of the versions explains these operations",
        [each for each in recorded if each.promises(STRONG) or each.operation.may_lack is not None],
        lambda each: (each.operation.begun_offset, each.offset),
    )
    clients: defaultdict[bytes, list[RecordedOperation]] = defaultdict(list)
    for each in recorded:
        if each.promises(STRONG, CAUSAL):
            clients[each.operation.incarnation].append(each)
    for own in clients.values():
        found = found or _check(
            "a client read an older version than it had seen",
            own,
            lambda each: (each.operation.begun_us, each.operation.ended_us),
        )
    return found


def _check(
    rule: str,
    recorded: Sequence[RecordedOperation],
    span: Callable[[RecordedOperation], tuple[int, int]],
) -> Contradiction | None:
    """Check operations that promise to take effect one after the other.

    Versions are made in order, and each once. So whatever begins after another operation has
    completed sees no older version, and makes a newer one. That is enough: where it holds, the
    order of the versions explains all. Who made a version need not be known.
    """
    makers: dict[int, RecordedOperation] = {}
    by_completion = iter(sorted(recorded, key=lambda each: span(each)[1]))
    completed = next(by_completion, None)
    newest: RecordedOperation | None = None
    for each in sorted(recorded, key=lambda each: span(each)[0]):
        while completed is not None and span(completed)[1] < span(each)[0]:
            if newest is None or completed.version > newest.version:
                newest = completed
            completed = next(by_completion, None)
        rival = makers.setdefault(each.version, each) if each.is_change else each
        lacking = newest.version - each.version if newest is not None else -1
        if newest is not None and (lacking > each.may_lack or (each.is_change and not lacking)):
            rival = newest
        if rival is not each:
            shown = Counterexample(
                operations=(_as_operation(rival, *span(rival)), _as_operation(each, *span(each)))
            )
            return Contradiction(rule=rule, operations=(rival, each), counterexample=shown)
    return None


def _as_operation(recorded: RecordedOperation, invoked: int, completed: int) -> Operation:
    operation = recorded.operation
    return Operation(
        # Operations of a client may overlap, but those of a process may not.
        process=f"{operation.node_id}@{recorded.offset}",
        function=operation.kind.lower(),
        key=operation.agent_id,
        result=operation.version,
        outcome=Outcome.OK,
        invoked=invoked,
        completed=completed,
    )


@dataclass(slots=True)
class _Window:
    closes_s: float = 0.0
    new: int = 0
    recorded: list[RecordedOperation] = field(default_factory=list)


class OperationWindows:
    """The latest operations on each agent. Pure.

    A window closes two seconds after its first new operation, or at 1,000. Its last 50 belong to
    the next window, too.
    """

    def __init__(self) -> None:
        self._windows: defaultdict[str, _Window] = defaultdict(_Window)

    def take(self, recorded: RecordedOperation, now_s: float) -> None:
        """Add an operation; in the order of their offsets."""
        window = self._windows[recorded.operation.agent_id]
        if not window.new:
            window.closes_s = now_s + _WINDOW_S
        window.new += 1
        window.recorded.append(recorded)

    def close(self, now_s: float) -> Iterator[list[RecordedOperation]]:
        """The operations of each window that closes now."""
        for agent_id, window in tuple(self._windows.items()):
            if window.new >= _MOST or (window.new and now_s >= window.closes_s):
                yield window.recorded
                window.recorded, window.new = window.recorded[-_KEPT:], 0
            elif now_s >= window.closes_s + _IDLE_S:
                del self._windows[agent_id]

    def forget(self, agent_id: str) -> None:
        """Begin anew, after a contradiction was found."""
        self._windows.pop(agent_id, None)


class OperationDetector:
    """Follows the recorded operations, and reports contradictions of the agents that ``is_mine``
    accepts by their component.
    """

    def __init__(
        self, config: Config, is_mine: Callable[[str], bool], via: SharedConsumer | None = None
    ) -> None:
        self.type = FailureType.DATA_INCONSISTENCY
        self._is_mine = is_mine
        self._feed = FleetConsumer(config, "operations", "end", via)
        self._windows = OperationWindows()
        self._found: dict[str, Finding] = {}
        self._loops = LoopThreads()

    def start(self) -> None:
        """Start the thread."""
        self._loops.every("operations", self._follow, Restart(longest_s=_PAUSE_S), 0.0)

    def close(self) -> None:
        """Stop the thread."""
        self._loops.stop(None)
        self._feed.close()

    def findings(self, now_s: float) -> list[Finding]:
        """The contradictions of the last hour."""
        return [each for each in tuple(self._found.values()) if _is_recent(each.first_symptom_at)]

    def is_own(self, event: FailureEvent) -> bool:
        """Whether it is about recorded operations."""
        return event.subject == OPERATIONS and "counterexample" in event.context

    def cleared(self, event: FailureEvent, now_s: float) -> str:
        """The failure ends after an hour without a contradiction: only people can fix a client."""
        last = self._found.get(event.component)
        if _is_recent(event.detected_at) or (last and _is_recent(last.first_symptom_at)):
            return ""
        return "no contradiction for an hour"

    def _follow(self) -> None:
        for message in self._feed.read(_POLL_S):
            operation, offset = decoded(ClientOperation, message), offset_of(message)
            # An offset beyond its own is one of a topic that was deleted since.
            if operation is None or operation.begun_offset > offset:
                continue
            if self._is_mine(agent_component(operation.agent_id)):
                recorded = RecordedOperation(offset=offset, operation=operation)
                self._windows.take(recorded, time.monotonic())
        for window in self._windows.close(time.monotonic()):
            found = find_contradiction(window)
            if found is not None:
                finding = _report(found)
                self._found[finding.component] = finding
                self._windows.forget(window[0].operation.agent_id)


def _is_recent(at_ms: int) -> bool:
    return wall_ms() - at_ms < _QUIET_MS


def _report(found: Contradiction) -> Finding:
    operations = [each.operation for each in found.operations]
    agent_id = operations[0].agent_id
    shown = ", then ".join(
        f"{each.node_id} {'made' if each.kind is OperationKind.CHANGE else 'read'} version "
        f"{each.version}"
        for each in operations
    )
    return Finding(
        type=FailureType.DATA_INCONSISTENCY,
        component=agent_component(agent_id),
        subject=OPERATIONS,
        mark=tuple(str(each.offset) for each in found.operations),
        description=f"the history of agent {agent_id} is inconsistent ({found.rule}): {shown}",
        first_symptom_at=max(each.at for each in operations),
        context={
            "agent_id": agent_id,
            "counterexample": str(found.counterexample),
            "nodes": sorted({each.node_id for each in operations}),
            "versions": [each.version for each in operations],
        },
    )
