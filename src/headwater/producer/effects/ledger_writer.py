"""The outcomes of effects, from the moment at which the process knows them until the log has them.

An outcome is noted in `LocalOutcomes` first. Every change of the ledger then carries all outcomes
that are not sent yet, so none depends on the caller that made the call.
"""

from __future__ import annotations

import logging
import sys
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from heapq import heappop, heappush
from typing import NamedTuple, Protocol
from weakref import WeakValueDictionary

from headwater.concurrency.clock import suspended_clock, wall_ms
from headwater.concurrency.locks import SafeLock
from headwater.concurrency.threads import current_caller
from headwater.config import Config
from headwater.config.levels import WEAK, Level
from headwater.diagnostics.text import Content
from headwater.errors import HeadwaterError, InDoubt, TooLarge
from headwater.producer.effects.attempt import StepAttempt
from headwater.producer.publish.pending import PendingRecord
from headwater.producer.sessions.change import Change
from headwater.producer.sessions.mutex import FairMutex
from headwater.producer.steps.loop_hooks import LoopHooks
from headwater.producer.steps.waits import stop_points
from headwater.state.drafts.draft import StateView
from headwater.state.drafts.views import unwrap
from headwater.state.runtime.ledger import (
    MAX_RESULT_BYTES,
    EffectAge,
    LedgerEntries,
    RecordedEffect,
    age_of,
    expiry_limits,
)
from headwater.state.runtime.ledger_notes import StepCall, StepPosition, Token
from headwater.state.runtime.lifecycle import outcome_of
from headwater.state.values.codec import pack

log = logging.getLogger("headwater.effects")

_MOST_LOCAL = 10_000
"""The most outcomes that a process remembers."""
_LONGEST_DRAIN_S = 5.0
"""How long a release waits for running calls."""
_DRAIN_POLL_S = 0.01
_USUAL_RESULT_BYTES = 64 << 10
"""The room that a call needs for its result, unless the last result of its name was larger."""
_ENTRY_BYTES = 256
"""The size of an entry and its note, without key, name and result."""
_MAKE_ROOM = (
    "shorten effects_keep, raise max_state_bytes (80 MiB at most), or return references to large "
    "results"
)

OutcomeId = tuple[str, str, Token]
"""The id of an agent, the key of its effect, and the effect's token."""
LedgerEdit = Callable[[LedgerEntries, StateView], None]
ExpiryHeap = list[tuple[EffectAge, str]]
"""The ages and keys of finished effects. An item is stale if its effect was removed or replaced."""


