"""The journal of a function's turn: a map in ``tool_contexts``. Its calls are in the effect ledger.

========= ============================================================================
records   by name: the turn's waits and children. Missing between turns
notes     by name: what else a replay needs, and changed code may leave unused
waits_at  file and line of the present wait
reports   how many children that wait lacks
errors    key, start, end and text of each call that raised in the last failed attempt
closed    the ids of the last questions, to which a late answer is refused
undone    the last turn that made an undo call
later     the keys of the calls that were made after the version that was restored
detour    True once the restored function has passed a wait, and so may skip those calls
ended     the number of a chat's last turn, and the notes that a restore into it needs
reached   after a restore to before a freed ``ctx.uuid()``: the highest turn until then
redrawn   up to that turn: the first 32 bits of each UUID that may replace a freed one
outcome   in a fork of a function that had returned: its task and its outcome
inherited in a fork, by turn: the names of the original's calls and children; True if unknown
task      the digest of a task that came as JSON, and the object that it was converted to
ids       by the id that a browser has given a message, the digest of its text
========= ============================================================================

`headwater.state.stopping` adds the entries of a stopped turn.

A restore rewinds the journal, but not the ledger; see also `keep_for_calls`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from headwater.state.model import Document
from headwater.state.runtime import NEXT, runtime_of
from headwater.state.values import copy_value

JOURNAL = "headwater.function"
RECORDS, NOTES, WAITS_AT, REPORTS, ERRORS = "records", "notes", "waits_at", "reports", "errors"
CLOSED, UNDONE, LATER, DETOUR, OUTCOME = "closed", "undone", "later", "detour", "outcome"
TASK, MESSAGE_IDS, ENDED = "task", "ids", "ended"
REACHED, REDRAWN = "reached", "redrawn"
UUID_VALUE = "ctx.uuid~"
"""Begins the name of a ``ctx.uuid()`` in the ledger."""
APPENDED, REPLACED, COVERED = "appended messages", "replaced drafts", "covered input"
"""Notes for browsers: the turn's new messages, each packed, the drafts that preceded them, and a
list with the id of the last input that did."""
LINE_OF, HAS_LINES = "line of ", "has lines"
"""Notes: the line of a value that a ``finally`` block drew, and that a restore has kept these."""
BLOCK_OF = "block of "
"""Begins the note with that ``finally`` block, which a deploy may move to other lines."""
CODE, IN_FINALLY = "code digests", "in finally "
"""Notes: the digests of the code that made the calls, and that a ``finally`` block or a clean-up's
handler made a call."""
UUIDS_OF = "uuids of "
"""Begins the note of an idempotent call that has got a ``ctx.uuid()``."""
BRANCH_OF = "branch of "
"""Begins the note with the number under which a parallel task draws its values."""
ORIGINS = "origins"
"""A note of a turn that had ended. For each clean-up call, it has the call or saga that this undid,
or its handler; an empty text if that is unknown."""
IDENTIFYING = LINE_OF, BLOCK_OF, CODE, IN_FINALLY, BRANCH_OF, ORIGINS
"""Begin the notes that identify a turn's calls and values after a restore."""
DATA_BEFORE = "data before "
"""Begins the note of a published key: a list with its value at the turn's start, if it had one."""

INHERITED, MAY_UNDO = "inherited", "may undo "
"""The latter begins a fork's note on the undo of an inherited call: False once that undo is an
unknown effect, and True once it was withdrawn."""

REFUSAL = "headwater.raised"
"""A call that raised a class of its ``raises`` has a map with this key as its result: the name of
that class. ``text`` describes the exception, and ``error`` rebuilds it."""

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


def begun_calls(journal: Mapping[str, Any]) -> set[str]:
    """The idempotent calls whose note counts their attempts, in place of an intent."""
    return {name for name, tries in journal.get(NOTES, {}).items() if type(tries) is int and tries}


def has_all_notes(journal: Mapping[str, Any]) -> bool:
    """False if a restore has kept calls without their `IDENTIFYING` notes."""
    return HAS_LINES in journal.get(NOTES, ()) or LATER not in journal


def keep_for_calls(document: Document, later: Document, freed_turn: int) -> None:
    """Give a rewound function what belongs to its ``later`` calls: the converted task that was
    their argument, the notes that they have begun, and what identifies their values.
    ``freed_turn`` is the last turn whose UUIDs the ledger has freed.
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
        kept = *IDENTIFYING, UUIDS_OF
        notes = {k: copy_value(v) for k, v in entries.get(NOTES, {}).items() if k.startswith(kept)}
        notes |= dict.fromkeys(sorted(begun_calls(entries)), 1)
        if LATER in journal and has_all_notes(entries):
            notes[HAS_LINES] = True
        if notes:
            journal.setdefault(NOTES, {}).update(notes)


def published_keys(notes: Mapping[str, Any]) -> dict[str, list[Any]]:
    """The `DATA_BEFORE` notes, by their keys in ``state.data``."""
    return {k.removeprefix(DATA_BEFORE): v for k, v in notes.items() if k.startswith(DATA_BEFORE)}


def data_at_start(data: Mapping[Any, Any], notes: Mapping[str, Any]) -> dict[Any, Any]:
    """``state.data`` at the start of the turn."""
    values = {key: [value] for key, value in data.items()} | published_keys(notes)
    return {key: value[0] for key, value in values.items() if value}


def keep_outcome(document: Document) -> None:
    """For the copy of a finished agent: a function that has returned must not run a second time."""
    outcome = runtime_of(document).get(NEXT)
    if outcome and is_function(document) and RECORDS not in journal_of(document):
        document[_FIELD][JOURNAL][OUTCOME] = [document["task"], outcome]
