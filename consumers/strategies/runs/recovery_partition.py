"""One partition of the recovery topic: the failures that wait, and their recoveries."""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field

import msgspec

from headwater.concurrency.clock import suspended_clock, wall_ms
from headwater.fleet.clients import partition_for
from headwater.fleet.components import agent_with_effects
from headwater.fleet.failures.alerts import condition_name
from headwater.fleet.records import (
    UNDER_WAY,
    Escalation,
    EscalationStatus,
    FailureEvent,
    FailureType,
    RecoveryResult,
    RecoveryStatus,
    RecoveryStep,
    Severity,
    StepState,
)
from headwater.kafka.health.broker_clock import broker_clock

from ..alerts.delivery import REPEAT_S
from ..alerts.escalation import Escalator
from ..context import ServiceContext
from ..strategy import Strategy, choose
from .admission import AdmissionRequest, RecoveryAdmission, is_worse
from .journal import CLEARED, RecoveryJournal, first_result
from .recovery_run import RecoveryRun, RetryPolicy


@dataclass(slots=True)
class QueuedFailure:
    """A failure that waits. ``cleared`` says that it ended before its recovery started."""

    failure: FailureEvent
    offset: int
    cleared: bool = False


@dataclass(slots=True)
class FailureQueue:
    """The failures that wait, in order for each component, and the offsets from which another
    instance must read if this one ends. Pure.
    """

    _waiting: dict[str, deque[QueuedFailure]] = field(default_factory=dict)
    _by_id: dict[str, QueuedFailure] = field(default_factory=dict)
    _held: dict[int, str] = field(default_factory=dict)

    def add(self, failure: FailureEvent, offset: int) -> None:
        """Add a failure. That of a node comes before others of the same node."""
        queued = QueuedFailure(failure, offset)
        queue = self._waiting.setdefault(failure.component, deque())
        if failure.type is FailureType.NODE_FAILURE:
            queue.insert(sum(each.failure.type is failure.type for each in queue), queued)
        else:
            queue.append(queued)
        self._by_id[failure.failure_id] = queued
        self._held[offset] = failure.failure_id

    def find(self, failure_id: str) -> QueuedFailure | None:
        """A waiting failure by its id."""
        return self._by_id.get(failure_id)

    def heads(
        self,
        busy: Collection[str],
        held: Callable[[FailureEvent], bool],
        strategies: Sequence[Strategy] = (),
    ) -> Iterator[tuple[AdmissionRequest, QueuedFailure]]:
        """Of each component without a recovery in progress the first failure that is not held."""
        for component, queue in self._waiting.items():
            free = (each for each in queue if not held(each.failure))
            if component not in busy and (first := next(free, None)) is not None:
                strategy = choose(strategies, first.failure.type)
                yield (
                    AdmissionRequest(
                        component=component,
                        severity=first.failure.severity,
                        number=first.offset,
                        priority=0 if strategy is None else strategy.priority,
                    ),
                    first,
                )

    def take(self, queued: QueuedFailure) -> None:
        """Remove a failure whose recovery starts."""
        component = queued.failure.component
        self._waiting[component].remove(queued)
        if not self._waiting[component]:
            del self._waiting[component]
        del self._by_id[queued.failure.failure_id]

    def hold(self, offset: int, failure_id: str) -> None:
        """Keep an offset until the failure's recovery has ended."""
        self._held[offset] = failure_id

    def release(self, failure_id: str) -> None:
        """Release the offsets of a failure."""
        self._held = {at: each for at, each in self._held.items() if each != failure_id}

    def next_offset(self, read: int) -> int:
        """The offset from which another instance must read; ``read`` is the next one to read
        here.
        """
        return min(self._held, default=read)

    def __len__(self) -> int:
        return len(self._by_id)


log = logging.getLogger("headwater.strategies")

_ENDED = 1000
_TAKEN_OVER_S = 10.0
_FORGET_S = 3600.0
_KEPT_MS = 31 * 86_400_000
# These are handled even while a person works on an earlier failure of the component.
_NEVER_HELD = (FailureType.NODE_FAILURE, FailureType.NETWORK_PARTITION)


@dataclass(frozen=True, slots=True, kw_only=True)
class RunFactory:
    """Creates recoveries."""

    shared: ServiceContext
    strategies: Sequence[Strategy]
    escalator: Escalator
    patience: RetryPolicy

    def run(self, result: RecoveryResult, *, resumed: bool) -> RecoveryRun:
        """A recovery with the strategy that its record names, or with the one for its type."""
        named = [s for s in self.strategies if s.name == result.strategy]
        return RecoveryRun(
            self.shared,
            RecoveryJournal(self.shared.sender, result, node_id=self.shared.config.node_id),
            named[0] if named else choose(self.strategies, result.type),
            self.escalator,
            self.patience,
            resumed=resumed,
        )


