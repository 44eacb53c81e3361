"""One partition of the recovery topic: the failures that wait, and their recoveries."""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TypeGuard

import msgspec

from headwater.concurrency.clock import suspended_clock, wall_ms
from headwater.fleet.clients import partition_for
from headwater.fleet.components import agent_with_effects
from headwater.fleet.failures.alerts import condition_name
from headwater.fleet.failures.reports import is_report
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
from ..strategy import Strategy, strategy_for
from .admission import AdmissionRequest, RecoveryAdmission, is_worse
from .journal import CLEARED, RecoveryJournal, failure_of, first_result
from .recovery_run import RecoveryRun, RetryPolicy

log = logging.getLogger("headwater.strategies")

_KEPT_RESULTS = 1000
"""How many results of its own ended recoveries a partition remembers."""
_FIRST_REPEAT_S = 10.0
"""The time after taking a partition over at which its notifications are first repeated."""
_DELETE_EVERY_S = 3600.0
_RETENTION_MS = 31 * 86_400_000
"""The records of recoveries are deleted this long after their end."""
_NEVER_BLOCKED = (FailureType.NODE_FAILURE, FailureType.NETWORK_PARTITION)
"""These types are handled even while a person works on an earlier failure of the component."""

type _Problem = tuple[str, FailureType, str]


@dataclass(slots=True)
class QueuedFailure:
    """A failure that waits for its recovery, and the offset of its record."""

    failure: FailureEvent
    offset: int
    cleared: bool = False
    """Whether it has ended before its recovery started."""


@dataclass(slots=True)
class FailureQueue:
    """The failures that wait, in order for each component, and the offsets from which another
    instance must read if this one ends. Pure.
    """

    _waiting: dict[str, deque[QueuedFailure]] = field(default_factory=dict)
    """By component. No queue is empty."""
    _by_id: dict[str, QueuedFailure] = field(default_factory=dict)
    _held_offsets: dict[int, str] = field(default_factory=dict)
    """The offsets that a successor must read again, each with the id under which it is released."""

    def add(self, failure: FailureEvent, offset: int) -> None:
        """Add a failure. A node failure comes before the other types of the same component."""
        queued = QueuedFailure(failure, offset)
        queue = self._waiting.setdefault(failure.component, deque())
        if failure.type is FailureType.NODE_FAILURE:
            node_failures = sum(1 for other in queue if other.failure.type is failure.type)
            queue.insert(node_failures, queued)
        else:
            queue.append(queued)
        self._by_id[failure.failure_id] = queued
        self._held_offsets[offset] = failure.failure_id

    def find(self, failure_id: str) -> QueuedFailure | None:
        """A waiting failure by its id."""
        return self._by_id.get(failure_id)

    def heads(
        self,
        busy: Collection[str],
        is_blocked: Callable[[FailureEvent], bool],
        strategies: Sequence[Strategy] = (),
    ) -> Iterator[tuple[AdmissionRequest, QueuedFailure]]:
        """For each component that is not ``busy``, its first failure that is not blocked, with the
        request to start its recovery.
        """
        for component, queue in self._waiting.items():
            if component in busy:
                continue
            first = next((queued for queued in queue if not is_blocked(queued.failure)), None)
            if first is None:
                continue
            strategy = strategy_for(strategies, first.failure)
            request = AdmissionRequest(
                component=component,
                # A flood of reports must not delay the failures of the built-in detectors.
                severity=Severity.LOW if is_report(first.failure) else first.failure.severity,
                number=first.offset,
                priority=0 if strategy is None else strategy.priority,
            )
            yield request, first

    def take(self, queued: QueuedFailure) -> None:
        """Remove a failure whose recovery starts. Its offset stays held until :meth:`release`."""
        component = queued.failure.component
        self._waiting[component].remove(queued)
        if not self._waiting[component]:
            del self._waiting[component]
        del self._by_id[queued.failure.failure_id]

    def hold(self, offset: int, failure_id: str) -> None:
        """Keep an offset from being committed until the failure's recovery has ended."""
        self._held_offsets[offset] = failure_id

    def release(self, failure_id: str) -> None:
        """Release the offsets of a failure."""
        self._held_offsets = {
            offset: holder for offset, holder in self._held_offsets.items() if holder != failure_id
        }

    def next_offset(self, read: int) -> int:
        """The offset from which another instance must read; ``read`` is the next one to read
        here.
        """
        return min(self._held_offsets, default=read)

    def __len__(self) -> int:
        return len(self._by_id)


