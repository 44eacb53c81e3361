"""What a node does with a session, and an agent's own code must not."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress

from headwater.agent.notes import new_note
from headwater.agent.owning import releasing_in_wave
from headwater.agent.session import Session
from headwater.agent.steps import DeletedBySession
from headwater.clock import wall_ms
from headwater.config.levels import EVENTUAL
from headwater.errors import HeadwaterError
from headwater.log.checkpoints import Checkpoint
from headwater.log.notes import CheckpointType
from headwater.log.steps import StepMarks
from headwater.state.inbox import StoredMessage, unread_stops
from headwater.state.life import BLOCKS, STRICT, outcome_of
from headwater.state.model import Document, state_hash
from headwater.state.runtime import set_runtime
from headwater.state.values import copy_value
from headwater.waves import Staged


class SessionControl:
    """A host's side of a session. It has no state of its own."""

    __slots__ = ("_session",)

    def __init__(self, session: Session) -> None:
        self._session = session

    @property
    def document(self) -> Document:
        """The state in its stored form. The caller must not change it."""
        return self._session._document

    @property
    def step_marks(self) -> StepMarks:
        """What the session's records say about the step in progress."""
        return self._session._step_marks

    def invalidate(self, error: HeadwaterError) -> None:
        """Refuse all further changes with this error. The process keeps the claim."""
        self._session._invalidate(error)

    def releasing(self) -> Staged[None]:
        """Release the agent, as a call of a wave."""
        return releasing_in_wave(self._session)

    def release_unread(self) -> None:
        """Release an agent whose state cannot be read."""
        self._session._release_claims()

    def rewrite(self) -> None:
        """Write the whole state again."""
        self._session.flush()
        self._session._put(self._session._read(copy_value))

    def store_blocks(self, count: int | None) -> None:
        """Store how many steps in a row have blocked an event loop."""
        with self._session.change(level=EVENTUAL) as state:
            set_runtime(state._recorder, BLOCKS, count)

    def emergency_copy(self, label: str) -> tuple[Checkpoint, Document]:
        """A checkpoint that is not sent, and its state, including unacknowledged changes. Raises
        RuntimeError if another thread changes the state meanwhile.
        """
        session, document = self._session, self._session._copy_document()
        digest = state_hash(session.agent_id, document)
        note = new_note(CheckpointType.EMERGENCY.value, label, None, session.version, digest)
        made = session._made(note, session.version, session._sequence, session._hash, wall_ms())
        return made, document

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

    def mark_strict(self, first_version: int | None) -> None:
        """Store that no kind may ignore the state version. A new state gets ``first_version``."""
        with self._session.change(level=EVENTUAL) as state:
            if first_version is not None:
                self._session._expect_version(first_version)
            set_runtime(state._recorder, STRICT, True)

    # The inbox.

    @property
    def uses_inbox(self) -> bool:
        """Whether the agent has read its inbox in this session."""
        return self._session._inbox.is_used

    def follow_stops(self) -> Callable[[], int]:
        """A function that returns the id of the newest unread stop, or 0. It makes no request, and
        keeps the inbox's subscription beyond the session's end.
        """
        feed, document = self._session._inbox.feed, self.document
        return lambda: max((each.id for each in unread_stops(feed.arrived(), document)), default=0)

    def on_message(self, notify: Callable[[], None]) -> None:
        """Call ``notify`` whenever a message may have arrived."""
        self._session._on_message(notify)

    def arrived(self) -> Sequence[StoredMessage]:
        """The messages that are known without waiting. The first call begins to load the inbox."""
        return self._session._inbox.feed.arrived() or ()

    # Calls that are not idempotent.

    def is_in_call(self, since_s: float) -> bool:
        """Whether one runs, or has raised since a time of :func:`suspended_clock`."""
        return self._session._effects.is_in_call(since_s)

    @property
    def has_open_call(self) -> bool:
        """Whether the ledger has one without an outcome."""
        effects = self._session._peek_ledger()[0].effects(with_result=False)
        return not all(each.finished for each in effects)

    @contextmanager
    def before_calls(self, hook: Callable[[], None]) -> Iterator[None]:
        """Within the block, call ``hook`` before each; :meth:`is_in_call` sees the earlier ones."""
        hooks = self._session._effects.before_call
        hooks.append(hook)
        try:
            yield
        finally:
            hooks.remove(hook)

    # Effects at the end of a step.

    def keep_effects(self, *, in_step: bool) -> None:
        """Say whether the effects that a step has used outlast ``effects_keep``."""
        self._session._effects.keeps_effects = in_step

    def expect_replay(self) -> None:
        """Say that the agent is a function, whose effects all belong to its calls."""
        self._session._effects.is_replayed = True

    def end_effects(self) -> None:
        """Record that a step has used the results of its effects."""
        if (keys := self._spent_effects()) or self._has_notes():
            self._session.effect._end_step(keys)

    async def end_effects_async(self) -> None:
        """:meth:`end_effects` without blocking the event loop."""
        if (keys := self._spent_effects()) or self._has_notes():
            await self._session.effect._end_step_async(keys)

    def fail_effects(self) -> None:
        """After a step has raised: try to record that its failure is not to be replayed."""
        if self._has_notes():
            with suppress(HeadwaterError):
                self._session.effect._writer.write(level=EVENTUAL)

    async def fail_effects_async(self) -> None:
        """:meth:`fail_effects` without blocking the event loop."""
        if self._has_notes():
            with suppress(HeadwaterError):
                await self._session.effect._writer.write_async(level=EVENTUAL)

    def _is_deleted(self) -> bool:
        return isinstance(self._session._blocked, DeletedBySession)

    def _spent_effects(self) -> list[str]:
        return [] if self._is_deleted() else self._session.effect._returned_in_step()

    def _has_notes(self) -> bool:
        is_over = self._is_deleted() or self._session.ended
        return not is_over and self._session._ledger_writer().lacks_notes()
