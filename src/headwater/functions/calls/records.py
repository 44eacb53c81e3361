"""The records that a rerun has not used yet, and which of them it may leave out (rules 2 and 6)."""

from __future__ import annotations

from collections import defaultdict

from headwater.functions.calls.actions import Mode
from headwater.functions.calls.identity import function_in
from headwater.functions.journal import TurnJournal
from headwater.state.runtime.journal import (
    ATTEMPTS,
    BOOKS,
    CALL,
    CLEAN_UP,
    DETOUR,
    EFFECT,
    ERRORS,
    LATER,
    MODEL,
    RECORDS,
    SHOWN,
    STOP,
    VALUE,
    VOID,
    CallNote,
    begun_calls,
    notes_like,
)
from headwater.state.runtime.ledger import LedgerEntries, RecordedEffect

_WITHOUT_NOTE = CallNote(EFFECT, None, "", "", "", "", in_main=True)
"""Stands for the note of a call that 0.11.0 has made."""


class UnusedRecords:
    """For one run. :meth:`reach` removes a name from all of its collections but ``calls``."""

    def __init__(self, journal: TurnJournal, mode: Mode) -> None:
        self._journal, self._mode = journal, mode
        self.notes: dict[str, CallNote] = {}
        """As they were when the run began."""
        self.calls: set[str] = set()
        """All calls that had a record or a start then."""
        self.required: dict[str, RecordedEffect | None] = {}
        """What the run must come to before anything new happens."""
        self.before_calls: set[str] = set()
        """What it must come to only before a new call: a wait without a record may precede it."""
        self.undone: set[str] = set()
        """The registered undo calls that have begun. Their saga must not continue or succeed."""
        self.spare: set[str] = set()
        """All calls and values in the ledger."""
        self.starts: dict[str, CallNote] = {}
        """The idempotent effects without a result."""
        self.later: set[str] = set()
        """The calls that followed the restored version."""
        self.undoable: set[str] = set()
        """The effects that a clean-up may skip, but then has to name."""
        self.shown: set[str] = set()
        """The places of the values that others have seen."""
        self.reached: set[str] = set()
        self.has_caught_up = False
        """Whether the run has made a call or ended a wait, so that it has left out the rest."""
        self._later_effects: defaultdict[str, set[str]] = defaultdict(set)
        """By function, those among `later`."""
        self._is_on_detour = DETOUR in journal.stored

    # Loading.

    def load(self, entries: LedgerEntries, effects: list[RecordedEffect]) -> None:
        """Before the function runs, with the effects of its turn."""
        journal = self._journal
        stored = journal.stored
        self.notes = {name: journal.call_note(name) for name in notes_like(stored, CALL)}
        self.required = dict.fromkeys(stored.get(RECORDS, ()))
        self.required.pop(STOP, None)
        self.shown = set(notes_like(stored, SHOWN))
        later_keys = set(stored.get(LATER, ()))
        for effect in effects:
            name, is_nested, _ = effect.name.partition("/")
            journal.last_ms = max(journal.last_ms, effect.ended_at or effect.began_at)
            self.spare.add(name)
            is_later = effect.key in later_keys
            if name.startswith(VALUE):
                if not is_later:  # a later line would get it, such as another payment
                    self.required[name] = effect
            elif not entries.call_of(effect).idempotent:
                self._load_call(effect, is_later, is_needed=True, has_intent=not is_nested)
            elif not is_nested:
                is_needed = self._note(name).kind == EFFECT or self.is_found_by_order(name)
                self._load_call(effect, is_later, is_needed=is_needed, has_intent=False)
        for name, attempts in begun_calls(stored).items():
            if journal.call(name) is None:
                journal.put(ATTEMPTS.of(name), attempts, is_urgent=False)  # for a mark of 0.11.0
                self._load_start(name, journal.key(name) in later_keys)
        if self._is_on_detour and journal.get(VOID) is None:  # in a turn after the restored one
            self.void_later()

    def _note(self, name: str) -> CallNote:
        return self.notes.get(name, _WITHOUT_NOTE)

    def is_effect(self, name: str) -> bool:
        """Whether a name is that of a ``ctx.run`` or an undo that has begun."""
        return name in self.calls and self._note(name).kind == EFFECT

    def is_found_by_order(self, name: str) -> bool:
        """Whether it is a model's call whose reply the next one would get, if it were left out."""
        return self._note(name).kind == MODEL and self._note(name).key is None

    def _load_call(
        self, effect: RecordedEffect, is_later: bool, *, is_needed: bool, has_intent: bool
    ) -> None:
        """An intent or a note is stored with all that precedes it. Any other record may have been
        stored without the wait before it.
        """
        name = effect.name.partition("/")[0]
        self.calls.add(name)
        if is_later:
            self._load_later(name)
            if is_needed and not self._is_on_detour:
                self.before_calls.add(name)
        elif name in self.required or (is_needed and (has_intent or name in self.notes)):
            self.required[name] = effect
        elif is_needed:
            self.before_calls.add(name)
        if self._journal.get(BOOKS.of(name)):
            self.undoable.add(name)

    def _load_later(self, name: str) -> None:
        self.later.add(name)
        if self._note(name).kind == EFFECT:
            self.undoable.add(name)
            self._later_effects[function_in(name)].add(name)

    def _load_start(self, name: str, is_later: bool) -> None:
        note = self._note(name)
        self.calls.add(name)
        if is_later:
            self._load_later(name)
        if note.began_in == CLEAN_UP and self._mode is Mode.RUNNING:
            return  # a retry or a fork has returned to the turn
        if not is_later:
            self.required[name] = None
            if began := self._journal.get(BOOKS.of(name)):
                note = note._replace(began_at=began[0])
        elif self._is_on_detour or self._mode is not Mode.RUNNING:
            return
        self.starts[name] = note

    # During the run.

    def reach(self, name: str) -> None:
        """The run has come to a name."""
        self.reached.add(name)
        self.required.pop(name, None)
        self.starts.pop(name, None)
        groups = self.before_calls, self.undone, self.spare, self.later, self.undoable
        for each in (*groups, self.later_of(name)):
            each.discard(name)

    def later_of(self, name: str) -> set[str]:
        """The `later` effects that have this call's function."""
        return self._later_effects[function_in(name)]

    def open_starts(self) -> dict[str, int]:
        """The times of the `starts` whose outcome must precede a cancellation (rule 1)."""
        return {name: note.began_at for name, note in self.starts.items() if not note.began_in}

    def count_begun_before(self, time_ms: int) -> int:
        """Of the required calls and the `open_starts`."""
        times = [each.began_at for each in self.required.values() if each]
        return sum(each < time_ms for each in (*times, *self.open_starts().values()))

    @property
    def is_behind(self) -> bool:
        """Whether an earlier run may have been past this line."""
        may_show = bool(self.shown) and not self.has_caught_up
        return any((self.required, self.before_calls, self.undone, self.starts, may_show))

    def is_repeating(self, *, in_main: bool) -> bool:
        """`is_behind` for a log. The reads that a rerun may leave out count too. So does the call
        that failed in the last attempt, except for another task, which may have come less far.
        """
        is_retry = in_main and self._mode is Mode.RUNNING and ERRORS in self._journal.stored
        return not self.has_caught_up and any((self.is_behind, self.spare, is_retry))

    def pass_wait(self) -> None:
        """A wait has ended. After a restore, it may have ended differently than before."""
        journal, self.has_caught_up = self._journal, True
        if LATER in journal.stored and not self._is_on_detour:
            self._is_on_detour = True
            self.before_calls -= self.later
            self.void_later()
            journal.set_entry(DETOUR, True)

    def void_later(self) -> None:
        """From here on, a model is asked anew. The names are noted, since a rerun has to use the
        later replies that precede this point.
        """
        if self.later:
            self._journal.put(VOID, sorted(self.later.union(self._journal.get(VOID, []))))
