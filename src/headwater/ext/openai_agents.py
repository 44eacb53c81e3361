"""The OpenAI Agents SDK: its sessions, and runs whose calls are effects without a key.

The effects' names and results are stored data: keep them as they are.
"""

from __future__ import annotations

import asyncio
import copy
import hashlib
import json
import secrets
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar
from functools import cache, partial
from traceback import walk_tb
from typing import Any, NamedTuple, TypeVar
from uuid import UUID

from headwater import (
    AsyncClient,
    Client,
    ConfigError,
    Conflict,
    HeadwaterError,
    current_agent,
    plain,
)
from headwater.errors import describe
from headwater.ext._bounded import bounded, bounded_result
from headwater.ext._common import agent_id, client_of, incompatible, needs_extra, upstream
from headwater.ext._numbered import enclosing, make
from headwater.ext._openai_responses import (
    dump_response,
    dump_stream,
    is_final,
    load_response,
    load_stream,
)
from headwater.ext._owned import attach_to_owner_async
from headwater.ext._unclaimed import read, update
from headwater.state.conversations import (
    SDK_RESULT,
    SESSION_PREFIX,
    SESSION_WRITES,
    SESSION_WRITES_KEPT,
    TOKEN_EFFECT,
    session_effects,
)
from headwater.state.values.conversion import NO_TYPES

with needs_extra("openai-agents"):
    from agents import (
        AgentsException,
        FunctionTool,
        Model,
        ModelBehaviorError,
        ModelResponse,
        OpenAIResponsesCompactionSession,
        SessionSettings,
        ToolOriginType,
        ToolOutputFileContent,
        ToolOutputImage,
        ToolOutputText,
        TResponseInputItem,
        get_current_span,
    )
    from agents.memory.session import await_session_mutation
    from agents.memory.session_settings import coerce_session_settings, resolve_session_limit
    from agents.tool import get_function_tool_origin
    from agents.tool_context import ToolContext
    from pydantic_core import to_jsonable_python

__all__ = ["DurableModel", "HeadwaterSession", "durable_tool"]

T = TypeVar("T")

_CompactionSnapshot = upstream("agents.memory.session:_CompactionSnapshot", "openai-agents")
_COMPACTION_HOOKS = "_get_compaction_snapshot", "_read_compaction_items", "_atomic_replace_items"
_evaluate_approval = upstream(
    "agents.util._approvals:evaluate_function_tool_approval", "openai-agents"
)
_set_failure_function = upstream(
    "agents.tool:set_function_tool_failure_error_function", "openai-agents"
)
_describe_failure = upstream(
    "agents.tool:maybe_invoke_function_tool_failure_error_function", "openai-agents"
)

_FAILED, _FAILURE = "_function_tool_default_failure_handled", "openai-agents.failure"
"""Marks an output as the SDK's error message, which need not fit the tool's schema: in the tool's
context, and in the recorded result."""


class _Seen(NamedTuple):
    """The conversation as a compaction has read it."""

    length: int
    digest: bytes

    @classmethod
    def of(cls, items: Sequence[Any]) -> _Seen:
        text = json.dumps([plain(item) for item in items], default=repr)
        return cls(len(items), hashlib.sha256(text.encode()).digest())


_compacting: ContextVar[tuple[str, _Seen] | None] = ContextVar("compacting", default=None)
"""The agent and conversation that this task's compaction began with."""
_stops: ContextVar[list[HeadwaterError]] = ContextVar("stops")
"""Within a tool: the errors of its sub-agent's effects, which the SDK would show to the model."""


