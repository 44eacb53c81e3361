"""The journal of a function's turn: a map in ``tool_contexts``. Its calls are in the effect ledger.

Only this module defines the stored keys. Turns continue across releases, so a key keeps its
meaning, and no further note may have an integer as its value; see `ATTEMPTS`.

A run of the function writes each field, unless its docstring names another writer. A restore
rewinds the journal, but not the ledger, and a fork copies both. A field that is *kept* also
survives a restore to an earlier version; see `keep_for_calls`.

A *record* is something that a rerun of the turn must reach. A *note* is a further fact about the
turn, which a rerun need not use. A *start* marks an idempotent effect that has begun.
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
"""By name, the waits and children that a rerun must reach. Releases up to 0.12.0 also added each
call that has an undo, with the value True."""
NOTES = "notes"
"""By name, each `NoteKey`. Changed code may leave one unused."""
WAITS_AT = "waits_at"
"""File and line of the present wait."""
REPORTS = "reports"
"""How many children's reports the present wait still needs. An upgrade of the state removes it."""
ERRORS = "errors"
"""Key, start, end and text of each call that raised in the last failed attempt."""
OUTCOME = "outcome"
"""The task and outcome of a function that had returned. A fork writes it."""

# The entries that outlast their turn.

CLOSED = "closed"
"""The ids of the last questions, to which a late answer is refused."""
UNUSED_ANSWERS = "unused answers"
"""For people: the last answers that were refused, each as an `UnusedAnswer`."""
UNDONE = "undone"
"""The last turn that made an undo call. It is kept."""
KEPT = "kept"
"""For the timeline: the last turn whose sagas kept calls unexpectedly, and a text on each saga."""
LATER = "later"
"""The keys of the calls that followed the restored version. A restore writes it. It is removed with
the last turn that has such a call."""
DETOUR = "detour"
"""True once the restored function has passed a wait. It ends with `LATER`, or at a restore."""
ENDED = "ended"
"""The number of the last turn, and its `IDENTIFYING` notes for a restore into that turn."""
REACHED = "reached"
"""The highest turn that the function had reached, if it was restored to before a ``ctx.uuid()``
that the ledger has freed. That restore writes it. It is kept, and is removed with that turn."""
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


class NoteKey[T_co](str):
    """The key of a note whose value has the type ``T_co``, or the prefix of such keys."""

    __slots__ = ()

    def of(self, name: object) -> NoteKey[T_co]:
        """The key of the note on one call, wait, child or task."""
        return NoteKey(f"{self}{name}")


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
    """A digest of its arguments without classes' modules, private attributes, and fields that have
    their default.
    """
    in_main: bool
    """Whether the function's own task has asked for the call."""
    began_at: int = 0
    """The time in ms at which an idempotent effect began."""
    began_in: str = ""
    """`HANDLER` if it began in clean-up code, and `CLEAN_UP` after a cancellation or a stop."""
    fingerprint: str = ""
    """A digest of what its identity leaves out. Releases up to 0.12.0 noted none."""
    captured: str = ""
    """A digest of an effect's captured variables, if its identity leaves them out."""


EFFECT, READ, MODEL = "effect", "read", "model"
HANDLER, CLEAN_UP = "handler", "clean-up"

# The notes on calls. Each is written before its call's result, or in the same change.

CALL = NoteKey[list[Any]]("block of call ")
"""A `CallNote`, also for a call that is only planned. Their order is the order of the calls. It is
kept, since its key has the prefix `BLOCK_OF`."""
ATTEMPTS = NoteKey[int]("")
"""The start of an idempotent effect, in place of an intent. It is 1, and a clean-up adds its
failures. It is 0 once the effect is known not to have been made, or a stop has interrupted it. It
is kept as 1."""
FAILURES = NoteKey[list[int]]("failures of ")
"""How often a read with ``attempts`` has raised. The failed step writes it."""
BOOKS = NoteKey[list[int]]("books ")
"""The time at which an idempotent effect in a saga began, outside of clean-up code."""
DOUBTED = NoteKey[list[int] | bool]("doubted ")
"""The token of the unknown effect into which a restore or a fork has turned a call, by rule 6 of
docs/internals/functions.md. Release 0.11.0 wrote True.
"""
MAY_UNDO = NoteKey[bool]("may undo ")
"""For an inherited undo call: False once it is an unknown effect, and True once that was withdrawn.
A fork removes it."""
VOID = NoteKey[list[str]]("void replies")
"""The `LATER` calls that were unused when the restored turn passed a wait or got `Cancelled`."""
_OLD_STARTS = "uuids of ", "under way ", "begun "
"""The prefixes of the notes with which 0.11.0 marked a start that has no `ATTEMPTS`."""

# The notes on values, waits, children and sagas.

