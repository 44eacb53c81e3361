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


def note_inherited(document: Document) -> None:
    """For the first state of a fork or an imported checkpoint."""
    if (journal := document["tool_contexts"].get(JOURNAL)) is None:
        return
    entries, turn = LedgerEntries(document["tool_contexts"]), document["step"]
    notes = {k: v for k, v in journal.pop(NOTES, {}).items() if not k.startswith(MAY_UNDO)}
    names = defaultdict(set, {turn: {*begun_calls({NOTES: notes}), *journal.get(RECORDS, ())}})
    for call in entries.keyless():
        names[call.step or 0].add(call.name)
        if call.step == turn and not call.finished:
            notes[MAY_UNDO + call.name] = False
    inherited: dict[str, Any] = {str(n): sorted(e) for n, e in names.items() if e and n >= turn}
    if entries.rounds.has_forgotten((entries.rounds.current, turn)):
        inherited |= {str(n): True for n in range(turn, entries.rounds.forgotten[1] + 1)}
    journal.update({k: v for k, v in {NOTES: notes, INHERITED: inherited}.items() if v})