class HeadwaterSession:
    """A conversation's items, as the ``messages`` of the agent ``openai-agents/SESSION_ID``.

    Each call is atomic, also across processes. The object holds nothing: make one for each request.
    Without ``hw`` it uses the process's default connection.

    With ``durable``, the calls are effects of :func:`headwater.current_agent`, if there is one: a
    repeated step reads what its first attempt read, and writes nothing twice.

    Notes:
    - A session that an agent writes under its own id is attached to that agent. A fork continues a
      durable run in its copy of that session.
    - An id that is too long, or is not valid text, is hashed. ``agent_id`` has the result.
    - Each call reads the whole conversation. ``session_settings`` sets the default limit.
    - A write finishes even if its task is cancelled. ``Unavailable`` means that nothing was stored.
      After ``InDoubt``, read the items to find out.
    - To keep two runs from interleaving, put an ``hw.agent()`` block around each, on another agent
      than the session's own.
    - An ``EncryptedSession`` cannot be durable.
    - Compaction after a turn is skipped if another process changes the items meanwhile.
      ``run_compaction()`` keeps added items after the summary. If items were removed or compacted,
      it raises ``Conflict`` and changes nothing.
    - Atomic compaction relies on private hooks of the SDK. If one is missing, it raises
      ``ConfigError`` and leaves the session intact.
    - ``run_compaction()`` is not atomic around an ``EncryptedSession``, and misses concurrent
      writes inside one. No compaction is atomic if a subclass overrides ``get_items`` or
      ``add_items``.
    """

    def __init__(
        self,
        session_id: str | UUID,
        hw: Client | AsyncClient | None = None,
        *,
        session_settings: SessionSettings | dict[str, Any] | None = None,
        durable: bool = False,
    ) -> None:
        self.session_id = str(session_id)
        self.agent_id = agent_id(SESSION_PREFIX, session_id)
        self.session_settings: SessionSettings | None = coerce_session_settings(
            session_settings or {}
        )
        self._hw = None if hw is None else client_of(hw)
        self._durable = durable

    async def get_items(self, limit: int | None = None) -> list[TResponseInputItem]:
        """The last ``limit`` items, oldest first; all for None, or below 0 as in SQLite."""
        limit = resolve_session_limit(limit, self.session_settings)
        if limit == 0:
            return []

        items: list[TResponseInputItem] = await self._replayed(
            f"get/{limit}", lambda: self._read(lambda state: _last(state, limit))
        )
        return items

    async def add_items(self, items: list[TResponseInputItem]) -> None:
        """Append all of the items or none. They come back as from JSON."""
        if isinstance(items, str | Mapping):
            raise TypeError("add_items takes a list of items: write add_items([item])")
        items = list(items)
        types = NO_TYPES if self._hw is None else NO_TYPES.limited(self._hw.config.max_state_bytes)
        types.check_size(items, ("messages",))
        if copies := _as_json(items):
            await self._write(f"add/{_digest(copies)}", lambda state: state.messages.extend(copies))

    async def pop_item(self) -> TResponseInputItem | None:
        """Remove the last item and return it; None if there is none."""
        return await self._write(
            "pop", lambda state: plain(state.messages.pop()) if state.messages else None
        )

    async def clear_session(self) -> None:
        """Remove all items. Earlier versions stay until retention ends, or the agent is erased."""
        caller = sys._getframe(1).f_globals.get("__name__")
        if caller == OpenAIResponsesCompactionSession.__module__:
            _check_compaction_hooks()  # without them, the SDK clears and then adds
        await self._write("clear", lambda state: state.messages.clear() if state.messages else None)

    def close(self) -> None:
        """Do nothing: for code that was written for ``SQLiteSession``."""

    async def _replayed(self, call: str, body: Callable[[], Awaitable[Any]]) -> Any:
        if not self._durable:
            return await body()
        return await _recorded(session_effects(self.agent_id) + call, body, idempotent=True)

    async def _write(self, call: str, edit: Callable[[Any], T]) -> T:
        if not self._durable or current_agent() is None:
            return await self._update(edit)

        async def new_token() -> str:
            return secrets.token_hex(8)

        # The write and its effect are two records: the token recognises it after a crash between.
        token = await self._replayed(call + TOKEN_EFFECT, new_token)

        def edit_once(state: Any) -> Any:
            writes = plain(state.data.get(SESSION_WRITES, {}))
            if token in writes:
                return writes[token]
            result = edit(state)
            state.data.setdefault(SESSION_WRITES, {})[token] = result
            if len(writes) >= SESSION_WRITES_KEPT:
                del state.data[SESSION_WRITES][next(iter(writes))]
            return result

        found: T = await self._replayed(call, lambda: self._update(edit_once))
        return found

    # The SDK's private hooks for compaction. They need no effects: the SDK compacts only what the
    # model has just seen, so a repeated turn does not compact again.

    async def _read_compaction_items(self, limit: int | None) -> tuple[list[Any], bool]:
        """The items to compact, and whether they are all. It replaces the SDK's cache, which lacks
        the writes of other processes.
        """
        if self._transforms_items:
            items = await self.get_items(limit)
            return items, limit is not None and len(items) < limit
        items, seen = await self._read_seen(resolve_session_limit(limit, self.session_settings))
        _compacting.set((self.agent_id, seen))
        return items, len(items) == seen.length

    async def _get_compaction_snapshot(
        self, limit: int, *, prune_prefix: Callable[[Any], bool] | None = None
    ) -> Any:
        """For compaction after a turn, which is skipped if the conversation changes meanwhile."""
        if self._transforms_items:
            return None
        items, seen = await self._read_seen(limit)

        async def replace_suffix(start: int, output: list[TResponseInputItem]) -> bool:
            first, copies = seen.length - len(items) + start, _as_json(output)

            def edit(state: Any) -> bool:
                if first >= seen.length or _Seen.of(state.messages) != seen:
                    return False
                state.messages[first:] = copies
                expired = 0
                while (
                    prune_prefix
                    and expired < first
                    and prune_prefix(plain(state.messages[expired]))
                ):
                    expired += 1
                del state.messages[:expired]
                return True

            return await self._update(edit)

        return _CompactionSnapshot(items, len(items) == seen.length, replace_suffix)

    async def _atomic_replace_items(self, items: list[TResponseInputItem]) -> bool:
        """For ``run_compaction``. Items that were added meanwhile stay, after the summary."""
        if self._transforms_items:
            return False
        _check_compaction_hooks()
        copies, began = _as_json(items), _compacting.get()
        # An EncryptedSession around the compaction session reads by itself.
        seen = began[1] if began and began[0] == self.agent_id else None

        def edit(state: Any) -> bool:
            if seen and _Seen.of(state.messages[: seen.length]) != seen:
                return False
            state.messages[: seen.length if seen else None] = copies
            return True

        if not await self._update(edit):
            raise Conflict(
                f"session {self.session_id!r}: items were removed or compacted during this "
                "compaction, so it has changed nothing; run it again"
            )
        return True

    @property
    def _transforms_items(self) -> bool:
        """Whether a subclass may store other items than it is given. Hooks would bypass it."""
        own, base = type(self), HeadwaterSession
        return own.add_items is not base.add_items or own.get_items is not base.get_items

    async def _read_seen(self, limit: int | None) -> tuple[list[TResponseInputItem], _Seen]:
        return await self._read(lambda state: (_last(state, limit), _Seen.of(state.messages)))

    async def _read(self, select: Callable[[Any], T]) -> T:
        return await asyncio.to_thread(lambda: read(client_of(self._hw), self.agent_id, select))

    async def _update(self, edit: Callable[[Any], T]) -> T:
        async def write() -> T:
            await attach_to_owner_async(self.agent_id)
            return await asyncio.to_thread(lambda: update(client_of(self._hw), self.agent_id, edit))

        return await await_session_mutation(write())


