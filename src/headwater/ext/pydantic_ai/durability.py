"""A durable engine for Pydantic AI: each model request and tool call is an effect without a key.

An effect's name says where in which run the call is made, so that parallel calls and parallel runs
find their own results in any order. Names and results are stored data: keep them as they are.
"""

from __future__ import annotations

import hashlib
import itertools
import json
import threading
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from contextlib import AsyncExitStack
from contextvars import ContextVar
from typing import Any, Literal
from weakref import WeakKeyDictionary

from pydantic_ai import RunContext
from pydantic_ai.agent import EventStreamHandler
from pydantic_ai.durable_exec import (
    JSON_CODEC,
    BaseDurabilityCapability,
    DurabilityEngineSpec,
    DurableOperationId,
    JournalCallableOperationBackend,
    RoleBasedOperationConfig,
    ToolsetCallToolId,
)
from pydantic_ai.messages import TextPart, ToolCallPart, ToolReturnPart, UserPromptPart
from pydantic_ai.models import Model
from pydantic_ai.tools import AgentDepsT

from headwater import AsyncSession, ChangeRejected, Session, current_agent

_Options = Mapping[str, bool]
_Body = Callable[[], Awaitable[object]]

_PAYLOAD = "pydantic-ai.json"
_enclosing: ContextVar[str] = ContextVar("headwater_enclosing_effect", default="")
"""The effect of the tool that runs this sub-agent."""
_counts: WeakKeyDictionary[Session, tuple[int, Counter[str]]] = WeakKeyDictionary()
_counting = threading.Lock()


class HeadwaterDurability(BaseDurabilityCapability[AgentDepsT]):
    """Records a run's calls in the ledger of :func:`headwater.current_agent`, if there is one.

    A tool that was interrupted or raised is an unknown effect, unless ``idempotent`` names it, or
    is True. The other arguments are those of Pydantic AI's own engines.
    """

    engine_spec = DurabilityEngineSpec(
        engine_name="Headwater",
        durable_unit_noun="effect",
        durable_container_noun="step",
        codec=JSON_CODEC,
        unsupported_runtime_toolset_kinds=frozenset({"function", "mcp", "dynamic"}),
    )

    def __init__(
        self,
        *,
        idempotent: Collection[str] | bool = (),
        models: Mapping[str, Model] | None = None,
        event_stream_handler: EventStreamHandler[AgentDepsT] | None = None,
        name: str | None = None,
    ) -> None:
        super().__init__(models=models, event_stream_handler=event_stream_handler, name=name)
        self._idempotent = [idempotent] if isinstance(idempotent, str) else idempotent

    @property
    def in_durable_context(self) -> bool:
        """Whether this code runs in a step, or in an ``hw.agent()`` block."""
        return current_agent() is not None

    def get_durable_operation_backend(self) -> _LedgerBackend:
        """What Pydantic AI gives each call to."""
        config = RoleBasedOperationConfig[_Options](
            model={}, event={}, capability={}, tool={}, resolve_tool=self._options_of
        )
        return _LedgerBackend(
            agent_name=self.name, default_model_id=self.default_model_id, config=config
        )

    def _options_of(self, _: DurableOperationId, tool: Any, name: str) -> _Options | Literal[False]:
        if tool is not None and tool.tool_def.durable is False:
            return False
        named = self._idempotent
        return {"idempotent": named if isinstance(named, bool) else name in named}


class _LedgerBackend(JournalCallableOperationBackend[_Options]):
    async def execute(
        self,
        *,
        operation_id: DurableOperationId,
        name: str,
        body: _Body,
        cache_key: tuple[object, ...],
        config: _Options,
    ) -> object:
        session = current_agent()
        if session is None:
            return await body()
        once = isinstance(operation_id, ToolsetCallToolId) and not config.get("idempotent")
        result = await _make(session, f"{name}/{_place(cache_key)}", body, idempotent=not once)
        if isinstance(result, dict) and result.keys() == {_PAYLOAD}:
            return json.loads(result[_PAYLOAD])
        return {"kind": "tool_return", "result": result}  # from confirm()


async def _make(session: Session, call: str, body: _Body, *, idempotent: bool) -> object:
    agent, step = AsyncSession(session), session.state.step
    async with AsyncExitStack() as block:
        while True:
            name = f"{call}/{_next_number(session, step, call)}"
            try:
                effect = await block.enter_async_context(agent.effect(name, idempotent=idempotent))
                break
            except ChangeRejected:
                # If it is recorded, an earlier hosted step with this number made an equal call.
                if agent.effect.find(f"{name}@{step}") is None:
                    raise
        result = await effect.run(_encoded, name, body)
    await agent.flush()
    return result


async def _encoded(name: str, body: _Body) -> dict[str, str]:
    token = _enclosing.set(name)
    try:
        return {_PAYLOAD: json.dumps(await body(), separators=(",", ":"))}
    finally:
        _enclosing.reset(token)


def _next_number(session: Session, step: int, call: str) -> int:
    """Numbers the equal calls of one session and step."""
    with _counting:
        if session not in _counts or _counts[session][0] != step:
            _counts[session] = step, Counter()
        counts = _counts[session][1]
        counts[call] += 1
        return counts[call]


def _place(inputs: tuple[object, ...]) -> str:
    """A digest of the conversation up to a call."""
    runs = [_stable_parts(each) for each in inputs if isinstance(each, RunContext)]
    parts = [_enclosing.get(), *itertools.chain(*runs)]
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()[:16]


def _stable_parts(run: RunContext[Any]) -> Iterator[object]:
    """Without times, run ids and instructions, which may differ when the run is repeated."""
    yield from (run.run_step, run.tool_call_id, _prompt(run.prompt))
    for part in (part for message in run.messages for part in message.parts):
        if isinstance(part, UserPromptPart | TextPart):
            yield _prompt(part.content)
        elif isinstance(part, ToolCallPart):
            yield part.tool_name, part.tool_call_id, part.args_as_json_str()
        elif isinstance(part, ToolReturnPart) and part.outcome == "denied":
            # Not the results themselves: that of a tool with durable=False may differ each time.
            yield part.outcome, part.tool_call_id


def _prompt(content: Any) -> object:
    if isinstance(content, str | None):
        return content
    if isinstance(content, list | tuple):
        return [_prompt(each) for each in content]
    if isinstance(data := getattr(content, "data", None), bytes):
        return hashlib.sha256(data).hexdigest()
    return [getattr(content, name, None) for name in ("url", "file_id", "content")]
