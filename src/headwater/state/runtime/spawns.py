"""The outbox: children that an agent has spawned, and that may not have been started yet."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from hashlib import sha256
from typing import Any, NamedTuple

from headwater.state.model import Document
from headwater.state.runtime.entries import RUNTIME, RuntimeDraft, runtime_of

OUTBOX, VERSIONS, TRACES, RETRIES = "outbox", "versions", "traces", "retries"


class Spawn(NamedTuple):
    """A child in the outbox."""

    start: dict[str, Any]
    """The fields of the child's `StartRecord`."""
    task: Any
    """The child's task, in its stored form."""
    version: int | None
    """The child's state version."""
    trace: str = ""
    """The W3C ``traceparent`` of the spawn."""
    retry: int = 0
    """0 for the child's first run, and n for its nth retry."""


def spawns_of(document: Document) -> dict[str, Spawn]:
    """The outbox, by the child's id."""
    runtime = runtime_of(document)
    versions = runtime.get(VERSIONS, {})
    traces = runtime.get(TRACES, {})
    retries = runtime.get(RETRIES, {})
    return {
        child: Spawn(
            start=start,
            task=task,
            version=versions.get(child),
            trace=traces.get(child, ""),
            retry=retries.get(child, 0),
        )
        for child, (start, task) in runtime.get(OUTBOX, {}).items()
    }


def report_key(agent_id: str, round_: int = 0) -> str:
    """The key of a child's message to its parent; see `child_reports.py` for rounds."""
    key = f"child:{sha256(agent_id.encode()).hexdigest()[:32]}"
    return f"{key}:{round_}" if round_ else key


def unchanged(document: Document, spawns: Mapping[str, Spawn]) -> list[str]:
    """The ids among ``spawns`` whose entry in the outbox has not been replaced by a retry.

    ``spawns`` have just been started. Only these ids may be crossed off, since a retry that was
    spawned meanwhile has yet to be started.
    """
    retries = runtime_of(document).get(RETRIES, {})
    return [child for child, spawn in spawns.items() if retries.get(child, 0) == spawn.retry]


def cross_off(draft: RuntimeDraft, agent_ids: Iterable[str]) -> None:
    """Remove started children from the outbox.

    The outbox itself is removed with its last child. That operation shows the compactor that no
    child is left to start.
    """
    started = set(agent_ids)
    for name in (OUTBOX, VERSIONS, TRACES):
        by_child = runtime_of(draft.document).get(name, {})
        if by_child and by_child.keys() <= started:
            del draft.tool_contexts[RUNTIME][name]
            continue
        for agent_id in sorted(started & by_child.keys()):
            del draft.tool_contexts[RUNTIME][name][agent_id]