class DurableModel(Model):
    """``model``, with its responses recorded in the ledger of :func:`headwater.current_agent`, if
    there is one. A repeated step gets them again, with the same call ids.

    Notes:
    - A response is found by the agent's name and input. The instructions may differ.
    - Failed attempts, usage, ``end_turn`` and ``checkpoint_reason`` are recorded too. A recorded
      stream has no deltas.
    - Until ``state.step`` advances, the ledger holds each response, and the conversation as each
      run read it.
    """

    def __init__(self, model: Model) -> None:
        if not isinstance(model, Model):
            raise ConfigError(
                f"expected a Model, such as OpenAIProvider().get_model(NAME), not {describe(model)}"
            )
        self._model = model
        # Model has defaults for these, so __getattr__ would not be asked.
        for name, default in vars(Model).items():
            if callable(default) and not name.startswith("__") and name not in vars(DurableModel):
                setattr(self, name, getattr(model, name))

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_model"), name)

    def _reports_dispatch(self, *, stream: bool) -> bool:
        """The runner has to count the turn: it takes no report from a wrapped model."""
        return False

    async def get_response(self, *args: Any, **options: Any) -> ModelResponse:
        """The recorded response, or a new one."""

        async def ask() -> dict[str, Any]:
            return dump_response(await self._model.get_response(*args, **options))

        if current_agent() is None:
            return await self._model.get_response(*args, **options)
        found = await _recorded(f"model/{_request(args, options)}", ask, idempotent=True)
        return load_response(found)

    def stream_response(self, *args: Any, **options: Any) -> AsyncIterator[Any]:
        """The events of a new response as they come; of a recorded one, only its outcome."""
        if current_agent() is None:
            return self._model.stream_response(*args, **options)
        return self._stream(args, options)

    async def _stream(self, args: Sequence[Any], options: dict[str, Any]) -> AsyncIterator[Any]:
        events: asyncio.Queue[Any] = asyncio.Queue()
        final = None

        async def ask() -> Any:
            nonlocal final
            done = []
            async for event in self._model.stream_response(*args, **options):
                if is_final(event):
                    final = event  # the runner acts on it, so it is recorded first
                    continue
                if event.type == "response.output_item.done":
                    done.append(event)
                events.put_nowait(event)
            return dump_stream(final, done)

        call = f"stream/{_request(args, options)}"
        asking = asyncio.create_task(_recorded(call, ask, idempotent=True))
        asking.add_done_callback(lambda _: events.put_nowait(None))
        try:
            while (event := await events.get()) is not None:
                yield event
            found = await asking
            for event in load_stream(found) if final is None else [final]:
                yield event
        finally:
            asking.cancel()


