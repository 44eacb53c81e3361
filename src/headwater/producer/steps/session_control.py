"""The operations on a session that are reserved for the node, and hidden from an agent's code."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress

from headwater.concurrency.clock import wall_ms
from headwater.concurrency.staged import Staged
from headwater.config.levels import EVENTUAL
from headwater.errors import HeadwaterError
from headwater.log.checkpoint_markers import CheckpointType
from headwater.log.checkpoints import Checkpoint
from headwater.log.lifecycle.step_marks import StepMarks
from headwater.producer.effects.ledger_writer import LedgerWriter
from headwater.producer.messages.session_inbox import SessionInbox
from headwater.producer.publish.markers import new_note
from headwater.producer.sessions.async_session import AsyncSession
from headwater.producer.sessions.lifetime import releasing_in_batch
from headwater.producer.sessions.session import Session
from headwater.producer.steps.cycle import DeletedBySession
from headwater.producer.steps.loop_hooks import LoopHooks, current_loop
from headwater.recovery.recover import Recovery
from headwater.state.model import Document, state_hash
from headwater.state.runtime.entries import set_runtime
from headwater.state.runtime.inbox import StoredMessage, unread_stops
from headwater.state.runtime.lifecycle import BLOCKS, STRICT, outcome_of
from headwater.state.values.codec import copy_value
from headwater.state.values.conversion import Types


class SessionControl:
    """The node's interface to a session. It has no state of its own."""

    __slots__ = ("_session",)

    def __init__(self, session: Session) -> None:
        self._session = session

    @staticmethod
    def session_of(agent: AsyncSession) -> Session:
        """The synchronous session behind a hosted agent's async session."""
        assert isinstance(agent._session, Session)
        return agent._session

    @property
    def document(self) -> Document:
        """The state in its stored form. The caller must not change it."""
        return self._session._document

    @property
    def step_marks(self) -> StepMarks:
        """What the session's records say about the step in progress."""
        return self._session._step_marks

    @property
    def has_lease(self) -> bool:
        """Whether the process's lease has held since the session's claim."""
        return self._session._context.lease.holds(self._session._claim.generation)

    def invalidate(self, error: HeadwaterError) -> None:
        """Refuse all further changes with this error. The process keeps the claim."""
        self._session._invalidate(error)

    def releasing(self) -> Staged[None]:
        """Release the agent. This is a staged call, so that a batch of releases shares requests."""
        return releasing_in_batch(self._session)

    def release_unread(self) -> None:
        """Release an agent whose state cannot be read."""
        self._session._release_claims()

    def rewrite(self) -> None:
        """Write the whole state again, as a RESTORE that depends on no earlier record."""
        self._session.flush()
        self._session._put(self._session._read(copy_value))

    def store_blocks(self, count: int | None) -> None:
        """Store how many steps in a row have blocked an event loop."""
        with self._session.change(level=EVENTUAL) as state:
            set_runtime(state._recorder, BLOCKS, count)

    def emergency_copy(self, label: str) -> tuple[Checkpoint, Document]:
        """A checkpoint that is not sent, and a copy of its state, including unacknowledged changes.
        Raises RuntimeError if another thread changes the state meanwhile.
        """
        session = self._session
        document = session._copy_document()
        digest = state_hash(session.agent_id, document)
        note = new_note(CheckpointType.EMERGENCY.value, label, None, session.version, digest)
        checkpoint = session._checkpoint_at(
            note, session.version, session._sequence, session._hash, wall_ms()
        )
        return checkpoint, document

    # State versions.

    @property
    def state_version(self) -> int:
        """The version of the stored state; 0 if it has none."""
        return self._session._state_version or 0

    @property
    def is_too_new(self) -> bool:
        """Whether the agent needs newer code. A finished one takes no step, so it does not."""
        if outcome_of(self.document) is not None:
            return False
        return self.state_version > (self._session._code_version or 0)

    def use_code_version(self, version: int) -> None:
        """Give the session's changes this state version."""
        self._session._use_code_version(version)

    def expect_version(self, version: int) -> None:
        """Let the next change store this state version."""
        self._session._expect_version(version)

    def mark_strict(self, first_version: int | None) -> None:
        """Store that no kind may ignore the state version. A new state gets ``first_version``."""
        with self._session.change(level=EVENTUAL) as state:
            if first_version is not None:
                self._session._expect_version(first_version)
            set_runtime(state._recorder, STRICT, True)

    # The inbox.

    @property
    def uses_inbox(self) -> bool:
        """Whether the session follows its inbox. If not, :meth:`arrived` would begin to load it."""
        return self._session._inbox.is_used

    def follow_stops(self) -> Callable[[], int]:
        """A function that returns the id of the newest unread stop, or 0. It makes no request, and
        keeps the inbox's subscription beyond the session's end. A stop is a message that asks to
        end the present turn.
        """
        feed = self._session._inbox.feed
        document = self.document

        def newest_stop() -> int:
            stops = unread_stops(feed.arrived(), document)
            return max((stop.id for stop in stops), default=0)

        return newest_stop

    @property
    def inbox(self) -> SessionInbox:
        """The messages, whether or not the state has taken them."""
        return self._session._inbox

    def sync_inbox(self) -> None:
        """Wait for every message that was acknowledged before this call."""
        self._session._sync_inbox()

    def on_message(self, notify: Callable[[], None]) -> Callable[[], object]:
        """Call ``notify`` whenever a message may have arrived. Returns the cancelling function."""
        return self._session._on_message(notify)

    def arrived(self) -> Sequence[StoredMessage]:
        """The messages that are known without waiting. The first call begins to load the inbox."""
        return self._session._inbox.feed.arrived() or ()

    # A function's turn.

    @property
    def types(self) -> Types:
        """The classes that the state may hold."""
        return self._session._types

    @property
    def recovery(self) -> Recovery:
        """The reader of other versions and other agents."""
        return self._session._context.recovery

    @property
    def max_state_bytes(self) -> int:
        """The setting ``max_state_bytes``."""
        return self._session._max_state_bytes

    def has_room(self, size_bytes: int) -> bool:
        """Whether the state may grow by ``size_bytes``."""
        return self._session._has_room(size_bytes)

    def now_ms(self) -> int:
        """The time by the session's clock."""
        return self._session._now_ms()

    def ledger_writer(self) -> LedgerWriter:
        """The reader and writer of the effect ledger."""
        return self._session._ledger_writer()

    def begin_turn(self, provisional: tuple[str, ...], *, cleans_up: bool) -> None:
        """Prepare the session for a turn. ``provisional`` is the path of the turn's drafts in the
        state. ``cleans_up`` says that the turn's effects belong to a clean-up.
        """
        self._session._provisional = provisional
        self._session._effects.cleans_up = cleans_up

    def running_effects(self) -> dict[str, bool]:
        """The keys of the effects that are being made; True for the non-idempotent ones."""
        return self._session._effects.running()

    def settle(self) -> None:
        """Wait for the changes in flight, if there are any."""
        if not self._session._in_flight.calm():
            self._session.flush()

    async def settle_async(self) -> None:
        """:meth:`settle` without blocking the event loop."""
        if not self._session._in_flight.calm():
            await self._session._flush_async()

    # A loop's body.

    @property
    def sealed_step(self) -> int:
        """``state.step``, without another caller's open draft."""
        return self._session._step

    @contextmanager
    def running_loop(self, hooks: LoopHooks) -> Iterator[None]:
        """Within the block, the session's changes and waits call these hooks."""
        self._session._loop = hooks
        token = current_loop.set(hooks)
        try:
            yield
        finally:
            current_loop.reset(token)
            self._session._loop = None

    def restart_step(self) -> None:
        """After an interruption: let the step be repeated in this session as after a crash, with
        the results of its effects. Raises if the session has ended.
        """
        self._session._check_blocked()
        self._session._effects.restart()
        self._session._watch.forget_edits()

    # Calls that are not idempotent.

    def is_in_call(self, since_s: float) -> bool:
        """Whether a non-idempotent call is running, or has raised since ``since_s``, which is a
        time of :func:`suspended_clock`.
        """
        return self._session._effects.is_in_call(since_s)

    @property
    def has_open_call(self) -> bool:
        """Whether the ledger has a non-idempotent call without an outcome. A function that is a
        child then has no limit on its attempts: its parent must not get a failure if the call was
        made.
        """
        entries, _ = self._session._peek_ledger()
        return not all(effect.finished for effect in entries.effects(with_result=False))

    @contextmanager
    def before_calls(self, hook: Callable[[], None]) -> Iterator[None]:
        """Within the block, call ``hook`` before each non-idempotent call. Calls that began earlier
        are seen by :meth:`is_in_call`.
        """
        hooks = self._session._effects.before_call
        hooks.append(hook)
        try:
            yield
        finally:
            hooks.remove(hook)

    # Effects at the end of a step.

    def keep_effects(self, *, in_step: bool) -> None:
        """Set whether the effects that a step has used outlast ``effects_keep``."""
        self._session._effects.keeps_effects = in_step

    def expect_replay(self) -> None:
        """Declare that the agent is a function, whose effects all belong to its calls."""
        self._session._effects.is_replayed = True

    def end_effects(self) -> None:
        """Record that a step has used the results of its effects."""
        keys = self._spent_effects()
        if keys or self._has_unwritten_notes():
            self._session.effect._end_step(keys)

    async def end_effects_async(self) -> None:
        """:meth:`end_effects` without blocking the event loop."""
        keys = self._spent_effects()
        if keys or self._has_unwritten_notes():
            await self._session.effect._end_step_async(keys)

    def fail_effects(self) -> None:
        """After a step has raised: try to record that its failure is not to be replayed."""
        if self._has_unwritten_notes():
            with suppress(HeadwaterError):
                self._session.effect._writer.write(level=EVENTUAL)

    async def fail_effects_async(self) -> None:
        """:meth:`fail_effects` without blocking the event loop."""
        if self._has_unwritten_notes():
            with suppress(HeadwaterError):
                await self._session.effect._writer.write_async(level=EVENTUAL)

    def _is_deleted(self) -> bool:
        return isinstance(self._session._blocked, DeletedBySession)

    def _spent_effects(self) -> list[str]:
        """The keys of the effects that have returned their results in this step."""
        return [] if self._is_deleted() else self._session.effect._returned_in_step()

    def _has_unwritten_notes(self) -> bool:
        """Whether the ledger lacks notes for the step's next attempt, and can still be written."""
        if self._is_deleted() or self._session.ended:
            return False
        return self._session._ledger_writer().lacks_notes()
