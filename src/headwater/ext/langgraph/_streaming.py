"""Runs a hosted graph so that its models' tokens are changes of the agent's state."""

from __future__ import annotations

import re
from contextlib import aclosing, suppress
from functools import partial
from types import SimpleNamespace
from typing import Any, NamedTuple

from langchain_core.messages import AIMessage
from langgraph.prebuilt import ToolNode
from langgraph.pregel import Pregel

from headwater import WEAK, AsyncSession, HeadwaterError
from headwater.producer.steps.stream_batches import StreamBatches
from headwater.state.drafts.draft import StateView

STREAM = "stream"
"""The key in ``state.data``: by the id of a message, its ``node`` and its ``text`` so far.
A model within a tool or a middleware's hook is marked as ``internal``."""
_INTERNAL = re.compile(r"tools|.*\.(before|after)_(model|agent)")


async def begin_stream(agent: AsyncSession) -> None:
    """Drop what an interrupted attempt has streamed."""
    # Unlike other changes, a token must not commit the effects that precede it.
    agent._session._provisional = ("data", STREAM)
    async with agent.change(level=WEAK) as state:
        state.data[STREAM] = {}


async def invoke_streaming(
    agent: AsyncSession, graph: Pregel[Any, Any, Any, Any], *given: Any, **options: Any
) -> Any:
    """As ``graph.ainvoke`` with ``version="v2"``, after :func:`begin_stream`."""
    latest, interrupts = None, list[Any]()
    batches = StreamBatches(agent._session._internal_change, partial(_append, graph))
    stream: Any = graph.astream(
        *given, stream_mode=["values", "messages"], subgraphs=True, **options
    )
    try:
        async with aclosing(stream) as parts:
            async for part in parts:
                if part["type"] == "messages":
                    await _gather(batches, *part["data"])
                    continue
                await batches.send_async()
                if not part["ns"]:
                    latest = part["data"]
                    interrupts += part.get("interrupts", ())
    except BaseException:
        with suppress(HeadwaterError):  # a stopped turn keeps its text
            await batches.send_async()
        raise
    await batches.send_async()
    return SimpleNamespace(value=latest, interrupts=tuple(interrupts))


class _Draft(NamedTuple):
    id: str
    node: str | None
    namespace: str


async def _gather(batches: StreamBatches[_Draft], message: object, metadata: Any) -> None:
    if isinstance(message, AIMessage) and (token := str(message.text)):
        node, namespace = (
            metadata.get("langgraph_node"),
            metadata.get("langgraph_checkpoint_ns", ""),
        )
        await batches.add_async(_Draft(str(message.id), node, namespace), token)
    if getattr(message, "chunk_position", None) == "last":
        await batches.send_async()


def _append(graph: Any, state: StateView, draft: _Draft, text: str) -> None:
    stream = state.data[STREAM]
    if draft.id not in stream:
        mark = {"internal": True} if _is_internal(graph, draft.namespace) else {}
        stream[draft.id] = {"node": draft.node, "text": "", **mark}
    stream[draft.id]["text"] += text


def _is_internal(graph: Any, ns: str) -> bool:
    for name in (part.partition(":")[0] for part in ns.split("|")):
        node = graph.nodes.get(name) if isinstance(graph, Pregel) else None
        if _INTERNAL.fullmatch(name) or (node and isinstance(node.bound, ToolNode)):
            return True
        graph = node and next(iter(node.subgraphs), None)
    return False