def durable_tool(tool: FunctionTool, *, idempotent: bool = False) -> FunctionTool:
    """A copy of ``tool`` whose calls are effects of :func:`headwater.current_agent`, if there is
    one. A call that raises, times out or is interrupted is an unknown effect, unless the tool is
    ``idempotent`` or the SDK has rejected its arguments. So return a refusal as text.

    Notes:
    - The effect is named ``TOOL/CALL_ID/...``. Pass ``context.tool_call_id`` to the service that
      the tool calls, so that ``decide_effects`` can ask about it.
    - The run raises ``EffectUnknown`` until the effect is decided, and also if it diverges. The
      model does not see that error.
    - An output that is not JSON data is recorded as its ``str()``, which is what the model sees.
    - To prevent repeats across runs, a tool can use ``current_agent().effect(name, key=...)``.
      Without this wrapper, give it ``failure_error_function=None``. An unknown effect then raises a
      ``UserError``; otherwise the SDK tells the model that the tool failed, and continues.
    """
    if not isinstance(tool, FunctionTool):
        raise ConfigError(f"expected the result of @function_tool, not {type(tool).__name__}")
    origin = get_function_tool_origin(tool)
    # A sub-agent may pause for an approval, which its result does not show.
    is_agent = origin is not None and origin.type == ToolOriginType.AGENT_AS_TOOL

    async def invoke(context: ToolContext[Any], arguments: str) -> Any:
        may_fail = idempotent or is_agent or current_agent() is None
        invoke_tool = tool.on_invoke_tool if may_fail else partial(_invoke_strictly, tool)

        async def call() -> Any:
            stops: list[HeadwaterError] = []
            reset = _stops.set(stops)
            try:
                output = await invoke_tool(context, arguments)
            finally:
                _stops.reset(reset)
            if stops:
                raise stops[0]
            return output

        async def stored() -> Any:
            has_schema = tool.output_json_schema is not None
            output = _as_plain(await call(), has_schema=has_schema)
            return {_FAILURE: output} if has_schema and getattr(context, _FAILED, False) else output

        if is_agent or current_agent() is None:
            return await call()
        name = f"{tool.name}/{context.tool_call_id}/{_digest([enclosing(), arguments])}"
        output = await _recorded(name, stored, idempotent=idempotent)
        if isinstance(output, dict) and output.keys() == {_FAILURE}:
            setattr(context, _FAILED, True)
            return output[_FAILURE]
        return output

    async def needs_approval(context: Any, parameters: dict[str, Any], call_id: str) -> bool:
        # For its own invoker, the SDK also asks if validation changes the arguments.
        found = await _evaluate_approval(tool, context, json.dumps(parameters), call_id)
        return bool(found.outcome == "require_approval")

    durable = copy.copy(tool)
    durable.on_invoke_tool = invoke
    if callable(tool.needs_approval):
        durable.needs_approval = needs_approval
    if not (idempotent or is_agent):
        durable.timeout_behavior = "raise_exception"
    return durable


