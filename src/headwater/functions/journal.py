"""One run's view of what its turn has recorded, and the edits that wait for the next change."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any
from uuid import UUID

from headwater.agent.ledger_writer import LedgerEdit
from headwater.agent.session import Session
from headwater.errors import CodeMismatch
from headwater.state.draft import StateView
from headwater.state.inbox import InboxCursor, StoredMessage
from headwater.state.journal import (
    CODE,
    DETOUR,
    ENDED,
    ERRORS,
    HAS_LINES,
    IDENTIFYING,
    IN_FINALLY,
    JOURNAL,
    LATER,
    NOTES,
    ORIGINS,
    REACHED,
    RECORDS,
    REDRAWN,
    REPORTS,
    UUIDS_OF,
    WAITS_AT,
    begun_calls,
    has_all_notes,
    is_function,
    is_refusal,
    journal_of,
)
from headwater.state.ledger import LedgerEntries, RecordedEffect
from headwater.state.life import CLEANS, is_cleaning
from headwater.state.replies import CALLER
from headwater.state.runtime import UNDOES, runtime_of, set_runtime
from headwater.state.stopping import OPENING, STOP
from headwater.state.types import Stored
from headwater.state.views import unwrap

QUESTIONS, STREAM = "interrupts", "stream"
"""The keys in ``state.data`` that a function shares with hosted graphs."""
UNDO, VALUE = "undo:", "ctx."
"""Begin the names of an undo call, and of a value such as ``ctx.now()``."""
BOOKS = "books "
"""Begins a note with the start time of a saga's idempotent call, if an undo follows that call."""
UNDO_DUE = "undo due "
"""Begins a note that is true until such a call's task has passed its ``undo`` line."""


