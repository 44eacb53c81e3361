"""Effects: calls outside of Headwater that are made once, and recorded in their agent's state.

``with agent.effect("send_invoice", key="invoice-17") as effect: effect.run(send, 17)`` records an
intent, which is acknowledged before the call, and then the outcome. A recorded outcome is returned
instead of making the call again. An intent without outcome is *unknown*, unless this process runs
the call: it may have been made, or not, and is never repeated before that is decided. The same
holds for a new call of a repeated step that has diverged; see :mod:`headwater.agent.attempt`.
"""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import replace
from functools import partial
from types import FunctionType, MethodType
from typing import Any, ParamSpec, Self, TypeVar, cast

from headwater._compat import FormerLedger
from headwater.agent.call_errors import causes_of, dump_error, load_error
from headwater.agent.call_inputs import CallInputs
from headwater.agent.ledger_writer import CallOutcome, LedgerWriter
from headwater.clock import suspended_clock, wall_ms
from headwater.config.convert import as_switch
from headwater.config.levels import EVENTUAL, WEAK
from headwater.crash import crash_point
from headwater.errors import (
    ChangeRejected,
    ChangesDropped,
    ConfigError,
    EffectUnknown,
    HeadwaterError,
    PointNotFound,
    TooLarge,
    UnsupportedValue,
)
from headwater.log.records import IdLike, as_id
from headwater.state.draft import StateView
from headwater.state.ledger import (
    LEDGER,
    MAX_RESULT_BYTES,
    NOTE,
    FailedCall,
    LedgerEntries,
    RecordedEffect,
    StepCall,
    StepPosition,
    Token,
    unknown_effects,
)
from headwater.state.model import broken_rule, invalid_state
from headwater.state.objects import StoredObject, not_named
from headwater.state.types import NO_TYPES, Types, needs_format_3
from headwater.text import clean_text, error_text
from headwater.threads import in_session_thread
from headwater.tracing import span

P = ParamSpec("P")
T = TypeVar("T")

_BY_KEYWORD: Any = None
_LONGEST_REASON = 200
_DECIDE = (
    "agent.effect.confirm(key, result) sets its result, and agent.effect.withdraw(key) lets it be "
    "made again; so does `headwater effects`"
)
_FIRST_POLL_S, _LONGEST_POLL_S = 0.001, 0.05
_enclosing: ContextVar[tuple[tuple[str, str], ...]] = ContextVar("headwater_effects", default=())
"""Agent and key of each effect whose call is running this code."""
_cleanups: set[asyncio.Task[None]] = set()
"""An event loop refers to its tasks only weakly."""


class _OtherInputs(EffectUnknown, ChangeRejected):
    """A repeated step asks for a call of its interrupted attempt with other inputs."""