class EffectOwner(Protocol):
    """What effects need of the session that owns their agent."""

    _invalidated: HeadwaterError | None
    _loop: LoopHooks | None

    @property
    def agent_id(self) -> str:
        """The agent."""

    @property
    def epoch(self) -> int:
        """The epoch of the claim. Within one, the state loses no change that was sent."""

    @property
    def version(self) -> int:
        """The version of the state."""

    @property
    def state(self) -> StateView:
        """The state, to be read."""

    @property
    def size_bytes(self) -> int:
        """The approximate size of the state."""

    def _has_room(self, size_bytes: int) -> bool:
        """Within a change: whether the state may grow by so much."""

    def _take_room(self, size_bytes: int) -> bool:
        """Like :meth:`_has_room`, but it also counts the bytes, which the caller then adds."""

    def _peek_ledger(self) -> tuple[LedgerEntries, int]:
        """The ledger and the state's step, without a wait or a copy."""

    def _internal_change(self, *, level: Level | None = None) -> Change:
        """An exclusive block whose draft becomes one event."""

    def _allow_repetition(self) -> None:
        """Let the caller continue without a flush, although its last change is in doubt."""

    async def _send_outcomes_async(self) -> None:
        """Send the known outcomes, and leave it to the next caller to report dropped changes."""

    def check_ownership(self) -> None:
        """Raise unless the session certainly owns the agent at this moment."""

    def ensure_ownership(self) -> None:
        """Claim the agent again if the lease has expired."""

    async def _ensure_ownership_async(self) -> None:
        """:meth:`ensure_ownership` without blocking the event loop."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CallOutcome:
    """What this process knows of a call: that it returned or, if ``effect`` is not finished, that
    it has not begun.
    """

    effect: RecordedEffect
    call: StepCall | None = None
    size_bytes: int = 0
    idempotent: bool = False
    replaces: Token | None = None
    """The token of the entry that an idempotent call found under its key, if any."""

    def is_missing_from(self, entries: LedgerEntries) -> bool:
        """Whether the ledger lacks this outcome, and still has the entry from before the call."""
        recorded = entries.get(self.effect.key)
        if self.idempotent:  # it has no intent
            return recorded is None or recorded.token == self.replaces
        if recorded is None:
            return False
        return recorded.token == self.effect.token and not recorded.finished


class RestoreDoubt:
    """Whether the cluster was restored from a backup. An effect that seems new may then have been
    made after that backup.
    """

    def __init__(self, restored_at: int = 0, read: Callable[[], int] = lambda: 0) -> None:
        self.restored_at = restored_at
        """The time of that restore; 0 once a person has allowed new effects."""
        self._read = read

    def refresh(self) -> None:
        """Ask the brokers whether the doubt has ended. It never begins in a running process."""
        if self.restored_at and not self._read():
            self.restored_at = 0


class LocalOutcomes:
    """The outcomes that this process knows, from any of its sessions, and the log may lack.
    Thread-safe.
    """

    def __init__(self) -> None:
        self._known: dict[OutcomeId, CallOutcome] = {}
        self.doubt = RestoreDoubt()
        self.running: set[OutcomeId] = set()
        """The calls that are on a thread, which outlasts an abandoned step."""

    def now_ms(self) -> int:
        """The time by which outcomes age. A Harness adds the time that it has skipped."""
        return wall_ms()

    def at_call(self, id_: OutcomeId, is_made: bool) -> None:
        """A hook right before and after each call. A Harness raises its planned errors here."""

    def get(self, id_: OutcomeId) -> CallOutcome | None:
        """The outcome, if it is known."""
        return self._known.get(id_)

    def of_agent(self, agent_id: str) -> list[OutcomeId]:
        """The ids of the known outcomes of one agent."""
        return [
            (owner, key, token) for owner, key, token in self._known.copy() if owner == agent_id
        ]

    def put(self, id_: OutcomeId, outcome: CallOutcome) -> None:
        """Note an outcome."""
        if len(self._known) >= _MOST_LOCAL:
            # The oldest tenth is dropped. Their effects become unknown, which is safe.
            self.forget(*list(self._known.copy())[: _MOST_LOCAL // 10])
        self._known[id_] = outcome

    def forget(self, *ids: OutcomeId) -> None:
        """Forget outcomes, because their calls begin, or because the log has them."""
        for id_ in ids:
            self._known.pop(id_, None)

    def forget_once_settled(
        self, ids: list[OutcomeId], pending: PendingRecord | None, session: EffectOwner
    ) -> None:
        """Forget outcomes when the change that records them is acknowledged, unless the session
        was abandoned before: the change may then stand behind the next claim, and not count.
        """
        if pending is None or not ids:
            return

        def on_report() -> None:
            if pending.settled and session._invalidated is None:
                self.forget(*ids)

        pending.notify = on_report
        on_report()  # the delivery report may have arrived before the callback was set


class KeyMutex(FairMutex):
    """Lets the blocks of one key run one at a time."""

    token: Token | None = None
    """The token of the holder's effect; None if it makes none, or if its call has raised."""
    is_calling = False
    """Whether the holder makes a call that is not idempotent."""


class OverdueEffect(NamedTuple):
    """An effect that is past ``effects_keep``, and is kept only for its step."""

    age: EffectAge
    key: str
    size_bytes: int
    """About how much its expiry frees."""


