"""Closes a stopped turn in its thread, so that the next turn's model knows what has finished.

None of the graph's code runs for that. Results come from the thread and the ledger, so a new owner
finds them too.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from datetime import datetime
from functools import partial
from typing import Any

from langchain_core.messages import AIMessage, ToolMessage
from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import CheckpointTuple
from langgraph.graph import START

from headwater import AsyncSession
from headwater.ext._graph_tasks import SERIALIZED, messages_in
from headwater.ext.langgraph._failed_turns import (
    close_turn,
    continue_from,
    find_checkpoint,
    is_turn_error,
    missing_results,
    parent_of,
)
from headwater.ext.langgraph._questions import as_data
from headwater.ext.langgraph._run_saver import LEDGER_TIME
from headwater.state.ledger import RecordedEffect

REPORT, REPORT_ID = "finished_before_stop", "hw_stop_"
"""Name and id prefix of the tool call that lists finished calls which the conversation lacks."""
_UNFINISHED = "The turn was stopped before this call returned a result."
_LONGEST_RESULT = 2000


def without_start_edges(graph: Any) -> Any:
    """A copy in which an update as ``START`` calls no conditional edge, which may ask a model."""
    start = graph.nodes[START]
    return graph.copy({"nodes": graph.nodes | {START: start.copy({"writers": start.writers[:1]})}})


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


async def close_stopped_turn(
    agent: AsyncSession, graph: Any, config: RunnableConfig, returned: Mapping[str, list[Any]]
) -> None:
    """May be repeated. ``returned`` has the results of tools, by the root graph's checkpoint."""
    saver, run_id = graph.checkpointer, config["metadata"]["run_id"]
    written, effects = list[Any](), list[RecordedEffect]()
    last = await find_checkpoint(saver, config, source="loop")
    if last and not await _has_finished(graph, last):
        async for each in saver.alist({"configurable": {"thread_id": agent.agent_id}}):
            if each.checkpoint["id"] < last.checkpoint["id"]:
                break
            if each.metadata.get("source") == "loop":  # not an earlier attempt to close it
                written.insert(0, each.pending_writes)
        written += returned.get(last.checkpoint["id"], ())
        for effect in _effects_since(agent, last):
            if isinstance(effect.result, dict) and SERIALIZED in effect.result:
                written.append(saver.serde.loads_typed(effect.result[SERIALIZED]))
            else:
                effects.append(effect)
    results = partial(_results, REPORT_ID + run_id[-12:], written, effects)
    await close_turn(graph, saver, config, run_id, results)


async def _has_finished(graph: Any, saved: CheckpointTuple) -> bool:
    state = None
    with unless_invalid():
        state = await graph.aget_state(saved.config)
    return state is not None and all(task.result is not None for task in state.tasks)


def _effects_since(agent: AsyncSession, saved: CheckpointTuple) -> Iterator[RecordedEffect]:
    saved_ms = int(1000 * datetime.fromisoformat(saved.checkpoint["ts"]).timestamp())
    since: Any = saved.metadata.get(LEDGER_TIME, [saved_ms, 0])
    entries = agent._session._peek_ledger()[0]
    for each in entries.effects():
        is_new = each.finished and [each.began_at, each.version] > since
        if is_new and (each.step is None or not entries.call_of(each).idempotent):
            yield agent.effect.find(each.key) or each


def _results(
    report_id: str, written: list[Any], effects: list[RecordedEffect], messages: list[Any]
) -> list[Any]:
    """A result for each open tool call, and a report of the other calls that have finished."""
    known = [(each.tool_call_id, each.content) for each in messages_in(messages, ToolMessage)]
    if report_id in dict(known):
        return []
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
    results = [found.pop(m.tool_call_id, m) for m in missing_results(messages, _UNFINISHED)]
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