class EffectBlock:
    """One ``agent.effect(...)``: all decisions. :class:`Effect` and :class:`AsyncEffect` do the
    waiting, and make the call.
    """

    def __init__(
        self,
        ledger: EffectLedger,
        name: str,
        key: IdLike | None,
        idempotent: bool | str,
        result_type: Any = None,
        generated: bool = False,
    ) -> None:
        self._ledger, self._writer = ledger, ledger._writer
        self._session, self._mine = self._writer.session, self._writer.mine
        self._name = _as_text(name, "an effect's name")
        self._given_key = None if key is None else _as_text(key, "an effect's key")
        self._explicit = key is not None and not generated
        if isinstance(idempotent, str):
            idempotent = as_switch(idempotent, "idempotent")
        self._idempotent = idempotent
        self._level = WEAK if idempotent else EVENTUAL
        self._types = ledger._types.including(result_type)
        self._typed = needs_format_3(result_type)
        self._position: StepPosition | None = None
        self._recorded: RecordedEffect | None = None
        self._replaces: Token | None = None
        self._note: StepCall | None = None
        self._inputs: CallInputs | None = None
        self._error: Exception | None = None
        """To be raised once the change that goes with it is sent."""
        self._open = self._called = self._replaying = False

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
        self._turn = self._mine.turn(self._key)
        self._held = self._turn()

    def _is_recorded(self) -> bool:
        """Whether the ledger has the outcome or a failure, so that the block needs no change."""
        self._turn.token = self._recorded = None
        self._attempt = self._writer.attempt()
        self._attempt.raised.pop(self._key, None)
        self._failures_before = self._attempt.failure_count
        entries = self._ledger._entries()
        self._replaying = self._has_failure(entries)
        if self._replaying:
            return True
        return self._changes_at_return() is None and self._take_outcome(entries)

    def _has_failure(self, entries: LedgerEntries) -> bool:
        if (failure := self._attempt.next_failure(self._key)) is None:
            return False
        if self._explicit and (found := entries.get(self._key)) and found.finished:
            return False
        self._recorded = self._unfinished(failure.epoch, failure.version)
        return True

    def _pauses_for_siblings(self) -> Iterator[float]:
        """How long to sleep each time, while parallel callers may yet ask for unused results."""
        left, deadline_s, pause_s = 0, 0.0, _FIRST_POLL_S
        while unused := self._unused(self._ledger._entries()):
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
        is_unknown = found and not (found.finished or self._ledger._is_local(found))
        return [] if is_unknown else self._attempt.unused(entries)

    def _take_outcome(self, entries: LedgerEntries) -> bool:
        found = entries.get(self._key)
        if found is None:
            return False
        if found.name != self._name or (found.step is None and self._position is not None):
            raise ChangeRejected(
                f"effect {self._name!r}: its key {self._key!r} belongs to the effect "
                f"{found.name!r}; give each its own key, such as '{self._name}-{self._key}'"
            )
        if not found.finished or self._position not in (None, entries.position_of(found)):
            return False
        self._note = None if self._position is None else entries.call_of(found)
        if self._note is not None and self._note.spent:
            raise self._made_already()
        self._recorded = found
        self._attempt.use(self._key)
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
                _spend(entries, self._key)  # or a restart would take this for a repetition
            raise self._made_already()

    def _begin(self, entries: LedgerEntries, state: StateView) -> None:
        agent_id, found = self._session.agent_id, entries.get(self._key)
        if found is not None and found.finished:  # in another round
            entries.expire(found)
        elif found is not None and not self._idempotent:
            raise unknown_effects(agent_id, [found])
        _check_rules(agent_id, state)
        self._writer.check_room(self._name)
        effect = self._new_attempt(found)
        if self._idempotent:
            return
        forgotten = self._position and entries.may_have_expired(self._key, self._position)
        unused = self._unused(entries)
        entries.put(effect, self._note)
        self._attempt.record_failures(self._failures_before)
        if not self._explicit:
            within = tuple(key for agent, key in _enclosing.get() if agent == agent_id)
            names = tuple((each.key, each.name) for each in unused)
            self._attempt.open(effect, within, names)
            if names:
                raise unknown_effects(agent_id, [replace(effect, unused=names)])
        if forgotten:
            unknown = unknown_effects(agent_id, [effect])
            raise EffectUnknown(
                f"step {effect.step} is repeated after a restore: {unknown}", [effect]
            )
        self._writer.local.put(self._writer.id_of(effect), CallOutcome(effect=effect))

    def _new_attempt(self, found: RecordedEffect | None) -> RecordedEffect:
        position, (epoch, version) = self._position, self._ledger.token
        self._replaces = None if found is None else found.token
        self._note = None if position is None else StepCall(position[0], self._idempotent)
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
            began_at=wall_ms(),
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
        inputs = CallInputs(call, lambda: self._session.state, self._idempotent)
        while (failure := self._attempt.take_failure(self._key)) is not None:
            is_same = failure.inputs is None or failure.inputs == inputs.digest(failure.outputs)
            if is_same and (error := load_error(failure.error)) is not None:
                self._attempt.failed(self._key, failure, error, self._explicit, replayed=True)
                self._attempt.use_nested(self._key)
                if not self._idempotent:
                    self._attempt.raised[self._key] = None
                raise error
        return True

    def _must_call(self, call: partial[Any]) -> bool:
        """Whether the call is to be made, because the ledger has no result of it."""
        if (note := self._note) is not None:
            session = self._session
            self._inputs = CallInputs(call, lambda: session.state, note.idempotent)
            if note.inputs is not None and note.inputs != self._inputs.digest(note.outputs):
                if not (self._idempotent and note.idempotent):
                    raise self._refused_inputs()
                self._new_attempt(self._effect)
        if not self.finished:
            _check_arguments(call)
        return not self.finished

    def _refused_inputs(self) -> ChangeRejected:
        if not self._attempt.refuse(self._effect):
            return self._made_already(", with other inputs")
        effect = self._ledger._loaded(replace(self._effect, unused=((self.key, self._name),)))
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
        local, id_ = self._writer.local, self._writer.id_of(self._effect)
        local.forget(id_)
        try:
            self._session.check_ownership()  # the process may have been suspended since the intent
        except HeadwaterError:
            local.put(id_, CallOutcome(effect=self._effect))
            raise

    @contextmanager
    def _calling(self) -> Iterator[None]:
        """A call that raises is unknown at once, so that its own block can decide it."""
        agent_id, outer = self._session.agent_id, _enclosing.get()
        try:
            _enclosing.set((*outer, (agent_id, self._key)))
            with span("effect", agent_id=agent_id, effect=self._name):
                yield
        except Exception as error:
            self._turn.token = None
            self._note_failure(error)
            raise
        finally:
            _enclosing.set(outer)

    def _note_failure(self, error: Exception) -> None:
        """Headwater's own errors are about the attempt, and not about the call."""
        is_own = any(isinstance(each, HeadwaterError) for each in causes_of(error))
        if is_own or self._mine.warned or (text := dump_error(error)) is None:
            return
        failure = FailedCall(*self.token, *self._digest(), text)
        if self._idempotent:
            self._attempt.failed(self._key, failure, error, self._explicit, replayed=False)
        else:
            self._attempt.raised[self._key] = failure, error, self._explicit

    def _digest(self) -> tuple[bytes | None, tuple[str, ...]]:
        """After the call: the digest of its inputs, and the values that it has changed."""
        if self._inputs is None:
            return None, ()
        outputs = self._inputs.changed()
        return self._inputs.digest(outputs), outputs

    def _end_call(self, result: Any) -> None:
        """Note that the call was made, with its result if that can be stored."""
        crash_point("effect.called")
        made, size_bytes = self._with_result(replace(self._effect, ended_at=wall_ms()), result)
        if self._note is not None:
            inputs, outputs = self._digest()
            self._note = self._note._replace(inputs=inputs, outputs=outputs)
        if self._explicit:
            self._attempt.forget_failures_of(self._key)
        self._attempt.record_failures(self._failures_before)
        self._attempt.use(self._key)
        outcome = CallOutcome(
            effect=made,
            call=self._note,
            size_bytes=size_bytes,
            idempotent=self._idempotent,
            replaces=self._replaces,
        )
        self._writer.local.put(self._writer.id_of(made), outcome)
        self._mine.unsent.add(self._writer.id_of(made))
        self._recorded = made

    def _with_result(self, made: RecordedEffect, result: Any) -> tuple[RecordedEffect, int]:
        """The second attempt saves a result whose class was not named, for when it is, and one that
        met a signal's exception. The first one's error is raised after the record.
        """
        lost = ""
        for types in (self._types, Types.any()):
            try:
                stored, size_bytes = _stored(types, self.key, result)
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
        self._open, self._turn.token = False, None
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
            if self._typed:
                self._ledger._require_format()
            for pause_s in self._pauses_for_siblings():
                time.sleep(pause_s)
            self._session.ensure_ownership()
            self._writer.write(self._decide, self._level)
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
        self._begin_call()
        with self._calling():
            result: T = bound()
        self._end_call(result)
        self._writer.write()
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
            if self._typed:
                await in_session_thread(self._ledger._require_format)
            for pause_s in self._pauses_for_siblings():
                await asyncio.sleep(pause_s)
            await self._session._ensure_ownership_async()
            await self._writer.write_async(self._decide, self._level)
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
        self._begin_call()
        # A thread outlasts a cancelled task. An idempotent call may have been repeated by then.
        ends_itself = in_thread and not self._idempotent
        with self._calling():
            if in_thread:
                work = partial(self._call_and_end, bound) if ends_itself else bound
                result: Any = await asyncio.to_thread(work)
            elif inspect.isawaitable(result := bound()):  # else the call was made already
                result = await result
        if not ends_itself:
            self._end_call(result)
        await self._writer.write_async()
        self._after_recording()
        return cast("T", result)

    def _call_and_end(self, call: partial[Any]) -> Any:
        result = call()
        self._end_call(result)
        return result


