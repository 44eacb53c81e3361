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

A tuple, because patches replace it as a whole: a repair can then apply changes of the ledger though
those before them are lost.

The notes are those of `ledger_notes`, the step that keeps an effect with a key, its inputs,
`freed_turn`, and the marks of `count_rounds` and `doubt`.
 Readers of format 2 reject any other shape of entry, so a note is stored
as the result of a finished effect named `NOTE`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Self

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
"""The name of entries that are notes, and the beginning of their keys."""

CLEAN_UP = "headwater.clean-up"
"""The key of the unknown effect that stops an agent which runs again after ``on_failure``."""

MAX_RESULT_BYTES = 16 << 20

_FIELD = "tool_contexts"
_ENTRY = ("name", "epoch", "version", "began_at", "step", "ended_at", "result")
_NAME, _STEP, _ENDED_AT, _RESULT = map(_ENTRY.index, ("name", "step", "ended_at", "result"))
_ATTEMPT = f"{NOTE}.attempt:"
_INPUTS = f"{NOTE}.inputs:"
_DOUBTED = f"{NOTE}.doubted:"
_CANCELLED = f"{NOTE}.cancelled"
_CLEANED = f"{NOTE}.cleaned"
_FREED = f"{NOTE}.freed"
_UNCOUNTED = f"{NOTE}.uncounted"
_MOST_NAMED = 5
_LAST_STEP = 2**63 - 1  # an entry of this step never expires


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
        return not self.finished or self.lost is not None or self.step is not None

    def entry(self) -> tuple[Any, ...]:
        """The ledger's entry."""
        begun = self.name, self.epoch, self.version, self.began_at, self.step
        if self.lost is None:
            return (*begun, self.ended_at, self.result)
        # Unknown to readers of format 2, so they neither repeat it nor return a false result.
        return (*begun, None, (self.ended_at, self.lost))

    @classmethod
    def of(cls, key: str, entry: Any) -> Self:
        """The inverse of :meth:`entry`; :class:`InvalidState` for anything else."""
        name, epoch, version, began_at, step, ended_at, result = _checked(key, entry)
        lost = None
        if ended_at is None and isinstance(result, tuple | list) and len(result) == 2:
            (ended_at, lost), result = result, None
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

    def _delete(self, key: str) -> None:
        if key in self._entries:
            del self._contexts[LEDGER][key]

    def get(self, key: str) -> RecordedEffect | None:
        """The effect of this key."""
        entry = self._entries.get(key)
        return None if entry is None or key.startswith(NOTE) else self._effect(key, entry)

    def _effect(self, key: str, entry: Any) -> RecordedEffect:
        effect = RecordedEffect.of(key, entry)
        if key == CLEAN_UP and (cleaned := self.clean_up) is not None:
            return replace(effect, unused=cleaned.effects)
        if not effect.finished and self._entries.get(_DOUBTED + key, ())[1:3] == effect.token:
            effect = replace(effect, follows_restore=True)
        note = self.attempt_note(key)
        if note is None or not note.unused or note.token != effect.token:
            return effect
        return replace(effect, unused=note.unused)

    def _scan(self) -> Iterator[tuple[str, tuple[Any, ...]]]:
        entries = self._entries.copy()  # another thread may be making an effect
        return (item for item in entries.items() if _checked(*item)[_NAME] != NOTE)

    def effects(self, *, with_result: bool = True) -> list[RecordedEffect]:
        """All effects, oldest first; or only those that have no result, or have stopped a step."""
        stopped = () if with_result else {key for key, note in self.attempt_notes() if note.unused}
        found = (
            (key, entry)
            for key, entry in self._scan()
            if with_result or entry[_ENDED_AT] is None or key in stopped
        )
        return [self._effect(*item) for item in found]

    def unanswered(self) -> list[RecordedEffect]:
        """The effects that have an intent, and neither a result nor a decision."""
        return [e for e in self.effects(with_result=False) if not e.finished and e.key != CLEAN_UP]

    def keyless(self) -> list[RecordedEffect]:
        """The effects whose key was made from a step."""
        return [RecordedEffect.of(*item) for item in self._scan() if item[1][_STEP] is not None]

    def put(self, effect: RecordedEffect, call: StepCall | None = None) -> None:
        """Add or replace an effect."""
        self._set(effect.key, effect.entry())
        if call is not None and effect.step is not None:
            self.note(effect, call)
        elif call is not None and call.inputs is not None:
            self._set(_INPUTS + effect.key, (NOTE, *effect.token, 0, _LAST_STEP, 0, tuple(call)))

    def inputs_of(self, effect: RecordedEffect) -> StepCall | None:
        """For an effect with a key. Confirmed ones and those of releases up to 0.12.0 have none."""
        entry = self._entries.get(_INPUTS + effect.key)
        return StepCall(*entry[_RESULT]) if entry and entry[1:3] == effect.token else None

    def doubt(self, intent: RecordedEffect, restored_at: int) -> None:
        """Note that an intent stands for a call that the backup of this restore may lack."""
        self._set(_DOUBTED + intent.key, (NOTE, *intent.token, 0, _LAST_STEP, 0, (restored_at,)))

    def was_doubted(self, key: str, restored_at: int) -> bool:
        """Whether an effect has had such an intent. Once that is withdrawn, its call is made."""
        entry = self._entries.get(_DOUBTED + key)
        return entry is not None and restored_at in entry[_RESULT]

    def note(self, effect: RecordedEffect, call: StepCall) -> None:
        """Set the note on an effect without a key."""
        self._set(f"{NOTE}:{effect.key}", (NOTE, *effect.token, 0, effect.step, 0, tuple(call)))

    def _note_on(self, effect: RecordedEffect) -> StepCall | None:
        entry = self._entries.get(f"{NOTE}:{effect.key}")
        return StepCall(*entry[_RESULT]) if entry and entry[1:3] == effect.token else None

    def call_of(self, effect: RecordedEffect) -> StepCall:
        """The note on an effect without a key. Format 2 has none: it is of the current round."""
        return self._note_on(effect) or StepCall(self.rounds.current)

    def keep(self, effect: RecordedEffect, step: int) -> None:
        """Let an effect with a key outlast ``effects_keep``, until the state leaves this step."""
        self._set(f"{NOTE}:{effect.key}", (NOTE, *effect.token, 0, step, 0, (0,)))

    def kept_for(self, effect: RecordedEffect) -> int:
        """The last step that keeps an effect with a key; -1 if none does."""
        entry = self._entries.get(f"{NOTE}:{effect.key}")
        return entry[_STEP] if entry and effect.step is None and entry[1:3] == effect.token else -1

    def is_kept(self, effect: RecordedEffect, step: int) -> bool:
        """Whether this step keeps an effect, or an ``on_failure`` that may have to undo it."""
        return self.kept_for(effect) >= (0 if self._has_on_failure else step)

    @property
    def _has_on_failure(self) -> bool:
        contexts = unwrap(self._contexts)  # a function undoes only the calls of its turn
        return UNDOES in contexts.get(RUNTIME, ()) and journal.JOURNAL not in contexts

    def attempt_note(self, key: str) -> AttemptNote | None:
        """The note on the calls of a key, of whichever step."""
        if (entry := self._entries.get(_ATTEMPT + key)) is None:
            return None
        note = AttemptNote(*entry[_RESULT][: len(AttemptNote._fields)])
        return note._replace(failures=tuple(FailedCall(*each) for each in note.failures))

    def attempt_notes(self) -> list[tuple[str, AttemptNote]]:
        """All such notes, with their keys."""
        names = (name for name in self._entries.copy() if name.startswith(_ATTEMPT))
        keys = (name.removeprefix(_ATTEMPT) for name in names)
        return [(key, note) for key in keys if (note := self.attempt_note(key))]

    def put_attempt_note(self, key: str, note: AttemptNote | None) -> None:
        """Set or remove that note."""
        if note is None:
            self._delete(_ATTEMPT + key)
        else:
            stored = tuple(note._replace(failures=tuple(map(tuple, note.failures))))  # type: ignore[arg-type]
            self._set(_ATTEMPT + key, (NOTE, 0, 0, 0, note.position[1], 0, stored))

    def _rewind_failures(self, past: LedgerEntries) -> None:
        """The state is restored to one with the ledger ``past``, whose failures are replayed again.
        What an earlier restore has recalled belongs to another state, and is forgotten.
        """
        recalled = past.attempt_notes()  # first: in a new agent, both are the same ledger
        for key, note in self.attempt_notes():
            if note.is_recalled:
                self.put_attempt_note(key, note.with_(failures=(), reliance=(), is_recalled=False))
        for key, note in recalled:
            self._recall_failures(key, note)

    def _recall_failures(self, key: str, past: AttemptNote) -> None:
        note, effect = self.attempt_note(key), self.get(key)
        if note is None or note.position != past.position:
            note = AttemptNote(past.position)
        if effect and effect.finished and effect.token in (f[:2] for f in past.failures):
            return  # that call was confirmed since
        if len(past.failures) > len(note.failures):
            note = note._replace(failures=past.failures, reliance=past.reliance, is_recalled=True)
            self.put_attempt_note(key, note)
        elif past.reliance and note.failures[: len(past.failures)] == past.failures:
            # A change of the program lowers the reliance, and the restore may undo that change.
            reliance = past.reliance + note.reliance[len(past.reliance) :]
            self.put_attempt_note(key, note._replace(reliance=reliance))

    def position_of(self, effect: RecordedEffect) -> StepPosition | None:
        """The step that an effect belongs to; None for one with a key."""
        return None if effect.step is None else (self.call_of(effect).round, effect.step)

    @property
    def rounds(self) -> Rounds:
        """The note on the agent's steps."""
        entry = self._entries.get(NOTE)
        return Rounds() if entry is None else Rounds(*entry[_RESULT])

    def _set_rounds(self, rounds: Rounds) -> None:
        if rounds != self.rounds:
            self._set(NOTE, (NOTE, 0, 0, 0, _LAST_STEP, 0, tuple(rounds)))

    def _forget_through(self, position: StepPosition) -> None:
        current, forgotten, highest_step = self.rounds
        self._set_rounds(Rounds(current, max(forgotten, position), max(highest_step, position[1])))

    def expire(self, effect: RecordedEffect) -> None:
        """Remove a finished effect."""
        position = self.position_of(effect)
        if position is not None and not self.call_of(effect).idempotent:
            self._forget_through(position)
        if position and effect.name.startswith(journal.UUID_VALUE):
            self._set(_FREED, (NOTE, 0, 0, 0, _LAST_STEP, 0, (max(position[1], self.freed_turn),)))
        self._remove(effect)

    @property
    def freed_turn(self) -> int:
        """A function's last turn of which a ``ctx.uuid()`` has expired; -1 if there is none."""
        return entry[_RESULT][0] if (entry := self._entries.get(_FREED)) else -1

    def _remove(self, effect: RecordedEffect) -> None:
        for start in ("", f"{NOTE}:", _INPUTS, _DOUBTED):
            self._delete(start + effect.key)

    def withdraw(self, effect: RecordedEffect) -> None:
        """Remove an effect that is to be made. In a forgotten step its note stays, to say so."""
        position = self.position_of(effect)
        if position is not None and self.rounds.has_forgotten(position):
            self.note(effect, StepCall(position[0]))
        else:
            self._delete(f"{NOTE}:{effect.key}")
        self._delete(_INPUTS + effect.key)
        self._delete(effect.key)

    def may_have_expired(self, key: str, position: StepPosition) -> bool:
        """Whether an effect that is not in the ledger may have been made before a restore."""
        note = self._entries.get(f"{NOTE}:{key}")
        withdrawn = note is not None and StepCall(*note[_RESULT]).round == position[0]
        return self.rounds.has_forgotten(position) and not withdrawn

    def begin_round(self) -> None:
        """The program has lowered the step: the effects that follow are new ones."""
        if not self._counts_rounds:
            return
        keyed = (key for key, entry in self._scan() if entry[_STEP] is None)
        kept = [name for key in keyed if (name := f"{NOTE}:{key}") in self._entries]
        for name in () if self._has_on_failure else kept:
            self._delete(name)
        self.enter_round(self.rounds.current + 1)

    @property
    def _counts_rounds(self) -> bool:
        return LEDGER in unwrap(self._contexts) and not self.is_uncounted

    @property
    def is_uncounted(self) -> bool:
        """Whether the ledger has the mark that :meth:`count_rounds` removes."""
        return _UNCOUNTED in self._entries

    def count_rounds(self) -> bool:
        """The program has come to an effect. Returns whether that changes the ledger.

        Rounds count from an agent's first effect on, since it has no ledger before. A state that is
        restored to before that effect is marked, so that its steps get their former rounds again.
        """
        is_marked = self.is_uncounted
        self._delete(_UNCOUNTED)
        return is_marked

    def _rewind_counting(self, past: LedgerEntries) -> None:
        if past._counts_rounds:
            self._delete(_UNCOUNTED)
        elif self._counts_rounds:
            self._set(_UNCOUNTED, (NOTE, 0, 0, 0, _LAST_STEP, 0, ()))

    def renew_step(self, step: int) -> None:
        """For a retry: what a returned step has made is made anew, in another round. A step that
        raised is repeated, so its calls move to that round.
        """
        old, new = (self.rounds.current, step), (self.rounds.current + 1, step)
        calls = [(each, self.call_of(each)) for each in self._at(old)]
        if not any(call.spent for _, call in calls):
            return
        self.enter_round(new[0])
        for effect, call in calls:
            if not call.spent:
                self.note(effect, call._replace(round=new[0]))
        for key, note in self.attempt_notes():
            if note.position == old:
                self.put_attempt_note(key, note._replace(position=new))

    def enter_round(self, number: int) -> None:
        """Continue in another round, or at another step of this one."""
        for effect in self.keyless():
            if effect.step is not None and self._note_on(effect) is None:
                # Format 2 removed the effects of the steps before it without a trace.
                self._forget_through((self.rounds.current, effect.step - 1))
                self.note(effect, self.call_of(effect))
        self._set_rounds(self.rounds._replace(current=number))

    # Cancellations and forks.

    @property
    def cancelled_step(self) -> CancelledStep | None:
        """That note. Older releases write none."""
        entry = self._entries.get(_CANCELLED)
        return None if entry is None else CancelledStep(*entry[_RESULT][:2])

    def _as_cancelled(self, step: int) -> CancelledStep:
        attempts = (item for item in self._entries.items() if item[0].startswith(_ATTEMPT))
        return CancelledStep((self.rounds.current, step), tuple(attempts))

    def _set_cancelled(self, note: CancelledStep | None) -> None:
        if note is None:
            self._delete(_CANCELLED)
        else:
            self._set(_CANCELLED, (NOTE, 0, 0, 0, _LAST_STEP, 0, tuple(note)))

    def cancel(self, step: int, *, cleans_up: bool) -> None:
        """Note the interrupted step, and begin the round of the clean-up."""
        if cleans_up or self._entries:
            self._set_cancelled(note := self._as_cancelled(step))
            self.enter_round(note.position[0] + 1)

    def is_kept_for_forks(self, effect: RecordedEffect) -> bool:
        """Whether an effect outlasts its step, because its agent is cancelled or cleans up."""
        runtime = unwrap(self._contexts).get(RUNTIME, ())
        if effect.step is None or not (CANCELLED in runtime or FAILING in runtime):
            return False
        call = self.call_of(effect)
        return not call.idempotent or call.round != self.rounds.current

    def _at(self, position: StepPosition) -> list[RecordedEffect]:
        return [each for each in self.keyless() if self.position_of(each) == position]

    def repeat_step(self, step: int) -> None:
        """Let a step that has returned get its recorded results again."""
        self.offer_again(self._at((self.rounds.current, step)))

    def offer_again(self, effects: Iterable[RecordedEffect]) -> None:
        """Forget that the steps which made these effects have returned."""
        for effect in effects:
            if (call := self.call_of(effect)).spent:
                self.note(effect, call._replace(spent=False))

    @property
    def lacks_cancelled_step(self) -> bool:
        """Whether :meth:`undo_cancellation` needs the state before the cancellation."""
        note = self.cancelled_step
        return bool(self._entries) if note is None else self.rounds.has_forgotten(note.position)

    def undo_cancellation(self, step: int, before: Document | None) -> int:
        """Return to the interrupted step, without the clean-up's finished effects that have no key.
        Returns the step at which the state has to continue.
        """
        if not self._entries:
            return step
        if before is not None:
            self._take_back(LedgerEntries(before[_FIELD]), before["step"])
        note = self.cancelled_step or self._guess_cancelled(step)
        number, interrupted = note.position
        if number < self.rounds.current:  # else a restore has left the clean-up's round
            has_calls = self._at(note.position) or self.rounds.has_forgotten(note.position)
            step = interrupted if has_calls or note.attempts else step
            self.enter_round(number)
        for effect in self.keyless():
            if effect.finished and self.call_of(effect).round > number:
                self._remove(effect)
        for key, entry in note.attempts:
            self._set(key, entry)
        self._set_cancelled(None)
        return step

    def _take_back(self, before: LedgerEntries, step: int) -> None:
        """Add what a clean-up has removed from the ledger ``before`` the cancellation."""
        if self.cancelled_step is None:
            self._set_cancelled(before._as_cancelled(step))
        if not (before.keyless() or NOTE in before._entries):  # the clean-up may have no round
            for effect in self.keyless():
                if effect.finished:
                    self._remove(effect)
        for effect in before.keyless():
            found, call = self.get(effect.key), before.call_of(effect)
            has_expired = self.may_have_expired(effect.key, (call.round, effect.step or 0))
            if (has_expired or call.idempotent) and not (found and found.token == effect.token):
                self.put(effect, call)
        self._set_rounds(before.rounds._replace(current=self.rounds.current))

    def _guess_cancelled(self, step: int) -> CancelledStep:
        """Without note and history. Where that leaves doubt, missing effects become unknown."""
        current = self.rounds.current
        position = max(current - 1, 0), step
        if current and any(self.call_of(each).round >= current for each in self.keyless()):
            self._forget_through(position)
        return CancelledStep(position)

    # The clean-up after a failure.

    def end_clean_up(self, step: int, *, is_complete: bool) -> None:
        """Return to the step that failed, unless the clean-up has left it."""
        if (cleaned := self.clean_up) is not None and cleaned.is_open:
            self._set_clean_up(cleaned._replace(is_complete=is_complete))
        if (note := self.cancelled_step) is not None and note.position[1] == step:
            self.undo_cancellation(step, None)
        self._set_cancelled(None)

    @property
    def clean_up(self) -> CleanUpNote | None:
        """That note."""
        entry = self._entries.get(_CLEANED)
        return None if entry is None else CleanUpNote(*entry[_RESULT][: len(CleanUpNote._fields)])

    def _set_clean_up(self, note: CleanUpNote) -> None:
        if note != self.clean_up:
            self._set(_CLEANED, (NOTE, 0, 0, 0, _LAST_STEP, 0, tuple(note)))

    def note_clean_up(self, effect: RecordedEffect) -> None:
        """``on_failure`` begins an effect."""
        if (note := self.clean_up) is None or not note.is_open:
            note = CleanUpNote(effect.token, (), number=0 if note is None else note.number + 1)
        elif note.is_rewound:  # this is another clean-up than the one that the restore has undone
            note = note._replace(token=effect.token, number=note.number + 1)
        effects = dict.fromkeys((*note.effects, (effect.key, effect.name)))
        self._set_clean_up(note._replace(effects=tuple(effects)[:_MOST_NAMED]))

    def stop_for_clean_up(self, token: Token, now_ms: int) -> None:
        """Add the unknown effect `CLEAN_UP`."""
        self._set(CLEAN_UP, ("on_failure", *token, now_ms, None, None, None))

    def decide_clean_up(self, *, has_undone: bool) -> None:
        """Let the agent take steps again. What the clean-up ``has_undone`` is made again."""
        self._delete(CLEAN_UP)
        if (note := self.clean_up) is not None:
            self._set_clean_up(note._replace(is_open=False, is_rewound=False))
        if has_undone:
            journal.clear_turn(self._contexts)
            self._contexts.get(journal.JOURNAL, {}).pop(journal.INHERITED, None)
            for effect in self.effects():
                if effect.finished:
                    self._remove(effect)
            self.enter_round(max(self.rounds.current, self.rounds.forgotten[0]) + 1)

    def _rewind_clean_up(self, past: LedgerEntries, step: int) -> None:
        """The state is restored to one with the ledger ``past``."""
        if (note := self.clean_up) is not None:
            known = past.clean_up
            if known is None or (known.number, known.token) != (note.number, note.token):
                known = note._replace(is_open=True, is_rewound=True)
            self._set_clean_up(known)
            if known.is_rewound or past.get(CLEAN_UP):
                began_at = max((each.began_at for each in self.effects()), default=0)
                self.stop_for_clean_up(known.token, began_at)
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


