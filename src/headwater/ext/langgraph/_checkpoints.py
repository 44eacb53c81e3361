"""Between LangGraph's checkpoints and their stored form, and the rules for adding one. No I/O.

A checkpoint whose ancestors are pruned inherits the writes of their delta channels. LangGraph's
Agent Server looks for those writes by following parents, and takes a missing parent for an empty
channel. So the saver presents them as one synthetic parent, ``ID:past``. Keeping the ancestors
could keep thousands of checkpoints. Writing the channel's value into the checkpoint would need the
channel's reducer, which a saver does not have.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from typing import Any

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import WRITES_IDX_MAP, Checkpoint, CheckpointTuple
from langgraph.checkpoint.serde.base import SerializerProtocol
from msgspec import DecodeError, msgpack, structs

from headwater import ConfigError, PointNotFound
from headwater.ext._common import incompatible, is_missing, require, upstream
from headwater.ext._serialized import dump, load
from headwater.ext.graph_threads.history import ThreadHistory
from headwater.ext.graph_threads.segment import (
    CheckpointInfo,
    Serialized,
    TaskWrite,
    TranscriptRow,
    WholeCheckpoint,
)

# Delta channels came with LangGraph 1.2, transcripts with 1.3.
_DeltaChannel = upstream("langgraph.channels:DeltaChannel", "langgraph")
_TranscriptChannel = upstream("langgraph.channels.transcript:TranscriptChannel", "langgraph")
_TranscriptConflict = upstream("langgraph.checkpoint.base:TranscriptConflictError", "langgraph")
Transcript, TranscriptEntry, TranscriptRef, _TranscriptWrite = (
    upstream(f"langgraph.checkpoint.serde.types:_Transcript{name}", "langgraph")
    for name in ("", "Entry", "Ref", "Write")
)

PAST = ":past"
"""After a checkpoint's id: the id of the parent that stands for its deleted ancestors."""

NO_TASK = "00000000-0000-0000-0000-000000000000"
"""The task id of the writes that a ``Command`` makes as a run's input."""

_DELTA_COUNTERS = "counters_since_delta_snapshot"
_DELTA_SNAPSHOT_CODE = 7  # of LangGraph's MessagePack extension
_INTERNAL_CHANNELS = ("__", "branch:", "join:")
_UUID_6 = r"[0-9a-f]{8}-[0-9a-f]{4}-6[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}"
is_generated_id = re.compile(_UUID_6).fullmatch


def place_of(config: RunnableConfig) -> tuple[str, str, str | None]:
    """Thread, namespace and checkpoint id."""
    given = config.get("configurable", {})
    if given.get("thread_id") is None:
        raise ConfigError("the config names no thread: pass {'configurable': {'thread_id': ...}}")
    id_ = given.get("checkpoint_id")
    return str(given["thread_id"]), given.get("checkpoint_ns") or "", str(id_) if id_ else None


def config_of(thread_id: str, ns: str, id_: str) -> RunnableConfig:
    """The config that names a checkpoint."""
    return {"configurable": {"thread_id": thread_id, "checkpoint_ns": ns, "checkpoint_id": id_}}


def is_in_run(config: RunnableConfig) -> bool:
    """Whether a running graph makes the call."""
    return "__pregel_runtime" in config.get("configurable", {})


def dump_writes(
    serde: SerializerProtocol, writes: Iterable[tuple[str, Any]], task_id: str, task_path: str
) -> list[TaskWrite]:
    """The writes of one task."""
    return [
        (task_path, task_id, WRITES_IDX_MAP.get(name, n), name, dump(serde, value))
        for n, (name, value) in enumerate(writes)
    ]


def load_tuple(
    serde: SerializerProtocol, thread_id: str, whole: WholeCheckpoint
) -> CheckpointTuple:
    """A stored checkpoint as LangGraph reads it."""
    info = whole.info
    metadata = load(serde, info.metadata)
    _check_readable(thread_id, whole, metadata)
    values = {name: load(serde, value) for name, value in whole.values.items()}
    values |= {name: TranscriptRef(*pointer) for name, pointer in info.pointers.items()}
    return CheckpointTuple(
        config_of(thread_id, info.ns, info.id),
        load(serde, info.body) | {"channel_values": values},
        metadata,
        config_of(thread_id, info.ns, info.parent) if info.parent else None,
        [(task, name, load(serde, value)) for _, task, _, name, value in whole.writes],
    )