async def _invoke_strictly(tool: FunctionTool, context: ToolContext[Any], arguments: str) -> Any:
    """The model gets the text of an error only if the tool's own code has not run."""
    strict = _set_failure_function(copy.copy(tool), None)
    try:
        return await strict.on_invoke_tool(context, arguments)
    except ModelBehaviorError as error:
        modules = (str(each.f_globals.get("__name__")) for each, _ in walk_tb(error.__traceback__))
        if not all(each.startswith(("agents.", __name__)) for each in modules):
            raise
        text = await _describe_failure(function_tool=tool, context=context, error=error)
        if text is None:
            raise
        return text


async def _recorded(call: str, body: Callable[[], Awaitable[Any]], *, idempotent: bool) -> Any:
    if (session := current_agent()) is None:
        return await body()

    async def encoded() -> dict[str, str]:
        return {SDK_RESULT: json.dumps(await body(), separators=(",", ":"))}

    try:
        result = await make(session, call, encoded, idempotent=idempotent)
    except HeadwaterError as error:
        if not isinstance(error, AgentsException):
            kind: type = type(error)
            error.__class__ = _also_of_the_sdk(kind)
        _stops.get([]).append(error)
        raise
    if isinstance(result, dict) and result.keys() == {SDK_RESULT}:
        return json.loads(result[SDK_RESULT])
    return result  # from confirm()


@cache
def _also_of_the_sdk(kind: type) -> Any:
    """The runner wraps each error of a tool in ``UserError``, unless it is one of its own."""
    return type(
        kind.__name__, (kind, AgentsException), {"__module__": kind.__module__, "run_data": None}
    )


def _request(args: Sequence[Any], options: Mapping[str, Any]) -> str:
    """A digest of agent and conversation. Not of the instructions, which may have the time."""
    span = get_current_span()
    names = [getattr(span and span.span_data, name, None) for name in ("agent_name", "name")]
    items = args[1] if len(args) > 1 else options["input"]
    stored = [options.get(name) for name in ("previous_response_id", "conversation_id")]
    return _digest([enclosing(), names[0] or names[1], items, stored])


def _digest(value: Any) -> str:
    bounded(value)
    text = json.dumps(value, sort_keys=True, default=lambda v: to_jsonable_python(v, fallback=str))
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def _as_plain(output: Any, *, has_schema: bool) -> Any:
    """A tool's output as JSON data of which the SDK makes the same item for the model."""
    bounded_result(output)
    parts = output if isinstance(output, list | tuple) else [output]
    content = ToolOutputText | ToolOutputImage | ToolOutputFileContent
    if has_schema or any(isinstance(part, content) for part in parts):
        return to_jsonable_python(output, fallback=str)
    with suppress(TypeError, ValueError):
        if str(as_json := json.loads(json.dumps(output))) == str(output):
            return as_json
    return str(output)


def _last(state: Any, limit: int | None) -> list[TResponseInputItem]:
    return [] if limit == 0 else [plain(item) for item in state.messages[-max(limit or 0, 0) :]]


def _as_json(items: list[TResponseInputItem]) -> Any:
    return json.loads(json.dumps(bounded(list(items))))


def _check_compaction_hooks() -> None:
    """The SDK looks its hooks up by name, and does without those that it does not find."""
    methods = vars(OpenAIResponsesCompactionSession).values()
    codes = [method.__code__ for method in methods if hasattr(method, "__code__")]
    for hook in _COMPACTION_HOOKS:
        if not any(hook in code.co_consts or hook in code.co_names for code in codes):
            problem = f"compaction would not be atomic: the SDK no longer calls {hook}"
            raise incompatible(problem, "openai-agents")
