"""One recovery in progress: repeats the strategy until it succeeds or the failure is escalated."""

from __future__ import annotations

import dataclasses
import logging
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from headwater.concurrency.clock import back_off, back_offs
from headwater.diagnostics.crash_points import crash_point
from headwater.diagnostics.text import error_text
from headwater.diagnostics.tracing import span
from headwater.errors import HeadwaterError, RetryableError
from headwater.fleet.components import NotAnAgent
from headwater.fleet.failures.reports import is_report, shown_description
from headwater.fleet.records import FailureEvent, RecoveryStatus, RecoveryStep, Severity, StepState

from ..alerts.escalation import Escalator
from ..context import HandedOver, RecoveryContext, ServiceContext, Superseded
from ..strategy import Strategy, StrategyResult, why_unhandled
from .journal import MUST_FINISH, RESULT, TO_ACKNOWLEDGE, RecoveryJournal, Unrecorded, failure_of

log = logging.getLogger("headwater.strategies")

_ANEW = "anew"
"""The name of the steps that mark where the count of attempts begins again."""
# The pauses before a recovery continues after an error that does not count as a failed attempt.
_FIRST_PAUSE_S = 0.5
_LONGEST_PAUSE_S = 10.0


@dataclass(frozen=True, slots=True, kw_only=True)
class RetryPolicy:
    """The number of attempts, and the wait between them, which doubles each time."""

    attempts: int = 3
    first_s: float = 1.0
    longest_s: float = 60.0

    def wait_s(self, attempts: int) -> float:
        """The wait after a number of attempts."""
        return back_off(attempts, self.first_s, self.longest_s)


