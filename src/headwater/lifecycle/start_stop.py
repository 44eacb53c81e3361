"""Starts and stops hosted agents, with or without a running node.

The act of a start is the agent's first change, which decides between rival starts. Its labels, and
a route without a node, which nodes pick up, are derived from that.

A *life* is an id's versions between two deletions, and a *successor* is the agent of a later life.
A *life entry* has what the log says about an agent's kind, status and outcome. The topic ``routes``
repeats that, so a route may be late, lost, or left from an earlier life.

Notes:
- A new agent's kind can be any name, because its node may start later.
- ``hw.stop`` returns once no further step can run, even if the agent has no node or its node is
  dead. The agent keeps its state, its wait and its unread messages.
- A stop is written under a claim of its own, so only a later start or a cancellation's clean-up
  ends it. An abandoned step may continue, but its changes and effects are refused.
- If an agent's owner has died, a call that needs the agent first waits until the lease has expired.
- A paused or stopped agent that is woken takes its step when it continues. Several wakes may result
  in one step. A wake is not a message, so ``take`` and ``hw.inbox`` do not show it.
- Waking by a kind's name matches the name that an agent last ran under. Waking by a class also
  wakes its ``former_kinds``.
- ``hw.stop`` gives a running step five seconds to finish. If a function is in a call that is not
  idempotent, that call gets 20 s to return.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from msgspec.structs import replace

from headwater.concurrency.staged import Staged, alone, apart, shared
from headwater.concurrency.threads import check_cancelled
from headwater.config import Config
from headwater.config.levels import EVENTUAL
from headwater.diagnostics.crash_points import crash_point
from headwater.diagnostics.tracing import current_traceparent
from headwater.errors import (
    AgentExists,
    AgentNotFound,
    AgentOwned,
    AuthenticationFailed,
    Conflict,
    TerminalError,
    Unavailable,
    Unprovable,
)
from headwater.fleet.records import Route, RouteStatus
from headwater.fleet.routes.derivation import (
    FAILED_REASON,
    derived_routes,
    labels_record,
    route_without_node,
)
from headwater.fleet.routes.directory import AgentDirectory
from headwater.fleet.routes.table import LABELS
from headwater.kafka.health.round_trips import round_trips_of
from headwater.lifecycle.family.children import Children
from headwater.lifecycle.queries.confirmation import confirmed
from headwater.lifecycle.queries.finder import resting, route_of_life
from headwater.lifecycle.queries.program_owners import (
    not_hosted,
    not_released,
    program_refusal,
    refuse_unhosted,
)
from headwater.lifecycle.queries.route_lookup import may_have_resumed, stands_in
from headwater.lifecycle.queries.status import StatusReader
from headwater.lifecycle.repeated_starts import check_repetition, first_task_entry
from headwater.lifecycle.start_request import ParentVersion, StartRequest
from headwater.log.fold import Head
from headwater.log.lifecycle.causes import FAILED_OUTCOME, PERSON, Cause
from headwater.log.lifecycle.entry import START_HEADER, Duty
from headwater.log.lifecycle.rules import RULES, LifeEvent, Reaction, Situation, situation_in
from headwater.log.messages.inboxes import InboxRequest
from headwater.producer.consistency.causality import Headers
from headwater.producer.messages.inboxes import delete_inherited_inbox
from headwater.producer.ownership.claim import CLAIM_TRIPS, Claimant, owned_by, same_session
from headwater.producer.publish.staged_calls import reading_agent, reading_recent_agent
from headwater.producer.sessions.context import Context
from headwater.producer.sessions.lifetime import own, releasing
from headwater.producer.sessions.session import Session
from headwater.producer.sessions.unclaimed import UnclaimedSession
from headwater.producer.steps.cycle import complete_step
from headwater.producer.steps.traces import TRACE
from headwater.recovery import Recovered
from headwater.recovery.bulk import read_head_and_life, read_life
from headwater.recovery.history.checkpoints import head_of
from headwater.state.drafts.draft import StateView
from headwater.state.ids import check_first_start, is_built_in
from headwater.state.model import Document
from headwater.state.runtime.belongings import has_relatives
from headwater.state.runtime.entries import runtime_of, set_runtime
from headwater.state.runtime.inbox import has_set_aside
from headwater.state.runtime.lifecycle import (
    FIRST_TASK,
    FRESH,
    NODES_VERSION,
    SPAWNED,
    START,
    STARTED_AT,
    STRICT,
    KindLike,
    StartRecord,
    outcome_of,
    parent_of,
    run_again,
    start_of,
    state_version_of,
)
from headwater.state.runtime.spawns import Spawn
from headwater.state.values.conversion import Stored

_ASK_AGAIN_S = 2.0
_WAKES_AT_ONCE = 16


class _FirstChange(NamedTuple):
    """The result of an attempt to write a start."""

    is_own: bool
    """Whether this call has written it. If not, the agent existed."""
    document: Document


class AgentLives:
    """Starts and stops agents for one client. Thread-safe."""

    def __init__(self, context: Callable[[], Context], statuses: StatusReader) -> None:
        self._context = context
        self._statuses = statuses
        self.kinds: dict[str, KindLike] = {}
        """The classes that this process runs, by their present and former names."""
        self.children = Children(context, self.starting, self.retry, self.is_under_way)

    def start(self, agent_id: str, request: StartRequest) -> bool:
        """:meth:`starting` by itself."""
        return alone(self.starting(agent_id, request))

    def starting(
        self,
        agent_id: str,
        request: StartRequest,
        *,
        found: Recovered | None = None,
        if_finished: Callable[[], Staged[bool]] | None = None,
    ) -> Staged[bool]:
        """See ``Client.start``. Returns whether this call has created the agent, or for a finished
        agent the result of ``if_finished``, with which a client repeats the start after a barrier.

        ``found`` saves a read. It may lack the agent's newest records, and the caller no longer
        uses it.
        """
        recovery, start = self._context().recovery, request.start
        found = found or (yield from reading_recent_agent(recovery, agent_id))
        route, written = None, None
        if not found.head.sequence:  # an id without any record needs no read of its route
            written = yield from self._create(request, found, None)
        is_new = written is not None
        while written is None:
            yield from apart()
            # Before the state, so that a route that says DONE is not newer than it.
            route = self._route(agent_id)
            found = recovery.recover_or_empty(agent_id)
            written = yield from self._create(request, found, route)
        created, document = written
        head = found.head
        crash_point("start.after_create")

        first = start_of(document)
        is_of_other_life = route and first and not route.is_of_life(first.epoch, first.kind)
        # The route, unless it is from before this agent's start.
        present = None if created or is_of_other_life else route
        kind = present.kind if present else (first or start).kind
        self._check_may_start(agent_id, request, written, kind)
        if request.send is not None:
            yield from request.send(document, is_new)
        elif request.is_direct and not created and not is_built_in(start.kind):
            check_repetition(recovery, found, request.task, start.labels, request.upgrade)
        if outcome_of(document) is not None:
            return if_finished is not None and (yield from if_finished())

        # If this call wrote a start and the document has none, the id was deleted and reused.
        may_resume = start.parent is None and request.send is None and not created
        if first is not None and present is None and (created or head.epoch <= first.epoch):
            # No node has claimed it. If another call wrote the start, that may have died since.
            yield from self._derive_start(agent_id, first, route)
        elif may_resume and (present is None or _is_resumable(present, first, head)):
            self._context().directory.set_status(agent_id, kind, RouteStatus.RUNNING, head.epoch)
        return created

    def _check_may_start(
        self, agent_id: str, request: StartRequest, written: _FirstChange, kind: str
    ) -> None:
        """Raise if the id belongs to another parent or kind, or to an agent being deleted."""
        start, document = request.start, written.document
        if start.parent is not None and not written.is_own:
            self._check_is_child(agent_id, document, start.parent, request.parent_version)
        # Only the deletion of an agent with relatives takes several writes.
        if request.is_direct and has_relatives(agent_id, document):
            self._check_not_being_deleted(agent_id)
        # A node writes the present name of a renamed kind into the route.
        first = start_of(document)
        was_started_as_asked = first is not None and first.kind == start.kind
        if kind not in (start.kind, *request.former) and not was_started_as_asked:
            raise AgentExists(
                f"agent {agent_id!r} is of kind {kind!r}, not {start.kind!r}. That first request "
                "is stored; use another id, or delete this agent first"
            )

    def _check_is_child(
        self, agent_id: str, document: Document, parent: str, parent_version: ParentVersion | None
    ) -> None:
        """For a spawn that has found an agent under its id: raise unless it is the child."""
        if self._is_child(parent, document):
            return
        recovery = self._context().recovery
        if parent_version is not None:  # raises if this call is the one that is late
            parent_version(recovery.recover_or_empty(agent_id))
        if Duty.UNDO in read_life(recovery, parent).owed:
            raise Conflict(f"agent {agent_id!r} is left from an interrupted restore; try again")
        raise AgentExists(f"agent {agent_id!r} exists already; give the child another id")

    def _check_not_being_deleted(self, agent_id: str) -> None:
        if read_life(self._context().recovery, agent_id).is_being_deleted:
            raise Unavailable(
                f"agent {agent_id!r} is being deleted, and its id is not free yet; try again"
            )

    def _route(self, agent_id: str) -> Route | None:
        """An agent's route, if possible without a read of all older records of ``routes``. For an
        agent without a recent route, one that is derived from its life entry usually stands in.
        """
        recovery, directory = self._context().recovery, self._context().directory
        if (recent := directory.recent_route(agent_id)).is_certain:
            return recent.route or resting(recovery, agent_id)
        head, life = read_head_and_life(recovery, agent_id)
        if recent.holds_for(head):
            return recent.route
        route = route_of_life(head, life)
        if route is not None and route.needs_node and head.owned:
            route = replace(route, node_id=head.node_id)
        # Only the topic tells whether an agent that waits for a node has its route.
        needs_topic = (route and route.pending) or may_have_resumed(head, life)
        if stands_in(recovery, agent_id, life) and not needs_topic:
            return route
        return directory.route(agent_id) or resting(recovery, agent_id)

    def _is_child(self, parent: str, document: Document) -> bool:
        """Whether an agent was spawned in the parent's present life. The parent's id is not enough,
        since the child of a deleted parent can be restored by itself.
        """
        spawned = runtime_of(document).get(SPAWNED)
        return parent_of(document) == parent and (not spawned or self.has_version(parent, spawned))

    def _derive_start(self, agent_id: str, start: StartRecord, stale: Route | None) -> Staged[None]:
        """Write the labels of a start, and its route without a node. ``stale`` is the route that
        the id had before. Old labels are then replaced, and the new route gets at least that
        route's epoch, so that it is not outranked.
        """
        directory, labels = self._context().directory, dict[str, Route | None]()
        if stale is not None:
            directory.derive_labels(agent_id, start.labels)
        elif start.labels:
            labels[LABELS + agent_id] = labels_record(agent_id, start.labels)
        crash_point("start.before_route")
        epoch = max(stale.epoch if stale else 0, start.epoch)
        route = route_without_node(agent_id, start.kind, RouteStatus.RUNNING, epoch, "")
        yield from shared(_derive_all, directory, item={agent_id: route, **labels})

    def _create(
        self, request: StartRequest, found: Recovered, route: Route | None
    ) -> Staged[_FirstChange | None]:
        """Write the start into a new agent, or into one that never ran on a node. Returns None if
        another record came first; the caller then reads the agent again.
        """
        start = request.start
        head, document = found.head, found.agent.document
        # A claim that has met the DELETE revives an id, and its process may have died.
        is_blank = head.exists and head.version and not document["session_id"]
        # A spawn never adopts an existing agent, as other starts do.
        is_taken = head.exists and not is_blank and start.parent
        if is_taken or start_of(document) or self.is_routed(found, route):
            return _FirstChange(False, document)
        check_first_start(found.agent_id, start.kind)
        spawned = request.parent_version(found) if request.parent_version else None
        with suppress(Conflict), releasing(self._open_for_start(found)) as session:
            # The session may have waited for an owner, and so have a newer state.
            if start_of(session._document) or (start.parent and session._document["session_id"]):
                return None
            if is_blank:
                delete_inherited_inbox(self._context(), session.recovered, is_owner=head.owned)
            with suppress(AgentOwned):
                # The last epoch before the start, not counting this session's own claim.
                first = start._replace(epoch=max(head.epoch, session.epoch - 1))
                draft = partial(
                    self._draft_start, session, first, request.task, request.version, spawned
                )
                if isinstance(session, UnclaimedSession):
                    # The header lets a node claim a new agent before its route arrives. With
                    # messages to send first, the node has to wait for the route.
                    marks: Headers = []
                    if request.send is None and not head.sequence:
                        marks = [(START_HEADER, start.kind.encode())]
                    yield from session._changing(draft, marks)
                else:
                    with session._internal_change() as state:
                        draft(state)
                return _FirstChange(True, session._document)
        return None

    def _draft_start(
        self,
        session: Session | UnclaimedSession,
        start: StartRecord,
        task: Any,
        version: int | None,
        spawned: int | None,
        state: StateView,
    ) -> None:
        """Write a start into ``state``. A new state gets the kind's state version, or else the
        connection's. If only the kind's name is known and neither has a version, the state is
        marked `FRESH`, and adopts the version of its first node.
        """
        if version == NODES_VERSION:
            version = state_version_of(self.kinds.get(start.kind, start.kind))
        is_new = not session._document["session_id"]
        if is_new and version:
            session._expect_version(version)
            set_runtime(state._recorder, STRICT, version > 1 or None)
        elif is_new and version == NODES_VERSION and session._code_version is None:
            set_runtime(state._recorder, FRESH, session.version + 1)
        if task is not None:
            state.task = task
        set_runtime(state._recorder, START, start._asdict())
        types, version = self._context().recovery.types, version or session._code_version
        entry = first_task_entry(task, state._recorder.document, version, types)
        set_runtime(state._recorder, FIRST_TASK, entry)
        set_runtime(state._recorder, STARTED_AT, self._context().now_ms())
        set_runtime(state._recorder, SPAWNED, spawned)
        if trace := current_traceparent():
            set_runtime(state._recorder, TRACE, trace)

    def _open_for_start(self, found: Recovered) -> Session | UnclaimedSession:
        context, who = self._context(), same_session(found)
        if not found.head.owned:
            return UnclaimedSession(context, who, found)
        try:  # its program may have died
            return own(context, who, "wait", patience_s(context.config, found))
        except AgentOwned as error:
            raise not_released(self._statuses, found.head, error) from None

    def retry(self, found: Recovered, spawn: Spawn) -> bool:
        """Run a failed child again; False if it has changed since it was ``found``. The claim lets
        the new route outrank the last owner's.
        """
        with releasing(self._claim(found)) as session:
            if session.version != found.version:
                return False
            with session.change(level=EVENTUAL) as state:
                run_again(state._recorder, spawn.retry, spawn.start["topic"])
                if spawn.task is not None:
                    state.task = Stored(spawn.task)
        crash_point("life.after_retry")
        self._resume(session)
        return True

    def _claim(self, found: Recovered) -> Session:
        context, who = self._context(), same_session(found)
        return own(context, who, "wait", patience_s(context.config, found), found.version)

    def _resume(self, session: Session) -> None:
        """Offer the agent to the nodes, by a route without a node in the epoch of ``session``."""
        context, name = self._context(), session.agent_id
        kind = read_life(context.recovery, name).kind
        context.directory.set_status(name, kind, RouteStatus.RUNNING, session.epoch)

    def has_version(self, agent_id: str, version: int) -> bool:
        """See :class:`Lives`."""
        last = self._context().recovery.deletions.last(agent_id)
        return last is None or last.version <= version

    def has_epoch(self, found: Recovered, epoch: int) -> bool:
        """See :class:`Lives`."""
        start = start_of(found.agent.document)
        # An epoch after the start is in this life, so the last deletion need not be read.
        if not found.head.exists or (start is not None and epoch > start.epoch):
            return found.head.exists
        last = self._context().recovery.deletions.last(found.agent_id)
        return last is None or epoch > last.epoch

    def is_under_way(self, found: Recovered) -> Staged[bool]:
        """Whether an agent's start is complete: it has a route, or was claimed since. If not, its
        starter may have died, and the caller repeats the start.
        """
        if (start := start_of(found.agent.document)) is None or found.head.epoch > start.epoch:
            return start is not None
        route = yield from shared(self._context().directory.routes, item=found.agent_id)
        return self.is_routed(found, route)

    def is_routed(self, found: Recovered, route: Route | None) -> bool:
        """Whether a route is that of the agent's present life."""
        if route is None or not found.head.exists:
            return False
        if (start := start_of(found.agent.document)) is not None:
            return route.is_of_life(start.epoch, start.kind)
        last = self._context().recovery.deletions.last(found.agent_id)
        return route.is_of_life(0 if last is None else last.epoch, "")

    def forget(self, agent_id: str, *, with_labels: bool = True) -> None:
        """:meth:`forgetting` by itself."""
        alone(self.forgetting(agent_id, with_labels=with_labels))

    def forget_deleted(self, agent_id: str) -> None:
        """:meth:`forget` after a deletion. It writes a tombstone in vain rather than read all of
        ``routes``, unless the id has a successor already.
        """
        recovery, directory = self._context().recovery, self._context().directory
        if not (keys := directory.possible_keys(agent_id)):
            return
        if not (found := recovery.recover_or_empty(agent_id)).head.exists:
            with suppress(AuthenticationFailed):  # it may not need that right
                directory.derive(dict.fromkeys(keys))
                alone(self._deriving_successor(recovery.advance(found)))
                return
        self.forget(agent_id)

    def forgetting(self, agent_id: str, *, with_labels: bool = True) -> Staged[None]:
        """Remove from ``routes`` what a deleted agent has left, and nothing of its successor."""
        context, directory = self._context(), self._context().directory
        route, has_labels, is_marked = yield from shared(directory.records_of, item=agent_id)
        labels = {LABELS + agent_id: None} if with_labels and has_labels else {}
        if with_labels and is_marked:
            directory.unmark_set_aside(agent_id)
        if route is None and not labels:
            return
        if self.is_routed((yield from reading_agent(context.recovery, agent_id)), route):
            return
        yield from shared(_derive_all, directory, item=labels)
        yield from shared(_forget_all, directory, item=agent_id)
        yield from self._deriving_successor((yield from reading_agent(context.recovery, agent_id)))

    def _deriving_successor(self, found: Recovered) -> Staged[None]:
        """After tombstones were written: if the id has an unfinished successor, write its route and
        labels again. It may have been started just before the tombstones, which then removed both.
        """
        context, directory = self._context(), self._context().directory
        agent_id, document = found.agent_id, found.agent.document
        if (start := start_of(document)) is None or outcome_of(document) is not None:
            return
        yield from apart()
        head, life = read_head_and_life(context.recovery, agent_id)
        if life.status in ("", RouteStatus.RUNNING):
            yield from self._derive_start(agent_id, start, None)
        else:  # it was stopped since, or is the deleted agent, restored
            records = derived_routes(agent_id, life, head.epoch)
            directory.write(agent_id, {key: each for key, each in records.items() if each})

    def start_children(self, parent: str, version: int, spawns: Mapping[str, Spawn]) -> None:
        """See :class:`Lives`."""
        self.children.start(parent, version, spawns)

    def report(self, agent_id: str, document: Document, error: str = "") -> None:
        """See :class:`Lives`."""
        self.children.report(agent_id, document, error)

    def wake_all(self, agent_ids: Sequence[str], *, missing_ok: bool = False) -> list[str]:
        """:meth:`wake` for several at once; returns the ids of the woken agents. A terminal error
        of one is raised after the others.

        With ``missing_ok``, an agent that does not exist is skipped. Otherwise the answer that an
        agent is missing or has finished is confirmed after a barrier, since a replaced leader has
        an older log.
        """
        woken: list[str] = []
        errors: list[TerminalError] = []

        def wake_confirmed(name: str) -> bool:
            return confirmed(self._context(), name, partial(self.wake, name), operator.not_)

        wake = self.wake if missing_ok else wake_confirmed
        with ThreadPoolExecutor(_WAKES_AT_ONCE, "headwater-wake") as threads:
            for first in range(0, len(agent_ids), _WAKES_AT_ONCE):
                check_cancelled()
                batch = agent_ids[first : first + _WAKES_AT_ONCE]
                for name, call in [(name, threads.submit(wake, name)) for name in batch]:
                    try:
                        if call.result():
                            woken.append(name)
                    except TerminalError as error:
                        if not (missing_ok and isinstance(error, AgentNotFound)):
                            errors.append(error)
        if errors:
            raise errors[0]
        return woken

    def wake(self, agent_id: str) -> bool:
        """See ``Client.wake``; False for an agent that has finished."""
        context = self._context()
        found = context.recovery.recover_or_empty(agent_id)
        if not found.head.exists:
            raise AgentNotFound(f"agent {agent_id!r} does not exist, or was deleted")
        if RULES[situation_in(found.agent.document), LifeEvent.DUE_TIME] is Reaction.IGNORE:
            return False
        refuse_unhosted(self._statuses, context.recovery, found)
        context.inboxes.note_agent(agent_id, found.agent.document)
        context.inboxes.request(agent_id, InboxRequest.to_wake(found.version))
        return True

    def mark_set_aside(self, agent_id: str, document: Document) -> None:
        """See :class:`Lives`."""
        directory = self._context().directory
        if has_set_aside(document):
            start = start_of(document)
            directory.mark_set_aside(agent_id, "" if start is None else start.kind)
        else:
            directory.unmark_set_aside(agent_id)

    def stop(self, agent_id: str, timeout_s: float, reason: str = "") -> bool:
        """See ``Client.stop``; False if there was nothing to stop."""
        route, recovery = self._route(agent_id), self._context().recovery
        if route is None:
            found = recovery.recover_or_empty(agent_id)
            if start_of(found.agent.document) is None:
                never_started = f"agent {agent_id!r} was never started"
                raise not_hosted(self._statuses, found.head, never_started)
        stops = route is None or RULES[route.situation, LifeEvent.STOP] is Reaction.STOP
        if not (stops or self._runs_by_log(route) or self._is_borrowed(agent_id)):
            return False
        try:
            self.seize(agent_id, timeout_s, reason).release()
        except AgentOwned as error:
            head, _ = read_head_and_life(recovery, agent_id)
            raise not_released(self._statuses, head, error) from None
        return True

    def _is_borrowed(self, agent_id: str) -> bool:
        """Whether a program may be at work on an unfinished agent, whatever its route says."""
        head, life = read_head_and_life(self._context().recovery, agent_id)
        return not life.is_finished and bool(program_refusal(self._statuses, head))

    def _runs_by_log(self, route: Route | None) -> bool:
        """Whether a start or a reopening is in the log, which a route does not show yet."""
        if route is None or route.status not in (RouteStatus.DONE, RouteStatus.STOPPED):
            return False
        life = read_life(self._context().recovery, route.agent_id)
        return life.has_start and not life.outcome and life.status == RouteStatus.RUNNING

    def is_for_nodes(self, found: Recovered) -> bool:
        """Whether a node may have the agent, or may be about to claim it. A caller that needs the
        agent then has to take it from the nodes, and not only wait for its release.
        """
        document = found.agent.document
        if start_of(document) is not None:
            return found.head.owned or outcome_of(document) is None
        return found.head.owned and bool(read_life(self._context().recovery, found.agent_id).kind)

    def seize(
        self, agent_id: str, timeout_s: float, reason: str = "", seen: int | None = None
    ) -> Session:
        """Own an agent, and see to it that no node claims it after this session. One that
        raises :class:`Unprovable` is stopped, too. ``seen`` is as in :func:`own`.
        """
        return self._seize_by(partial(self._steal, agent_id, timeout_s, seen), agent_id, reason)

    def seize_released(self, agent_id: str, epoch: int, reason: str) -> Session:
        """:meth:`seize` for a node that has released the agent in ``epoch``. Raises
        :class:`AgentOwned` after any later claim, which may be that of a later start.
        """

        def claim() -> Session:
            found = self._context().recovery.recover(agent_id)
            if found.head.epoch != epoch:
                raise owned_by(found.head, "it was claimed again")
            return own(self._context(), same_session(found), "refuse", 0.0, found.version, found)

        return self._seize_by(claim, agent_id, reason)

    def _seize_by(self, claim: Callable[[], Session], agent_id: str, reason: str) -> Session:
        """Call ``claim``, and stop the agent under that claim. An agent whose state cannot be
        verified yields no session. It is stopped by its route, and its node is asked to release it.
        """
        context, directory = self._context(), self._context().directory
        try:
            session = claim()
        except Unprovable:
            if (route := self._route(agent_id)) is not None and route.needs_node:
                epoch = max(route.epoch, head_of(context.recovery, agent_id).epoch)
                directory.set_status(agent_id, route.kind, RouteStatus.STOPPED, epoch, reason)
                context.claimer.ask_for_release(agent_id, route.node_id, route.epoch)
            raise
        try:
            self.stop_owned(session, reason)
        except BaseException:
            session.release_soon()
            raise
        return session

    def stop_owned(self, session: Session, reason: str) -> None:
        """Write the route that keeps nodes from claiming an agent which ``session`` owns: STOPPED,
        or DONE if it has an outcome. Writes none for an agent without a kind, or one that is halted
        already.
        """
        directory, agent_id = self._context().directory, session.agent_id
        recovery, start = self._context().recovery, start_of(session._document)
        route, is_certain = directory.recent_route(agent_id)
        # No unread route can outrank one from the epoch just before this session's claim.
        if not (is_certain or (route is not None and route.epoch >= session.epoch - 1)):
            head, life = read_head_and_life(recovery, agent_id)
            if not stands_in(recovery, agent_id, life):
                route = directory.route(agent_id)
            else:  # the route of a finished agent may still ask for a node
                route = None if life.outcome else route_of_life(head, life)
        if not self.is_routed(session.recovered, route):
            route = None  # it is late, or the topic was lost
        named = route or start or read_life(recovery, agent_id)
        is_open = outcome_of(session._document) is None
        is_halted = route is not None and not route.needs_node
        if not named.kind or (is_halted and not (is_open and self._runs_by_log(route))):
            return
        if is_open:
            directory.set_status(agent_id, named.kind, RouteStatus.STOPPED, session.epoch, reason)
            return
        complete_step(session)
        why = why_done(session._document, reason)
        done = route_without_node(agent_id, named.kind, RouteStatus.DONE, session.epoch, *why)
        directory.write(agent_id, {agent_id: done})

    def _steal(self, agent_id: str, timeout_s: float, seen: int | None) -> Session:
        """Take an agent from its owner. Without ``seen``, the version of the first read is used, so
        that no later attempt claims a successor.
        """

        def claim(found: Recovered, wait_s: float) -> Session:
            nonlocal seen
            seen = found.version if seen is None else seen
            return own(self._context(), same_session(found), "steal", wait_s, seen, found)

        recover = partial(self._context().recovery.recover, agent_id)
        return self._ask_each_owner(recover, timeout_s, claim)

    def borrow(self, who: Claimant, timeout_s: float) -> Session:
        """Own an agent as ``claim="steal"`` does. Its node claims it again afterwards."""
        context = self._context()

        def claim(found: Recovered, wait_s: float) -> Session:
            return own(context, who, "steal", wait_s, found=found, outlasts_step=False)

        return self._ask_each_owner(
            partial(context.recovery.recover_or_empty, who.agent_id), timeout_s, claim
        )

    def _ask_each_owner(
        self,
        read: Callable[[], Recovered],
        timeout_s: float,
        steal: Callable[[Recovered, float], Session],
    ) -> Session:
        """Repeat ``steal``, which gets the agent from ``read`` and a timeout, since the agent may
        move meanwhile, or its node may take it back.
        """
        context = self._context()
        deadline_s, left_s = context.monotonic() + timeout_s, timeout_s
        while True:
            found = read()
            try:
                return steal(found, min(left_s, patience_s(context.config, found)))
            except AgentOwned:
                if (left_s := deadline_s - context.monotonic()) <= 0:
                    raise


