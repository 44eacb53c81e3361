"""The failed calls of one attempt at a step, which its repetitions get again.

A failure is recorded before a later call begins, since that call may be the step's answer to it,
such as a refund after a refusal. It is forgotten when it ends the step, or when the step returns.

The exception is a failed idempotent call that only leads to a retry, to a fallback that fails in
the same way, or to an idempotent call without a key that returns. Nothing relies on it, so a step
that keeps failing makes that call again.

Notes:
- A step should store a refusal in the state before it returns a ``Wait``. After an undo, it should
  return ``Failed`` instead of raising the refusal again. A failure also ends the step as an
  explicit cause, or as a member of an exception group.
- Unless a failed call is idempotent, its effect is unknown until it is decided. Confirming the
  effect removes the failure. The call is made again if its inputs differ, or after a restore to
  before a forgotten failure.
- Cancellations and Headwater's own errors are not recorded, so a timeout belongs inside the call.
- An exception is rebuilt without its constructor, with the arguments and attributes that are JSON
  values of up to 4 KiB. An HTTP ``response`` keeps ``status_code``, ``headers``, ``text`` and
  ``json()``. A class that is not loaded becomes ``Exception`` if a later call relies on the
  failure.
- A step keeps the last 100 failures of a key, for up to 10,000 keys. Once the state is three
  quarters full, it keeps 100 keys, and shortens large exceptions. Each dropped key logs a warning.
- A key's failures go in order to whichever calls ask for that key. If a repetition can begin
  between two tries, each try needs its own key.
- An effect with a key and a result first raises its failure again only if a call with another key
  followed that failure, and no change of the state did.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from itertools import repeat

from headwater.diagnostics.text import Content
from headwater.producer.effects.call_errors import causes_of, is_alike
from headwater.state.runtime.ledger_notes import AttemptNote, FailedCall, Reliance, Token

log = logging.getLogger("headwater.effects")

_FEW_FAILURES = 100
"""The most that are kept of one key, in a state that is filling up, or without reliance."""
_MOST_FAILURES = 10_000

WriteNote = Callable[[str, tuple[FailedCall, ...], tuple[int, ...]], None]


@dataclass(eq=False, slots=True, kw_only=True)
class CallFailure:
    """One failure. ``error`` is None until this attempt has raised it."""

    key: str
    call: FailedCall
    error: BaseException | None = None
    is_idempotent: bool = False
    number: int = 0
    """Its place among the attempt's failures."""
    stored: Reliance | None = None
    """What an earlier attempt has recorded."""
    later: set[str] = field(default_factory=set)
    """The keys of this attempt's calls that rely on it, up to one besides its own."""
    running: set[str] = field(default_factory=set)
    """The keys of idempotent calls that rely on it unless their outcome shows otherwise."""
    is_recorded: bool = False
    is_passed: bool = False
    """Whether a later call has returned."""
    is_followed: bool = False
    """Whether the program has changed the state since, so that a repetition may begin after it."""

    @property
    def reliance(self) -> Reliance:
        """How much the step has built on it."""
        keys = self.later | self.running
        own = Reliance(bool(keys) + bool(keys - {self.key}))
        most = Reliance.ACTED if self.is_followed else Reliance.ACTED_ELSEWHERE
        return min(most, max(own, self.stored or Reliance.NONE))

    def rely(self, key: str) -> None:
        """A call of this key has built on it."""
        if not self.later - {self.key}:
            self.later.add(key)


