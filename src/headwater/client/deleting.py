"""Deletes agents with all that belongs to them.

Agents are stopped from the parent down, so that none spawns another, and deleted from the children
up, so that a repeated call finds what is left.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from datetime import timedelta

from headwater.agent.claim import ask_for_release, same_session
from headwater.agent.context import Context
from headwater.agent.owning import own, releasing
from headwater.agent.session import Session
from headwater.agent.steps import DeletedBySession
from headwater.client.arguments import CLAIM_TIMEOUT
from headwater.client.lives import AgentLives
from headwater.client.repair import Repairer
from headwater.errors import AgentNotFound, Conflict, PointNotFound, Unprovable
from headwater.recovery import Recovered
from headwater.recovery.checkpoints import head_of
from headwater.recovery.travel import at
from headwater.state.life import children_of, parent_of, start_of
from headwater.state.model import Document, new_document


@dataclass(frozen=True, slots=True)
class _Stopped:
    """An agent that spawns no more children, those yet to be deleted, and what deletes itself."""

    agent_id: str
    children: Iterator[str]
    finish: Callable[[], None]


class AgentDeleter:
    """Deletion for a client and its sessions. Thread-safe."""

    def __init__(self, context: Callable[[], Context]) -> None:
        self._context = context

    def delete(
        self, agent_id: str, erase: bool, timeout: timedelta, version: int | None = None
    ) -> None:
        """See ``Client.delete``. With ``version``, raises :class:`Conflict` at any other."""
        with _FamilyDeletion(self._context(), erase, timeout) as deletion:
            deletion.finish(deletion.stop(agent_id, version=version))

    def delete_owned(self, session: Session, erase: bool) -> None:
        """See ``Session.delete``; the caller has the session's turn."""
        with _FamilyDeletion(self._context(), erase, CLAIM_TIMEOUT) as deletion:
            children = iter(children_of(session._document))
            deletion.finish(_Stopped(session.agent_id, children, lambda: deletion.remove(session)))
        session._block(DeletedBySession(session.agent_id))


class _FamilyDeletion(ExitStack):
    """One call. At its end, the agents that it could not delete are released."""

    def __init__(self, context: Context, erase: bool, timeout: timedelta) -> None:
        super().__init__()
        self._context = context
        self._lives = AgentLives(lambda: context)
        self._erase = erase
        self._timeout = timeout
        if erase:  # an older compactor would take it for a plain deletion
            context.recovery.formats.require()

    def finish(self, root: _Stopped) -> None:
        """Delete an agent's descendants, and then itself."""
        path, seen = [root], {root.agent_id}
        while path:
            child = next(path[-1].children, None)
            if child is None:
                path.pop().finish()
            elif child not in seen:
                with suppress(AgentNotFound):
                    path.append(self.stop(child, parent=path[-1].agent_id))
                    seen.add(child)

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
        children = iter(children_of(session._document))
        return _Stopped(agent_id, children, lambda: session._in_turn(self.remove, session))

    def remove(self, session: Session) -> None:
        """With the session's turn: delete one agent."""
        self._lives.report(session.agent_id, session._document, "it was deleted")
        session._write_deletion(self._erase)
        self._forget(session.agent_id)

    def _own(self, found: Recovered, *, stops: bool = False) -> Session:
        context, timeout_s = self._context, self._timeout.total_seconds()
        if stops and context.directory._has_topic():
            session = self._lives.seize(found.agent_id, timeout_s, "it is being deleted")
        else:
            session = own(context, same_session(found), "wait", timeout_s, found.version)
        return self.enter_context(releasing(session))

    def _own_blindly(self, agent_id: str) -> Session:
        context = self._context
        head = head_of(context.recovery, agent_id)
        if self._erase and head.owned and context.directory.route(agent_id) is not None:
            ask_for_release(context.config, agent_id, head.node_id)
        return self.enter_context(Repairer(context)._owning(agent_id, self._timeout))

    def _deleted_before(self, found: Recovered, parent: str | None) -> _Stopped:
        """Complete an earlier deletion, or turn it into an erasure."""
        context, agent_id = self._context, found.agent_id
        if not found.head.deleted:
            self._forget(agent_id)
            raise AgentNotFound(f"agent {agent_id!r} is not in the log")
        erasure = context.recovery.deletions.last(agent_id, erasing=True)
        is_erased = erasure is not None and erasure.version == found.version
        if is_erased or not self._erase:
            context.inboxes.delete(agent_id, found.version, erase=is_erased)
            self._forget(agent_id)
            raise AgentNotFound(f"agent {agent_id!r} was deleted")
        document = self._last_state(found)
        if document["session_id"]:
            _check_parent(agent_id, document, parent)

        def erase() -> None:
            try:
                session = self._own(found)
            except AgentNotFound:  # as in stop(); the version protects a successor
                with suppress(AgentNotFound):
                    self.finish(self.stop(agent_id, parent, found.version))
                return
            _check_version(session.recovered, found.version)
            session._in_turn(self.remove, session)

        return _Stopped(agent_id, iter(children_of(document)), erase)

    def _last_state(self, deleted: Recovered) -> Document:
        """Empty if it is no longer kept. A lapsed lease can make a session delete twice."""
        with suppress(PointNotFound):
            for version in range(deleted.version - 1, 0, -1):
                document = at(self._context.recovery, deleted.agent_id, version).agent.document
                if document["session_id"]:
                    return document
        return new_document()

    def _forget(self, agent_id: str) -> None:
        context, directory = self._context, self._context.directory
        directory.unmark_set_aside(agent_id)
        if directory.route(agent_id) is not None or directory.labels(agent_id):
            directory.forget(agent_id)
            # Those may have been the route and labels of a successor that has just been started.
            if (start := start_of(context.recovery.look(agent_id).agent.document)) is not None:
                self._lives.start(agent_id, start, None)


def _check_parent(agent_id: str, document: Document, parent: str | None) -> None:
    if parent is not None and parent_of(document) != parent:
        raise AgentNotFound(f"agent {agent_id!r} is not a child of {parent!r}")


def _check_version(found: Recovered, expected: int | None) -> None:
    if expected not in (None, found.version):
        raise Conflict(f"agent {found.agent_id!r} was changed meanwhile, and is not deleted")
