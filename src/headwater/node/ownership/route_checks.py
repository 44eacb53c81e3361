"""Checks that an agent which a node claims on its own is the one that its route is about."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial

from headwater.errors import AgentNotFound, HeadwaterError
from headwater.fleet.records import Route, RouteStatus
from headwater.lifecycle.lifecycle import Lifecycle
from headwater.lifecycle.queries.finder import glanced_life
from headwater.log.fold import Head
from headwater.log.lifecycle.causes import PERSON
from headwater.node.background import TaskPool
from headwater.node.hosted import AgentKind
from headwater.node.ownership.claim_rule import is_lasting
from headwater.node.steps.agent_slot import AgentSlot
from headwater.producer.sessions.lifetime import undo_claim
from headwater.producer.sessions.session import Session
from headwater.recovery import Recovered
from headwater.recovery.bulk import life_as_of
from headwater.state.runtime.lifecycle import start_of

OTHER_LIFE = "the command is for an agent of this id that was deleted since"


class RouteChecks:
    """Compares a claimed agent with its route. ``known`` returns the last route that the node has
    read. Thread-safe.
    """

    def __init__(
        self,
        lifecycle: Lifecycle,
        kinds: Mapping[str, AgentKind],
        tasks: TaskPool,
        known: Callable[[str], Route | None],
    ) -> None:
        self._life = lifecycle
        self._kinds = kinds
        self.known = known
        self._tasks = tasks

    def objection(self, head: Head, seen: Head) -> str:
        """Why not to claim an agent, whose head this claim has last ``seen``. A program that stops
        an agent claims it, and writes the route before it releases it.
        """
        if head.deleted:
            self.remove_if_void(head.agent_id)
            return "was deleted"
        has_moved = head.owned and head.epoch > seen.epoch and head.incarnation != seen.incarnation
        if has_moved and head.node_id != self._life.recovery.config.node_id:
            return "has a new owner"  # if the agent crashes that one, it must not come here next
        if head.owned or not head.epoch:
            return ""
        route = self.known(head.agent_id)
        if route is None or route.epoch < head.epoch or not route.needs_node:
            route = self._life.directory.route(head.agent_id)
        if route is None or route.needs_node:
            return ""
        return "was stopped" if route.status is RouteStatus.STOPPED or not route.node_id else ""

    def check_epoch(
        self, session: Session, epochs: Mapping[str, int], *, explicit: bool
    ) -> HeadwaterError | None:
        """Give up the claim of another life than the one that a command names."""
        agent_id = session.agent_id
        epoch, route = epochs.get(agent_id), self.known(agent_id)
        if epoch is None or (not explicit and route is not None and route.epoch == epoch):
            return None  # the route is checked
        try:
            if self._life.lives.has_epoch(session.recovered, epoch):
                return None
            undo_claim(session)
        except HeadwaterError as error:
            session.release_soon()
            return error
        return AgentNotFound(OTHER_LIFE)

    def check_life(
        self, slot: AgentSlot, session: Session, heads: Mapping[str, Head], *, is_kept: bool
    ) -> HeadwaterError | None:
        """Give up a claim that no route of the agent's present life asks for. One that ``is_kept``
        for the process that owned it needs none: a program may name a kind.
        """
        found, before = session.recovered, heads.get(slot.agent_id)
        try:
            route = self.route_for(found, slot.kind, before)
            if route is not None:
                self._adopt_status(slot, route)
                return None
            if is_kept and self._life.lives.has_epoch(found, session.epoch - 1):
                if not (reason := self._why_not_continued(found, slot.kind)):
                    return None
                undo_claim(session)
                return AgentNotFound(f"agent {slot.agent_id!r} is not continued: {reason}")
            undo_claim(session)
        except HeadwaterError as error:
            session.release_soon()
            return error
        self.remove_if_void(slot.agent_id)
        return AgentNotFound(f"agent {slot.agent_id!r} was deleted, or is no longer started")

    def _why_not_continued(self, found: Recovered, kind: AgentKind) -> str:
        """Why not to run an agent as the ``kind`` that its dead program has named."""
        document = found.agent.document
        if not document["session_id"]:
            return "its program died before the first change, so it has no task"
        start = start_of(document)
        if start is not None and self._kinds.get(start.kind) is not kind:
            return f"it was started as kind {start.kind!r}, not {kind.name!r}"
        return ""

    def _adopt_status(self, slot: AgentSlot, route: Route) -> None:
        """Pause an agent if its route says so after the claim. The known route may lack a resume or
        a start, so its pause is read again.
        """
        if _is_paused(route) and not slot.paused:
            route = self._life.directory.route(slot.agent_id) or route
            if _is_paused(route):
                slot.set_mode(paused=True, reason=route.reason, cause=route.cause or PERSON)
        slot.note_status(route)

    def route_for(self, found: Recovered, kind: AgentKind, before: Head | None) -> Route | None:
        """After a claim, which followed the head ``before``: the route by which this life runs as
        ``kind``, if there is one.
        """
        route = self.known(found.agent_id)
        if not self._fits(route, found, kind, before):
            route = self._life.directory.route(found.agent_id)
            if not self._fits(route, found, kind, before):
                return None
        return None if route is None or self._was_stopped(route, found, before) else route

    def _was_stopped(self, route: Route, found: Recovered, before: Head | None) -> bool:
        """A route may be late, or kept from a topic that was deleted. If another process than the
        route's has claimed the agent, the log up to this claim says whether that has stopped it.
        """
        start = start_of(found.agent.document)
        if _names_owner(route, before) or (start and start.epoch == found.head.epoch - 1):
            return False
        recovery = self._life.recovery
        glanced = glanced_life(recovery, found.agent_id, found.next_offset)
        life = life_as_of(recovery, found) if glanced is None else glanced[1]
        is_halted = life.status in (RouteStatus.STOPPED, RouteStatus.QUARANTINED)
        return is_halted and max(life.epoch, life.born_epoch) >= route.epoch

    def _fits(
        self, route: Route | None, found: Recovered, kind: AgentKind, before: Head | None
    ) -> bool:
        if route is None or self._kinds.get(route.kind) is not kind:
            return False
        document = found.agent.document
        if _names_owner(route, before) and document["session_id"] and start_of(document) is None:
            return True  # the route's process had it until this claim, and has not deleted it
        return self._life.lives.is_routed(found, route)

    def is_later_life(self, slot: AgentSlot, epoch: int) -> bool:
        """Whether the node has a successor of the agent that had ``epoch``."""
        run = slot.run
        session = slot.abandoned if run is None else run.session
        if session is not None and session.epoch <= epoch:
            return False
        found = (
            self._life.recovery.recover_or_empty(slot.agent_id)
            if session is None
            else session.recovered
        )
        return not self._life.lives.has_epoch(found, epoch)

    def remove_if_void(self, agent_id: str) -> None:
        """Soon: remove an agent's route if it is that of a deleted life."""
        self._tasks.submit(partial(self._life.lives.forget, agent_id, with_labels=False))


def _is_paused(route: Route) -> bool:
    return route.status is RouteStatus.PAUSED and is_lasting(route.cause)


def _names_owner(route: Route, head: Head | None) -> bool:
    return head is not None and (head.incarnation, head.epoch) == (route.incarnation, route.epoch)
