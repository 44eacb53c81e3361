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

from headwater.concurrency.threads import WakeUp
from headwater.config import Config
from headwater.diagnostics.text import Throttle
from headwater.errors import AgentOwned, ConfigError, HeadwaterError
from headwater.producer.limits.tickets import Ticket
from headwater.state.model import Document

log = logging.getLogger("headwater.node")

_warnings = Throttle(60.0)


class AwaitedAgent(NamedTuple):
    """The agent that has to act before a wait can end. ``is_open`` says whether it has yet to, by
    its newest state; it is False for a wait that a timeout will end.
    """

    config: Config
    agent_id: str
    is_open: Callable[[Document], bool]


class AgentWait(WakeUp):
    """A wait for ``what``, such as "a permit". If the caller's step is abandoned, it raises the
    error of that step's session, unless it ``is_of_act``: a step that cancels or deletes its own
    agent is abandoned halfway, and the act must still be completed.
    """

    __slots__ = ("awaited", "is_of_act", "what")

    def __init__(
        self, what: str, awaited: AwaitedAgent | None = None, *, is_of_act: bool = False
    ) -> None:
        super().__init__()
        self.what, self.awaited, self.is_of_act = what, awaited, is_of_act

    def wait(self, timeout_s: float = math.inf) -> bool:
        """See `WakeUp`."""
        with self.blocking():
            return super().wait(timeout_s)

    @contextmanager
    def blocking(self) -> Iterator[None]:
        """Surrounds a wait that blocks this thread. Raises :class:`ConfigError` if it would close a
        cycle of waiting steps.
        """
        if (step := _step.get()) is None or step.has_returned:
            yield
        else:
            with step.waiting(self), step.blocking(self):
                yield

    async def wait_async(self, timeout_s: float = math.inf) -> bool:
        """See `WakeUp`."""
        with self.lasting():
            return await super().wait_async(timeout_s)

    def lasting(self) -> AbstractContextManager[None]:
        """Surrounds all rounds of a wait, so that a deadline names it between them, too."""
        step = _step.get()
        return nullcontext() if step is None or step.has_returned else step.waiting(self)


class StopPoints:
    """Where effects and limits end a stopped turn. A function or a graph sets `stop_points`."""

    def before_intent(self, block: Any) -> None:
        """Gets each effect that is about to make its call, and may raise."""

    def pauses_before_effect(self, session: object) -> Iterator[float]:
        """How long to sleep each time, before a new effect. Raises if that must not begin."""
        yield from ()

    def waits_for_permit(self, ticket: Ticket) -> Iterator[None]:
        """Yields whenever the caller is to wait for the ticket's notification."""
        if ticket.is_waiting:
            yield


stop_points = ContextVar("headwater_stop_points", default=StopPoints())  # noqa: B039 - stateless


class StepWaits:
    """The waits of one step, which runs within this block. Tasks and threads that inherit its
    context count too. ``spare_thread`` lets another step run within its block; None for an async
    step, which holds no thread.
    """

    __slots__ = ("_error", "_runner", "_session", "_spare_thread", "has_returned", "open")

    def __init__(
        self, session: Any, spare_thread: Callable[[], AbstractContextManager[None]] | None = None
    ) -> None:
        self._session, self._spare_thread = session, spare_thread
        self._runner: object = None
        self._error: HeadwaterError | None = None
        self.has_returned = False
        """From then on, the waits of its background tasks are no longer the step's."""
        self.open: set[AgentWait] = set()

    def __enter__(self) -> None:
        self._runner = threading.current_thread() if self._spare_thread else _current_task()
        _step.set(self)

    def __exit__(self, kind: object, *_: object) -> None:
        _step.set(None)
        self.has_returned = kind is None and self._error is None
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
            self.open.add(wait)  # first, so that an interruption either wakes it or is seen here
            self._check(wait)
            yield
            self._check(wait)
        finally:
            if is_outermost:
                self.open.discard(wait)

    def _check(self, wait: AgentWait) -> None:
        if self._error is not None and not wait.is_of_act:
            raise copy.copy(self._error)  # many waits may get it

    @contextmanager
    def blocking(self, wait: AgentWait) -> Iterator[None]:
        """Surrounds a wait that blocks a thread."""
        session = self._session
        if asyncio._get_running_loop() and not self._spare_thread and _warnings.allow() is not None:
            log.warning(
                "an async step blocks the event loop of its node while it waits for %s; await "
                "that call on headwater.AsyncClient(self.hw)",
                wait.what,
            )
        is_own = session is not None and threading.current_thread() is self._runner
        with (
            _unless_in_cycle(session, wait.awaited) if is_own and wait.awaited else nullcontext(),
            nullcontext() if self._spare_thread is None else self._spare_thread(),
        ):
            yield


_step: ContextVar[StepWaits | None] = ContextVar("headwater_step", default=None)

_blocked: dict[tuple[str, str, str], tuple[Any, AwaitedAgent]] = {}
"""The sessions of this process whose plain steps wait for an agent, by topics and agent id."""
_blocked_lock = threading.Lock()


def _address(config: Config, agent_id: str) -> tuple[str, str, str]:
    return config.bootstrap_servers, config.prefix, agent_id


def _current_task() -> object:
    return asyncio._get_running_loop() and asyncio.current_task()


def refuse_own_claim(config: Config, agent_id: str) -> None:
    """Raise if a step would wait to claim its own agent. A background task may outlast the step."""
    step, caller = _step.get(), _current_task() or threading.current_thread()
    if step is None or step._runner is not caller or (session := step._session).ended:
        return
    if _address(config, agent_id) == _address(session._context.config, session.agent_id):
        raise AgentOwned(
            f"agent {agent_id!r} cannot be opened by its own step; use headwater.current_agent()",
            session.epoch,
        )


@contextmanager
def _unless_in_cycle(session: Any, awaited: AwaitedAgent) -> Iterator[None]:
    """Refuse a wait that provably never ends: each step of the cycle is blocked, so its state is
    final. Steps in other processes, and async ones, may still act; their deadlines end a cycle.
    """
    own, entry = _address(session._context.config, session.agent_id), (session, awaited)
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


def _cycle_from(start: tuple[str, str, str]) -> list[str]:
    path = [start]
    while True:
        awaited = _blocked[path[-1]][1]
        address = _address(awaited.config, awaited.agent_id)
        session, _ = _blocked.get(address, (None, None))
        if session is None or session.ended or not awaited.is_open(session._document):
            return []
        if address in path:
            return [repr(each[2]) for each in (*path, start)] if address == start else []
        path.append(address)
