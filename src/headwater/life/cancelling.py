"""Cancels agents with their descendants.

The request is a note, which makes the compactor continue. The decision is a change under a claim,
so an agent's chain orders it with the agent's own outcome. Parents come first: once an agent has
that change it spawns no more, and its state lists all of its children.
"""

from __future__ import annotations

import secrets
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import NamedTuple, TypeVar

from msgspec.structs import replace

from headwater.agent.claim import release_command, same_session
from headwater.agent.owning import own, releasing
from headwater.agent.session import Session
from headwater.agent.steps import complete_step, is_asked_again, reopen_if_asked
from headwater.clock import wall_ms
from headwater.config.levels import EVENTUAL
from headwater.crash import crash_point
from headwater.errors import (
    AgentNotFound,
    AgentOwned,
    AuthenticationFailed,
    HeadwaterError,
    TerminalError,
)
from headwater.fleet.deriving import route_without_node
from headwater.fleet.records import RouteStatus
from headwater.life.lives import AgentLives, patience_s, why_done
from headwater.log.lives import CancelNote, LifeNote
from headwater.log.rules import RULES, LifeEvent, Reaction, Situation, situation_in
from headwater.recovery import Recovered
from headwater.recovery.bulk import noted_life
from headwater.state.life import (
    cancel_reason,
    children_of,
    outcome_of,
    set_cancelled,
    start_of,
)
from headwater.state.model import Document
from headwater.state.spawns import spawns_of
from headwater.threads import check_cancelled

T = TypeVar("T")
R = TypeVar("R")

_AT_ONCE = 8
_COMPLETION_S = 10.0


class _Child(NamedTuple):
    """An id that the life of ``parent`` with this ``version`` has spawned."""

    agent_id: str
    parent: str
    version: int


