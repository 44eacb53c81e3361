"""The outbox: children that an agent has spawned, and that may not have been started yet."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from hashlib import sha256
from typing import Any, NamedTuple

from headwater.state.model import Document
from headwater.state.runtime.entries import RUNTIME, RuntimeDraft, runtime_of

OUTBOX, VERSIONS, TRACES, RETRIES = "outbox", "versions", "traces", "retries"


class Spawn(NamedTuple):
    """The fields of a child's `StartRecord`, its task in the stored form, its state version, and
    the ``traceparent`` of the spawn. ``retry`` is 0 for its first run, and counts the others.
    """

    start: dict[str, Any]
    task: Any
    version: int | None
    trace: str = ""
    retry: int = 0


def spawns_of(document: Document) -> dict[str, Spawn]:
    """The outbox, by the child's id."""
    runtime = runtime_of(document)
    outbox, versions = runtime.get(OUTBOX, {}), runtime.get(VERSIONS, {})
    traces, retries = runtime.get(TRACES, {}), runtime.get(RETRIES, {})
    return {
        name: Spawn(start, task, versions.get(name), traces.get(name, ""), retries.get(name, 0))
        for name, (start, task) in outbox.items()
    }


def report_key(agent_id: str, round_: int = 0) -> str:
    """The key of a child's message to its parent; see `child_reports.py` for rounds."""
    key = f"child:{sha256(agent_id.encode()).hexdigest()[:32]}"
    return f"{key}:{round_}" if round_ else key


def unchanged(document: Document, spawns: Mapping[str, Spawn]) -> list[str]:
    """Those of some spawns that no retry has replaced in the outbox."""
    retries = runtime_of(document).get(RETRIES, {})
    return [name for name, spawn in spawns.items() if retries.get(name, 0) == spawn.retry]


def cross_off(draft: RuntimeDraft, agent_ids: Iterable[str]) -> None:
    """Remove children from the outbox. It goes as a whole with its last child, which tells the
    compactor that nothing is owed.
    """
    started = set(agent_ids)
    for name in (OUTBOX, VERSIONS, TRACES):
        held = runtime_of(draft.document).get(name, {})
        if held and held.keys() <= started:
            del draft.tool_contexts[RUNTIME][name]
            continue
        for agent_id in sorted(started & held.keys()):
            del draft.tool_contexts[RUNTIME][name][agent_id]
