"""Copying threads from any other saver, through the interface that all savers have."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import WRITES_IDX_MAP, BaseCheckpointSaver, CheckpointTuple

from headwater import ConfigError, Conflict
from headwater.ext._serialized import dump
from headwater.ext.graph_threads.segment import WholeCheckpoint
from headwater.ext.langgraph._checkpoints import (
    NO_TASK,
    PAST,
    NewCheckpoint,
    TranscriptRef,
    dump_writes,
    place_of,
)
from headwater.ext.langgraph._saver import HeadwaterSaver, as_names

_HAS_DELTA_HISTORY = hasattr(BaseCheckpointSaver, "get_delta_channel_history")


def copy_threads(
    source: BaseCheckpointSaver[Any],
    target: HeadwaterSaver,
    thread_ids: Iterable[str] | None = None,
) -> list[str]:
    """Copy threads (None: all) with their whole history; returns the ids of those that exist.

    The source is only read. Calling it again adds what is missing.

    Notes:
    - For a large database, pass the thread ids, because the PostgreSQL saver loads everything that
      it lists into memory.
    """

    def ask(method: str, **arguments: Any) -> Any:
        found = getattr(source, method)(**arguments)
        return [each.config for each in found] if method == "list" else found

    return _copy(ask, target, thread_ids)


async def acopy_threads(
    source: BaseCheckpointSaver[Any],
    target: HeadwaterSaver,
    thread_ids: Iterable[str] | None = None,
) -> list[str]:
    """:func:`copy_threads` through the asynchronous methods of ``source``."""
    loop, ended = asyncio.get_running_loop(), False

    async def answer(method: str, arguments: dict[str, Any]) -> Any:
        if ended:
            raise asyncio.CancelledError
        found = getattr(source, f"a{method}")(**arguments)
        return [each.config async for each in found] if method == "list" else await found

    def ask(method: str, **arguments: Any) -> Any:
        return asyncio.run_coroutine_threadsafe(answer(method, arguments), loop).result()

    try:
        return await asyncio.to_thread(_copy, ask, target, thread_ids)
    finally:
        ended = True


def _copy(ask: Callable[..., Any], target: object, thread_ids: Iterable[str] | None) -> list[str]:
    if not isinstance(target, HeadwaterSaver):
        raise ConfigError(f"the target must be a HeadwaterSaver, not {type(target).__name__}")
    copied = []
    for thread_id, configs in _threads(ask, thread_ids):
        configs.sort(key=lambda config: place_of(config)[2] or "")
        target._add_all(thread_id, map(partial(_read, ask, target), configs))
        copied.append(thread_id)
    return copied


def _threads(
    ask: Callable[..., Any], thread_ids: Iterable[str] | None
) -> Iterator[tuple[str, list[RunnableConfig]]]:
    for name in [None] if thread_ids is None else as_names(thread_ids):
        threads: dict[str, list[RunnableConfig]] = {}
        query = None if name is None else {"configurable": {"thread_id": name}}
        for config in ask("list", config=query):
            threads.setdefault(place_of(config)[0], []).append(config)
        yield from threads.items()


def _read(
    ask: Callable[..., Any], target: HeadwaterSaver, config: RunnableConfig
) -> tuple[WholeCheckpoint, dict[str, str]]:
    """A checkpoint of the source, and its labels."""
    saved: CheckpointTuple | None = ask("get_tuple", config=config)
    serde, (thread_id, ns, _) = target._serde, place_of(config)
    if saved is None:
        raise Conflict(f"thread {thread_id!r} was pruned while it was copied")
    first: RunnableConfig = {"configurable": {"thread_id": thread_id, "checkpoint_ns": ns}}
    parent = saved.parent_config or first
    if (place_of(parent)[2] or "").endswith(PAST):
        parent = first
    whole = NewCheckpoint(serde, parent, saved.checkpoint, saved.metadata, ()).whole()
    tasks: dict[str, list[tuple[str, Any]]] = {}
    for task_id, name, value in saved.pending_writes or ():
        tasks.setdefault(task_id, []).append((name, value))
    for n, (task_id, writes) in enumerate(tasks.items()):
        # Savers do not return task paths, only the order that follows from them.
        writes.sort(key=lambda write: write[0] in WRITES_IDX_MAP)
        whole.writes += dump_writes(serde, writes, task_id, "" if task_id == NO_TASK else f"{n:08}")
    for pointer in whole.info.pointers.values():
        entries = ask("get_transcript", config=config, ref=TranscriptRef(*pointer)).entries
        whole.transcripts[pointer[0]] = [(e.message_id, dump(serde, e.value)) for e in entries]
    # The source may have been pruned.
    if parent is first and whole.info.derived and _HAS_DELTA_HISTORY:
        pasts = ask("get_delta_channel_history", config=config, channels=whole.info.derived)
        whole.inherited = {
            name: (
                dump(serde, past["seed"]) if "seed" in past else None,
                [(task_id, dump(serde, value)) for task_id, _, value in past["writes"]],
            )
            for name, past in pasts.items()
        }
    return whole, target._labels_in(saved.metadata)
