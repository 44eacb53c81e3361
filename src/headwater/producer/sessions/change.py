"""The ``with`` block of one change, in which an agent's state is a draft.

:mod:`headwater.producer.sessions.session` has a map of the calls that a change makes. This is the
hottest path, so its steps are inlined for speed, and repeated in the asynchronous methods.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from headwater.concurrency.threads import Caller, current_caller, in_session_thread
from headwater.config.levels import WEAK, Level
from headwater.diagnostics.tracing import end_span, start_span
from headwater.producer.consistency.operation_samples import BegunOperation
from headwater.producer.messages.session_inbox import SessionInbox
from headwater.producer.publish.pending import PendingRecord
from headwater.producer.sessions.mutex import FairMutex
from headwater.producer.steps.loop_hooks import LoopHooks, LoopInterrupted
from headwater.state.drafts.draft import StateView


class Changeable(Protocol):
    """What a change needs of its session, which is a ``Session`` or an ``UnclaimedSession``.

    The methods are called with the session's mutex, unless they say otherwise.
    """

    _mutex: FairMutex
    _has_follow_up: bool
    _inbox: SessionInbox
    _loop: LoopHooks | None

    @property
    def _needs_settling(self) -> bool:
        """Whether :meth:`_begin` may block, so that a task must call it on a thread."""

    def _check_version(self, expected: int) -> None:
        """Raise :class:`Conflict` unless the state is at this version."""

    def _begin(self, change: object, caller: Caller | None, is_internal: bool) -> StateView:
        """Open the draft of ``change``."""

    async def _on_thread(self, call: Callable[[], StateView]) -> StateView:
        """Begin a change without blocking the event loop."""

    def _begin_operation(self) -> BegunOperation | None:
        """Start to time the change for the consistency check; None if the agent is not sampled."""

    def _end_change(
        self, change: object, error: BaseException | None, level: Level, block: bool
    ) -> PendingRecord | None:
        """Send the draft as one event, unless it is empty or its block raised ``error``.

        Without ``block``, raises BufferError instead of waiting.
        """

    def _follow_up(self) -> None:
        """Without the mutex: do what the changes that count require outside of the state."""

    def _leave(self, holder: object) -> None:
        """Release the mutex, and roll back a draft that was not sent."""

    def _confirm(self, pending: PendingRecord) -> None:
        """Without the mutex: wait until the event counts, or raise."""

    async def _confirm_async(self, pending: PendingRecord) -> None:
        """:meth:`_confirm` without blocking the event loop."""


class Change:
    """``with agent.change() as state`` or ``async with``: one event, all or nothing.

    The block holds the session's mutex: changes of other threads and tasks wait for its end. An
    exception inside the block publishes nothing and leaves the state as it was.

    Notes:
    - A change is acknowledged when all in-sync replicas have it and the process still holds its
      lease. A STRONG change is read back from the log, and so does not rely on clocks.
    - The cost depends on the size of the change, not of the state. A change can be as large as
      ``max_state_bytes``, and is atomic even if it needs several Kafka records.
    - While the brokers are unreachable, changes are buffered. When the buffer is full, a change
      blocks. After ``send_timeout`` it raises ``Unavailable`` without having sent anything.
    - A cancelled task, Ctrl-C or a soft time limit never leaves a wrong state. The interrupted
      change may be stored or not, and ``flush()`` reports which. Without a flush, the caller's next
      change finds out first. If the interrupted one was lost, it raises as ``flush()`` would, and
      its block does not run. A call that has raised ``CancelledError`` is no longer running.
    - A block that has not run never raises ``InDoubt``. If you make a change after ``InDoubt``
      before a ``flush()`` has told the outcome, and the earlier one is stored, the new one might
      repeat it. It therefore raises ``ChangeRejected``, once.
    - Changes run in the order in which they begin. So do ``replace``, ``checkpoint``, ``restore``,
      ``flush``, ``release`` and transactions. The calls inside effects run concurrently.
    - A change that is acknowledged is in the log once. After ``InDoubt``, a ``flush()`` in the same
      thread or task reports on that change alone. Any other ``flush()`` reports all losses that
      have not been reported yet.
    - If a WEAK change is dropped, the next call from any caller raises the error, and that caller's
      own change is not made.
    - ``expected_version`` is compared with the version that includes the changes in flight.
    - Only its caller sees a draft. The views of ``agent.state`` are live, so two reads may see
      different versions. ``agent.copy()`` always returns one version.
    - Beginning a change inside your own change, or in a task or thread that your change waits for,
      raises ``ChangeRejected``. If two callers nest changes of two agents in opposite order, one
      gets ``Conflict``. Waiting callers get ``Unavailable`` once a block has been open for
      ``send_timeout`` plus 5 s.
    - Inside a change, Python's rules hold. The state shares what you insert, so an edit counts
      through either of them. To insert a copy, use ``headwater.plain()``.
    - If you edit a model or a tuple's list from the state outside of the change that read it,
      assign it in your next change. Otherwise that change raises ``ChangeRejected``. While you hold
      hundreds of objects, the error may come later, by the end of the step or session.
    - A value that you inserted and never read from the state is yours between changes. If you edit
      it within a later change, insert it again, or that change raises ``ChangeRejected``.
    - If you extend a string, or assign a text that begins with it, only the new text is sent. A
      string of under 64 characters is sent whole, unless you extend it twice in a row.
    - If a partition's failover takes longer than the lease, the writer reads its change back from
      the log before it reports success.
    """

    __slots__ = (
        "__weakref__",
        "_expected_version",
        "_is_internal",
        "_level",
        "_session",
        "pending",
    )

    def __init__(
        self, session: Changeable, level: Level, expected_version: int | None = None
    ) -> None:
        self._session = session
        self._level = level
        self._expected_version = expected_version
        self._is_internal = False
        self.pending: PendingRecord | None = None
        """The event once it was sent; None for a change of nothing."""

    @property
    def version(self) -> int | None:
        """After the block: the version that this change makes; None for a change of nothing."""
        return None if self.pending is None else self.pending.version

    def _begin(self) -> StateView:
        """With the mutex: check the expected version, and open the draft. This may block."""
        if self._expected_version is not None:
            self._session._check_version(self._expected_version)
        return self._session._begin(self, None, self._is_internal)

    def __enter__(self) -> StateView:
        session, caller = self._session, current_caller()
        try:
            if not session._mutex.ask(self, caller):
                session._mutex.wait(self)
            if self._expected_version is not None:
                return self._begin()
            return session._begin(self, caller, self._is_internal)
        except BaseException:
            session._leave(self)
            raise

    def __exit__(self, error_type: object, error: BaseException | None, trace: object) -> None:
        try:
            session, level = self._session, self._level
            sample = None if level is WEAK or error is not None else session._begin_operation()
            pending = self.pending = session._end_change(self, error, level, block=True)
        finally:
            self._session._leave(self)
        # The mutex is free, so the acknowledgements of several changes overlap. A WEAK change is
        # not awaited, and leaves its follow-up to a later change or to the release.
        if pending is not None and level is not WEAK:
            session._confirm(pending)
            if sample is not None:
                sample.changed(level, pending.version)
            if session._has_follow_up:
                session._follow_up()
        if (loop := session._loop) is not None and error is None:
            if not self._is_internal:
                loop.after_change(level, is_empty=pending is None)
            elif pending is not None:
                loop.note_progress()

    async def __aenter__(self) -> StateView:
        session, caller = self._session, current_caller()
        try:
            if not session._mutex.ask(self, caller):
                await session._mutex.wait_async(self)
            # The block probably takes messages, and `take` would load the inbox on the event loop.
            if session._inbox.is_expected:
                await session._inbox.load_async()
            if self._expected_version is not None or session._needs_settling:
                return await session._on_thread(self._begin)
            return session._begin(self, caller, self._is_internal)
        except BaseException:
            session._leave(self)
            raise

    async def __aexit__(
        self, error_type: object, error: BaseException | None, trace: object
    ) -> None:
        session, level = self._session, self._level
        try:
            sample = None if level is WEAK or error is not None else session._begin_operation()
            # Most changes are sent from the event loop. One that must wait moves to a thread.
            would_block = False
            try:
                self.pending = session._end_change(self, error, level, block=False)
            except BufferError:
                would_block = True
            if would_block:
                self.pending = await in_session_thread(
                    session._end_change, self, error, level, True
                )
        finally:
            session._leave(self)
        if self.pending is not None and level is not WEAK:
            await session._confirm_async(self.pending)
            if sample is not None:
                sample.changed(level, self.pending.version)
            if session._has_follow_up:
                await in_session_thread(session._follow_up)
        if (loop := session._loop) is not None and error is None:
            if not self._is_internal:
                await loop.after_change_async(level, is_empty=self.pending is None)
            elif self.pending is not None:
                loop.note_progress()


class TracedChange(Change):
    """A change with a span, from the wait for the mutex to its acknowledgement."""

    __slots__ = ("_agent_id", "_span")

    def __init__(
        self, session: Changeable, level: Level, expected_version: int | None, agent_id: str
    ) -> None:
        super().__init__(session, level, expected_version)
        self._agent_id = agent_id
        self._span: Any = None

    def _start_span(self) -> None:
        self._span = start_span("change", agent_id=self._agent_id, level=self._level.name)

    def _end_span(self, error: BaseException | None) -> None:
        if self.version is not None:
            self._span.set_attribute("headwater.version", self.version)
        end_span(self._span, error)

    def __enter__(self) -> StateView:
        self._start_span()
        try:
            return super().__enter__()
        except BaseException as error:
            self._end_span(error)
            raise

    def __exit__(self, error_type: object, error: BaseException | None, trace: object) -> None:
        try:
            super().__exit__(error_type, error, trace)
        except LoopInterrupted:  # the change has succeeded
            self._end_span(None)
            raise
        except BaseException as raised:
            self._end_span(raised)
            raise
        self._end_span(error)

    async def __aenter__(self) -> StateView:
        self._start_span()
        try:
            return await super().__aenter__()
        except BaseException as error:
            self._end_span(error)
            raise

    async def __aexit__(
        self, error_type: object, error: BaseException | None, trace: object
    ) -> None:
        try:
            await super().__aexit__(error_type, error, trace)
        except LoopInterrupted:
            self._end_span(None)
            raise
        except BaseException as raised:
            self._end_span(raised)
            raise
        self._end_span(error)
