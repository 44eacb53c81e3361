"""The block of one effect: its intent, its call, and its outcome or recorded result.

The *intent* is the ledger's entry that precedes a non-idempotent call. An intent without an outcome
is an *unknown* effect, which has to be *decided*: confirmed or withdrawn. *Notes* are further
entries about an effect, such as the digest of its inputs. A *round* is the steps between two
changes that lower ``state.step``.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from contextvars import ContextVar
from dataclasses import replace
from functools import partial
from traceback import walk_stack
from types import FunctionType, MethodType
from typing import Any, ParamSpec, Self, TypeVar, cast

from headwater.concurrency.clock import suspended_clock
from headwater.concurrency.threads import in_session_thread, pause
from headwater.config.convert import as_switch
from headwater.config.levels import EVENTUAL, WEAK, Level
from headwater.diagnostics.crash_points import crash_point
from headwater.diagnostics.text import clean_text, error_text
from headwater.diagnostics.tracing import span
from headwater.errors import (
    ChangeRejected,
    ChangesDropped,
    CodeMismatch,
    ConfigError,
    EffectUnknown,
    HeadwaterError,
    InDoubt,
    TooLarge,
    Unavailable,
    UnsupportedValue,
)
from headwater.log.records import IdLike, as_id
from headwater.producer.effects.call_errors import causes_of, dump_error, load_error
from headwater.producer.effects.call_inputs import CallInputs, without_inputs
from headwater.producer.effects.failed_calls import CallFailure
from headwater.producer.effects.ledger_writer import CallOutcome, LedgerEdit, LedgerWriter
from headwater.producer.steps.waits import stop_points
from headwater.state.drafts.draft import StateView
from headwater.state.input_limits import check_length
from headwater.state.model import broken_rule, invalid_state
from headwater.state.runtime.ledger import (
    CLEAN_UP,
    LEDGER,
    MAX_RESULT_BYTES,
    NOTE,
    LedgerEntries,
    RecordedEffect,
    unknown_effects,
)
from headwater.state.runtime.ledger_notes import FailedCall, Reliance, StepCall, StepPosition, Token
from headwater.state.values.conversion import NO_TYPES, Types
from headwater.state.values.objects import StoredObject, not_named

P = ParamSpec("P")
T = TypeVar("T")

_BY_KEYWORD: Any = None
"""The default of `Effect.run`'s function, which is then given as ``call=``."""
_OWN_MODULES = "headwater."
_LONGEST_REASON = 200
_HOW_TO_DECIDE = (
    "agent.effect.confirm(key, result) sets its result, and agent.effect.withdraw(key) lets it be "
    "made again; so does `headwater effects`"
)
_FIRST_POLL_S, _LONGEST_POLL_S = 0.001, 0.05
_enclosing: ContextVar[tuple[tuple[str, str], ...]] = ContextVar("headwater_effects", default=())
"""Agent and key of each effect whose call is running this code."""
running_call: ContextVar[str] = ContextVar("headwater_call", default="")
"""The name of the ``ctx.run`` whose call is running this code."""
_recording_tasks: set[asyncio.Task[None]] = set()
"""The tasks that record cancelled blocks' outcomes. An event loop holds its tasks only weakly."""
_MOST_SHAPES = 4096
_valid_shapes: set[tuple[object, ...]] = set()
"""The code and argument names of calls that passed the check, since `signature` is slow."""


class _OtherInputs(EffectUnknown, ChangeRejected):
    """A repeated step asks for a call of its interrupted attempt with other inputs."""


