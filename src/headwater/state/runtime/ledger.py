"""The effect ledger as a state holds it: a map in ``tool_contexts``, from key to a tuple.

========== ===========================================================================
name       what the program calls the effect
epoch      of the owner that began it
version    of the agent with its intent; with the epoch, the fencing token
began_at   when it began, in milliseconds since 1970
step       the state's ``step`` if the key was made from it, else None
ended_at   when the call returned; None while there is no result
result     what the call returned; ``(ended_at, reason)`` if that could not be stored
========== ===========================================================================

An entry is a tuple because patches replace a tuple as a whole. A repair can therefore apply a
change of the ledger even if the changes before it are lost.

The same map holds *notes*, whose keys begin with `NOTE`. Readers of format 2 reject any other shape
of entry, so a note is stored as the result of a finished effect named `NOTE`. Most notes have a
type in `ledger_notes`. A *format* is a version of the stored data, and 2 is an older one.

A *round* is the steps between two changes that lower ``state.step``. An effect without a key
belongs to one step of one round. Such a position is *forgotten* once a non-idempotent effect of it
may have expired. An effect is *spent* once the program has continued past it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import chain
from typing import Any, NamedTuple, Self

from headwater.errors import EffectUnknown, InvalidState
from headwater.state.drafts.views import MapView, unwrap
from headwater.state.model import Document
from headwater.state.patch import SET, Op, PatchError, apply_patch
from headwater.state.runtime import journal
from headwater.state.runtime.entries import CANCELLED, FAILING, RUNTIME, UNDOES
from headwater.state.runtime.ledger_notes import (
    AttemptNote,
    CancelledStep,
    CleanUpNote,
    FailedCall,
    Rounds,
    StepCall,
    StepPosition,
    Token,
)
from headwater.state.values.codec import copy_value
from headwater.state.values.conversion import NO_TYPES, Stored

LEDGER = "headwater.effects"
"""The ledger's key in ``tool_contexts``. Only this module changes what is there."""

NOTE = "headwater.note"
"""The name of entries that are notes, and the prefix of their keys."""

CLEAN_UP = "headwater.clean-up"
"""The key of the unknown effect that stops an agent which runs again after ``on_failure``."""

MAX_RESULT_BYTES = 16 << 20

_FIELD = "tool_contexts"
_ENTRY = ("name", "epoch", "version", "began_at", "step", "ended_at", "result")
_NAME, _STEP, _ENDED_AT, _RESULT = map(_ENTRY.index, ("name", "step", "ended_at", "result"))
_TOKEN = slice(1, 3)  # epoch and version

# The keys of the notes on one effect. The effect's key follows each prefix.
_ABOUT = f"{NOTE}:"
"""For an effect without a key, its `StepCall`. For one with a key, the step that keeps it."""
_ATTEMPT = f"{NOTE}.attempt:"
"""An `AttemptNote`."""
_INPUTS = f"{NOTE}.inputs:"
"""The `StepCall` of an effect with a key."""
_DOUBTED = f"{NOTE}.doubted:"
"""The time of the cluster's restore that has made the effect unknown."""

# The keys of the notes on the agent. `Rounds` has the key `NOTE` itself.
_CANCELLED = f"{NOTE}.cancelled"
"""A `CancelledStep`."""
_CLEANED = f"{NOTE}.cleaned"
"""A `CleanUpNote`."""
_FREED = f"{NOTE}.freed"
"""See `LedgerEntries.freed_turn`."""
_UNCOUNTED = f"{NOTE}.uncounted"
"""See `LedgerEntries.count_rounds`."""

_MOST_NAMED = 5
"""The most effects that an error message names."""
_LAST_STEP = 2**63 - 1  # an entry of this step never expires

