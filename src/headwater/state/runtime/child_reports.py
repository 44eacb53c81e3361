"""The reports that a parent has taken from its children, so that a restore can have them resent.

========== ===========================================================================
awaited    for each child whose report was not taken, its round: 0 after the spawn, -n
           after its nth retry, or the version of the restore that owes the report again
failed     the children whose last report was taken, and had an error
retries    how often each child was spawned again with ``retry=True``
retry      of a child: the number of its last retry
topics     the topic of each child that does not report to ``children``
former     of a restored child: the outcome that it had reported
========== ===========================================================================

Each round has its own message key, so the inbox accepts one report per round, however many
processes send it. Format 3 has none of these entries; the inbox's keys then show what was taken.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from headwater.state.model import Document
from headwater.state.runtime.entries import RUNTIME, RuntimeDraft, runtime_of, set_runtime
from headwater.state.runtime.spawns import RETRIES, cross_off, report_key

AWAITED, TOPICS, FORMER = "awaited", "topics", "former"
FAILED_CHILDREN, RETRY = "failed", "retry"
USUAL_TOPIC = "children"


def round_of(parent: Document, child: str) -> int:
    """The round of the child's awaited report: 0 unless it follows a retry or a restore."""
    round_: int = runtime_of(parent).get(AWAITED, {}).get(child, 0)
    return round_


def owed_reports(parent: Document) -> dict[str, int]:
    """By child, the round of each report that is owed after a restore, and not yet taken."""
    awaited = runtime_of(parent).get(AWAITED, {})
    return {child: round_ for child, round_ in awaited.items() if round_ > 0}


def own_round(child: Document) -> int:
    """The round of the report that a child sends when it finishes: 0, or -n after its nth retry."""
    return -int(runtime_of(child).get(RETRY, 0))


def may_retry(parent: Document, child: str) -> bool:
    """Whether the child's last report was an error, and the parent awaits no further report.

    Only then does a spawn with ``retry=True`` run the child again.
    """
    runtime = runtime_of(parent)
    return child in runtime.get(FAILED_CHILDREN, ()) and child not in runtime.get(AWAITED, ())


def await_report(draft: RuntimeDraft, child: str, topic: str, *, is_retry: bool = False) -> None:
    """Record that a child was spawned or retried, and that its report is awaited on ``topic``."""
    runtime = runtime_of(draft.document)
    retry = runtime.get(RETRIES, {}).get(child, 0) + 1 if is_retry else 0
    if topic != USUAL_TOPIC or child in runtime.get(TOPICS, ()):
        put_entry(draft, TOPICS, child, topic)
    if is_retry:
        put_entry(draft, RETRIES, child, retry)
    put_entry(draft, AWAITED, child, -retry)


def put_entry(draft: RuntimeDraft, name: str, key: str, value: object) -> None:
    """Set one item of the runtime entry ``name``, which is a map. A missing entry is created."""
    if name not in runtime_of(draft.document):
        set_runtime(draft, name, {})
    draft.tool_contexts[RUNTIME][name][key] = value


def note_reports(draft: RuntimeDraft, taken: Iterable[tuple[str, str | None, Any]]) -> None:
    """Record the children's reports among ``taken`` messages, given as sender, key and payload."""
    reports = {
        sender: payload
        for sender, key, payload in taken
        if key and key.startswith(report_key(sender))
    }
    cross_off(draft, reports)  # a child that has reported has certainly started
    for child, payload in reports.items():
        if isinstance(payload, dict) and payload.get("error") is not None:
            put_entry(draft, FAILED_CHILDREN, child, True)
        elif child in runtime_of(draft.document).get(FAILED_CHILDREN, ()):
            del draft.tool_contexts[RUNTIME][FAILED_CHILDREN][child]
        if child in runtime_of(draft.document).get(AWAITED, ()):
            del draft.tool_contexts[RUNTIME][AWAITED][child]