class RecoveryPartition:
    """The failures of a partition that this instance owns. For its main thread."""

    def __init__(
        self, number: int, making: RunFactory, admission: RecoveryAdmission, needed: int
    ) -> None:
        self.number = number
        self.read = -1
        self.runs: dict[str, RecoveryRun] = {}
        self._making = making
        self._fleet = making.shared.fleet
        self._admission = admission
        # Start nothing before the outcomes were read up to this offset.
        self._needed = needed
        self._ready = False
        self._early: list[tuple[FailureEvent, int]] = []
        self._queues = FailureQueue()
        # Results of this instance, which may not have been read from the topic yet.
        self._ended: dict[str, RecoveryResult] = {}
        self._repeat_s = suspended_clock() + _TAKEN_OVER_S
        self._forget_s = suspended_clock()

    @property
    def next_offset(self) -> int:
        """The offset from which another instance must read; -1 if nothing was read."""
        return self._queues.next_offset(self.read)

    @property
    def waiting(self) -> int:
        """The number of failures that wait."""
        return len(self._queues) + len(self._early)

    @property
    def is_idle(self) -> bool:
        """Whether no recovery runs or waits."""
        return self._ready and not self.runs and not self.waiting

    def take(self, failure: FailureEvent, offset: int) -> None:
        """Handle a record of the detectors."""
        if not self._ready:
            self._early.append((failure, offset))
            self._queues.hold(offset, f"{failure.failure_id}@{offset}")
            return
        run, queued = self.runs.get(failure.failure_id), self._queues.find(failure.failure_id)
        if run is not None and not run.ended:
            if failure.resolved:
                run.context.clear()
                self._queues.hold(offset, failure.failure_id)
            else:
                run.update_failure(failure)
        elif queued is not None:
            queued.cleared = queued.cleared or failure.resolved
            self._queues.hold(offset, failure.failure_id)
        else:
            self._take_new(failure, offset)

    def tend(self, running: Sequence[Severity]) -> None:
        """Start the recoveries that may start now, while those of the severities ``running`` are in
        progress, and remove those that have ended.
        """
        if not self._ready:
            if self._fleet.outcomes_read(self.number) < self._needed:
                return
            self._begin()
        for failure_id, run in list(self.runs.items()):
            if run.ended:
                del self.runs[failure_id]
                self._ended[failure_id] = run.journal.result
                if len(self._ended) > _ENDED:
                    del self._ended[next(iter(self._ended))]
                self._queues.release(failure_id)
                self._settle_escalated(run)
        self._admit(running)
        if suspended_clock() >= self._repeat_s:
            self._repeat()
        if suspended_clock() >= self._forget_s:
            self._forget()

    def on_escalation(self, escalation: Escalation) -> None:
        """Handle a change of an escalation. Other people are notified of what a person changed."""
        if not self._has(escalation):
            return
        if escalation.by.startswith("user:"):
            self._making.escalator.notify_later(escalation)
        self._resume(escalation)

    def _forget(self) -> None:
        """Delete the records of recoveries that ended long ago."""
        self._forget_s = suspended_clock() + _FORGET_S
        ahead_ms = max(broker_clock(self._making.shared.config).skew.proven_ms, 0)
        before, sender = wall_ms() - ahead_ms - _KEPT_MS, self._making.shared.sender
        for result in self._fleet.outcomes(self.number):
            escalation = self._fleet.escalation(result.failure_id)
            if result.status in UNDER_WAY or not 0 < result.finished_at < before:
                continue
            if escalation is not None and escalation.status is EscalationStatus.OPEN:
                continue
            sender.send("outcomes", result.failure_id, None, by=result.component)
            if escalation is not None and escalation.status is EscalationStatus.RESOLVED:
                sender.send("escalations", result.failure_id, None)
        for each in filter(self._has, self._fleet.escalations()):
            over = each.status is EscalationStatus.RESOLVED and each.updated_at < before
            if over and condition_name(each):
                sender.send("escalations", each.failure_id, None)

    def _has(self, escalation: Escalation) -> bool:
        return partition_for("recovery", escalation.component) == self.number

    def _repeat(self) -> None:
        """Repeat the notifications that were not delivered, or whose alerts would expire."""
        self._repeat_s = suspended_clock() + REPEAT_S
        for escalation in filter(self._has, self._fleet.escalations()):
            self._making.escalator.notify_later(escalation, again=True)

    def _settle_escalated(self, run: RecoveryRun) -> None:
        """Handle what came while the recovery was ending: a person has resolved the escalation, or
        the failure has cleared.
        """
        result = run.journal.result
        if result.status is not RecoveryStatus.ESCALATED:
            return
        escalation = self._fleet.escalation(result.failure_id)
        if escalation is not None and escalation.status is EscalationStatus.RESOLVED:
            self._resume(escalation, result)
        elif run.cleared_late:
            self._clear_escalated(result)

    def _resume(self, escalation: Escalation, result: RecoveryResult | None = None) -> None:
        """Start the recovery of an escalated failure again, after a person has resolved it."""
        result = result or self._fleet.outcome(escalation.failure_id)
        if (
            self._ready
            and result is not None
            and result.status is RecoveryStatus.ESCALATED
            and escalation.status is EscalationStatus.RESOLVED
            and result.failure_id not in self.runs
        ):
            run = self._making.run(result, resumed=True)
            run.begin_anew()
            self._start(run)

    def await_outcomes(self, needed: int) -> None:
        """Start nothing until the outcomes were read up to this offset."""
        self._needed = needed
        self._ready = False

    def knows(self, result: RecoveryResult) -> bool:
        """Whether another instance's record of one of these recoveries is older than what is known
        here.
        """
        ended = self._ended.get(result.failure_id)
        if ended is not None:
            return result.status is RecoveryStatus.RUNNING
        return result.failure_id in self.runs

    def write_again(self, result: RecoveryResult) -> None:
        """Write a recovery's record again, after a previous owner of the partition has overwritten
        it.
        """
        log.warning(
            "recovery %s: the outcome that %s wrote is outdated; writing it again",
            result.failure_id,
            result.handled_by,
        )
        ended = self._ended.get(result.failure_id)
        if ended is not None:
            sender = self._making.shared.sender
            sender.send("outcomes", ended.failure_id, ended, by=ended.component)
        elif result.failure_id in self.runs:
            self.runs[result.failure_id].journal.write()

    def close(self, timeout_s: float) -> None:
        """End every recovery at its next step, so that another instance can continue."""
        for run in self.runs.values():
            run.context.hand_over()
        deadline = time.monotonic() + timeout_s
        for run in self.runs.values():
            run.join(max(0.0, deadline - time.monotonic()))

    def _begin(self) -> None:
        self._ready = True
        for result in self._fleet.outcomes(self.number):
            if result.failure_id in self.runs:
                continue
            if result.status is RecoveryStatus.RUNNING:
                if result.failure_id in self._ended:
                    continue
                log.info("recovery %s resumes on this instance", result.failure_id)
                self._start(self._making.run(result, resumed=True))
            elif result.status is RecoveryStatus.ESCALATED:
                escalation = self._fleet.escalation(result.failure_id)
                if escalation is not None:
                    self._resume(escalation)
        early, self._early = self._early, []
        for failure, offset in early:
            self._queues.release(f"{failure.failure_id}@{offset}")
            self.take(failure, offset)

    def _take_new(self, failure: FailureEvent, offset: int) -> None:
        run = self.runs.get(failure.failure_id)
        known = (
            run.journal.result  # it has just ended
            if run is not None
            else self._ended.get(failure.failure_id) or self._fleet.outcome(failure.failure_id)
        )
        if known is None:
            if not failure.resolved:
                self._queues.add(failure, offset)
                self._supersede(failure)
        elif failure.resolved and known.status is RecoveryStatus.ESCALATED:
            self._queues.hold(offset, failure.failure_id)
            self._clear_escalated(known)
        elif (
            known.status is RecoveryStatus.SUCCEEDED
            and not failure.resolved
            and is_worse(failure.severity, known.severity)  # it has come back
        ):
            self._queues.add(failure, offset)

    def _supersede(self, failure: FailureEvent) -> None:
        """End the other recoveries for a node that has failed."""
        if failure.type is not FailureType.NODE_FAILURE:
            return
        for run in self.runs.values():
            other = run.journal.result
            if other.component == failure.component and other.type is not failure.type:
                run.context.supersede(failure.failure_id)

    def _clear_escalated(self, known: RecoveryResult) -> None:
        run = self._making.run(known, resumed=True)
        run.end_cleared()
        self._start(run)

    def _admit(self, running: Sequence[Severity]) -> None:
        busy = {run.component for run in self.runs.values()}
        heads = dict(self._queues.heads(busy, self._held, self._making.strategies))
        if heads:
            for waiting in self._admission.admit(heads, running, suspended_clock()):
                self._start_new(heads[waiting])

    def _held(self, failure: FailureEvent) -> bool:
        """Whether automation waits, because a person handles the same failure of the component."""
        if failure.type in _NEVER_HELD:
            return False
        if agent_with_effects(failure.component) is not None:
            return False  # the open alert names other effects, and lasts while the agent is stopped
        for result in self._fleet.outcomes(self.number):
            if (
                result.component == failure.component
                and result.type is failure.type
                and result.status is RecoveryStatus.ESCALATED
            ):
                escalation = self._fleet.escalation(result.failure_id)
                if escalation is not None and escalation.status is not EscalationStatus.RESOLVED:
                    return True
        return False

    def _start_new(self, queued: QueuedFailure) -> None:
        self._queues.take(queued)
        now = wall_ms()
        result = first_result(queued.failure, now)
        if queued.cleared:
            over = RecoveryStep(name=CLEARED, state=StepState.DONE, began_at=now, ended_at=now)
            result = msgspec.structs.replace(result, steps=[*result.steps, over])
        self._start(self._making.run(result, resumed=False))

    def _start(self, run: RecoveryRun) -> None:
        self.runs[run.failure_id] = run
        run.start()