EffectAge = tuple[int, ...]
"""What a finished effect expires by: its round and step or, if it has a key, its end time."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RecordedEffect:
    """An effect as the ledger has it. Times are in ms since 1970; ``step`` is None with a key."""

    key: str
    name: str
    epoch: int
    version: int
    began_at: int
    step: int | None = None
    ended_at: int | None = None
    result: Any = None
    lost: str | None = None
    """Why the result of a call that returned was not stored."""
    unused: tuple[tuple[str, str], ...] = ()
    """If this call was not made because its step has diverged: key and name of each call that the
    interrupted attempt made, and the repeated step did not ask for. A finished effect names itself
    if the step asked for it with other inputs. For ``headwater.clean-up``: the first effects that
    ``on_failure`` made."""
    follows_restore: bool = False
    """Whether it is unknown only because its cluster was restored from a backup."""

    @property
    def token(self) -> Token:
        """The fencing token: never less than those of effects that the agent began before."""
        return self.epoch, self.version

    @property
    def finished(self) -> bool:
        """Whether its call is known to have been made."""
        return self.ended_at is not None

    @property
    def undecided(self) -> bool:
        """Whether its agent waits for a decision on it, unless its call is still running."""
        return not self.finished or bool(self.unused)

    @property
    def decidable(self) -> bool:
        """Whether it can block its agent, and so can be confirmed or withdrawn."""
        # A finished effect can if its result was lost, or if it has no key and is asked for again.
        return not self.finished or self.lost is not None or self.step is not None

    def entry(self) -> tuple[Any, ...]:
        """The ledger's entry."""
        begun = self.name, self.epoch, self.version, self.began_at, self.step
        if self.lost is None:
            return (*begun, self.ended_at, self.result)
        # Readers of format 2 see an unknown effect, so they neither repeat it nor return a false
        # result.
        return (*begun, None, (self.ended_at, self.lost))

    @classmethod
    def of(cls, key: str, entry: Any) -> Self:
        """The inverse of :meth:`entry`; :class:`InvalidState` for anything else."""
        name, epoch, version, began_at, step, ended_at, result = _checked(key, entry)
        lost = None
        is_lost = ended_at is None and isinstance(result, tuple | list) and len(result) == 2
        if is_lost:
            ended_at, lost = result
            result = None
        return cls(
            key=key,
            name=name,
            epoch=epoch,
            version=version,
            began_at=began_at,
            step=step,
            ended_at=ended_at,
            result=result,
            lost=lost,
        )


def _checked(key: str, entry: Any) -> tuple[Any, ...]:
    """Return the entry, or raise :class:`InvalidState` if it has another shape."""
    if type(entry) is not tuple or len(entry) != len(_ENTRY):
        where = f"{_FIELD}[{LEDGER!r}][{key!r}]"
        raise InvalidState(f"{where} is not an effect: {entry!r}; remove it", "effects")
    return entry


