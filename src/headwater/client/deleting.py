"""Deletes agents with all that belongs to them.

Agents are stopped from the parent down, so that none spawns another, and deleted from the children
up, so that any process finds what is left. A note before the first of these steps makes the
compactor continue.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial

from headwater.agent.append import Appender
from headwater.agent.claim import ask_for_release, same_session
from headwater.agent.context import Context
from headwater.agent.owning import own, releasing
from headwater.agent.session import Session
from headwater.agent.steps import DeletedBySession
from headwater.client.arguments import CLAIM_TIMEOUT
from headwater.client.lives import AgentLives
from headwater.client.repair import Repairer
from headwater.clock import wall_ms
from headwater.crash import crash_point
from headwater.errors import AgentNotFound, Conflict, PointNotFound, Unprovable
from headwater.log.deletions import ERASES, KEEPS
from headwater.log.lives import DeletionNote, Duty, LifeEntry, LifeNote
from headwater.recovery import Recovered
from headwater.recovery.checkpoints import head_of
from headwater.recovery.travel import at
from headwater.state.life import AgentOutcome, StartRecord, children_of, parent_of
from headwater.state.model import Document, new_document
from headwater.state.spawns import spawns_of

_COMPLETION_TIMEOUT = timedelta(seconds=10)


@dataclass(frozen=True, slots=True)
class _Stopped:
    """An agent that spawns no more children, those yet to be deleted, and what deletes itself."""

    agent_id: str
    document: Document
    version: int
    children: Iterator[str]
    finish: Callable[[], None]


def _stopped(agent_id: str, document: Document, version: int, end: Callable[[], None]) -> _Stopped:
    return _Stopped(agent_id, document, version, iter(children_of(document)), end)


class AgentDeleter:
    """Deletion for a client and its sessions. Thread-safe."""

    def __init__(self, context: Callable[[], Context]) -> None:
        self._context = context

    def delete(
        self, agent_id: str, erase: bool, timeout: timedelta, version: int | None = None
    ) -> None:
        """See ``Client.delete``. With ``version``, raises :class:`Conflict` at any other."""
        how = Duty.DELETE if not erase else Duty.ERASE if version is None else Duty.EXPIRE
        with _FamilyDeletion(self._context(), how, timeout) as deletion:
            deletion.finish(deletion.stop(agent_id, version=version))

    def delete_owned(self, session: Session, erase: bool) -> None:
        """See ``Session.delete``; the caller has the session's turn."""
        how = Duty.ERASE if erase else Duty.DELETE
        with _FamilyDeletion(self._context(), how, CLAIM_TIMEOUT) as deletion:
            deletion.note(session)
            remove = partial(deletion.remove, session)
            deletion.finish(_stopped(session.agent_id, session._document, session.version, remove))
        session._block(DeletedBySession(session.agent_id))

    def complete(self, found: Recovered, how: Duty, life: LifeEntry) -> bool:
        """Continue the deletion that a life owes. False if it is void, since the id has a new life.
        Raises :class:`AgentOwned` while the process that began it is still at work.
        """
        head = found.head
        is_past = not life.has_epoch(life.deletion_epoch)
        if is_past != head.deleted:
            return False
        with (
            _FamilyDeletion(self._context(), how, _COMPLETION_TIMEOUT) as deletion,
            suppress(AgentNotFound),
        ):
            deletion.finish(deletion.resume(found, stops=head.epoch != life.deletion_epoch))
        return not is_past


