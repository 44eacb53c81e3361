"""An agent's timeline: what its records and those of its inbox say that it did.

An *effect* is a call to the outside that the agent's *ledger* records; its *intent* is the entry
that is written before the call. The *journal* holds the waits and notes of a function's turn. A
*life note* is a record outside of the agent's chain that changes, for example, its status.
"""

from __future__ import annotations

import json
import re
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from headwater.diagnostics.text import counted, duration, utc
from headwater.errors import InvalidState, UndecodableRecord
from headwater.log.fold import PATCHING, FoldedAgent, Head
from headwater.log.lifecycle.deletions import ERASES
from headwater.log.lifecycle.entry import (
    LIFE_HEADER,
    NO_LIFE,
    RUNTIME_MARK,
    after_note,
    after_record,
    decode_life_note,
    ops_in,
    with_runtime,
)
from headwater.log.lifecycle.step_marks import (
    FAILURE_HEADER,
    STEP_HEADER,
    StepFailure,
    decode_failure,
    decode_mark,
)
from headwater.log.lifecycle.waits import QUESTION, open_question, shown_topics, wait_site
from headwater.log.records import StateChange
from headwater.state.change_summary import describe
from headwater.state.model import Document
from headwater.state.patch import APPEND, REMOVE, SET, Op
from headwater.state.runtime.entries import NEXT, RUNTIME, runtime_of
from headwater.state.runtime.inbox import InboxCursor, StoredMessage
from headwater.state.runtime.journal import (
    ERRORS,
    JOURNAL,
    KEPT,
    is_refusal,
    journal_of,
    unused_answers,
)
from headwater.state.runtime.ledger import LEDGER, NOTE, LedgerEntries, RecordedEffect
from headwater.state.runtime.lifecycle import CANCELLED, StoredWait, outcome_of, start_of, wait_of
from headwater.state.runtime.spawns import spawns_of
from headwater.state.values.previews import clipped, preview

_INTERNAL_PATHS = [
    ["tool_contexts", RUNTIME],
    ["tool_contexts", LEDGER],
    ["tool_contexts", JOURNAL],
    ["session_id"],
    ["request_id"],
]
"""The parts of a state that Headwater maintains. A timeline does not list them as changed."""
_MAX_RESULT_CHARACTERS = 300
_MAX_FIELDS = 5
"""The most changed fields that the text of one activity names."""
_REMEMBERED_STEPS = 8
"""A step's failure is written by another producer, so it may reach the log after later steps."""
_CALL = re.compile(r"^((?:check of )?[^\s#~/]+)[#~][\w.~%-]+(?=$|[/,])")
"""Matches a call's function, followed by the call's digest and count, or by its key."""
_STATUS_ACTIVITIES = {"RUNNING": "resumed", "DONE": "done"}


@dataclass(slots=True, kw_only=True)
class Activity:
    """One entry of a timeline."""

    kind: str
    """The type of the activity, such as ``step``, ``effect``, ``message`` or ``wait``."""
    at: int
    """In ms since 1970, by the clock of the process ``node_id``."""
    text: str = ""
    version: int = 0
    """The agent's version after the activity."""
    node_id: str = ""
    duration_ms: int | None = None
    """For a message, this is the time until the agent took it."""
    is_open: bool = False
    """Whether the log has no end for the activity. If so, ``duration_ms`` is a lower bound."""
    sender: str = ""
    error: str = ""
    """The error of a failed step."""
    traceback: str = ""
    outcome: str = ""
    """For an effect: returned, refused, failed, unknown or withdrawn. A message that a function
    did not accept as an answer is refused."""
    result: str = ""
    """For an effect: the text of what it returned or raised. For a refused message: the reason."""
    where: str = ""
    """For a function's wait: the file and line."""
    changes: int = 0
    """For a step or a change: how many changes it covers, apart from Headwater's own."""

    @property
    def title(self) -> str:
        """The type of the activity, for people."""
        if self.outcome in ("refused", "failed", "unknown"):
            return f"{self.outcome} {self.kind}"
        return "failed step" if self.error else self.kind

    @property
    def took(self) -> str:
        """The duration, for people; empty if the activity has none."""
        text = "" if self.duration_ms is None else duration(self.duration_ms)
        if not self.is_open:
            return text
        if text:
            return f"{text}+"
        return "unread" if self.kind == "message" else "open"

    def _close(self, at: int) -> None:
        self.duration_ms = max(0, at - self.at)
        self.is_open = False


