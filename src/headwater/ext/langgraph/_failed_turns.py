"""Which errors fail a chat's turn, and how its thread is made ready for the next one."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from langchain_core.messages import AIMessage, ToolMessage
from langchain_core.runnables import RunnableConfig
from langchain_core.runnables.config import merge_configs
from langgraph.checkpoint.base import CheckpointTuple, empty_checkpoint
from langgraph.graph import END, START
from langgraph.pregel import Pregel

from headwater import (
    AgentExists,
    AgentFailed,
    AgentNotFound,
    HeadwaterError,
    InboxFull,
    KeyReused,
    ResultTimeout,
    TooLarge,
    UnsupportedValue,
)
from headwater.diagnostics.text import Content, error_text
from headwater.ext.langgraph._checkpoints import place_of
from headwater.ext.langgraph._questions import comparable
from headwater.ext.langgraph._saver import HeadwaterSaver
from headwater.producer.effects.call_errors import causes_of

log = logging.getLogger("headwater.langgraph")

_CAUSED_BY_A_TURN = (
    AgentExists, AgentFailed, AgentNotFound, InboxFull, KeyReused, ResultTimeout, TooLarge,
    UnsupportedValue,
)  # fmt: skip
_UNFINISHED = "The turn failed before this call returned a result."


def is_turn_error(error: BaseException) -> bool:
    """False for an outage, an unknown effect, a lost claim or a wrong setup, however wrapped."""
    causes = (*causes_of(error), *causes_of(error.__context__ or error))
    return all(isinstance(e, _CAUSED_BY_A_TURN) for e in causes if isinstance(e, HeadwaterError))


async def close_turn(
    graph: Pregel[Any, Any, Any, Any],
    saver: HeadwaterSaver,
    config: RunnableConfig,
    run_id: str,
    stopped: Callable[[list[Any], bool], Awaitable[None]] | None = None,
) -> None:
    """End a failed run in its thread; may be repeated. The state keeps the run's finished work, so
    that a model knows of it. A run that has changed nothing is undone, with its input.

    A ``stopped`` run keeps its input. That function makes the last update; it gets the messages,
    and whether all updates so far were valid.
    """
    run = {"run_id": run_id}
    config = merge_configs(config, {"configurable": {"checkpoint_ns": ""}, "metadata": run})
    find = partial(find_checkpoint, saver, config)
    last = await saver.aget_tuple(config)
    if last is None or not (stopped or last.metadata.get("run_id") == run_id):
        return
    first = await find(source="input")
    began = first and await find(source="loop", step=first.metadata["step"] + 1)
    # A bad update is among the last checkpoint's writes, or already in its state.
    for fallback in (None, last, await parent_of(saver, last)):
        try:
            if fallback is not None:
                await continue_from(fallback, saver, config)
            await graph.aupdate_state(config, None, as_node=END)
            values = (await graph.aget_state(config)).values
            if first and not stopped and (not began or await _has_state(graph, began, values)):
                break
            found = values.get("messages") if isinstance(values, dict) else None
            messages = found if isinstance(found, list) else []
            if stopped:
                await stopped(messages, fallback is None)
            elif results := missing_results(messages):
                await graph.aupdate_state(config, {"messages": results}, as_node=START)
        except Exception as error:
            if not is_turn_error(error):
                raise
            log.info(
                "thread %r: a state is unusable: %s",
                place_of(config)[0],
                Content(error_text(error)),
            )
        else:
            return
    if first is not None:
        await continue_from(await parent_of(saver, first), saver, config)


async def find_checkpoint(
    saver: HeadwaterSaver, config: RunnableConfig, **metadata: Any
) -> CheckpointTuple | None:
    """The root graph's newest checkpoint with this metadata, in the run of ``config``."""
    root = merge_configs(config, {"configurable": {"checkpoint_ns": ""}})
    metadata["run_id"] = config["metadata"]["run_id"]
    found = [each async for each in saver.alist(root, filter=metadata, limit=1)]
    return found[0] if found else None


async def parent_of(saver: HeadwaterSaver, saved: CheckpointTuple) -> CheckpointTuple | None:
    """The checkpoint before another."""
    return await saver.aget_tuple(saved.parent_config) if saved.parent_config else None


async def _has_state(
    graph: Pregel[Any, Any, Any, Any], saved: CheckpointTuple, values: Any
) -> bool:
    return bool(comparable((await graph.aget_state(saved.config)).values) == comparable(values))


async def continue_from(
    saved: CheckpointTuple | None, saver: HeadwaterSaver, config: RunnableConfig
) -> None:
    """Make a copy of a checkpoint the latest one, without its writes; None is the empty state."""
    checkpoint = empty_checkpoint()
    metadata: Any = {"step": -2, "parents": {}}
    if saved is not None:
        checkpoint = saved.checkpoint | {"id": checkpoint["id"], "ts": checkpoint["ts"]}
        metadata = saved.metadata
        if saved.parent_config:
            config = merge_configs(config, saved.parent_config)
    await saver.aput(config, checkpoint, metadata | config["metadata"] | {"source": "fork"}, {})


def missing_results(messages: list[Any], text: str = _UNFINISHED) -> list[ToolMessage]:
    """Providers refuse a history in which a tool call has no result."""
    returned: set[str] = set()
    for message in reversed(messages):
        if not isinstance(message, ToolMessage):
            calls = message.tool_calls if isinstance(message, AIMessage) else ()
            return [
                ToolMessage(text, name=call["name"], tool_call_id=call["id"], status="error")
                for call in calls
                if call["id"] not in returned
            ]
        returned.add(message.tool_call_id)
    return []