class Cancellation:
    """The work on one agent and its descendants, for a caller or for the reconciler. Any number of
    processes may do it at once. ``timeout_s`` is how long to wait for each owner.
    """

    def __init__(
        self, lives: AgentLives, agent_id: str, note: CancelNote, timeout_s: float
    ) -> None:
        self._lives, self._context = lives, lives._context()
        self._agent_id, self._note, self._timeout_s = agent_id, note, timeout_s
        self._is_noted = self._is_resumed = False
        self._lock = threading.Lock()

    def request(self) -> bool:
        """Whether the agent is cancelled afterwards. Raises :class:`AgentNotFound`."""
        found = self._context.recovery.look(self._agent_id)
        if not (found.head.exists and self._kind_of(found)):
            raise AgentNotFound(f"agent {self._agent_id!r} was never started, or was deleted")
        self._note = replace(self._note, version=found.version, id=secrets.token_hex(8))
        try:
            return self._walk(found)
        except AgentOwned as error:
            raise AgentOwned(
                f"{error}. The cancellation of agent {self._agent_id!r} has begun, and the "
                "compactor completes it once that agent is free",
                error.epoch,
            ) from error
        except AuthenticationFailed as error:
            if not self._is_noted:
                raise
            raise AuthenticationFailed(
                f"{error}. The cancellation of agent {self._agent_id!r} is in its log "
                "nevertheless, and the compactor completes it"
            ) from error

    def resume(self, found: Recovered) -> None:
        """Complete what the note asks for, in the life that was ``found``."""
        self._is_noted = self._is_resumed = True
        with suppress(AgentNotFound):
            self._walk(found)

    def _walk(self, root: Recovered) -> bool:
        document, level = self._cancel(root)
        seen, errors = {root.agent_id}, list[HeadwaterError]()
        while level := [each for each in level if each.agent_id not in seen]:
            found = dict(_each(self._cancel_child, level, errors))
            seen.update(each.agent_id for each, children in found.items() if children)
            level = [child for children in found.values() for child in children]
        if errors:
            raise errors[0]
        if self._is_noted:
            crash_point("life.before_cancel_ends")
            self._write(replace(self._note, is_done=True))
        return cancel_reason(document) is not None

    def _cancel_child(self, child: _Child) -> list[_Child]:
        found = self._context.recovery.look(child.agent_id)
        if self._lives.children.is_child(found.agent.document, child.parent, child.version):
            with suppress(AgentNotFound):
                return self._cancel(found)[1]
        return []

    def _cancel(self, found: Recovered) -> tuple[Document, list[_Child]]:
        """Cancel one agent, unless it has finished; its state, and its children."""
        name, seen, now_s = found.agent_id, found.version, self._context.monotonic
        deadline_s = now_s() + self._timeout_s
        while self._is_open(found):
            self._announce()
            wait_s = min(deadline_s - now_s(), patience_s(self._context.config, found))
            try:
                session = self._take(found, wait_s)
            except AgentOwned:  # it may have moved, or another process has cancelled it
                if now_s() >= deadline_s:
                    raise
            else:
                with releasing(session):
                    self._decide(session)
                return self._with_children(name, session.version, session._document)
            found = self._context.recovery.look(name)
            if not (found.head.exists and self._lives.has_version(name, seen)):
                raise AgentNotFound(f"agent {name!r} was deleted")
        if _is_cleaning(found.agent.document):
            self._announce()
            self._route(found, is_free=not found.head.owned)
        return self._with_children(name, found.version, found.agent.document)

    def _with_children(
        self, name: str, version: int, document: Document
    ) -> tuple[Document, list[_Child]]:
        """Those in the outbox are started, so that a stalled process cannot do that later."""
        crash_point("life.before_descendants")
        if spawns := spawns_of(document):
            self._announce()
            self._lives.start_children(name, version, spawns)
        return document, [_Child(child, name, version) for child in children_of(document)]

    def _is_open(self, found: Recovered) -> bool:
        """Whether its state has to be changed."""
        document = found.agent.document
        if RULES[situation_in(document), LifeEvent.CANCEL] is Reaction.CANCEL:
            return not self._has_returned_done(found)
        if _is_cleaning(document):
            return not self._note.cleans_up
        return bool(is_asked_again(self._context, found.agent_id, document, found.next_offset))

    def _has_returned_done(self, found: Recovered) -> bool:
        """An agent without a start stores no outcome for ``DONE``."""
        if start_of(found.agent.document) is not None:
            return False
        return noted_life(self._context.recovery, found.agent_id).is_finished

    def _decide(self, session: Session) -> None:
        if self._is_resumed and noted_life(self._context.recovery, self._agent_id).cancel is None:
            # Its caller has done everything, and a finished agent may have been reopened since.
            raise AgentNotFound(f"the cancellation of agent {self._agent_id!r} is over")
        if outcome_of(session._document) is not None:
            complete_step(session)
            reopen_if_asked(session)  # or a message that came first would let it run again
        elif self._has_returned_done(session.recovered):
            return
        with session.change(level=EVENTUAL) as state:
            set_cancelled(state._recorder, self._note.reason, cleans_up=self._note.cleans_up)
        crash_point("life.after_cancel")
        if _is_cleaning(session._document):
            self._route(session.recovered, is_free=True)
        else:
            self._finish(session)

    def _announce(self) -> None:
        """Before the first write: make it an act. A family that has finished costs no record."""
        with self._lock:
            if not self._is_noted:
                self._write(self._note)
                self._is_noted = True

    def _write(self, note: CancelNote) -> None:
        self._context.directory.write(self._agent_id, {}, LifeNote(at=wall_ms(), cancel=note))

    def _kind_of(self, found: Recovered) -> str:
        """Empty unless nodes run it. A command starts an agent without a start in its state."""
        start = start_of(found.agent.document)
        return start.kind if start else noted_life(self._context.recovery, found.agent_id).kind

    def _take(self, found: Recovered, timeout_s: float) -> Session:
        context, head = self._context, found.head
        if context.claimer.is_owned(head):
            command = release_command(
                context.config, head.agent_id, head.node_id, head.epoch,
                grace_s=0, unless_cancelled=self._note.cleans_up,
            )  # fmt: skip
            context.directory.command(command)
        return own(context, same_session(found), "wait", timeout_s, found.version)

    def _finish(self, session: Session) -> None:
        complete_step(session)
        name, why = session.agent_id, why_done(session._document)
        kind = self._kind_of(session.recovered)
        done = route_without_node(name, kind, RouteStatus.DONE, session.epoch, *why)
        self._context.directory.write(name, {name: done})

    def _route(self, found: Recovered, *, is_free: bool) -> None:
        """Have a node run its clean-up, also if it was stopped or paused."""
        life = noted_life(self._context.recovery, name := found.agent_id)
        if life.status != RouteStatus.QUARANTINED and (
            is_free or life.status != RouteStatus.RUNNING
        ):
            kind, epoch = life.kind or self._kind_of(found), found.head.epoch
            self._context.directory.set_status(name, kind, RouteStatus.RUNNING, epoch)


def cancel_all(
    cancellation: Callable[[str], Cancellation], agent_ids: Sequence[str], *, missing_ok: bool
) -> list[str]:
    """See ``Client.cancel``."""
    errors: list[HeadwaterError] = []
    done = list(_each(lambda name: cancellation(name).request(), agent_ids, errors))
    for error in errors:
        if not (missing_ok and isinstance(error, AgentNotFound)):
            raise error
    return [name for name, is_cancelled in done if is_cancelled]


def complete_cancellation(lives: AgentLives, found: Recovered, note: CancelNote) -> None:
    """Continue what a caller has left. Raises :class:`AgentOwned` while an agent is not free."""
    timeout_s = _COMPLETION_S + found.head.lease_ms / 500
    Cancellation(lives, found.agent_id, note, timeout_s).resume(found)


def _is_cleaning(document: Document) -> bool:
    return situation_in(document) is Situation.CANCELLING


def _each(
    call: Callable[[T], R], items: Sequence[T], errors: list[HeadwaterError]
) -> Iterator[tuple[T, R]]:
    """Call it for several items at once. Errors that concern only one agent go to ``errors``."""
    with ThreadPoolExecutor(_AT_ONCE, "headwater-cancel") as threads:
        for first in range(0, len(items), _AT_ONCE):
            check_cancelled()
            batch = items[first : first + _AT_ONCE]
            results: list[Callable[[], R]] = [partial(call, batch[0])]  # on this thread
            results += [threads.submit(call, item).result for item in batch[1:]]
            for item, result in zip(batch, results, strict=True):
                try:
                    yield item, result()
                except (TerminalError, AgentOwned) as error:
                    errors.append(error)