BLOCK_OF = NoteKey[str]("block of ")
"""The ``finally`` or ``except`` block that drew a value. It is kept."""
SINCE = NoteKey[bool]("since ")
"""The answer of ``ctx.since``."""
CLEAN_UP_WAIT = NoteKey[dict[str, Any]]("")
"""The record of a clean-up's wait, which a retry or a fork does not reach."""
OPENING = NoteKey[str]("opening")
"""The name of the turn's first ``ctx.receive``, without the count. Empty if work preceded that,
which a new turn would repeat."""
OUTCOME_OF = NoteKey[list[Any]]("outcome of ")
"""A child's value and error."""
LATE_IN = NoteKey[list[str]]("late in ")
"""The children that a ``gather`` is about to cancel."""
POLLS_IN = NoteKey[list[int]]("polls in ")
"""The time at which a fork's ``gather`` first polled the original's children."""
COMPLETED = NoteKey[bool]("")
"""A saga has completed."""
SAGAS_OF = NoteKey[list[str]]("sagas of ")
"""For the first undo call of a parallel saga: the names of that saga and those around it."""
UNDONE_AHEAD = NoteKey[bool]("undone ahead")
"""A clean-up has not waited for an overdue call."""
CAUGHT, CAUGHT_FROM_TASK = NoteKey[bool]("caught"), NoteKey[bool]("caught from a task")
"""With a count: a handler catches the exception that has reached a ``finally`` block."""

# The notes on parallel tasks.

PARALLEL = NoteKey[str | bool]("parallel")
"""Other tasks than the function's own have used the context. It is `GRANTED` if their permits have
a noted order, and True in a turn that began without one."""
CANCELLED = NoteKey[list[int]]("cancelled")
"""The place in the order of the results at which a task has got `Cancelled`."""
BARRED = NoteKey[list[int]]("barred")
"""The place in that order at which a task has continued because a sibling failed."""
GRANTED = NoteKey[list[int]]("granted")
"""The place in that order at which a task has got a limit's permit."""
LEFT = NoteKey[list[int]]("left")
"""The place in that order at which a task has continued after its saga's undo calls."""
BRANCH_OF = NoteKey[list[int]]("branch of ")
"""The number under which a task draws its values. It is kept."""

# The notes on the rest of the state.

DATA_BEFORE = NoteKey[list[Any]]("data before ")
"""A published key's value at the turn's start, if it had one. An upgrade of the state converts it.
"""
SHOWN = NoteKey[str]("shown ")
"""The digest of a published value or a reply that a change has stored. An upgrade of the state
removes those of the keys that it converts."""
QUESTION_OF = NoteKey[str]("question of ")
"""A question's name, by its digest without the fields that a ``default_factory`` fills."""
BEFORE_UPGRADE = "before upgrade"
"""The version in the log that preceded the last upgrade of the state, which writes this note."""
APPENDED = "appended messages"
"""For display: the turn's new messages, each packed. A packed None stands for a message that could
not be stored."""
REPLACED = "replaced drafts"
"""For display: the drafts that preceded the `APPENDED` messages."""
COVERED = "covered input"
"""For display: a list with the id of the last input that preceded the `APPENDED` messages."""

IDENTIFYING = BLOCK_OF, BRANCH_OF
"""The prefixes of the notes that identify a turn's calls and values after a restore."""

UNDO, VALUE, UUID_VALUE = "undo:", "ctx.", "ctx.uuid~"
"""The prefixes of the ledger's names of an undo call, of any recorded value, and of a
``ctx.uuid()``.
"""

REFUSAL = "headwater.raised"
"""A call that raised a class of its ``raises`` has a map with this key as its result: the name of
that class. ``text`` describes the exception, and ``error`` rebuilds it with its JSON values.
``attributes`` has the attributes that a state can hold, and ``lost`` names the others. A
``ValidationError`` of Pydantic has ``lines`` instead.
"""

_FIELD = "tool_contexts"


def is_function(document: Document) -> bool:
    """Whether a function has written to this state."""
    return JOURNAL in document[_FIELD]


def journal_of(document: Document) -> Mapping[str, Any]:
    """The entries by name, in their stored forms."""
    entries: Mapping[str, Any] = document[_FIELD].get(JOURNAL, {})
    return entries


class UnusedAnswer(NamedTuple):
    """A message that a function has taken and refused. The id is the stored one."""

    message_id: int
    sent_at: int
    turn: int
    reason: str


def unused_answers(document: Document) -> list[UnusedAnswer]:
    """The entry `UNUSED_ANSWERS`, oldest first. A later release may add fields."""
    stored = journal_of(document).get(UNUSED_ANSWERS, ())
    return [UnusedAnswer(*each[: len(UnusedAnswer._fields)]) for each in stored]


def is_refusal(result: Any) -> bool:
    """Whether a recorded result stands for an exception; see `REFUSAL`."""
    return type(result) is dict and REFUSAL in result


def clear_turn(tool_contexts: Any) -> None:
    """Remove the entries that end with a turn, in a draft."""
    for name in (RECORDS, NOTES, WAITS_AT, REPORTS, ERRORS, OUTCOME):
        tool_contexts.get(JOURNAL, {}).pop(name, None)