class EffectBlock:
    """All decisions of one ``agent.effect(...)``. Its subclasses do the waiting, and make the call.

    Entering the block takes the key's mutex. It then finds a recorded outcome or failure, or writes
    the intent. ``run()`` returns or raises what was recorded, or makes the call and records its
    outcome.
    """

    def __init__(
        self,
        writer: LedgerWriter,
        types: Types,
        name: str,
        key: IdLike | None,
        idempotent: bool | str,
        result_type: Any = None,
        generated: bool = False,
    ) -> None:
        self._writer = writer
        self._session = writer.session
        self._memory = writer.memory
        self._name = self._scoped(effect_text(name, "an effect's name"), key is not None)
        self._given_key = None if key is None else effect_text(key, "an effect's key")
        if self._given_key == CLEAN_UP:
            raise ConfigError(f"an effect's key cannot be {CLEAN_UP!r}: it is reserved")
        self._explicit = key is not None and not generated
        """Whether the program has chosen the key, so that a repeated step has the same one."""
        if isinstance(idempotent, str):
            idempotent = as_switch(idempotent, "idempotent")
        self._idempotent = idempotent
        self._is_kept = self._explicit and not idempotent and bool(self._memory.keeps_effects)
        """Whether the step keeps the effect beyond ``effects_keep``."""
        self._expires_late = idempotent and key is None and writer.is_roomy
        """Whether old effects expire with the outcome, so that no record precedes the call."""
        self._types = types.including(result_type)
        self._position: StepPosition | None = None
        """The round and step of an effect without a key; None with a key."""
        self._recorded: RecordedEffect | None = None
        """The effect, once the block is entered. It is finished if its call was made."""
        self._replaces: Token | None = None
        """The token of the entry that the key had when this effect began."""
        self._note: StepCall | None = None
        """The note that has the digest of the inputs; None if inputs are not compared."""
        self._inputs: CallInputs | None = None
        self._error: Exception | None = None
        """An error that is raised only after the change that goes with it is sent."""
        self._open = False
        self._called = False
        """Whether ``run()`` was called."""
        self._replaying = False
        """Whether the block was entered for a recorded failure, and so has no intent."""
        self._with_outcome: LedgerEdit | None = None
        """An edit that shares the change that records the outcome."""

    def _scoped(self, name: str, has_key: bool) -> str:
        """The effect's name. In a function, an effect belongs to the enclosing ``ctx.run``, so that
        a replay skips both or neither.
        """
        if not self._memory.is_replayed:
            return name
        call = running_call.get()
        if not call:
            raise ChangeRejected(
                f"effect {name!r}: a function makes its calls with ctx.run(). Put a framework's "
                "run into a function of its own, and pass that to ctx.run()"
            )
        return name if has_key else f"{call}/{name}"

    @property
    def _effect(self) -> RecordedEffect:
        if self._recorded is None:
            raise ChangeRejected(f"effect {self._name!r}: use it inside its `with` block")
        return self._recorded

    @property
    def key(self) -> str:
        """What identifies the effect among those of its agent."""
        return self._effect.key

    @property
    def token(self) -> Token:
        """The fencing token, epoch and version: a tool that has seen a greater one of this agent
        must refuse the call.
        """
        return self._effect.token

    @property
    def finished(self) -> bool:
        """Whether the call was made before: :meth:`run` returns its recorded result."""
        return self._effect.finished

    # Entering the block.

    def _locate(self) -> None:
        """Find the effect's key, and the mutex of that key."""
        if self._open:
            raise ChangeRejected(f"effect {self.key!r} is being made by this block")
        if self._given_key is None:
            entries, step = self._session._peek_ledger()
            self._key = f"{self._name}@{step}"
            self._position = entries.rounds.current, step
            if self._memory.is_replayed and (recorded := entries.get(self._key)):
                # A clean-up has a round of its own, but replays the same turn.
                self._position = entries.position_of(recorded)
        else:
            self._key = self._given_key
        self._mutex = self._memory.mutex_of(self._key)
        self._held = self._mutex()

    def _find_recorded(self) -> bool:
        """Look for a recorded failure or outcome. Returns whether there is one, so that the block
        needs no change.
        """
        self._mutex.token = self._recorded = None
        self._attempt = self._writer.attempt()
        self._failures = self._attempt.failures
        self._failures.withdrawn.discard(self._key)
        self._failures_before = self._failures.count
        entries = self._writer.entries()
        self._replaying = self._find_failure(entries)
        if self._replaying:
            return True
        if self._changes_at_return() is not None:
            return False  # a second request in one step, which `_decide` refuses
        return self._take_outcome(entries)

    def _find_failure(self, entries: LedgerEntries) -> bool:
        """Look for a failure of the interrupted attempt that this block must replay.

        Returns whether there is one. The block then has that call's token, and writes no intent.
        """
        failure = self._failures.peek(self._key)
        if failure is None:
            return False
        recorded = entries.get(self._key)
        if recorded is not None:
            # The failed call was not withdrawn, so it has to be decided first.
            is_still_unknown = not recorded.finished and recorded.token == failure.call.token
            if is_still_unknown:
                return False
            # A later try of the key has succeeded. Its result wins, unless the failure has led to a
            # call of another key, which the repetition has to reach again.
            has_keyed_result = self._explicit and recorded.finished
            if has_keyed_result and failure.reliance < Reliance.ACTED_ELSEWHERE:
                return False
        self._recorded = self._unfinished(*failure.call.token)
        return True

    def _level(self) -> Level:
        """The level of the change before the call. `EVENTUAL` waits until it is acknowledged.

        An idempotent call has no intent to wait for. It waits only if the change has a note that
        must survive a crash: on an earlier failure, or on the clean-up.
        """
        needs_note = self._failures.may_be_first_to_rely(self._key) or self._memory.cleans_up
        return WEAK if self._idempotent and not needs_note else EVENTUAL

    def _pauses_for_siblings(self) -> Iterator[float]:
        """Yield durations to sleep, while parallel callers may yet ask for unused results."""
        # A function's turn that is being stopped or cancelled may delay the effect, or raise here.
        yield from stop_points.get().pauses_before_effect(self._session)
        if (loop := self._session._loop) is not None:
            yield from loop.pauses_before_effect()
        unused_count = 0
        deadline_s = 0.0
        pause_s = _FIRST_POLL_S
        while unused := self._unused(self._writer.entries()):
            if len(unused) != unused_count:  # the wait begins anew after any progress
                unused_count = len(unused)
                deadline_s = suspended_clock() + self._writer.wait_s
            if suspended_clock() >= deadline_s or not self._attempt.may_be_reached(unused):
                return
            yield pause_s
            pause_s = min(2 * pause_s, _LONGEST_POLL_S)

    def _unused(self, entries: LedgerEntries) -> list[RecordedEffect]:
        """The calls of an interrupted attempt that forbid this one."""
        if self._idempotent or self._explicit:
            return []
        # In the next two cases, the block is refused for a reason of its own.
        if self._changes_at_return() is not None:
            return []
        own = entries.get(self._key)
        if own is not None and not own.finished and not self._writer.is_local(own):
            return []
        unused = self._attempt.unused(entries)
        return [effect for effect in unused if effect.finished or not self._writer.is_local(effect)]

    def _take_outcome(self, entries: LedgerEntries) -> bool:
        """Adopt the key's recorded outcome, if it is this effect's. Returns whether it is."""
        recorded = entries.get(self._key)
        if recorded is None:
            return False
        self._attempt.count_rounds()  # also if the program gets an error in place of the outcome
        has_key = self._position is None
        clashes_with_given_key = recorded.step is None and not has_key
        if recorded.name != self._name or clashes_with_given_key:
            raise ChangeRejected(
                f"effect {self._name!r}: its key {self._key!r} belongs to the effect "
                f"{recorded.name!r}; give each its own key, such as '{self._name}-{self._key}'"
            )
        if not recorded.finished:
            return False
        if not has_key and entries.position_of(recorded) != self._position:
            return False  # it was made in another round
        self._note = entries.inputs_of(recorded) if has_key else entries.call_of(recorded)
        if self._note is not None and self._note.spent:
            raise self._made_already()
        self._recorded = recorded
        self._attempt.use(self._key)
        if self._is_kept:
            self._attempt.reuse(self._key)
        return True

    def _changes_at_return(self) -> int | None:
        """The number of the program's changes when it got this effect's result; None unless that
        was in this session and this step.
        """
        position, changes = self._memory.returned.get(self._key, (None, None))
        return changes if position == self._position else None

    def _made_already(self, how: str = "") -> ChangeRejected:
        step = self._key.rpartition("@")[2]
        return ChangeRejected(
            f"effect {self._name!r} was already made in step {step}{how}: give each a key=..., or "
            f"raise the state's step between them. For the key {self._key!r}, {_HOW_TO_DECIDE}"
        )

    def _not_begun(self) -> Unavailable:
        """The error for an intent that is in doubt.

        It replaces `InDoubt`, after which a successful flush would suggest that the call was made.
        """
        return Unavailable(
            f"agent {self._session.agent_id!r}: effect {self._name!r} was not made, because the "
            "brokers did not acknowledge its intent; try again"
        )

    def _decide(self, entries: LedgerEntries, state: StateView) -> None:
        """The edit before the call: take the outcome, or write what has to precede the call.

        An error is kept for :meth:`_enter`. Raising it here would take back the change, which may
        have an unknown effect to decide.
        """
        try:
            self._check_first_use(entries)
            if (recorded := entries.get(self._key)) is not None:
                self._writer.add_known(entries, self._writer.id_of(recorded))
            if not self._take_outcome(entries):
                self._begin(entries, state)
        except HeadwaterError as error:
            self._error = error

    def _check_first_use(self, entries: LedgerEntries) -> None:
        """Refuse an effect without a key whose result the program has had in this step."""
        changes_then = self._changes_at_return()
        if changes_then is None:
            return
        changes_now = self._session.version - self._memory.writes
        if changes_then < changes_now:
            # A restart may begin from a later change, and must not take this for a repetition.
            spend(entries, self._key)
        raise self._made_already()

    def _begin(self, entries: LedgerEntries, state: StateView) -> None:
        """Check that a new call may be made, and write its notes and its intent."""
        agent_id = self._session.agent_id
        previous = entries.get(self._key)
        if previous is not None and previous.finished:  # in another round
            entries.expire(previous)
        elif previous is not None and not self._idempotent:
            # The error is the program's outcome of that call. A diverged effect stays open, since
            # closing it would erase the list of unused calls that its decision needs.
            if not previous.unused:
                self._attempt.use(self._key)
            raise unknown_effects(agent_id, [previous])
        unused = self._unused(entries)
        if unknown := [effect for effect in unused if not effect.finished]:
            raise unknown_effects(agent_id, unknown)
        _check_rules(agent_id, state)
        self._writer.check_room(self._name, entries)

        effect = self._start_effect(previous)
        self._failures.call_begins(self._key, self._failures_before, is_idempotent=self._idempotent)
        if self._memory.cleans_up:
            entries.note_clean_up(effect)
        if not self._idempotent:
            self._write_intent(effect, unused, entries, state)

    def _write_intent(
        self,
        effect: RecordedEffect,
        unused: list[RecordedEffect],
        entries: LedgerEntries,
        state: StateView,
    ) -> None:
        """Put an intent into the draft, and raise if its call may have been made before.

        The intent stays in that case, as the unknown effect that a person decides.
        """
        agent_id = self._session.agent_id
        # This comes first, since `put` replaces the note that shows a withdrawal.
        forgotten = self._position and entries.may_have_expired(self._key, self._position)
        entries.put(effect, self._note)
        self._attempt.count_rounds()
        if self._is_kept:
            entries.keep(effect, state.step)
        if not self._explicit:
            within = tuple(key for agent, key in _enclosing.get() if agent == agent_id)
            keys_and_names = tuple((call.key, call.name) for call in unused)
            self._attempt.open(effect, within, keys_and_names)
            if keys_and_names:  # the step has diverged
                raise unknown_effects(agent_id, [replace(effect, unused=keys_and_names)])
        self._check_not_doubted(effect, entries)
        if forgotten:
            unknown = unknown_effects(agent_id, [effect])
            raise EffectUnknown(
                f"step {effect.step} is repeated after a restore: {unknown}", [effect]
            )
        # Until the call begins, this process knows that it was not made.
        self._writer.local.put(self._writer.id_of(effect), CallOutcome(effect=effect))

    def _check_not_doubted(self, intent: RecordedEffect, entries: LedgerEntries) -> None:
        """After a restore of the cluster, make each new effect unknown once."""
        restored_at = self._writer.local.doubt.restored_at
        if restored_at and not entries.was_doubted(intent.key, restored_at):
            entries.doubt(intent, restored_at)
            error = unknown_effects(self._session.agent_id, [replace(intent, follows_restore=True)])
            # A node repeats the step after any other error, and so calls `decide_effects` first.
            raise ChangeRejected(str(error)) if self._memory.is_of_class else error

    def _start_effect(self, previous: RecordedEffect | None) -> RecordedEffect:
        """Give this block a new effect, with the next token. ``previous`` had the key until now."""
        epoch, version = self._writer.token
        self._replaces = None if previous is None else previous.token
        if self._position is not None:
            round_, _step = self._position
            self._note = StepCall(round_, self._idempotent)
        elif self._explicit:
            self._note = StepCall(0, self._idempotent)  # an effect with a key has no round
        else:
            self._note = None  # the inputs of a generated key are not compared
        self._mutex.token = epoch, version
        self._recorded = self._unfinished(epoch, version)
        # An intent that was never sent may have left an outcome with the same token.
        self._writer.local.forget(self._writer.id_of(self._recorded))
        return self._recorded

    def _unfinished(self, epoch: int, version: int) -> RecordedEffect:
        return RecordedEffect(
            key=self._key,
            name=self._name,
            epoch=epoch,
            version=version,
            began_at=self._writer.local.now_ms(),
            step=None if self._position is None else self._position[1],
        )

    def _raise_error(self) -> None:
        """Raise the error that was kept until its change was sent, if any."""
        try:
            if self._error is not None:
                raise self._error
        finally:
            self._error = None

    def _enter(self) -> Self:
        self._raise_error()
        self._open = True
        crash_point("effect.intended")
        return self

    # The call.

    def _replay_failure(self, call: partial[Any]) -> bool:
        """Begin ``run()``, and raise what the call raised at this point of the interrupted attempt.

        Returns True if the block was entered for failures, but none of them can be replayed for
        this call. The block has no intent then, and must be prepared again.
        """
        if not self._open:
            raise ChangeRejected(f"effect {self._name!r}: use it inside its `with` block")
        if self._called:
            raise ChangeRejected(f"effect {self.key!r}: one effect makes one call; begin another")
        self._called = True
        if not self._replaying:
            return False
        inputs = self._inputs_of(call, self._idempotent)
        while (failure := self._failures.take(self._key)) is not None:
            failed = failure.call
            if failed.inputs is not None and failed.inputs != inputs.digest(failed.outputs):
                continue
            is_relied_on = failure.reliance is not Reliance.NONE
            error = load_error(failed.error, or_any=is_relied_on)
            if error is None:
                continue
            failure.error, failure.is_idempotent = error, self._idempotent
            self._failures.add(failure)
            self._attempt.use_nested(self._key)
            if not self._idempotent:
                self._failures.withdrawn.add(self._key)
            raise error
        return True

    def _inputs_of(self, call: partial[Any], idempotent: bool) -> CallInputs:
        if self._position is None:  # the state is no input of an effect with a key
            return CallInputs(call, None, idempotent)
        session = self._session
        return CallInputs(call, lambda: session.state, idempotent)

    def _must_call(self, call: partial[Any]) -> bool:
        """Whether the call is to be made, because the ledger has no result for its inputs."""
        note = self._note
        if note is not None:
            self._inputs = self._inputs_of(call, note.idempotent)
            if note.inputs is not None and note.inputs != self._inputs.digest(note.outputs):
                self._handle_other_inputs(note)
        if self.finished:
            return False
        check_arguments(call)
        return True

    def _adopting_inputs(self, call: partial[Any]) -> LedgerEdit | None:
        """The edit that gives a confirmed key the inputs of its first repetition, so that it takes
        no others later. None for any other effect.
        """
        if not self._explicit or self._note is not None:
            return None
        inputs, token = self._inputs_of(call, self._idempotent), self.token
        outputs = inputs.changeable()
        note = StepCall(0, self._idempotent, inputs.digest(outputs), outputs)

        def adopt(entries: LedgerEntries, _: StateView) -> None:
            if (effect := entries.get(self._key)) is not None and effect.token == token:
                entries.put(effect, note)

        return adopt

    def _handle_other_inputs(self, note: StepCall) -> None:
        """Raise for other inputs, unless the call is idempotent and has no key: repeat that."""
        if self._position is None:
            raise self._reused_key()
        if not (self._idempotent and note.idempotent):
            raise self._refuse_inputs()
        self._start_effect(self._effect)

    def _reused_key(self) -> CodeMismatch:
        where = _program_location()
        return CodeMismatch(
            f"{where}effect {self._name!r}: its key {self._key!r} belongs to a call with other "
            "arguments. Give each call its own key. If it is the same call, pass the same "
            "arguments, or take agent.effect.find(key).result if effect.finished"
        )

    def _refuse_inputs(self) -> ChangeRejected:
        """The error for other inputs. If the call is open, its effect also becomes unknown."""
        if not self._attempt.refuse(self._effect):
            return self._made_already(", with other inputs")
        result = self._types.load(self._effect.result)
        effect = replace(self._effect, result=result, unused=((self.key, self._name),))
        return _OtherInputs(str(unknown_effects(self._session.agent_id, [effect])), [effect])

    def _recorded_result(self) -> Any:
        lost = self._effect.lost
        if lost is not None:
            raise ChangeRejected(
                f"effect {self.key!r} was made, but its result was not stored ({lost}); "
                f"{_HOW_TO_DECIDE}"
            )
        result = self._types.load(self._effect.result)
        if type(result) is StoredObject:
            reason = result.problem or not_named(result.type_name)
            raise UnsupportedValue(f"effect {self.key!r}: its result cannot be read: {reason}")
        self._note_returned()
        return result

    def _begin_call(self) -> None:
        """Check the lease for the last time before the call."""
        # After `forget`, an exception leaves the effect unknown, so all else is looked up first.
        self._begun, self._outcome_id = self._effect, self._writer.id_of(self._effect)
        local, id_ = self._writer.local, self._outcome_id
        # `forget` must precede the check. Once the process has lost the agent, another of its
        # sessions may conclude from the local outcome that the call was never begun.
        local.forget(id_)
        try:
            self._session.check_ownership()  # the process may have been suspended since the intent
        except HeadwaterError:
            local.put(id_, CallOutcome(effect=self._effect))
            raise

    @contextmanager
    def _enclosing_others(self) -> Iterator[None]:
        """List this effect as enclosing the effects that its call makes.

        It is entered before `_calling`, inside which a signal's exception leaves the effect
        unknown.
        """
        outer, loop = _enclosing.get(), self._session._loop
        try:
            _enclosing.set((*outer, (self._session.agent_id, self._key)))
            with nullcontext() if loop is None else loop.calling():
                yield
        finally:
            _enclosing.set(outer)

    @contextmanager
    def on_thread(self) -> Iterator[None]:
        """Surrounds a call that continues if its step is abandoned."""
        # While the call is listed as running, a hosted class waits for its outcome before it cleans
        # up or ends; see `awaits_call`.
        running = self._writer.local.running
        try:
            running.add(self._outcome_id)
            yield
        finally:
            running.discard(self._outcome_id)

    @contextmanager
    def _calling(self) -> Iterator[None]:
        """Surround the call. If that raises, the effect is unknown at once, so that the program can
        decide it inside the same block.
        """
        try:
            name = without_inputs(self._name) if self._memory.is_replayed else self._name
            with span("effect", agent_id=self._session.agent_id, effect=name):
                self._writer.local.at_call(self._outcome_id, is_made=False)
                yield
                if not self._effect.finished:
                    self._writer.local.at_call(self._outcome_id, is_made=True)
        except BaseException as error:
            if not self._idempotent:
                self._memory.call_raised_s = suspended_clock()
            if isinstance(error, Exception):
                self._mutex.token = None
                self._note_failure(error)
            self._attempt.use(self._key)
            raise

    def _note_failure(self, error: Exception) -> None:
        """Keep the call's exception for a repetition of the step."""
        self._failures.call_raised(self._key, self._failures_before, error)
        if any(isinstance(cause, HeadwaterError) for cause in causes_of(error)):
            return  # Headwater's own errors are about the attempt, and not about the call
        text = dump_error(error, is_brief=self._memory.is_filling_up)
        if text is None:
            return
        # A key identifies its failure, whatever the inputs.
        inputs, outputs = self._digest() if self._position else (None, ())
        call = FailedCall(*self.token, inputs, outputs, text)
        failure = CallFailure(key=self._key, call=call, error=error, is_idempotent=self._idempotent)
        self._failures.add(failure, is_full=self._memory.is_filling_up)

    def _digest(self) -> tuple[bytes | None, tuple[str, ...]]:
        """After the call: the digest of its inputs, and the names of the changed ones."""
        if self._inputs is None:
            return None, ()
        outputs = self._inputs.changed()
        return self._inputs.digest(outputs), outputs

    def _end_call(self, result: Any) -> None:
        """Note that the call was made, with its result if that can be stored."""
        crash_point("effect.called")
        try:
            made = self._keep_outcome(result)
        except Exception:  # from a signal, which must not leave a known outcome unknown
            self._keep_outcome(result)
            raise
        self._failures.call_returned(self._key, self._failures_before, has_key=self._explicit)
        self._attempt.use(self._key)
        self._memory.unsent.add(self._outcome_id)
        self._recorded = made

    def _keep_outcome(self, result: Any) -> RecordedEffect:
        """Put the outcome into this process's memory, from which any later change records it."""
        ended = replace(self._begun, ended_at=self._writer.local.now_ms())
        made, size_bytes = self._with_result(ended, result)
        if self._note is not None:
            inputs, outputs = self._digest()
            self._note = self._note._replace(inputs=inputs, outputs=outputs)
        outcome = CallOutcome(
            effect=made,
            call=self._note,
            size_bytes=size_bytes,
            idempotent=self._idempotent,
            replaces=self._replaces,
        )
        self._writer.local.put(self._outcome_id, outcome)
        return made

    def _with_result(self, made: RecordedEffect, result: Any) -> tuple[RecordedEffect, int]:
        """The effect with its stored result, and the result's size. If the result cannot be stored,
        the effect has the reason in ``lost``.

        The second try accepts any class. It saves a result whose class the program has not named
        yet, and a result whose first try met a signal's exception. The error of the first try is
        raised once the outcome is recorded.
        """
        lost = ""
        for types in (self._types, Types.any()):
            try:
                stored, size_bytes = stored_result(types, self.key, result)
                return replace(made, result=stored), size_bytes
            except Exception as error:  # noqa: BLE001 - also from the result's own code
                self._error = self._error or error
                lost = clean_text(error_text(error), _LONGEST_REASON)
        return replace(made, lost=lost), 0

    def _after_recording(self) -> None:
        crash_point("effect.recorded")
        self._raise_error()
        self._note_returned()

    def _note_returned(self) -> None:
        """Remember that the program has the result, to refuse a second request in this step."""
        if self._position is not None:
            changes = self._session.version - self._memory.writes
            self._memory.returned[self._key] = self._position, changes

    # Leaving the block.

    def _leave(self) -> bool:
        """Release the key's mutex. Returns whether the log may lack a known outcome."""
        self._open, self._mutex.is_calling, self._mutex.token = False, False, None
        id_ = None if self._recorded is None else self._writer.id_of(self._recorded)
        try:
            if id_ is None or self._writer.local.get(id_) is None:
                return False
            self._memory.unsent.add(id_)
            return True
        finally:
            self._held.__exit__()

    def _check_was_run(self, error_type: type[BaseException] | None) -> None:
        if error_type is None and not (self._called or self.finished):
            raise ChangeRejected(f"effect {self.key!r}: its block has to make the call by run()")