class LedgerEntries:
    """Reads and changes the ledger in a draft's or a document's ``tool_contexts``.

    Results are in their stored form, and are not copied.
    """

    def __init__(self, tool_contexts: MapView | Mapping[str, Any]) -> None:
        self._contexts: Any = tool_contexts

    @property
    def _entries(self) -> dict[str, Any]:
        entries: dict[str, Any] = unwrap(self._contexts).get(LEDGER, {})
        return entries

    def _set(self, key: str, entry: tuple[Any, ...]) -> None:
        entries = self._contexts.setdefault(LEDGER, {})
        entries[key] = Stored(entry) if isinstance(entries, MapView) else entry

    def _set_note(
        self, key: str, value: tuple[Any, ...], token: Token = (0, 0), step: int | None = _LAST_STEP
    ) -> None:
        """Store a note in the shape of a finished effect, whose times are 0."""
        self._set(key, (NOTE, *token, 0, step, 0, value))

    def _note_entry(self, prefix: str, effect: RecordedEffect) -> Any:
        """The entry of a note on an effect. None if it is missing, or has the token of an earlier
        effect of the same key.
        """
        entry = self._entries.get(prefix + effect.key)
        return entry if entry and entry[_TOKEN] == effect.token else None

    def _delete(self, key: str) -> None:
        if key in self._entries:
            del self._contexts[LEDGER][key]

    # Effects.

    def get(self, key: str) -> RecordedEffect | None:
        """The effect of this key, if the ledger has one."""
        entry = self._entries.get(key)
        if entry is None or key.startswith(NOTE):
            return None
        return self._with_notes(key, entry)

    def _with_notes(self, key: str, entry: Any) -> RecordedEffect:
        """The effect of an entry, with ``unused`` and ``follows_restore`` taken from its notes."""
        effect = RecordedEffect.of(key, entry)
        if key == CLEAN_UP and (clean_up := self.clean_up) is not None:
            return replace(effect, unused=clean_up.effects)
        if not effect.finished and self._note_entry(_DOUBTED, effect):
            effect = replace(effect, follows_restore=True)
        note = self.attempt_note(key)
        if note is not None and note.unused and note.token == effect.token:
            return replace(effect, unused=note.unused)
        return effect

    def _scan(self) -> Iterator[tuple[str, tuple[Any, ...]]]:
        """The keys and entries of all effects, without the notes."""
        entries = self._entries.copy()  # another thread may be making an effect
        return (
            (key, entry) for key, entry in entries.items() if _checked(key, entry)[_NAME] != NOTE
        )

    def effects(self, *, with_result: bool = True) -> list[RecordedEffect]:
        """All effects, oldest first. Without ``with_result``, only the effects that have no result,
        or at which a step has diverged.
        """
        if with_result:
            return [self._with_notes(key, entry) for key, entry in self._scan()]
        diverged = {key for key, note in self.attempt_notes() if note.unused}
        return [
            self._with_notes(key, entry)
            for key, entry in self._scan()
            if entry[_ENDED_AT] is None or key in diverged
        ]

    def unanswered(self) -> list[RecordedEffect]:
        """The effects that have an intent, and neither a result nor a decision."""
        effects = self.effects(with_result=False)
        return [effect for effect in effects if not effect.finished and effect.key != CLEAN_UP]

    def keyless(self) -> list[RecordedEffect]:
        """The effects for which the program gave no key, so that their key was made from a step."""
        entries = self._scan()
        return [RecordedEffect.of(key, entry) for key, entry in entries if entry[_STEP] is not None]

    def put(self, effect: RecordedEffect, call: StepCall | None = None) -> None:
        """Add or replace an effect, and the note on its ``call``."""
        self._set(effect.key, effect.entry())
        if call is None:
            return
        if effect.step is not None:
            self.note(effect, call)
        elif call.inputs is not None:
            self._set_note(_INPUTS + effect.key, tuple(call), effect.token)

    # The notes on effects.

    def inputs_of(self, effect: RecordedEffect) -> StepCall | None:
        """The inputs of an effect with a key; None if confirmed, or made up to release 0.12.0."""
        entry = self._note_entry(_INPUTS, effect)
        return StepCall(*entry[_RESULT]) if entry else None

    def doubt(self, intent: RecordedEffect, restored_at: int) -> None:
        """Mark an intent whose call may have been made after the backup from which the cluster was
        restored at ``restored_at``.
        """
        self._set_note(_DOUBTED + intent.key, (restored_at,), intent.token)

    def was_doubted(self, key: str, restored_at: int) -> bool:
        """Whether :meth:`doubt` has marked this key for this restore. The mark outlasts a
        withdrawal, so that the call is then made.
        """
        entry = self._entries.get(_DOUBTED + key)
        return entry is not None and restored_at in entry[_RESULT]

    def note(self, effect: RecordedEffect, call: StepCall) -> None:
        """Set the note on an effect without a key."""
        self._set_note(_ABOUT + effect.key, tuple(call), effect.token, effect.step)

    def _stored_call(self, effect: RecordedEffect) -> StepCall | None:
        entry = self._note_entry(_ABOUT, effect)
        return StepCall(*entry[_RESULT]) if entry else None

    def call_of(self, effect: RecordedEffect) -> StepCall:
        """The note on an effect without a key. Format 2 wrote no notes, so an effect without one
        belongs to the current round.
        """
        return self._stored_call(effect) or StepCall(self.rounds.current)

    def keep(self, effect: RecordedEffect, step: int) -> None:
        """Let an effect with a key outlast ``effects_keep``, until the state leaves this step."""
        # Only the note's step matters. Its value is a placeholder in the shape of a `StepCall`.
        self._set_note(_ABOUT + effect.key, (0,), effect.token, step)

    def kept_for(self, effect: RecordedEffect) -> int:
        """The last step that keeps an effect with a key; -1 if none does."""
        entry = self._note_entry(_ABOUT, effect)
        return entry[_STEP] if entry and effect.step is None else -1

    def is_kept(self, effect: RecordedEffect, step: int) -> bool:
        """Whether an effect with a key must outlast ``effects_keep`` at this step."""
        # An `on_failure` may have to undo the effects of any step.
        first_step = 0 if self._has_on_failure else step
        return self.kept_for(effect) >= first_step

    @property
    def _has_on_failure(self) -> bool:
        contexts = unwrap(self._contexts)  # a function undoes only the calls of its turn
        return UNDOES in contexts.get(RUNTIME, ()) and journal.JOURNAL not in contexts

    def attempt_note(self, key: str) -> AttemptNote | None:
        """The note on the calls of a key. It may belong to any step."""
        if (entry := self._entries.get(_ATTEMPT + key)) is None:
            return None
        known_fields = entry[_RESULT][: len(AttemptNote._fields)]  # a later release may add some
        note = AttemptNote(*known_fields)
        return note._replace(failures=tuple(FailedCall(*failure) for failure in note.failures))

    def attempt_notes(self) -> list[tuple[str, AttemptNote]]:
        """All attempt notes, each with the key of its effect."""
        notes = []
        for name in self._entries.copy():  # another thread may be making an effect
            if name.startswith(_ATTEMPT):
                key = name.removeprefix(_ATTEMPT)
                if note := self.attempt_note(key):
                    notes.append((key, note))
        return notes

    def put_attempt_note(self, key: str, note: AttemptNote | None) -> None:
        """Set the attempt note of a key; None removes it."""
        if note is None:
            self._delete(_ATTEMPT + key)
            return
        plain_failures: Any = tuple(tuple(failure) for failure in note.failures)
        _round, step = note.position
        self._set_note(_ATTEMPT + key, tuple(note._replace(failures=plain_failures)), step=step)

    def _rewind_failures(self, past: LedgerEntries) -> None:
        """Bring back the failures of ``past``, a restored state's ledger, to be replayed again."""
        past_notes = past.attempt_notes()  # read first: in a new agent, both are the same ledger
        # The failures that an earlier restore has recalled belong to another state.
        for key, note in self.attempt_notes():
            if note.is_recalled:
                self.put_attempt_note(key, note.with_(failures=(), reliance=(), is_recalled=False))
        for key, note in past_notes:
            self._recall_failures(key, note)

    def _recall_failures(self, key: str, past: AttemptNote) -> None:
        """Merge the failures of a restored state's note into the present note of its key."""
        note = self.attempt_note(key)
        if note is None or note.position != past.position:
            note = AttemptNote(past.position)
        effect = self.get(key)
        failed_tokens = (failure.token for failure in past.failures)
        if effect and effect.finished and effect.token in failed_tokens:
            return  # that call was confirmed since
        if len(past.failures) > len(note.failures):
            note = note._replace(failures=past.failures, reliance=past.reliance, is_recalled=True)
            self.put_attempt_note(key, note)
        elif past.reliance and note.failures[: len(past.failures)] == past.failures:
            # A change of the program lowers the reliance, and the restore may undo that change.
            reliance = past.reliance + note.reliance[len(past.reliance) :]
            self.put_attempt_note(key, note._replace(reliance=reliance))

    # Rounds and expiry.

    def position_of(self, effect: RecordedEffect) -> StepPosition | None:
        """The round and step that an effect belongs to; None for an effect with a key."""
        return None if effect.step is None else (self.call_of(effect).round, effect.step)

    @property
    def rounds(self) -> Rounds:
        """The current round, and how far effects have been forgotten."""
        entry = self._entries.get(NOTE)
        return Rounds() if entry is None else Rounds(*entry[_RESULT])

    def _set_rounds(self, rounds: Rounds) -> None:
        if rounds != self.rounds:
            self._set_note(NOTE, tuple(rounds))

    def _forget_through(self, position: StepPosition) -> None:
        """Record that non-idempotent effects up to this position may be missing."""
        current, forgotten, highest_step = self.rounds
        _round, step = position
        self._set_rounds(Rounds(current, max(forgotten, position), max(highest_step, step)))

    def expire(self, effect: RecordedEffect) -> None:
        """Remove a finished effect, and leave the traces that a restore to its step needs."""
        position = self.position_of(effect)
        if position is not None:
            if not self.call_of(effect).idempotent:
                self._forget_through(position)
            if effect.name.startswith(journal.UUID_VALUE):
                _round, turn = position
                self._set_note(_FREED, (max(turn, self.freed_turn),))
        self._remove(effect)

    @property
    def freed_turn(self) -> int:
        """A function's last turn of which a ``ctx.uuid()`` has expired; -1 if there is none."""
        entry = self._entries.get(_FREED)
        return entry[_RESULT][0] if entry else -1

    def _remove(self, effect: RecordedEffect) -> None:
        """Remove an effect with its notes, except for the attempt note."""
        self._delete(effect.key)
        for prefix in (_ABOUT, _INPUTS, _DOUBTED):
            self._delete(prefix + effect.key)

    def withdraw(self, effect: RecordedEffect) -> None:
        """Remove an effect, so that its call is made when the program next asks for it."""
        position = self.position_of(effect)
        if position is not None and self.rounds.has_forgotten(position):
            # The note stays, to show `may_have_expired` that the effect is missing on purpose.
            round_, _step = position
            self.note(effect, StepCall(round_))
        else:
            self._delete(_ABOUT + effect.key)
        self._delete(_INPUTS + effect.key)
        self._delete(effect.key)

    def may_have_expired(self, key: str, position: StepPosition) -> bool:
        """Whether an effect that is not in the ledger may have been made before a restore.

        If so, a non-idempotent call is not made, and becomes an unknown effect.
        """
        round_, _step = position
        note = self._entries.get(_ABOUT + key)
        was_withdrawn = note is not None and StepCall(*note[_RESULT]).round == round_
        return self.rounds.has_forgotten(position) and not was_withdrawn

    def begin_round(self) -> None:
        """Begin a round, because the program has lowered the step. Later effects are new ones."""
        if not self._counts_rounds:
            return
        keys = [key for key, entry in self._scan() if entry[_STEP] is None]
        if not self._has_on_failure:
            for key in keys:  # the steps that kept these effects with a key are over
                self._delete(_ABOUT + key)
        self.enter_round(self.rounds.current + 1)

    @property
    def _counts_rounds(self) -> bool:
        return LEDGER in unwrap(self._contexts) and not self.is_uncounted

    @property
    def is_uncounted(self) -> bool:
        """Whether the ledger has the mark that :meth:`count_rounds` removes."""
        return _UNCOUNTED in self._entries

    def count_rounds(self) -> bool:
        """Count rounds from here on, because the program has reached an effect. Returns whether
        that changes the ledger.

        Rounds count from an agent's first effect on, since it has no ledger before. A state that is
        restored to before that effect is marked as uncounted, so that its steps get their former
        rounds again.
        """
        is_marked = self.is_uncounted
        self._delete(_UNCOUNTED)
        return is_marked

    def _rewind_counting(self, past: LedgerEntries) -> None:
        """Count rounds only if ``past``, the ledger of a restored state, did."""
        if past._counts_rounds:
            self._delete(_UNCOUNTED)
        elif self._counts_rounds:
            self._set_note(_UNCOUNTED, ())

    def renew_step(self, step: int) -> None:
        """Prepare the step of a child that is retried.

        If a step has returned, its effects are made anew, in another round. A step that raised is
        repeated, so its calls and attempt notes move to that round.
        """
        new_round = self.rounds.current + 1
        old_position = self.rounds.current, step
        calls = [(effect, self.call_of(effect)) for effect in self._effects_at(old_position)]
        if not any(call.spent for _, call in calls):
            return
        self.enter_round(new_round)
        for effect, call in calls:
            if not call.spent:
                self.note(effect, call._replace(round=new_round))
        for key, note in self.attempt_notes():
            if note.position == old_position:
                self.put_attempt_note(key, note._replace(position=(new_round, step)))

    def enter_round(self, number: int) -> None:
        """Continue in another round, or at another step of this one."""
        for effect in self.keyless():
            if effect.step is not None and self._stored_call(effect) is None:
                # This effect is of format 2, which removed the effects of earlier steps without a
                # trace. It needs a note, or it would move to the new round.
                self._forget_through((self.rounds.current, effect.step - 1))
                self.note(effect, self.call_of(effect))
        self._set_rounds(self.rounds._replace(current=number))

    # Cancellations and forks.

    @property
    def cancelled_step(self) -> CancelledStep | None:
        """The step that a clean-up has interrupted. Older releases did not record it."""
        entry = self._entries.get(_CANCELLED)
        if entry is None:
            return None
        return CancelledStep(*entry[_RESULT][: len(CancelledStep._fields)])

    def _as_cancelled(self, step: int) -> CancelledStep:
        """The note for a cancellation at this step of the current round."""
        entries = self._entries.items()
        attempts = [(key, entry) for key, entry in entries if key.startswith(_ATTEMPT)]
        return CancelledStep((self.rounds.current, step), tuple(attempts))

    def _set_cancelled(self, note: CancelledStep | None) -> None:
        if note is None:
            self._delete(_CANCELLED)
        else:
            self._set_note(_CANCELLED, tuple(note))

    def cancel(self, step: int, *, cleans_up: bool) -> None:
        """Record the interrupted step, and begin the round of the clean-up.

        It does nothing for an agent with an empty ledger that has no clean-up.
        """
        if cleans_up or self._entries:
            note = self._as_cancelled(step)
            self._set_cancelled(note)
            interrupted_round, _step = note.position
            self.enter_round(interrupted_round + 1)

    def is_kept_for_forks(self, effect: RecordedEffect) -> bool:
        """Whether an effect outlasts its step, because its agent is cancelled or cleans up.

        A fork of that agent returns to the interrupted step, and needs its results.
        """
        runtime = unwrap(self._contexts).get(RUNTIME, ())
        is_cleaning = CANCELLED in runtime or FAILING in runtime
        if effect.step is None or not is_cleaning:
            return False
        call = self.call_of(effect)
        # Only the clean-up's own idempotent effects expire.
        return not call.idempotent or call.round != self.rounds.current

    def _effects_at(self, position: StepPosition) -> list[RecordedEffect]:
        return [effect for effect in self.keyless() if self.position_of(effect) == position]

    def repeat_step(self, step: int) -> None:
        """Let a step that has returned get its recorded results again."""
        self.offer_again(self._effects_at((self.rounds.current, step)))

    def offer_again(self, effects: Iterable[RecordedEffect]) -> None:
        """Forget that the steps which made these effects have returned."""
        for effect in effects:
            call = self.call_of(effect)
            if call.spent:
                self.note(effect, call._replace(spent=False))

    @property
    def lacks_cancelled_step(self) -> bool:
        """Whether :meth:`undo_cancellation` needs the state before the cancellation."""
        note = self.cancelled_step
        if note is None:
            return bool(self._entries)
        return self.rounds.has_forgotten(note.position)

    def undo_cancellation(self, step: int, before: Document | None) -> int:
        """Return to the interrupted step, without the clean-up's finished effects that have no key.

        ``before`` is the state before the cancellation, if it is available. Returns the step at
        which the state has to continue.
        """
        if not self._entries:
            return step
        if before is not None:
            self._recover_removed(LedgerEntries(before[_FIELD]), before["step"])
        note = self.cancelled_step or self._guess_cancelled(step)
        interrupted_round, interrupted_step = note.position
        if interrupted_round < self.rounds.current:  # else a restore has left the clean-up's round
            had_calls = self._effects_at(note.position) or self.rounds.has_forgotten(note.position)
            if had_calls or note.attempts:
                step = interrupted_step
            self.enter_round(interrupted_round)
        for effect in self.keyless():
            if effect.finished and self.call_of(effect).round > interrupted_round:
                self._remove(effect)
        for key, entry in note.attempts:
            self._set(key, entry)
        self._set_cancelled(None)
        return step

    def _recover_removed(self, before: LedgerEntries, step: int) -> None:
        """Add what a clean-up has removed, from the ledger as it was ``before`` the clean-up."""
        if self.cancelled_step is None:
            self._set_cancelled(before._as_cancelled(step))
        if not before.keyless() and NOTE not in before._entries:
            # The clean-up may have no round of its own, but it has made all effects without a key.
            for effect in self.keyless():
                if effect.finished:
                    self._remove(effect)
        for effect in before.keyless():
            present = self.get(effect.key)
            is_present = present is not None and present.token == effect.token
            call = before.call_of(effect)
            has_expired = self.may_have_expired(effect.key, (call.round, effect.step or 0))
            if (has_expired or call.idempotent) and not is_present:
                self.put(effect, call)
        self._set_rounds(before.rounds._replace(current=self.rounds.current))

    def _guess_cancelled(self, step: int) -> CancelledStep:
        """Assume that ``step`` of the previous round was interrupted, for lack of a note and of the
        earlier state.
        """
        current = self.rounds.current
        position = max(current - 1, 0), step
        rounds_of_effects = (self.call_of(effect).round for effect in self.keyless())
        if current > 0 and any(round_ >= current for round_ in rounds_of_effects):
            # The clean-up has made effects, and may have removed the step's. Any that are missing
            # become unknown.
            self._forget_through(position)
        return CancelledStep(position)

    # The clean-up after a failure.

    def end_clean_up(self, step: int, *, is_complete: bool) -> None:
        """End ``on_failure``. The ledger returns to the step that failed, unless the clean-up has
        changed ``state.step``.
        """
        clean_up = self.clean_up
        if clean_up is not None and clean_up.is_open:
            self._set_clean_up(clean_up._replace(is_complete=is_complete))
        if (cancelled := self.cancelled_step) is not None:
            _round, failed_step = cancelled.position
            if failed_step == step:
                self.undo_cancellation(step, None)
        self._set_cancelled(None)

    @property
    def clean_up(self) -> CleanUpNote | None:
        """The note on the last ``on_failure`` that made effects."""
        entry = self._entries.get(_CLEANED)
        return None if entry is None else CleanUpNote(*entry[_RESULT][: len(CleanUpNote._fields)])

    def _set_clean_up(self, note: CleanUpNote) -> None:
        if note != self.clean_up:
            self._set_note(_CLEANED, tuple(note))

    def note_clean_up(self, effect: RecordedEffect) -> None:
        """Record that ``on_failure`` begins an effect."""
        note = self.clean_up
        if note is None:
            note = CleanUpNote(effect.token, effects=())
        elif not note.is_open:
            note = CleanUpNote(effect.token, effects=(), number=note.number + 1)
        elif note.is_rewound:  # this is another clean-up than the one that the restore has undone
            note = note._replace(token=effect.token, number=note.number + 1)
        distinct = dict.fromkeys((*note.effects, (effect.key, effect.name)))
        self._set_clean_up(note._replace(effects=tuple(distinct)[:_MOST_NAMED]))

    def stop_for_clean_up(self, token: Token, now_ms: int) -> None:
        """Add the unknown effect `CLEAN_UP`, which stops the agent until it is decided."""
        epoch, version = token
        effect = RecordedEffect(
            key=CLEAN_UP, name="on_failure", epoch=epoch, version=version, began_at=now_ms
        )
        self.put(effect)

    def decide_clean_up(self, *, has_undone: bool) -> None:
        """Let the agent take steps again. If the clean-up ``has_undone`` the recorded effects, the
        finished ones are removed, and so are made again.
        """
        self._delete(CLEAN_UP)
        if (note := self.clean_up) is not None:
            self._set_clean_up(note._replace(is_open=False, is_rewound=False))
        if has_undone:
            journal.clear_turn(self._contexts)
            self._contexts.get(journal.JOURNAL, {}).pop(journal.INHERITED, None)
            for effect in self.effects():
                if effect.finished:
                    self._remove(effect)
            # In a round after all forgotten steps, no missing effect counts as unknown.
            forgotten_round, _step = self.rounds.forgotten
            self.enter_round(max(self.rounds.current, forgotten_round) + 1)

    def _rewind_clean_up(self, past: LedgerEntries, step: int) -> None:
        """Adjust the notes on ``on_failure`` to ``past``, the ledger of a restored state."""
        if (present := self.clean_up) is not None:
            note = past.clean_up
            if note is None or (note.number, note.token) != (present.number, present.token):
                # The restored state precedes the last clean-up, whose effects remain.
                note = present._replace(is_open=True, is_rewound=True)
            self._set_clean_up(note)
            if note.is_rewound or past.get(CLEAN_UP):
                began_at = max((effect.began_at for effect in self.effects()), default=0)
                self.stop_for_clean_up(note.token, began_at)
            else:
                self._delete(CLEAN_UP)
        if past.cancelled_step is not None and self.cancelled_step is None:
            # The end of the clean-up has removed its effects without a key.
            self._forget_through((past.rounds.current, step))
        self._set_cancelled(past.cancelled_step)