class SessionEffects:
    """What one session keeps about its effects, outside of the state."""

    def __init__(self, agent_id: str) -> None:
        self.attempt = StepAttempt(agent_id)
        self.returned: dict[str, tuple[StepPosition, int]] = {}
        """For each effect without a key whose result the program has had: the position of its step,
        and the number of the program's changes until then.
        """
        self.unsent: set[OutcomeId] = set()
        """The local outcomes that the ledger may lack. Each change of the ledger adds them."""
        self.writes = 0
        """How many of the session's changes were the ledger's, and not the program's."""
        self.restores = 0
        """How often :meth:`restart` was called.

        With the step, it identifies the attempt within which repeated calls are numbered.
        """

        # Running calls.
        self._lock = SafeLock()
        # Weak: an exception from a signal can come between a block's beginning and its end.
        self._mutexes: WeakValueDictionary[str, KeyMutex] = WeakValueDictionary()
        self.before_call: list[Callable[[], None]] = []
        """Hooks that run before the intent of each call that is not idempotent."""
        self.call_raised_s: float | None = None
        """When a call that is not idempotent last raised, by `suspended_clock`."""

        # Expiry.
        self.first_epoch = 0
        """The epoch in which this session first changed the ledger; 0 until then."""
        self.indexed_epoch = 0
        """The epoch for which `unsent`, the heaps and `overdue` were built from the state."""
        self.keyless_ages: ExpiryHeap = []
        self.keyed_ages: ExpiryHeap = []
        self.overdue: deque[OverdueEffect] = deque()
        """Oldest first. They return to `keyed_ages` when the state leaves `overdue_at`."""
        self.overdue_at: StepPosition = (0, 0)

        # Room in the state.
        self.large_results: dict[str, int] = {}
        """By an effect's name, the size of its last result, if that was unusually large."""
        self.is_filling_up = False
        """True once the state was found three quarters full, and a warning was logged."""

        # The agent's host sets these.
        self.keeps_effects: bool | None = None
        """Whether a step keeps its effects beyond ``effects_keep``; None outside of a node."""
        self.cleans_up = False
        """Whether new effects belong to a class's ``on_failure``, or to a function's clean-up."""
        self.is_replayed = False
        """Whether the agent is a function."""
        self.progress_s = 0.0
        """When that function last recorded a call, by `time.monotonic`."""

    @property
    def is_of_class(self) -> bool:
        """Whether a node runs the agent as a hosted class, and not as a function."""
        return self.keeps_effects is not None and not self.is_replayed

    def mutex_of(self, key: str) -> KeyMutex:
        """The mutex of a key, which exists as long as a block refers to it."""
        with self._lock:
            return self._mutexes.setdefault(key, KeyMutex(f"effect {key!r} is being made"))

    def admit_call(self, block: object, mutex: KeyMutex, *, idempotent: bool) -> None:
        """Run the checks before a call's intent. Unless the call is idempotent, a hook of the host
        may end the session here.
        """
        stop_points.get().before_intent(block)
        if idempotent:
            return
        # With the lock, either a new hook runs before this call, or `is_in_call` sees the call.
        with self._lock:
            for hook in self.before_call.copy():
                hook()
            mutex.is_calling = True

    def is_in_call(self, since_s: float) -> bool:
        """Whether a call that is not idempotent runs, or has raised since ``since_s``.

        After such an exception, the step has yet to decide the effect, or to act on its decision.
        While this is true, the node puts off automatic restarts and moves of the agent.
        """
        with self._lock:
            if any(mutex.is_calling for mutex in self._mutexes.values()):
                return True
            return self.call_raised_s is not None and self.call_raised_s >= since_s

    def restart(self) -> None:
        """Forget which results the program has had in this step, since a restore repeats it."""
        self.restores += 1
        self.returned.clear()
        self.attempt.reset()

    def pauses_before_release(self) -> Iterator[float]:
        """Yield durations to sleep, until the open blocks of other callers have ended.

        It gives up after `_LONGEST_DRAIN_S`, which leaves their effects unknown.
        """
        if not self.attempt.is_scoped:
            self.attempt.end(sys.exception())  # a release in `finally` sees the step's exception
        with self._lock:
            holders = [(mutex, mutex.first()) for mutex in self._mutexes.values()]
        deadline_s = suspended_clock() + _LONGEST_DRAIN_S
        for mutex, holder in holders:
            if holder is None or holder.caller is current_caller():
                continue
            while mutex.first() is holder and suspended_clock() < deadline_s:
                yield _DRAIN_POLL_S

    def running(self) -> dict[str, bool]:
        """The keys of the effects that are being made; True for the non-idempotent ones."""
        with self._lock:
            return {
                key: mutex.is_calling
                for key, mutex in self._mutexes.items()
                if mutex.token or mutex.is_calling
            }

    def is_running(self, key: str, token: Token) -> bool:
        """Whether the block that began this effect is open."""
        mutex = self._mutexes.get(key)
        return mutex is not None and mutex.token == token


