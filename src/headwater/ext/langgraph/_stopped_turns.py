"""Closes a stopped turn in its thread, so that the next turn's model knows what has finished.

None of the graph's code runs for that. Results come from the thread and the ledger, so a new owner
finds them too.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import datetime
from functools import partial
from typing import Any

from langchain_core.messages import (
    AIMessage,
    BaseMessage,
    ToolMessage,
    convert_to_messages,
    convert_to_openai_messages,
)
from langchain_core.runnables import RunnableConfig
from langchain_core.runnables.config import merge_configs
from langgraph.channels import LastValue
from langgraph.checkpoint.base import CheckpointTuple
from langgraph.graph import START
from langgraph.pregel import Pregel
from langgraph.pregel._write import ChannelWrite, ChannelWriteTupleEntry
from langgraph.types import Command, StateSnapshot

from headwater import AsyncSession
from headwater.ext._graph_tasks import SERIALIZED, messages_in
from headwater.ext._serialized import load
from headwater.ext.langgraph._failed_turns import (
    close_turn,
    continue_from,
    find_checkpoint,
    is_turn_error,
    missing_results,
    parent_of,
)
from headwater.ext.langgraph._questions import as_data, comparable
from headwater.ext.langgraph._run_saver import LEDGER_TIME
from headwater.state.runtime.ledger import RecordedEffect

REPORT, REPORT_ID = "finished_before_stop", "hw_stop_"
"""Name and id prefix of the tool call that lists finished calls which the conversation lacks."""
_UNFINISHED = "The turn was stopped before this call returned a result."
_LONGEST_RESULT = 2000
_CLOSED = {"headwater_stopped": True}
"""In the metadata of the update that closes a turn."""
_ANY_KEYS = ChannelWrite([ChannelWriteTupleEntry(mapper=list)])
"""Takes pairs of key and value, even if the graph's input schema lacks the key."""


def without_start_edges(graph: Any, writer: Any = None) -> Any:
    """A copy in which an update as ``START`` calls no conditional edge, which may ask a model."""
    start = graph.nodes[START].copy({"writers": [writer or graph.nodes[START].writers[0]]})
    return graph.copy({"nodes": graph.nodes | {START: start}})


@contextmanager
def unless_invalid() -> Iterator[None]:
    """Ignore the error of an invalid input or update."""
    try:
        yield
    except Exception as error:
        if not is_turn_error(error):
            raise


async def keep_input(graph: Any, config: RunnableConfig, given: Any) -> None:
    """Apply a run's input, unless the run has; may be repeated."""
    saver = graph.checkpointer
    find = partial(find_checkpoint, saver, config)
    if not (await find(source="loop") or await find(source="update")):
        if first := await find(source="input"):
            await continue_from(await parent_of(saver, first), saver, config)
        await graph.aupdate_state(config, given, as_node=START)


async def unfinished_payer(agent: AsyncSession, saver: Any) -> CheckpointTuple | None:
    """The newest checkpoint, if an effect has followed it whose graph node may owe an update."""
    thread = {"configurable": {"thread_id": agent.agent_id}}
    newest: list[CheckpointTuple] = [each async for each in saver.alist(thread, limit=1)]
    own = {"source": "loop", "run_id": agent.state.data["run_id"]}
    is_own = newest and own.items() <= newest[0].metadata.items()
    return newest[0] if is_own and any(_effects_since(agent, newest[0])) else None


def messages_of(state: StateSnapshot) -> list[Any]:
    """Empty for a graph that has no such list."""
    found = state.values.get("messages") if isinstance(state.values, dict) else None
    return found if isinstance(found, list) else []


def subgraph_updates(graph: Any, state: StateSnapshot) -> Iterator[tuple[str, Any]]:
    """The changed values and new messages that subgraphs which are nodes have yet to return."""
    known = {None, *(getattr(each, "id", None) for each in messages_of(state))}
    for task in state.tasks:
        inner, own = getattr(graph.nodes.get(task.name), "bound", None), task.state
        is_open = task.result is None and isinstance(state.values, dict)
        if not (is_open and isinstance(inner, Pregel) and isinstance(own, StateSnapshot)):
            continue
        deeper = list(subgraph_updates(inner, own))
        said = messages_of(own) + [m for key, more in deeper if key == "messages" for m in more]
        values = own.values | dict(deeper) if isinstance(own.values, dict) else {}
        for key in values.keys() & inner.output_channels & graph.channels.keys():
            if key == "messages":
                yield key, [each for each in said if getattr(each, "id", None) not in known]
            elif comparable(values[key]) != comparable(state.values.get(key)):
                yield key, values[key]