def recorded_effects(
    tool_contexts: Mapping[str, Any], *, finished: bool = True
) -> Iterator[RecordedEffect]:
    """The effects in a document's ``tool_contexts``, oldest first; only the undecided ones, if
    ``finished`` is False.
    """
    for effect in LedgerEntries(tool_contexts).effects(with_result=finished):
        if finished or effect.undecided:
            yield replace(effect, result=NO_TYPES.load(effect.result))


def age_of(entries: LedgerEntries, effect: RecordedEffect) -> EffectAge:
    """The `EffectAge` of a finished effect. A lower one expires first."""
    return entries.position_of(effect) or (effect.ended_at or 0,)


class ExpiryLimits(NamedTuple):
    """The lowest age with which an effect stays, without a key and with one."""

    keyless: EffectAge
    keyed: EffectAge


def expiry_limits(entries: LedgerEntries, step: int, oldest_ms: int) -> ExpiryLimits:
    """The limits at this step, if effects that ended from ``oldest_ms`` on stay."""
    return ExpiryLimits(keyless=(entries.rounds.current, step), keyed=(oldest_ms,))


def keep_ledger(document: Document, current: Document) -> None:
    """Give a document that replaces ``current`` the ledger of ``current``, since a replacement
    undoes no call. If ``current`` has no ledger, as in a new agent, the document keeps its own.
    """
    if LEDGER in current[_FIELD]:
        document[_FIELD][LEDGER] = copy_value(current[_FIELD][LEDGER])