def expired(tool_contexts: Mapping[str, Any], step: int, now_ms: int, keep_ms: int) -> list[str]:
    """The keys of finished effects that are no longer needed: those of earlier steps with a key
    made from the step, and others that ended ``keep_ms`` ago, unless this step keeps them.
    """
    entries = LedgerEntries(tool_contexts)
    limits = expiry_limits(entries, step, now_ms - keep_ms)
    return [
        effect.key
        for effect in entries.effects()
        if effect.finished and age_of(entries, effect) < limits[effect.step is None]
        if not entries.is_kept(effect, step)
    ]


def age_of(entries: LedgerEntries, effect: RecordedEffect) -> tuple[int, ...]:
    """What a finished effect expires by: its step or, with a key, the time at which it ended."""
    return entries.position_of(effect) or (effect.ended_at or 0,)


def expiry_limits(entries: LedgerEntries, step: int, oldest_ms: int) -> dict[bool, tuple[int, ...]]:
    """The least `age_of` an effect that stays, by whether it has a key."""
    return {False: (entries.rounds.current, step), True: (oldest_ms,)}


def keep_ledger(document: Document, current: Document) -> None:
    """Let a document that replaces ``current`` have its ledger: what was done stays done. Without
    any, as in a new agent, the document's own remains.
    """
    if LEDGER in current[_FIELD]:
        document[_FIELD][LEDGER] = copy_value(current[_FIELD][LEDGER])


