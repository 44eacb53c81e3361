"""The record of a recovery: each step is written before it starts, and again when it ends.

The record in ``outcomes`` is the only memory of a recovery. An instance that continues a recovery
skips steps that are DONE and repeats one that was BEGUN, with the choices that were recorded then.
Its commands have the same ids, so nodes do not execute them twice.

The name of a step begins with the number of its attempt, as in ``2.restart``. Facts about the whole
recovery, such as `RECEIVED` and `CLEARED`, are recorded as steps without a number.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import msgspec

from headwater.concurrency.clock import wall_ms
from headwater.errors import RetryableError, Unavailable
from headwater.fleet.clients import FleetProducer
from headwater.fleet.failures.audit import audit
from headwater.fleet.records import (
    FailureEvent,
    RecoveryItem,
    RecoveryResult,
    RecoveryStatus,
    RecoveryStep,
    StepState,
)
from headwater.fleet.sizes import RECORD_BYTES, fitting, json_bytes
from headwater.kafka.produce.delivery import DeliveryReport

RECEIVED = "received"
"""The first step of each recovery. Its detail has the failure."""
CLEARED = "cleared"
"""The detector has reported the end of the failure."""
FOUND = "found"
"""The agents that the recovery of a node failure has found on the failed process."""
MUST_FINISH = "must-finish"
"""Failed attempts are repeated even after the failure has cleared."""
TO_ACKNOWLEDGE = "to-acknowledge"
"""An escalation stays open after the recovery, unless the step's ``message`` is empty."""

THROTTLE = "throttle"
"""The step of an attempt that limits nodes. Later attempts read it, to remove those limits."""
RESULT = "result"
"""The last step of an attempt."""

LEFT_OUT = {"headwater.left_out": True}
"""Replaces a step's detail that does not fit into the record."""

_ITEMS_BYTES = 150_000
"""The room for the results of single agents in a record."""


class Unrecorded(Unavailable):
    """The next step could not be recorded, so it is not executed now."""


class RecoveryJournal:
    """The record of one recovery. Thread-safe."""

    def __init__(
        self,
        sender: FleetProducer,
        result: RecoveryResult,
        *,
        node_id: str,
        clock: Callable[[], int] = wall_ms,
    ) -> None:
        self._sender = sender
        self._node_id = node_id
        self._clock = clock
        self._lock = threading.RLock()
        self._unsettled: list[DeliveryReport] = []
        """The records that were sent since the last :meth:`settle`."""
        self._last_settle_failed = False
        """If so, the log may lack steps that ``result`` has."""
        self.result = msgspec.structs.replace(result, handled_by=node_id)

    def step(self, name: str) -> RecoveryStep | None:
        """The recorded step with this name, if there is one."""
        with self._lock:
            return next((step for step in self.result.steps if step.name == name), None)

    def begun_before(self, attempt: int, *names: str) -> bool:
        """Whether an earlier attempt began one of these steps. An attempt may have ended before it
        reached them.
        """
        earlier_attempts = range(1, attempt)
        return any(self.step(f"{earlier}.{name}") for earlier in earlier_attempts for name in names)

    def begin(self, name: str, detail: Mapping[str, Any]) -> RecoveryStep:
        """Record a step before it starts, and wait until everything so far is in the log. A step
        that was recorded before is returned as it was, unless it has failed.
        """
        with self._lock:
            known = self.step(name)
            if known is None or known.state is StepState.FAILED:
                known = RecoveryStep(
                    name=name, state=StepState.BEGUN, began_at=self._clock(), detail=dict(detail)
                )
                self._put_step(known)
                self.write()
                self.audit("step.begun", f"{_in_words(name)} began", {"step": name, **detail})
            elif self._last_settle_failed:
                self.write()
        self.settle()
        return known

    def end(self, name: str, detail: Mapping[str, Any], error: str = "") -> None:
        """Record the result of a step; it is in the log after the next :meth:`settle`."""
        with self._lock:
            known = self.step(name)
            now = self._clock()
            self._put_step(
                RecoveryStep(
                    name=name,
                    state=StepState.FAILED if error else StepState.DONE,
                    began_at=now if known is None else known.began_at,
                    ended_at=now,
                    detail=dict(detail),
                )
            )
            self.write()
            action = _in_words(name)
            audited = {"step": name, **detail}
            if error:
                self.audit("step.failed", f"{action} failed: {error}", audited | {"error": error})
            else:
                self.audit("step.done", f"{action} is done", audited)

    def note(self, name: str, detail: Mapping[str, Any]) -> None:
        """Record a fact as a step that is done, unless the step exists already. It is not sent
        until the next :meth:`write`, which the start and the end of a step call.
        """
        with self._lock:
            if self.step(name) is None:
                now = self._clock()
                done = RecoveryStep(
                    name=name, state=StepState.DONE, began_at=now, ended_at=now, detail=dict(detail)
                )
                self._put_step(done)

    def update(self, **fields: Any) -> None:
        """Change fields of the record; they are written with the next change. ``items`` are cut to
        the size of a record, but the metrics count all of them.
        """
        with self._lock:
            if "items" in fields:
                items: list[RecoveryItem] = fields["items"]
                agents = {item.agent_id for item in items}  # each copy may have an item
                failed = {item.agent_id for item in items if not item.ok}
                fields["items"] = bounded(items)
                fields["metrics"] = {
                    **fields.get("metrics", self.result.metrics),
                    "agents": len(agents),
                    "agents_recovered": len(agents - failed),
                }
            self.result = msgspec.structs.replace(self.result, **fields)

    def write(self) -> None:
        """Send the record."""
        with self._lock:
            record = bounded_record(self.result)
            sent = self._sender.send("outcomes", record.failure_id, record, by=record.component)
            self._unsettled.append(sent)

    def audit(self, action: str, message: str, detail: Mapping[str, Any] | None = None) -> None:
        """Write to the audit; the record is in the log after the next :meth:`settle`."""
        with self._lock:
            sent = audit(
                self._sender,
                f"strategy:{self._node_id}",
                action,
                self.result.component,
                failure_id=self.result.failure_id,
                message=message,
                detail=detail,
            )
            self._unsettled.append(sent)

    def settle(self) -> None:
        """Wait until everything so far is in the log. Raises :class:`Unrecorded`."""
        with self._lock:
            waiting, self._unsettled = self._unsettled, []
        try:
            self._sender.settle(*waiting)
        except RetryableError as error:
            self._last_settle_failed = True
            raise Unrecorded(f"recovery {self.result.failure_id}: {error}") from error
        self._last_settle_failed = False

    def finish(self, status: RecoveryStatus, message: str, error: str = "") -> None:
        """Record the end of the recovery. Its audit record comes first, because no instance
        continues a recovery whose outcome has ended, so none would write it later.
        """
        self.audit(
            "recovery.finished",
            f"{status}: {message}",
            {"status": status, "error": error, "metrics": self.result.metrics},
        )
        self.settle()
        with self._lock:
            self.update(status=status, message=message, error=error, finished_at=self._clock())
            self.write()
        self.settle()

    def _put_step(self, step: RecoveryStep) -> None:
        """Replace the step with the same name in its place, or else append the step."""
        steps = list(self.result.steps)
        for position, recorded in enumerate(steps):
            if recorded.name == step.name:
                steps[position] = step
                break
        else:
            steps.append(step)
        self.result = msgspec.structs.replace(self.result, steps=steps)