def restore_ledger(document: Document, current: Document) -> None:
    """Give a restored document the ledger of ``current``, adjusted to the restored step.

    The state continues in its own round. It keeps its own finished effects with a key, since a
    repair may have lost them since. It also keeps the failures of the attempt that it was in.
    """
    entries = LedgerEntries(document[_FIELD])
    past = LedgerEntries(dict(document[_FIELD]))  # the copy keeps the ledger that is replaced below
    past_round = past.rounds.current
    spent_then = {effect.token for effect in past.keyless() if past.call_of(effect).spent}
    keep_ledger(document, current)

    entries.offer_again([effect for effect in entries.keyless() if effect.token not in spent_then])
    for effect in past.effects():
        # An effect that is not decidable has a key and a stored result.
        if not effect.decidable and entries.get(effect.key) is None:
            entries.put(effect, past.inputs_of(effect))
        present = entries.get(effect.key)
        if present and entries.kept_for(present) < past.kept_for(effect):
            entries.keep(present, past.kept_for(effect))
    if journal.is_function(current):
        _rewind_turn(document, current, past)
    entries._rewind_failures(past)
    entries._rewind_counting(past)
    if CANCELLED not in current[_FIELD].get(RUNTIME, ()):
        entries._rewind_clean_up(past, document["step"])
    if (past_round, document["step"]) != (entries.rounds.current, current["step"]):
        entries.enter_round(past_round)


