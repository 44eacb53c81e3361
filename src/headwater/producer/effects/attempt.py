"""One attempt at a step: what it owes to an interrupted attempt, and leaves for the next one.

A call that must not be repeated is *open* from its intent until an attempt that has used its result
commits a change, or ends without an exception. An open call that a later attempt has not asked for
is *unused*: that attempt must not make a new one.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterable, Iterator
from typing import Any

from headwater.concurrency.threads import Caller, current_caller
from headwater.diagnostics.text import Content
from headwater.producer.effects.failed_calls import FailedCalls
from headwater.state.runtime.belongings import ATTACHED
from headwater.state.runtime.entries import RUNTIME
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
        self._lock = threading.RLock()
        self._main: Caller = threading.main_thread()
        self.is_scoped = False
        """Whether a block or a hosted step says when the attempt ends, and not the release."""
        self._position: StepPosition | None = None
        self._notes: dict[str, AttemptNote | None] = {}
        self._unwritten: set[str] = set()
        self._unused: set[str] = set()
        self._nested: dict[str, list[str]] = {}
        """By key: the unused calls that were made inside of that one."""
        self._used: set[str] = set()
        """The open calls that the program's next change follows."""
        self._reused: set[str] = set()
        self._reported = False
        self._counts_rounds = False
        """Whether `LedgerEntries.count_rounds` is due."""
        self.failures = FailedCalls(agent_id, self._lock, self._note_failures)

    # The attempt.

    def begin(self) -> None:
        """The caller runs the step; other threads and tasks are its branches."""
        self._main, self.is_scoped = current_caller(), True

    @property
    def in_branch(self) -> bool:
        """Whether the caller may have siblings."""
        return current_caller() is not self._main

    def locate(self, entries: LedgerEntries, step: int) -> None:
        """Before any other use: read the notes, and drop those of a step that is over."""
        position = entries.rounds.current, step
        with self._lock:
            if self._position is None:
                self._load(entries, position)
            elif position != self._position:
                self.report_unused(entries)
                stale = [key for key, note in self._notes.items() if note is not None]
                self._notes = dict.fromkeys(self._unwritten)
                self._drop(stale)
                self._forget_all()
            self._position = position

    def _load(self, entries: LedgerEntries, position: StepPosition) -> None:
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
        """After a restore: the program repeats the step, as after a restart."""
        with self._lock:
            self._position, self._notes, self._unwritten = None, {}, set()
            self._counts_rounds = False
            self._forget_all()

    def _forget_all(self) -> None:
        self._unused, self._used, self._reused, self._nested = set(), set(), set(), {}
        self.failures.clear()
        self._reported = False

    def end(self, error: BaseException | None) -> None:
        """The program has left the step. A cancellation only interrupts it."""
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
        """With the intent of a call, which is not made if any are ``unused``."""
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
        """The program has come to an effect, so lowering its step begins a new round."""
        with self._lock:
            self._counts_rounds = True

    def use(self, key: str) -> None:
        """The program has a call's outcome, and so those of the calls inside of it."""
        with self._lock:
            self.count_rounds()
            self.use_nested(key)
            if (note := self._notes.get(key)) is not None and note.token is not None:
                self._unused.discard(key)
                self._used.add(key)

    def use_nested(self, key: str) -> None:
        """:meth:`use` the calls that were made inside of a call."""
        with self._lock:
            for each in self._nested.pop(key, ()):
                self.use(each)

    def refuse(self, effect: RecordedEffect) -> bool:
        """The program has asked for a call with other inputs; whether that is an open one."""
        with self._lock:
            if is_open := effect.key in self._used:
                self._used.discard(effect.key)
                self._unused.add(effect.key)
                self._edit(effect.key, unused=((effect.key, effect.name),))
            return is_open

    def close(self, keys: Iterable[str]) -> None:
        """No later attempt has to use these calls."""
        with self._lock:
            for key in list(keys):
                self._edit(key, token=None, in_branch=False, within=(), unused=())
                self._unused.discard(key)
                self._used.discard(key)

    def unused(self, entries: LedgerEntries) -> list[RecordedEffect]:
        """The calls of an interrupted attempt that this one lacks, oldest first: finished ones, and
        unknown ones.
        """
        with self._lock:
            notes = [(entries.get(key), self._notes.get(key)) for key in self._unused]
        begun = (e for e, note in notes if e and note and e.token == note.token)
        found = (each for each in begun if each.finished or not each.unused)
        return sorted(found, key=lambda effect: (effect.token, effect.key))

    def may_be_reached(self, unused: Iterable[RecordedEffect]) -> bool:
        """Whether another thread or task could still ask for all of these."""
        notes = (self._notes.get(each.key) for each in unused)
        return self.in_branch or all(note is None or note.in_branch for note in notes)

    def report_unused(self, entries: LedgerEntries) -> None:
        """Warn of finished work that the program has passed by."""
        if self._unused and not self._reported:
            self._reported = True
            # A framework's own record may have the result of a call with a key.
            unused = self.unused(entries)
            if keys := [each.key for each in unused if each.finished and each.step is not None]:
                text = "agent %s: a repeated step did not use %s, made by its interrupted attempt"
                log.warning(text, self._agent_id, Content(", ".join(map(repr, keys))))

    # Effects with a key.

    def reuse(self, key: str) -> None:
        """The step has the result of an effect that must not expire under it."""
        with self._lock:
            self._reused.add(key)

    def has_reused(self, key: str, position: StepPosition) -> bool:
        """Whether a step has had that result, and the ledger may not say so yet."""
        return key in self._reused and position == self._position

    def _not_kept(self, entries: LedgerEntries) -> Iterator[tuple[RecordedEffect, int]]:
        """The reused effects that the ledger does not keep for this step; as `_differences`."""
        number, step = self._position or (0, 0)
        for key in sorted(self._reused):
            effect = entries.get(key)
            if effect and entries.kept_for(effect) < step and entries.rounds.current == number:
                yield effect, step
            else:
                self._reused.discard(key)

    def _note_failures(self, key: str, calls: tuple[FailedCall, ...], how: tuple[int, ...]) -> None:
        self._edit(key, failures=calls, reliance=how)

    # The ledger.

    def _edit(self, key: str, **fields: Any) -> None:
        assert self._position is not None
        before = self._notes.get(key)
        after = (before or AttemptNote(self._position)).with_(**fields)
        if after != before:
            self._notes[key] = after
            self._unwritten.add(key)

    def _drop(self, keys: list[str]) -> None:
        self._notes.update(dict.fromkeys(keys))
        self._unwritten.update(keys)

    @property
    def awaits_change(self) -> bool:
        """Whether :meth:`follow` may have anything to do."""
        return bool(
            self._notes or self._reused or self._counts_rounds or self.failures.awaits_change
        )

    def follow(self, entries: LedgerEntries) -> None:
        """Within a change of the program, which a later attempt may begin from."""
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
            if self._counts_rounds:  # it stays due while this draft may be taken back
                self._counts_rounds = entries.count_rounds()

    def write_end(self, entries: LedgerEntries) -> None:
        """Remove the failures from a draft that ends the step. The attempt keeps them, since that
        draft may yet be taken back.
        """
        with self._lock:
            for key, note in self._notes.items():
                if note is not None and note.failures:
                    entries.put_attempt_note(key, note.with_(failures=(), reliance=()))

    def is_written(self, entries: LedgerEntries) -> bool:
        """With the turn: whether the ledger has all notes."""
        with self._lock:
            if self._counts_rounds and entries.is_uncounted:
                return False
            return not (any(self._differences(entries)) or any(self._not_kept(entries)))

    def doubt_written(self) -> None:
        """After a new claim: changes with notes may have been dropped."""
        with self._lock:
            self._unwritten.update(self._notes)

    def _differences(self, entries: LedgerEntries) -> Iterator[str]:
        """A key stays unwritten until a later draft finds its note: this one may be taken back."""
        for key in sorted(self._unwritten):
            if entries.attempt_note(key) != self._notes[key]:
                yield key
            else:
                self._unwritten.discard(key)


def is_programs(
    ops: Iterable[Any], takes_messages: bool, provisional: tuple[str, ...] = ()
) -> bool:
    """Whether a draft has more than changes of the ledger, of a function's journal, of attachments,
    of messages' failed attempts, and at the path ``provisional``.
    """
    runtime = ("tool_contexts", RUNTIME)
    own = ("tool_contexts", LEDGER), ("tool_contexts", JOURNAL), provisional
    entries = (*runtime, "inbox"), (*runtime, ATTACHED)
    paths = (tuple(op[1]) for op in ops if op is not None)
    return takes_messages or any(
        path[:2] not in own and path[:3] not in entries and path != runtime for path in paths
    )