def _check_readable(thread_id: str, whole: WholeCheckpoint, metadata: Mapping[str, Any]) -> None:
    """An older LangGraph would take a kind of channel that it lacks for empty, without an error."""
    if whole.info.pointers and is_missing(_TranscriptChannel):
        kind = "TranscriptChannel"
    elif is_missing(_DeltaChannel) and (
        metadata.get(_DELTA_COUNTERS) or any(map(_is_delta_snapshot, whole.values.values()))
    ):
        kind = "DeltaChannel"
    else:
        return
    problem = f"thread {thread_id!r} has a {kind}, which this LangGraph cannot read"
    raise incompatible(problem, "langgraph")


def _is_delta_snapshot(value: Serialized) -> bool:
    with suppress(DecodeError):
        return msgpack.decode(value[1], type=msgpack.Ext).code == _DELTA_SNAPSHOT_CODE
    return False


def has_past(whole: WholeCheckpoint) -> bool:
    """Whether its delta channels depend on what it has inherited from deleted ancestors."""
    return any(seed or writes for seed, writes in (whole.inherited or {}).values())


def load_past(serde: SerializerProtocol, thread_id: str, whole: WholeCheckpoint) -> CheckpointTuple:
    """What a checkpoint has inherited, as one parent. That is where LangGraph looks for it if a
    wrapper, such as the Agent Server's, does not forward ``get_delta_channel_history``.
    """
    info, pasts = whole.info, (whole.inherited or {}).items()
    seeds = {name: load(serde, seed) for name, (seed, _) in pasts if seed}
    content = {"channel_values": seeds, "channel_versions": {}, "versions_seen": {}}
    return CheckpointTuple(
        config_of(thread_id, info.ns, info.id + PAST),
        load(serde, info.body) | content | {"updated_channels": None},
        {"source": "loop", "step": load(serde, info.metadata).get("step", 0) - 1, "parents": {}},
        None,
        [(task, name, load(serde, value)) for name, (_, writes) in pasts for task, value in writes],
    )


def deleted_parent(thread_id: str) -> PointNotFound:
    """The error for continuing from a :func:`load_past`."""
    return PointNotFound(
        f"thread {thread_id!r}: that checkpoint was deleted by prune or delete_for_runs; "
        "continue from one in the thread's history"
    )