def note_rewound(document: Document, later: Iterable[str], undone: int = -1) -> None:
    """Record the keys of the ``later`` calls: the ledger has them, but the rewound function has not
    reached them. ``undone`` is the last turn that made an undo call.
    """
    journal = document[_FIELD].setdefault(JOURNAL, {})
    if keys := set(later):
        journal[LATER] = sorted(keys.union(journal.get(LATER, ())))
        journal.pop(DETOUR, None)
    if undone > journal.get(UNDONE, -1):
        journal[UNDONE] = undone


def call_key(name: str, turn: int) -> str:
    """A call's key in the ledger."""
    return f"{name}@{turn}"


def notes_like(journal: Mapping[str, Any], prefix: str) -> dict[str, Any]:
    """The notes whose keys have this prefix, by the rest of their keys."""
    notes = journal.get(NOTES, {}).items()
    return {key.removeprefix(prefix): value for key, value in notes if key.startswith(prefix)}


def begun_calls(journal: Mapping[str, Any]) -> dict[str, int]:
    """The `ATTEMPTS` of the idempotent effects that have begun, by name."""
    attempts: dict[str, Any] = {}
    for prefix in _OLD_STARTS:
        attempts |= dict.fromkeys(notes_like(journal, prefix), 1)
    # `ATTEMPTS` has no prefix. It is recognised by its integer value, which only one other note
    # has.
    attempts |= journal.get(NOTES, {})
    attempts.pop(BEFORE_UPGRADE, None)
    return {name: count for name, count in attempts.items() if type(count) is int and count != 0}


def forget_call(journal: Any, name: str, turn: int) -> None:
    """Remove a call from a draft's journal, so that a rerun neither requires it nor matches it."""
    for prefix in (CALL, ATTEMPTS, BOOKS, *_OLD_STARTS):
        journal.get(NOTES, {}).pop(f"{prefix}{name}", None)
    journal.get(RECORDS, {}).pop(name, None)
    key = call_key(name, turn)
    if key in journal.get(LATER, ()):
        journal[LATER].remove(key)


def keep_for_calls(document: Document, later: Document, freed_turn: int) -> None:
    """Copy the *kept* fields from the state ``later`` into a rewound function's journal.

    They belong to the calls that the ledger still has: the converted task that was their argument,
    their starts, and the notes that identify them. ``freed_turn`` is the last turn whose UUIDs the
    ledger has freed. The kept field `UNDONE` is left to `note_rewound`.
    """
    journal = document[_FIELD].setdefault(JOURNAL, {})
    later_journal = journal_of(later)
    turn, later_turn = document["step"], later["step"]
    if TASK in later_journal:
        journal.setdefault(TASK, copy_value(later_journal[TASK]))
    if turn <= freed_turn or REACHED in later_journal:
        journal[REACHED] = max(later_turn, freed_turn, later_journal.get(REACHED, 0))
        redrawn = [*journal.get(REDRAWN, ()), *later_journal.get(REDRAWN, ())]
        journal[REDRAWN] = list(dict.fromkeys(redrawn))
    if later_turn != turn and ENDED in later_journal:
        # The restored turn may be the one that has just ended.
        ended = later_journal[ENDED]
        later_turn = ended[0]
        later_journal = {NOTES: ended[1]}
    journal.pop(ENDED, None)  # that turn may have been restored since, and made further calls
    if later_turn != turn:
        return
    starts = dict.fromkeys(begun_calls(later_journal), 1)
    later_starts = starts.keys() - begun_calls(journal)
    note_rewound(document, [call_key(name, turn) for name in later_starts])
    if notes := identifying_notes(later_journal) | starts:
        journal.setdefault(NOTES, {}).update(copy_value(notes))


def identifying_notes(journal: Mapping[str, Any]) -> dict[str, Any]:
    """The notes that identify a turn's calls and values after a restore."""
    notes = journal.get(NOTES, {}).items()
    return {key: value for key, value in notes if key.startswith(IDENTIFYING)}


def published_keys(notes: Mapping[str, Any]) -> dict[str, list[Any]]:
    """The `DATA_BEFORE` notes, by their keys in ``state.data``."""
    return notes_like({NOTES: notes}, DATA_BEFORE)


def published_as(key: str) -> str:
    """The name of a published value's `SHOWN` note, without its count."""
    return f"ctx.publish({key}=)"


def data_at_start(data: Mapping[Any, Any], notes: Mapping[str, Any]) -> dict[Any, Any]:
    """``state.data`` at the start of the turn."""
    # As in `DATA_BEFORE`, each value is in a list, which is empty if the key did not exist.
    boxed = {key: [value] for key, value in data.items()} | published_keys(notes)
    return {key: box[0] for key, box in boxed.items() if box}


def keep_outcome(document: Document) -> None:
    """Keep the outcome in a copy of a function that has returned, so that it does not run again."""
    outcome = runtime_of(document).get(NEXT)
    has_ended_turn = is_function(document) and RECORDS not in journal_of(document)
    if outcome and has_ended_turn:
        document[_FIELD][JOURNAL][OUTCOME] = [document["task"], outcome]
