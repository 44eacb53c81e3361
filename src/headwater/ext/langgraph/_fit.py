"""Whether a graph can continue from a checkpoint. LangGraph skips what it does not know. No I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Any

from langgraph.channels import LastValueAfterFinish, NamedBarrierValueAfterFinish
from langgraph.checkpoint.base import CheckpointTuple
from langgraph.checkpoint.serde.types import TASKS
from langgraph.graph import START
from langgraph.types import Send

from headwater.ext.graph_threads.segment import TaskWrite

_BRANCH, _JOIN, _PULL = "branch:to:", "join:", "__pregel_pull, "


def mismatches(
    saved: CheckpointTuple,
    writes: Collection[TaskWrite],
    nodes: Mapping[str, Any],
    channels: Mapping[str, Any],
) -> list[str]:
    """What would be skipped; ``writes`` are the stored form of the checkpoint's pending writes."""
    pending = [(name, value) for _, name, value in saved.pending_writes or ()]
    sends = [*saved.checkpoint["channel_values"].get(TASKS, ())]
    sends += [value for name, value in pending if name == TASKS]
    triggers = {*_triggers(saved), *(name for name, _ in pending)}.difference(channels)
    missing = {each.node for each in sends if isinstance(each, Send)}.difference(nodes)
    missing.update(name.removeprefix(_BRANCH) for name in triggers if name.startswith(_BRANCH))
    for path in {write[0] for write in writes if _PULL in write[0]}:
        name = path.partition(_PULL)[2]
        if not any(name == each or name.startswith(f"{each}, ") for each in nodes):
            missing.add(name.partition(", ")[0])
    found = [f"it has no node {name!r}" for name in sorted(missing)]
    found += [f"it has no {_join(name)}" for name in sorted(triggers) if name.startswith(_JOIN)]
    ran = {name for name in saved.checkpoint["versions_seen"] if not name.startswith("__")}
    is_other = saved.metadata.get("parents") and ran and ran.isdisjoint(nodes)
    if is_other and not found and not any(_triggers(saved)):
        found.append(f"a graph with the nodes {sorted(ran)} has finished this call")
    return [*found, *_deferrals(saved, channels), *_late_joins(saved, writes, nodes, channels)]


def _deferrals(saved: CheckpointTuple, channels: Mapping[str, Any]) -> Iterator[str]:
    """A deferred node's channel stores a pair: its value, and whether the node is due."""
    for name, value in saved.checkpoint["channel_values"].items():
        if name.startswith((_BRANCH, _JOIN)) and name in channels:
            defers = isinstance(channels[name], LastValueAfterFinish | NamedBarrierValueAfterFinish)
            is_pair = isinstance(value, list | tuple)
            is_due = is_pair and name.startswith(_BRANCH) and value[1]
            if defers != is_pair and not is_due:
                yield f"defer has changed for its node {name.rpartition(':')[2]!r}"


def _triggers(saved: CheckpointTuple) -> Iterator[str]:
    """The channels that hold work of this run. A checkpoint may have stale ones, too."""
    versions = {k: _number(v) for k, v in saved.checkpoint["channel_versions"].items()}
    began, newest = _beginning(saved), max(versions.values(), default=0)
    for name, value in saved.checkpoint["channel_values"].items():
        if name.startswith(_BRANCH):
            is_deferred = isinstance(value, list | tuple)
            if versions[name] >= (began if is_deferred else newest):
                yield name
        elif name.startswith(_JOIN) and versions[name] >= began:
            arrived = value[0] if isinstance(value, list | tuple) and value else value
            if arrived:
                yield name


def _late_joins(
    saved: CheckpointTuple,
    writes: Collection[TaskWrite],
    nodes: Mapping[str, Any],
    channels: Mapping[str, Any],
) -> Iterator[str]:
    """New joins that would wait for a node that has finished."""
    checkpoint, began = saved.checkpoint, _beginning(saved)
    written = {*checkpoint["channel_versions"], *(write[3] for write in writes)}
    finished = {path.partition(_PULL)[2] for path, _, index, *_ in writes if index >= 0}
    for node, seen in checkpoint["versions_seen"].items():
        if any(_number(version) > began for version in seen.values()):
            finished.add(node)
    for name, channel in channels.items():
        if name.startswith(_JOIN) and name not in written:
            for node in sorted(finished.intersection(getattr(channel, "names", ()), nodes)):
                if not nodes[node].error_handler_node:  # which would have run in its place
                    yield f"its new {_join(name)} would wait for {node!r}, which has run"


def _beginning(saved: CheckpointTuple) -> int:
    """The version of the current run's input."""
    checkpoint = saved.checkpoint
    is_unread = saved.metadata.get("source") == "input"
    versions = (
        checkpoint["channel_versions"] if is_unread else checkpoint["versions_seen"].get(START)
    )
    return _number((versions or {}).get(START, 0))


def _number(version: object) -> int:
    return int(str(version).partition(".")[0])


def _join(channel: str) -> str:
    starts, _, end = channel.removeprefix(_JOIN).rpartition(":")
    return f"edge from {starts.split('+')} to {end!r}"
