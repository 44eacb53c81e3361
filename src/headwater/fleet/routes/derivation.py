"""What ``routes`` should hold for a life, and what it holds that the log has not seen. Pure.

An agent has up to three records there: its route, its labels, and the mark of a message that is set
aside. One with the header `DERIVED` repeats the log; any other is an act, as all of format 3 are.
Labels, and the route of a finished agent, may be missing. A sleeping agent has no route.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from headwater.concurrency.clock import wall_ms
from headwater.fleet.records import ASLEEP_REASON, Route, RouteStatus
from headwater.fleet.routes.table import DERIVED as DERIVED
from headwater.fleet.routes.table import LABELS, SET_ASIDE
from headwater.fleet.routes.table import labels_in as labels_in
from headwater.kafka.produce.writer import Headers
from headwater.log.fold import Head
from headwater.log.lifecycle.causes import ASLEEP, FAILED_OUTCOME, Cause, is_cause
from headwater.log.lifecycle.entry import FAILED, LifeEntry, LifeNote, StatusNote

DERIVED_HEADERS: Headers = [(DERIVED, b"")]
FAILED_REASON = "it has failed"
"""The reason in the route, which says DONE, of an agent that returned ``Failed``."""


def route_without_node(
    key: str, kind: str, status: RouteStatus, epoch: int, reason: str, cause: Cause | None = None
) -> Route:
    """A route that any claim after ``epoch`` supersedes."""
    return Route(
        agent_id=key,
        kind=kind,
        node_id="",
        epoch=epoch,
        status=status,
        reason=reason,
        cause=cause,
        updated_at=wall_ms(),
    )


def labels_record(agent_id: str, labels: Mapping[str, str]) -> Route | None:
    """The record with an agent's labels; None if there are none."""
    text = msgspec.json.encode(labels).decode()
    return (
        route_without_node(LABELS + agent_id, "", RouteStatus.STOPPED, 0, text) if labels else None
    )


def set_aside_record(agent_id: str, kind: str) -> Route:
    """The mark of a message that is set aside."""
    return route_without_node(SET_ASIDE + agent_id, kind, RouteStatus.STOPPED, 0, "{}")


def agent_of(key: str) -> str:
    """The agent that a key of ``routes`` is about."""
    return key.removeprefix(SET_ASIDE).removeprefix(LABELS)


def status_note(route: Route, *, by_owner: bool = False) -> LifeNote:
    """The act that a route repeats."""
    status = StatusNote(
        kind=route.kind,
        status=route.status.value,
        epoch=route.epoch,
        reason=route.reason,
        cause=route.cause,
        by_owner=by_owner,
    )
    return LifeNote(at=route.updated_at, status=status)


def derived_routes(agent_id: str, life: LifeEntry, epoch: int) -> dict[str, Route | None]:
    """An agent's three records by key; None for one that should not exist. The route has no node;
    ``epoch`` is that of the agent's head.
    """
    route = None
    if life.kind and life.sleep is None:
        route = route_without_node(agent_id, life.kind, _status(life), epoch, *_why(life))
    mark = set_aside_record(agent_id, life.kind) if life.has_set_aside else None
    labels = labels_record(agent_id, life.labels)
    return {agent_id: route, LABELS + agent_id: labels, SET_ASIDE + agent_id: mark}


def resting_route(head: Head, life: LifeEntry) -> Route | None:
    """In place of the route of an agent that has finished or sleeps; None for any other, and for
    one whose entry has a damaged status.
    """
    is_asleep = life.has_status and life.sleep is not None and life.sleep.holds(head)
    if not (head.exists and (life.is_finished or is_asleep)):
        return None
    reason, cause = (ASLEEP_REASON, ASLEEP) if is_asleep else _why(life)
    return Route(
        agent_id=head.agent_id,
        kind=life.kind,
        node_id=head.node_id,
        incarnation=head.incarnation,
        epoch=head.epoch,
        status=_status(life),
        reason=reason,
        cause=cause,
        updated_at=head.updated_at,
        lease_ms=head.lease_ms,
    )


def _status(life: LifeEntry) -> RouteStatus:
    return RouteStatus.DONE if life.outcome else RouteStatus(life.status)


def _why(life: LifeEntry) -> tuple[str, Cause | None]:
    if not life.outcome:
        return life.reason, life.cause
    return (FAILED_REASON, FAILED_OUTCOME) if life.outcome == FAILED else ("", None)


def _belongs(route: Route, life: LifeEntry) -> bool:
    """A derived route has the head's epoch, which is the deletion's until the first claim."""
    is_unclaimed = not route.node_id and route.epoch == life.born_epoch
    return is_unclaimed or route.is_of_life(life.born_epoch, life.kind)


def _agrees(route: Route | None, life: LifeEntry) -> bool:
    if route is None or not life.kind or life.sleep is not None:
        return route is None and not life.needs_route
    if life.outcome and is_cause(route.cause, FAILED_OUTCOME) != (life.outcome == FAILED):
        return False
    is_kind = route.kind == life.kind or bool(life.outcome)
    return _belongs(route, life) and route.status is _status(life) and is_kind


class _Act(NamedTuple):
    record: Route | None
    at: int


