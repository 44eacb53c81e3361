"""The decorator that makes a hosted class of a function."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from functools import partial
from typing import Any, NoReturn, overload

from headwater.concurrency.threads import current_caller, in_thread
from headwater.errors import CodeMismatch, ConfigError
from headwater.functions.call_sites import clauses_of
from headwater.functions.checks.clocks import clock_watch
from headwater.functions.checks.own_code import OwnCode
from headwater.functions.checks.timers import refuse_timers
from headwater.functions.context import AsyncFunctionContext, FunctionContext
from headwater.functions.decorated import DecoratedAgent, check_options, is_async, members_of
from headwater.functions.replay import Replay, at_once
from headwater.functions.rollback import revert_upgrade
from headwater.functions.signatures import task_annotation
from headwater.functions.turn import FunctionTurn
from headwater.node.hosted import HostedAgent, ReplayedAgent
from headwater.producer.sessions.session import Session
from headwater.producer.steps.session_control import SessionControl


class _FunctionAgent(DecoratedAgent, ReplayedAgent):
    def __init__(self, *given: object) -> None:
        if given:
            raise ConfigError(
                f"{type(self).__name__} is a kind of agent, and cannot be called; start it with "
                "ctx.spawn() or hw.start(), or remove its decorator to make it a helper"
            )

    async def run_turn(self, session: Session, *, is_async: bool) -> Any:
        body = type(self).body
        replay = Replay(session, None if self.slot is None else self.slot(), is_async=is_async)
        replay.is_dry_run = self.is_dry_run
        turn = FunctionTurn(replay, inspect.unwrap(body).__code__, self.hw)
        context = (AsyncFunctionContext if is_async else FunctionContext)(turn)

        def arguments() -> tuple[Any, ...]:
            task = (turn.copies.task(task_annotation(body)),) if self.argument_count > 1 else ()
            return context, *task

        if not (is_async or self.refuses_clock):
            return await turn.step(lambda: body(*arguments()))
        code = OwnCode(body, context, partial(_refuse, replay))
        if self.refuses_clock:
            code.watch = clock_watch(code)
        if is_async:
            refuse_timers(asyncio.get_running_loop())
        call = code.call_async if is_async else code.call
        return await turn.step(lambda: call(*arguments()))


def _refuse(replay: Replay, text: str) -> NoReturn:
    if current_caller() is not replay.main:  # the function may wait for this task without end
        replay.branches.is_parallel = True
    replay.pause(text)


class _PlainFunction(_FunctionAgent):
    def step(self, agent: Any) -> Any:
        try:
            return at_once(self.run_turn(agent, is_async=False))
        except CodeMismatch:
            revert_upgrade(agent)
            raise

    on_cancel = on_failure = step


class _AsyncFunction(_FunctionAgent):
    async def step(self, agent: Any) -> Any:
        session = SessionControl.session_of(agent)
        try:
            return await self.run_turn(session, is_async=True)
        except CodeMismatch:
            await in_thread(revert_upgrade, session)
            raise

    on_cancel = on_failure = step


@overload
def function(body: Callable[..., Any], /, **options: Any) -> type[HostedAgent]: ...
@overload
def function(**options: Any) -> Callable[[Callable[..., Any]], type[HostedAgent]]: ...
def function(body: Any = None, /, **options: Any) -> Any:
    """Make a kind of hosted agents of ``body(ctx, task)``, a plain or async function.

    A *turn* lasts from its first line to its return. After each wait, error or crash, the turn is
    rerun over its recorded results, and must come to the same calls. The function returns its
    result, :class:`Failed`, or :data:`AGAIN` for another turn.

    ``options`` are the class attributes of :class:`HostedAgent`. ``deadline`` (10 minutes) and
    ``max_attempts`` count from the last recorded call, and a clean-up never runs out of attempts.
    ``types`` also has the classes in the function's annotations. A task that comes as JSON is
    converted to its annotated class; if it does not fit, the step raises :class:`ConfigError`.

    Notes:
    - Once the function has ended, its turn waits at most ``effects_wait`` for a task that is
      blocked. A rerun takes no permit of a ``Limit`` for its recorded calls.
    - Outside its calls, a timer of asyncio pauses the agent. So do the clock and chance, in a
      ``Harness`` and under ``headwater up``. Installed libraries may use both for themselves.
    - A fork in the middle of a turn makes its own further calls, and gathers the original's
      children. A fork of a function that has returned finishes with the same outcome, unless you
      start it with another task.
    - A retry after a return or a refusal begins a new turn. A retry after a clean-up continues the
      turn, but first stops for a decision if the clean-up made calls.
    - The rules for a stopped turn are in :mod:`headwater.functions.chat.turn_stop`.
    """
    check_options("function", options, DecoratedAgent.OPTIONS)
    if body is None:
        return partial(function, **options)
    members = members_of(body, options, "ctx", "task")
    clauses_of(inspect.unwrap(body).__code__.co_filename)  # before a deploy replaces it
    return type(body.__name__, (_AsyncFunction if is_async(body) else _PlainFunction,), members)