class _FamilyDeletion(ExitStack):
    """One call. At its end, the agents that it could not delete are released."""

    def __init__(self, context: Context, how: Duty, timeout: timedelta) -> None:
        super().__init__()
        self._context = context
        self._lives = AgentLives(lambda: context)
        self._how = how
        self._erase = how != Duty.DELETE
        self._timeout = timeout
        if self._erase:  # an older compactor would take it for a plain deletion
            context.recovery.formats.require()

    def finish(self, root: _Stopped) -> None:
        """Delete an agent's descendants, and then itself."""
        path, seen = [root], {root.agent_id}
        while path:
            child = next(path[-1].children, None)
            if child is None:
                path.pop().finish()
            elif child not in seen:
                self._void_spawn(path[-1], child)
                with suppress(AgentNotFound):
                    path.append(self.stop(child, parent=path[-1].agent_id))
                    seen.add(child)

    def _void_spawn(self, parent: _Stopped, child: str) -> None:
        """Keep a child that was not started from being started, also by a process that stalls."""
        if (spawn := spawns_of(parent.document).get(child)) is None:
            return
        start = StartRecord(**spawn.start)._replace(parent=parent.agent_id)
        while not (found := self._context.recovery.look(child)).head.exists:
            report = AgentOutcome(None, "it was deleted")
            self._lives.children.send_report(child, start, report, parent.version)
            if self._append_deletion(found, erase=self._erase and not found.head.sequence):
                return

    def _append_deletion(self, found: Recovered, *, erase: bool) -> bool:
        """Extend the head of an agent that does not exist; whether that came first."""
        who = replace(same_session(found), session_id="erased")
        patience_s = self._context.config.send_timeout.total_seconds()
        with closing(Appender(self._context, who, patience_s)) as appender:
            appender.adopt(found)
            appender.append("DELETE", ERASES if erase else KEEPS)
            return bool(appender.outcome())

    def note(self, session: Session) -> None:
        """Make the deletion one act, if it takes more than the agent's DELETE."""
        document = session._document
        if children_of(document) or parent_of(document) is not None:
            deletion = DeletionNote(version=session.version, epoch=session.epoch, how=self._how)
            note = LifeNote(at=wall_ms(), deletion=deletion)
            self._context.directory.write(session.agent_id, {}, note)

    def stop(
        self, agent_id: str, parent: str | None = None, version: int | None = None
    ) -> _Stopped:
        """Own an agent. Raises :class:`AgentNotFound` if there is none to delete."""
        try:
            found = self._context.recovery.look(agent_id)
        except Unprovable:
            if parent is not None:
                raise  # it may be another agent's child
            session = self._own_blindly(agent_id)
        else:
            if not found.head.exists:
                return self._deleted_before(found, parent)
            _check_parent(agent_id, found.agent.document, parent)
            _check_version(found, version)
            try:
                session = self._own(found, stops=self._erase or parent is not None)
            except AgentNotFound:  # another deletion came first, which may not have erased it
                return self.stop(agent_id, parent, version)
        _check_version(session.recovered, version)
        if parent is None:
            self.note(session)
            session.ensure_ownership()  # or the note may be void
        return self._owned(session)

    def resume(self, found: Recovered, *, stops: bool) -> _Stopped:
        """:meth:`stop` for a deletion that was noted, and never for a successor."""
        if not found.head.exists:
            return self._deleted_before(found, None)
        return self._owned(self._own(found, stops=stops))

    def _owned(self, session: Session) -> _Stopped:
        remove = partial(session._in_turn, self.remove, session)
        return _stopped(session.agent_id, session._document, session.version, remove)

    def remove(self, session: Session) -> None:
        """With the session's turn: delete one agent."""
        self._lives.report(session.agent_id, session._document, "it was deleted")
        crash_point("delete.before_record")
        session._write_deletion(self._erase)
        self._lives.forget(session.agent_id)

    def _own(self, found: Recovered, *, stops: bool = False) -> Session:
        context, timeout_s = self._context, self._timeout.total_seconds()
        if stops and context.directory._has_topic():
            why = "it is being deleted"
            session = self._lives.seize(found.agent_id, timeout_s, why, found.version)
        else:
            session = own(context, same_session(found), "wait", timeout_s, found.version)
        return self.enter_context(releasing(session))

    def _own_blindly(self, agent_id: str) -> Session:
        context = self._context
        head = head_of(context.recovery, agent_id)
        if self._erase and head.owned and context.directory.route(agent_id) is not None:
            ask_for_release(context.config, agent_id, head.node_id, head.epoch)
        return self.enter_context(Repairer(context)._owning(agent_id, self._timeout))

    def _deleted_before(self, found: Recovered, parent: str | None) -> _Stopped:
        """Complete an earlier deletion, or turn it into an erasure."""
        context, agent_id = self._context, found.agent_id
        if not found.head.deleted:
            if parent is None:
                context.directory.set_labels(agent_id, {})
            self._lives.forget(agent_id, with_labels=False)
            raise AgentNotFound(f"agent {agent_id!r} is not in the log")
        erasure = context.recovery.deletions.last(agent_id, erasing=True)
        is_erased = erasure is not None and erasure.version == found.version
        if is_erased or not self._erase:
            self._clear(agent_id, found.version, erase=is_erased)
            raise AgentNotFound(f"agent {agent_id!r} was deleted")
        document = self._last_state(found)
        if document["session_id"]:
            _check_parent(agent_id, document, parent)

        def erase() -> None:
            latest = found
            while not self._append_deletion(latest, erase=True):
                latest = context.recovery.look(agent_id)
                if latest.head.exists:
                    raise Conflict(f"agent {agent_id!r} has a successor, and is not erased")
            self._clear(agent_id, latest.version + 1, erase=True)

        return _stopped(agent_id, document, found.version - 1, erase)

    def _clear(self, agent_id: str, version: int, *, erase: bool) -> None:
        self._context.inboxes.delete(agent_id, version, erase=erase)
        self._lives.forget(agent_id)

    def _last_state(self, deleted: Recovered) -> Document:
        """Empty if it is no longer kept. A lapsed lease can make a session delete twice."""
        with suppress(PointNotFound):
            for version in range(deleted.version - 1, 0, -1):
                document = at(self._context.recovery, deleted.agent_id, version).agent.document
                if document["session_id"]:
                    return document
        return new_document()


def _check_parent(agent_id: str, document: Document, parent: str | None) -> None:
    if parent is not None and parent_of(document) != parent:
        raise AgentNotFound(f"agent {agent_id!r} is not a child of {parent!r}")


def _check_version(found: Recovered, expected: int | None) -> None:
    if expected not in (None, found.version):
        raise Conflict(f"agent {found.agent_id!r} was changed meanwhile, and is not deleted")