class Effect(EffectBlock):
    """``with agent.effect(...) as effect``: one call that is made once."""

    def __enter__(self) -> Self:
        self._locate()
        self._held.__enter__()
        try:
            return self._prepare()
        except BaseException:
            self._leave()
            raise

    def _prepare(self) -> Self:
        if not self._find_recorded():
            if not self._idempotent:
                self._writer.local.doubt.refresh()
            for pause_s in self._pauses_for_siblings():
                pause(pause_s)
            self._memory.admit_call(self, self._mutex, idempotent=self._idempotent)
            self._session.ensure_ownership()
            try:
                self._writer.write(self._decide, self._level(), expires=not self._expires_late)
            except InDoubt as error:
                raise self._not_begun() from error
        return self._enter()

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        has_unsent_outcome = self._leave()
        # `ChangesDropped` was raised in place of the change that records the outcome.
        if has_unsent_outcome and error_type is ChangesDropped:
            self._writer.write()
        self._check_was_run(error_type)

    def run(self, call: Callable[P, T] = _BY_KEYWORD, /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a function and record what it returns; or return what was recorded before.

        If it raises, the effect is unknown: an error does not show that nothing was done.
        """
        bound = _bind(call, args, kwargs)
        if inspect.iscoroutinefunction(bound):
            raise UnsupportedValue(f"effect {self._name!r}: an async function needs `async with`")
        if self._replay_failure(bound):
            self._prepare()
        if not self._must_call(bound):
            if adopt := self._adopting_inputs(bound):
                self._writer.write(adopt, expires=False)
            return cast("T", self._recorded_result())
        # This raises before the call if its outcome could not be written, as inside a change.
        self._writer.write()
        self._session.ensure_ownership()
        with self._enclosing_others():
            self._begin_call()
            with self.on_thread():
                with self._calling():
                    result: T = bound()
                self._end_call(result)
        self._writer.write(self._with_outcome, expires=self._expires_late)
        self._after_recording()
        return result


class AsyncEffect(EffectBlock):
    """``async with agent.effect(...) as effect``: one call that is made once."""

    async def __aenter__(self) -> Self:
        self._locate()
        await self._held.__aenter__()
        try:
            return await self._prepare()
        except BaseException as error:
            await self.__aexit__(type(error))
            raise

    async def _prepare(self) -> Self:
        if not self._find_recorded():
            doubt = self._writer.local.doubt
            if doubt.restored_at and not self._idempotent:
                await in_session_thread(doubt.refresh)
            for pause_s in self._pauses_for_siblings():
                await asyncio.sleep(pause_s)
            self._memory.admit_call(self, self._mutex, idempotent=self._idempotent)
            await self._session._ensure_ownership_async()
            try:
                await self._writer.write_async(
                    self._decide, self._level(), expires=not self._expires_late
                )
            except InDoubt as error:
                raise self._not_begun() from error
        return self._enter()

    async def __aexit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        has_unsent_outcome = self._leave()
        if has_unsent_outcome and error_type in (asyncio.CancelledError, ChangesDropped):
            task = asyncio.create_task(self._record_later())
            _recording_tasks.add(task)
            task.add_done_callback(_recording_tasks.discard)
        self._check_was_run(error_type)

    async def _record_later(self) -> None:
        with suppress(HeadwaterError):  # then the next effect records it, or the release
            await self._session._send_outcomes_async()

    async def run(
        self, call: Callable[P, Awaitable[T]] = _BY_KEYWORD, /, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """:meth:`Effect.run` for an async function."""
        bound = _bind(call, args, kwargs)
        in_thread = bound.func is asyncio.to_thread
        if in_thread:
            bound = partial(bound.args[0], *bound.args[1:], **bound.keywords)
            if inspect.iscoroutinefunction(bound):
                raise UnsupportedValue(f"effect {self._name!r}: an async function needs no thread")
        if self._replay_failure(bound):
            await self._prepare()
        if not self._must_call(bound):
            if adopt := self._adopting_inputs(bound):
                await self._writer.write_async(adopt, expires=False)
            return cast("T", self._recorded_result())
        # This raises before the call if its outcome could not be written, as inside a change.
        await self._writer.write_async()
        await self._session._ensure_ownership_async()
        # A thread outlasts a cancelled task, so it notes the outcome itself. An idempotent call
        # does not, since it may have been repeated by then.
        ends_itself = in_thread and not self._idempotent
        with self._enclosing_others():
            self._begin_call()
            with self._calling():
                if in_thread:
                    work = partial(self._call_and_end, bound) if ends_itself else bound
                    result: Any = await asyncio.to_thread(work)
                else:
                    result = bound()
                    if inspect.isawaitable(result):  # a plain function has made its call already
                        result = await result
            if not ends_itself:
                self._end_call(result)
        await self._writer.write_async(self._with_outcome, expires=self._expires_late)
        self._after_recording()
        return cast("T", result)

    def _call_and_end(self, call: partial[Any]) -> Any:
        """Make the call and note its outcome on one thread, which outlasts a cancelled task."""
        with self.on_thread():
            result = call()
            self._writer.local.at_call(self._outcome_id, is_made=True)
            self._end_call(result)
        return result


def is_in_effect() -> bool:
    """Whether the running code belongs to the call of an effect."""
    return bool(_enclosing.get())


def spend(entries: LedgerEntries, *keys: str) -> None:
    """Record that the program has continued past these effects."""
    for key in keys:
        effect = entries.get(key)
        if effect is None or not effect.finished:
            continue
        call = entries.call_of(effect)
        if not call.spent:
            entries.note(effect, call._replace(spent=True))


def _program_location() -> str:
    """``file:line: `` of the innermost frame outside of Headwater; empty if there is none."""
    for frame, _line in walk_stack(None):
        if not str(frame.f_globals.get("__name__")).startswith(_OWN_MODULES):
            return f"{frame.f_code.co_filename}:{frame.f_lineno}: "
    return ""


def effect_text(value: IdLike, what: str) -> str:
    """A name or key as text. Raises `ConfigError`."""
    text = check_length(value, what) if type(value) is str else as_id(value, what)
    is_reserved = text.startswith(NOTE)
    if is_reserved or not (text.isascii() or NO_TYPES.store_key(text) == text):
        raise ConfigError(f"{what} cannot be {text[:100]!r}: it is reserved, or not valid Unicode")
    return text


def _check_rules(agent_id: str, state: StateView) -> None:
    """Raise before the call if a restored state is invalid, since it would refuse the outcome."""
    fields = {name: getattr(state, name) for name in ("status", "step", "max_steps")}
    if (broken := broken_rule({**fields, "session_id": "set by each change"})) is not None:
        raise invalid_state(agent_id, *broken)


def _bind(call: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> partial[Any]:
    """Bind a function to its arguments. The keyword ``call`` names the function if no positional
    argument does; otherwise it is passed on.
    """
    function = kwargs.pop("call", None) if call is _BY_KEYWORD else call
    return partial(function, *args, **kwargs)


def check_arguments(call: partial[Any]) -> None:
    """Raise the TypeError for wrong arguments while it is certain that no call has begun."""
    function = call.func
    if not isinstance(function, FunctionType | MethodType) or hasattr(function, "__signature__"):
        return
    code = getattr(function, "__code__", None)
    shape = code, type(function), len(call.args), *call.keywords
    if shape not in _valid_shapes:
        with suppress(ValueError):  # it has no signature
            inspect.signature(function, follow_wrapped=False).bind(*call.args, **call.keywords)
        if code is not None and len(_valid_shapes) < _MOST_SHAPES:
            _valid_shapes.add(shape)


def stored_result(types: Types, key: str, result: Any) -> tuple[Any, int]:
    """The stored form of a result, and its size. Raises `UnsupportedValue`, and `TooLarge`."""
    types = types.limited(MAX_RESULT_BYTES)
    stored, packed = types.store(result, ("tool_contexts", LEDGER, key, "result"))
    if len(packed) > MAX_RESULT_BYTES:
        what = f"effect {key!r}: its result (return a reference to it instead)"
        raise TooLarge(what, len(packed), MAX_RESULT_BYTES)
    return stored, len(packed)
