"""LangChain middleware that records model and tool calls in the effect ledger."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import lru_cache
from typing import Any
from weakref import WeakKeyDictionary

from headwater import AsyncSession, ConfigError, Session, current_agent
from headwater.concurrency.locks import SafeLock
from headwater.ext._common import needs_extra
from headwater.ext._serialized import dump, load
from headwater.recovery.history.thread_marks import MARK
from headwater.state.input_limits import as_list

with needs_extra("langchain"):
    from langchain.agents.middleware import AgentMiddleware, ModelRequest, ModelResponse
    from langchain_core.messages import ToolMessage
    from langgraph.checkpoint.base import BaseCheckpointSaver
    from langgraph.config import get_config
    from langgraph.errors import GraphBubbleUp, is_invalid_resume
    from langgraph.prebuilt.tool_node import ToolCallRequest, msg_content_output

    from headwater.ext._graph_tasks import (
        SERIALIZED,
        TaskOutput,
        has_checkpoint,
        messages_in,
        stored_calls,
    )

__all__ = ["HeadwaterMiddleware"]

_OUTPUT, _PLACE = "langchain.output", "langchain.place"
_CALL = "langchain.call"
_numbering = SafeLock()
_heirs: WeakKeyDictionary[Session, dict[str, str]] = WeakKeyDictionary()
"""By the key of a call that a rewind has undone: the key of the call that takes its result."""


class HeadwaterMiddleware(AgentMiddleware[Any, Any]):
    """Makes each model and tool call an effect of the current agent, so that a continued run
    repeats no finished call. Outside of a hosted step or ``hw.agent()`` block it does nothing.

    A tool call that was begun and did not return is unknown, and is not repeated before that is
    decided. ``idempotent`` names the tools that may be repeated, as models may; True means all.

    Notes:
    - A recorded call applies its writes to the graph's channels again, but streams no events. If a
      retry, a fallback or a summary had handled a call's error, it raises the same error again.
    - A tool's effect has the tool's name and the key ``TOOL_CALL_ID@TASK_ID``. If other middleware
      calls it again within a task, and the arguments differ or the tool is idempotent, that is a
      separate effect whose key ends in ``/1``, ``/2`` and so on.
    - In an async run, an exception in one tool cancels the parallel tools, which become unknown
      too.
    - If other middleware calls a model directly, as for a summary, a repeated task calls it again.
    - If you continue an interrupted run with new input or on another thread, it misses results, and
      stops before its next tool that is not idempotent.
    - The file tools of deepagents are idempotent while the files are in the graph's state.
    - The saver's ``serde`` serializes and encrypts results, but not the text of an exception.
    - If ``ToolErrorMiddleware`` comes after this middleware, its message is the recorded result. In
      the opposite order, the effect stays unknown, and a node stops the agent until you decide it.
    - The ``general-purpose`` sub-agent of deepagents has all of the main agent's tools, but does
      not inherit this middleware.
    - With deepagents, define that sub-agent yourself to give it the middleware, and mark the tool
      ``task`` as idempotent.
    - Recorded results count toward ``max_state_bytes`` for ``effects_keep``, which is 7 days by
      default. Shorten that time for long chats with large results.
    - In a ``hw.agent()`` block, the graph needs a checkpointer, and you continue an interrupted run
      with the input None.
    """

    def __init__(self, *, idempotent: Iterable[Any] | bool = ()) -> None:
        super().__init__()
        self._all_idempotent = idempotent is True
        if isinstance(idempotent, bool):
            idempotent = ()
        tools = [idempotent] if isinstance(idempotent, str) else as_list(idempotent, "idempotent")
        self._idempotent = {getattr(t, "name", None) or getattr(t, "__name__", t) for t in tools}

    def wrap_model_call(self, request: ModelRequest[Any], handler: Callable[..., Any]) -> Any:
        """The model's response, or the recorded one."""
        if (task := _current_task(request)) is None:
            return handler(request)
        with _model_call(task) as call:
            return ModelResponse(**call.make(lambda: _fields_of(handler(request))))

    async def awrap_model_call(
        self, request: ModelRequest[Any], handler: Callable[..., Awaitable[Any]]
    ) -> Any:
        """See :meth:`wrap_model_call`."""
        if (task := _current_task(request)) is None:
            return await handler(request)

        async def ask() -> Any:
            return _fields_of(await handler(request))

        with _model_call(task) as call:
            return ModelResponse(**await call.make_async(ask))

    def wrap_tool_call(self, request: ToolCallRequest, handler: Callable[..., Any]) -> Any:
        """The tool's result, or the recorded one."""
        if (task := _current_task(request)) is None:
            return handler(request)
        with self._tool_call(task, request) as call:
            return call.make(lambda: handler(request))

    async def awrap_tool_call(
        self, request: ToolCallRequest, handler: Callable[..., Awaitable[Any]]
    ) -> Any:
        """See :meth:`wrap_tool_call`."""
        if (task := _current_task(request)) is None:
            return await handler(request)
        with self._tool_call(task, request) as call:
            return await call.make_async(lambda: handler(request))

    @contextmanager
    def _tool_call(self, task: _GraphTask, request: ToolCallRequest) -> Iterator[_LedgerCall]:
        name, id_ = request.tool_call["name"], request.tool_call["id"]
        idempotent = self._all_idempotent or name in self._idempotent
        with _numbered(task, repr((name, request.tool_call["args"])), idempotent) as number:
            key = f"{id_}@{task.id}/{number}" if number else f"{id_}@{task.id}"
            yield _LedgerCall(task, name, key, idempotent, id_, request.tool_call["args"])


