"""The journal of a function's turn: a map in ``tool_contexts``. Its calls are in the effect ledger.

This module alone spells the stored keys. Turns continue across releases, so a key keeps its
meaning, and no further note may have an integer as its value; see `ATTEMPTS`.

A run of the function writes each field, unless its docstring names another writer. A restore
rewinds the journal, but not the ledger, and a fork copies both. A field that is *kept* also
survives a restore to an earlier version; see `keep_for_calls`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from headwater.state.model import Document
from headwater.state.runtime.entries import NEXT, runtime_of
from headwater.state.values.codec import copy_value

JOURNAL = "headwater.function"

# The entries that end with their turn.

RECORDS = "records"
"""By name, what a rerun must come to: waits and children. Up to 0.12.0, a call that has an undo
was added with True."""
NOTES = "notes"
"""By name, each `Note`. Changed code may leave one unused."""
WAITS_AT = "waits_at"
"""File and line of the present wait."""
REPORTS = "reports"
"""How many children that wait lacks. An upgrade of the state removes it."""
ERRORS = "errors"
"""Key, start, end and text of each call that raised in the last failed attempt."""
OUTCOME = "outcome"
"""The task and outcome of a function that had returned. A fork writes it."""

# The entries that outlast their turn.

CLOSED = "closed"
"""The ids of the last questions, to which a late answer is refused."""
UNDONE = "undone"
"""The last turn that made an undo call. It is kept."""
KEPT = "kept"
"""For the timeline: the last turn whose sagas kept calls unexpectedly, and a text on each saga."""
LATER = "later"
"""The keys of the calls that followed the restored version. A restore writes it, and it ends with
the last turn that has such a call."""
DETOUR = "detour"
"""True once the restored function has passed a wait. It ends with `LATER`, or at a restore."""
ENDED = "ended"
"""The number of the last turn, and its `IDENTIFYING` notes for a restore into that turn."""
REACHED = "reached"
"""The highest turn before a restore that preceded a freed ``ctx.uuid()``. That restore writes it.
It is kept, and ends with that turn."""
REDRAWN = "redrawn"
"""The first 32 bits of a UUID that may replace a freed one, in a list. It is kept, and exists
exactly as long as `REACHED`."""
DRAWN_AFTER = "drawn after"
"""The time of the last restore of the cluster after which the function has drawn a UUID."""
INHERITED = "inherited"
"""By turn, the names of the original's records; True if they are unknown. A fork writes it."""
TASK = "task"
"""The digest of a task that came as JSON, and the object that it was converted to. It is kept."""
MESSAGE_IDS = "ids"
"""By the id that a browser has given a message, the digest of its text."""
STOPPED = "turn_stopped"
"""The last turn that was stopped. A hosted graph has this key in its ``data``: True from the end of
a stopped turn to the start of the next."""

STOP = "stop of the turn"
"""A record with a time between the turn's calls and those of its clean-up."""


class Note[T_co](str):
    """The key of a note with the type of its value, or the beginning of such keys."""

    __slots__ = ()

    def of(self, name: object) -> Note[T_co]:
        """The note on one call, wait, child or task."""
        return Note(f"{self}{name}")


class CallNote(NamedTuple):
    """What identifies a call beside its name, and how it began. It is stored as a list."""

    kind: str
    """`EFFECT`, `READ` or `MODEL`."""
    key: str | None
    module: str
    code: str
    """A digest of a method's object, or of the names in a lambda."""
    arguments: str
    """A digest of its arguments; empty for a model."""
    essence: str
    """The same without classes' modules, private attributes, and fields that have their default."""
    in_main: bool
    """Whether the function's own task has asked for it."""
    began_at: int = 0
    """The time in ms at which an idempotent effect began."""
    began_in: str = ""
    """`HANDLER` if that was in clean-up code, and `CLEAN_UP` after a cancellation or a stop."""
    fingerprint: str = ""
    """A digest of what its identity leaves out. Releases up to 0.12.0 noted none."""
    captured: str = ""
    """A digest of an effect's captured variables, if its identity leaves them out."""


EFFECT, READ, MODEL = "effect", "read", "model"
HANDLER, CLEAN_UP = "handler", "clean-up"

# The notes on calls. Each is written before its call's result, or in the same change.