class NewCheckpoint:
    """The arguments of one ``put``, with what has changed serialized at once."""

    def __init__(
        self,
        serde: SerializerProtocol,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: Mapping[str, Any],
        changed: Collection[str],
    ) -> None:
        self._serde, self._config, self._metadata, self._changed = serde, config, metadata, changed
        self._thread_id, ns, parent = place_of(config)
        self._sibling = None
        """The checkpoint whose past it shares: a copy has the parent of its original."""
        if parent is not None and parent.endswith(PAST):
            self._sibling, parent = parent.removesuffix(PAST), None
        self._versions = checkpoint.get("channel_versions", {})
        body: dict[str, Any] = dict(checkpoint)
        self._values: dict[str, Any] = {}
        self._appends: dict[str, Any] = {}
        for name, value in body.pop("channel_values", {}).items():
            if type(value).__name__.lstrip("_").startswith("Transcript") and _is_upstream(value):
                require(TranscriptRef, _TranscriptWrite)
            if isinstance(value, TranscriptRef):
                value = _TranscriptWrite(value.transcript_id, value.head, value.head)
            (self._appends if isinstance(value, _TranscriptWrite) else self._values)[name] = value
        self._dumped = {k: dump(serde, v) for k, v in self._values.items() if k in changed}
        self._rows = {
            name: [(entry.message_id, dump(serde, entry.value)) for entry in append.entries]
            for name, append in self._appends.items()
        }
        root = (metadata.get("parents") or {}).get("") if ns else None
        self.info = CheckpointInfo(
            ns=ns,
            id=str(checkpoint["id"]),
            parent=None if parent == checkpoint["id"] else parent,
            body=dump(serde, body),
            metadata=dump(serde, metadata),
            root=str(root) if root else None,
            derived=[],
            versions={},
            pointers={name: (a.transcript_id, a.head) for name, a in self._appends.items()},
        )

    def check_not_late(self, history: ThreadHistory, had_checkpoints: bool) -> None:
        """Raise if it continues from a checkpoint that was deleted."""
        info = self.info
        if self._sibling is not None:
            if self._metadata.get("source") != "fork" or not history.find(info.ns, self._sibling):
                raise deleted_parent(self._thread_id)
            return
        if info.parent is None:
            # A subgraph may save before its root graph does, so a missing root proves nothing.
            is_late = info.root is not None and had_checkpoints and history.latest("") is None
        elif history.find(info.ns, info.parent) or history.find(*info.key):
            is_late = False
        else:
            begins_thread = is_in_run(self._config) and self._metadata.get("step") == -1
            is_late = bool(is_generated_id(info.parent)) and not begins_thread
        if is_late:
            raise PointNotFound(
                f"thread {self._thread_id!r} has no checkpoint {info.parent or info.root} to "
                "continue from: it was deleted, or never stored"
            )

    def whole(self, history: ThreadHistory | None = None) -> WholeCheckpoint:
        """All of it. Unchanged values come from its parent in ``history``; without a history, it
        has no transcripts.
        """
        values = dict(self._dumped)
        if history is not None and (found := history.find(self.info.ns, self.info.parent)):
            segment, parent = found
            for name, version in parent.info.versions.items():
                same = version is not None and version == self._versions.get(name)
                if same and name not in self._changed and name not in self._appends:
                    values[name] = segment.value(parent.values[name])
        values |= {k: dump(self._serde, v) for k, v in self._values.items() if k not in values}
        derived = {name for name in self._versions if not name.startswith(_INTERNAL_CHANNELS)}
        derived.update(self._metadata.get(_DELTA_COUNTERS) or ())
        info = structs.replace(
            self.info,
            derived=sorted(derived - values.keys() - self._appends.keys()),
            versions={name: self._versions.get(name) for name in values},
        )
        transcripts = self._transcripts(history) if history and self._appends else {}
        whole = WholeCheckpoint(info=info, values=values, transcripts=transcripts)
        if history is not None and self._sibling is not None:
            whole.inherited = history.past((info.ns, self._sibling), info.derived)
        return whole

    def _transcripts(self, history: ThreadHistory) -> dict[str, list[TranscriptRow]]:
        found: dict[str, list[TranscriptRow]] = {}
        stored = history.find(*self.info.key)
        for name, append in self._appends.items():
            rows = self._rows[name]
            _require(append, append.transcript_id not in found, "two channels write to it")
            has_ids = all(id_ and isinstance(id_, str) for id_, _ in rows)
            _require(append, has_ids, "an entry has no message id")
            own = history.transcript(self.info.ns, append.transcript_id)
            if stored is None:
                found[append.transcript_id] = self._rows_before(name, own, history) + rows
                continue
            same = stored[1].info.pointers.get(name) == self.info.pointers[name]
            _require(append, same, "the checkpoint is stored with another pointer")
            found[append.transcript_id] = own = own or []
            if [id_ for id_, _ in own[append.base : append.head]] != [id_ for id_, _ in rows]:
                raise _taken(append)
        return found

    def _rows_before(
        self, name: str, own: list[TranscriptRow] | None, history: ThreadHistory
    ) -> list[TranscriptRow]:
        """The rows that an append follows, if it keeps LangGraph's rules for transcripts."""
        append, ns = self._appends[name], self.info.ns
        base, origin, fork = append.base, append.parent_transcript_id, append.fork_seq
        in_order = [e.seq for e in append.entries] == list(range(base + 1, append.head + 1))
        _require(append, in_order and 0 <= base <= append.head, "entries do not lead to its head")
        _require(append, (origin is None) == (fork is None), "a fork needs a parent and a position")
        parent = history.find(ns, self.info.parent)
        heads = dict(parent[1].info.pointers.values()) if parent else {}
        shared = (history.transcript(ns, origin) or [])[:fork] if origin else []
        if own is None:
            _require(append, name in self._changed, "an unchanged channel names no stored one")
            _require(append, base == (fork or 0), "a new one begins at 0, or where it forks")
            reachable = origin is None or base <= heads.get(origin, -1)
            _require(append, reachable, "it forks from entries that the parent checkpoint lacks")
            return shared
        _require(append, own[: fork or 0] == shared, "it is not a fork of that parent")
        if name in self._changed:
            follows = heads.get(append.transcript_id) == base
            _require(append, follows, "its base is not the head in the parent checkpoint")
        else:
            _require(append, base == append.head <= len(own), "an unchanged channel adds entries")
        if append.entries and len(own) > base:
            raise _taken(append)
        return own[:base]


def _is_upstream(value: object) -> bool:
    return type(value).__module__.startswith("langgraph.")


def _require(append: Any, condition: bool, otherwise: str) -> None:
    if not condition:
        raise ValueError(f"transcript {append.transcript_id}: {otherwise}")


def _taken(append: Any) -> Exception:
    error: Exception = _TranscriptConflict(
        f"transcript {append.transcript_id} has other entries after {append.base}"
    )
    return error
