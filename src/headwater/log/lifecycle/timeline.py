"""An agent's timeline: what its records and those of its inbox say that it did."""

from __future__ import annotations

import json
import re
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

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
from headwater.state.runtime.journal import ERRORS, JOURNAL, KEPT, is_refusal, journal_of
from headwater.state.runtime.ledger import LEDGER, NOTE, LedgerEntries, RecordedEffect
from headwater.state.runtime.lifecycle import CANCELLED, outcome_of, start_of, wait_of
from headwater.state.runtime.spawns import spawns_of
from headwater.state.values.previews import clipped, preview

_OWN_PATHS = [["tool_contexts", each] for each in (RUNTIME, LEDGER, JOURNAL)]
_OWN_PATHS += [["session_id"], ["request_id"]]
_LONGEST_RESULT = 300
_MOST_FIELDS = 5
_REMEMBERED_STEPS = 8
"""A failure is written by another producer than the steps after it, so it may follow them."""
_CALL = re.compile(r"^((?:check of )?[^\s#~/]+)[#~][\w.~%-]+(?=$|[/,])")
"""The function of a call, and then its digest and count, or its key."""
_STATUSES = {"RUNNING": "resumed", "DONE": "done"}


@dataclass(slots=True, kw_only=True)
class Activity:
    """One entry of a timeline. ``at`` is in ms since 1970, by the clock of the process ``node_id``,
    and ``version`` is the agent's after it.

    While it ``is_open``, the log has no end for it, and ``duration_ms`` is a lower bound. That of a
    message is the time until it was taken. A failed step has an ``error``.

    An effect's ``outcome`` is returned, refused, failed, unknown or withdrawn, and ``result`` is
    the text of what it returned or raised. ``where`` is the file and line of a function's wait.
    """

    kind: str
    at: int
    text: str = ""
    version: int = 0
    node_id: str = ""
    duration_ms: int | None = None
    is_open: bool = False
    sender: str = ""
    error: str = ""
    traceback: str = ""
    outcome: str = ""
    result: str = ""
    where: str = ""

    @property
    def title(self) -> str:
        """The kind, for people."""
        if self.outcome in ("refused", "failed", "unknown"):
            return f"{self.outcome} effect"
        return "failed step" if self.error else self.kind

    @property
    def took(self) -> str:
        """The duration, for people; empty if the activity has none."""
        text = "" if self.duration_ms is None else duration(self.duration_ms)
        if not self.is_open:
            return text
        return f"{text}+" if text else "unread" if self.kind == "message" else "open"

    def _close(self, at: int) -> None:
        self.duration_ms, self.is_open = max(0, at - self.at), False


class _Changes:
    """What the changes of one activity did."""

    def __init__(self, activity: Activity) -> None:
        self.activity = activity
        self.taken = 0
        self._fields: dict[str, None] = {}

    def add(self, ops: Iterable[Op]) -> None:
        found = describe([op for op in ops if not _is_own(op)])
        if len(self._fields) <= _MOST_FIELDS:
            self._fields |= dict.fromkeys(found.changed_fields + found.removed_fields)
        names = list(self._fields)[:_MOST_FIELDS]
        if len(self._fields) > _MOST_FIELDS:
            names.append("more")
        parts = []
        if self.taken:
            parts.append(f"took {counted(self.taken, 'message')}")
        if names:
            parts.append(f"changed {', '.join(names)}")
        self.activity.text = "; ".join(parts) or "changed no field"