class TurnJournal:
    """A name identifies a record within its turn. Values are in their stored forms."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self.turn: int = session._document["step"]
        self.unreached: dict[str, RecordedEffect | None] = {}
        """The waits, children and calls that this run must come to before anything new happens."""
        self.optional: set[str] = set()
        """The calls that it may skip, unless it makes a new one, which might be the same again."""
        self.undone: set[str] = set()
        """The registered undo calls that were made. Their saga must not continue or succeed."""
        self.spare: set[str] = set()
        """All recorded calls that it has not come to."""
        self.undoable: set[str] = set()
        """The calls that a clean-up may skip, but then has to name: a saga's idempotent calls, and
        the calls that followed a restored version."""
        self._later_calls: set[str] = set()
        """The non-idempotent calls that followed a restored version. A detour may skip them."""
        self._later_clean_ups: set[str] = set()
        """The calls after that version that may be undo calls, or from a handler."""
        self.origins: dict[str, str] = {}
        """The `ORIGINS` of this run's clean-up calls, including undo calls that have not run."""
        self.unanswered: dict[str, int] = {}
        """The starts of the unreached calls that have only a `BOOKS` note."""
        self.reached: set[str] = set()
        self.uuids: dict[int, UUID] = {}
        """The recorded UUIDs, by their first 32 bits."""
        self.is_on_detour = DETOUR in self.stored
        self.last_ms: int = self.stored.get(RECORDS, {}).get(STOP, 0)
        self._counts: Counter[str] = Counter()
        self._new: dict[str, dict[str, Any]] = {RECORDS: {}, NOTES: {}}
        self._edits: list[LedgerEdit] = []
        self._taken: dict[int, StoredMessage] = {}
        self._is_urgent = False

    @property
    def stored(self) -> Mapping[str, Any]:
        """The journal, without the edits that wait."""
        return journal_of(self._session._document)

    def load(self) -> None:
        """Find what the run has to come to."""
        entries, later = self._session._peek_ledger()[0], set(self.stored.get(LATER, ()))
        if not is_function(self._session._document):
            _check_unused(entries)
        self.unreached = dict.fromkeys(self.stored.get(RECORDS, ()))
        self.unreached.pop(STOP, None)
        self.undoable = begun_calls(self.stored)
        self.unanswered = {
            name: began[0]
            for name in self.undoable
            if (began := self.get(BOOKS + name)) and self.call(name) is None
        }
        self.unreached |= dict.fromkeys(self.unanswered)
        for effect in (each for each in entries.keyless() if each.step == self.turn):
            name, is_nested, _ = effect.name.partition("/")
            self.last_ms = max(self.last_ms, effect.ended_at or effect.began_at)
            self.spare.add(name)
            if name.startswith(VALUE):
                self.add_value(effect.result)
                if effect.key not in later:  # a later line would get it, such as another payment
                    self.unreached[name] = effect
            elif effect.key in later:
                self.undoable.add(name)
            elif not is_nested and self._must_reach(effect):
                self.unreached[name] = effect
            if entries.call_of(effect).idempotent or (effect.key in later and self.is_on_detour):
                continue
            if is_nested or effect.key in later:
                self.optional.add(name)
            else:
                self.unreached[name] = effect
        if later:
            self._find_later(entries, later)

    def _must_reach(self, call: RecordedEffect) -> bool:
        """For an idempotent call. A step may end between its result and its ``undo`` line. A
        clean-up may then skip it, since it is `undoable`.
        """
        is_booking = bool(self.get(UNDO_DUE + call.name)) and not is_refusal(call.result)
        is_required = is_booking and not (
            is_cleaning(self._session._document) or self.get(STOP, RECORDS)
        )
        return is_required or call.name in self.unreached

    def _find_later(self, entries: LedgerEntries, keys: set[str]) -> None:
        calls = {n: e for n in self.undoable if (e := self.call(n)) and e.key in keys}
        self._later_calls = {n for n, e in calls.items() if not entries.call_of(e).idempotent}
        notes = self.stored.get(NOTES, ())
        begun = (each.removeprefix(UUIDS_OF) for each in notes if each.startswith(UUIDS_OF))
        self._later_clean_ups = {
            name
            for name in (*calls, *begun)
            if name.startswith(UNDO) or IN_FINALLY + name in notes or self._had_ended
        }

    @property
    def _had_ended(self) -> bool:
        """For a restored turn."""
        return self.get(ORIGINS) is not None or not self.get(HAS_LINES)

    @property
    def was_freed(self) -> bool:
        """Whether this turn was restored after the ledger may have freed a payment of it."""
        entries = self._session._peek_ledger()[0]
        cancelled = entries.cancelled_step
        position = cancelled.position if cancelled else (entries.rounds.current, self.turn)
        return self.turn <= entries.freed_turn or entries.rounds.has_forgotten(position)

    def note_code(self, name: str, code: dict[str, int], *, cleans_up: bool) -> None:
        """Before a call, for :meth:`may_repeat` after a restore."""
        self.put(CODE, (self.get(CODE) or {}) | code, is_urgent=False)
        if cleans_up:
            self.put(IN_FINALLY + name, True, is_urgent=False)

    def may_repeat(self, name: str, code: dict[str, int], *, is_cleaning: bool) -> set[str]:
        """The skipped calls of a restored turn that a new call may repeat under another name,
        since a deploy has changed its ``code``. In a turn that had ended, a clean-up call also
        counts if only its arguments differ.
        """
        skipped = self._later_clean_ups if is_cleaning else self._later_calls
        if not skipped or any(code.get(k, v) != v for k, v in (self.get(CODE) or {}).items()):
            return skipped
        if is_cleaning and self._had_ended and not self.is_on_detour:
            return {each for each in skipped if self._may_be_same(name, each)}
        return set()

    def _may_be_same(self, name: str, skipped: str) -> bool:
        origins = self.get(ORIGINS) if self.get(HAS_LINES) else {skipped: ""}
        is_alike = origins.get(skipped) in ("", self.origins.get(name, ""))
        return is_alike and stem_of(skipped) == stem_of(name)

    def add_value(self, value: object) -> None:
        """For each recorded value."""
        if isinstance(value, UUID):
            self.uuids[value.time_low] = value

    def unreached_starts(self) -> list[int]:
        """When each of the unreached calls began."""
        return [*(e.began_at for e in self.unreached.values() if e), *self.unanswered.values()]

    def numbered(self, name: str) -> str:
        """A name with the count of its uses in this run."""
        self._counts[name] += 1
        return f"{name}.{self._counts[name]}"

    def reach(self, name: str) -> Any:
        """The run has come to a name. Returns its record, if it is a wait or a child."""
        self.reached.add(name)
        self.unreached.pop(name, None)
        self.unanswered.pop(name, None)
        for each in (self.optional, self.undone, self.spare, self.undoable):
            each.discard(name)
        self._later_calls.discard(name)
        self._later_clean_ups.discard(name)
        return self.get(name, RECORDS)

    def key(self, name: str) -> str:
        """A call's key in the ledger."""
        return f"{name}@{self.turn}"

    def call(self, name: str) -> RecordedEffect | None:
        """A call as the ledger has it."""
        return self._session._peek_ledger()[0].get(self.key(name))

    def finished_call(self, name: str) -> RecordedEffect | None:
        """:meth:`call`, if it has its outcome."""
        return found if (found := self.call(name)) is not None and found.finished else None

    def get(self, name: str, part: str = NOTES) -> Any:
        """A note or a record; None if there is none."""
        new = self._new[part]
        return new[name] if name in new else self.stored.get(part, {}).get(name)

    def put(self, name: str, value: Any, part: str = NOTES, *, is_urgent: bool = True) -> None:
        """Set one. Unless it ``is_urgent``, an idempotent call does not wait for its change."""
        if value != self.get(name, part):
            self._new[part][name] = value
            self._is_urgent |= is_urgent

    def set_entry(self, name: str, value: Any) -> None:
        """Set an entry of the journal itself."""
        self.edit(lambda _, state: state.tool_contexts[JOURNAL].update({name: value}))

    def edit(self, edit: LedgerEdit) -> None:
        """Add anything else to the next change."""
        self._edits.append(edit)
        self._is_urgent = True

    def pass_wait(self) -> None:
        """A wait has ended. After a restore, it may have ended differently than before."""
        if LATER in self.stored and not self.is_on_detour:
            self.is_on_detour = True
            self.optional.clear()
            self.set_entry(DETOUR, True)

    def unread(self, topics: Sequence[str]) -> Iterator[StoredMessage]:
        """The messages of some topics that neither the state nor this run has taken."""
        cursor = InboxCursor.of(runtime_of(self._session._document))
        found = cursor.select(self._session._inbox.messages(), topics)
        return (each for each in found if each.id not in self._taken)

    def has_taken(self, message: StoredMessage) -> bool:
        """Whether the next change takes a message."""
        return message.id in self._taken

    def take(self, message: StoredMessage) -> None:
        """Take a message with the next change. Its caller waits for a reply."""
        self._taken[message.id] = message

    @property
    def is_urgent(self) -> bool:
        """Whether even an idempotent call must wait for :meth:`write`."""
        return self._is_urgent or UNDOES not in runtime_of(self._session._document)

    def write(self, entries: LedgerEntries, state: StateView) -> None:
        """Put all edits into a draft. If that does not count, the run ends."""
        for mark in sorted({CLEANS, UNDOES} - runtime_of(self._session._document).keys()):
            set_runtime(state._recorder, mark, True)
        journal = state.tool_contexts.setdefault(JOURNAL, {})
        journal.setdefault(RECORDS, {})
        if (origins := self.get(ORIGINS)) is not None:  # for a further restore
            self.put(ORIGINS, origins | self.origins)
        for part, new in self._new.items():
            for name, value in new.items():
                journal.setdefault(part, {})[name] = Stored(value)
            new.clear()
        for name in (WAITS_AT, REPORTS, ERRORS):
            journal.pop(name, None)
        state.data.pop(QUESTIONS, None)
        taken, edits = list(self._taken.values()), self._edits
        self._taken, self._edits, self._is_urgent = {}, [], False
        for message in state.inbox._take_these(taken) if taken else ():
            if message.sender == CALLER:
                state.inbox.defer(message)
        before = dict(unwrap(journal))
        for edit in edits:
            edit(entries, state)
        if state.step != self.turn:
            journal.pop(ENDED, None)
            if self.turn >= journal.get(REACHED, state.step):
                del journal[REACHED], journal[REDRAWN]
            if notes := self._lasting_notes(before, entries):
                journal[ENDED] = Stored([self.turn, notes])

    def _lasting_notes(self, journal: Mapping[str, Any], entries: LedgerEntries) -> dict[str, Any]:
        """A turn's calls stay in the ledger after its end, so a restore has to identify them."""
        notes = journal.get(NOTES, {})
        kept = {name: value for name, value in notes.items() if name.startswith(IDENTIFYING)}
        if not (notes.get(OPENING) and kept and has_all_notes(journal)):
            return {}
        origins = notes.get(ORIGINS, dict.fromkeys(sorted(self.spare), "")) | self.origins
        return kept | {ORIGINS: {k: v for k, v in origins.items() if entries.get(self.key(k))}}


def stem_of(name: str) -> str:
    """A call's name without its digest and count."""
    return re.sub(r"[0-9a-f]{8}\.\d+$", "", name)


def _check_unused(entries: LedgerEntries) -> None:
    if made := [each.key for each in entries.effects() if not entries.call_of(each).idempotent]:
        raise CodeMismatch(
            f"a class has made the effect {made[0]!r} for this agent, and a function would begin "
            "from its first line; let the class finish it, and give the function another kind"
        )