class FailedCalls:
    """Thread-safe. ``write`` gets the recorded failures of a key whenever they have changed."""

    def __init__(self, agent_id: str, lock: threading.RLock, write: WriteNote) -> None:
        self._agent_id, self._lock, self._write = agent_id, lock, write
        self.count = 0
        self.clear()

    def clear(self) -> None:
        """The step is over."""
        self._raised: dict[str, list[CallFailure]] = {}
        self._to_replay: dict[str, list[CallFailure]] = {}
        self._unsettled: dict[CallFailure, None] = {}
        """The raised failures for which a further call can make a difference."""
        self._unfollowed: dict[CallFailure, None] = {}
        self.withdrawn: set[str] = set()
        """The keys whose last call was a replayed failure, and so needs no withdrawal."""

    def load(self, key: str, note: AttemptNote) -> None:
        """Take the failures of an interrupted attempt."""
        self._to_replay[key] = [
            CallFailure(key=key, call=call, stored=Reliance(how), is_recorded=True, is_passed=True)
            for call, how in zip(note.failures, note.reliance or repeat(1), strict=False)
        ]

    def next(self, key: str) -> CallFailure | None:
        """The recorded failure that this attempt comes to next under a key."""
        return next(iter(self._to_replay.get(key, ())), None)

    def take(self, key: str) -> CallFailure | None:
        """:meth:`next`, which is then passed."""
        with self._lock:
            return self._to_replay[key].pop(0) if self._to_replay.get(key) else None

    def add(self, failure: CallFailure, *, is_full: bool = False) -> None:
        """A call has raised, or its failure was replayed."""
        with self._lock:
            failure.number, self.count = self.count, self.count + 1
            (own := self._raised.setdefault(failure.key, [])).append(failure)
            self._unsettled[failure] = self._unfollowed[failure] = None
            self._forget(own[:-_FEW_FAILURES])
            if len(self._unsettled) > _FEW_FAILURES:
                self._forget([f for f in self._unsettled if f.is_idempotent][:-_FEW_FAILURES])
            if len(self._raised) > (_FEW_FAILURES if is_full else _MOST_FAILURES):
                key, oldest = next(iter(self._raised.items()))
                self._forget(oldest)
                text = "agent %s: too many calls failed in one step; a repetition makes %r again"
                log.warning(text, self._agent_id, Content(key))

    def has_open(self, key: str) -> bool:
        """Whether a call of this key may be the first to rely on a failure."""
        with self._lock:
            return any(each.key != key or not each.is_idempotent for each in self._unsettled)

    def _before(self, count: int) -> list[CallFailure]:
        return [each for each in self._unsettled if each.number < count]

    def call_begins(self, key: str, count: int, *, is_idempotent: bool) -> None:
        """A call begins, whose block was entered after the first ``count`` failures."""
        with self._lock:
            for each in (earlier := self._before(count)):
                if not (is_idempotent and each.is_idempotent):
                    each.rely(key)
                elif key != each.key:
                    each.running.add(key)
                each.is_recorded |= bool(each.reliance)
            self._note(earlier)

    def call_raised(self, key: str, count: int, error: BaseException) -> None:
        """The same call has failed."""
        with self._lock:
            for each in (earlier := self._before(count)):
                if key in each.running and not is_alike(each.error, error):
                    each.rely(key)
                each.running.discard(key)
            self._note(earlier)

    def call_returned(self, key: str, count: int, *, has_key: bool) -> None:
        """The same call has returned."""
        with self._lock:
            for each in (earlier := self._before(count)):
                if key in each.running and has_key:
                    each.rely(key)
                each.running.discard(key)
                each.is_recorded = each.is_passed = True
            self._note(earlier)
            if has_key:
                own = self._raised.get(key, ())
                self._forget([f for f in own if f.reliance < Reliance.ACTED_ELSEWHERE])

    def confirmed(self, key: str, token: Token) -> None:
        """The call that raised with this token was made after all."""
        with self._lock:
            own = (*self._raised.get(key, ()), *self._to_replay.get(key, ()))
            self._forget([each for each in own if each.call[:2] == token])

    @property
    def awaits_change(self) -> bool:
        """Whether :meth:`follow` has anything to do."""
        return bool(self._unfollowed)

    def follow(self) -> None:
        """The program changes the state."""
        with self._lock:
            new, self._unfollowed = list(self._unfollowed), {}
            for each in new:
                each.is_followed = True
            self._note(new)

    def end_step(self) -> None:
        """A hosted step has returned, or stored what follows it: it is not repeated."""
        with self._lock:
            lists = (*self._raised.values(), *self._to_replay.values())
            self._forget([each for own in lists for each in own])

    def end(self, error: Exception | None, *, keeps_replayed: bool = False) -> None:
        """The attempt has ended. What it did not ask for stays: it may have been a reader's."""
        causes = set() if error is None else {id(each) for each in causes_of(error)}

        def is_over(failure: CallFailure) -> bool:
            if error is None or id(failure.error) in causes:
                return True
            # A replay that fails again would do so for ever.
            is_stuck = failure.stored is not None and not keeps_replayed
            return not failure.reliance and (is_stuck or not failure.is_passed)

        with self._lock:
            self.withdrawn.clear()
            over = [each for own in self._raised.values() for each in own if is_over(each)]
            for each in over:
                self._to_replay.pop(each.key, None)
            self._forget(over)

    def _forget(self, failures: Iterable[CallFailure]) -> None:
        for each in (gone := list(failures)):
            self._unsettled.pop(each, None)
            self._unfollowed.pop(each, None)
            lists = self._to_replay if each.error is None else self._raised
            lists[each.key].remove(each)
            if not lists[each.key]:
                del lists[each.key]
        self._note(gone)

    def _note(self, changed: list[CallFailure]) -> None:
        for each in changed:
            if each.later - {each.key}:
                self._unsettled.pop(each, None)
        for key in {each.key for each in changed}:
            own = (*self._raised.get(key, ()), *self._to_replay.get(key, ()))
            recorded = [each for each in own if each.is_recorded]
            calls = tuple(each.call for each in recorded)
            self._write(key, calls, tuple(int(each.reliance) for each in recorded))
