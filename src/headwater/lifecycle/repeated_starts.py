"""Whether a start repeats the one that an agent has, or asks for something else."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from headwater.errors import AgentExists, StateTooNew
from headwater.recovery import Recovered, Recovery
from headwater.recovery.bulk import read_life
from headwater.state.migration_version import STATE_VERSION
from headwater.state.model import Document
from headwater.state.requests import RequestDigests, request_digests
from headwater.state.runtime.entries import runtime_of
from headwater.state.runtime.lifecycle import FIRST_TASK, start_of
from headwater.state.values.conversion import Stored, Types

Upgrade = Callable[[Recovered], Recovered]
"""``Migrations.upgraded`` of the caller's code."""


def first_task_entry(task: Any, document: Document, version: int | None, types: Types) -> list[Any]:
    """The entry `FIRST_TASK` for a start. One without a task adopts that of the state."""
    digests = request_digests(Stored(document["task"]) if task is None else task, types)
    return [*digests, version or 1]


def check_repetition(
    recovery: Recovery,
    found: Recovered,
    task: Any,
    labels: Mapping[str, str],
    upgrade: Upgrade | None,
) -> None:
    """Raise `AgentExists` if a start gives another task, or other labels, than the agent's first.
    A start of an older release has no digest, and is not compared.
    """
    document = found.agent.document
    if start_of(document) and FIRST_TASK not in runtime_of(document):
        return
    if task is not None and not _has_task(recovery.types, found, task, upgrade):
        what, advice = "another task", "Use a new id, or pass no task to continue that agent"
    elif labels and not _has_labels(recovery, found, labels):
        what, advice = "other labels", "Use a new id, or change the labels with set_labels()"
    else:
        return
    raise AgentExists(
        f"agent {found.agent_id!r} was started with {what}. That first request is stored, and "
        f"this one has changed nothing. {advice}"
    )


def _has_task(types: Types, found: Recovered, task: Any, upgrade: Upgrade | None) -> bool:
    types.store(task, ("task",))  # refuses what a first start would refuse
    given = request_digests(task, types)
    # An agent that a node's command has started has no entry. Its state's task counts instead.
    if first := runtime_of(found.agent.document).get(FIRST_TASK):
        plain, typed, version = first[:3]
        if given.matches(RequestDigests(plain, typed)):
            return True
        # Newer code repeats a start with the task in the form that its migrations give it.
        with suppress(StateTooNew):
            found = found if upgrade is None else upgrade(found)
        if found.agent.document["metadata"].get(STATE_VERSION, 1) == version:
            return False
    return given.matches(request_digests(Stored(found.agent.document["task"]), types))


def _has_labels(recovery: Recovery, found: Recovered, labels: Mapping[str, str]) -> bool:
    """Whether the agent was started with these labels, or has them now."""
    start = start_of(found.agent.document)
    if start is not None and labels.items() <= start.labels.items():
        return True
    return labels.items() <= read_life(recovery, found.agent_id).labels.items()
