"""Starts and stops hosted agents, with or without a running node.

A start has three writes: the agent's first change, which decides between rival starts; its labels;
and a route without a node, which nodes pick up. A repeated start makes those that are missing.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from hashlib import sha256
from typing import Any

from headwater.agent.claim import ask_for_release, same_session
from headwater.agent.context import Context
from headwater.agent.inboxes import delete_inherited_inbox
from headwater.agent.owning import own, releasing
from headwater.agent.session import Session
from headwater.agent.steps import complete_step
from headwater.agent.unclaimed import UnclaimedSession
from headwater.crash import crash_point
from headwater.errors import (
    AgentExists,
    AgentNotFound,
    AgentOwned,
    ConfigError,
    Conflict,
    TerminalError,
    TooLarge,
    Unprovable,
    describe,
)
from headwater.fleet.records import Route, RouteStatus
from headwater.log.inboxes import InboxRequest
from headwater.recovery import Recovered
from headwater.state.inbox import Message
from headwater.state.life import (
    FRESH,
    NODES_VERSION,
    REPORTED,
    START,
    STRICT,
    AgentOutcome,
    StartRecord,
    needs_redelivery,
    outcome_of,
    parent_of,
    start_of,
)
from headwater.state.model import Document
from headwater.state.runtime import runtime_of, set_runtime
from headwater.state.types import Stored
from headwater.threads import check_cancelled

log = logging.getLogger("headwater.client")

_ASK_AGAIN_S = 2.0
_WAKES_AT_ONCE = 16


class AgentLives:
    """Starts and stops agents for one client. Thread-safe."""

    def __init__(self, context: Callable[[], Context]) -> None:
        self._context = context
        self.state_versions: dict[str, int | None] = {}
        """Of the kinds that this process runs."""

    def start(
        self,
        agent_id: str,
        start: StartRecord,
        task: Any,
        version: int | None = None,
        former: Collection[str] = (),
    ) -> bool:
        """See ``Client.start``. ``version`` and ``former`` are the kind's state version and former
        names.
        """
        context = self._context()
        context.recovery.formats.require()  # older nodes would ignore its waits and its outcome
        # Before the state, so that a route that says DONE is not newer than it.
        route = context.directory.route(agent_id)
        created, document = self._create(agent_id, start, task, version, route)
        crash_point("start.after_create")
        first = start_of(document)
        present = None if created else present_route(route, document)
        kind = present.kind if present else (first or start).kind
        if start.parent is not None and parent_of(document) != start.parent:
            raise AgentExists(f"agent {agent_id!r} exists already; give the child another id")
        # A node writes the present name of a renamed kind into the route.
        if kind not in (start.kind, *former) and not (first and first.kind == start.kind):
            raise AgentExists(f"agent {agent_id!r} is of kind {kind!r}, not {start.kind!r}")
        if outcome_of(document) is not None:
            return False
        if present is None:
            if (labels := (first or start).labels) or route is not None:
                context.directory.set_labels(agent_id, labels)
        elif start.parent is not None or not _is_resumable(present, first):
            return False
        crash_point("start.before_route")
        epoch = max(route.epoch if route else 0, first.epoch if first else 0)
        context.directory.set_status(agent_id, kind, RouteStatus.RUNNING, epoch)
        return created

    def _create(
        self, agent_id: str, start: StartRecord, task: Any, version: int | None, route: Route | None
    ) -> tuple[bool, Document]:
        """Write the start into a new agent, or into one that never ran on a node. Returns whether
        this call did, and the state.
        """
        context = self._context()
        while True:
            found = context.recovery.look(agent_id)
            head, document = found.head, found.agent.document
            if head.exists and (route or start.parent or start_of(document)):
                return False, document
            # A rival start that has come first meanwhile is found in the next round.
            with suppress(Conflict), releasing(self._open_for_start(found)) as session:
                if start_of(session._document) is not None:
                    continue
                try:
                    self._write_start(session, start._replace(epoch=head.epoch), task, version)
                except AgentOwned:
                    continue
                return True, session._document

    def _write_start(
        self,
        session: Session | UnclaimedSession,
        start: StartRecord,
        task: Any,
        version: int | None,
    ) -> None:
        """A new state gets the kind's state version, or else the connection's."""
        if version == NODES_VERSION:
            version = self.state_versions.get(start.kind, version)
        is_new = not session._document["session_id"]
        with session.change() as state:
            if is_new and version:
                session._expect_version(version)
                set_runtime(state._recorder, STRICT, version > 1 or None)
            elif is_new and version == NODES_VERSION and session._code_version is None:
                set_runtime(state._recorder, FRESH, session.version + 1)
            if task is not None:
                state.task = task
            set_runtime(state._recorder, START, start._asdict())

    def _open_for_start(self, found: Recovered) -> Session | UnclaimedSession:
        context, who = self._context(), same_session(found)
        if found.head.owned:  # by a program, which may have died
            return own(context, who, "wait", _patience_s(found))
        delete_inherited_inbox(context, found)
        return UnclaimedSession(context, who, found)

    def start_child(
        self, agent_id: str, start: StartRecord, task: Any, version: int | None
    ) -> None:
        """Start a child, with its task in the stored form; if it cannot exist, tell the parent."""
        try:
            self.start(agent_id, start, Stored(task), version)
        except (AgentExists, TooLarge) as error:
            self._send(agent_id, start, AgentOutcome(None, str(error)))

    def report(self, agent_id: str, document: Document, error: str = "") -> None:
        """Send a child's outcome to its parent, once; ``error`` if it has not finished."""
        start = start_of(document)
        if start is None or REPORTED in runtime_of(document):
            return
        try:
            self._send(agent_id, start, outcome_of(document) or AgentOutcome(None, error))
        except TooLarge as problem:
            self._send(agent_id, start, AgentOutcome(None, f"its result was not sent: {problem}"))

    def _send(self, agent_id: str, start: StartRecord, outcome: AgentOutcome) -> None:
        if start.parent is None:
            return
        payload = Stored({"agent_id": agent_id, "value": outcome.value, "error": outcome.error})
        key = f"child:{sha256(agent_id.encode()).hexdigest()[:32]}"
        try:
            self._context().inboxes.send(
                start.parent, payload, topic=start.topic, key=key, sender=agent_id, unlimited=True
            )
        except AgentNotFound:
            log.info("agent %s has ended after its parent was deleted", agent_id)

    def wake_all(self, agent_ids: Sequence[str], *, missing_ok: bool = False) -> list[str]:
        """:meth:`wake` for several at once. A terminal error of one is raised after the others."""
        woken: list[str] = []
        errors: list[TerminalError] = []
        with ThreadPoolExecutor(_WAKES_AT_ONCE, "headwater-wake") as threads:
            for first in range(0, len(agent_ids), _WAKES_AT_ONCE):
                check_cancelled()
                batch = agent_ids[first : first + _WAKES_AT_ONCE]
                for name, call in [(name, threads.submit(self.wake, name)) for name in batch]:
                    try:
                        woken += [name] * call.result()
                    except TerminalError as error:
                        errors += [] if missing_ok and isinstance(error, AgentNotFound) else [error]
        if errors:
            raise errors[0]
        return woken

    def wake(self, agent_id: str) -> bool:
        """See ``Client.wake``; False for an agent that has finished."""
        context = self._context()
        found = context.recovery.look(agent_id)
        if not found.head.exists:
            raise AgentNotFound(f"agent {agent_id!r} does not exist, or was deleted")
        if outcome_of(found.agent.document) is not None:
            return False
        context.inboxes.request(agent_id, InboxRequest.to_wake(found.version))
        return True

    def redeliver(
        self, agent_id: str, unread: Iterable[Message], message_ids: Collection[int]
    ) -> list[int]:
        """See ``Client.redeliver``. ``unread`` are the agent's messages."""
        for each in message_ids:
            if type(each) is not int:
                raise ConfigError(f"the id of a message is a whole number, not {describe(each)}")
        attempts = {
            each.id: each.attempts
            for each in unread
            if each.set_aside and (not message_ids or each.id in message_ids)
        }
        if attempts:
            self._context().inboxes.request(agent_id, InboxRequest.to_redeliver(attempts))
        else:  # a process may have died before it ended the alert
            self.mark_set_aside(agent_id, self._context().recovery.look(agent_id).agent.document)
        return list(attempts)

    def mark_set_aside(self, agent_id: str, document: Document) -> None:
        """See :class:`Lives`."""
        directory = self._context().directory
        if needs_redelivery(document):
            start = start_of(document)
            directory.mark_set_aside(agent_id, "" if start is None else start.kind)
        else:
            directory.unmark_set_aside(agent_id)

    def stop(self, agent_id: str, timeout_s: float, reason: str = "") -> None:
        """See ``Client.stop``."""
        route = self._context().directory.route(agent_id)
        if route is None:
            raise AgentNotFound(f"agent {agent_id!r} was never started")
        if route.needs_node:
            self.seize(agent_id, timeout_s, reason).release()

    def seize(self, agent_id: str, timeout_s: float, reason: str = "") -> Session:
        """Own an agent, and see to it that no node claims it after this session. One that
        raises :class:`Unprovable` is stopped, too.
        """
        directory = self._context().directory
        try:
            session = self._steal(agent_id, timeout_s)
        except Unprovable:
            if (route := directory.route(agent_id)) is not None and route.needs_node:
                directory.set_status(agent_id, route.kind, RouteStatus.STOPPED, route.epoch, reason)
                ask_for_release(self._context().config, agent_id, route.node_id)
            raise
        try:
            route = directory.route(agent_id)
            if route is not None and route.needs_node:
                status = RouteStatus.STOPPED
                if outcome_of(session._document) is not None:
                    complete_step(session)
                    status = RouteStatus.DONE
                directory.set_status(agent_id, route.kind, status, session.epoch, reason)
        except BaseException:
            session.release_soon()
            raise
        return session

    def _steal(self, agent_id: str, timeout_s: float) -> Session:
        """Ask each owner in turn, since the agent may move meanwhile."""
        context, deadline_s = self._context(), time.monotonic() + timeout_s
        while True:
            found = context.recovery.recover(agent_id)
            left_s = min(deadline_s - time.monotonic(), _patience_s(found))
            try:
                return own(context, same_session(found), "steal", left_s, found.version)
            except AgentOwned:
                if time.monotonic() >= deadline_s:
                    raise


def _patience_s(found: Recovered) -> float:
    """Long enough to see the lease of a dead owner expire."""
    return _ASK_AGAIN_S + (found.head.lease_ms / 500 if found.head.owned else 0.0)


def present_route(route: Route | None, document: Document) -> Route | None:
    """The route, unless it was left by a deleted agent with the same id."""
    start = start_of(document)
    if route is None or start is None or route.pending:
        return route
    return None if 0 < route.epoch <= start.epoch else route  # a restored route has epoch 0


def _is_resumable(route: Route, start: StartRecord | None) -> bool:
    """For an agent without an outcome. If its route says DONE, an earlier version was restored."""
    restored = route.status is RouteStatus.DONE and start is not None
    return restored or route.status is RouteStatus.STOPPED or bool(route.needed_version)