class LedgerWriter:
    """Makes the changes of a session's ledger."""

    def __init__(
        self, session: EffectOwner, memory: SessionEffects, local: LocalOutcomes, config: Config
    ) -> None:
        self.session = session
        self.memory = memory
        self.local = local
        self._config = config
        self.wait_s = config.effects_wait.total_seconds()

    def attempt(self) -> StepAttempt:
        """The attempt at the state's current step."""
        self.memory.attempt.locate(*self.session._peek_ledger())
        return self.memory.attempt

    def lacks_notes(self) -> bool:
        """Whether the ledger lacks anything that the next attempt at this step needs to know.

        If so, the end of the step or the release makes a further change to write it.
        """
        attempt = self.memory.attempt
        return attempt.awaits_change and not attempt.is_written(self.entries())

    def entries(self) -> LedgerEntries:
        """The ledger, to be read."""
        entries, _step = self.session._peek_ledger()
        return entries

    @property
    def token(self) -> Token:
        """The fencing token of the next change."""
        return self.session.epoch, self.session.version + 1

    def is_local(self, effect: RecordedEffect) -> bool:
        """Whether this process is making the call, or knows its outcome.

        Such an effect is not unknown, even if the ledger has only its intent.
        """
        running = self.memory.is_running(effect.key, effect.token)
        return running or self.local.get(self.id_of(effect)) is not None

    def id_of(self, effect: RecordedEffect) -> OutcomeId:
        """What identifies the outcome of an effect in this process."""
        return self.session.agent_id, effect.key, effect.token

    @property
    def is_roomy(self) -> bool:
        """Whether the state has room for the largest result, even before old effects expire.

        It requires twice that size. If so, an idempotent call without a key can leave the expiry to
        the change that records its outcome.
        """
        return self.session.size_bytes + 2 * MAX_RESULT_BYTES < self._config.max_state_bytes

    def write(
        self,
        edit: LedgerEdit | None = None,
        level: Level | None = WEAK,
        *,
        expires: bool | None = None,
    ) -> None:
        """Make one change, with the outcomes that are not sent yet, and with ``edit``.

        ``expires`` says whether the change also removes old effects. By default, it does if there
        is an edit. A ``level`` of None is the configured one.
        """
        change = self.session._internal_change(level=level)
        try:
            with change as state:
                sent = self.draft(state, edit, expires=expires)
        except InDoubt:
            self.session._allow_repetition()
            raise
        self.note_sent(sent, change.pending)

    async def write_async(
        self,
        edit: LedgerEdit | None = None,
        level: Level | None = WEAK,
        *,
        expires: bool | None = None,
    ) -> None:
        """:meth:`write` without blocking the event loop."""
        change = self.session._internal_change(level=level)
        try:
            async with change as state:
                sent = self.draft(state, edit, expires=expires)
        except InDoubt:
            self.session._allow_repetition()
            raise
        self.note_sent(sent, change.pending)

    def draft(
        self, state: StateView, edit: LedgerEdit | None = None, *, expires: bool | None = None
    ) -> list[OutcomeId]:
        """Put the edits of :meth:`write` into an open draft. Returns the outcomes that it added.

        Pass them to :meth:`note_sent`, so that they are forgotten once the log has them.
        """
        entries = LedgerEntries(state.tool_contexts)
        if self.memory.indexed_epoch != self.session.epoch:
            self._index(entries)
        unsent = sorted(self.memory.unsent.copy())  # other threads add to the set
        added = [id_ for id_ in unsent if self.add_known(entries, id_)]
        if expires is None:
            expires = edit is not None
        if expires:
            self._expire(entries, state)
        if edit is not None:
            edit(entries, state)
        self.memory.attempt.write(entries)
        return added

    def note_sent(self, ids: list[OutcomeId], pending: PendingRecord | None) -> None:
        """Record that a :meth:`draft` was sent. ``pending`` is None if it changed nothing."""
        if pending is not None:
            self.memory.writes += 1
        self.local.forget_once_settled(ids, pending, self.session)

    def _index(self, entries: LedgerEntries) -> None:
        """After a claim, the state is the log's. Find the outcomes that it lacks, and the effects
        that will expire.
        """
        memory = self.memory
        epoch = self.session.epoch
        memory.first_epoch = memory.first_epoch or epoch
        memory.keyless_ages, memory.keyed_ages, memory.overdue = [], [], deque()
        for effect in entries.effects():
            self.schedule_expiry(entries, effect)
        for id_ in self.local.of_agent(self.session.agent_id):
            outcome = self.local.get(id_)
            # An outcome of a higher epoch belongs to a later session of this process.
            if outcome is None or outcome.effect.epoch > epoch:
                continue
            # Without an intent, nothing shows whether another owner has deleted the agent since.
            # Only the epoch right before this session's first leaves no room for such an owner.
            is_outdated = outcome.idempotent and outcome.effect.epoch < memory.first_epoch - 1
            if outcome.is_missing_from(entries) and not is_outdated:
                memory.unsent.add(id_)
            else:
                self.local.forget(id_)
        memory.indexed_epoch = epoch

    def schedule_expiry(self, entries: LedgerEntries, effect: RecordedEffect) -> None:
        """Let an effect expire in due course, if it is finished."""
        if effect.finished:
            heap = self.memory.keyed_ages if effect.step is None else self.memory.keyless_ages
            heappush(heap, (age_of(entries, effect), effect.key))

    def _expire(self, entries: LedgerEntries, state: StateView) -> None:
        """Remove the effects whose step or time is over, unless the current step keeps them."""
        memory = self.memory
        step = state.step
        if memory.overdue and memory.overdue_at != (entries.rounds.current, step):
            # The step that kept them is over, so they are checked again below.
            while memory.overdue:
                age, key, _size_bytes = memory.overdue.pop()
                heappush(memory.keyed_ages, (age, key))
        keep_ms = round(self._config.effects_keep.total_seconds() * 1000)
        limits = expiry_limits(entries, step, self.local.now_ms() - keep_ms)
        self._expire_below(limits.keyless, memory.keyless_ages, entries, state)
        self._expire_below(limits.keyed, memory.keyed_ages, entries, state)
        # Keep a quarter of the state free, but leave the overdue effects an eighth of it.
        limit_bytes = self._config.max_state_bytes
        self._make_room(entries, limit_bytes // 4, spared_bytes=limit_bytes // 8)

    def _expire_below(
        self, limit: EffectAge, heap: ExpiryHeap, entries: LedgerEntries, state: StateView
    ) -> None:
        """Take the effects below an age from a heap. Each expires, or becomes overdue."""
        memory = self.memory
        while heap and heap[0][0] < limit:
            age, key = heappop(heap)
            effect = entries.get(key)
            if effect is None or entries.is_kept_for_forks(effect):
                continue
            if not effect.finished or age_of(entries, effect) != age:
                continue  # another effect has taken the key since
            step = state.step
            position = entries.rounds.current, step
            is_reused = memory.attempt.has_reused(key, position)
            if is_reused or (entries.is_kept(effect, step) and self._is_in_step(state)):
                size_bytes = len(pack((key, key, effect.entry())))  # its note has the key too
                memory.overdue.append(OverdueEffect(age, key, size_bytes))
                memory.overdue_at = position
            else:
                entries.expire(effect)
                memory.returned.pop(key, None)

    def _is_in_step(self, state: StateView) -> bool:
        """Whether the current step keeps its effects.

        A node's session knows that. Any other session, such as an operator's, assumes it until the
        agent has finished.
        """
        if self.memory.keeps_effects is not None:
            return self.memory.keeps_effects
        return outcome_of({"tool_contexts": unwrap(state.tool_contexts)}) is None

    def _make_room(self, entries: LedgerEntries, size_bytes: int, spared_bytes: int = 0) -> None:
        """Expire overdue effects, oldest first, until the state may grow by ``size_bytes``, or
        about ``spared_bytes`` of them are left.
        """
        overdue = self.memory.overdue
        session = self.session
        if not overdue or session._has_room(size_bytes):
            return
        lacking_bytes = session.size_bytes + size_bytes - self._config.max_state_bytes
        expendable_bytes = sum(item.size_bytes for item in overdue) - spared_bytes
        bytes_to_free = min(lacking_bytes, expendable_bytes)
        expired_keys = []
        while overdue and bytes_to_free > 0:
            oldest = overdue.popleft()
            effect = entries.get(oldest.key)
            if effect is not None and age_of(entries, effect) == oldest.age:
                entries.expire(effect)
                bytes_to_free -= oldest.size_bytes
                expired_keys.append(oldest.key)
        if expired_keys:
            log.warning(
                "agent %s: its state is filling up, so %d effects older than effects_keep have "
                "expired, beginning with %r. Its step makes them again if it asks for them; raise "
                "state.step past finished work, or raise max_state_bytes",
                session.agent_id, len(expired_keys), Content(expired_keys[0]),
            )  # fmt: skip

    def add_known(self, entries: LedgerEntries, id_: OutcomeId) -> bool:
        """Put an outcome into the draft, if this process knows it and the ledger lacks it. Returns
        whether it did.

        The id stays unsent until a later draft finds the outcome, since this draft may be taken
        back.
        """
        _agent_id, key, token = id_
        # This is read before the outcome: a call may begin until its block has ended.
        is_running = self.memory.is_running(key, token)
        outcome = self.local.get(id_)
        if outcome is None or not outcome.is_missing_from(entries):
            # Every write checks all unsent outcomes, so recorded ones must leave the set early.
            if not is_running or _has_result(entries, key, token):
                self.memory.unsent.discard(id_)
            return False
        if outcome.effect.finished:
            entries.put(self._fit_into_state(outcome, entries), outcome.call)
            self.schedule_expiry(entries, outcome.effect)
            return True
        if is_running:
            return False
        entries.withdraw(outcome.effect)  # its block has ended without beginning the call
        return True

    def _fit_into_state(self, outcome: CallOutcome, entries: LedgerEntries) -> RecordedEffect:
        """The effect to record: without its result, if no room can be made for that."""
        effect, size_bytes = outcome.effect, outcome.size_bytes
        if size_bytes > _USUAL_RESULT_BYTES:
            self.memory.large_results[effect.name] = size_bytes
        else:
            self.memory.large_results.pop(effect.name, None)
        # The key is stored twice: for the effect, and for its note.
        entry_bytes = _ENTRY_BYTES + len((2 * effect.key + effect.name).encode())
        self._make_room(entries, size_bytes + entry_bytes)
        if size_bytes < _ENTRY_BYTES or self.session._take_room(size_bytes + entry_bytes):
            return effect
        lost = f"the state had no room for its {size_bytes:,} bytes"
        text = "agent %s: effect %r is recorded without its result: %s; %s"
        log.warning(text, self.session.agent_id, Content(effect.key), lost, _MAKE_ROOM)
        return replace(effect, result=None, lost=lost)

    def check_room(self, name: str, entries: LedgerEntries) -> None:
        """Before a call: warn of a state that is filling up, and raise :class:`TooLarge` if it has
        no room for a result like the last one.
        """
        session = self.session
        limit = self._config.max_state_bytes
        if not self.memory.is_filling_up and not session._has_room(limit // 4):
            self.memory.is_filling_up = True
            text = "agent %s: its state has %d of %d bytes, and effects need room for results; %s"
            log.warning(text, session.agent_id, session.size_bytes, limit, _MAKE_ROOM)
        usual_bytes = min(_USUAL_RESULT_BYTES, limit // 8)
        wanted_bytes = self.memory.large_results.get(name, usual_bytes) + 2 * _ENTRY_BYTES
        self._make_room(entries, wanted_bytes)
        if not session._has_room(wanted_bytes):
            what = (
                f"agent {session.agent_id!r}: effect {name!r} was not made ({_MAKE_ROOM}): with "
                "room for its result, the state"
            )
            raise TooLarge(what, session.size_bytes + wanted_bytes, limit)


def _has_result(entries: LedgerEntries, key: str, token: Token) -> bool:
    """Whether the ledger has this effect as finished, so that its call cannot begin any more."""
    effect = entries.get(key)
    return effect is not None and effect.finished and effect.token == token
