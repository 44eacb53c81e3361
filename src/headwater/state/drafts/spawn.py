"""``state.spawn``: a new child in the outbox, or the check that a spawn repeats an earlier one.

The *outbox* is the part of the parent's state that lists the children which may not have been
started yet. So a child starts only if the change that spawns it counts.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Protocol

from headwater.errors import AgentExists, ChangeRejected, ConfigError, describe
from headwater.state.ids import IdLike, as_id, check_not_own
from headwater.state.requests import RequestDigests, request_digests
from headwater.state.runtime.child_reports import (
    TOPICS,
    USUAL_TOPIC,
    await_report,
    may_retry,
    put_entry,
)
from headwater.state.runtime.entries import RuntimeDraft, reinstate_runtime, runtime_of
from headwater.state.runtime.lifecycle import (
    CHILDREN,
    KindLike,
    LabelsLike,
    StartRecord,
    as_labels,
    former_names,
    is_cleaning,
    is_failing,
    kind_name,
    state_version_of,
)
from headwater.state.runtime.spawns import OUTBOX, RETRIES, VERSIONS
from headwater.state.values.conversion import Types

REQUESTS = "requests"
"""The runtime entry with the request of each child, by id, as ``[plain, typed, labels]``.

The first two are the `RequestDigests` of its task and of its retries' tasks. The third is the
digest of its labels. Releases before 0.13.0 did not write this entry.
"""
_LONGEST_TOPIC = 200


class SpawnDraft(RuntimeDraft, Protocol):
    """What a spawn needs of a `Recorder`."""

    types: Types


def spawn(
    draft: SpawnDraft,
    agent_id: IdLike,
    kind: KindLike,
    task: Any,
    labels: LabelsLike | None,
    topic: str,
    *,
    retry: bool,
) -> str:
    """Start a child, retry it, or check a repeated spawn; see ``StateView.spawn``."""
    start = StartRecord(kind_name(kind), as_labels(labels), topic=as_id(topic, "topic"))
    child = check_not_own(agent_id)
    if len(start.topic.encode()) > _LONGEST_TOPIC:
        raise ConfigError(f"the topic of a child has at most {_LONGEST_TOPIC} bytes")
    if not isinstance(retry, bool):
        raise ConfigError(f"retry must be True or False, not {describe(retry)}")
    draft.types.store(task, ("task",))  # refuses a task that has no digest
    digests = request_digests(task, draft.types)
    labels_digest = request_digests(start.labels, draft.types).plain if start.labels else b""
    reinstate_runtime(draft)
    runtime = runtime_of(draft.document)
    earlier = runtime.get(REQUESTS, {}).get(child)

    if child not in runtime.get(CHILDREN, ()):
        add_child(draft, child, start, task, state_version_of(kind))
        put_entry(draft, REQUESTS, child, [*digests, labels_digest])
    elif retry and may_retry(draft.document, child):
        add_child(draft, child, start, task, state_version_of(kind))
        if earlier is not None:
            # A step may repeat the first spawn as well as this one, so both must match later.
            plain, typed, earlier_labels = earlier[:3]
            both_tasks = digests.union(RequestDigests(plain, typed))
            put_entry(draft, REQUESTS, child, [*both_tasks, earlier_labels])
    elif earlier is not None:
        # A repetition changes nothing, but it must be the same request.
        plain, typed, earlier_labels = earlier[:3]
        if runtime[CHILDREN][child] not in (start.kind, *former_names(kind)):
            raise _other_request(child, "another kind")
        if labels_digest and labels_digest != earlier_labels:
            raise _other_request(child, "other labels")
        if not retry:  # the task and topic of a retry apply only if the child has failed
            _check_topic(runtime, child, start.topic)
            if task is not None and not digests.matches(RequestDigests(plain, typed)):
                raise _other_request(child, "another task")
    return child


def add_child(
    draft: RuntimeDraft, child: str, start: StartRecord, task: Any, version: int | None
) -> None:
    """Put a child into the outbox. For one that was spawned before, this is a retry.

    ``version`` is the state version with which the child begins; None if its class has no
    migrations.
    """
    if is_cleaning(draft.document):
        outcome = "failed" if is_failing(draft.document) else "cancelled"
        raise ChangeRejected(f"a {outcome} agent spawns no children; use hw.start() instead")
    earlier_kind = runtime_of(draft.document).get(CHILDREN, {}).get(child)
    put_entry(draft, OUTBOX, child, [start._asdict(), task])
    put_entry(draft, CHILDREN, child, earlier_kind or start.kind)
    if version is not None:
        put_entry(draft, VERSIONS, child, version)
    await_report(draft, child, start.topic, is_retry=earlier_kind is not None)


def _check_topic(runtime: Mapping[str, Any], child: str, topic: str) -> None:
    # A retry may have changed the topic of the first spawn.
    is_retried = child in runtime.get(RETRIES, ())
    if not is_retried and topic != runtime.get(TOPICS, {}).get(child, USUAL_TOPIC):
        raise _other_request(child, "another topic")


def _other_request(child: str, what: str) -> AgentExists:
    return AgentExists(
        f"child {child!r} was spawned with {what}. That first request is stored, and this one has "
        "changed nothing. Give each child its own id, or spawn only if the id is not in "
        "state.children"
    )