def _rewind_turn(document: Document, current: Document, past: LedgerEntries) -> None:
    """Prepare a function to replay the restored turn. The turn's expired calls are put back from
    ``past``, unless a saga may have undone them since.
    """
    entries = LedgerEntries(document[_FIELD])
    turn = document["step"]
    last_undo_turn = journal.journal_of(current).get(journal.UNDONE, -1)
    from_turn_on = (effect for effect in entries.keyless() if (effect.step or 0) >= turn)
    later_keys = [effect.key for effect in from_turn_on if past.get(effect.key) is None]
    journal.note_rewound(document, later_keys, last_undo_turn)
    journal.keep_for_calls(document, current, entries.freed_turn)

    has_ended = turn < current["step"] or entries.rounds.has_forgotten((past.rounds.current, turn))
    may_be_undone = last_undo_turn >= turn
    if not has_ended or may_be_undone:
        return
    for effect in past.keyless():
        if effect.finished and effect.step == turn and entries.get(effect.key) is None:
            entries.put(effect, past.call_of(effect))


def replay_ledger(document: Document, patches: Iterable[Sequence[Op]]) -> None:
    """For a repair: apply only the operations on the ledger. The patches as a whole need not apply
    to this document.
    """
    entries = LedgerEntries(document[_FIELD])
    own_round = entries.rounds.current
    known_keys = set(entries._entries)
    is_function = journal.is_function(document)
    # The step and the journal are replayed on a copy, since only their kept fields are wanted.
    journal_copy = copy_value(journal.journal_of(document))
    later = {"step": document["step"], _FIELD: {journal.JOURNAL: journal_copy}}
    for op in chain.from_iterable(patches):
        code, path = op[0], list(op[1])
        changes_journal = path[:2] == [_FIELD, journal.JOURNAL]
        if changes_journal:
            is_function = True
        if changes_journal or path == ["step"]:
            with suppress(PatchError):
                apply_patch(later, [op])
        if path[:2] == [_FIELD, LEDGER]:
            document[_FIELD].setdefault(LEDGER, {})
            with suppress(PatchError):  # the operation removes an effect that was lost before
                apply_patch(document, [op])
        elif code == SET and path == [_FIELD]:
            new_contexts = op[2]
            if LEDGER in new_contexts:
                document[_FIELD][LEDGER] = copy_value(new_contexts[LEDGER])
    if is_function:
        journal.note_rewound(document, {effect.key for effect in entries.keyless()} - known_keys)
        journal.keep_for_calls(document, later, entries.freed_turn)
    entries.enter_round(own_round)


