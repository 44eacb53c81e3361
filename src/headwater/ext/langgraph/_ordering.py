"""Keeps a thread in one order when runs overlap, or a worker's clock is wrong.

The latest checkpoint is the one with the highest id, and LangGraph makes ids from the clock. Two
rules keep a turn from being hidden:

- A process that has read a thread makes only higher ids from then on, as with a Lamport clock.
- A run continues the latest checkpoint or is refused, unless it has asked for a branch by naming a
  checkpoint.

The log's order cannot replace the ids, because LangGraph's replay of subgraphs and older releases
compare them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import CheckpointTuple
from langgraph.checkpoint.base import id as checkpoint_ids
from langgraph.checkpoint.serde.base import SerializerProtocol
from langgraph.checkpoint.serde.types import INTERRUPT, RESUME

from headwater import ConfigError, Conflict
from headwater.ext._serialized import load
from headwater.ext.graph_threads.history import ThreadHistory
from headwater.ext.graph_threads.segment import CheckpointInfo, Serialized, TaskWrite
from headwater.ext.langgraph._checkpoints import NO_TASK, is_generated_id, is_in_run, place_of

_BRANCH = "__pregel_headwater_branch"
"""In ``configurable`` of a run that has named a checkpoint. LangGraph passes it on to each write of
that run, and hides keys with this prefix from its streams."""
_REPLAY = "__pregel_replay_state"
"""In ``configurable`` of a subgraph whose caller replays an earlier checkpoint."""
_ID_COUNTER = "_last_v6_timestamp"
_LAST_ID_TIME = 0xF << 56
"""In the year 5000. Later ids are not from a clock, and following them could overflow."""

_refused_calls: deque[tuple[object, str]] = deque(maxlen=1000)
"""The `_run_of` of the last subgraphs that were refused."""


class _AddressedId(str):
    """The id of a checkpoint that was asked for by id. LangGraph passes it back as the parent of
    the next one, which is then a deliberate fork, not a race.
    """

    __slots__ = ()


def follow_ids(highest_id: str) -> None:
    """Make this process's next checkpoint ids higher than one that it has read.

    LangGraph keeps the time of its last id, and counts on from it while the clock is behind. If a
    version lacks that variable, :func:`check_follows_parent` refuses the checkpoint instead.
    """
    if is_generated_id(highest_id):
        time = checkpoint_ids.UUID(highest_id).time
        if (getattr(checkpoint_ids, _ID_COUNTER, None) or 0) < time < _LAST_ID_TIME:
            setattr(checkpoint_ids, _ID_COUNTER, time)


def as_addressed(saved: CheckpointTuple, asked: RunnableConfig) -> CheckpointTuple:
    """Mark a checkpoint that its reader has chosen, so that continuing it makes a branch."""
    place = saved.config["configurable"]
    marks: dict[str, Any] = {"checkpoint_id": _AddressedId(place["checkpoint_id"])}
    if is_in_run(asked):
        marks[_BRANCH] = True
    return saved._replace(config={"configurable": place | marks})


def as_listed(saved: CheckpointTuple, asked: RunnableConfig | None) -> CheckpointTuple:
    """In a replay, a subgraph chooses its checkpoint from a list."""
    return as_addressed(saved, asked) if asked and _is_replay(asked) else saved


def _is_replay(config: RunnableConfig) -> bool:
    return bool(config.get("configurable", {}).get(_REPLAY))


def _is_branch(config: RunnableConfig) -> bool:
    return _BRANCH in config["configurable"] or _is_replay(config)


def is_continuation(config: RunnableConfig, metadata: Mapping[str, Any]) -> bool:
    """Whether a run or ``update_state`` has made a checkpoint from the one that it has read. The
    caller of any other ``put``, and of a copy, has chosen the parent.
    """
    source = metadata.get("source")
    if is_in_run(config):
        return source != "fork"
    # An update of an empty thread is its first step.
    has_read = place_of(config)[2] is not None or metadata.get("step") in (-1, 0)
    return has_read and source in ("update", "input")


def check_follows_parent(config: RunnableConfig, info: CheckpointInfo) -> None:
    """Raise if a new checkpoint would sort before its parent, and so never be the latest."""
    parent = info.parent or ""
    if info.id < parent and is_generated_id(info.id) and is_generated_id(parent):
        raise ConfigError(
            f"thread {place_of(config)[0]!r}: checkpoint {info.id} is older than its parent, and "
            "is not stored; this machine's clock, or that of the last writer, is wrong"
        )


def check_no_rival(config: RunnableConfig, info: CheckpointInfo, history: ThreadHistory) -> None:
    """Raise if a new checkpoint would hide what another run has stored meanwhile."""
    is_fork = isinstance(config["configurable"].get("checkpoint_id"), _AddressedId)
    if is_fork or history.find(*info.key):
        return
    if info.parent is not None and history.find(info.ns, info.parent) is None:
        return  # it begins anew, under an id that its caller has chosen
    if _is_branch(config):  # any number of branches may grow side by side
        has_rival = info.parent is not None and history.child(info.ns, info.parent) is not None
    else:
        has_rival = history.latest(info.ns) != info.parent
    if has_rival:
        raise _overlap(config)


def check_no_rival_writes(
    config: RunnableConfig, writes: Sequence[TaskWrite], history: ThreadHistory
) -> None:
    """Raise if a task's writes to a delta channel would mix with those of another run.

    Such a channel is rebuilt from the writes on a checkpoint's ancestors. A run stores them before
    its next checkpoint, so a child that is there already is another run's.
    """
    _, ns, id_ = place_of(config)
    if _is_branch(config) or (found := history.find(ns, id_)) is None:
        return
    segment, entry = found
    info = entry.info
    child = None if history.latest(ns) == info.id else history.child(ns, info.id)
    for _, task, index, channel, value in writes:
        if child is not None and channel in child.derived:
            raise _overlap(config)
        # Of two runs of one task, only the first one's writes are kept.
        is_replayed = channel in info.derived and task != NO_TASK
        if is_replayed and segment.written(info.key, task, index) not in (None, value):
            raise _overlap(config)


def check_no_rival_answer(
    config: RunnableConfig,
    writes: Sequence[TaskWrite],
    history: ThreadHistory,
    serde: SerializerProtocol,
) -> None:
    """Raise if a task that asks again would replace another run's answer to its last question.
    No checkpoint follows, which would have been refused.
    """
    by_channel = {write[3]: write for write in writes}
    if _is_branch(config) or not {INTERRUPT, RESUME} <= by_channel.keys():
        return
    _, task, index, _, answers = by_channel[RESUME]
    found = history.find(*place_of(config)[1:])
    stored = found[0].written(found[1].info.key, task, index) if found else None
    if stored is not None and _replaces(answers, stored, serde):
        raise _overlap(config)


def _replaces(answers: Serialized, stored: Serialized, serde: SerializerProtocol) -> bool:
    """Whether a task's list of answers has neither grown nor stayed the same."""
    new, old = load(serde, answers), load(serde, stored)
    return answers != stored and len(new) <= len(old) and new != old


def check_no_refused_call(config: RunnableConfig, writes: Sequence[TaskWrite]) -> None:
    """Raise if a task passes on the question of a subgraph that was refused. LangGraph drops the
    errors of a subgraph's writes when it ends with a question, and the run would return.
    """
    asks = any(write[3] == INTERRUPT for write in writes)
    if asks and not place_of(config)[1] and (run := _run_of(config)) in _refused_calls:
        _refused_calls.remove(run)
        raise _overlap(config)


def _run_of(config: RunnableConfig) -> tuple[object, str]:
    """What a run's graphs share, and their thread. LangGraph 1.0 has no such object."""
    runtime = config["configurable"].get("__pregel_runtime")
    return getattr(runtime, "control", None) or object(), place_of(config)[0]


def _overlap(config: RunnableConfig) -> Conflict:
    """The error for a refused write. It is noted for :func:`check_no_refused_call`."""
    thread_id, ns, _ = place_of(config)
    if ns:
        _refused_calls.append(_run_of(config))
    rival = f"another run or a parallel call of the subgraph {ns!r}" if ns else "another run"
    return Conflict(
        f"thread {thread_id!r}: {rival} has continued it meanwhile, so this run is refused; look "
        "at the thread's state, and invoke the graph again"
    )