CALL = Note[list[Any]]("block of call ")
"""A `CallNote`, also for a call that is only planned. Their order is the order of the calls. It is
kept, since it begins like `BLOCK_OF`."""
ATTEMPTS = Note[int]("")
"""The start of an idempotent effect, in place of an intent. It is 1, and a clean-up adds its
failures. It is 0 once the effect is known not to have been made, or a stop has interrupted it. It
is kept as 1."""
FAILURES = Note[list[int]]("failures of ")
"""How often a read with ``attempts`` has raised. The failed step writes it."""
BOOKS = Note[list[int]]("books ")
"""The time at which an idempotent effect in a saga began, outside of clean-up code."""
DOUBTED = Note[list[int] | bool]("doubted ")
"""The token of the unknown effect that rule 6 has made of a call. 0.11.0 wrote True."""
MAY_UNDO = Note[bool]("may undo ")
"""For an inherited undo call: False once it is an unknown effect, and True once that was withdrawn.
A fork removes it."""
VOID = Note[list[str]]("void replies")
"""The `LATER` calls that were unused when the restored turn passed a wait or got `Cancelled`."""
_OLD_STARTS = "uuids of ", "under way ", "begun "
"""Begin the notes with which 0.11.0 marked a start that has no `ATTEMPTS`."""

# The notes on values, waits, children and sagas.

BLOCK_OF = Note[str]("block of ")
"""The ``finally`` or ``except`` block that drew a value. It is kept."""
SINCE = Note[bool]("since ")
"""The answer of ``ctx.since``."""
CLEAN_UP_WAIT = Note[dict[str, Any]]("")
"""The record of a clean-up's wait, to which a retry or a fork does not come."""
OPENING = Note[str]("opening")
"""The name of the turn's first ``ctx.receive``, without the count. Empty if work preceded that,
which a new turn would repeat."""
OUTCOME_OF = Note[list[Any]]("outcome of ")
"""A child's value and error."""
LATE_IN = Note[list[str]]("late in ")
"""The children that a ``gather`` is about to cancel."""
POLLS_IN = Note[list[int]]("polls in ")
"""The time at which a fork's ``gather`` first polled the original's children."""
COMPLETED = Note[bool]("")
"""A saga has completed."""
SAGAS_OF = Note[list[str]]("sagas of ")
"""For the first undo call of a parallel saga: the names of that saga and those around it."""
UNDONE_AHEAD = Note[bool]("undone ahead")
"""A clean-up has not waited for an overdue call."""
CAUGHT, CAUGHT_FROM_TASK = Note[bool]("caught"), Note[bool]("caught from a task")
"""With a count: a handler catches the exception that has come to a ``finally`` block."""

# The notes on parallel tasks.

PARALLEL = Note[str | bool]("parallel")
"""Other tasks than the function's own have used the context. It is `GRANTED` if their permits have
a noted order, and True in a turn that began without one."""
CANCELLED, BARRED, GRANTED, LEFT = (
    Note[list[int]](each) for each in ("cancelled", "barred", "granted", "left")
)
"""The place among the results at which a task has continued without one: by `Cancelled`, by a
sibling's failure, with a limit's permit, or after its saga's undo calls."""
BRANCH_OF = Note[list[int]]("branch of ")
"""The number under which a task draws its values. It is kept."""

# The notes on the rest of the state.

DATA_BEFORE = Note[list[Any]]("data before ")
"""A published key's value at the turn's start, if it had one. An upgrade of the state converts it.
"""
SHOWN = Note[str]("shown ")
"""The digest of a published value or a reply that a change has stored. An upgrade of the state
removes those of the keys that it converts."""
QUESTION_OF = Note[str]("question of ")
"""A question's name, by its digest without the fields that a ``default_factory`` fills."""
BEFORE_UPGRADE = "before upgrade"
"""The version in the log that preceded the last upgrade of the state, which writes this note."""
APPENDED, REPLACED, COVERED = "appended messages", "replaced drafts", "covered input"
"""For people: the turn's new messages, each packed, the drafts that preceded them, and a list with
the id of the last input that did. A packed None stands for a message that could not be stored."""

IDENTIFYING = BLOCK_OF, BRANCH_OF
"""Begin the notes that identify a turn's calls and values after a restore."""

UNDO, VALUE, UUID_VALUE = "undo:", "ctx.", "ctx.uuid~"
"""Begin the ledger's names of an undo call, of any recorded value, and of a ``ctx.uuid()``."""

REFUSAL = "headwater.raised"
"""A call that raised a class of its ``raises`` has a map with this key as its result: the name of
that class. ``text`` describes the exception, and ``error`` rebuilds it with its JSON values.
``attributes`` has those that a state can hold, and ``lost`` names the others. A ``ValidationError``
of Pydantic has ``lines`` instead."""

_FIELD = "tool_contexts"


def is_function(document: Document) -> bool:
    """Whether a function has written to this state."""
    return JOURNAL in document[_FIELD]


def journal_of(document: Document) -> Mapping[str, Any]:
    """The entries by name, in their stored forms."""
    entries: Mapping[str, Any] = document[_FIELD].get(JOURNAL, {})
    return entries