def bounded(items: Iterable[RecoveryItem]) -> list[RecoveryItem]:
    """The items that fit into a record, failed ones first. For the rest, see their routes."""
    return fitting(sorted(items, key=lambda item: item.ok), _ITEMS_BYTES)


def bounded_record(result: RecoveryResult, limit_bytes: int = RECORD_BYTES) -> RecoveryResult:
    """The record, if necessary without the largest details of its steps, which are in the audit.

    Small details go last, because they free little room, and an instance that continues the
    recovery has to repeat an attempt whose results are `LEFT_OUT`.
    """
    excess_bytes = json_bytes(result) - limit_bytes
    if excess_bytes <= 0:
        return result
    steps = list(result.steps)
    freed_bytes = {
        position: json_bytes(step.detail) - json_bytes(LEFT_OUT)
        for position, step in enumerate(steps)
        if not _is_detail_needed(step)
    }
    # The sort is stable, so among details of one size the oldest goes first.
    for position in sorted(freed_bytes, key=freed_bytes.__getitem__, reverse=True):
        if excess_bytes <= 0 or freed_bytes[position] <= 0:
            break
        excess_bytes -= freed_bytes[position]
        steps[position] = msgspec.structs.replace(steps[position], detail=LEFT_OUT)
    return msgspec.structs.replace(result, steps=steps)


def _is_detail_needed(step: RecoveryStep) -> bool:
    """Whether a step's detail must stay in the record, because it is read only from there: the
    choices of a step in progress, strikes, what outlasts an attempt, and facts about the whole
    recovery, such as its failure.
    """
    attempt, _, name = step.name.partition(".")
    outlasts_attempt = not attempt.isdigit() or name in (THROTTLE, RESULT)
    return step.state is StepState.BEGUN or "strikes" in step.detail or outlasts_attempt


def first_result(failure: FailureEvent, now_ms: int) -> RecoveryResult:
    """The record of a new recovery. It includes the failure, whose own record may be deleted before
    another instance continues.
    """
    return RecoveryResult(
        failure_id=failure.failure_id,
        type=failure.type,
        severity=failure.severity,
        component=failure.component,
        started_at=now_ms,
        steps=[
            RecoveryStep(
                name=RECEIVED,
                state=StepState.DONE,
                began_at=failure.detected_at,
                ended_at=now_ms,
                detail={
                    "description": failure.description,
                    "context": failure.context,
                    "first_symptom_at": failure.first_symptom_at,
                    "detected_at": failure.detected_at,
                    "detected_by": failure.detected_by,
                },
            )
        ],
    )


def failure_of(result: RecoveryResult) -> FailureEvent:
    """The failure, from the record of its recovery."""
    steps = {step.name: step for step in result.steps}
    received = steps[RECEIVED].detail if RECEIVED in steps else {}
    return FailureEvent(
        failure_id=result.failure_id,
        type=result.type,
        severity=result.severity,
        component=result.component,
        description=received.get("description", ""),
        context=received.get("context", {}),
        first_symptom_at=received.get("first_symptom_at", result.started_at),
        detected_at=received.get("detected_at", result.started_at),
        detected_by=received.get("detected_by", ""),
        resolved=CLEARED in steps,
    )


def _in_words(step: str) -> str:
    """A step's name, which may begin with its attempt, as the subject of a sentence."""
    attempt, _, name = step.partition(".")
    if attempt.isdigit():
        return f"the action {name!r} of attempt {attempt}"
    return f"the action {step!r}"
