"""The record of a recovery: each step is written before it starts, and again when it ends.

The record in ``outcomes`` is the only memory of a recovery. An instance that continues a recovery
skips steps that are DONE and repeats one that was BEGUN, with the choices that were recorded then.
Its commands have the same ids, so nodes do not execute them twice.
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
CLEARED = "cleared"
FOUND = "found"
MUST_FINISH = "must-finish"
TO_ACKNOWLEDGE = "to-acknowledge"
_ITEMS_BYTES = 150_000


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
        self._missing = False
        self.result = msgspec.structs.replace(result, handled_by=node_id)

    def step(self, name: str) -> RecoveryStep | None:
        """A recorded step."""
        with self._lock:
            return next((each for each in self.result.steps if each.name == name), None)

    def begun_before(self, attempt: int, *names: str) -> bool:
        """Whether an earlier attempt began one of these steps. It may have ended before them."""
        return any(self.step(f"{each}.{name}") for each in range(1, attempt) for name in names)

    def begin(self, name: str, detail: Mapping[str, Any]) -> RecoveryStep:
        """Record a step before it starts, and wait until everything so far is in the log. A step
        that was recorded before is returned as it was.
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
            elif self._missing:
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
            said = _in_words(name) + (f" failed: {error}" if error else " is done")
            what = {"step": name, **detail, **({"error": error} if error else {})}
            self.audit("step.failed" if error else "step.done", said, what)

    def note(self, name: str, detail: Mapping[str, Any]) -> None:
        """Record a fact as a step that is done; it is written with the next change."""
        with self._lock:
            if self.step(name) is None:
                now = self._clock()
                done = RecoveryStep(
                    name=name, state=StepState.DONE, began_at=now, ended_at=now, detail=dict(detail)
                )
                self._put_step(done)

    def update(self, **fields: Any) -> None:
        """Change fields of the record; they are written with the next change. ``items`` may exceed
        the size of a record: the metrics count all of them.
        """
        with self._lock:
            if "items" in fields:
                items: list[RecoveryItem] = fields["items"]
                agents = {item.agent_id for item in items}  # each copy may have an item
                fields["items"] = bounded(items)
                fields["metrics"] = {
                    **fields.get("metrics", self.result.metrics),
                    "agents": len(agents),
                    "agents_recovered": len(agents - {i.agent_id for i in items if not i.ok}),
                }
            self.result = msgspec.structs.replace(self.result, **fields)

    def write(self) -> None:
        """Send the record."""
        with self._lock:
            r = bounded_record(self.result)
            self._unsettled.append(self._sender.send("outcomes", r.failure_id, r, by=r.component))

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
            self._missing = True
            raise Unrecorded(f"recovery {self.result.failure_id}: {error}") from error
        self._missing = False

    def finish(self, status: RecoveryStatus, message: str, error: str = "") -> None:
        """Record the end of the recovery. Its audit record comes first, because it must not be
        missing.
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
        steps = list(self.result.steps)
        for at, each in enumerate(steps):
            if each.name == step.name:
                steps[at] = step
                break
        else:
            steps.append(step)
        self.result = msgspec.structs.replace(self.result, steps=steps)


def bounded(items: Iterable[RecoveryItem]) -> list[RecoveryItem]:
    """The items that fit into a record, failed ones first; the routes tell of the others."""
    return fitting(sorted(items, key=lambda item: item.ok), _ITEMS_BYTES)


def bounded_record(result: RecoveryResult, limit_bytes: int = RECORD_BYTES) -> RecoveryResult:
    """The record, if necessary without the details of its oldest steps, which are in the audit."""
    excess = json_bytes(result) - limit_bytes
    steps = list(result.steps)
    for at, step in enumerate(steps):
        # What a step under way is about, strikes, and the failure itself are known from here only.
        needed = step.state is StepState.BEGUN or "strikes" in step.detail
        if excess > 0 and not needed and step.name[:1].isdigit():
            excess -= json_bytes(step.detail)
            steps[at] = msgspec.structs.replace(step, detail={})
    return msgspec.structs.replace(result, steps=steps)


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
    return (
        f"the action {name!r} of attempt {attempt}" if attempt.isdigit() else f"the action {step!r}"
    )