class _StepIdentity(NamedTuple):
    """Identifies a step in both its `StepMark` and its `StepFailure`."""

    epoch: int
    number: int
    began_at: int


class _ChangeTally:
    """Sums up the changes of one activity in that activity's text."""

    def __init__(self, activity: Activity) -> None:
        self.activity = activity
        self.taken = 0
        """The number of messages that the changes took."""
        self._fields: dict[str, None] = {}
        """The changed fields, as an ordered set. It stops growing once it exceeds `_MAX_FIELDS`."""

    def add(self, ops: Iterable[Op]) -> None:
        summary = describe([op for op in ops if not _is_internal(op)])
        if len(self._fields) <= _MAX_FIELDS:
            self._fields |= dict.fromkeys(summary.changed_fields + summary.removed_fields)
        self.activity.text = self._text()

    def _text(self) -> str:
        names = list(self._fields)[:_MAX_FIELDS]
        if len(self._fields) > _MAX_FIELDS:
            names.append("more")
        parts = []
        if self.taken:
            parts.append(f"took {counted(self.taken, 'message')}")
        if names:
            parts.append(f"changed {', '.join(names)}")
        return "; ".join(parts) or "changed no field"


class Timeline:
    """Turns the records that follow ``agent`` into activities, and keeps the ``most`` newest ones.

    Records must be passed in the order of the log. An erasure removes all earlier activities.
    """

    def __init__(self, agent: FoldedAgent, most: int | None = None) -> None:
        self._activities: deque[Activity] = deque(maxlen=most)
        self._head = agent.head
        self._life = with_runtime(NO_LIFE, runtime_of(agent.document))
        self._remember_state(agent.document)
        self._reset_tracking()

    def _reset_tracking(self) -> None:
        """Stop tracking the activities that later records could still change."""
        self._steps: dict[_StepIdentity, Activity] = {}
        """The last `_REMEMBERED_STEPS` steps."""
        self._step: _ChangeTally | None = None
        """The changes of the current step."""
        self._changes: _ChangeTally | None = None
        """The latest changes outside of a step."""
        self._node_id = ""
        """The node on which the last step ran."""
        self._claim: Activity | None = None
        self._wait: Activity | None = None
        self._effects: dict[str, Activity] = {}
        """By key, the effects that have no end in the ledger."""
        self._refused: dict[str, Activity] = {}
        """By key, the refused effects of a class's step whose error the ledger has yet to show."""
        self._unread: dict[int, Activity] = {}
        """By id, the messages that the agent has not taken."""

    def _remember_state(self, document: Document) -> None:
        """Copy the parts of a state that the next change is compared with."""
        runtime = runtime_of(document)
        self._next = dict(runtime.get(NEXT, ()))
        self._errors = _call_errors(document)
        self._kept = list(journal_of(document).get(KEPT, ()))
        self._is_cancelled = CANCELLED in runtime
        self._outbox = set(spawns_of(document))
        self._is_started = start_of(document) is not None
        self._was_finished = outcome_of(document) is not None

    def activities(self) -> list[Activity]:
        """Copies of the activities, oldest first."""
        return [replace(activity) for activity in self._activities]

    def _add(self, kind: str, change: StateChange, text: str = "", **fields: Any) -> Activity:
        """Append an activity. Its time is the record's, unless ``fields`` has another."""
        fields = {"at": change.created_at, "version": self._head.version, **fields}
        activity = Activity(kind=kind, text=text, node_id=change.node_id, **fields)
        self._activities.append(activity)
        return activity

    def take_messages(self, ops: Iterable[Op], node_id: str = "") -> None:
        """Add the messages in an admitted change of the inbox, which ``node_id`` has written."""
        if not self._head.exists:
            return
        for op in ops:
            if op[0] == APPEND and list(op[1]) == ["messages"]:
                self._add_message(StoredMessage(*op[2]), node_id)

    def _add_message(self, message: StoredMessage, node_id: str) -> None:
        text = f"from {message.sender or node_id or 'a program'}"
        if message.topic.startswith(QUESTION):
            text += ", an answer"
        elif message.topic:
            text += f" on {message.topic}"
        activity = Activity(
            kind="message",
            at=message.sent_at,
            text=text,
            version=self._head.version,
            node_id=node_id,
            sender=message.sender,
            is_open=True,
        )
        self._unread[message.id] = activity
        self._activities.append(activity)

    def take_barrier(self, change: StateChange, headers: Mapping[str, Any]) -> None:
        """Process a record outside of the agent's chain. It may hold a failure or a life note."""
        failure = decode_failure(headers.get(FAILURE_HEADER))
        if failure is not None:
            self._take_failure(change, failure)
        note = headers.get(LIFE_HEADER)
        if isinstance(note, bytes):
            with suppress(UndecodableRecord):
                self._take_note(change, note)

    def _take_failure(self, change: StateChange, failure: StepFailure) -> None:
        is_of_this_life = self._head.exists and self._life.has_epoch(failure.epoch)
        if not is_of_this_life:
            return
        step = self._steps.get(_StepIdentity(failure.epoch, failure.number, failure.began_at))
        if step is None:  # a step that wrote no record has no mark
            step = self._add_step(change, failure.began_at)
        step.error = failure.error
        step.traceback = failure.traceback
        step._close(change.created_at)
        if self._step is not None and self._step.activity is step:
            self._abandon_effects()

    def _take_note(self, change: StateChange, header: bytes) -> None:
        before = self._life
        life = after_note(before, decode_life_note(header), self._head, change.incarnation)
        self._life = life
        # An agent that had no status is not "resumed".
        is_first_run = not before.status and life.status == "RUNNING"
        if life.status != before.status and not is_first_run:
            name = _STATUS_ACTIVITIES.get(life.status, life.status.lower())
            self._add(name, change, life.reason)
        if life.sleep is not None and before.sleep is None:
            self._add("asleep", change)

    def take_record(
        self, change: StateChange, headers: Mapping[str, Any], agent: FoldedAgent
    ) -> None:
        """Process an admitted record with its whole patch. ``agent`` is the agent after it."""
        before = self._head
        self._head = agent.head
        self._life = after_record(self._life, agent.head, change, change.patch)
        self._take_mark(change, headers)
        if change.kind == "CHANGE":
            self._take_change(change, agent.document)
            return
        if change.kind == "CHECKPOINT":
            return
        self._end_step()
        if change.kind == "CLAIM":
            self._take_claim(change, before)
        elif change.kind == "RELEASE":
            self._add("released", change, f"by {change.node_id}")
        elif change.kind == "DELETE":
            self._take_deletion(change)
        elif change.kind == "RESTORE":
            self._end_wait(change)
            self._add("restored", change, "its whole state was replaced")
        if change.kind in (*PATCHING, "DELETE"):
            self._remember_state(agent.document)

    def _take_mark(self, change: StateChange, headers: Mapping[str, Any]) -> None:
        """If a record has a `StepMark`, end the current step and begin the marked one."""
        mark = decode_mark(headers.get(STEP_HEADER))
        if mark is None:
            return
        identity = _StepIdentity(change.epoch, mark.number, mark.began_at)
        if identity in self._steps:  # a repeated mark
            return
        if self._step is not None and mark.took_ms is not None:
            previous = self._step.activity
            previous._close(previous.at + mark.took_ms)
        self._end_step()
        if mark.number:
            step = self._add_step(change, mark.began_at)
            self._steps[identity] = step
            self._step = _ChangeTally(step)
            self._steps = dict(list(self._steps.items())[-_REMEMBERED_STEPS:])

    def _end_step(self) -> None:
        self._step = self._changes = None
        self._abandon_effects()

    def _take_claim(self, change: StateChange, before: Head) -> None:
        if before.owned and before.node_id != change.node_id:
            text = f"to {change.node_id} from {before.node_id}, which had not released it"
            self._claim = self._add("moved", change, text)
            self._node_id = change.node_id
        else:
            text = f"again by {change.node_id}" if before.owned else f"by {change.node_id}"
            self._claim = self._add("claimed", change, text)

    def _add_step(self, change: StateChange, began_at: int) -> Activity:
        """Add a step, and turn the claim before it into a move if the node has changed.

        Programs claim agents too, so only a step shows that a claim was a node's.
        """
        claim = self._claim
        if claim is not None and claim.node_id == change.node_id:
            previous_node = self._node_id
            self._node_id = change.node_id
            if previous_node not in ("", change.node_id):
                claim.kind = "moved"
                claim.text = f"to {change.node_id} from {previous_node}"
        return self._add("step", change, at=began_at, is_open=True)

    def _take_deletion(self, change: StateChange) -> None:
        self._end_wait(change)
        self._reset_tracking()
        if change.patch == ERASES:
            self._activities.clear()
        self._add("erased" if change.patch == ERASES else "deleted", change)

    def _take_change(self, change: StateChange, document: Document) -> None:
        ops = ops_in(change.patch)
        has_runtime = RUNTIME_MARK in change.patch
        taken = self._take_cursor(change, document) if has_runtime else 0
        is_start = has_runtime and not self._is_started and start_of(document) is not None
        # Every change of a step counts. Outside of a step, a start gets its own activity below.
        if self._step is not None or (not is_start and _is_visible(ops, taken)):
            self._count_change(change, ops, taken)
        # A program can edit the ledger and the journal, so their entries may have any shape.
        with suppress(InvalidState, LookupError, TypeError, ValueError):
            self._take_effects(change, ops)
            self._take_errors(change, document)
            self._explain_refusals(document)
            self._take_kept(change, document)
        if has_runtime:
            self._take_runtime(change, document)

    def _count_change(self, change: StateChange, ops: Sequence[Op], taken: int) -> None:
        """Add a change to the current step. Consecutive changes outside of steps share one
        activity.
        """
        if self._step is not None:
            tally = self._step
        elif self._changes is not None and self._changes.activity is self._activities[-1]:
            tally = self._changes
        else:
            tally = self._changes = _ChangeTally(self._add("change", change))
        tally.taken += taken
        tally.add(ops)
        activity = tally.activity
        if _is_visible(ops, taken):
            activity.changes += 1
        activity.version = self._head.version
        activity.duration_ms = max(activity.duration_ms or 0, change.created_at - activity.at)

    def _take_cursor(self, change: StateChange, document: Document) -> int:
        """Close the activities of the messages that a change has taken. Returns their number."""
        cursor = InboxCursor.of(runtime_of(document))
        taken = [message_id for message_id in self._unread if not cursor.is_unread(message_id)]
        reasons = _reasons_of_unused(document) if taken else {}
        for message_id in taken:
            activity = self._unread.pop(message_id)
            activity._close(change.created_at)
            if reason := reasons.get((message_id, activity.at)):
                activity.outcome = "refused"
                activity.result = f"not used: {reason}"
        return len(taken)

    def _take_effects(self, change: StateChange, ops: Iterable[Op]) -> None:
        for key, entry in _ledger_entries(ops):
            if entry is None:
                self._withdraw_effect(change, key)
                continue
            with suppress(InvalidState):
                self._take_effect(change, RecordedEffect.of(key, entry))

    def _withdraw_effect(self, change: StateChange, key: str) -> None:
        """Process the removal of an open effect from the ledger."""
        activity = self._effects.pop(key, None)
        if activity is None:
            return
        activity.text += ", withdrawn"
        activity.is_open = False
        if not activity.outcome:
            # The step that made the call has withdrawn it, so the call has raised.
            activity.outcome = "refused"
            self._refused[key] = activity
            activity._close(change.created_at)
        elif activity.outcome == "unknown":
            activity.outcome = "withdrawn"

    def _take_effect(self, change: StateChange, effect: RecordedEffect) -> None:
        if not is_call(effect):
            return
        activity = self._effects.pop(effect.key, None)
        if activity is None or activity.at != effect.began_at:  # a new attempt
            text = effect.name if effect.step is not None else f"{effect.name} ({effect.key})"
            activity = self._add("effect", change, text, at=effect.began_at, is_open=True)
        elif activity.outcome == "failed" and effect.finished:
            text = f"{activity.text}, confirmed"
            activity = self._add("effect", change, text, at=effect.ended_at)
        if effect.ended_at is None:
            self._effects[effect.key] = activity
        else:
            activity.version = self._head.version
            activity.outcome = "refused" if is_refusal(effect.result) else "returned"
            has_result = effect.result is not None or effect.lost
            activity.result = result_text(effect) if has_result else ""
            activity._close(effect.ended_at)

    def _abandon_effects(self) -> None:
        """Mark the open effects as unknown, because their step or session is over."""
        self._refused.clear()
        for activity in self._effects.values():
            if not activity.outcome:
                activity.outcome = "unknown"

    def _take_errors(self, change: StateChange, document: Document) -> None:
        """Mark a function's calls that raised as failed.

        An idempotent call has no intent in the ledger, so its activity is added only here.
        """
        known = self._errors
        self._errors = _call_errors(document)
        if self._errors == known:
            return
        for key, began_at, ended_at, error in self._errors:
            activity = self._effects.get(key)
            if activity is None or activity.outcome:
                call = key.rpartition("@")[0]
                text = call if activity is None else f"check of {call}"
                activity = self._add("effect", change, text, at=began_at)
            activity.outcome = "failed"
            activity.result = error
            activity._close(ended_at)

    def _take_kept(self, change: StateChange, document: Document) -> None:
        """Add an activity for each of a function's sagas that has left calls in effect."""
        known = self._kept
        self._kept = list(journal_of(document).get(KEPT, ()))
        if self._kept == known:
            return
        for text in self._kept[1:]:  # the first item is the number of the turn
            self._add("kept", change, str(text))

    def _explain_refusals(self, document: Document) -> None:
        """Give the refused effects their errors, once the ledger has them.

        The ledger gets the error of a class's call only when the step makes another call.
        """
        for key, activity in list(self._refused.items()):
            note = LedgerEntries(document["tool_contexts"]).attempt_note(key)
            if not note or not note.failures:
                continue
            failure = note.failures[-1]
            if failure.version == activity.version:
                activity.result = _stored_error_text(failure.error)
                del self._refused[key]

    def _take_runtime(self, change: StateChange, document: Document) -> None:
        """Add the activities that a change of the runtime entries stands for."""
        if not self._is_started and (start := start_of(document)) is not None:
            starter = start.parent or change.node_id
            self._add("started", change, f"as {start.kind} by {starter}", sender=start.parent or "")
        for child, spawn in spawns_of(document).items():
            if child not in self._outbox:
                self._add("spawned", change, f"{child} as {spawn.start['kind']}")
        runtime = runtime_of(document)
        is_newly_cancelled = CANCELLED in runtime and not self._is_cancelled
        if is_newly_cancelled and outcome_of(document) is None:
            self._add("cancelling", change, runtime[CANCELLED])
        if runtime.get(NEXT, {}) != self._next:
            self._end_wait(change)
            self._take_next(change, document)
        self._remember_state(document)

    def _end_wait(self, change: StateChange) -> None:
        """Close the open wait: at the beginning of the current step, or else at this record."""
        if self._wait is not None:
            self._wait._close(self._step.activity.at if self._step else change.created_at)
            self._wait = None

    def _take_next(self, change: StateChange, document: Document) -> None:
        """Add the activities for a changed entry `NEXT`, which holds a wait or an outcome."""
        wait = wait_of(document)
        outcome = outcome_of(document)
        if self._step is not None:
            # A wait or an outcome ends the step. A later mark may give its exact duration.
            self._step.activity.is_open = wait is None and outcome is None
        if self._was_finished and outcome is None:
            self._add("reopened", change)
        if wait is not None:
            text = _wait_text(wait, document)
            self._wait = self._add("wait", change, text, is_open=True, where=wait_site(document))
        elif outcome is not None and outcome.error is None:
            self._add("done", change)
        elif outcome is not None:
            name = "cancelled" if CANCELLED in runtime_of(document) else "failed"
            self._add(name, change, outcome.error or "")