@dataclass(frozen=True, slots=True, kw_only=True)
class RunFactory:
    """Creates recoveries."""

    shared: ServiceContext
    strategies: Sequence[Strategy]
    escalator: Escalator
    patience: RetryPolicy

    def create(self, result: RecoveryResult, *, resumed: bool) -> RecoveryRun:
        """A recovery for this record, which has yet to be started."""
        journal = RecoveryJournal(self.shared.sender, result, node_id=self.shared.config.node_id)
        strategy = self._strategy_for(result)
        return RecoveryRun(
            self.shared, journal, strategy, self.escalator, self.patience, resumed=resumed
        )

    def _strategy_for(self, result: RecoveryResult) -> Strategy | None:
        """The strategy that a record names, or else the one for its failure."""
        # An older release may have recorded a built-in strategy for a report.
        for strategy in () if is_report(result) else self.strategies:
            if strategy.name == result.strategy:
                return strategy
        return strategy_for(self.strategies, failure_of(result))


def _early_id(failure: FailureEvent, offset: int) -> str:
    """The id under which the offset of an early record is held. It is unique to the record, so that
    its release leaves the failure's other offsets held.
    """
    return f"{failure.failure_id}@{offset}"


def _problem_of(failure: FailureEvent) -> _Problem:
    """While a failure is escalated, other failures of the same problem wait. Users' detectors are
    independent of each other, so each subject of a report is a problem of its own.
    """
    return failure.component, failure.type, failure.subject if is_report(failure) else ""


def _is_blocked(escalated: Collection[_Problem], failure: FailureEvent) -> bool:
    """Whether a failure must wait, because an earlier one with the same problem is escalated."""
    if failure.type in _NEVER_BLOCKED:
        return False
    if agent_with_effects(failure.component) is not None:
        return False  # the open alert names other effects, and lasts while the agent is stopped
    return _problem_of(failure) in escalated


def _is_resolved(escalation: Escalation | None) -> TypeGuard[Escalation]:
    return escalation is not None and escalation.status is EscalationStatus.RESOLVED


