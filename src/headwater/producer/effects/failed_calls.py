"""The failed calls of one attempt at a step, which its repetitions get again.

A failure is recorded before a later call begins, since that call may be the step's answer to it,
such as a refund after a refusal. It is forgotten when it ends the step, or when the step returns.

No call *relies* on a failed idempotent call if that only leads to a retry, to a fallback that fails
in the same way, or to an idempotent call without a key that returns. A step that keeps failing
makes such a call again. A failure is *settled* once a call of another key relies on it.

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
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from itertools import chain, repeat

from headwater.concurrency.locks import SafeLock
from headwater.diagnostics.text import Content
from headwater.producer.effects.call_errors import causes_of, is_alike
from headwater.state.runtime.ledger_notes import AttemptNote, FailedCall, Reliance, Token

log = logging.getLogger("headwater.effects")

_FEW_FAILURES = 100
"""Bounds the failures of one key, the unsettled failures of idempotent calls, and the keys in a
state that is filling up.
"""
_MOST_KEYS = 10_000

WriteNote = Callable[[str, tuple[FailedCall, ...], tuple[int, ...]], None]
"""Takes a key, its recorded failures, and the `Reliance` on each."""


@dataclass(eq=False, slots=True, kw_only=True)
class CallFailure:
    """One failure of a call, in this attempt or in an interrupted one."""

    key: str
    call: FailedCall
    error: BaseException | None = None
    """None until this attempt has raised the failure, from the call or as a replay."""
    is_idempotent: bool = False
    number: int = 0
    """Its place among the failures that this session has raised."""
    stored_reliance: Reliance | None = None
    """The reliance that an earlier attempt has recorded; None for a new failure."""
    relying_keys: set[str] = field(default_factory=set)
    """The keys of this attempt's calls that rely on the failure. It has at most one key other than
    the failure's own.
    """
    running_keys: set[str] = field(default_factory=set)
    """The keys of running idempotent calls. They rely on it until their outcome decides."""
    is_recorded: bool = False
    """Whether the failure belongs in the attempt note of its key."""
    has_later_return: bool = False
    """Whether a later call has returned. Always True for a failure that was loaded from a note."""
    is_followed: bool = False
    """Whether the program has changed the state since, so that a repetition may begin after it."""

    @property
    def reliance(self) -> Reliance:
        """How much the step has built on the failure, in this attempt or an earlier one."""
        keys = self.relying_keys | self.running_keys
        if keys - {self.key}:
            current = Reliance.ACTED_ELSEWHERE
        elif keys:
            current = Reliance.ACTED
        else:
            current = Reliance.NONE
        highest = max(current, self.stored_reliance or Reliance.NONE)
        # A repetition may begin after that change, so a result of the key must take precedence.
        return min(Reliance.ACTED, highest) if self.is_followed else highest

    @property
    def is_settled(self) -> bool:
        """Whether a call of another key relies on the failure, so that no later call matters."""
        return bool(self.relying_keys - {self.key})

    def rely(self, key: str) -> None:
        """Record that a call of this key has built on the failure."""
        if not self.is_settled:
            self.relying_keys.add(key)


class FailedCalls:
    """The failures of one attempt, and the recorded ones that it has yet to replay. Thread-safe.

    ``write`` gets the recorded failures of a key whenever they may have changed.
    """

    def __init__(self, agent_id: str, lock: SafeLock, write: WriteNote) -> None:
        self._agent_id = agent_id
        self._lock = lock
        self._write = write
        self.count = 0
        """The number of failures raised so far. A block reads it when it is entered, since its call
        can rely only on these failures.
        """
        self.clear()

    def clear(self) -> None:
        """Drop all failures from memory, without changing any note."""
        self._raised: dict[str, list[CallFailure]] = {}
        """By key, the failures that this attempt has raised, oldest first."""
        self._to_replay: dict[str, list[CallFailure]] = {}
        """By key, the failures of an interrupted attempt that this one has not reached yet."""
        self._unsettled: dict[CallFailure, None] = {}
        """An ordered set of the raised failures whose reliance a further call can change."""
        self._unfollowed: dict[CallFailure, None] = {}
        """An ordered set of the failures that were raised since the program's last change."""
        self.withdrawn: set[str] = set()
        """The keys whose last call was a replayed failure, and so needs no withdrawal."""

    def load(self, key: str, note: AttemptNote) -> None:
        """Load the failures of an interrupted attempt, to be replayed."""
        reliances = note.reliance or repeat(Reliance.ACTED)  # older releases stored none
        self._to_replay[key] = [
            CallFailure(
                key=key,
                call=call,
                stored_reliance=Reliance(reliance),
                is_recorded=True,
                has_later_return=True,
            )
            for call, reliance in zip(note.failures, reliances, strict=False)
        ]

    def peek(self, key: str) -> CallFailure | None:
        """The next failure to replay for a key, if any."""
        return next(iter(self._to_replay.get(key, ())), None)

    def take(self, key: str) -> CallFailure | None:
        """Remove and return the next failure to replay for a key, if any."""
        with self._lock:
            return self._to_replay[key].pop(0) if self._to_replay.get(key) else None

    def add(self, failure: CallFailure, *, is_full: bool = False) -> None:
        """Add a raised or replayed failure. ``is_full`` says that the state is filling up."""
        with self._lock:
            failure.number, self.count = self.count, self.count + 1
            of_key = self._raised.setdefault(failure.key, [])
            of_key.append(failure)
            self._unsettled[failure] = self._unfollowed[failure] = None

            # Beyond each bound, the oldest failures are dropped.
            self._forget(of_key[:-_FEW_FAILURES])
            if len(self._unsettled) > _FEW_FAILURES:
                idempotent = [other for other in self._unsettled if other.is_idempotent]
                self._forget(idempotent[:-_FEW_FAILURES])
            most_keys = _FEW_FAILURES if is_full else _MOST_KEYS
            if len(self._raised) > most_keys:
                key, oldest = next(iter(self._raised.items()))
                self._forget(oldest)
                text = "agent %s: too many calls failed in one step; a repetition makes %r again"
                log.warning(text, self._agent_id, Content(key))

    def may_be_first_to_rely(self, key: str) -> bool:
        """Whether an idempotent call of this key may be the first to rely on a failure.

        If so, its block waits until the change before the call is acknowledged. That change records
        the failure, which a crash must not lose once the call has acted on it.
        """
        with self._lock:
            # Only the retry of an idempotent call never relies on its failure.
            return any(
                failure.key != key or not failure.is_idempotent for failure in self._unsettled
            )

    def _unsettled_before(self, count: int) -> list[CallFailure]:
        return [failure for failure in self._unsettled if failure.number < count]

    def call_begins(self, key: str, count: int, *, is_idempotent: bool) -> None:
        """Record that a call begins, whose block was entered after the first ``count`` failures."""
        with self._lock:
            earlier = self._unsettled_before(count)
            for failure in earlier:
                if not (is_idempotent and failure.is_idempotent):
                    failure.rely(key)
                elif key != failure.key:
                    failure.running_keys.add(key)  # the outcome of this call decides
                if failure.reliance is not Reliance.NONE:
                    failure.is_recorded = True
            self._update_notes(earlier)

    def call_raised(self, key: str, count: int, error: BaseException) -> None:
        """Record that a call has raised. ``count`` is as in :meth:`call_begins`."""
        with self._lock:
            earlier = self._unsettled_before(count)
            for failure in earlier:
                if key in failure.running_keys and not is_alike(failure.error, error):
                    failure.rely(key)
                failure.running_keys.discard(key)
            self._update_notes(earlier)

    def call_returned(self, key: str, count: int, *, has_key: bool) -> None:
        """Record that a call has returned. ``count`` is as in :meth:`call_begins`."""
        with self._lock:
            earlier = self._unsettled_before(count)
            for failure in earlier:
                if key in failure.running_keys and has_key:
                    failure.rely(key)
                failure.running_keys.discard(key)
                failure.is_recorded = failure.has_later_return = True
            self._update_notes(earlier)
            if has_key:
                # The result supersedes the key's failures, unless another key relies on them.
                superseded = [
                    failure
                    for failure in self._raised.get(key, ())
                    if failure.reliance < Reliance.ACTED_ELSEWHERE
                ]
                self._forget(superseded)

    def confirmed(self, key: str, token: Token) -> None:
        """Forget the failure with this token, because its call was made after all."""
        with self._lock:
            self._forget([failure for failure in self._of_key(key) if failure.call.token == token])

    def _of_key(self, key: str) -> tuple[CallFailure, ...]:
        """All failures of a key, in the order in which a repetition gets them."""
        return (*self._raised.get(key, ()), *self._to_replay.get(key, ()))

    @property
    def awaits_change(self) -> bool:
        """Whether :meth:`follow` has anything to do."""
        return bool(self._unfollowed)

    def follow(self) -> None:
        """Record that a change of the program follows the failures that were raised so far."""
        with self._lock:
            followed, self._unfollowed = list(self._unfollowed), {}
            for failure in followed:
                failure.is_followed = True
            self._update_notes(followed)

    def end_step(self) -> None:
        """Forget all failures. A hosted step has returned, or has stored its wait or outcome, so it
        is not repeated.
        """
        with self._lock:
            lists = (*self._raised.values(), *self._to_replay.values())
            self._forget([failure for of_key in lists for failure in of_key])

    def end(self, error: Exception | None, *, keeps_replayed: bool = False) -> None:
        """End the attempt, with or without an error, and forget what no repetition should get.

        The failures of keys that the attempt did not ask for stay, since its session may only have
        read the state. A replayed failure on which no call relies is forgotten after an error,
        unless ``keeps_replayed``: the attempt has not reached all calls of the interrupted one.
        """
        causes = set() if error is None else {id(cause) for cause in causes_of(error)}

        def is_over(failure: CallFailure) -> bool:
            if error is None or id(failure.error) in causes:
                return True
            if failure.reliance is not Reliance.NONE:
                return False
            # No call relies on it. A new failure stays if a later call has returned, so that the
            # repetition takes the same path. A replayed one goes, because a step that fails again
            # after a replay would do so for ever.
            is_stuck = failure.stored_reliance is not None and not keeps_replayed
            return is_stuck or not failure.has_later_return

        with self._lock:
            self.withdrawn.clear()
            raised = chain.from_iterable(self._raised.values())
            over = [failure for failure in raised if is_over(failure)]
            for failure in over:
                self._to_replay.pop(failure.key, None)
            self._forget(over)

    def _forget(self, failures: Iterable[CallFailure]) -> None:
        """Remove failures from memory and from their notes."""
        removed = list(failures)  # the argument may be one of the lists that change here
        for failure in removed:
            self._unsettled.pop(failure, None)
            self._unfollowed.pop(failure, None)
            by_key = self._to_replay if failure.error is None else self._raised
            by_key[failure.key].remove(failure)
            if not by_key[failure.key]:
                del by_key[failure.key]
        self._update_notes(removed)

    def _update_notes(self, changed: list[CallFailure]) -> None:
        """Write the notes of the keys of some failures that have changed."""
        for failure in changed:
            if failure.is_settled:
                self._unsettled.pop(failure, None)
        for key in {failure.key for failure in changed}:
            recorded = [failure for failure in self._of_key(key) if failure.is_recorded]
            calls = tuple(failure.call for failure in recorded)
            reliances = tuple(int(failure.reliance) for failure in recorded)
            self._write(key, calls, reliances)