def is_call(effect: RecordedEffect) -> bool:
    """Whether an effect is a call, and not a recorded value such as that of ``ctx.now()``."""
    return not effect.name.startswith(("ctx.now~", "ctx.uuid~", "ctx.random~"))


def short_text(activity: Activity) -> str:
    """An activity's text with short call names: ``charge`` for ``charge~0bdde56c.1``."""
    return short_call(activity.text) if activity.kind == "effect" else activity.text


def short_call(name: str) -> str:
    """The name of a function's call without its digest and count."""
    return _CALL.sub(r"\1", name)


def result_text(effect: RecordedEffect) -> str:
    """The beginning of what a finished effect returned, or its refusal."""
    if is_refusal(effect.result):
        return str(effect.result.get("text"))
    if effect.lost:
        return f"not stored: {effect.lost}"
    return preview(effect.result, _MAX_RESULT_CHARACTERS, None)


def _wait_text(wait: StoredWait, document: Document) -> str:
    """What an agent waits for, and until when."""
    if wait.topics is None:
        awaited = "any message"
    else:
        awaited = ", ".join(map(repr, shown_topics(wait.topics)))
    if open_question(document):
        awaited = f"an answer on {awaited}"
    parts = []
    if awaited:
        parts.append(f"for {awaited}")
    if wait.due_at:
        parts.append(f"until {utc(wait.due_at)}")
    return " ".join(parts)


