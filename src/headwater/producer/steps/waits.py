"""The one way to wait for another agent or process: a reply, result, version, message, permit or
claim. Within a hosted step, such a wait gives the step's thread away and ends with the step.

Notes:
- A waiting step does not count towards ``--threads``. While 2,000 steps wait on a node, their kinds
  begin no further step there.
- If the step times out, or its agent is cancelled or moved, a blocking wait raises
  ``SessionClosed``, and an async step gets ``CancelledError``.
- The deadline keeps running, except during a wait for a permit. The step also keeps its place in
  ``max_running``. For a long wait, return a ``Wait``.
- In an async step, await these calls on ``AsyncClient(self.hw)``, or they block the event loop.
- A send to a full inbox does not wait. It raises ``InboxFull``.
- A node does not release an agent for a step that waits to open it. To change a hosted agent, send
  it a message. A step that opens its own agent gets ``AgentOwned``.
- If synchronous steps of one process wait for each other's replies or results without a timeout,
  the last of them gets a ``ConfigError``. Any other cycle lasts until a timeout or a deadline, and
  its steps are then repeated.
- A thread that a step starts follows these rules only if it inherits the step's context, as with
  ``asyncio.to_thread``.
"""

from __future__ import annotations

import asyncio
import copy
import logging
import math
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from typing import Any, NamedTuple

from headwater.concurrency.locks import SafeLock
from headwater.concurrency.threads import WakeUp
from headwater.config import Config
from headwater.diagnostics.text import Throttle
from headwater.errors import AgentOwned, ConfigError, HeadwaterError
from headwater.producer.limits.tickets import Ticket
from headwater.state.model import Document

log = logging.getLogger("headwater.node")

_warnings = Throttle(60.0)


class AwaitedAgent(NamedTuple):
    """The agent that has to act before a wait can end."""

    config: Config
    agent_id: str
    is_open: Callable[[Document], bool]
    """Whether, given its newest state, the agent has yet to act. It returns False for a wait that
    a timeout will end.
    """


class _AgentAddress(NamedTuple):
    """Identifies an agent among all connections of this process."""

    bootstrap_servers: str
    prefix: str
    agent_id: str


class _BlockedStep(NamedTuple):
    """A synchronous step that waits for another agent."""

    session: Any
    awaited: AwaitedAgent


class AgentWait(WakeUp):
    """A wait for ``what``, such as "a permit".

    If the caller's step is abandoned, the wait raises the error of that step's session. A wait that
    ``outlasts_step`` belongs to an act such as a cancellation or a deletion, and continues instead:
    a step that cancels or deletes its own agent is abandoned halfway, and the act must still be
    completed.
    """

    __slots__ = ("awaited", "outlasts_step", "what")

    def __init__(
        self, what: str, awaited: AwaitedAgent | None = None, *, outlasts_step: bool = False
    ) -> None:
        super().__init__()
        self.what = what
        self.awaited = awaited
        self.outlasts_step = outlasts_step

    def wait(self, timeout_s: float = math.inf) -> bool:
        """See `WakeUp`."""
        with self.blocking():
            return super().wait(timeout_s)

    @contextmanager
    def blocking(self) -> Iterator[None]:
        """Surrounds a wait that blocks this thread. Raises :class:`ConfigError` if it would close a
        cycle of waiting steps.
        """
        step = _step.get()
        if step is None or step.has_returned:
            yield
        else:
            with step.waiting(self), step.blocking(self):
                yield

    async def wait_async(self, timeout_s: float = math.inf) -> bool:
        """See `WakeUp`."""
        with self.lasting():
            return await super().wait_async(timeout_s)

    def lasting(self) -> AbstractContextManager[None]:
        """Surrounds all rounds of a wait. If the step's deadline passes between two rounds, its
        error then still names this wait.
        """
        step = _step.get()
        return nullcontext() if step is None or step.has_returned else step.waiting(self)


class StopPoints:
    """The points at which effects and limits end a turn that was stopped. This default stops
    nothing. A function or a graph sets `stop_points` to its own subclass.
    """

    def before_intent(self, block: Any) -> None:
        """Is called with each effect that is about to make its call, and may raise."""

    def pauses_before_effect(self, session: object) -> Iterator[float]:
        """Yields the seconds of each sleep before a new effect. Raises if it must not begin."""
        yield from ()

    def waits_for_permit(self, ticket: Ticket) -> Iterator[None]:
        """Yields whenever the caller is to wait for the ticket's notification."""
        if ticket.is_waiting:
            yield


stop_points = ContextVar("headwater_stop_points", default=StopPoints())  # noqa: B039 - stateless