class EffectLedger(FormerLedger):
    """``agent.effect``: makes effects, lists the unknown ones, and decides them."""

    def __init__(
        self, writer: LedgerWriter, types: Types, require_format: Callable[[], object]
    ) -> None:
        self.session = writer.session
        self._writer = writer
        self._types = types
        self._require_format = require_format

    def __call__(
        self,
        name: str,
        *,
        key: IdLike | None = None,
        idempotent: bool = False,
        result_type: Any = None,
        generated: bool = False,
    ) -> Effect:
        """One effect, for a ``with`` block, whose ``run()`` makes the call.

        ``key`` identifies it among all of the agent's effects, for ``Config.effects_keep``. Without
        one, its name and the state's ``step`` do, until the step changes. Blocks of one key take
        turns. An ``idempotent`` call may be repeated: only its outcome is recorded. ``result_type``
        names the classes in the result, as in ``list[Page]``. A ``generated`` key is made from a
        framework's ids, which may differ when the step is repeated: as without a key, the call is
        then not made while any are :meth:`unused`. Raises :class:`EffectUnknown` for an effect that
        must be decided first.
        """
        return Effect(self, name, key, idempotent, result_type, generated)

    @property
    def token(self) -> Token:
        """The fencing token for asking a tool about an unknown effect. If the tool accepted lesser
        ones after its answer, a late call could still follow.
        """
        return self.session.epoch, self.session.version + 1

    def _entries(self) -> LedgerEntries:
        return self.session._peek_ledger()[0]

    def find(self, key: IdLike) -> RecordedEffect | None:
        """The effect of this key, as the state has it."""
        found = self._entries().get(_as_text(key, "an effect's key"))
        if found is None:
            return None
        if found.finished:
            self._writer.attempt().see(found.key)
        return self._loaded(found)

    def _loaded(self, effect: RecordedEffect) -> RecordedEffect:
        return replace(effect, result=self._types.load(effect.result))

    def unused(self) -> list[RecordedEffect]:
        """The calls that an interrupted attempt at this step has made, and that this attempt has
        not asked for yet; but for idempotent ones and those with an explicit key.
        """
        return list(map(self._loaded, self._writer.attempt().unused(self._entries())))

    def mark_used(self, key: IdLike) -> None:
        """Say that the program has the result of an :meth:`unused` call from elsewhere, such as a
        framework's checkpoint, and will not ask for it.
        """
        self._writer.attempt().use(_as_text(key, "an effect's key"))

    def pending(self) -> list[RecordedEffect]:
        """The effects whose outcome is unknown, oldest first: another process began them, their
        call raised, or their step has diverged. :meth:`confirm` or :meth:`withdraw` each.
        """
        self._writer.attempt()
        return [
            self._loaded(effect)
            for effect in self._entries().effects(with_result=False)
            if (effect.unused or not (effect.finished or self._is_local(effect)))
            and self._entries().get(effect.key) == effect  # another thread may have finished it
        ]

    def _is_local(self, effect: RecordedEffect) -> bool:
        """Whether this process is making the call, or knows its outcome."""
        writer = self._writer
        running = writer.mine.is_running(effect.key, effect.token)
        return running or writer.local.get(writer.id_of(effect)) is not None

    def confirm(self, key: IdLike, result: Any = None) -> None:
        """Decide that an unknown effect was made: it is never repeated, and returns ``result``."""
        self._writer.write(partial(self._confirm, key, result), None)

    def withdraw(self, key: IdLike) -> None:
        """Decide that an unknown effect was not made, or was undone: it is made when the program
        comes to it again.
        """
        self._writer.write(partial(self._withdraw, key), None)

    def _confirm(self, key: IdLike, result: Any, entries: LedgerEntries, _: StateView) -> None:
        effect, attempt = self._undecided(key, entries), self._writer.attempt()
        if effect.finished and effect.unused and result is None:
            result = self._loaded(effect).result
        # It stands for one of the unused calls; a further new call may stand for another.
        unused = [e for e in attempt.unused(entries) if (e.key, e.name) in effect.unused]
        unused.sort(key=lambda each: self._loaded(each).result != result)
        attempt.close([effect.key] if effect.finished else [each.key for each in unused[:1]])
        attempt.see(effect.key)
        attempt.raised.pop(effect.key, None)
        self._record(replace(effect, ended_at=wall_ms(), result=result, lost=None), entries)

    def _record(self, effect: RecordedEffect, entries: LedgerEntries) -> None:
        stored, _size = _stored(Types.any(), effect.key, effect.result)
        made = replace(effect, result=stored)
        position = entries.position_of(effect)
        entries.put(made, None if position is None else StepCall(position[0]))
        self._writer.schedule_expiry(entries, made)

    def _withdraw(self, key: IdLike, entries: LedgerEntries, _: StateView) -> None:
        attempt, text = self._writer.attempt(), _as_text(key, "an effect's key")
        if text in attempt.raised:
            if (raised := attempt.raised.pop(text)) is None:
                return  # the interrupted attempt has withdrawn the call that failed
            attempt.failed(text, *raised, replayed=False)
        effect = self._undecided(key, entries)
        entries.withdraw(effect)
        attempt.close([text, *(each for each, _ in effect.unused)])

    def _decidable(self, key: IdLike, entries: LedgerEntries) -> RecordedEffect:
        effect = entries.get(_as_text(key, "an effect's key"))
        if not (effect and effect.decidable) or (not effect.finished and self._is_local(effect)):
            agent_id = self.session.agent_id
            raise PointNotFound(
                f"agent {agent_id!r} has no effect {key!r} whose outcome is unknown"
            )
        return effect

    def _undecided(self, key: IdLike, entries: LedgerEntries) -> RecordedEffect:
        effect = self._decidable(key, entries)
        self._writer.local.forget(self._writer.id_of(effect))
        self._writer.mine.returned.pop(effect.key, None)
        return effect

    def _returned_in_step(self) -> list[str]:
        """The generated keys of the current step whose results the program has had."""
        self._writer.mine.attempt.report_unused(self._entries())
        if not (returned := self._writer.mine.returned.copy()):
            return []
        entries, step = self.session._peek_ledger()
        now = entries.rounds.current, step
        return [key for key, (position, _) in returned.items() if position == now]

    def _end_step(self, keys: list[str]) -> None:
        """A hosted step has returned: no later one repeats these effects, even after a restart."""
        self._writer.write(lambda entries, _: _spend(entries, *keys))

    async def _end_step_async(self, keys: list[str]) -> None:
        await self._writer.write_async(lambda entries, _: _spend(entries, *keys))


