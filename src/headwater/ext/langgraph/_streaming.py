"""Runs a hosted graph so that its models' tokens are changes of the agent's state."""

from __future__ import annotations

import re
from contextlib import aclosing
from types import SimpleNamespace
from typing import Any

from langchain_core.messages import AIMessage
from langgraph.prebuilt import ToolNode
from langgraph.pregel import Pregel

from headwater import WEAK, AsyncSession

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
    stream: Any = graph.astream(
        *given, stream_mode=["values", "messages"], subgraphs=True, **options
    )
    async with aclosing(stream) as parts:
        async for part in parts:
            if part["type"] == "messages":
                await _append(agent, graph, *part["data"])
            elif not part["ns"]:
                latest = part["data"]
                interrupts += part.get("interrupts", ())
    return SimpleNamespace(value=latest, interrupts=tuple(interrupts))


async def _append(
    agent: AsyncSession, graph: Any, message: object, metadata: dict[str, Any]
) -> None:
    if isinstance(message, AIMessage) and (token := str(message.text)):
        async with agent.change(level=WEAK) as state:
            stream, id_ = state.data[STREAM], str(message.id)
            if id_ not in stream:
                is_internal = _is_internal(graph, metadata.get("langgraph_checkpoint_ns", ""))
                mark = {"internal": True} if is_internal else {}
                stream[id_] = {"node": metadata.get("langgraph_node"), "text": "", **mark}
            stream[id_]["text"] += token


def _is_internal(graph: Any, ns: str) -> bool:
    for name in (part.partition(":")[0] for part in ns.split("|")):
        node = graph.nodes.get(name) if isinstance(graph, Pregel) else None
        if _INTERNAL.fullmatch(name) or (node and isinstance(node.bound, ToolNode)):
            return True
        graph = node and next(iter(node.subgraphs), None)
    return False
