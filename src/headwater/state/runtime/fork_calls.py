"""The calls that a function's fork shares with its original. The original may keep or undo them, so
the fork needs a decision for each undo.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Any

from headwater.state.model import Document
from headwater.state.runtime.journal import (
    INHERITED,
    JOURNAL,
    MAY_UNDO,
    NOTES,
    RECORDS,
    begun_calls,
)
from headwater.state.runtime.ledger import LedgerEntries
from headwater.state.runtime.ledger_notes import Rounds


def note_inherited(document: Document) -> None:
    """Mark the original's calls in the first state of a fork or an imported checkpoint."""
    journal = document["tool_contexts"].get(JOURNAL)
    if journal is None:
        return
    entries = LedgerEntries(document["tool_contexts"])
    turn = document["step"]
    # If the original is a fork itself, the decisions on its undo calls do not apply to this one.
    old_notes = journal.pop(NOTES, {})
    notes = {key: note for key, note in old_notes.items() if not key.startswith(MAY_UNDO)}

    names_by_turn: defaultdict[int, set[str]] = defaultdict(set)
    names_by_turn[turn] = {*begun_calls({NOTES: notes}), *journal.get(RECORDS, ())}
    for call in entries.keyless():
        names_by_turn[call.step or 0].add(call.name)
        if call.step == turn and not call.finished:
            notes[MAY_UNDO + call.name] = False  # it is an unknown effect already

    if notes:
        journal[NOTES] = notes
    if inherited := _inherited_entry(names_by_turn, turn, entries.rounds):
        journal[INHERITED] = inherited


def _inherited_entry(
    names_by_turn: dict[int, set[str]], first_turn: int, rounds: Rounds
) -> dict[str, Any]:
    """The journal's entry `INHERITED`, for the turns from ``first_turn`` on."""
    inherited: dict[str, Any] = {}
    for turn, names in names_by_turn.items():
        if names and turn >= first_turn:
            inherited[str(turn)] = sorted(names)
    if rounds.has_forgotten((rounds.current, first_turn)):
        _round, last_forgotten = rounds.forgotten
        for turn in range(first_turn, last_forgotten + 1):
            inherited[str(turn)] = True  # its calls have expired, so their names are unknown
    return inherited