def _stored_error_text(stored: str) -> str:
    """The class name and the arguments of an error that the ledger has stored as JSON."""
    error = json.loads(stored)
    class_name = error["classes"][0].rpartition(":")[2]  # without its module
    text = ": ".join([class_name, *map(str, error["args"])])
    return clipped(text, _MAX_RESULT_CHARACTERS)


def _reasons_of_unused(document: Document) -> dict[tuple[int, int], str]:
    """Why a function has refused its last answers, by each message's id and time."""
    with suppress(TypeError):  # a program can edit the journal
        return {(each.message_id, each.sent_at): each.reason for each in unused_answers(document)}
    return {}


def _call_errors(document: Document) -> list[tuple[Any, ...]]:
    """A copy of the journal's entry `ERRORS`."""
    return [tuple(error) for error in journal_of(document).get(ERRORS, ())]


def _is_visible(ops: Iterable[Op], taken: int) -> bool:
    """Whether a change has taken messages, or has changed any of the agent's own content."""
    return taken > 0 or not all(map(_is_internal, ops))


def _is_internal(op: Op) -> bool:
    """Whether an operation changes a part of the state that Headwater maintains."""
    path = op[1]
    return list(path[:2]) in _INTERNAL_PATHS


def _ledger_entries(ops: Iterable[Op]) -> Iterator[tuple[str, Any]]:
    """The key and entry of each effect that a patch sets. A removed effect has the entry None."""
    for code, path, *operands in ops:
        if list(path[:2]) != ["tool_contexts", LEDGER] or code not in (SET, REMOVE):
            continue
        value = operands[0] if code == SET else None
        if len(path) == 3:  # one entry
            entries = {path[2]: value}
        elif len(path) == 2 and type(value) is dict:  # the whole ledger
            entries = value
        else:
            continue
        for key, entry in entries.items():
            if not key.startswith(NOTE):
                yield key, entry
