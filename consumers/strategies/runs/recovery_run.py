"""One recovery in progress: repeats the strategy until it succeeds or the failure is escalated."""

from __future__ import annotations

import dataclasses
import logging
import threading
import time
from contextlib import suppress
from dataclasses import dataclass

from headwater.concurrency.clock import back_off, back_offs
from headwater.diagnostics.crash_points import crash_point
from headwater.diagnostics.text import error_text
from headwater.diagnostics.tracing import span
from headwater.errors import HeadwaterError, RetryableError
from headwater.fleet.components import NotAnAgent
from headwater.fleet.records import FailureEvent, RecoveryStatus, Severity, StepState

from ..alerts.escalation import Escalator
from ..context import HandedOver, RecoveryContext, ServiceContext, Superseded
from ..strategy import Strategy, StrategyResult
from .journal import MUST_FINISH, TO_ACKNOWLEDGE, RecoveryJournal, Unrecorded, failure_of

log = logging.getLogger("headwater.strategies")

_ANEW = "anew"
_AGAIN_S = 0.5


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
        patience: RetryPolicy,
        *,
        resumed: bool,
    ) -> None:
        self._shared = shared
        self.journal = journal
        self._strategy = strategy
        self._escalator = escalator
        self._patience = patience
        self._resumed = resumed
        self.cleared_late = False
        """Whether the failure cleared while the recovery was being escalated."""
        self.context = self._new_context()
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
        """Make new attempts, after a person has resolved the escalation."""
        attempt = self.journal.result.attempt + 1
        self.journal.note(f"{_ANEW}.{attempt}", {"first_attempt": attempt})
        self.journal.update(
            attempt=attempt, status=RecoveryStatus.RUNNING, finished_at=0, error="", message=""
        )
        self.context = self._new_context()

    def update_failure(self, failure: FailureEvent) -> None:
        """Handle a further record of the failure: escalate at once if it has become critical."""
        if failure.severity is Severity.CRITICAL is not self.journal.result.severity:
            self.journal.update(severity=failure.severity)
            self.journal.audit("failure.grew", failure.description)
            threading.Thread(target=self._escalate_critical, daemon=True).start()

    def end_cleared(self) -> None:
        """End, or finish with new attempts if that is necessary: the failure cleared while it was
        escalated.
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
        steps = self.journal.result.steps
        attempts = [s.detail["first_attempt"] for s in steps if s.name.startswith(f"{_ANEW}.")]
        return max(attempts, default=1)

    def _escalate(self, message: str) -> None:
        self._escalator.open(self.journal, message, wait=False)

    def _run(self) -> None:
        pauses = back_offs(_AGAIN_S, 10.0)
        while True:
            try:
                if self._resumed:
                    with suppress(Superseded):  # which is handled as its end
                        self.context.check()
                self._recover()
                return
            except HandedOver:
                log.info("recovery %s was taken over by another instance", self.failure_id)
                return
            except HeadwaterError as error:
                # It continues from its record.
                serious = not isinstance(error, RetryableError)
                log.log(
                    logging.ERROR if serious else logging.WARNING,
                    "recovery %s is delayed: %s", self.failure_id, error,
                )  # fmt: skip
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
        journal, result = self.journal, self.journal.result
        name = "" if self._strategy is None else self._strategy.name
        journal.update(strategy=name)
        if self._resumed:
            journal.audit(
                "recovery.resumed", f"the strategy {name} resumed attempt {result.attempt}"
            )
        else:
            journal.audit(
                "recovery.begun",
                f"the strategy {name} began the recovery" if name else "no strategy is installed",
                {"strategy": name, "severity": result.severity},
            )
        crash_point("strategy.begun")
        try:
            if self.context.cleared and not (self._must_finish or self._unfinished_attempt()):
                self._finish(RecoveryStatus.SKIPPED, "the failure has cleared")
            else:
                self._run_attempts()
        except Superseded as covered:
            self._finish(RecoveryStatus.SKIPPED, f"superseded by failure {covered}")

    def _unfinished_attempt(self) -> bool:
        """Whether an attempt has no result yet: it may have to undo something."""
        steps = self.journal.result.steps
        begun = {s.name.partition(".")[0] for s in steps if s.name[0].isdigit()}
        return bool(begun - {s.name.partition(".")[0] for s in steps if s.name.endswith(".result")})

    def _run_attempts(self) -> None:
        if self.journal.result.severity is Severity.CRITICAL and self._strategy is not None:
            self._escalate_critical()
        while True:
            result = self._attempt()
            if result.success:
                self._finish(RecoveryStatus.SUCCEEDED, result.message)
                return
            attempt = self.journal.result.attempt
            made = attempt - self._first_attempt() + 1
            if self.context.cleared and result.again and not (self._must_finish or result.healing):
                self._finish(
                    RecoveryStatus.SKIPPED, f"the failure has cleared; last error: {result.error}"
                )
                return
            if not result.again or made >= self._patience.attempts:
                self._end_escalated(result)
                return
            wait_s = self._patience.wait_s(made) if result.after_s is None else result.after_s
            if self.context.cleared and self._must_finish:  # `sleep` would return at once
                self.context.wait_for(lambda: False, wait_s)
            else:
                self.context.sleep(wait_s)
            self.journal.update(attempt=attempt + 1)
            cleared = self.context.cleared
            over = self.context
            self.context = self._new_context()
            if cleared and not self.context.cleared:
                self.context.clear()
            over.check()

    def _escalate_critical(self) -> None:
        if self._shared.fleet.escalation(self.failure_id) is not None:
            return
        description = failure_of(self.journal.result).description
        try:
            self._escalate(f"critical, automatic recovery in progress: {description}")
        except HeadwaterError as error:
            # The recovery continues without it.
            log.error("recovery %s: escalation failed: %s", self.failure_id, error)

    def _attempt(self) -> StrategyResult:
        """Make one attempt, or return its recorded result."""
        journal = self.journal
        name = f"{journal.result.attempt}.result"
        known = journal.step(name)
        if known is not None:
            recorded = known.detail
            return StrategyResult(
                success=known.state is StepState.DONE and recorded["success"],
                message=recorded["message"],
                error=recorded["error"],
                items=tuple(journal.result.items),
                again=recorded["again"],
                healing=recorded.get("healing", False),
            )
        began_s = time.monotonic()
        result = self._guarded()
        result = dataclasses.replace(result, seconds=time.monotonic() - began_s)
        journal.update(
            metrics={
                **journal.result.metrics,
                **result.metrics,
                "attempt_seconds": round(result.seconds, 4),
            }
        )
        if result.items:
            journal.update(items=list(result.items))
        journal.note(
            name,
            {
                "success": result.success,
                "message": result.message,
                "error": result.error,
                "again": result.again,
                **({"healing": True} if result.healing else {}),
                "seconds": round(result.seconds, 4),
            },
        )
        if not result.success:
            journal.audit("attempt.failed", result.message, {"error": result.error})
        return result

    def _guarded(self) -> StrategyResult:
        if self._strategy is None:
            what = self.journal.result.type
            return StrategyResult(success=False, message=f"no strategy handles {what}", again=False)
        try:
            with span("strategy", strategy=self._strategy.name, failure_id=self.failure_id):
                return self._strategy.recover(self.context.failure, self.context)
        except HandedOver, Superseded, Unrecorded:
            raise
        except NotAnAgent:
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
        cleared = self.context.cleared
        self._escalator.open(
            self.journal, f"{result.message}: {result.error}" if result.error else result.message
        )
        self._finish(RecoveryStatus.ESCALATED, result.message, result.error)
        self.cleared_late = self.context.cleared and not cleared

    def _finish(self, status: RecoveryStatus, message: str, error: str = "") -> None:
        if status is not RecoveryStatus.ESCALATED:
            notice = self.journal.step(TO_ACKNOWLEDGE)
            if notice is not None and notice.detail.get("message") != "":
                self._escalator.open(self.journal, notice.detail.get("message", message), anew=True)
            else:
                self._escalator.close(self.journal, message)
        started = self.journal.result.started_at
        detected = failure_of(self.journal.result).detected_at
        self.journal.update(
            metrics={**self.journal.result.metrics, "received_ms": float(started - detected)}
        )
        crash_point("strategy.before_finish")
        self.journal.finish(status, message, error)
