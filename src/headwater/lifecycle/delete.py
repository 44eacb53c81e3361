"""Deletes agents with all that belongs to them.

Agents are stopped from the parent down, so that none spawns another, and each is deleted after its
belongings, so that any process finds what is left. A note before the first of these steps makes the
compactor continue.

The steps are staged calls, so that the expiries of a batch share their requests.

Notes:
- If an agent's state is damaged, the call reads all agents to find its children, and must be
  repeated after an error. It cannot find attached agents, or children that are damaged too, and
  logs a warning. If the damaged agent is a child, delete it before its parent.
- Erasing a deleted agent also erases what belonged to it, as long as retention keeps its last
  version. A hosted graph's thread is found even without that version, for example after an expiry.
- A new agent with a deleted agent's id continues its version numbers, but starts with an empty
  state. It has none of the old effects, messages, message keys, labels, waits, children or result.
  It does not list the old checkpoints or snapshots, and a repair never falls back to them.
- Once a deletion has begun, the compactor completes it after an error or a crash. That includes an
  ``AgentOwned`` error for a child or an attached agent. From then on, a ``send`` or ``call`` to the
  agent raises ``AgentNotFound``, and a message with ``start`` waits up to ``send_timeout`` to reach
  a new agent. A ``start`` raises ``Unavailable``. Its relatives accept messages until their own
  deletion.
- To complete the deletion at once, repeat the call. It raises ``AgentNotFound`` if nothing was
  left. You only *have* to repeat the call if you were erasing an agent that was already deleted.
- The backup copies erasures every 10 s, and a restored cluster honours every erasure that was
  copied.
- docs/backup.md#erasure says when erased content is removed, and what an erasure leaves.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, nullcontext, suppress
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial

from headwater.concurrency.clock import wall_ms
from headwater.concurrency.locks import SafeLock
from headwater.concurrency.staged import CALLS_PER_BATCH, Staged, alone, apart, shared
from headwater.diagnostics.crash_points import crash_point
from headwater.errors import (
    AgentNotFound,
    AgentOwned,
    Conflict,
    RetryableError,
    UndecodableRecord,
    Unprovable,
)
from headwater.fleet.components import agent_component
from headwater.fleet.failures.audit import audit_record
from headwater.fleet.records import RouteStatus
from headwater.fleet.routes.derivation import route_without_node
from headwater.lifecycle.arguments import CLAIM_TIMEOUT
from headwater.lifecycle.expire import FamilyMember, decide_expiry, family_of, is_covered
from headwater.lifecycle.family.hold import holding_family
from headwater.lifecycle.queries.route_lookup import labels_of
from headwater.lifecycle.repair import Repairer
from headwater.lifecycle.restore import restore_owned
from headwater.lifecycle.start_stop import AgentLives
from headwater.lifecycle.undelete import check_labels_are_recent, keep_labels
from headwater.log.fold import Head
from headwater.log.lifecycle.deletions import ERASES, KEEPS, WITH_OWNER, Deletion, expiry_request
from headwater.log.lifecycle.entry import DeletionNote, Duty, ExpirySeal, LifeEntry, LifeNote
from headwater.producer.ownership.claim import same_session
from headwater.producer.publish.appender import Appender
from headwater.producer.publish.in_doubt import attempts_within_lease
from headwater.producer.publish.staged_calls import (
    auditing,
    reading_agent,
    reading_agent_after_barrier,
    reading_deletion,
    reading_life,
)
from headwater.producer.sessions.context import Context
from headwater.producer.sessions.lifetime import own, owning_in_batch, releasing, writing_deletion
from headwater.producer.sessions.restored import Restored
from headwater.producer.sessions.session import Session
from headwater.producer.steps.cycle import DeletedBySession
from headwater.recovery import Recovered, Recovery
from headwater.recovery.bulk import read_life, recover_many
from headwater.recovery.history.checkpoints import head_of
from headwater.recovery.history.time_travel import last_state
from headwater.state.model import Document, new_document
from headwater.state.runtime.belongings import PAGE_PREFIX, Belonging, Relation, belongings_of
from headwater.state.runtime.entries import runtime_of
from headwater.state.runtime.lifecycle import (
    SPAWNED,
    AgentOutcome,
    StartRecord,
    children_of,
    outcome_of,
    parent_of,
    start_of,
)
from headwater.state.runtime.spawns import spawns_of

log = logging.getLogger("headwater.client")

_COMPLETION_TIMEOUT = timedelta(seconds=10)


@dataclass(frozen=True, slots=True)
class _Stopped:
    """An agent that gets no more belongings, those yet to be deleted, and what deletes itself.
    ``check`` raises if the id may have a successor by now.
    """

    agent_id: str
    document: Document
    version: int
    belongings: deque[Belonging]
    finish: Callable[[], Staged[None]]
    check: Callable[[], object]


class AgentDeleter:
    """Deletion for a client and its sessions. Thread-safe."""

    def __init__(self, context: Callable[[], Context], lives: AgentLives) -> None:
        self._lives = lives
        self._context = context

    def delete(
        self, agent_id: str, erase: bool, timeout: timedelta, version: int | None = None
    ) -> None:
        """See ``Client.delete``. With ``version``, it is :meth:`expiring` at that version."""
        if version is not None:
            context = self._context()
            _check_version(root := context.recovery.recover(agent_id), version)
            alone(self.expiring(alone(family_of(context, root)), timeout))
            return
        with _FamilyDeletion(
            self._lives, Duty.ERASE if erase else Duty.DELETE, timeout
        ) as deletion:
            alone(deletion.finish(alone(deletion.stop(agent_id))))

    def expiring(
        self, family: Sequence[FamilyMember], timeout: timedelta, *, actor: str = "", why: str = ""
    ) -> Staged[None]:
        """Erase what `family_of` has found. Raises :class:`Conflict`, and erases nothing, if the
        root has changed since, or if a member has a new or a pending message. ``actor`` and
        ``why`` are for the audit.
        """
        root = family[0].found
        if any(each.has_pending_message for each in family):
            raise _spared(root.agent_id)
        head, life = yield from reading_life(self._context().recovery, root.agent_id)
        if life.deletion is not None:
            yield from apart()
            if not self.complete(root, life.deletion, life, actor=actor, why=why):
                raise _spared(root.agent_id)
            return
        if head.deleted:
            raise AgentNotFound(f"agent {root.agent_id!r} was deleted")
        _check_version(head, root.version)
        if any(each.found.head.owned for each in family):
            yield from apart()
        with _FamilyDeletion(self._lives, Duty.EXPIRE, timeout, actor, why) as deletion:
            try:
                yield from deletion.finish((yield from deletion.seal(family)))
            except Exception:
                yield from apart()  # to release its agents
                raise

    def delete_owned(self, session: Session, erase: bool) -> None:
        """See ``Session.delete``; the caller holds the session's mutex."""
        how = Duty.ERASE if erase else Duty.DELETE
        with _FamilyDeletion(self._lives, how, CLAIM_TIMEOUT) as deletion:
            stopped = alone(deletion.owned(session, None, holds_mutex=True))
            deletion.note(session, stopped)
            alone(deletion.finish(stopped))
        session._block(DeletedBySession(session.agent_id))

    def complete(
        self, found: Recovered, how: Duty, life: LifeEntry, *, actor: str = "", why: str = ""
    ) -> bool:
        """Continue the deletion that a life owes. False if it is void, as for a new life.
        Raises :class:`AgentOwned` while the process that began it is still at work.
        """
        head = found.head
        is_past = not life.has_epoch(life.deletion_epoch)
        seal = life.seal if how == Duty.EXPIRE else None
        if is_past != head.deleted or (seal is not None and not seal.allows(head.version)):
            return False
        with (
            _FamilyDeletion(self._lives, how, _COMPLETION_TIMEOUT, actor, why) as deletion,
            suppress(AgentNotFound),
        ):
            stopped = alone(deletion.resume(found, seal, stops=head.epoch != life.deletion_epoch))
            alone(deletion.finish(stopped))
        return not is_past

    def restore_owned(self, session: Session, target: Recovered, reason: str) -> Restored:
        """Restore an agent. A RESTORE ends an interrupted undoing of a deletion, so if its target
        differs, the belongings that were already restored are deleted again first.
        """
        recovery, agent_id = self._context().recovery, session.agent_id
        with suppress(UndecodableRecord):  # its index entry is being repaired
            life = read_life(recovery, agent_id)
            undo = life.undo if Duty.UNDO in life.owed else None
            if undo and (undo.version, undo.target) != (session.version, target.version):
                self.delete_returned(recovery.recover_or_empty(agent_id), undo.version)
        return restore_owned(session, target, reason)

    def delete_returned(self, found: Recovered, version: int) -> None:
        """Take back the undoing of the deletion at ``version``, which a write has overtaken."""
        with _FamilyDeletion(self._lives, Duty.DELETE, _COMPLETION_TIMEOUT) as deletion:
            deletion.delete_returned(found, version)


