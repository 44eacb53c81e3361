"""What the stream of states delivers for an agent. No I/O."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field, replace
from typing import Literal

from headwater.errors import HeadwaterError, Unprovable
from headwater.fleet.records import RouteStatus
from headwater.log.fold import Head
from headwater.log.lifecycle.entry import FAILED, LifeDamage, LifeEntry
from headwater.recovery.recover import Recovered
from headwater.state.model import AgentState

LifecycleName = Literal[
    "active", "paused", "stopped", "quarantined", "cancelling", "done", "failed", "cancelled"
]
UNKNOWN_VERSION = -1

_HALTED: dict[str, LifecycleName] = {
    RouteStatus.PAUSED: "paused",
    RouteStatus.STOPPED: "stopped",
    RouteStatus.QUARANTINED: "quarantined",
    RouteStatus.DONE: "stopped",  # a restore has removed its outcome, so it waits for a start
}


@dataclass(frozen=True, slots=True, kw_only=True)
class StateItem:
    """An agent's newest state, or its deletion, as :meth:`Client.states` yields it.

    ``version`` never falls for an id, also across deletions and restores. A change of ``lifecycle``
    or ``labels`` keeps the version. ``kind`` is None unless nodes run the agent. ``updated_at`` is
    in ms since 1970, by the writer's clock. ``recovered`` has the proof of the state. ``position``
    is the offset in the agent's partition of ``events`` up to which the item is current.

    If the state cannot be proved or upgraded, ``error`` says why, and ``state`` raises that error.
    If not even the agent's version can be read, ``version`` is -1.
    """

    agent_id: str
    version: int
    updated_at: int = 0
    deleted: bool = False
    kind: str | None = None
    lifecycle: LifecycleName | None = None
    labels: dict[str, str] = field(default_factory=dict)
    position: int = 0
    error: HeadwaterError | None = None
    recovered: Recovered | None = field(default=None, repr=False, compare=False)

    @property
    def order(self) -> tuple[int, int]:
        """``version`` and ``position``. Of two items of an id, the one with the lower order is
        outdated, even if only its labels or its lifecycle are.
        """
        return self.version, self.position

    @property
    def state(self) -> AgentState | None:
        """A copy of the state, which the caller may modify; None after a deletion."""
        if self.error is not None:
            raise self.error.with_traceback(None)
        return None if self.recovered is None else self.recovered.state


def needs_state(item: StateItem) -> bool:
    """Whether an item from :func:`item_for` is incomplete."""
    return not item.deleted and item.error is None


def item_for(
    head: Head, life: LifeEntry, position: int, kinds: Collection[str]
) -> StateItem | None:
    """An agent's item without its state; None if a reader of ``kinds`` (empty: all) gets none."""
    if not head.sequence:  # an id that only has labels
        return None
    item = StateItem(
        agent_id=head.agent_id, version=head.version, updated_at=head.updated_at, position=position
    )
    if head.deleted:
        return replace(item, deleted=True)
    if life.damage == LifeDamage.FOUND and not life.kind:  # its repair writes the entry again
        error = Unprovable(f"agent {head.agent_id!r}: the index entry of its lifecycle is damaged")
        return replace(item, error=error)
    if not kinds or life.kind in kinds:
        labels = dict(life.labels)
        return replace(item, kind=life.kind or None, lifecycle=lifecycle_of(life), labels=labels)
    if any(kind in kinds for kind in life.former_kinds):
        return replace(item, deleted=True, kind=life.kind)
    if life.born_version:
        # The reader may have missed the deletion before this life. Its own version orders it after
        # the former agent, and before the present one.
        return replace(item, deleted=True, version=life.born_version, updated_at=0)
    return None


def lifecycle_of(life: LifeEntry) -> LifecycleName:
    """What the log knows of an existing agent. ``hw.status`` also needs heartbeats."""
    if life.outcome and life.is_cancelled:
        return "cancelled"
    if life.outcome == FAILED:
        return "failed"
    if life.outcome or life.is_finished:
        return "done"
    return _HALTED.get(life.status, "cancelling" if life.is_cancelled else "active")
