"""``headwater.Limit``: a limit on the concurrency or the rate of a block, across the fleet."""

from __future__ import annotations

import asyncio
import copy
import math
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Protocol, Self

from headwater.concurrency.threads import Caller, current_caller
from headwater.config.convert import as_count
from headwater.config.durations import parse_duration
from headwater.errors import ConfigError, describe
from headwater.log.messages.limits import Allowance, limit_address
from headwater.producer.limits.retry_after import LONGEST_RETRY_AFTER_S, retry_after_s
from headwater.producer.limits.tickets import PermitStore, Ticket
from headwater.producer.sessions.current import current_agent
from headwater.producer.sessions.session import Session
from headwater.producer.steps.waits import AgentWait, stop_points
from headwater.state.ids import IdLike, as_id

_MOST_PERMITS = 2**31 - 1
_SHORTEST_RECHECK_S = 0.05


class BlockOfTurn(Protocol):
    """A block in a function's turn, which decides itself when to take its permit."""

    def enter(self) -> None:
        """Enter the block for a ``with`` statement."""

    async def enter_async(self) -> None:
        """Enter the block for an ``async with`` statement."""

    def leave(self, error: BaseException | None) -> None:
        """Leave the block, after either way of entering it."""


block_of_turn: ContextVar[Callable[[Limit, Ticket], BlockOfTurn | None]] = ContextVar(
    "headwater_limits", default=lambda *_: None
)
"""Makes the block that a function's turn manages; outside of a function, it returns None. Each run
of a function sets it.
"""


@dataclass(frozen=True, slots=True, eq=False)
class _OpenBlock:
    """One use of a limit, from entering its block until leaving it."""

    caller: Caller
    store: PermitStore
    ticket: Ticket
    of_turn: BlockOfTurn | None
    """In a function, this takes and releases the permit."""


