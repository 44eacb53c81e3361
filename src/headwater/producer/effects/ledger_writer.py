"""The outcomes of effects, from the moment at which the process knows them until the log has them.

An outcome is noted in `LocalOutcomes` first. Every change of the ledger then carries all outcomes
that are not sent yet, so none depends on the caller that made the call.
"""

from __future__ import annotations

import logging
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from heapq import heappop, heappush
from typing import Protocol
from weakref import WeakValueDictionary

from headwater.concurrency.clock import suspended_clock, wall_ms
from headwater.concurrency.threads import current_caller
from headwater.config import Config
from headwater.config.levels import WEAK, Level
from headwater.diagnostics.text import Content
from headwater.errors import HeadwaterError, InDoubt, TooLarge
from headwater.producer.effects.attempt import StepAttempt
from headwater.producer.publish.pending import PendingRecord
from headwater.producer.sessions.change import Change
from headwater.producer.sessions.mutex import FairMutex
from headwater.producer.steps.waits import stop_points
from headwater.state.drafts.draft import StateView
from headwater.state.drafts.views import unwrap
from headwater.state.runtime.ledger import (
    MAX_RESULT_BYTES,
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
_LONGEST_DRAIN_S, _DRAIN_POLL_S = 5.0, 0.01
_USUAL_RESULT_BYTES = 64 << 10
_ENTRY_BYTES = 256
"""What an entry and its note take, besides key, name and result."""
_MAKE_ROOM = (
    "shorten effects_keep, raise max_state_bytes (80 MiB at most), or return references to large "
    "results"
)

OutcomeId = tuple[str, str, Token]
LedgerEdit = Callable[[LedgerEntries, StateView], None]


class EffectOwner(Protocol):
    """What effects need of the session that owns their agent."""

    _invalidated: HeadwaterError | None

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
        """About what the state takes."""

    def _has_room(self, size_bytes: int) -> bool:
        """Within a change: whether the state may grow by so much."""

    def _take_room(self, size_bytes: int) -> bool:
        """The same for what is then added to the draft."""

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
        """The same without blocking the event loop."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CallOutcome:
    """A call that returned or, if ``effect`` is not finished, one that has not begun."""

    effect: RecordedEffect
    call: StepCall | None = None
    size_bytes: int = 0
    idempotent: bool = False
    replaces: Token | None = None
    """The entry that an idempotent call found under its key."""

    def is_missing_from(self, entries: LedgerEntries) -> bool:
        """Whether the ledger is still as the call left it."""
        found = entries.get(self.effect.key)
        if self.idempotent:
            return found is None or found.token == self.replaces
        return found is not None and found.token == self.effect.token and not found.finished


class RestoreDoubt:
    """Whether the cluster was restored from a backup, so that new effects may have been made."""

    def __init__(self, restored_at: int = 0, read: Callable[[], int] = lambda: 0) -> None:
        self.restored_at, self._read = restored_at, read
        """The time of that restore; 0 once a person has allowed new effects."""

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
        """Right before and after a call. A Harness may raise an error in the call's name."""

    def get(self, id_: OutcomeId) -> CallOutcome | None:
        """The outcome, if it is known."""
        return self._known.get(id_)

    def of_agent(self, agent_id: str) -> list[OutcomeId]:
        """Those of one agent."""
        return [id_ for id_ in self._known.copy() if id_[0] == agent_id]

    def put(self, id_: OutcomeId, outcome: CallOutcome) -> None:
        """Note an outcome."""
        if len(self._known) >= _MOST_LOCAL:  # forgotten, they are unknown
            self.forget(*list(self._known.copy())[: _MOST_LOCAL // 10])
        self._known[id_] = outcome

    def forget(self, *ids: OutcomeId) -> None:
        """The call begins, or the log has the outcome."""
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

        def reported() -> None:
            if pending.settled and session._invalidated is None:
                self.forget(*ids)

        pending.notify = reported
        reported()  # which may have come before


class KeyTurn(FairMutex):
    """Lets the blocks of one key run one at a time. ``token`` is that of the one that runs."""

    token: Token | None = None
    is_calling = False
    """Whether that block makes a call that is not idempotent."""


class SessionEffects:
    """What one session keeps about its effects, outside of the state."""

    def __init__(self, agent_id: str) -> None:
        self.attempt = StepAttempt(agent_id)
        self._lock = threading.RLock()
        # Weak: an exception from a signal can come between a block's beginning and its end.
        self._turns: WeakValueDictionary[str, KeyTurn] = WeakValueDictionary()
        self.returned: dict[str, tuple[StepPosition, int]] = {}
        """By generated key: the step in which it returned, and the program's changes until then."""
        self.unsent: set[OutcomeId] = set()
        self.writes = 0
        """How many of the session's changes were the ledger's."""
        self.first_epoch = self.indexed_epoch = 0
        self.ages: dict[bool, list[tuple[tuple[int, ...], str]]] = {}
        """Heaps of the finished effects, by whether they have a key."""
        self.keeps_effects: bool | None = None
        """Of a node's session: whether a step keeps its effects beyond ``effects_keep``."""
        self.overdue: deque[tuple[tuple[int, ...], str, int]] = deque()
        """Age, key and bytes of the effects that only their step keeps, oldest first."""
        self.overdue_at: StepPosition = (0, 0)
        self.cleans_up = False
        """Whether its effects are those of ``on_failure``."""
        self.is_replayed = False
        """Whether the agent is a function."""
        self.progress_s = 0.0
        """When that function last recorded a call, by `time.monotonic`."""
        self.large_results: dict[str, int] = {}
        """By name, the size of the last result if that was unusual."""
        self.warned = False
        self.call_raised_s: float | None = None
        """When the last call raised that is not idempotent."""
        self.before_call: list[Callable[[], None]] = []
        self.restores = 0

    @property
    def is_of_class(self) -> bool:
        """Whether a node runs the agent, and that is no function."""
        return self.keeps_effects is not None and not self.is_replayed

    def turn(self, key: str) -> KeyTurn:
        """The turn of a key, which exists as long as a block refers to it."""
        with self._lock:
            return self._turns.setdefault(key, KeyTurn(f"effect {key!r} is being made"))

    def admit_call(self, block: object, turn: KeyTurn, *, idempotent: bool) -> None:
        """Before a call's intent. Unless it is idempotent, the host may end the session here."""
        stop_points.get().before_intent(block)
        if idempotent:
            return
        with self._lock:
            for hook in self.before_call.copy():
                hook()
            turn.is_calling = True

    def is_in_call(self, since_s: float) -> bool:
        """Whether a call that is not idempotent runs, or has raised since then: the step has yet to
        decide that effect, or to act on its decision.
        """
        with self._lock:
            is_calling = any(turn.is_calling for turn in self._turns.values())
            return is_calling or (self.call_raised_s is not None and self.call_raised_s >= since_s)

    def restart(self) -> None:
        """Forget what the program has had in this step."""
        self.restores += 1
        self.returned.clear()
        self.attempt.reset()

    def pauses_before_release(self) -> Iterator[float]:
        """How long to sleep each time, until the blocks that other callers have open have ended.
        Gives up after a while: their effects are then unknown.
        """
        if not self.attempt.is_scoped:
            self.attempt.end(sys.exception())  # that of a release in `finally`
        with self._lock:
            held = [(turn, turn.first()) for turn in self._turns.values()]
        deadline_s = suspended_clock() + _LONGEST_DRAIN_S
        for turn, first in held:
            if first is not None and first.caller is not current_caller():
                while turn.first() is first and suspended_clock() < deadline_s:
                    yield _DRAIN_POLL_S

    def running(self) -> dict[str, bool]:
        """The keys of the effects that are being made; True for the non-idempotent ones."""
        with self._lock:
            return {k: t.is_calling for k, t in self._turns.items() if t.token or t.is_calling}

    def is_running(self, key: str, token: Token) -> bool:
        """Whether the block that began this effect is open."""
        turn = self._turns.get(key)
        return turn is not None and turn.token == token


class LedgerWriter:
    """Makes the changes of a session's ledger."""

    def __init__(
        self, session: EffectOwner, mine: SessionEffects, local: LocalOutcomes, config: Config
    ) -> None:
        self.session, self.mine, self.local = session, mine, local
        self._config = config
        self.wait_s = config.effects_wait.total_seconds()

    def attempt(self) -> StepAttempt:
        """The attempt at the state's current step."""
        self.mine.attempt.locate(*self.session._peek_ledger())
        return self.mine.attempt

    def lacks_notes(self) -> bool:
        """Whether the ledger lacks anything that the next attempt at this step needs to know."""
        attempt = self.mine.attempt
        return attempt.awaits_change and not attempt.is_written(self.entries())

    def entries(self) -> LedgerEntries:
        """The ledger, to be read."""
        return self.session._peek_ledger()[0]

    @property
    def token(self) -> Token:
        """The fencing token of the next change."""
        return self.session.epoch, self.session.version + 1

    def is_local(self, effect: RecordedEffect) -> bool:
        """Whether this process is making the call, or knows its outcome."""
        running = self.mine.is_running(effect.key, effect.token)
        return running or self.local.get(self.id_of(effect)) is not None

    def id_of(self, effect: RecordedEffect) -> OutcomeId:
        """What identifies the outcome of an effect in this process."""
        return self.session.agent_id, effect.key, effect.token

    @property
    def is_roomy(self) -> bool:
        """Whether any result fits into the state, also before old ones have expired."""
        return self.session.size_bytes + 2 * MAX_RESULT_BYTES < self._config.max_state_bytes

    def write(
        self,
        edit: LedgerEdit | None = None,
        level: Level | None = WEAK,
        *,
        expires: bool | None = None,
    ) -> None:
        """One change: the outcomes that are not sent yet, and ``edit``. By default, it ``expires``
        old effects only with an edit.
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
        """What :meth:`write` does to its draft; returns the outcomes that it has added."""
        entries = LedgerEntries(state.tool_contexts)
        if self.mine.indexed_epoch != self.session.epoch:
            self._index(entries)
        unsent = sorted(self.mine.unsent.copy())
        sent = [id_ for id_ in unsent if self.add_known(entries, id_)]
        if expires or (expires is None and edit is not None):
            self._expire(entries, state)
        if edit is not None:
            edit(entries, state)
        self.mine.attempt.write(entries)
        return sent

    def note_sent(self, ids: list[OutcomeId], pending: PendingRecord | None) -> None:
        """After :meth:`draft`: this is its record."""
        self.mine.writes += pending is not None
        self.local.forget_once_settled(ids, pending, self.session)

    def _index(self, entries: LedgerEntries) -> None:
        """After a claim the state is the log's: find what it lacks, and what will expire."""
        mine, epoch = self.mine, self.session.epoch
        mine.first_epoch = mine.first_epoch or epoch
        mine.ages, mine.overdue = {False: [], True: []}, deque()
        for effect in entries.effects():
            self.schedule_expiry(entries, effect)
        for id_ in self.local.of_agent(self.session.agent_id):
            outcome = self.local.get(id_)
            if outcome is None or outcome.effect.epoch > epoch:
                continue
            # Without an intent, nothing shows whether another owner has deleted the agent since.
            outdated = outcome.idempotent and outcome.effect.epoch < mine.first_epoch - 1
            if outcome.is_missing_from(entries) and not outdated:
                mine.unsent.add(id_)
            else:
                self.local.forget(id_)
        mine.indexed_epoch = epoch

    def schedule_expiry(self, entries: LedgerEntries, effect: RecordedEffect) -> None:
        """Let an effect expire in due course, if it is finished."""
        if effect.finished:
            heappush(self.mine.ages[effect.step is None], (age_of(entries, effect), effect.key))

    def _expire(self, entries: LedgerEntries, state: StateView) -> None:
        mine, step = self.mine, state.step
        if mine.overdue and mine.overdue_at != (entries.rounds.current, step):
            while mine.overdue:
                heappush(mine.ages[True], mine.overdue.pop()[:2])
        oldest_ms = self.local.now_ms() - round(self._config.effects_keep.total_seconds() * 1000)
        for keyed, limit in expiry_limits(entries, step, oldest_ms).items():
            heap = mine.ages[keyed]
            while heap and heap[0][0] < limit:
                age, key = heappop(heap)
                effect = entries.get(key)
                if effect is None or entries.is_kept_for_forks(effect):
                    continue
                if not effect.finished or age_of(entries, effect) != age:
                    continue
                is_reused = mine.attempt.has_reused(key, (entries.rounds.current, step))
                if is_reused or (entries.is_kept(effect, step) and self._is_in_step(state)):
                    mine.overdue.append((age, key, len(pack((key, key, effect.entry())))))
                    mine.overdue_at = entries.rounds.current, step
                else:
                    entries.expire(effect)
                    mine.returned.pop(key, None)
        most = self._config.max_state_bytes
        self._make_room(entries, most // 4, spared_bytes=most // 8)

    def _is_in_step(self, state: StateView) -> bool:
        """Another session, such as an operator's, leaves an unfinished agent its effects."""
        if self.mine.keeps_effects is not None:
            return self.mine.keeps_effects
        return outcome_of({"tool_contexts": unwrap(state.tool_contexts)}) is None

    def _make_room(self, entries: LedgerEntries, size_bytes: int, spared_bytes: int = 0) -> None:
        """Expire effects that only their step keeps, until the state may grow by ``size_bytes``."""
        overdue, session = self.mine.overdue, self.session
        if not overdue or session._has_room(size_bytes):
            return
        lacking = session.size_bytes + size_bytes - self._config.max_state_bytes
        lacking, keys = min(lacking, sum(each[2] for each in overdue) - spared_bytes), []
        while overdue and lacking > 0:
            age, key, freed = overdue.popleft()
            if (effect := entries.get(key)) is not None and age_of(entries, effect) == age:
                entries.expire(effect)
                lacking -= freed
                keys.append(key)
        if keys:
            log.warning(
                "agent %s: its state is filling up, so %d effects older than effects_keep have "
                "expired, beginning with %r. Its step makes them again if it asks for them; raise "
                "state.step past finished work, or raise max_state_bytes",
                session.agent_id, len(keys), Content(keys[0]),
            )  # fmt: skip

    def add_known(self, entries: LedgerEntries, id_: OutcomeId) -> bool:
        """Put an outcome into the draft, if this process knows it and the ledger lacks it.

        It stays among the unsent ones until a later draft finds it: this one may be taken back.
        """
        # Before the outcome is read: a call may begin until its block has ended.
        running = self.mine.is_running(*id_[1:])
        outcome = self.local.get(id_)
        if outcome is None or not outcome.is_missing_from(entries):
            # Every write checks all unsent outcomes, so recorded ones must leave the set early.
            if not running or _is_recorded(entries, id_):
                self.mine.unsent.discard(id_)
            return False
        if outcome.effect.finished:
            entries.put(self._fitted(outcome, entries), outcome.call)
            self.schedule_expiry(entries, outcome.effect)
        elif not running:
            entries.withdraw(outcome.effect)
        return outcome.effect.finished or not running

    def _fitted(self, outcome: CallOutcome, entries: LedgerEntries) -> RecordedEffect:
        """The effect; without its result if the state has no room for that."""
        effect, size_bytes = outcome.effect, outcome.size_bytes
        if size_bytes > _USUAL_RESULT_BYTES:
            self.mine.large_results[effect.name] = size_bytes
        else:
            self.mine.large_results.pop(effect.name, None)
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
        session, limit = self.session, self._config.max_state_bytes
        if not (self.mine.warned or session._has_room(limit // 4)):
            self.mine.warned = True
            text = "agent %s: its state has %d of %d bytes, and effects need room for results; %s"
            log.warning(text, session.agent_id, session.size_bytes, limit, _MAKE_ROOM)
        usual = min(_USUAL_RESULT_BYTES, limit // 8)
        wanted = self.mine.large_results.get(name, usual) + 2 * _ENTRY_BYTES
        self._make_room(entries, wanted)
        if not session._has_room(wanted):
            what = (
                f"agent {session.agent_id!r}: effect {name!r} was not made ({_MAKE_ROOM}): with "
                "room for its result, the state"
            )
            raise TooLarge(what, session.size_bytes + wanted, limit)


def _is_recorded(entries: LedgerEntries, id_: OutcomeId) -> bool:
    """Whether the ledger has this outcome, so that its call cannot begin any more."""
    found = entries.get(id_[1])
    return found is not None and found.finished and found.token == id_[2]