class Timeline:
    """Takes records in the order of the log, from ``agent`` on, and keeps the ``most`` newest
    activities. An erasure removes those before it.
    """

    def __init__(self, agent: FoldedAgent, most: int | None = None) -> None:
        self._activities: deque[Activity] = deque(maxlen=most)
        self._head = agent.head
        self._life = with_runtime(NO_LIFE, runtime_of(agent.document))
        self._remember(agent.document)
        self._forget()

    def _forget(self) -> None:
        self._steps: dict[tuple[int, int, int], Activity] = {}
        """The last ones, by epoch, number and beginning."""
        self._step: _Changes | None = None
        self._changes: _Changes | None = None
        self._node_id = ""
        """Where the last step ran."""
        self._claim: Activity | None = None
        self._wait: Activity | None = None
        self._effects: dict[str, Activity] = {}
        self._refused: dict[str, Activity] = {}
        """The refused effects of a class's step whose error the ledger has yet to show."""
        self._unread: dict[int, Activity] = {}

    def _remember(self, document: Document) -> None:
        runtime = runtime_of(document)
        self._next = dict(runtime.get(NEXT, ()))
        self._errors = [*map(tuple, journal_of(document).get(ERRORS, ()))]
        self._kept = list(journal_of(document).get(KEPT, ()))
        self._is_cancelled = CANCELLED in runtime
        self._outbox = set(spawns_of(document))
        self._is_started = start_of(document) is not None
        self._was_finished = outcome_of(document) is not None

    def activities(self) -> list[Activity]:
        """Copies of all, oldest first."""
        return [replace(each) for each in self._activities]

    def _add(self, kind: str, change: StateChange, text: str = "", **more: Any) -> Activity:
        more = {"at": change.created_at, "version": self._head.version, **more}
        activity = Activity(kind=kind, text=text, node_id=change.node_id, **more)
        self._activities.append(activity)
        return activity

    def take_messages(self, ops: Iterable[Op], node_id: str = "") -> None:
        """An admitted change of the inbox."""
        for op in ops if self._head.exists else ():
            if op[0] == APPEND and list(op[1]) == ["messages"]:
                message = StoredMessage(*op[2])
                topic = f" on {message.topic}" if message.topic else ""
                topic = ", an answer" if message.topic.startswith(QUESTION) else topic
                self._unread[message.id] = activity = Activity(
                    kind="message", at=message.sent_at, version=self._head.version,
                    text=f"from {message.sender or node_id or 'a program'}{topic}",
                    node_id=node_id, sender=message.sender, is_open=True,
                )  # fmt: skip
                self._activities.append(activity)

    def take_barrier(self, change: StateChange, headers: Mapping[str, Any]) -> None:
        """A record with the agent's key that is outside of its chain."""
        failure = decode_failure(headers.get(FAILURE_HEADER))
        if failure is not None and self._head.exists and self._life.has_epoch(failure.epoch):
            step = self._steps.get((failure.epoch, failure.number, failure.began_at))
            step = step or self._add_step(change, failure.began_at)
            step.error, step.traceback = failure.error, failure.traceback
            step._close(change.created_at)
            if self._step is not None and self._step.activity is step:
                self._leave_effects()
        if isinstance(header := headers.get(LIFE_HEADER), bytes):
            with suppress(UndecodableRecord):
                self._take_note(change, header)

    def _take_note(self, change: StateChange, header: bytes) -> None:
        before = self._life
        self._life = life = after_note(
            before, decode_life_note(header), self._head, change.incarnation
        )
        if life.status != before.status and (before.status or life.status != "RUNNING"):
            self._add(_STATUSES.get(life.status, life.status.lower()), change, life.reason)
        if life.sleep is not None and before.sleep is None:
            self._add("asleep", change)

    def take_record(
        self, change: StateChange, headers: Mapping[str, Any], agent: FoldedAgent
    ) -> None:
        """An admitted record, with its whole patch, which has led to ``agent``."""
        before, self._head = self._head, agent.head
        self._life = after_record(self._life, agent.head, change, change.patch)
        self._take_mark(change, headers)
        if change.kind == "CHANGE":
            self._take_change(change, agent.document)
            return
        if change.kind == "CHECKPOINT":
            return
        self._step = self._changes = None
        self._leave_effects()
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
            self._remember(agent.document)

    def _take_mark(self, change: StateChange, headers: Mapping[str, Any]) -> None:
        if (mark := decode_mark(headers.get(STEP_HEADER))) is None:
            return
        if (key := (change.epoch, mark.number, mark.began_at)) in self._steps:
            return
        if self._step is not None and mark.took_ms is not None:
            self._step.activity._close(self._step.activity.at + mark.took_ms)
        self._step = self._changes = None
        self._leave_effects()
        if mark.number:
            self._steps[key] = self._add_step(change, mark.began_at)
            self._step = _Changes(self._steps[key])
            self._steps = dict([*self._steps.items()][-_REMEMBERED_STEPS:])

    def _take_claim(self, change: StateChange, before: Head) -> None:
        if before.owned and before.node_id != change.node_id:
            text = f"to {change.node_id} from {before.node_id}, which had not released it"
            self._claim, self._node_id = self._add("moved", change, text), change.node_id
        else:
            text = f"again by {change.node_id}" if before.owned else f"by {change.node_id}"
            self._claim = self._add("claimed", change, text)

    def _add_step(self, change: StateChange, began_at: int) -> Activity:
        """Only a step tells a node's claim from that of a program."""
        claim, last = self._claim, self._node_id
        if claim is not None and claim.node_id == change.node_id:
            self._node_id = change.node_id
            if last not in ("", change.node_id):
                claim.kind, claim.text = "moved", f"to {change.node_id} from {last}"
        return self._add("step", change, at=began_at, is_open=True)

    def _take_deletion(self, change: StateChange) -> None:
        self._end_wait(change)
        self._forget()
        if change.patch == ERASES:
            self._activities.clear()
        self._add("erased" if change.patch == ERASES else "deleted", change)

    def _take_change(self, change: StateChange, document: Document) -> None:
        ops, has_runtime = ops_in(change.patch), RUNTIME_MARK in change.patch
        taken = self._take_cursor(change, document) if has_runtime else 0
        is_start = has_runtime and not self._is_started and start_of(document) is not None
        if self._step is not None or (not is_start and (taken or not all(map(_is_own, ops)))):
            self._count_change(change, ops, taken)
        with suppress(InvalidState, LookupError, TypeError, ValueError):  # a program can edit them
            self._take_effects(change, ops)
            self._take_errors(change, document)
            self._explain_refusals(document)
            self._take_kept(change, document)
        if has_runtime:
            self._take_runtime(change, document)

    def _count_change(self, change: StateChange, ops: Sequence[Op], taken: int) -> None:
        """Changes outside of steps are one activity while nothing comes between them."""
        changes = self._step or self._changes
        if changes is None or not (self._step or changes.activity is self._activities[-1]):
            changes = self._changes = _Changes(self._add("change", change))
        changes.taken += taken
        changes.add(ops)
        activity = changes.activity
        activity.version = self._head.version
        activity.duration_ms = max(activity.duration_ms or 0, change.created_at - activity.at)

    def _take_cursor(self, change: StateChange, document: Document) -> int:
        cursor = InboxCursor.of(runtime_of(document))
        taken = [each for each in self._unread if not cursor.is_unread(each)]
        for message_id in taken:
            self._unread.pop(message_id)._close(change.created_at)
        return len(taken)

    def _take_effects(self, change: StateChange, ops: Iterable[Op]) -> None:
        for key, entry in _ledger_entries(ops):
            if entry is None:
                if (activity := self._effects.pop(key, None)) is not None:
                    activity.text += ", withdrawn"
                    activity.is_open = False
                    if not activity.outcome:  # by the step that made the call, so it has raised
                        activity.outcome, self._refused[key] = "refused", activity
                        activity._close(change.created_at)
                    elif activity.outcome == "unknown":
                        activity.outcome = "withdrawn"
                continue
            with suppress(InvalidState):
                self._take_effect(change, RecordedEffect.of(key, entry))

    def _take_effect(self, change: StateChange, effect: RecordedEffect) -> None:
        if not is_call(effect):
            return
        activity = self._effects.pop(effect.key, None)
        if activity is None or activity.at != effect.began_at:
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
            activity.result = (
                result_text(effect) if effect.result is not None or effect.lost else ""
            )
            activity._close(effect.ended_at)

    def _leave_effects(self) -> None:
        """A step or a session is over, so its open effects need a decision."""
        self._refused.clear()
        for each in self._effects.values():
            each.outcome = each.outcome or "unknown"

    def _take_errors(self, change: StateChange, document: Document) -> None:
        """A function's calls that raised. An idempotent one has no intent, and so no activity."""
        known, self._errors = self._errors, [*map(tuple, journal_of(document).get(ERRORS, ()))]
        for key, began_at, ended_at, error in self._errors if self._errors != known else ():
            if (activity := self._effects.get(key)) is None or activity.outcome:
                call = key.rpartition("@")[0]
                text = call if activity is None else f"check of {call}"
                activity = self._add("effect", change, text, at=began_at)
            activity.outcome, activity.result = "failed", error
            activity._close(ended_at)

    def _take_kept(self, change: StateChange, document: Document) -> None:
        """The calls that a function's sagas have not undone."""
        known, self._kept = self._kept, list(journal_of(document).get(KEPT, ()))
        for text in self._kept[1:] if self._kept != known else ():
            self._add("kept", change, str(text))

    def _explain_refusals(self, document: Document) -> None:
        """The ledger gets the error of a class's call only when the step makes another call."""
        for key, activity in [*self._refused.items()]:
            note = LedgerEntries(document["tool_contexts"]).attempt_note(key)
            if note and note.failures and note.failures[-1].version == activity.version:
                error = json.loads(note.failures[-1].error)
                parts = error["classes"][0].rpartition(":")[2], *map(str, error["args"])
                self._refused.pop(key).result = clipped(": ".join(parts), _LONGEST_RESULT)

    def _take_runtime(self, change: StateChange, document: Document) -> None:
        if not self._is_started and (start := start_of(document)) is not None:
            by = start.parent or change.node_id
            self._add("started", change, f"as {start.kind} by {by}", sender=start.parent or "")
        for child, spawn in spawns_of(document).items():
            if child not in self._outbox:
                self._add("spawned", change, f"{child} as {spawn.start['kind']}")
        if CANCELLED in runtime_of(document) and not (self._is_cancelled or outcome_of(document)):
            self._add("cancelling", change, runtime_of(document)[CANCELLED])
        if runtime_of(document).get(NEXT, {}) != self._next:
            self._end_wait(change)
            self._take_next(change, document)
        self._remember(document)

    def _end_wait(self, change: StateChange) -> None:
        wait, self._wait = self._wait, None
        if wait is not None:
            wait._close(self._step.activity.at if self._step else change.created_at)

    def _take_next(self, change: StateChange, document: Document) -> None:
        wait, outcome = wait_of(document), outcome_of(document)
        if self._step is not None:  # unless a later mark says more, this was its end
            self._step.activity.is_open = wait is None and outcome is None
        if self._was_finished and outcome is None:
            self._add("reopened", change)
        if wait is not None:
            named = ", ".join(map(repr, shown_topics(wait.topics or ())))
            topics = "any message" if wait.topics is None else named
            topics = f"an answer on {topics}" if open_question(document) else topics
            parts = [topics and f"for {topics}", wait.due_at and f"until {utc(wait.due_at)}"]
            text = " ".join(part for part in parts if isinstance(part, str) and part)
            self._wait = self._add("wait", change, text, is_open=True, where=wait_site(document))
        elif outcome is not None:
            failed = "cancelled" if CANCELLED in runtime_of(document) else "failed"
            self._add("done" if outcome.error is None else failed, change, outcome.error or "")