class Limit:
    """A limit for all processes that use its ``name``: ``with limit:`` or ``async with limit:``
    waits for a permit, first come first served. Safe for threads and tasks.

    At most ``concurrency`` callers are in their blocks at once. ``rate``, such as ``"300/min"`` or
    ``"10/5s"``, is the most blocks that begin in any such period. An error with ``Retry-After``
    from the OpenAI or Anthropic SDK, or a :class:`~headwater.RetryAfter`, that leaves a block
    pauses the limit. Outside of a step or an ``hw.agent()`` block, see :meth:`using`.

    Notes:
    - Enter a limit before you enter ``agent.effect``. If a step is interrupted while it waits
      inside an effect, that effect is left unknown. The function of an idempotent effect may enter
      the limit, and a recorded result then costs no permit.
    - The wait for a permit has no timeout. In a class, ``asyncio.timeout`` can set one.
    - When a block ends or a waiting task is cancelled, the caller continues at once. The release is
      retried in the background until it is in the log.
    - If a deadline, cancellation or deploy abandons a step inside a block, the permit returns when
      the call ends, or after one ``lease`` at most.
    - While the brokers stall, no permit is granted or lost. Afterwards, each holder has a full
      lease to send a heartbeat.
    - Waiting callers get ``Unavailable`` if the limit cannot be written for ``send_timeout``.
    - If the connection is closed, waiting callers get ``SessionClosed``, and permits in use return
      as if the process had died.
    - As with any lock, an exception from a signal can strike just as you leave a block. Outside of
      an agent, that permit returns only when you close the connection.
    - A step that waits only for limits whose permits it already holds may be deadlocked. It times
      out if that wait lasts a full deadline.
    - If your step starts its own thread, that thread must call ``using(self.hw)``, and its wait
      does not suspend the deadline. Neither restriction applies to ``asyncio.to_thread``. In a
      hosted graph, waits for permits and retry times do not count towards ``turn_attempts``.
    - Permits are granted in the order of the limit's log. Requests made between two of its records
      are ordered by the callers' clocks. If more than 32 permits become free at once, later callers
      in another process may get some of them first.
    - Rates and pauses use wall clocks, so they are accurate to within the skew between your
      machines. Up to 2 % of a rate can go unused.
    - A limit is a state without an owner, and is not listed as an agent. Per-key limits are sharded
      across 16 additional states, which store the keys as digests. Unused keys are removed in the
      background while another key in their shard is in use.
    - Each caller compares the limit's total use, across all processes, with the settings in its own
      code. So during a rolling deploy, the fleet stays within the larger of the old and new
      settings.
    - Nodes whose code lacks the limit or ``max_running`` are not counted. ``max_running_per_label``
      holds once all nodes of the kind have it.
    - Prefer ``asyncio.TaskGroup`` for parallel calls in a step. When one call raises,
      ``asyncio.gather`` leaves the others running.
    - Each ``key`` has its own permits, rate and pause.
    """

    def __init__(
        self, name: str, *, concurrency: int | None = None, rate: str | None = None
    ) -> None:
        self.name = as_id(name, "the name of a limit")
        if not self.name:
            raise ConfigError("the name of a limit must not be empty")
        if concurrency is None and rate is None:
            raise ConfigError(f"limit {self.name!r} limits nothing: pass concurrency, rate or both")
        most = as_most(concurrency, "concurrency")
        self._allowance = Allowance(most) if rate is None else Allowance(most, *_as_rate(rate))
        self._address = limit_address(self.name)
        self._client: Any = None
        """The connection from :meth:`using`; None means the current agent's connection."""
        self._is_direct = False
        self._open: list[_OpenBlock] = []
        """The blocks of all callers, in the order in which they were entered."""

    def key(self, key: IdLike | int) -> Self:
        """The limit of one key, such as a customer: with the same settings, and its own permits."""
        if self._address.key:
            raise ConfigError(f"limit {self.name!r} has a key already; join the two into one text")
        limit = self._copy()
        key_text = as_id(str(key) if type(key) is int else key, "key")
        limit._address = limit_address(self.name, key_text)
        return limit

    def using(self, hw: Any) -> Self:
        """This limit through a ``Client`` or an ``AsyncClient``, for code outside of agents."""
        client = getattr(hw, "client", hw)
        if not hasattr(client, "_check"):
            raise ConfigError(f"using() takes an open connection, not {describe(hw)}")
        limit = self._copy()
        limit._client = client
        return limit

    def _direct(self) -> Self:
        """A copy that takes its permit at once, also in a function.

        A `BlockOfTurn` enters this copy when its turn needs the permit.
        """
        limit = self._copy()
        limit._is_direct = True
        return limit

    def _copy(self) -> Self:
        limit = copy.copy(self)
        limit._open = []
        return limit

    def __enter__(self) -> None:
        granted = AgentWait(f"a permit of limit {self.name!r}")
        block = self._new_block(granted.set)
        block.store.check_may_block()
        if block.of_turn is not None:
            block.of_turn.enter()
            self._open.append(block)
            return
        with self._entering(block):
            for _ in stop_points.get().waits_for_permit(block.ticket):
                granted.wait()

    async def __aenter__(self) -> None:
        granted = AgentWait(f"a permit of limit {self.name!r}")
        block = self._new_block(granted.set)
        if block.of_turn is not None:
            await block.of_turn.enter_async()
            self._open.append(block)
            return
        with self._entering(block):
            for _ in stop_points.get().waits_for_permit(block.ticket):
                await granted.wait_async()

    def __exit__(self, error_type: object, error: BaseException | None, traceback: object) -> None:
        block = self._take_block()
        if block.of_turn is not None:
            block.of_turn.leave(error)
            return
        try:
            now_ms = block.store.now_ms()
            # A response that the ledger replays is an old one, and pauses nothing.
            pause_s = None if error is None else retry_after_s(error, now_ms, replayed=False)
            if pause_s:
                pause_ms = math.ceil(1000 * min(pause_s, LONGEST_RETRY_AFTER_S))
                block.ticket.pause_until = now_ms + pause_ms
        finally:
            if isinstance(error, asyncio.CancelledError):
                block.store.interrupt(block.ticket)
            else:
                block.store.end(block.ticket)

    async def __aexit__(
        self, error_type: object, error: BaseException | None, traceback: object
    ) -> None:
        self.__exit__(error_type, error, traceback)

    def _new_block(self, notify: Callable[[], object]) -> _OpenBlock:
        """Make a ticket on the right connection, without asking for its permit yet."""
        session = current_agent()
        if self._client is not None:
            self._client._check()
            context = self._client._context
            # Only a running session of the same connection owns the ticket.
            if session is not None and session.ended:
                session = None
            if session is not None and session._context.lease is not context.lease:
                session = None
        elif session is None:
            raise ConfigError(
                f"limit {self.name!r} has no connection here: outside of a step, and on threads "
                "that a step starts itself, write `with limit.using(hw)`"
            )
        elif session._blocked is not None:
            raise session._blocked
        else:
            context = session._context
        ticket = Ticket(self._address, self._allowance, notify, session)
        of_turn = None if self._is_direct else block_of_turn.get()(self, ticket)
        return _OpenBlock(current_caller(), context.permits, ticket, of_turn)

    @contextmanager
    def _entering(self, block: _OpenBlock) -> Iterator[None]:
        """Ask for a permit, let the ``with`` statement's body wait for it, and open the block."""
        store, ticket = block.store, block.ticket
        try:
            with store.waiting(ticket):
                store.ask(ticket)
                yield
            error = ticket.error
            if error is None and ticket.owner is not None:
                error = ticket.owner._blocked
            if error is not None:
                raise copy.copy(error)  # many waiters may get it
            store.begin(ticket)
            self._open.append(block)
        except BaseException:
            store.end(ticket)
            with suppress(ValueError):
                self._open.remove(block)
            raise

    def _take_block(self) -> _OpenBlock:
        """Remove and return the caller's innermost open block.

        The caller may have none, if it closes a generator that another task or thread has entered.
        It then takes a block of the same agent, preferably one whose caller has ended.
        """
        caller = current_caller()
        session = current_agent()

        def preference(block: _OpenBlock) -> tuple[bool, bool]:
            other = block.caller
            has_ended = other.done() if isinstance(other, asyncio.Task) else not other.is_alive()
            return block.ticket.owner is session, has_ended

        while True:
            newest_first = self._open[::-1]
            own = next((block for block in newest_first if block.caller is caller), None)
            chosen = own or max(newest_first, key=preference)
            with suppress(ValueError):  # another thread took it
                self._open.remove(chosen)
                return chosen