def _derive_all(
    directory: AgentDirectory, records: Sequence[Mapping[str, Route | None]]
) -> Sequence[object]:
    """Write the routes and labels of a batch. `shared` needs a result for each item, which is
    unused.
    """
    directory.derive({key: route for each in records for key, route in each.items()})
    return records


def _forget_all(directory: AgentDirectory, agent_ids: Sequence[str]) -> Sequence[object]:
    """Remove the routes of a batch. The result is as in :func:`_derive_all`."""
    directory.forget(*agent_ids)
    return agent_ids


def why_done(document: Document, reason: str = "") -> tuple[str, Cause | None]:
    """Reason and cause in the route of an agent that has finished. ``reason`` is a person's."""
    outcome = outcome_of(document)
    if outcome is not None and outcome.error is not None:
        return FAILED_REASON, FAILED_OUTCOME
    return reason, PERSON if reason else None


def patience_s(config: Config, found: Recovered) -> float:
    """Long enough to see the lease of a dead owner expire."""
    ask_s = round_trips_of(config).patience_s(_ASK_AGAIN_S, CLAIM_TRIPS)
    lease_s = found.head.lease_ms / 1000 if found.head.owned else 0.0
    return ask_s + 2 * lease_s


def _is_resumable(route: Route, start: StartRecord | None, head: Head) -> bool:
    """Whether a repeated start writes a new route without a node, for an agent without an outcome.

    If its route says DONE, an earlier version was restored. A route that waits for a node may have
    overtaken a stop, if the agent was claimed since its start. A route with a ``needed_version`` is
    replaced too, so that nodes with older code no longer ignore it.
    """
    if route.pending and start is not None and head.epoch > start.epoch:
        return True
    # A node writes DONE after its release, so a restore by another process can come between.
    has_left = not head.owned and head.epoch > route.epoch and head.node_id != route.node_id
    is_late = route.status is RouteStatus.RUNNING and bool(route.node_id) and has_left
    is_restored = (route.status is RouteStatus.DONE or is_late) and start is not None
    situation = Situation.STOPPED if is_restored else route.situation
    return RULES[situation, LifeEvent.START] is Reaction.RESUME or bool(route.needed_version)