def unknown_effects(agent_id: str, effects: Sequence[RecordedEffect]) -> EffectUnknown:
    """The error for effects that must be decided before the agent continues."""
    reasons = [divergence_of(effect) for effect in effects if effect.unused]
    if [effect.key for effect in effects] == [CLEAN_UP]:
        return EffectUnknown(f"agent {agent_id!r}: {reasons[0]}; see `headwater effects`", effects)
    if keys := ", ".join(repr(effect.key) for effect in effects if not effect.unused):
        reasons.append(f"it is not known whether {keys} took place")
    return EffectUnknown(
        f"agent {agent_id!r}: {'; '.join(reasons)}; find out, then call "
        "agent.effect.confirm(key, result) or agent.effect.withdraw(key), or run "
        f"`headwater effects`{advice_after_restore(effects)}",
        effects,
    )


def advice_after_restore(effects: Sequence[RecordedEffect]) -> str:
    """A further sentence about unknown effects; empty unless a restore is their cause."""
    if not any(effect.follows_restore for effect in effects):
        return ""
    return (
        ". A restore or a partial rebuild of the cluster may have lost this call. Once you have "
        "confirmed the calls that were made after the backup, run `headwater effects allow`"
    )


def divergence_of(effect: RecordedEffect) -> str:
    """The reason for which an effect with ``unused`` calls has stopped its agent."""
    named = ", ".join(f"{name} ({key!r})" for key, name in effect.unused[:_MOST_NAMED])
    if effect.key == CLEAN_UP:
        return (
            f"it runs again after on_failure began {named}, so its state and its recorded effects "
            f"may describe work that was undone. Correct its state, then withdraw {CLEAN_UP!r} to "
            "have every recorded effect made again, or confirm it to keep them all"
        )
    if effect.finished:
        return (
            f"the repeated step has diverged: {effect.name} ({effect.key!r}) was already made by "
            "its interrupted attempt, with other inputs, and was not made again"
        )
    if (more := len(effect.unused) - _MOST_NAMED) > 0:
        named += f" and {more} more"
    return (
        f"the repeated step has diverged: its interrupted attempt made {named}, which it has not "
        f"used, so {effect.name} ({effect.key!r}) was not made and may be the same call again"
    )