async def close_stopped_turn(
    agent: AsyncSession, graph: Any, config: RunnableConfig, returned: Mapping[str, list[Any]]
) -> None:
    """May be repeated. ``returned`` has the results of tools, by the root graph's checkpoint."""
    saver, run_id = graph.checkpointer, config["metadata"]["run_id"]
    if await find_checkpoint(saver, config, **_CLOSED):
        return
    written, effects, state = list[Any](), list[RecordedEffect](), None
    if last := await find_checkpoint(saver, config, source="loop"):
        with unless_invalid():
            state = await graph.aget_state(last.config, subgraphs=True)
    if last and (state is None or any(task.result is None for task in state.tasks)):
        async for each in saver.alist({"configurable": {"thread_id": agent.agent_id}}):
            if each.checkpoint["id"] < last.checkpoint["id"]:
                break
            if each.metadata.get("source") == "loop":  # not an earlier attempt to close it
                written.insert(0, each.pending_writes)
        written += returned.get(last.checkpoint["id"], ())
        for effect in _effects_since(agent, last):
            if isinstance(effect.result, dict) and SERIALIZED in effect.result:
                written.append(load(saver.serde, effect.result[SERIALIZED]))
            else:
                effects.append(effect)

    async def update(messages: list[Any], is_valid: bool) -> None:
        updates = list(subgraph_updates(graph, state)) if state and is_valid else []
        parts = [value for key, value in updates if key == "messages"]
        added = _in_kind(
            partial(_results, REPORT_ID + run_id[-12:], written, effects, parts), messages
        )
        updates += _command_updates(written, added) if is_valid else ()
        if writes := _writes(graph, updates, messages, added):
            marked = merge_configs(config, {"metadata": _CLOSED})
            await without_start_edges(graph, _ANY_KEYS).aupdate_state(marked, writes, as_node=START)

    await close_turn(graph, saver, config, run_id, update)


def _command_updates(written: list[Any], added: list[Any]) -> Iterator[tuple[str, Any]]:
    """A tool's result enters the state together with the rest of its ``Command``."""
    for command in messages_in(written, Command):
        if any(each is result for each in added for result in messages_in(command, ToolMessage)):
            yield from command._update_as_tuples()


def _writes(graph: Any, updates: list[Any], messages: list[Any], added: list[Any]) -> list[Any]:
    """A key without a reducer takes one value, and the whole of it."""
    plain = {key for key, each in graph.channels.items() if isinstance(each, LastValue)}
    updates = [each for each in updates if each[0] != "messages"]
    if added:
        updates.append(("messages", messages + added if "messages" in plain else added))
    last = {key if key in plain else n: (key, value) for n, (key, value) in enumerate(updates)}
    return [each for each in last.values() if each[0] in graph.channels]


def _in_kind(results: Callable[[list[Any]], list[Any]], messages: list[Any]) -> list[Any]:
    """A graph that keeps plain dicts gets dicts. One that keeps other values gets nothing."""
    if any(isinstance(each, BaseMessage) for each in messages):
        return results(messages)
    if messages and isinstance(messages[-1], dict):
        with suppress(ValueError, KeyError, NotImplementedError):
            return convert_to_openai_messages(results(convert_to_messages(messages)))
    return []


def _effects_since(agent: AsyncSession, saved: CheckpointTuple) -> Iterator[RecordedEffect]:
    saved_ms = int(1000 * datetime.fromisoformat(saved.checkpoint["ts"]).timestamp())
    since: Any = saved.metadata.get(LEDGER_TIME, [saved_ms, 0])
    entries = agent._session._peek_ledger()[0]
    for each in entries.effects():
        is_new = each.finished and [each.began_at, each.version] > since
        if is_new and (each.step is None or not entries.call_of(each).idempotent):
            yield agent.effect.find(each.key) or each


def _results(
    report_id: str,
    written: list[Any],
    effects: list[RecordedEffect],
    parts: list[list[Any]],
    messages: list[Any],
) -> list[Any]:
    """The subgraphs' ``parts``, a result for each open tool call, and a report of other calls."""
    known = [(m.tool_call_id, m.content) for m in messages_in([messages, parts], ToolMessage)]
    asked = messages_in([messages, written], AIMessage)
    calls = {call["id"]: call for each in asked for call in each.tool_calls}
    found = {each.tool_call_id: each for each in messages_in(written, ToolMessage)}
    others: list[dict[str, Any]] = []
    for effect in effects:
        id_, result = effect.key.rpartition("@")[0], _text(effect.result)
        if id_ in calls:  # the middleware's, with a result that was confirmed
            found.setdefault(id_, ToolMessage(result, name=effect.name, tool_call_id=id_))
        else:
            others.append({"name": effect.name, "key": effect.key, "result": result})
    results, answered = list[Any](), {m.tool_call_id for m in messages_in(parts, ToolMessage)}
    for part in (messages, *parts):
        missing = [
            m
            for m in missing_results(part, _UNFINISHED)
            if part is not messages or m.tool_call_id not in answered
        ]
        results += [] if part is messages else part
        results += [found.pop(each.tool_call_id, each) for each in missing]
    for id_, each in found.items():
        if (id_, each.content) not in known:
            args = calls[id_]["args"] if id_ in calls else None
            others.append({"name": each.name, "args": args, "result": _text(each.content)})
    if not others:
        return results
    return [
        *results,
        AIMessage("", tool_calls=[{"name": REPORT, "args": {}, "id": report_id}]),
        ToolMessage(_json(others), name=REPORT, tool_call_id=report_id),
    ]


def _json(value: Any) -> str:
    return json.dumps(as_data(value), ensure_ascii=False)


def _text(result: Any) -> str:
    return (result if isinstance(result, str) else _json(result))[:_LONGEST_RESULT]