class RecordedRoutes:
    """The records of ``routes``, to be compared with lives. One thread adds to it."""

    def __init__(self) -> None:
        self._current: dict[str, Route] = {}
        self._acts: dict[str, _Act] = {}
        self._shadowed: set[str] = set()
        """Keys whose last record, which compaction keeps, has an outdated epoch."""

    def take(self, key: str, record: Route | None, *, is_derived: bool, at: int) -> None:
        """Apply a record or a tombstone, with its time in ms since 1970."""
        known = self._current.get(key)
        if record is not None and known is not None and record.epoch < known.epoch:
            self._shadowed.add(key)
            return
        self._shadowed.discard(key)
        if record is None:
            self._current.pop(key, None)
        else:
            self._current[key] = record
        if not (record or key.startswith(LABELS)):
            self._acts.pop(key, None)  # only a DELETE ends a life
        elif not is_derived:
            self._acts[key] = _Act(record, record.updated_at if record else at)

    def agents(self) -> list[str]:
        """Those with a record, or with an act that may be unseen."""
        return list(dict.fromkeys(map(agent_of, (*self._current, *self._acts))))

    def spare(self, agent_id: str, life: LifeEntry) -> list[str]:
        """Of a settled agent: the keys of the records that no process needs."""
        keys = [agent_id, LABELS + agent_id] if life.is_finished else [LABELS + agent_id]
        return [key for key in keys if key in self._current]

    def of(self, agent_id: str) -> RecordedRoutes:
        """A copy with the records of one agent."""
        copy, keys = RecordedRoutes(), {agent_id, LABELS + agent_id, SET_ASIDE + agent_id}
        copy._current = {key: self._current[key] for key in keys if key in self._current}
        copy._acts = {key: self._acts[key] for key in keys if key in self._acts}
        copy._shadowed = keys & self._shadowed
        return copy

    def settle(self, agent_id: str, life: LifeEntry) -> bool:
        """Whether the records are those of this life. If so, their acts are forgotten."""
        if self._status_act(agent_id, life) or self._labels_act(agent_id, life):
            return False
        if self._differing(agent_id, life):
            return False
        for key in (agent_id, LABELS + agent_id, SET_ASIDE + agent_id):
            self._acts.pop(key, None)
        return True

    def _differing(self, agent_id: str, life: LifeEntry) -> list[str]:
        get, labels, mark = self._current.get, LABELS + agent_id, SET_ASIDE + agent_id
        agreeing = {
            agent_id: _agrees(get(agent_id), life) and agent_id not in self._shadowed,
            labels: labels not in self._current or labels_in(get(labels)) == life.labels,
            mark: (mark in self._current) == life.has_set_aside,
        }
        return [key for key, agrees in agreeing.items() if not agrees]

    def _status_act(self, agent_id: str, life: LifeEntry) -> Route | None:
        """Also a derived route counts for a life of which a compactor has seen no start."""
        route = self._current.get(agent_id)
        if life.kind:
            route, at = self._acts.get(agent_id, (None, 0))
            if life.outcome or at <= life.status_at:
                return None
        if route is None or _agrees(route, life) or 0 < route.epoch < life.epoch:
            return None
        is_restored = not route.epoch and route.updated_at > life.status_at
        return route if life.has_epoch(route.epoch) or is_restored else None

    def _labels_act(self, agent_id: str, life: LifeEntry) -> _Act | None:
        act, record = self._acts.get(LABELS + agent_id), self._current.get(LABELS + agent_id)
        is_derived = act is None
        if is_derived and record is not None:
            act = _Act(record, record.updated_at)
        if act is None or labels_in(act.record) == life.labels:
            return None
        return act if life.lacks_labels(act.at, is_derived=is_derived) else None

    def unseen(self, life: LifeEntry, head: Head) -> list[LifeNote]:
        """The notes that bring the acts into the log which only ``routes`` has."""
        notes = []
        route = self._status_act(head.agent_id, life)
        if route is not None and head.exists:
            at = max(route.updated_at, life.status_at + 1)
            epoch = route.epoch or head.epoch
            if life.has_epoch(epoch):
                notes.append(status_note(replace(route, epoch=epoch, updated_at=at)))
        if (act := self._labels_act(head.agent_id, life)) is not None:
            notes.append(LifeNote(at=act.at, labels=labels_in(act.record)))
        return [replace(note, is_imported=True) for note in notes]

    def corrections(self, life: LifeEntry, head: Head) -> dict[str, Route | None]:
        """The records to write, by key, once no act is unseen."""
        agent_id = head.agent_id
        route = self._current.get(agent_id)
        wanted = derived_routes(agent_id, life, max(head.epoch, route.epoch if route else 0))
        writes = {key: wanted[key] for key in self._differing(agent_id, life)}
        if writes.get(agent_id) is None or route is None or not _belongs(route, life):
            return writes
        if _agrees(route, life):
            writes[agent_id] = route
        elif life.outcome and route.status is RouteStatus.DONE:
            reason, cause = _why(life)
            writes[agent_id] = replace(route, reason=reason, cause=cause)
        elif life.outcome and head.owned and route.needs_node:
            del writes[agent_id]  # a node has yet to release it
        return writes