def is_refusal(result: Any) -> bool:
    """See `REFUSAL`."""
    return type(result) is dict and REFUSAL in result


def clear_turn(tool_contexts: Any) -> None:
    """Remove the entries that end with a turn, in a draft."""
    for name in (RECORDS, NOTES, WAITS_AT, REPORTS, ERRORS, OUTCOME):
        tool_contexts.get(JOURNAL, {}).pop(name, None)


def note_rewound(document: Document, later: Iterable[str], undone: int = -1) -> None:
    """The ledger of this state has the calls ``later``, which its function has not come to."""
    journal = document[_FIELD].setdefault(JOURNAL, {})
    if keys := {*later}:
        journal[LATER] = sorted(keys.union(journal.get(LATER, ())))
        journal.pop(DETOUR, None)
    if undone > journal.get(UNDONE, -1):
        journal[UNDONE] = undone


def call_key(name: str, turn: int) -> str:
    """A call's key in the ledger."""
    return f"{name}@{turn}"


def notes_like(journal: Mapping[str, Any], start: str) -> dict[str, Any]:
    """The notes whose keys have this beginning, by the rest of their keys."""
    notes = journal.get(NOTES, {}).items()
    return {key.removeprefix(start): value for key, value in notes if key.startswith(start)}


def begun_calls(journal: Mapping[str, Any]) -> dict[str, int]:
    """The `ATTEMPTS` of the idempotent effects that have begun, by name."""
    attempts = {name: 1 for start in _OLD_STARTS for name in notes_like(journal, start)}
    attempts |= journal.get(NOTES, {})
    attempts.pop(BEFORE_UPGRADE, None)
    return {name: count for name, count in attempts.items() if type(count) is int and count}


def forget_call(journal: Any, name: str, turn: int) -> None:
    """Remove from a draft all that makes a rerun require a call, or take its name."""
    for start in (CALL, ATTEMPTS, BOOKS, *_OLD_STARTS):
        journal.get(NOTES, {}).pop(f"{start}{name}", None)
    journal.get(RECORDS, {}).pop(name, None)
    if (key := call_key(name, turn)) in journal.get(LATER, ()):
        journal[LATER].remove(key)


def keep_for_calls(document: Document, later: Document, freed_turn: int) -> None:
    """Give a rewound function what belongs to its ``later`` calls: the converted task that was
    their argument, their starts, and what identifies them. ``freed_turn`` is the last turn whose
    UUIDs the ledger has freed.
    """
    journal, entries = document[_FIELD].setdefault(JOURNAL, {}), journal_of(later)
    if TASK in entries:
        journal.setdefault(TASK, copy_value(entries[TASK]))
    turn = later["step"]
    if document["step"] <= freed_turn or REACHED in entries:
        journal[REACHED] = max(turn, freed_turn, entries.get(REACHED, 0))
        journal[REDRAWN] = [*dict.fromkeys([*journal.get(REDRAWN, ()), *entries.get(REDRAWN, ())])]
    if turn != document["step"] and ENDED in entries:
        turn, entries = entries[ENDED][0], {NOTES: entries[ENDED][1]}
    journal.pop(ENDED, None)  # that turn may have been restored since, and made further calls
    if turn == document["step"]:
        starts = dict.fromkeys(begun_calls(entries), 1)
        later_starts = starts.keys() - begun_calls(journal)
        note_rewound(document, [call_key(name, turn) for name in later_starts])
        if notes := identifying_notes(entries) | starts:
            journal.setdefault(NOTES, {}).update(copy_value(notes))


def identifying_notes(journal: Mapping[str, Any]) -> dict[str, Any]:
    """See `IDENTIFYING`."""
    notes = journal.get(NOTES, {}).items()
    return {key: value for key, value in notes if key.startswith(IDENTIFYING)}


def published_keys(notes: Mapping[str, Any]) -> dict[str, list[Any]]:
    """The `DATA_BEFORE` notes, by their keys in ``state.data``."""
    return notes_like({NOTES: notes}, DATA_BEFORE)


def published_as(key: str) -> str:
    """With a count, the name of a published value's `SHOWN` note."""
    return f"ctx.publish({key}=)"


def data_at_start(data: Mapping[Any, Any], notes: Mapping[str, Any]) -> dict[Any, Any]:
    """``state.data`` at the start of the turn."""
    values = {key: [value] for key, value in data.items()} | published_keys(notes)
    return {key: value[0] for key, value in values.items() if value}


def keep_outcome(document: Document) -> None:
    """For the copy of a finished agent: a function that has returned must not run a second time."""
    outcome = runtime_of(document).get(NEXT)
    if outcome and is_function(document) and RECORDS not in journal_of(document):
        document[_FIELD][JOURNAL][OUTCOME] = [document["task"], outcome]