@asynccontextmanager
async def timeout_besides_waits(
    ends_s: float | None, session: Session | None = None
) -> AsyncIterator[asyncio.Timeout]:
    """Like ``asyncio.timeout_at``, but the time that the step waits for permits does not count.

    In a function, the timeout also begins anew with each recorded call.
    """
    session = session or current_agent()
    loop = asyncio.get_running_loop()
    if ends_s is None or session is None:
        async with asyncio.timeout_at(ends_s) as timeout:
            yield timeout
        return

    timer: asyncio.TimerHandle
    began_s = time.monotonic()

    def check() -> None:
        nonlocal timer
        waited_s = session._context.permits.waited_s(session)
        progressed_s = max(0.0, session._effects.progress_s - began_s)
        left_s = ends_s + waited_s - loop.time() + progressed_s
        if left_s > 0:
            timer = loop.call_later(max(left_s, _SHORTEST_RECHECK_S), check)
        else:
            timeout.reschedule(loop.time())

    async with asyncio.timeout(None) as timeout:
        timer = loop.call_at(ends_s, check)
        try:
            yield timeout
        finally:
            timer.cancel()


def as_most(value: object, name: str) -> int:
    """A number of permits; 0 for None, which means any number."""
    if value is None:
        return 0
    most = as_count(value, name)
    if not 1 <= most <= _MOST_PERMITS:
        raise ConfigError(f"{name} must be from 1 to {_MOST_PERMITS:,}, or None for no limit")
    return most


def _as_rate(rate: object) -> tuple[int, int]:
    """Parse a rate into the number of starts, and their period in ms."""
    with suppress(ValueError, ConfigError):
        text = rate if isinstance(rate, str) else ""
        count, _, period = (part.strip() for part in text.partition("/"))
        has_unit = period[-1:].isalpha()
        if has_unit:
            if period[0].isalpha():  # "min" means "1min"
                period = f"1{period}"
            period_ms = round(parse_duration(period).total_seconds() * 1000)
            if period_ms > 0:
                return as_most(int(count), "rate"), period_ms
    raise ConfigError(f"rate must be like '300/min', '5/s' or '10/30s', not {describe(rate)}")