def is_call(effect: RecordedEffect) -> bool:
    """False for the values that a function records in the ledger, such as ``ctx.now()``."""
    return not effect.name.startswith(("ctx.now~", "ctx.uuid~", "ctx.random~"))


def short_text(activity: Activity) -> str:
    """For a function's timeline: the text, with ``charge`` in place of ``charge~0bdde56c.1``."""
    return _CALL.sub(r"\1", activity.text) if activity.kind == "effect" else activity.text


def result_text(effect: RecordedEffect) -> str:
    """The beginning of what a finished effect returned, or its refusal."""
    if is_refusal(effect.result):
        return str(effect.result.get("text"))
    if effect.lost:
        return f"not stored: {effect.lost}"
    return preview(effect.result, _LONGEST_RESULT, None)


def _is_own(op: Op) -> bool:
    """Whether an operation changes what Headwater keeps in a state."""
    return list(op[1][:2]) in _OWN_PATHS


def _ledger_entries(ops: Iterable[Op]) -> Iterator[tuple[str, Any]]:
    """Key and entry of each effect that is set; None for one that is removed."""
    for code, path, *value in ops:
        if list(path[:2]) == ["tool_contexts", LEDGER] and code in (SET, REMOVE):
            entry = value[0] if code == SET else None
            entries = {path[2]: entry} if len(path) == 3 else entry if len(path) == 2 else None
            if type(entries) is dict:
                yield from (each for each in entries.items() if not each[0].startswith(NOTE))
