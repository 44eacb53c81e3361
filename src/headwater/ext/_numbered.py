"""Effects for frameworks that repeat a run from its start: equal calls of a step are numbered."""

from __future__ import annotations

import itertools
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from contextvars import ContextVar
from weakref import WeakKeyDictionary

from headwater import AsyncSession, ChangeRejected, Session
from headwater.concurrency.locks import SafeLock
from headwater.producer.effects.blocks import running_call

_Body = Callable[[], Awaitable[object]]

_enclosing: ContextVar[str] = ContextVar("headwater_enclosing_effect", default="")
_taken: WeakKeyDictionary[Session, tuple[object, dict[str, set[int]]]] = WeakKeyDictionary()
_counting = SafeLock()


def enclosing() -> str:
    """The name of the effect whose call runs this code, as a tool runs a sub-agent."""
    return _enclosing.get() or running_call.get()


async def make(session: Session, call: str, body: _Body, *, idempotent: bool) -> object:
    """Await ``body`` as the effect ``CALL/NUMBER``, and wait until its result is acknowledged."""
    agent, step = AsyncSession(session), session.state.step
    async with AsyncExitStack() as block:
        while True:
            number = _take_number(session, step, call)
            name = f"{call}/{number}"
            try:
                effect = await block.enter_async_context(agent.effect(name, idempotent=idempotent))
                break
            except ChangeRejected:
                # If it is recorded, an earlier hosted step with this number made an equal call.
                if agent.effect.find(f"{name}@{step}") is None:
                    raise
        try:
            result = await effect.run(_within, name, body)
        except BaseException:
            if idempotent:  # a retry is the same call, and the ledger orders its attempts
                _numbers(session, step, call).discard(number)
            raise
    await agent.flush()
    return result


async def _within(name: str, body: _Body) -> object:
    token = _enclosing.set(name)
    try:
        return await body()
    finally:
        _enclosing.reset(token)


def _numbers(session: Session, step: int, call: str) -> set[int]:
    with _counting:
        attempt = step, session._effects.restores
        if session not in _taken or _taken[session][0] != attempt:
            _taken[session] = attempt, {}
        return _taken[session][1].setdefault(call, set())


def _take_number(session: Session, step: int, call: str) -> int:
    with _counting:
        taken = _numbers(session, step, call)
        taken.add(number := next(each for each in itertools.count(1) if each not in taken))
        return number
