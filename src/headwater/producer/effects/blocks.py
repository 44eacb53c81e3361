"""The block of one effect: its intent, its call, and its outcome or recorded result."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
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
_OWN = "headwater."
_LONGEST_REASON = 200
_DECIDE = (
    "agent.effect.confirm(key, result) sets its result, and agent.effect.withdraw(key) lets it be "
    "made again; so does `headwater effects`"
)
_FIRST_POLL_S, _LONGEST_POLL_S = 0.001, 0.05
_enclosing: ContextVar[tuple[tuple[str, str], ...]] = ContextVar("headwater_effects", default=())
"""Agent and key of each effect whose call is running this code."""
running_call: ContextVar[str] = ContextVar("headwater_call", default="")
"""The name of the ``ctx.run`` whose call is running this code."""
_cleanups: set[asyncio.Task[None]] = set()
"""An event loop refers to its tasks only weakly."""
_MOST_SHAPES = 4096
_fitting_calls: set[tuple[object, ...]] = set()
"""The code and argument names of calls that passed the check, since `signature` is slow."""


class _OtherInputs(EffectUnknown, ChangeRejected):
    """A repeated step asks for a call of its interrupted attempt with other inputs."""


class EffectBlock:
    """One ``agent.effect(...)``: all decisions. Its subclasses wait, and make the call."""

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
        self._session, self._mine = self._writer.session, self._writer.mine
        self._name = self._scoped(effect_text(name, "an effect's name"), key is not None)
        self._given_key = None if key is None else effect_text(key, "an effect's key")
        if self._given_key == CLEAN_UP:
            raise ConfigError(f"an effect's key cannot be {CLEAN_UP!r}: it is reserved")
        self._explicit = key is not None and not generated
        if isinstance(idempotent, str):
            idempotent = as_switch(idempotent, "idempotent")
        self._idempotent = idempotent
        self._is_kept = self._explicit and not idempotent and bool(self._mine.keeps_effects)
        self._expires_late = idempotent and key is None and writer.is_roomy
        """Whether old effects expire with the outcome, so that no record precedes the call."""
        self._types = types.including(result_type)
        self._position: StepPosition | None = None
        self._recorded: RecordedEffect | None = None
        self._replaces: Token | None = None
        self._note: StepCall | None = None
        self._inputs: CallInputs | None = None
        self._error: Exception | None = None
        """To be raised once the change that goes with it is sent."""
        self._open = self._called = self._replaying = False
        self._with_outcome: LedgerEdit | None = None
        """Shares the change that records the outcome."""

    def _scoped(self, name: str, has_key: bool) -> str:
        """In a function, an effect belongs to one ``ctx.run``: a replay skips both or neither."""
        if not self._mine.is_replayed:
            return name
        if not (call := running_call.get()):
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
        """Find the effect's key, and the turn of that key."""
        if self._open:
            raise ChangeRejected(f"effect {self.key!r} is being made by this block")
        self._key = self._given_key or ""
        if self._given_key is None:
            entries, step = self._session._peek_ledger()
            self._position, self._key = (entries.rounds.current, step), f"{self._name}@{step}"
            if self._mine.is_replayed and (found := entries.get(self._key)):
                self._position = entries.position_of(found)  # a clean-up replays the same turn
        self._turn = self._mine.turn(self._key)
        self._held = self._turn()

    def _is_recorded(self) -> bool:
        """Whether the ledger has the outcome or a failure, so that the block needs no change."""
        self._turn.token = self._recorded = None
        self._attempt = self._writer.attempt()
        self._failures = self._attempt.failures
        self._failures.withdrawn.discard(self._key)
        self._failures_before = self._failures.count
        entries = self._writer.entries()
        self._replaying = self._has_failure(entries)
        if self._replaying:
            return True
        return self._changes_at_return() is None and self._take_outcome(entries)

    def _has_failure(self, entries: LedgerEntries) -> bool:
        if (failure := self._failures.next(self._key)) is None:
            return False
        if (found := entries.get(self._key)) is not None:
            if not found.finished and found.token == failure.call[:2]:  # it was not withdrawn
                return False
            if self._explicit and found.finished and failure.reliance < Reliance.ACTED_ELSEWHERE:
                return False
        self._recorded = self._unfinished(*failure.call[:2])
        return True

    def _level(self) -> Level:
        """Of the change before the call. An idempotent one has no intent to wait for."""
        is_first = self._failures.has_open(self._key) or self._mine.cleans_up
        return WEAK if self._idempotent and not is_first else EVENTUAL

    def _pauses_for_siblings(self) -> Iterator[float]:
        """How long to sleep each time, while parallel callers may yet ask for unused results."""
        yield from stop_points.get().pauses_before_effect(self._session)
        left, deadline_s, pause_s = 0, 0.0, _FIRST_POLL_S
        while unused := self._unused(self._writer.entries()):
            if len(unused) != left:
                left, deadline_s = len(unused), suspended_clock() + self._writer.wait_s
            if suspended_clock() >= deadline_s or not self._attempt.may_be_reached(unused):
                return
            yield pause_s
            pause_s = min(2 * pause_s, _LONGEST_POLL_S)

    def _unused(self, entries: LedgerEntries) -> list[RecordedEffect]:
        """The calls of an interrupted attempt that forbid this one."""
        if self._idempotent or self._explicit or self._changes_at_return() is not None:
            return []
        found = entries.get(self._key)
        is_unknown = found and not (found.finished or self._writer.is_local(found))
        unused = [] if is_unknown else self._attempt.unused(entries)
        return [each for each in unused if each.finished or not self._writer.is_local(each)]

    def _take_outcome(self, entries: LedgerEntries) -> bool:
        found = entries.get(self._key)
        if found is None:
            return False
        self._attempt.count_rounds()  # also if it gets an error in place of the outcome
        if found.name != self._name or (found.step is None and self._position is not None):
            raise ChangeRejected(
                f"effect {self._name!r}: its key {self._key!r} belongs to the effect "
                f"{found.name!r}; give each its own key, such as '{self._name}-{self._key}'"
            )
        if not found.finished or self._position not in (None, entries.position_of(found)):
            return False
        self._note = entries.inputs_of(found) if self._position is None else entries.call_of(found)
        if self._note is not None and self._note.spent:
            raise self._made_already()
        self._recorded = found
        self._attempt.use(self._key)
        if self._is_kept:
            self._attempt.reuse(self._key)
        return True

    def _changes_at_return(self) -> int | None:
        """If this session has had the result in this step: the program's changes until then."""
        position, changes = self._mine.returned.get(self._key, (None, None))
        return changes if position == self._position else None

    def _made_already(self, how: str = "") -> ChangeRejected:
        step = self._key.rpartition("@")[2]
        return ChangeRejected(
            f"effect {self._name!r} was already made in step {step}{how}: give each a key=..., or "
            f"raise the state's step between them. For the key {self._key!r}, {_DECIDE}"
        )

    def _not_begun(self) -> Unavailable:
        """In place of InDoubt, after which a flush would vouch for the intent, not for the call."""
        return Unavailable(
            f"agent {self._session.agent_id!r}: effect {self._name!r} was not made, because the "
            "brokers did not acknowledge its intent; try again"
        )

    def _decide(self, entries: LedgerEntries, state: StateView) -> None:
        """Within a change: take the outcome, or write what has to precede the call."""
        try:
            self._check_first_use(entries)
            if (found := entries.get(self._key)) is not None:
                self._writer.add_known(entries, self._writer.id_of(found))
            if not self._take_outcome(entries):
                self._begin(entries, state)
        except HeadwaterError as error:
            self._error = error

    def _check_first_use(self, entries: LedgerEntries) -> None:
        if (changes := self._changes_at_return()) is not None:
            if changes < self._session.version - self._mine.writes:
                spend(entries, self._key)  # or a restart would take this for a repetition
            raise self._made_already()

    def _begin(self, entries: LedgerEntries, state: StateView) -> None:
        agent_id, found = self._session.agent_id, entries.get(self._key)
        if found is not None and found.finished:  # in another round
            entries.expire(found)
        elif found is not None and not self._idempotent:
            if not found.unused:
                self._attempt.use(self._key)
            raise unknown_effects(agent_id, [found])
        unused = self._unused(entries)
        if cut_off := [each for each in unused if not each.finished]:
            raise unknown_effects(agent_id, cut_off)
        _check_rules(agent_id, state)
        self._writer.check_room(self._name, entries)
        effect = self._new_attempt(found)
        self._failures.call_begins(self._key, self._failures_before, is_idempotent=self._idempotent)
        if self._mine.cleans_up:
            entries.note_clean_up(effect)
        if self._idempotent:
            return
        forgotten = self._position and entries.may_have_expired(self._key, self._position)
        entries.put(effect, self._note)
        self._attempt.count_rounds()
        if self._is_kept:
            entries.keep(effect, state.step)
        if not self._explicit:
            within = tuple(key for agent, key in _enclosing.get() if agent == agent_id)
            names = tuple((each.key, each.name) for each in unused)
            self._attempt.open(effect, within, names)
            if names:
                raise unknown_effects(agent_id, [replace(effect, unused=names)])
        self._check_not_doubted(effect, entries)
        if forgotten:
            unknown = unknown_effects(agent_id, [effect])
            raise EffectUnknown(
                f"step {effect.step} is repeated after a restore: {unknown}", [effect]
            )
        self._writer.local.put(self._writer.id_of(effect), CallOutcome(effect=effect))

    def _check_not_doubted(self, intent: RecordedEffect, entries: LedgerEntries) -> None:
        restored_at = self._writer.local.doubt.restored_at
        if restored_at and not entries.was_doubted(intent.key, restored_at):
            entries.doubt(intent, restored_at)
            error = unknown_effects(self._session.agent_id, [replace(intent, follows_restore=True)])
            # A node repeats the step after any other error, and so calls `decide_effects` first.
            raise ChangeRejected(str(error)) if self._mine.is_of_class else error

    def _new_attempt(self, found: RecordedEffect | None) -> RecordedEffect:
        position, (epoch, version) = self._position, self._writer.token
        self._replaces = None if found is None else found.token
        number = position[0] if position else 0
        self._note = StepCall(number, self._idempotent) if position or self._explicit else None
        self._turn.token = epoch, version
        self._recorded = self._unfinished(epoch, version)
        self._writer.local.forget(self._writer.id_of(self._recorded))  # of an intent never sent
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
        """Begin `run`, and raise what the call raised at this point of the interrupted attempt.
        Returns whether the block was entered for failures that turn out to be of other calls.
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
            if (error := load_error(failed.error, or_any=bool(failure.reliance))) is not None:
                failure.error, failure.is_idempotent = error, self._idempotent
                self._failures.add(failure)
                self._attempt.use_nested(self._key)
                if not self._idempotent:
                    self._failures.withdrawn.add(self._key)
                raise error
        return True

    def _inputs_of(self, call: partial[Any], idempotent: bool) -> CallInputs:
        session = self._session
        return CallInputs(call, (lambda: session.state) if self._position else None, idempotent)

    def _must_call(self, call: partial[Any]) -> bool:
        """Whether the call is to be made, because the ledger has no result of it."""
        if (note := self._note) is not None:
            self._inputs = self._inputs_of(call, note.idempotent)
            if note.inputs is not None and note.inputs != self._inputs.digest(note.outputs):
                if self._position is None:
                    raise self._reused_key()
                if not (self._idempotent and note.idempotent):
                    raise self._refused_inputs()
                self._new_attempt(self._effect)
        if not self.finished:
            check_arguments(call)
        return not self.finished

    def _reused_key(self) -> CodeMismatch:
        stack = (each for each, _ in walk_stack(None))
        own = next(
            (e for e in stack if not str(e.f_globals.get("__name__")).startswith(_OWN)), None
        )
        where = f"{own.f_code.co_filename}:{own.f_lineno}: " if own else ""
        return CodeMismatch(
            f"{where}effect {self._name!r}: its key {self._key!r} belongs to a call with other "
            "arguments. Give each call its own key. If it is the same call, pass the same "
            "arguments, or take agent.effect.find(key).result if effect.finished"
        )

    def _refused_inputs(self) -> ChangeRejected:
        if not self._attempt.refuse(self._effect):
            return self._made_already(", with other inputs")
        result = self._types.load(self._effect.result)
        effect = replace(self._effect, result=result, unused=((self.key, self._name),))
        return _OtherInputs(str(unknown_effects(self._session.agent_id, [effect])), [effect])

    def _recorded_result(self) -> Any:
        if (lost := self._effect.lost) is not None:
            raise ChangeRejected(
                f"effect {self.key!r} was made, but its result was not stored ({lost}); {_DECIDE}"
            )
        result = self._types.load(self._effect.result)
        if type(result) is StoredObject:
            reason = result.problem or not_named(result.type_name)
            raise UnsupportedValue(f"effect {self.key!r}: its result cannot be read: {reason}")
        self._note_returned()
        return result

    def _begin_call(self) -> None:
        # In this order: once the process has lost the agent, another session in it may decide by
        # the note that the call was never begun.
        # From then on an exception leaves the effect unknown, so all else is looked up before.
        self._begun, self._id = self._effect, self._writer.id_of(self._effect)
        local, id_ = self._writer.local, self._id
        local.forget(id_)
        try:
            self._session.check_ownership()  # the process may have been suspended since the intent
        except HeadwaterError:
            local.put(id_, CallOutcome(effect=self._effect))
            raise

    @contextmanager
    def _enclosing_others(self) -> Iterator[None]:
        """Entered apart from `_calling`, in which an exception from a signal leaves it unknown."""
        outer = _enclosing.get()
        try:
            _enclosing.set((*outer, (self._session.agent_id, self._key)))
            yield
        finally:
            _enclosing.set(outer)

    @contextmanager
    def on_thread(self) -> Iterator[None]:
        """Surrounds a call that continues if its step is abandoned."""
        running = self._writer.local.running
        try:
            running.add(self._id)
            yield
        finally:
            running.discard(self._id)

    @contextmanager
    def _calling(self) -> Iterator[None]:
        """A call that raises is unknown at once, so that its own block can decide it."""
        try:
            name = without_inputs(self._name) if self._mine.is_replayed else self._name
            with span("effect", agent_id=self._id[0], effect=name):
                self._writer.local.at_call(self._id, False)
                yield
                if not self._effect.finished:
                    self._writer.local.at_call(self._id, True)
        except BaseException as error:
            if not self._idempotent:
                self._mine.call_raised_s = suspended_clock()
            if isinstance(error, Exception):
                self._turn.token = None
                self._note_failure(error)
            self._attempt.use(self._key)
            raise

    def _note_failure(self, error: Exception) -> None:
        """Headwater's own errors are about the attempt, and not about the call."""
        self._failures.call_raised(self._key, self._failures_before, error)
        is_own = any(isinstance(each, HeadwaterError) for each in causes_of(error))
        if is_own or (text := dump_error(error, is_brief=self._mine.warned)) is None:
            return
        inputs = self._digest() if self._position else (None, ())  # a key identifies its failure
        call = FailedCall(*self.token, *inputs, text)
        failure = CallFailure(key=self._key, call=call, error=error, is_idempotent=self._idempotent)
        self._failures.add(failure, is_full=self._mine.warned)

    def _digest(self) -> tuple[bytes | None, tuple[str, ...]]:
        """After the call: the digest of its inputs, and the values that it has changed."""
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
        self._mine.unsent.add(self._id)
        self._recorded = made

    def _keep_outcome(self, result: Any) -> RecordedEffect:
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
        self._writer.local.put(self._id, outcome)
        return made

    def _with_result(self, made: RecordedEffect, result: Any) -> tuple[RecordedEffect, int]:
        """The second attempt saves a result whose class was not named, for when it is, and one that
        met a signal's exception. The first one's error is raised after the record.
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
        if self._position is not None:
            changes = self._session.version - self._mine.writes
            self._mine.returned[self._key] = self._position, changes

    # Leaving the block.

    def _leave(self) -> bool:
        """Give the key's turn back; whether this process knows an outcome that the log may lack."""
        self._open, self._turn.is_calling, self._turn.token = False, False, None
        id_ = None if self._recorded is None else self._writer.id_of(self._recorded)
        try:
            if id_ is None or self._writer.local.get(id_) is None:
                return False
            self._mine.unsent.add(id_)
            return True
        finally:
            self._held.__exit__()

    def _check_called(self, kind: type[BaseException] | None) -> None:
        if kind is None and not (self._called or self.finished):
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
        if not self._is_recorded():
            if not self._idempotent:
                self._writer.local.doubt.refresh()
            for pause_s in self._pauses_for_siblings():
                pause(pause_s)
            self._mine.admit_call(self, self._turn, idempotent=self._idempotent)
            self._session.ensure_ownership()
            try:
                self._writer.write(self._decide, self._level(), expires=not self._expires_late)
            except InDoubt as error:
                raise self._not_begun() from error
        return self._enter()

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if self._leave() and kind is ChangesDropped:  # which was raised in place of the record
            self._writer.write()
        self._check_called(kind)

    def run(self, call: Callable[P, T] = _BY_KEYWORD, /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a function and record what it returns; or return what was recorded before.

        If it raises, the effect is unknown: an error does not prove that nothing was done.
        """
        bound = _bind(call, args, kwargs)
        if inspect.iscoroutinefunction(bound):
            raise UnsupportedValue(f"effect {self._name!r}: an async function needs `async with`")
        if self._replay_failure(bound):
            self._prepare()
        if not self._must_call(bound):
            return cast("T", self._recorded_result())
        self._writer.write()  # raises where the outcome could not be written, as inside a change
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
        if not self._is_recorded():
            if (doubt := self._writer.local.doubt).restored_at and not self._idempotent:
                await in_session_thread(doubt.refresh)
            for pause_s in self._pauses_for_siblings():
                await asyncio.sleep(pause_s)
            self._mine.admit_call(self, self._turn, idempotent=self._idempotent)
            await self._session._ensure_ownership_async()
            try:
                await self._writer.write_async(
                    self._decide, self._level(), expires=not self._expires_late
                )
            except InDoubt as error:
                raise self._not_begun() from error
        return self._enter()

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if self._leave() and kind in (asyncio.CancelledError, ChangesDropped):
            task = asyncio.create_task(self._record_later())
            _cleanups.add(task)
            task.add_done_callback(_cleanups.discard)
        self._check_called(kind)

    async def _record_later(self) -> None:
        with suppress(HeadwaterError):  # then the next effect records it, or the release
            await self._session._send_outcomes_async()

    async def run(
        self, call: Callable[P, Awaitable[T]] = _BY_KEYWORD, /, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """:meth:`Effect.run` for an async function."""
        bound = _bind(call, args, kwargs)
        if in_thread := bound.func is asyncio.to_thread:
            bound = partial(bound.args[0], *bound.args[1:], **bound.keywords)
            if inspect.iscoroutinefunction(bound):
                raise UnsupportedValue(f"effect {self._name!r}: an async function needs no thread")
        if self._replay_failure(bound):
            await self._prepare()
        if not self._must_call(bound):
            return cast("T", self._recorded_result())
        await self._writer.write_async()
        await self._session._ensure_ownership_async()
        # A thread outlasts a cancelled task. An idempotent call may have been repeated by then.
        ends_itself = in_thread and not self._idempotent
        with self._enclosing_others():
            self._begin_call()
            with self._calling():
                if in_thread:
                    work = partial(self._call_and_end, bound) if ends_itself else bound
                    result: Any = await asyncio.to_thread(work)
                elif inspect.isawaitable(result := bound()):  # else the call was made already
                    result = await result
            if not ends_itself:
                self._end_call(result)
        await self._writer.write_async(self._with_outcome, expires=self._expires_late)
        self._after_recording()
        return cast("T", result)

    def _call_and_end(self, call: partial[Any]) -> Any:
        with self.on_thread():
            result = call()
            self._writer.local.at_call(self._id, True)
            self._end_call(result)
        return result


def spend(entries: LedgerEntries, *keys: str) -> None:
    """Note that the program has continued past these effects."""
    for effect in filter(None, map(entries.get, keys)):
        if effect.finished and not (call := entries.call_of(effect)).spent:
            entries.note(effect, call._replace(spent=True))


def effect_text(value: IdLike, what: str) -> str:
    """A name or key as text. Raises `ConfigError`."""
    text = value if type(value) is str else as_id(value, what)
    if text.startswith(NOTE) or not (text.isascii() or NO_TYPES.store_key(text) == text):
        raise ConfigError(f"{what} cannot be {text!r}: it is reserved, or not valid Unicode")
    return text


def _check_rules(agent_id: str, state: StateView) -> None:
    """Raise for a restored state that breaks a rule: it would refuse the outcome."""
    fields = {name: getattr(state, name) for name in ("status", "step", "max_steps")}
    if (broken := broken_rule({**fields, "session_id": "set by each change"})) is not None:
        raise invalid_state(agent_id, *broken)


def _bind(call: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> partial[Any]:
    """``call=`` is an argument of the function, unless it names the function itself."""
    function = kwargs.pop("call", None) if call is _BY_KEYWORD else call
    return partial(function, *args, **kwargs)


def check_arguments(call: partial[Any]) -> None:
    """Raise the TypeError of wrong arguments while it is certain that nothing was done."""
    function = call.func
    if not isinstance(function, FunctionType | MethodType) or hasattr(function, "__signature__"):
        return
    code = getattr(function, "__code__", None)
    shape = code, type(function), len(call.args), *call.keywords
    if shape not in _fitting_calls:
        with suppress(ValueError):  # it has no signature
            inspect.signature(function, follow_wrapped=False).bind(*call.args, **call.keywords)
        if code is not None and len(_fitting_calls) < _MOST_SHAPES:
            _fitting_calls.add(shape)


def stored_result(types: Types, key: str, result: Any) -> tuple[Any, int]:
    """The stored form of a result, and its size. Raises `UnsupportedValue`, and `TooLarge`."""
    types = types.limited(MAX_RESULT_BYTES)
    stored, packed = types.store(result, ("tool_contexts", LEDGER, key, "result"))
    if len(packed) > MAX_RESULT_BYTES:
        what = f"effect {key!r}: its result (return a reference to it instead)"
        raise TooLarge(what, len(packed), MAX_RESULT_BYTES)
    return stored, len(packed)
