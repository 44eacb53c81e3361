"""The losses that ``restore-cluster --partial`` and ``rebuild --partial`` print."""

from __future__ import annotations

from typing import TYPE_CHECKING

from headwater.cli.output import say

if TYPE_CHECKING:
    from headwater.backup.restore.losses import Losses

_OF_AGENTS = {
    "outdated": "its newest changes; it is restored at an earlier version",
    "lost_inboxes": "messages in its inbox, and their keys; a repeated one may arrive twice",
    "lost_labels": "its last labels and status, so it runs even if it was stopped",
    "lost_history": "earlier versions or checkpoints",
}


def print_losses(found: Losses, *, lost: str) -> None:
    """One line for each. ``lost`` is the text for an agent that is gone."""
    from headwater.log.messages.source_progress import PROGRESS_PREFIX, source_of

    for field, text in {"lost": lost, **_OF_AGENTS}.items():
        for name in getattr(found, field):
            if not name.startswith(PROGRESS_PREFIX):
                say(f"lost: agent {name}: {text}")
    for name, children in found.lost_children.items():
        say(f"lost: agent {name}: its children {', '.join(children)}; awaited ones report an error")
    for name, ids in found.lost_calls.items():
        calls = f"the keys of its deferred calls {', '.join(map(str, ids))}"
        say(f"lost: agent {name}: {calls}; a caller that repeats one makes a new call")
    for name in found.lost_permits:
        say(f"lost: limit {name}: its latest permits, which no longer count against its rate")
    for name, offset in found.lost_progress.items():
        remedy = "to read lost records again, reset its consumer group"
        remedy = remedy if offset is None else f"it is read again from offset {offset}"
        kind, partition = source_of(name)
        say(f"lost: source {partition} for {kind}: its progress; {remedy}")