def restore_ledger(document: Document, current: Document) -> None:
    """`keep_ledger` for a state of the agent's past, which continues in its own round.

    Its own finished effects with a key stay, too: a repair may have lost them since. So do the
    failures of the attempt that it was in.
    """
    entries, own = LedgerEntries(document[_FIELD]), LedgerEntries(dict(document[_FIELD]))
    number = entries.rounds.current
    spent = {each.token for each in entries.keyless() if entries.call_of(each).spent}
    keep_ledger(document, current)
    entries.offer_again([each for each in entries.keyless() if each.token not in spent])
    for effect in own.effects():
        if not effect.decidable and entries.get(effect.key) is None:
            entries.put(effect, own.inputs_of(effect))
        if (found := entries.get(effect.key)) and entries.kept_for(found) < own.kept_for(effect):
            entries.keep(found, own.kept_for(effect))
    if journal.is_function(current):
        _rewind_turn(document, current, own)
    entries._rewind_failures(own)
    entries._rewind_counting(own)
    if CANCELLED not in current[_FIELD].get(RUNTIME, ()):
        entries._rewind_clean_up(own, document["step"])
    if (number, document["step"]) != (entries.rounds.current, current["step"]):
        entries.enter_round(number)


def _rewind_turn(document: Document, current: Document, own: LedgerEntries) -> None:
    """A function replays the restored turn, so its expired calls return, unless a saga may have
    undone them since.
    """
    entries, turn = LedgerEntries(document[_FIELD]), document["step"]
    undone = journal.journal_of(current).get(journal.UNDONE, -1)
    later = (each for each in entries.keyless() if (each.step or 0) >= turn)
    journal.note_rewound(document, [e.key for e in later if own.get(e.key) is None], undone)
    journal.keep_for_calls(document, current, entries.freed_turn)
    has_ended = turn < current["step"] or entries.rounds.has_forgotten((own.rounds.current, turn))
    for effect in own.keyless() if has_ended and undone < turn else ():
        if effect.finished and effect.step == turn and entries.get(effect.key) is None:
            entries.put(effect, own.call_of(effect))