class _FamilyDeletion(ExitStack):
    """One call. At its end, the agents that it could not delete are released."""

    def __init__(
        self, lives: AgentLives, how: Duty, timeout: timedelta, actor: str = "", why: str = ""
    ) -> None:
        super().__init__()
        self._context = context = lives._context()
        self._lives = lives
        self._how = how
        self._erase = how != Duty.DELETE
        self._timeout = timeout
        self._actor = actor or f"compactor:{context.config.node_id}"
        self._why = why or "expired"
        self._noted = ""
        self._checking = SafeLock()
        self._seal: ExpirySeal | None = None

    def finish(self, root: _Stopped) -> Staged[None]:
        """Delete what belongs to an agent, and then itself."""
        may_run = self._how != Duty.EXPIRE and children_of(root.document)
        held = holding_family(self._lives, root.agent_id, root.version, self._timeout)
        try:
            with held if may_run else nullcontext():
                yield from self._walk(root)
        except AgentOwned as error:
            if not self._noted:
                raise
            raise AgentOwned(
                f"{error}. The deletion of agent {self._noted!r} has begun, and the compactor "
                "completes it once that agent is free",
                error.epoch,
            ) from error

    def _walk(self, root: _Stopped) -> Staged[None]:
        path, seen = [root], {root.agent_id}
        while path:
            owner = path[-1]
            if not owner.belongings:
                yield from path.pop().finish()
                continue
            visits = [self._visit(owner, each, seen) for each in self._next_of(owner.belongings)]
            path += filter(None, (yield from self._context.batcher.gathering(visits)))

    def _next_of(self, left: deque[Belonging]) -> Iterable[Belonging]:
        """Take the belongings to delete together. Only an expiry knows that none is running."""
        taken, most = [left.popleft()], CALLS_PER_BATCH if self._how == Duty.EXPIRE else 1
        while left and len(taken) < most and left[0].relation is taken[0].relation:
            taken.append(left.popleft())
        return dict.fromkeys(taken)

    def _visit(
        self, owner: _Stopped, belonging: Belonging, seen: set[str]
    ) -> Staged[_Stopped | None]:
        """Stop a belonging. Returns it if it has its own, and otherwise deletes it."""
        if belonging.agent_id in seen:
            return None
        yield from self._prevent_creation(owner, belonging)
        try:
            stopped = yield from self.stop(belonging.agent_id, belonging, owner)
        except AgentNotFound:
            return None
        if belonging.relation is not Relation.CHILD:  # it does not name a life
            self._check(owner)
        seen.add(belonging.agent_id)
        if stopped.belongings:
            return stopped
        yield from stopped.finish()
        return None

    def _check(self, owner: _Stopped) -> None:
        with self._checking:  # belongings that have left their batch are one caller to a session
            owner.check()

    def _prevent_creation(self, owner: _Stopped, belonging: Belonging) -> Staged[None]:
        """Keep what does not exist yet from being created, also by a process that stalls."""
        name, spawn = belonging.agent_id, spawns_of(owner.document).get(belonging.agent_id)
        if spawn is None and belonging.relation is not Relation.ATTACHED:
            return
        with suppress(Unprovable):  # it exists
            while not (
                found := (yield from reading_agent(self._context.recovery, name))
            ).head.exists:
                yield from apart()
                if spawn is not None:
                    start = StartRecord(**spawn.start)._replace(parent=owner.agent_id)
                    report = AgentOutcome(None, "it was deleted")
                    self._lives.children.send_report(name, start, report, owner.version)
                if self._append_deletion(found, erase=self._erase and not found.head.sequence):
                    return

    def _append_deletion(self, found: Recovered, *, erase: bool) -> bool:
        """Extend the head of an agent that does not exist; whether that came first."""
        mark = WITH_OWNER if found.head.request_id == WITH_OWNER and not erase else None
        who = replace(same_session(found), session_id="erased", request_id=mark)
        patience_s = self._context.config.send_timeout.total_seconds()
        with closing(Appender(self._context, who, patience_s)) as appender:
            appender.adopt(found)
            appender.append("DELETE", ERASES if erase else KEEPS)
            return bool(appender.outcome())

    def note(self, session: Session, stopped: _Stopped) -> None:
        """Make the deletion one act, if it takes more than the agent's DELETE. A note is void if
        the session was fenced before it, or has claimed the agent again.
        """
        agent_id, patience_s = session.agent_id, self._timeout.total_seconds()
        for _ in attempts_within_lease(agent_id, "the note of its deletion", patience_s):
            if not stopped.belongings and parent_of(session._document) is None:
                return
            deletion = DeletionNote(version=session.version, epoch=session.epoch, how=self._how)
            self._context.directory.write(agent_id, {}, LifeNote(at=wall_ms(), deletion=deletion))
            self._noted = agent_id
            stopped.check()
            if (session.version, session.epoch) == (deletion.version, deletion.epoch):
                return

    def seal(self, family: Sequence[FamilyMember]) -> Staged[_Stopped]:
        """:meth:`stop` for the root of an expiry, which stops nothing before it is final."""
        context, root = self._context, family[0].found
        crash_point("expiry.before_claim")
        session = yield from self._own(root, request_id=expiry_request(root.head))
        _check_version(session.recovered, root.version)
        if outcome_of(session._document) is None:
            _, life = yield from reading_life(context.recovery, root.agent_id)
            if life.is_finished:  # by its status alone, which holds for one epoch
                yield from apart()
                done = life.kind, RouteStatus.DONE, session.epoch, life.reason, life.cause
                context.directory.set_route(route_without_node(root.agent_id, *done))
        self._seal = yield from decide_expiry(context, family, session.epoch)
        if self._seal is None:
            raise _spared(root.agent_id)
        self._noted = root.agent_id
        if not context.lease.holds(session._claim.generation):
            yield from apart()
        session._check_not_fenced()
        return (yield from self.owned(session, None))

    def stop(
        self, agent_id: str, belonging: Belonging | None = None, owner: _Stopped | None = None
    ) -> Staged[_Stopped]:
        """Own an agent. Raises :class:`AgentNotFound` if there is none to delete."""
        try:
            found = yield from reading_agent(self._context.recovery, agent_id)
            if not found.head.exists and (belonging is None or not found.head.deleted):
                found = yield from reading_agent_after_barrier(self._context, agent_id)
        except Unprovable:
            if belonging is not None and belonging.relation is not Relation.ATTACHED:
                raise  # it may be another agent's
            return (yield from self._stop_damaged(agent_id, belonging))
        if not found.head.exists:
            return (yield from self._deleted_before(found, belonging))
        is_returning = found.head.request_id == WITH_OWNER  # its deletion is being undone
        _check_owner(self._last_state(found) if is_returning else found.agent.document, belonging)
        if owner and runtime_of(found.agent.document).get(SPAWNED, 0) > owner.version:
            self._check(owner)  # this process may have stalled, and found a successor's child
        if not (yield from self._covers(found)):
            raise AgentNotFound(f"agent {agent_id!r} was created after its owner had expired")
        try:
            stops = self._erase or belonging is not None or self._lives.is_for_nodes(found)
            session = yield from self._own(found, stops=stops, is_fresh=True)
        except AgentNotFound:  # another deletion came first, which may not have erased it
            return (yield from self.stop(agent_id, belonging, owner))
        stopped = yield from self.owned(session, belonging)
        if belonging is None:
            self.note(session, stopped)
        return stopped

    def _stop_damaged(self, agent_id: str, belonging: Belonging | None) -> Staged[_Stopped]:
        """:meth:`stop` without a state. The compactor could not continue from it, so the deletion
        is not noted.
        """
        stopped = yield from self.owned(self._own_blindly(agent_id), belonging)
        yield from apart()
        stopped.belongings.extend(_search_children(self._context.recovery, agent_id))
        log.warning(
            "agent %r is damaged, so its attached agents and damaged children are not known; "
            "delete them separately",
            agent_id,
        )
        return stopped

    def _covers(self, found: Recovered) -> Staged[bool]:
        recovery, seal = self._context.recovery, self._seal
        if seal is None or (yield from is_covered(recovery, found, seal)):
            return True
        found = yield from reading_agent_after_barrier(self._context, found.agent_id)
        return (yield from is_covered(recovery, found, seal))

    def resume(self, found: Recovered, seal: ExpirySeal | None, *, stops: bool) -> Staged[_Stopped]:
        """:meth:`stop` for a deletion that was noted, and never for a successor."""
        if not found.head.exists:
            return (yield from self._deleted_before(found, None))
        self._seal, version = seal, None if seal is None else seal.version
        session = yield from self._own(found, stops=stops and version is None)
        _check_version(session.recovered, version)
        return (yield from self.owned(session, None))

    def delete_returned(self, present: Recovered, version: int) -> None:
        """Delete what was deleted with an agent at ``version``, and has returned without it. What
        has not returned gets another DELETE, against which a stalled restore loses.
        """
        agent_id, document = present.agent_id, present.agent.document
        listed = {each.agent_id for each in belongings_of(agent_id, document, kept=True)}
        seen = {agent_id, *(listed - spawns_of(document).keys())}
        last = last_state(self._context.recovery, agent_id, version)
        owners = [] if last is None else [last]
        for owner in owners:
            for each in belongings_of(owner.agent_id, owner.agent.document):
                if each.agent_id not in seen and (past := self._delete_again(each, owner.version)):
                    owners.append(past)
                seen.add(each.agent_id)

    def _take_back_undoing(self, agent_id: str) -> Staged[Deletion | None]:
        """Before an erasure hides the state that names what an interrupted undoing has returned.
        Returns the id's last deletion, if this erases what that has kept.
        """
        recovery, deletion = self._context.recovery, None
        with suppress(Unprovable):  # or a broken agent could not be erased
            deletion = (yield from reading_deletion(recovery, agent_id)) if self._erase else None
            if deletion is None or deletion.erases:
                return None
            yield from apart()
            life = read_life(recovery, agent_id)
            if Duty.UNDO in life.owed and life.undo is not None:
                # Without the seal: these were deleted, and do not expire.
                with _FamilyDeletion(self._lives, self._how, self._timeout) as unsealed:
                    unsealed.delete_returned(recovery.recover_or_empty(agent_id), life.undo.version)
        return deletion

    def _delete_again(self, belonging: Belonging, owner_version: int) -> Recovered | None:
        """Returns its last state, if it belonged to the life that had ``owner_version``."""
        while (found := self._look(belonging)).head.deleted:
            if found.head.request_id != WITH_OWNER or self._append_deletion(found, erase=False):
                break
        last: Recovered | None = found
        if not (has_state := found.agent.document["session_id"]):
            last = last_state(self._context.recovery, found.agent_id, found.version)
        is_child = has_state and belonging.relation is Relation.CHILD
        if last is None or not (is_child or found.head.request_id == WITH_OWNER):
            return None
        document = last.agent.document
        if runtime_of(document).get(SPAWNED, 0) > owner_version or not belonging.includes(document):
            return None
        if found.head.exists:
            with suppress(AgentNotFound):
                alone(self.finish(alone(self.stop(found.agent_id, belonging))))
        return last

    def owned(
        self, session: Session, belonging: Belonging | None, *, holds_mutex: bool = False
    ) -> Staged[_Stopped]:
        """An agent that this process owns."""
        agent_id, document = session.agent_id, session._document
        earlier = yield from self._take_back_undoing(agent_id)
        left = deque(self._belongings(agent_id, document))
        left += self._inherited(earlier, document) if earlier else ()
        remove = partial(self._remove, session, belonging is not None, holds_mutex)
        check = session._renew_claim if holds_mutex else session._check_not_fenced
        return _Stopped(agent_id, document, session.version, left, remove, check)

    def _belongings(self, agent_id: str, document: Document) -> Iterator[Belonging]:
        for each in belongings_of(agent_id, document, kept=self._how == Duty.ERASE):
            is_guess = each.relation is Relation.THREAD
            if not is_guess or each.includes(self._last_state(self._look(each))):
                yield each

    def _inherited(self, deletion: Deletion, document: Document) -> Iterator[Belonging]:
        """An erasure covers the id's past, and so what was deleted with its predecessor."""
        recovery, agent_id = self._context.recovery, deletion.agent_id
        with suppress(Unprovable):  # or a broken agent could not be erased
            last = last_state(recovery, agent_id, deletion.version)
            for each in self._belongings(agent_id, last.agent.document) if last else ():
                is_unused = not document["session_id"] or each.agent_id.startswith(PAGE_PREFIX)
                if is_unused or self._look(each).head.deleted:
                    yield each

    def _look(self, belonging: Belonging) -> Recovered:
        return self._context.recovery.recover_or_empty(belonging.agent_id)

    def _remove(self, session: Session, with_owner: bool, holds_mutex: bool) -> Staged[None]:
        """Delete one agent."""
        session._check_blocked()
        if self._how == Duty.EXPIRE and not with_owner:
            # Before the DELETE, after which no other process could tell that it is missing.
            component = agent_component(session.agent_id)
            record = audit_record(self._actor, "agent.erased", component, message=self._why)
            yield from auditing(self._context, record)
        with nullcontext() if holds_mutex else session._mutex():
            began_ms = self._context.now_ms()
            if not self._erase:
                yield from apart()
                keep_labels(self._context, session.agent_id, session._document, session.version)
            self._lives.report(session.agent_id, session._document, "it was deleted")
            crash_point("delete.before_record")
            if not self._erase:
                check_labels_are_recent(self._context, session.agent_id, began_ms)
            yield from writing_deletion(session, self._erase, with_owner=with_owner)
            yield from self._forgetting(session.agent_id)

    def _forgetting(self, agent_id: str) -> Staged[None]:
        if self._how == Duty.EXPIRE:  # many agents share one read of all routes
            yield from self._lives.forgetting(agent_id)
        else:
            yield from apart()
            self._lives.forget_deleted(agent_id)

    def _own(
        self,
        found: Recovered,
        *,
        stops: bool = False,
        request_id: str | None = None,
        is_fresh: bool = False,
    ) -> Staged[Session]:
        """An agent that ``is_fresh`` was just read, and becomes the session's."""
        context, timeout_s = self._context, self._timeout.total_seconds()
        who = replace(same_session(found), request_id=request_id)
        stops, why = stops and context.directory._has_topic(), "it is being deleted"
        if (session := (yield from owning_in_batch(context, who, found.version))) is not None:
            self.enter_context(releasing(session))
            if stops and (yield from self._may_run(session)):
                yield from apart()
                self._lives.stop_owned(session, why)
            return session
        if stops:
            session = self._lives.seize(found.agent_id, timeout_s, why, found.version)
        else:
            session = own(
                context, who, "wait", timeout_s, found.version, found if is_fresh else None
            )
        return self.enter_context(releasing(session))

    def _may_run(self, session: Session) -> Staged[bool]:
        """Whether a node could claim the agent after this session."""
        context, document = self._context, session._document
        route = yield from shared(context.directory.routes, item=session.agent_id)
        if route is not None and route.needs_node:
            return True
        if outcome_of(document) is not None:
            return False
        _, life = yield from reading_life(context.recovery, session.agent_id)
        return bool(life.kind or start_of(document))

    def _own_blindly(self, agent_id: str) -> Session:
        context = self._context
        head = head_of(context.recovery, agent_id)
        if head.owned and context.directory.route(agent_id) is not None:
            context.claimer.ask_for_release(agent_id, head.node_id, head.epoch)
        return self.enter_context(Repairer(context)._owning(agent_id, self._timeout))

    def _deleted_before(self, found: Recovered, belonging: Belonging | None) -> Staged[_Stopped]:
        """Complete an earlier deletion, or turn it into an erasure."""
        context, agent_id = self._context, found.agent_id
        if not found.head.deleted:
            if belonging is None and labels_of(context.recovery, context.directory, agent_id):
                context.directory.set_labels(agent_id, {})
            if self._how == Duty.EXPIRE or context.directory.recent_route(agent_id).route:
                yield from self._lives.forgetting(agent_id, with_labels=False)
            raise AgentNotFound(f"agent {agent_id!r} is not in the log")
        erasure = yield from reading_deletion(context.recovery, agent_id, erasing=True)
        is_erased = erasure is not None and erasure.version == found.version
        yield from self._take_back_undoing(agent_id)
        document = self._last_state(found) if self._erase and not is_erased else new_document()
        if document["session_id"]:
            _check_owner(document, belonging)
        left = deque(self._belongings(agent_id, document))  # expiry may have left its thread
        if not self._erase or (is_erased and not left):
            yield from self._clear(agent_id, found.version, erase=is_erased)
            raise AgentNotFound(f"agent {agent_id!r} was deleted")

        def without_successor() -> Recovered:
            if (latest := context.recovery.recover_or_empty(agent_id)).head.exists:
                raise Conflict(f"agent {agent_id!r} has a successor, and is not erased")
            return latest

        def erase() -> Staged[None]:
            yield from apart()
            latest = found
            while not self._append_deletion(latest, erase=True):
                latest = without_successor()
            yield from self._clear(agent_id, latest.version + 1, erase=True)

        return _Stopped(agent_id, document, found.version - 1, left, erase, without_successor)

    def _clear(self, agent_id: str, version: int, *, erase: bool) -> Staged[None]:
        yield from self._context.inboxes.deleting(agent_id, version, erase=erase)
        yield from self._forgetting(agent_id)

    def _last_state(self, found: Recovered) -> Document:
        """The state, or else the one before its deletion; empty if that is no longer kept."""
        if not found.agent.document["session_id"]:
            found = last_state(self._context.recovery, found.agent_id, found.version) or found
        return found.agent.document


def _search_children(recovery: Recovery, parent: str) -> Iterator[Belonging]:
    """The children of an agent whose state cannot name them. Each child names its parent."""
    for found in recover_many(recovery):
        if isinstance(found, Recovered):
            if parent_of(found.agent.document) == parent:
                yield Belonging(found.agent_id, Relation.CHILD, parent)
        elif isinstance(found.error, RetryableError):
            raise found.error


def _check_owner(document: Document, belonging: Belonging | None) -> None:
    if belonging is not None and not belonging.includes(document):
        raise AgentNotFound(f"agent {belonging.agent_id!r} does not belong to {belonging.owner!r}")


def _spared(agent_id: str) -> Conflict:
    return Conflict(f"agent {agent_id!r} or its family has a message or a change, and stays")


def _check_version(found: Recovered | Head, expected: int | None) -> None:
    if expected not in (None, found.version):
        raise Conflict(f"agent {found.agent_id!r} was changed meanwhile, and is not deleted")
