"""What a call does next: one pure decision, which `TurnCalls` carries out."""

from __future__ import annotations

from enum import Enum, auto


class CallRecord(Enum):
    """What the turn's records say about a call."""

    NONE = auto()
    """It has not begun."""
    BEHIND = auto()
    """It has not begun, and the run has not used all the records that it must (rule 2)."""
    DOUBTED = auto()
    """It has no record, but may have been made before a restore, or by an original (rule 6)."""
    STARTED = auto()
    """It has begun as an idempotent effect, and has no result."""
    GIVEN_UP = auto()
    """It has begun as an idempotent effect, and a clean-up repeats it no more (rule 1)."""
    UNKNOWN = auto()
    """It may have been made, and a repetition could make it twice."""
    CONFLICTING = auto()
    """It has begun, and the run has since changed its arguments or skipped a record (rule 2)."""
    FINISHED = auto()
    """It has a result or a refusal."""


class CallKind(Enum):
    """What the program has stated about a call."""

    READ = auto()
    """``ctx.read`` or ``ctx.model``."""
    IDEMPOTENT = auto()
    """An idempotent effect without a check."""
    CHECKED = auto()
    """An effect with a check, idempotent or not."""
    UNCHECKED = auto()
    """Any other effect."""


class Mode(Enum):
    """What a run is for. Clean-up code always makes its calls as in `RUNNING` (rule 5)."""

    RUNNING = auto()
    STOPPING = auto()
    """The clean-up of a stopped turn, which another turn follows."""
    ENDING = auto()
    """The clean-up of an agent that is cancelled, or of a child without attempts left."""


class NextAction(Enum):
    """See docs/internals/functions.md."""

    REPLAY = auto()
    MAKE = auto()
    REPEAT = auto()
    CHECK = auto()
    ASK_PERSON = auto()
    CANCEL = auto()
    DIVERGE = auto()


def next_action(record: CallRecord, kind: CallKind, mode: Mode) -> NextAction:
    """Only an effect that has begun can hold up a cancellation, until it has its outcome."""
    if record is CallRecord.FINISHED:
        return NextAction.REPLAY
    if mode is not Mode.RUNNING and _may_cancel(record, kind):
        return NextAction.CANCEL
    if record in (CallRecord.BEHIND, CallRecord.CONFLICTING):
        return NextAction.DIVERGE
    if record is CallRecord.NONE:
        return NextAction.MAKE
    if kind is CallKind.CHECKED:
        return NextAction.CHECK
    # A deploy may have changed the kind. The earlier attempt counts as what it then was.
    if record in (CallRecord.DOUBTED, CallRecord.UNKNOWN) or kind is CallKind.UNCHECKED:
        return NextAction.ASK_PERSON
    return NextAction.REPEAT


def _may_cancel(record: CallRecord, kind: CallKind) -> bool:
    if record is CallRecord.STARTED:
        return kind is CallKind.READ
    if record is CallRecord.GIVEN_UP:
        return kind in (CallKind.READ, CallKind.IDEMPOTENT)
    return record in (CallRecord.NONE, CallRecord.BEHIND, CallRecord.DOUBTED)