@dataclass(frozen=True, slots=True)
class _GraphTask:
    agent: Session
    id: str
    execution: tuple[object, ...]
    """Differs each time the task runs from its start, as after an ``interrupt()``."""
    saver: BaseCheckpointSaver[Any]
    output: TaskOutput


@contextmanager
def _model_call(task: _GraphTask) -> Iterator[_LedgerCall]:
    with _numbered(task, "model", idempotent=True) as number:
        yield _LedgerCall(task, "model", f"model-{number}@{task.id}", idempotent=True)


@contextmanager
def _numbered(task: _GraphTask, call: str, idempotent: bool) -> Iterator[int]:
    """Numbers the calls that other middleware makes in one execution of a task.

    An equal call gets the same number if the earlier one raised, or must not be repeated.
    """
    digest = hash(call)
    with _numbering:
        calls = _calls_in(task.execution)
        if digest not in calls:
            calls.append(digest)
        number = calls.index(digest)
        if idempotent:
            calls[number] = None
    try:
        yield number
    except BaseException:
        calls[number] = digest
        raise


@lru_cache(maxsize=10_000)
def _calls_in(_execution: tuple[object, ...]) -> list[int | None]:
    """By number: the digest of the call that may use it again."""
    return []


def _current_task(request: Any) -> _GraphTask | None:
    if (agent := current_agent()) is None:
        return None
    given = get_config()["configurable"]
    saver = given.get("__pregel_checkpointer")
    if not saver or given.get("__pregel_durability") != "sync":
        raise ConfigError(
            "HeadwaterMiddleware finds a call again by its checkpoint, which must be stored first: "
            "give the graph a checkpointer, and invoke it with durability='sync'"
        )
    info = request.runtime.execution_info
    execution = info.task_id, info.node_first_attempt_time, info.node_attempt
    return _GraphTask(agent, info.task_id, execution, saver, TaskOutput(given, info, saver.serde))


def _fields_of(response: ModelResponse[Any]) -> dict[str, Any]:
    return {"result": response.result, "structured_response": response.structured_response}


class _Suspended(BaseException):
    """Carries LangGraph's control flow past the ledger, which would record it as a failure."""


