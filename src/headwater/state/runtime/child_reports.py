"""Which reports of its children a state has taken, so that a restore can owe them again.

========== ===========================================================================
awaited    for each child whose report was not taken, its round: 0 after the spawn, -n
           after its nth retry, or the version of the restore that owes the report again
failed     the children whose last report was taken, and had an error
retries    how often each child was spawned again with ``retry=True``
retry      of a child: the number of its last retry
topics     the topic of each child that reports to another one than ``children``
former     of a restored child: the outcome that it had reported
========== ===========================================================================

Each round has a message key of its own, so the inbox takes one report of it from any number of
senders. Format 3 keeps none of these entries; then the keys in the inbox tell what was taken.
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
    """0 unless the report is that of a retry, or a restore owes it."""
    found: int = runtime_of(parent).get(AWAITED, {}).get(child, 0)
    return found


def owed_reports(parent: Document) -> dict[str, int]:
    """The round of each report that a restore owes, until it is taken."""
    return {child: n for child, n in runtime_of(parent).get(AWAITED, {}).items() if n > 0}


def own_round(child: Document) -> int:
    """The round in which a child reports by itself."""
    return -int(runtime_of(child).get(RETRY, 0))


def may_retry(parent: Document, child: str) -> bool:
    """Whether the parent has taken an error of this child, and awaits nothing else of it."""
    runtime = runtime_of(parent)
    return child in runtime.get(FAILED_CHILDREN, ()) and child not in runtime.get(AWAITED, ())


def await_report(draft: RuntimeDraft, child: str, topic: str, *, is_retry: bool = False) -> None:
    """Note a spawn."""
    runtime = runtime_of(draft.document)
    retry = runtime.get(RETRIES, {}).get(child, 0) + 1 if is_retry else 0
    if topic != USUAL_TOPIC or child in runtime.get(TOPICS, ()):
        put_entry(draft, TOPICS, child, topic)
    if is_retry:
        put_entry(draft, RETRIES, child, retry)
    put_entry(draft, AWAITED, child, -retry)


def put_entry(draft: RuntimeDraft, name: str, child: str, value: object) -> None:
    """Set a child's value in the entry ``name``."""
    if name not in runtime_of(draft.document):
        set_runtime(draft, name, {})
    draft.tool_contexts[RUNTIME][name][child] = value


def note_reports(draft: RuntimeDraft, taken: Iterable[tuple[str, str | None, Any]]) -> None:
    """Note the reports among messages that were taken, given by sender, key and payload."""
    reports = {who: said for who, key, said in taken if key and key.startswith(report_key(who))}
    cross_off(draft, reports)
    for child, payload in reports.items():
        if isinstance(payload, dict) and payload.get("error") is not None:
            put_entry(draft, FAILED_CHILDREN, child, True)
        elif child in runtime_of(draft.document).get(FAILED_CHILDREN, ()):
            del draft.tool_contexts[RUNTIME][FAILED_CHILDREN][child]
        if child in runtime_of(draft.document).get(AWAITED, ()):
            del draft.tool_contexts[RUNTIME][AWAITED][child]
