"""The decorator that makes a hosted class of an agent's own loop."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any, overload

from headwater.client.aio import AsyncClient
from headwater.errors import ConfigError, describe
from headwater.functions.decorated import DecoratedAgent, check_options, is_async, members_of
from headwater.functions.inputs import converted_task
from headwater.functions.signatures import task_annotation
from headwater.node.hosted import DONE, HostedAgent, LoopAgent
from headwater.producer.sessions.session import Session
from headwater.producer.steps.cycle import Wait
from headwater.producer.steps.session_control import SessionControl
from headwater.state.runtime.lifecycle import Done, Failed

_OPTIONS = (DecoratedAgent.OPTIONS - {"pause"}) | {"decide_effects"}
_AT_ONCE = timedelta(0)


class _Loop(DecoratedAgent, LoopAgent):
    def __init__(self, *given: object) -> None:
        if given:
            name = type(self).__name__
            raise ConfigError(
                f"{name} is a kind of agent, and cannot be called; start it with hw.start(), or "
                f"call {name}.body() to run it on an agent that your program has opened"
            )

    def new_task(self, session: Session) -> Any:
        """The task in its annotated class, if it is still JSON; else None. The caller stores it,
        since a field's default may be a new UUID or the time.
        """
        annotation = task_annotation(type(self).body) if self.argument_count > 1 else None
        return None if annotation is None else converted_task(_task_of(session), annotation)

    def call_body(self, agent: Any, session: Session) -> Any:
        arguments = [agent]
        if self.argument_count > 1:
            arguments.append(_task_of(session))
        if self.argument_count > 2:
            arguments.append(self.hw if agent is session else AsyncClient(self.hw))
        return type(self).body(*arguments)


def _task_of(session: Session) -> Any:
    control = SessionControl(session)
    return control.types.load(control.document["task"])


def _step_result(result: Any) -> Any:
    """None is left to the step's cycle, which knows whether ``state.then`` outranks it."""
    if result is None or isinstance(result, Wait | Done | Failed):
        return result
    return Done() if result is DONE else Done(result)


class _PlainLoop(_Loop):
    def step(self, agent: Any) -> Any:
        if (task := self.new_task(agent)) is not None:
            with agent.change() as state:
                state.task = task
        call, result = self.new_call(agent), None
        with call.running():
            result = self.call_body(agent, agent)
        return _AT_ONCE if call.is_interrupted else _step_result(result)


class _AsyncLoop(_Loop):
    async def step(self, agent: Any) -> Any:
        session = SessionControl.session_of(agent)
        if (task := self.new_task(session)) is not None:
            async with agent.change() as state:
                state.task = task
        call, result = self.new_call(session), None
        with call.running():
            result = await self.call_body(agent, session)
        return _AT_ONCE if call.is_interrupted else _step_result(result)


@overload
def loop(body: Callable[..., Any], /, **options: Any) -> type[HostedAgent]: ...
@overload
def loop(**options: Any) -> Callable[[Callable[..., Any]], type[HostedAgent]]: ...
def loop(body: Any = None, /, **options: Any) -> Any:
    """Make a kind of hosted agents of ``body(agent, task)``, a plain or async function that keeps
    its position in the agent's state. It gets a :class:`Session` or an :class:`AsyncSession`.
    A third parameter without a default gets the node's :class:`Client` or :class:`AsyncClient`.

    After an error, a crash, a move or a pause, a node calls it again from its first line, with the
    stored state. Nothing is replayed. It returns its result, :class:`Failed`, or a :class:`Wait`
    after which it is called again. If it returns None, a stored ``state.then`` counts instead.

    A stop, pause, cancellation or drain ends it after its next change that is not weak and is
    outside of an effect, or at once in ``wait_for_message``.

    ``options`` are the class attributes of :class:`HostedAgent`, except for ``pause``.
    ``deadline`` (10 minutes) counts from the last change, and not during ``wait_for_message``.
    ``max_attempts`` counts from the last rise of ``state.step``, and metrics count each rise as a
    step. ``decide_effects`` is a function like that method, without ``self``. Annotations work as
    for :func:`function`. The kind's attribute ``body`` is your function.

    Notes:
    - The loop is ended by a ``BaseException``. Its ``finally`` blocks run, but as after a crash,
      they can make no change and no effect.
    - A stop, cancellation or drain abandons a loop that has not ended within its node's grace time.
      A command waits at least 5 s for that, and at most 20 s. A pause lets the call finish.
    - Effects that come before the next change are still made, except after a cancellation.
    - Another thread or task of the loop is held after its own change, and the loop is abandoned
      after the grace time. Make parallel calls effects, or their results are lost when the body
      ends. A thread pool then still runs its queued calls, unless they are effects.
    - Only the body's own ``wait_for_message`` suspends the deadline. It is not interrupted within
      an effect, or with ``timeout=0``.
    - A node runs up to 1,000 plain loops at once, each on a thread, whatever ``--threads`` is.
      Further ones stay ``pending``. A loop that has returned a ``Wait`` does not count, but one in
      ``wait_for_message`` does. That also holds for ``max_running``.
    - For a clean-up after a cancellation or a failure, write a class or a function.
    """
    check_options("loop", options, _OPTIONS)
    if body is None:
        return partial(loop, **options)
    members = members_of(body, options, "agent", "task", "hw")
    if (decide := options.get("decide_effects")) is not None:
        if not callable(decide) or (is_async(decide) and not is_async(body)):
            raise ConfigError(
                "decide_effects must be a function of (agent, effects), and a plain one for a "
                f"plain loop, not {describe(decide)}"
            )
        members["decide_effects"] = staticmethod(decide)
    else:
        members.pop("decide_effects", None)
    return type(body.__name__, (_AsyncLoop if is_async(body) else _PlainLoop,), members)
