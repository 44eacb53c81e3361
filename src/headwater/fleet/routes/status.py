"""The status of an agent's life: one function for programs, the command line and the console."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from enum import StrEnum
from typing import TYPE_CHECKING

from msgspec.structs import replace

from headwater.errors import ConfigError, describe
from headwater.fleet.records import AgentMode, NodeMode, ProcessRole, Route, RouteStatus
from headwater.log.lifecycle.causes import QUEUED, is_cause
from headwater.log.lifecycle.entry import FAILED, NO_LIFE, Duty, LifeEntry, with_runtime
from headwater.log.lifecycle.rules import Situation
from headwater.log.snapshots.index_lists import LifeStage
from headwater.state.input_limits import as_list, check_length
from headwater.state.runtime.entries import runtime_of

if TYPE_CHECKING:
    from headwater.fleet.nodes import NodeProcess
    from headwater.log.fold import Head
    from headwater.state.model import Document


class LifeStatus(StrEnum):
    """Where an agent is in its life. Each member equals its text, such as ``"failed"``.

    Notes:
    - "done" and "failed" come from the log, so you see them as soon as ``result`` has reported the
      outcome.
    - A cancelled agent whose clean-up keeps raising is ``failing``, not ``cancelling``.
    - To judge a lease, the reader compares the owner's clock with its own. If the skew exceeds the
      lease, a live owner's agents appear as ``down`` or ``owner gone``.
    - Only nodes know that a kind has ``max_running``. So while no node runs the kind, a new agent
      in its queue is ``pending`` instead of ``waiting``.
    - ``hw.status`` loads no state, except just after a restore or during an upgrade. It reads the
      index, the newest 1,000 records of one partition of ``routes``, and the last 4 s of the
      owner's partition of ``heartbeats``: up to a minute, if the owner has so many waiting agents
      that it lists them in turn. For an agent without a recent route, the log tells the status. The
      call reads that partition of ``routes`` whole only if a node has given the agent back, or no
      compactor has written the index's lists.
    """

    PENDING = "pending"
    RUNNING = "running"
    WAITING = "waiting"
    FAILING = "failing"
    READ_ONLY = "read only"
    DOWN = "down"
    PAUSED = "paused"
    STOPPED = "stopped"
    QUARANTINED = "quarantined"
    DONE = "done"
    FAILED = "failed"
    CANCELLING = "cancelling"
    CANCELLED = "cancelled"
    OWNED = "owned"
    OWNER_GONE = "owner gone"
    IDLE = "idle"


_STAGES = {
    LifeStatus.WAITING: [LifeStage.ROUTED, LifeStage.ASLEEP],
    LifeStatus.DONE: [LifeStage.DONE],
    LifeStatus.FAILED: [LifeStage.FAILED],
    LifeStatus.CANCELLED: [LifeStage.FAILED],
    LifeStatus.CANCELLING: [LifeStage.ROUTED, LifeStage.ASLEEP],
    LifeStatus.OWNED: [LifeStage.OWNED, LifeStage.ROUTED],
    LifeStatus.OWNER_GONE: [LifeStage.OWNED],
    LifeStatus.IDLE: [LifeStage.IDLE],
}
STATUSES = {
    **{each: LifeStatus[each.name] for each in Situation if each.name in LifeStatus.__members__},
    Situation.OPEN: LifeStatus.OWNED,
    Situation.BORROWED: LifeStatus.OWNED,
    Situation.ABANDONED: LifeStatus.OWNER_GONE,
    Situation.QUEUED: LifeStatus.WAITING,
    Situation.LIMITED: LifeStatus.WAITING,
    Situation.SLEEPING: LifeStatus.WAITING,
    Situation.EXHAUSTED: LifeStatus.PAUSED,
}
"""The status of an agent in each situation."""
_ON_ITS_WAY = LifeStatus.PENDING, LifeStatus.RUNNING, LifeStatus.WAITING, LifeStatus.OWNED
"""A cancelled agent is "cancelling" in place of these. The others say what delays its clean-up."""

StatusLike = str | Iterable[str]
"""A `LifeStatus` or its text, or several of them."""


def situation_of(
    head: Head, life: LifeEntry, route: Route | None, owner: NodeProcess | None
) -> Situation:
    """The situation of an existing agent. ``owner`` is the process that owns it, if that is live.

    The log comes first, since a route follows it late; then the route; then the heartbeats.
    """
    if life.outcome:
        ended = Situation.FAILED if life.outcome == FAILED else Situation.DONE
        return Situation.CANCELLED if life.is_cancelled else ended
    found = _by_route(head, life, route, owner)
    return Situation.CANCELLING if life.is_cancelled and STATUSES[found] in _ON_ITS_WAY else found


def _by_route(
    head: Head, life: LifeEntry, route: Route | None, owner: NodeProcess | None
) -> Situation:
    if route is not None and life.has_start and not route.is_of_life(life.born_epoch, life.kind):
        route = None
    if route is None and not life.has_start:
        if not head.owned:
            return Situation.IDLE
        return Situation.ABANDONED if owner is None else Situation.OPEN
    if route is not None and route.status is RouteStatus.DONE:
        return _after_finishing(head, life, route, owner)
    if head.owned and is_program(owner):  # it also works on a stopped or paused agent
        return Situation.BORROWED
    if route is not None and route.status is not RouteStatus.RUNNING:
        return route.situation
    if route is not None and route.is_asleep and not head.owned:
        return Situation.SLEEPING
    return _by_owner(head.agent_id, owner) if head.owned else Situation.PENDING


def _after_finishing(
    head: Head, life: LifeEntry, route: Route, owner: NodeProcess | None
) -> Situation:
    """The situation of an agent that has no outcome, and whose route says DONE."""
    # Without a start, a node of format 3 may have ended the agent in ``routes`` alone.
    is_log_newer = life.has_start or (life.reopened > 0 and route.epoch < head.epoch)
    if is_log_newer and life.status == RouteStatus.RUNNING:  # it was reopened
        is_on_node = owner is not None and owner.beat.role is ProcessRole.NODE
        return _by_owner(head.agent_id, owner) if is_on_node else Situation.PENDING
    # With a start, an earlier version was restored, and waits for another start.
    return Situation.STOPPED if life.has_start else route.situation


def _by_owner(agent_id: str, owner: NodeProcess | None) -> Situation:
    """The situation of an agent that should run, and whose owner is a node or has died."""
    if owner is None or owner.mode is NodeMode.FENCED:
        return Situation.DOWN
    report = owner.agents.get(agent_id)
    if report is None or report.state is AgentMode.DONE:  # that report does not say how it ended
        return Situation.RUNNING
    is_retried = report.state is AgentMode.RUNNING and report.restarts > 0
    if is_retried or report.state is AgentMode.BACKING_OFF:
        return Situation.FAILING
    return Situation.LIMITED if is_cause(report.cause, QUEUED) else Situation[report.state.name]


def is_program(owner: NodeProcess | None) -> bool:
    """Whether an owner is live, and is not a node."""
    return owner is not None and owner.beat.role is not ProcessRole.NODE


def is_queued(
    route: Route | None,
    live: Iterable[NodeProcess],
    lacks_place: Callable[[Route], bool] = lambda _: False,
) -> bool:
    """Whether an agent without a node waits for a place, by its route or by a live node.
    ``lacks_place`` decides for a limited kind of which no heartbeat has reported a queue yet.
    """
    if route is None or not route.pending or route.needed_version:
        return False
    reports = [report for process in live if (report := process.kinds.get(route.kind))]
    counts = [each.queued for each in reports if each.queued is not None]
    if is_cause(route.cause, QUEUED):
        # An agent of a kind without limits was given back for lack of a thread, and needs a node.
        return bool(counts) or not reports
    return any(counts) or (bool(counts) and lacks_place(route))


def stages_of(statuses: Iterable[LifeStatus]) -> set[LifeStage]:
    """The stages at which agents can have these statuses."""
    return {stage for status in statuses for stage in _STAGES.get(status, [LifeStage.ROUTED])}


def needs_state(life: LifeEntry, route: Route | None) -> bool:
    """Whether only the state tells if and how a hosted agent has finished: its entry may be older
    than the route, or not yet complete for an agent of format 3.
    """
    if route is None or life.outcome:
        return False
    if life.has_start:
        return route.status is RouteStatus.DONE
    is_late = route.status is RouteStatus.DONE and life.status != RouteStatus.DONE
    return is_late or not life.kind or Duty.REVIEW in life.owed


def life_of(document: Document) -> LifeEntry:
    """What a state says about its agent's life. Only the log's entry has its status."""
    return replace(with_runtime(NO_LIFE, runtime_of(document)), status="")


def as_statuses(wanted: StatusLike) -> frozenset[LifeStatus]:
    """A filter; ``-`` and ``_`` stand for a space. "failed" includes "cancelled", so that it
    selects all agents that have ended without a result. Raises :class:`ConfigError`.
    """
    is_one = isinstance(wanted, str | bytes) or not isinstance(wanted, Iterable)
    found = frozenset(as_list([wanted] if is_one else wanted, "status", _as_status))
    return found | {LifeStatus.CANCELLED} if LifeStatus.FAILED in found else found


def _as_status(name: object) -> LifeStatus:
    text = check_length(name, "status") if isinstance(name, str) else ""
    key = text.upper().replace("-", "_").replace(" ", "_")
    if key not in LifeStatus.__members__:
        raise ConfigError(f"status must be one of {', '.join(LifeStatus)}, not {describe(name)}")
    return LifeStatus[key]