def replay_ledger(document: Document, patches: Iterable[Sequence[Op]]) -> None:
    """Apply the ledger's changes alone, of patches that may not apply to this document."""
    entries = LedgerEntries(document[_FIELD])
    number, known = entries.rounds.current, set(entries._entries)
    is_function = journal.is_function(document)
    own = {journal.JOURNAL: copy_value(journal.journal_of(document))}
    later = {"step": document["step"], _FIELD: own}
    for op in (op for patch in patches for op in patch):
        path = list(op[1])
        is_function |= path[:2] == [_FIELD, journal.JOURNAL]
        if path[:2] in (["step"], [_FIELD, journal.JOURNAL]):
            with suppress(PatchError):
                apply_patch(later, [op])
        if path[:2] == [_FIELD, LEDGER]:
            document[_FIELD].setdefault(LEDGER, {})
            with suppress(PatchError):  # it removes an effect that was lost before
                apply_patch(document, [op])
        elif op[0] == SET and path == [_FIELD] and LEDGER in op[2]:
            document[_FIELD][LEDGER] = copy_value(op[2][LEDGER])
    if is_function:
        journal.note_rewound(document, {each.key for each in entries.keyless()} - known)
        journal.keep_for_calls(document, later, entries.freed_turn)
    entries.enter_round(number)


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
    if not any(each.follows_restore for each in effects):
        return ""
    return (
        ". The cluster was restored from a backup, which may lack this call. Once you have "
        "confirmed the calls that were made after the backup, run `headwater effects allow`"
    )


def divergence_of(effect: RecordedEffect) -> str:
    """Why a call with ``unused`` ones was not made."""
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