@dataclass(slots=True)
class _LedgerCall:
    """One call. Its result is serialized like the graph's state, and so encrypted like it."""

    task: _GraphTask
    name: str
    key: str
    idempotent: bool
    tool_call_id: str | None = None
    arguments: Any = None
    returned: Any = None
    is_inherited: bool = False

    def make(self, call: Callable[[], Any]) -> Any:
        def dumped() -> Any:
            with self._calling() as first_write:
                self.returned = call()
            return self._dump(first_write)

        agent = self.task.agent
        if self._may_inherit():
            self._inherit()
        if self._may_diverge():
            self._mark_stored_calls()
        try:
            with self._effect(agent) as effect:
                recorded = effect.run(dumped)
        except _Suspended as suspended:
            if not self.idempotent:
                agent.effect.withdraw(self.key)
            raise suspended.args[0] from suspended.args[0].__cause__
        agent.flush()  # or the thread could get ahead of the ledger
        return self._load(recorded)

    async def make_async(self, call: Callable[[], Awaitable[Any]]) -> Any:
        async def dumped() -> Any:
            with self._calling() as first_write:
                self.returned = await call()
            return self._dump(first_write)

        agent = AsyncSession(self.task.agent)
        if self._may_inherit():
            await asyncio.to_thread(self._inherit)
        if self._may_diverge():
            await asyncio.to_thread(self._mark_stored_calls)
        try:
            async with self._effect(agent) as effect:
                recorded = await effect.run(dumped)
        except _Suspended as suspended:
            if not self.idempotent:
                await agent.effect.withdraw(self.key)
            raise suspended.args[0] from suspended.args[0].__cause__
        await agent.flush()
        return self._load(recorded)

    def _effect(self, agent: Session | AsyncSession) -> Any:
        block = agent.effect(self.name, key=self.key, idempotent=self.idempotent, generated=True)
        vars(block)["suspends"] = True  # a stop may end its call as an interrupt() does
        return block

    def _digest(self) -> str:
        step = self.task.agent._peek_ledger()[1]
        text = ascii((step, sorted(self.arguments.items())))
        return hashlib.sha256(text.encode()).hexdigest()[:16]

    def _may_inherit(self) -> bool:
        agent = self.task.agent
        mark = agent._document["data"].get(MARK)
        has_travelled = isinstance(mark, dict) and "travelled" in mark
        return has_travelled and not self.idempotent and agent.effect.find(self.key) is None

    def _inherit(self) -> None:
        """Take the key of an equal call of this step whose checkpoint the thread no longer has.
        After a rewind, checkpoints and tasks get new ids.
        """
        task, digest = self.task, self._digest()
        for each in task.agent._peek_ledger()[0].effects():
            if each.name != self.name or each.step is not None:
                continue
            if isinstance(each.result, dict) and _PLACE in each.result:
                place: Any = task.output.place[0], *each.result[_PLACE][1:]
                is_equal = each.result.get(_CALL) == digest and not has_checkpoint(
                    task.saver, place
                )
            else:  # a confirmed result
                is_equal = each.key.startswith(f"{self.tool_call_id}@")
            with _numbering:
                heirs = _heirs.setdefault(task.agent, {})
                if is_equal and heirs.setdefault(each.key, self.key) == self.key:
                    self.key, self.is_inherited = each.key, True
                    return

    def _may_diverge(self) -> bool:
        return not self.idempotent and bool(self.task.agent.effect.unused())

    def _mark_stored_calls(self) -> None:
        ledger = self.task.agent.effect
        # A confirmed result has no place, and a person knows of that call.
        places = {
            each.key: each.result.get(_PLACE) if isinstance(each.result, dict) else None
            for each in ledger.unused()
            if each.step is None
        }
        # This call's own subagent can only ask for its results once this call has begun.
        places |= {key: None for key, place in places.items() if place and self.task.id in place[1]}
        with suppress(NotImplementedError):  # a saver without synchronous methods cannot tell
            places = dict.fromkeys(stored_calls(self.task.saver, places))
        for key in places:
            ledger.mark_used(key)

    @contextmanager
    def _calling(self) -> Iterator[int]:
        """By LangGraph's contract, code that calls ``interrupt()`` runs again from its start."""
        try:
            yield self.task.output.position
        except Exception as error:
            if isinstance(error, GraphBubbleUp) or is_invalid_resume(error):
                raise _Suspended(error) from None
            raise

    def _dump(self, first_write: int) -> Any:
        output = self.task.output
        recorded = {SERIALIZED: dump(self.task.saver.serde, self.returned)}
        more: dict[str, Any] = {_OUTPUT: output.since(first_write)}
        if not self.idempotent:
            more |= {_PLACE: output.place, _CALL: self._digest()}
        return recorded | {name: value for name, value in more.items() if value}

    def _load(self, recorded: Any) -> Any:
        if self.returned is not None:
            return self.returned
        if isinstance(recorded, dict) and SERIALIZED in recorded:
            self.task.output.replay(recorded.get(_OUTPUT, ()))
            result = load(self.task.saver.serde, recorded[SERIALIZED])
            for message in messages_in(result, ToolMessage) if self.is_inherited else ():
                if self.key.startswith(f"{message.tool_call_id}@"):
                    message.tool_call_id = self.tool_call_id or ""
            return result
        content: Any = msg_content_output(recorded)  # given to confirm()
        return ToolMessage(content, name=self.name, tool_call_id=self.tool_call_id)