class StepWaits:
    """Tracks the waits of one step, which runs within this block. That includes the waits of tasks
    and threads that inherit the step's context.

    ``spare_thread`` returns a block within which another step may run. It is None for an async
    step, which holds no thread.
    """

    __slots__ = ("_error", "_runner", "_session", "_spare_thread", "has_returned", "open")

    def __init__(
        self, session: Any, spare_thread: Callable[[], AbstractContextManager[None]] | None = None
    ) -> None:
        self._session = session
        self._spare_thread = spare_thread
        self._runner: object = None
        """The thread or task that runs the step itself."""
        self._error: HeadwaterError | None = None
        """Why the step was abandoned."""
        self.has_returned = False
        """Whether the step has returned normally. Later waits of its background tasks do not count
        as the step's.
        """
        self.open: set[AgentWait] = set()
        """The waits that are in progress."""

    def __enter__(self) -> None:
        self._runner = threading.current_thread() if self._spare_thread else _current_task()
        _step.set(self)

    def __exit__(self, error_type: object, *_: object) -> None:
        _step.set(None)
        self.has_returned = error_type is None and self._error is None
        self._session = self._runner = None  # a background task's context must not keep them alive

    def interrupt(self, error: HeadwaterError) -> None:
        """Raise ``error`` in the present waits and in all later ones. Thread-safe."""
        if not self.has_returned:
            self._error = error
            for wait in list(self.open):
                wait.set()

    @contextmanager
    def waiting(self, wait: AgentWait) -> Iterator[None]:
        """Surrounds each wait. Blocks for one wait may be nested."""
        is_outermost = wait not in self.open
        try:
            # Added before the check, so that an interruption either wakes the wait or is seen here.
            self.open.add(wait)
            self._check(wait)
            yield
            self._check(wait)
        finally:
            if is_outermost:
                self.open.discard(wait)

    def _check(self, wait: AgentWait) -> None:
        if not wait.outlasts_step:
            self.raise_if_abandoned()

    def raise_if_abandoned(self) -> None:
        """Raise the error that has ended the step, if any."""
        if self._error is not None:
            raise copy.copy(self._error)  # a copy, since many callers may raise it

    @contextmanager
    def blocking(self, wait: AgentWait) -> Iterator[None]:
        """Surrounds a wait that blocks a thread."""
        session = self._session
        is_async_step = self._spare_thread is None
        blocks_event_loop = is_async_step and asyncio._get_running_loop() is not None
        if blocks_event_loop and _warnings.allow() is not None:
            log.warning(
                "an async step blocks the event loop of its node while it waits for %s; await "
                "that call on headwater.AsyncClient(self.hw)",
                wait.what,
            )
        # Only a wait on the step's own thread blocks the step, and so can be part of a cycle.
        blocks_step = session is not None and threading.current_thread() is self._runner
        cycle_check: AbstractContextManager[None] = nullcontext()
        if blocks_step and wait.awaited:
            cycle_check = _unless_in_cycle(session, wait.awaited)
        spare_thread = self._spare_thread or nullcontext
        with cycle_check, spare_thread():
            yield


_step: ContextVar[StepWaits | None] = ContextVar("headwater_step", default=None)

_blocked: dict[_AgentAddress, _BlockedStep] = {}
"""The blocked steps of this process, by the address of their own agent."""
_blocked_lock = SafeLock()


def _address(config: Config, agent_id: str) -> _AgentAddress:
    return _AgentAddress(config.bootstrap_servers, config.prefix, agent_id)


def _current_task() -> object:
    """The running task; None outside of an event loop."""
    if asyncio._get_running_loop() is None:
        return None
    return asyncio.current_task()


def refuse_abandoned_step() -> None:
    """Raise if the caller belongs to a step that its node has abandoned."""
    if (step := _step.get()) is not None:
        step.raise_if_abandoned()


def refuse_own_claim(config: Config, agent_id: str) -> None:
    """Raise if a step would wait to claim its own agent. A background task of the step may do so,
    since it can outlast the step.
    """
    step = _step.get()
    caller = _current_task() or threading.current_thread()
    if step is None or step._runner is not caller:
        return
    session = step._session
    if session.ended:
        return
    if _address(config, agent_id) == _address(session._context.config, session.agent_id):
        raise AgentOwned(
            f"agent {agent_id!r} cannot be opened by its own step; use headwater.current_agent()",
            session.epoch,
        )


@contextmanager
def _unless_in_cycle(session: Any, awaited: AwaitedAgent) -> Iterator[None]:
    """Register a step as blocked, and refuse its wait if that closes a cycle.

    Such a wait can never end: each step of the cycle is blocked, so its state is final. Async steps
    and the steps of other processes may still act, so only their deadlines end a cycle through
    them.
    """
    own = _address(session._context.config, session.agent_id)
    entry = _BlockedStep(session, awaited)
    try:
        with _blocked_lock:  # so that only the last step to join a cycle fails
            _blocked[own] = entry
            if cycle := _cycle_from(own):
                del _blocked[own]
                raise ConfigError(
                    f"agents wait for each other, so no step could end: {' -> '.join(cycle)}; use "
                    "send() for one of them, or return a Wait"
                )
        yield
    finally:
        with _blocked_lock:
            if _blocked.get(own) is entry:  # else this step was abandoned, and is being repeated
                del _blocked[own]


def _cycle_from(start: _AgentAddress) -> list[str]:
    """The quoted ids along the waits that lead from ``start`` back to it; empty if none do."""
    path = [start]
    while True:
        awaited = _blocked[path[-1]].awaited
        address = _address(awaited.config, awaited.agent_id)
        step = _blocked.get(address)
        if step is None or step.session.ended or not awaited.is_open(step.session._document):
            return []
        if address == start:
            return [repr(member.agent_id) for member in (*path, start)]
        if address in path:  # a cycle that `start` only leads into
            return []
        path.append(address)