class RecoveryRun:
    """Runs a strategy on its own thread. ``strategy`` is None if none handles the failure."""

    def __init__(
        self,
        shared: ServiceContext,
        journal: RecoveryJournal,
        strategy: Strategy | None,
        escalator: Escalator,
        retries: RetryPolicy,
        *,
        resumed: bool,
    ) -> None:
        self._shared = shared
        self.journal = journal
        self._strategy = strategy
        self._escalator = escalator
        self._retries = retries
        self._resumed = resumed
        """Whether the recovery continues from its record, and does not begin."""
        self.cleared_late = False
        """Whether the failure cleared while the recovery was being escalated. If so, its partition
        runs it once more, to close the escalation.
        """
        self.context = self._new_context()
        """The context of the present attempt. Each attempt has a new one."""
        self._thread = threading.Thread(
            target=self._run, name=f"recovery-{journal.result.failure_id[:8]}", daemon=True
        )

    @property
    def failure_id(self) -> str:
        """The id of the failure."""
        return self.journal.result.failure_id

    @property
    def component(self) -> str:
        """The component that failed."""
        return self.journal.result.component

    @property
    def ended(self) -> bool:
        """Whether its thread has ended."""
        return self._thread.ident is not None and not self._thread.is_alive()

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def join(self, timeout_s: float) -> None:
        """Wait for the end of the thread."""
        if self._thread.ident is not None:
            self._thread.join(timeout_s)

    def begin_anew(self) -> None:
        """Prepare new attempts, after a person has resolved the escalation, or for
        :meth:`end_cleared`. Call it before :meth:`start`.
        """
        attempt = self.journal.result.attempt + 1
        self.journal.note(f"{_ANEW}.{attempt}", {"first_attempt": attempt})
        self.journal.update(
            attempt=attempt, status=RecoveryStatus.RUNNING, finished_at=0, error="", message=""
        )
        self.context = self._new_context()

    def update_failure(self, failure: FailureEvent) -> None:
        """Handle a further record of the failure: escalate at once if it has become critical."""
        was_critical = self.journal.result.severity is Severity.CRITICAL
        if failure.severity is Severity.CRITICAL and not was_critical:
            self.journal.update(severity=failure.severity)
            self.journal.audit("failure.grew", failure.description)
            threading.Thread(target=self._escalate_critical, daemon=True).start()

    def end_cleared(self) -> None:
        """Prepare the end of an escalated recovery whose failure has cleared. A strategy that must
        finish gets new attempts first.
        """
        if self._must_finish:
            self.begin_anew()
        self.journal.update(status=RecoveryStatus.RUNNING, finished_at=0)
        self.context.clear()

    @property
    def _must_finish(self) -> bool:
        return self.journal.step(MUST_FINISH) is not None

    def _new_context(self) -> RecoveryContext:
        result = self.journal.result
        return RecoveryContext(
            self._shared,
            failure_of(result),
            self.journal,
            result.attempt,
            self._escalate,
            after_person=self._first_attempt() > 1,
        )

    def _first_attempt(self) -> int:
        """The first attempt since the recovery last began anew."""
        restarts = [step for step in self.journal.result.steps if step.name.startswith(f"{_ANEW}.")]
        return max((step.detail["first_attempt"] for step in restarts), default=1)

    def _escalate(self, message: str) -> None:
        self._escalator.open(self.journal, message, wait=False)

    def _run(self) -> None:
        pauses = back_offs(_FIRST_PAUSE_S, _LONGEST_PAUSE_S)
        while True:
            try:
                if self._resumed:
                    # Write nothing if another instance has taken over meanwhile.
                    with suppress(Superseded):  # `_recover` records that as the recovery's end
                        self.context.check()
                self._recover()
                return
            except HandedOver:
                log.info("recovery %s was taken over by another instance", self.failure_id)
                return
            except HeadwaterError as error:
                # After a pause, the recovery continues from its record.
                level = logging.WARNING if isinstance(error, RetryableError) else logging.ERROR
                log.log(level, "recovery %s is delayed: %s", self.failure_id, error)
                time.sleep(next(pauses))
                self._resumed = True
            except Exception as error:
                log.error("recovery %s: ended by an internal error", self.failure_id, exc_info=True)
                self._end_after_bug(error)
                return

    def _end_after_bug(self, error: Exception) -> None:
        fault = StrategyResult(
            success=False,
            message="an internal error of Headwater ended the recovery",
            error=error_text(error),
        )
        try:
            self._end_escalated(fault)
        except (HeadwaterError, HandedOver, Superseded) as why:
            log.error("recovery %s: escalation failed: %s", self.failure_id, why)

    def _recover(self) -> None:
        journal = self.journal
        result = journal.result
        name = "" if self._strategy is None else self._strategy.name
        journal.update(strategy=name)
        if self._resumed:
            journal.audit(
                "recovery.resumed", f"the strategy {name} resumed attempt {result.attempt}"
            )
        else:
            journal.audit(
                "recovery.begun",
                f"the strategy {name} began the recovery" if name else "no strategy handles it",
                {"strategy": name, "severity": result.severity},
            )
        crash_point("strategy.begun")
        try:
            if self._can_skip():
                self._finish(RecoveryStatus.SKIPPED, "the failure has cleared")
            else:
                self._run_attempts()
        except Superseded as covering_failure:
            self._finish(RecoveryStatus.SKIPPED, f"superseded by failure {covering_failure}")

    def _can_skip(self) -> bool:
        """Whether the failure has cleared, and the strategy has nothing to finish or to undo."""
        if not self.context.cleared or self._must_finish:
            return False
        return not self._has_unfinished_attempt()

    def _has_unfinished_attempt(self) -> bool:
        """Whether an attempt has recorded steps, but no result yet."""
        begun = set()
        finished = set()
        for step in self.journal.result.steps:
            attempt, _, _ = step.name.partition(".")
            if step.name[0].isdigit():
                begun.add(attempt)
            if step.name.endswith(f".{RESULT}"):
                finished.add(attempt)
        return bool(begun - finished)

    def _run_attempts(self) -> None:
        """Make attempts until one succeeds, the failure clears, or it has to be escalated."""
        if self.journal.result.severity is Severity.CRITICAL and self._strategy is not None:
            self._escalate_critical()
        while True:
            result = self._attempt()
            if result.success:
                self._finish(RecoveryStatus.SUCCEEDED, result.message)
                return
            attempt = self.journal.result.attempt
            attempts_made = attempt - self._first_attempt() + 1
            if self._is_retry_needless(result):
                self._finish(
                    RecoveryStatus.SKIPPED, f"the failure has cleared; last error: {result.error}"
                )
                return
            if not result.again or attempts_made >= self._retries.attempts:
                self._end_escalated(result)
                return
            self._wait_before_retry(result, attempts_made)
            self._begin_attempt(attempt + 1)

    def _is_retry_needless(self, result: StrategyResult) -> bool:
        """Whether a failed attempt would be repeated, but the failure has cleared meanwhile. The
        strategy can insist on the retry with ``must_finish`` or ``healing``. A report that was
        cleared is never escalated, even if the strategy asks for no retry.
        """
        is_final = not result.again and not is_report(self.context.failure)
        if not self.context.cleared or is_final:
            return False
        return not (self._must_finish or result.healing)

    def _wait_before_retry(self, result: StrategyResult, attempts_made: int) -> None:
        wait_s = self._retries.wait_s(attempts_made) if result.after_s is None else result.after_s
        if self.context.cleared and self._must_finish:  # `sleep` would return at once
            self.context.wait_for(lambda: False, wait_s)
        else:
            self.context.sleep(wait_s)

    def _begin_attempt(self, attempt: int) -> None:
        """Replace the context. The main thread may have signalled the previous one: that the
        failure has cleared, or that the recovery is handed over or superseded.
        """
        self.journal.update(attempt=attempt)
        was_cleared = self.context.cleared
        previous = self.context
        self.context = self._new_context()
        if was_cleared and not self.context.cleared:
            self.context.clear()
        previous.check()

    def _escalate_critical(self) -> None:
        """Notify people of a critical failure at once, unless it has an escalation already."""
        if self._shared.fleet.escalation(self.failure_id) is not None:
            return
        description = failure_of(self.journal.result).description
        try:
            self._escalate(f"critical, automatic recovery in progress: {description}")
        except HeadwaterError as error:
            # The recovery continues without the escalation.
            log.error("recovery %s: escalation failed: %s", self.failure_id, error)

    def _attempt(self) -> StrategyResult:
        """Make one attempt, or return its recorded result."""
        step_name = f"{self.journal.result.attempt}.{RESULT}"
        recorded = self.journal.step(step_name)
        if recorded is not None:
            return self._recorded_result(recorded)
        began_s = time.monotonic()
        result = self._call_strategy()
        result = dataclasses.replace(result, seconds=time.monotonic() - began_s)
        self._record_result(step_name, result)
        return result

    def _recorded_result(self, step: RecoveryStep) -> StrategyResult:
        detail = step.detail
        return StrategyResult(
            success=step.state is StepState.DONE and detail["success"],
            message=detail["message"],
            error=detail["error"],
            items=tuple(self.journal.result.items),
            again=detail["again"],
            healing=detail.get("healing", False),
        )

    def _record_result(self, step_name: str, result: StrategyResult) -> None:
        journal = self.journal
        seconds = round(result.seconds, 4)
        journal.update(
            metrics={**journal.result.metrics, **result.metrics, "attempt_seconds": seconds}
        )
        if result.items:
            journal.update(items=list(result.items))
        detail: dict[str, Any] = {
            "success": result.success,
            "message": result.message,
            "error": result.error,
            "again": result.again,
        }
        if result.healing:
            detail["healing"] = True
        detail["seconds"] = seconds
        journal.note(step_name, detail)
        if not result.success:
            journal.audit("attempt.failed", result.message, {"error": result.error})

    def _call_strategy(self) -> StrategyResult:
        """Call the strategy once. An exception counts as a failed attempt, unless it interrupts the
        whole recovery.
        """
        if self._strategy is None:
            message = why_unhandled(self.context.failure)
            return StrategyResult(success=False, message=message, again=False)
        try:
            with span("strategy", strategy=self._strategy.name, failure_id=self.failure_id):
                return self._strategy.recover(self.context.failure, self.context)
        except HandedOver, Superseded, Unrecorded:
            raise
        except NotAnAgent:
            # The strategy repairs single agents, and this failure is about another component.
            return StrategyResult(
                success=False, message=self.context.failure.description, again=False
            )
        except HeadwaterError as error:
            return StrategyResult(
                success=False,
                message="the attempt failed with an error",
                error=str(error) or repr(error),
            )
        except BaseException as error:  # a user's strategy may raise anything
            log.error("strategy %s failed unexpectedly", self._strategy.name, exc_info=True)
            return StrategyResult(
                success=False,
                message=f"strategy {self._strategy.name} has a bug",
                error=error_text(error),
            )

    def _end_escalated(self, result: StrategyResult) -> None:
        self.context.check()
        was_cleared = self.context.cleared
        message = f"{result.message}: {result.error}" if result.error else result.message
        if is_report(failure := self.context.failure):  # the finding matters more than the attempt
            message = f"{shown_description(failure)} ({message})"
        self._escalator.open(self.journal, message)
        self._finish(RecoveryStatus.ESCALATED, result.message, result.error)
        self.cleared_late = self.context.cleared and not was_cleared

    def _finish(self, status: RecoveryStatus, message: str, error: str = "") -> None:
        """Record the end of the recovery."""
        if status is not RecoveryStatus.ESCALATED:
            self._close_escalation(message)
        started_at = self.journal.result.started_at
        detected_at = failure_of(self.journal.result).detected_at
        received_ms = float(started_at - detected_at)
        self.journal.update(metrics={**self.journal.result.metrics, "received_ms": received_ms})
        crash_point("strategy.before_finish")
        self.journal.finish(status, message, error)

    def _close_escalation(self, message: str) -> None:
        """Close the recovery's escalation, or open it anew if a person must acknowledge it."""
        notice = self.journal.step(TO_ACKNOWLEDGE)
        # An empty message withdraws the request for an acknowledgement.
        if notice is None or notice.detail.get("message") == "":
            self._escalator.close(self.journal, message)
        else:
            self._escalator.open(self.journal, notice.detail.get("message", message), anew=True)
