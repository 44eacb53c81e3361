"""A durable engine for Pydantic AI: each model request and tool call is an effect without a key.

An effect's name says where in which run the call is made, so that parallel calls and parallel runs
find their own results in any order. Names and results are stored data: keep them as they are.
"""

from __future__ import annotations

import hashlib
import itertools
import json
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Literal

from pydantic_ai import AgentRunResult, RunContext
from pydantic_ai.agent import EventStreamHandler
from pydantic_ai.capabilities import WrapRunHandler
from pydantic_ai.durable_exec import (
    JSON_CODEC,
    BaseDurabilityCapability,
    DurabilityEngineSpec,
    DurableOperationId,
    JournalCallableOperationBackend,
    RoleBasedOperationConfig,
    ToolsetCallToolId,
)
from pydantic_ai.messages import (
    ModelMessage,
    TextPart,
    ToolCallPart,
    ToolReturnPart,
    UserPromptPart,
)
from pydantic_ai.models import Model
from pydantic_ai.tools import AgentDepsT

from headwater import EffectUnknown, Session, current_agent
from headwater.ext._bounded import bounded_result
from headwater.ext._numbered import enclosing, make

_Options = Mapping[str, bool]
_Body = Callable[[], Awaitable[object]]

_PAYLOAD = "pydantic-ai.json"
_histories: dict[str | None, Sequence[ModelMessage]] = {}
"""By id: the messages with which each run in progress began."""


class _BoundedCodec:
    def dump(self, tp: Any, value: Any) -> Any:
        return JSON_CODEC.dump(tp, value if current_agent() is None else bounded_result(value))

    def load(self, tp: Any, payload: Any) -> Any:
        return JSON_CODEC.load(tp, payload)


class HeadwaterDurability(BaseDurabilityCapability[AgentDepsT]):
    """Records a run's calls in the ledger of :func:`headwater.current_agent`, if there is one.

    A tool that was interrupted or raised is an unknown effect, unless ``idempotent`` names it, or
    is True. The other arguments are those of Pydantic AI's own engines.

    Notes:
    - A run repeats an earlier one if it has the same Headwater agent, ``state.step``, agent name,
      prompt, history and denied approvals. Identical runs in one block each make their own calls.
    - Advancing ``state.step`` frees the recorded results. Never do that during a run.
    - Instructions, ``deps``, tool results and a history processor's summaries are not compared. A
      summarising agent is called again, unless it has this capability too.
    - To confirm an unknown effect, pass the tool's return value as JSON data.
    - Interrupted tool discovery and event handlers run again. If a retry or a fallback had handled
      a call's error, the call raises the same error again.
    - ``ModelRetry``, approvals and deferred calls are recorded as results. An exception in one tool
      interrupts the parallel tools.
    - An output function, or an async tool with ``durable=False``, can make its own effect with a
      key.
    - It is tested with Pydantic AI's conformance suite for engines, except for the MCP case.
    """

    engine_spec = DurabilityEngineSpec(
        engine_name="Headwater",
        durable_unit_noun="effect",
        durable_container_noun="step",
        codec=_BoundedCodec(),
        unsupported_runtime_toolset_kinds=frozenset({"function", "mcp", "dynamic"}),
        nondeterminism_error_types=(EffectUnknown,),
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

    async def wrap_run(
        self, ctx: RunContext[AgentDepsT], *, handler: WrapRunHandler
    ) -> AgentRunResult[Any]:
        """Remember the run's history, which a processor may replace."""
        _histories[ctx.run_id] = list(ctx.messages)
        try:
            return await super().wrap_run(ctx, handler=handler)
        finally:
            _histories.pop(ctx.run_id, None)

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

        async def encoded() -> dict[str, str]:
            return {_PAYLOAD: json.dumps(await body(), separators=(",", ":"))}

        result = await make(session, _call(session, name, cache_key), encoded, idempotent=not once)
        if isinstance(result, dict) and result.keys() == {_PAYLOAD}:
            return json.loads(result[_PAYLOAD])
        return {"kind": "tool_return", "result": result}  # from confirm()


def _call(session: Session, name: str, inputs: tuple[object, ...]) -> str:
    """The name of a call, with a digest of the conversation up to it.

    A history processor may write another summary each time. The digest then leaves out what
    followed the run's beginning, unless the call is recorded under that of the summarised history.
    """
    runs = [each for each in inputs if isinstance(each, RunContext)]
    call = f"{name}/{_digest(_stable_parts(run, run.messages) for run in runs)}"
    if not any(map(_is_summarised, runs)) or session.effect.find(f"{call}/1@{session.state.step}"):
        return call
    return f"{name}/{_digest(map(_beginning, runs))}"


def _digest(runs: Iterable[Iterable[object]]) -> str:
    parts = [enclosing(), *itertools.chain(*runs)]
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()[:16]


def _beginning(run: RunContext[Any]) -> Iterator[object]:
    yield from _stable_parts(run, _histories.get(run.run_id, run.messages))
    yield from filter(_is_denial, _stable_parts(run, run.messages))


def _is_denial(part: object) -> bool:
    return isinstance(part, tuple) and len(part) == 2


def _is_summarised(run: RunContext[Any]) -> bool:
    """Whether the conversation has text that came neither with the run nor from it."""
    older = [m for at, m in enumerate(run.messages) if at == 0 or m.run_id != run.run_id]
    texts = (part for part in _stable_parts(run, older) if isinstance(part, str))
    return not {part for part in _beginning(run) if isinstance(part, str)}.issuperset(texts)


def _stable_parts(run: RunContext[Any], messages: Sequence[ModelMessage]) -> Iterator[object]:
    """Without times, run ids and instructions, which may differ when the run is repeated."""
    yield from (run.run_step, run.tool_call_id, _prompt(run.prompt))
    for part in (part for message in messages for part in message.parts):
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