class AsyncEffectLedger:
    """:class:`EffectLedger` for asyncio."""

    def __init__(self, ledger: EffectLedger) -> None:
        self._ledger = ledger

    def __call__(
        self,
        name: str,
        *,
        key: IdLike | None = None,
        idempotent: bool = False,
        result_type: Any = None,
        generated: bool = False,
    ) -> AsyncEffect:
        """One effect, for an ``async with`` block; see :meth:`EffectLedger.__call__`."""
        return AsyncEffect(self._ledger, name, key, idempotent, result_type, generated)

    @property
    def token(self) -> Token:
        """The fencing token for questions; see :attr:`EffectLedger.token`."""
        return self._ledger.token

    def find(self, key: IdLike) -> RecordedEffect | None:
        """The effect of this key, as the state has it."""
        return self._ledger.find(key)

    def pending(self) -> list[RecordedEffect]:
        """The effects whose outcome is unknown; see :meth:`EffectLedger.pending`."""
        return self._ledger.pending()

    def unused(self) -> list[RecordedEffect]:
        """Calls of an interrupted attempt; see :meth:`EffectLedger.unused`."""
        return self._ledger.unused()

    def mark_used(self, key: IdLike) -> None:
        """Say that the program has a result; see :meth:`EffectLedger.mark_used`."""
        self._ledger.mark_used(key)

    async def confirm(self, key: IdLike, result: Any = None) -> None:
        """Decide that an unknown effect was made; see :meth:`EffectLedger.confirm`."""
        await self._ledger._writer.write_async(partial(self._ledger._confirm, key, result), None)

    async def withdraw(self, key: IdLike) -> None:
        """Decide that an unknown effect was not made; see :meth:`EffectLedger.withdraw`."""
        await self._ledger._writer.write_async(partial(self._ledger._withdraw, key), None)


def _spend(entries: LedgerEntries, *keys: str) -> None:
    for effect in filter(None, map(entries.get, keys)):
        if effect.finished and not (call := entries.call_of(effect)).spent:
            entries.note(effect, call._replace(spent=True))


def _as_text(value: IdLike, what: str) -> str:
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


def _check_arguments(call: partial[Any]) -> None:
    """Raise the TypeError of wrong arguments while it is certain that nothing was done."""
    if isinstance(call.func, FunctionType | MethodType) and not hasattr(call.func, "__signature__"):
        with suppress(ValueError):  # it has no signature
            inspect.signature(call.func, follow_wrapped=False).bind(*call.args, **call.keywords)


def _stored(types: Types, key: str, result: Any) -> tuple[Any, int]:
    """The stored form of a result, and its size. Raises `UnsupportedValue`, and `TooLarge`."""
    types = types.limited(MAX_RESULT_BYTES)
    stored, packed = types.store(result, ("tool_contexts", LEDGER, key, "result"))
    if len(packed) > MAX_RESULT_BYTES:
        what = f"effect {key!r}: its result (return a reference to it instead)"
        raise TooLarge(what, len(packed), MAX_RESULT_BYTES)
    return stored, len(packed)
