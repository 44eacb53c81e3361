"""One attempt at a step: the calls of an interrupted attempt that it must use, and its own notes.

A non-idempotent call is *open* from its intent until an attempt that has used its result commits a
change, or ends without an exception. An open call that a later attempt has not asked for is
*unused*. While any call is unused, that attempt must not make a new one.

The *notes* are the ledger's `AttemptNote` entries: for each key, its open call and its failures.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterable, Iterator
from typing import Any

from headwater.concurrency.locks import SafeLock
from headwater.concurrency.threads import Caller, current_caller
from headwater.diagnostics.text import Content
from headwater.producer.effects.failed_calls import FailedCalls
from headwater.state.runtime.belongings import ATTACHED
from headwater.state.runtime.entries import RUNTIME
from headwater.state.runtime.inbox import CURSOR
from headwater.state.runtime.journal import JOURNAL
from headwater.state.runtime.ledger import LEDGER, LedgerEntries, RecordedEffect
from headwater.state.runtime.ledger_notes import AttemptNote, FailedCall, StepPosition

log = logging.getLogger("headwater.effects")


class StepAttempt:
    """A session's view of the attempt notes of the current step. Thread-safe.

    Methods change the notes in memory; :meth:`write` puts the differences into a draft.
    """

    def __init__(self, agent_id: str) -> None:
        self._agent_id = agent_id
        self._lock = SafeLock()
        self._main: Caller = threading.main_thread()
        """The thread or task that runs the step."""
        self.is_scoped = False
        """Whether a block or a hosted step ends the attempt. Otherwise the agent's release does."""
        self._position: StepPosition | None = None
        """The step that the notes belong to; None until :meth:`locate` has loaded them."""
        self._notes: dict[str, AttemptNote | None] = {}
        """By key, the note that the ledger should have. None means that it should have none."""
        self._unwritten: set[str] = set()
        """The keys whose notes may differ from the ledger's. Each is in `_notes`."""
        self._unused: set[str] = set()
        """The keys of the open calls of an interrupted attempt that this one has not asked for."""
        self._nested: dict[str, list[str]] = {}
        """By the key of an effect, the unused calls that were made inside its call."""
        self._used: set[str] = set()
        """The open calls whose outcomes the program has. Its next change closes them."""
        self._reused: set[str] = set()
        """The effects with a key whose results this step has got, until the ledger keeps them."""
        self._has_warned = False
        """Whether :meth:`report_unused` has run in this step."""
        self._must_count_rounds = False
        """Whether `LedgerEntries.count_rounds` is due."""
        self.failures = FailedCalls(agent_id, self._lock, self._note_failures)

    # The attempt.

    def begin(self) -> None:
        """Make the caller the one that runs the step. Other threads and tasks are its branches."""
        self._main, self.is_scoped = current_caller(), True

    @property
    def in_branch(self) -> bool:
        """Whether the caller is a branch of the step, and so may run in parallel with others."""
        return current_caller() is not self._main

    def locate(self, entries: LedgerEntries, step: int) -> None:
        """Load the notes, or drop them if their step is over. This must precede any other use."""
        position = entries.rounds.current, step
        with self._lock:
            if self._position is None:
                self._load(entries, position)
            elif position != self._position:
                self.report_unused(entries)
                stale = [key for key, note in self._notes.items() if note is not None]
                self._notes = dict.fromkeys(self._unwritten)  # their removal may still be due
                self._drop(stale)
                self._forget_all()
            self._position = position

    def _load(self, entries: LedgerEntries, position: StepPosition) -> None:
        """Read the interrupted attempt's notes on this step, and drop the notes on other steps."""
        for key, note in entries.attempt_notes():
            self._notes[key] = note
            if note.position != position:
                self._drop([key])
                continue
            self.failures.load(key, note)
            if note.token is not None:
                self._unused.add(key)
                for outer in note.within:
                    self._nested.setdefault(outer, []).append(key)

    def reset(self) -> None:
        """Forget everything after a restore, which repeats the step as a restart does."""
        with self._lock:
            self._position, self._notes, self._unwritten = None, {}, set()
            self._must_count_rounds = False
            self._forget_all()

    def _forget_all(self) -> None:
        self._unused, self._used, self._reused, self._nested = set(), set(), set(), {}
        self.failures.clear()
        self._has_warned = False

    def end(self, error: BaseException | None) -> None:
        """End the attempt, with or without an error. A cancellation only interrupts it, and so
        changes no note.
        """
        with self._lock:
            self._main = threading.main_thread()
            if error is None:
                self.close(self._used)
                self.failures.end(None)
            elif isinstance(error, Exception):
                self.failures.end(error, keeps_replayed=bool(self._unused))

    # Calls that must not be repeated.

    def open(
        self, effect: RecordedEffect, within: tuple[str, ...], unused: tuple[tuple[str, str], ...]
    ) -> None:
        """Open a call, in the change with its intent.

        ``within`` has the keys of the enclosing effects. If there are ``unused`` calls, each given
        by key and name, the step has diverged and this call is not made.
        """
        with self._lock:
            self._unused.discard(effect.key)
            self._used.discard(effect.key)
            self._edit(
                effect.key,
                token=effect.token,
                in_branch=self.in_branch,
                within=within,
                unused=unused,
            )

    def count_rounds(self) -> None:
        """Record that the program has reached an effect, so lowering its step begins a round."""
        with self._lock:
            self._must_count_rounds = True

    def use(self, key: str) -> None:
        """Record that the program has a call's outcome, which covers the calls inside it."""
        with self._lock:
            self.count_rounds()
            self.use_nested(key)
            note = self._notes.get(key)
            is_open = note is not None and note.token is not None
            if is_open:
                self._unused.discard(key)
                self._used.add(key)

    def use_nested(self, key: str) -> None:
        """:meth:`use` the calls that were made inside of a call."""
        with self._lock:
            for nested_key in self._nested.pop(key, ()):
                self.use(nested_key)

    def refuse(self, effect: RecordedEffect) -> bool:
        """Record that the program has asked for a call with other inputs. Returns whether the call
        is open; it then counts as unused again.
        """
        with self._lock:
            if effect.key not in self._used:
                return False
            self._used.discard(effect.key)
            self._unused.add(effect.key)
            self._edit(effect.key, unused=((effect.key, effect.name),))
            return True

    def close(self, keys: Iterable[str]) -> None:
        """Close these calls, so that no later attempt has to use them."""
        with self._lock:
            for key in list(keys):
                self._edit(key, token=None, in_branch=False, within=(), unused=())
                self._unused.discard(key)
                self._used.discard(key)

    def unused(self, entries: LedgerEntries) -> list[RecordedEffect]:
        """The finished or unknown calls of an interrupted attempt that this one has not asked for,
        oldest first.
        """
        with self._lock:
            candidates = [(entries.get(key), self._notes.get(key)) for key in self._unused]
        unused = []
        for effect, note in candidates:
            if effect is None or note is None or effect.token != note.token:
                continue
            was_stopped_before_call = not effect.finished and bool(effect.unused)
            if not was_stopped_before_call:
                unused.append(effect)
        return sorted(unused, key=lambda effect: (effect.token, effect.key))

    def may_be_reached(self, unused: Iterable[RecordedEffect]) -> bool:
        """Whether another thread or task could still ask for all of these calls.

        If so, a new call waits for that, instead of stopping the step as diverged at once.
        """
        if self.in_branch:
            return True
        notes = (self._notes.get(effect.key) for effect in unused)
        return all(note is None or note.in_branch for note in notes)

    def report_unused(self, entries: LedgerEntries) -> None:
        """Warn, once a step, of finished calls whose results the program has not asked for."""
        if not self._unused or self._has_warned:
            return
        self._has_warned = True
        # A framework's own record may have the result of a call with a key.
        unused = self.unused(entries)
        keys = [effect.key for effect in unused if effect.finished and effect.step is not None]
        if keys:
            text = "agent %s: a repeated step did not use %s, made by its interrupted attempt"
            log.warning(text, self._agent_id, Content(", ".join(map(repr, keys))))

    # Effects with a key.

    def reuse(self, key: str) -> None:
        """Record that the step has got an effect's result, which must not expire during it."""
        with self._lock:
            self._reused.add(key)

    def has_reused(self, key: str, position: StepPosition) -> bool:
        """Whether a step has got an effect's result. The ledger may not say so yet."""
        return key in self._reused and position == self._position

    def _not_kept(self, entries: LedgerEntries) -> Iterator[tuple[RecordedEffect, int]]:
        """The reused effects that the ledger does not keep for this step, each with the step.

        A key stays in `_reused` until a later draft finds it kept, since this draft may be taken
        back.
        """
        round_, step = self._position or (0, 0)
        for key in sorted(self._reused):
            effect = entries.get(key)
            if effect and entries.kept_for(effect) < step and entries.rounds.current == round_:
                yield effect, step
            else:
                self._reused.discard(key)

    def _note_failures(
        self, key: str, calls: tuple[FailedCall, ...], reliance: tuple[int, ...]
    ) -> None:
        self._edit(key, failures=calls, reliance=reliance)

    # The ledger.

    def _edit(self, key: str, **fields: Any) -> None:
        """Change fields of a key's note in memory."""
        assert self._position is not None
        before = self._notes.get(key)
        after = (before or AttemptNote(self._position)).with_(**fields)
        if after != before:
            self._notes[key] = after
            self._unwritten.add(key)

    def _drop(self, keys: list[str]) -> None:
        """Have the next :meth:`write` remove the notes of these keys."""
        self._notes.update(dict.fromkeys(keys))
        self._unwritten.update(keys)

    @property
    def awaits_change(self) -> bool:
        """Whether :meth:`follow` may have anything to do."""
        return bool(
            self._notes or self._reused or self._must_count_rounds or self.failures.awaits_change
        )

    def follow(self, entries: LedgerEntries) -> None:
        """Record in a change of the program that it follows the outcomes used so far. A later
        attempt may begin from that change, and so need not ask for them.
        """
        with self._lock:
            self.close(self._used)
            self.failures.follow()
            self.write(entries)

    def write(self, entries: LedgerEntries) -> None:
        """Put the notes that the ledger lacks into a draft."""
        with self._lock:
            for key in self._differences(entries):
                entries.put_attempt_note(key, self._notes[key])
            for effect, step in self._not_kept(entries):
                entries.keep(effect, step)
            if self._must_count_rounds:
                # It stays due until a later draft finds nothing to do: this one may be taken back.
                self._must_count_rounds = entries.count_rounds()

    def write_end(self, entries: LedgerEntries) -> None:
        """Remove the failures from a draft that ends the step. The attempt keeps them, since that
        draft may yet be taken back.
        """
        with self._lock:
            for key, note in self._notes.items():
                if note is not None and note.failures:
                    entries.put_attempt_note(key, note.with_(failures=(), reliance=()))

    def is_written(self, entries: LedgerEntries) -> bool:
        """Whether the ledger has all notes. The caller must hold the session's mutex."""
        with self._lock:
            if self._must_count_rounds and entries.is_uncounted:
                return False
            return not (any(self._differences(entries)) or any(self._not_kept(entries)))

    def doubt_written(self) -> None:
        """Check all notes again after a new claim, which may have dropped changes."""
        with self._lock:
            self._unwritten.update(self._notes)

    def _differences(self, entries: LedgerEntries) -> Iterator[str]:
        """The keys whose notes differ from the ledger's.

        A key stays unwritten until a later draft finds its note, since this draft may be taken
        back.
        """
        for key in sorted(self._unwritten):
            if entries.attempt_note(key) != self._notes[key]:
                yield key
            else:
                self._unwritten.discard(key)


def has_program_changes(
    ops: Iterable[Any], takes_messages: bool, provisional: tuple[str, ...] = ()
) -> bool:
    """Whether a draft has a change of the program, from which a later attempt may begin.

    Taking a message is one. Changes of the ledger, of a function's journal, of attachments, of
    messages' failed attempts, and at the path ``provisional``, which has streamed text, are not.
    A change of the program closes the calls used so far; see `StepAttempt.follow`.
    """
    if takes_messages:
        return True
    runtime = ("tool_contexts", RUNTIME)
    own_maps = ("tool_contexts", LEDGER), ("tool_contexts", JOURNAL), provisional
    own_entries = (*runtime, CURSOR), (*runtime, ATTACHED)
    for op in ops:
        if op is None:  # the placeholder of an edit that is not in the patch
            continue
        path = tuple(op[1])
        if path[:2] not in own_maps and path[:3] not in own_entries and path != runtime:
            return True
    return False