class RecoveryPartition:
    """The failures of a partition that this instance owns. For the service's main thread.

    It starts nothing until the same partition of ``outcomes`` was read up to ``outcomes_end``.
    Those records show which recoveries a previous owner has begun or ended.
    """

    def __init__(
        self, number: int, factory: RunFactory, admission: RecoveryAdmission, outcomes_end: int
    ) -> None:
        self.number = number
        self.read = -1
        """The next offset to read, which the service sets; -1 before the first record."""
        self.runs: dict[str, RecoveryRun] = {}
        """By failure id. A run whose thread has ended stays until the next :meth:`tend`."""
        self._factory = factory
        self._fleet = factory.shared.fleet
        self._admission = admission
        self._outcomes_end = outcomes_end
        self._ready = False
        """Whether the outcomes were read up to ``_outcomes_end``."""
        self._early: list[tuple[FailureEvent, int]] = []
        """The records that arrived before it was ready, with their offsets."""
        self._queue = FailureQueue()
        self._ended: dict[str, RecoveryResult] = {}
        """The latest results of this instance, which may not have been read from the topic yet."""
        self._repeat_due_s = suspended_clock() + _FIRST_REPEAT_S
        self._delete_due_s = suspended_clock()

    @property
    def next_offset(self) -> int:
        """The offset from which another instance must read; -1 if nothing was read."""
        return self._queue.next_offset(self.read)

    @property
    def waiting(self) -> int:
        """The number of failures that wait."""
        return len(self._queue) + len(self._early)

    @property
    def is_idle(self) -> bool:
        """Whether no recovery runs or waits."""
        return self._ready and not self.runs and not self.waiting

    def take(self, failure: FailureEvent, offset: int) -> None:
        """Handle a record of the detectors."""
        if not self._ready:
            self._early.append((failure, offset))
            self._queue.hold(offset, _early_id(failure, offset))
            return
        run = self.runs.get(failure.failure_id)
        queued = self._queue.find(failure.failure_id)
        if run is not None and not run.ended:
            if failure.resolved:
                # The end is not in the outcomes yet, so a successor must read this record again.
                run.context.clear()
                self._queue.hold(offset, failure.failure_id)
            else:
                run.update_failure(failure)
        elif queued is not None and failure.resolved and is_report(failure):
            # Skipping it in its turn would delay the agent's next report by the rate limit.
            self._queue.take(queued)
            self._queue.release(failure.failure_id)
        elif queued is not None:
            if failure.resolved:
                queued.cleared = True
            self._queue.hold(offset, failure.failure_id)
        else:
            self._take_inactive(failure, offset)

    def tend(self, running: Sequence[Severity]) -> None:
        """Remove the recoveries that have ended, and start those that may start now. ``running``
        has the severity of each recovery that is in progress on this instance.
        """
        if not self._ready:
            if self._fleet.outcomes_read(self.number) < self._outcomes_end:
                return
            self._become_ready()
        self._remove_ended_runs()
        self._start_admitted(running)
        if suspended_clock() >= self._repeat_due_s:
            self._repeat_notifications()
        if suspended_clock() >= self._delete_due_s:
            self._delete_old_records()

    def _remove_ended_runs(self) -> None:
        for failure_id, run in list(self.runs.items()):
            if not run.ended:
                continue
            del self.runs[failure_id]
            self._ended[failure_id] = run.journal.result
            if len(self._ended) > _KEPT_RESULTS:
                oldest = next(iter(self._ended))
                del self._ended[oldest]
            self._queue.release(failure_id)
            self._follow_up_escalated(run)

    def on_escalation(self, escalation: Escalation) -> None:
        """Handle a change of an escalation. If a person made it, the others are notified."""
        if not self._owns(escalation):
            return
        if escalation.by.startswith("user:"):
            self._factory.escalator.notify_later(escalation)
        self._resume_if_resolved(escalation)

    def _delete_old_records(self) -> None:
        """Write tombstones for the recoveries and the conditions that ended long ago. A recovery
        stays while its escalation is open.
        """
        self._delete_due_s = suspended_clock() + _DELETE_EVERY_S
        sender = self._factory.shared.sender
        # A clock that is ahead of the brokers' must not delete anything early.
        ahead_ms = max(broker_clock(self._factory.shared.config).skew.proven_ms, 0)
        cutoff_ms = wall_ms() - ahead_ms - _RETENTION_MS
        for result in self._fleet.outcomes(self.number):
            escalation = self._fleet.escalation(result.failure_id)
            if result.status in UNDER_WAY or not 0 < result.finished_at < cutoff_ms:
                continue
            if escalation is not None and escalation.status is EscalationStatus.OPEN:
                continue
            sender.send("outcomes", result.failure_id, None, by=result.component)
            if _is_resolved(escalation):
                sender.send("escalations", result.failure_id, None)
        # The escalation of a condition has no recovery with which it would be deleted.
        for escalation in filter(self._owns, self._fleet.escalations()):
            is_old = _is_resolved(escalation) and escalation.updated_at < cutoff_ms
            if is_old and condition_name(escalation):
                sender.send("escalations", escalation.failure_id, None)

    def _owns(self, escalation: Escalation) -> bool:
        return partition_for("recovery", escalation.component) == self.number

    def _repeat_notifications(self) -> None:
        """Repeat the notifications that were not delivered, or whose alerts would expire."""
        self._repeat_due_s = suspended_clock() + REPEAT_S
        for escalation in filter(self._owns, self._fleet.escalations()):
            self._factory.escalator.notify_later(escalation, again=True)

    def _follow_up_escalated(self, run: RecoveryRun) -> None:
        """Handle what happened while an escalated recovery was ending: a person has resolved the
        escalation, or the failure has cleared.
        """
        result = run.journal.result
        if result.status is not RecoveryStatus.ESCALATED:
            return
        escalation = self._fleet.escalation(result.failure_id)
        if _is_resolved(escalation):
            self._resume_if_resolved(escalation, result)
        elif run.cleared_late:
            self._clear_escalated(result)

    def _resume_if_resolved(
        self, escalation: Escalation, result: RecoveryResult | None = None
    ) -> None:
        """Start the recovery of an escalated failure again, if a person has resolved it."""
        result = result or self._fleet.outcome(escalation.failure_id)
        if not self._ready or not _is_resolved(escalation):
            return
        if result is None or result.status is not RecoveryStatus.ESCALATED:
            return
        if result.failure_id in self.runs:
            return  # `_follow_up_escalated` checks again once the run has ended
        if is_report(result):  # no detector may be left to clear it, so a person ends it
            self._clear_escalated(result)
            return
        run = self._factory.create(result, resumed=True)
        run.begin_anew()
        self._start(run)

    def await_outcomes(self, outcomes_end: int) -> None:
        """Start nothing until the outcomes were read up to this offset."""
        self._outcomes_end = outcomes_end
        self._ready = False

    def knows(self, result: RecoveryResult) -> bool:
        """Whether this instance knows more of a recovery than ``result``, which another instance
        has written: the recovery runs here, or it has ended here and ``result`` says that it runs.
        If so, ``result`` must be replaced by :meth:`write_again`.
        """
        if result.failure_id in self._ended:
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
            sender = self._factory.shared.sender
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

    def _become_ready(self) -> None:
        """Continue the recoveries that the outcomes show as unfinished, and then handle the records
        that arrived early.
        """
        self._ready = True
        for result in self._fleet.outcomes(self.number):
            if result.failure_id in self.runs:
                continue
            if result.status is RecoveryStatus.RUNNING:
                if result.failure_id in self._ended:
                    continue  # it has ended here, so this record is outdated
                log.info("recovery %s resumes on this instance", result.failure_id)
                self._start(self._factory.create(result, resumed=True))
            elif result.status is RecoveryStatus.ESCALATED:
                escalation = self._fleet.escalation(result.failure_id)
                if escalation is not None:
                    self._resume_if_resolved(escalation)
        early, self._early = self._early, []
        for failure, offset in early:
            self._queue.release(_early_id(failure, offset))
            self.take(failure, offset)

    def _take_inactive(self, failure: FailureEvent, offset: int) -> None:
        """Handle a record of a failure whose recovery neither runs nor waits."""
        result = self._last_result(failure.failure_id)
        if result is None:
            if not failure.resolved:
                self._queue.add(failure, offset)
                self._supersede(failure)
        elif failure.resolved:
            if result.status is RecoveryStatus.ESCALATED:
                self._queue.hold(offset, failure.failure_id)
                self._clear_escalated(result)
        else:
            # A more severe record means that the failure has come back. Any other is a duplicate.
            has_come_back = is_worse(failure.severity, than=result.severity)
            if has_come_back and result.status is RecoveryStatus.SUCCEEDED:
                self._queue.add(failure, offset)

    def _last_result(self, failure_id: str) -> RecoveryResult | None:
        """The newest known record of a recovery that is not running here."""
        run = self.runs.get(failure_id)
        if run is not None:  # it has just ended
            return run.journal.result
        return self._ended.get(failure_id) or self._fleet.outcome(failure_id)

    def _supersede(self, failure: FailureEvent) -> None:
        """If a node has failed, end the recoveries of its other types of failure."""
        if failure.type is not FailureType.NODE_FAILURE:
            return
        for run in self.runs.values():
            other = run.journal.result
            if other.component == failure.component and other.type is not failure.type:
                run.context.supersede(failure.failure_id)

    def _clear_escalated(self, result: RecoveryResult) -> None:
        """Run an escalated recovery to its end, because its failure has cleared."""
        run = self._factory.create(result, resumed=True)
        run.end_cleared()
        self._start(run)

    def _start_admitted(self, running: Sequence[Severity]) -> None:
        if not self._queue:
            return
        busy = {run.component for run in self.runs.values()}
        is_blocked = partial(_is_blocked, self._escalated_problems())
        heads = dict(self._queue.heads(busy, is_blocked, self._factory.strategies))
        if heads:
            for request in self._admission.admit(heads, running, suspended_clock()):
                self._start_new(heads[request])

    def _escalated_problems(self) -> set[_Problem]:
        """The problems of the escalated failures that a person has yet to resolve."""
        problems = set()
        stored = {result.failure_id: result for result in self._fleet.outcomes(self.number)}
        # The outcome of a recovery that has just ended may not have been read yet.
        for result in (stored | self._ended).values():
            if result.status is RecoveryStatus.ESCALATED:
                escalation = self._fleet.escalation(result.failure_id)
                if escalation is not None and escalation.status is not EscalationStatus.RESOLVED:
                    problems.add(_problem_of(failure_of(result)))
        return problems

    def _start_new(self, queued: QueuedFailure) -> None:
        self._queue.take(queued)
        now = wall_ms()
        result = first_result(queued.failure, now)
        if queued.cleared:
            cleared = RecoveryStep(name=CLEARED, state=StepState.DONE, began_at=now, ended_at=now)
            result = msgspec.structs.replace(result, steps=[*result.steps, cleared])
        self._start(self._factory.create(result, resumed=False))

    def _start(self, run: RecoveryRun) -> None:
        self.runs[run.failure_id] = run
        run.start()
