"""Which reports of its children a state has taken, so that a restore can owe them again.

========== ===========================================================================
awaited    for each child whose report was not taken, its round: 0 after the spawn, or
           the version of the restore that owes the report again
topics     the topic of each child that reports to another one than ``children``
former     of a restored child: the outcome that it had reported
========== ===========================================================================

Each round has a message key of its own, so the inbox takes one report of it from any number of
senders. Format 3 keeps none of these entries; then the keys in the inbox tell what was taken.
"""

from __future__ import annotations

from collections.abc import Iterable

from headwater.state.model import Document
from headwater.state.runtime import RUNTIME, RuntimeDraft, runtime_of, set_runtime
from headwater.state.spawns import cross_off, report_key

AWAITED, TOPICS, FORMER = "awaited", "topics", "former"
USUAL_TOPIC = "children"


def round_of(parent: Document, child: str) -> int:
    """0 unless a restore owes the parent this child's report."""
    found: int = runtime_of(parent).get(AWAITED, {}).get(child, 0)
    return found


def owed_reports(parent: Document) -> dict[str, int]:
    """The round of each report that a restore owes, until it is taken."""
    return {child: n for child, n in runtime_of(parent).get(AWAITED, {}).items() if n}


def await_report(draft: RuntimeDraft, child: str, topic: str) -> None:
    """Note a spawn."""
    entries = {AWAITED: 0} if topic == USUAL_TOPIC else {AWAITED: 0, TOPICS: topic}
    for name, value in entries.items():
        if name not in runtime_of(draft.document):
            set_runtime(draft, name, {})
        draft.view.tool_contexts[RUNTIME][name][child] = value


def note_reports(draft: RuntimeDraft, taken: Iterable[tuple[str, str | None]]) -> None:
    """Note the reports among messages that were taken, given by sender and key."""
    children = [sender for sender, key in taken if key and key.startswith(report_key(sender))]
    cross_off(draft, children)
    for child in children:
        if child in runtime_of(draft.document).get(AWAITED, ()):
            del draft.view.tool_contexts[RUNTIME][AWAITED][child]
