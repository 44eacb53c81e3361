"""Copies conversations for forks and imports, so that these are whole and depend on nothing.

Planning only reads, and refuses what would not be whole. Threads are copied without decoding their
blocks, so that needs neither LangGraph nor a serializer's key.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from typing import NamedTuple

from headwater.errors import AgentExists, CodeMismatch, ConfigError, HeadwaterError, PointNotFound
from headwater.log.lifecycle.deletions import WITH_OWNER
from headwater.producer.sessions.context import Context
from headwater.producer.sessions.session import Session
from headwater.recovery import Recovered
from headwater.recovery.history.thread_marks import WORK, ThreadMark, before_any_work
from headwater.recovery.history.time_travel import at, last_state
from headwater.state.conversations import (
    CONVERSATION_PREFIXES,
    FORK_COPY,
    SESSION_PREFIX,
    conversation_labels,
    inherit_session_effects,
    may_be_ahead,
    page_ids,
    renamed,
    replace_pages,
    self_name,
    while_pages_are_copied,
)
from headwater.state.ids import prefixed_id
from headwater.state.model import Document, new_document
from headwater.state.runtime.belongings import LAYOUT_KEY, PAGE_PREFIX, THREAD_PREFIX, attached_to
from headwater.state.runtime.entries import runtime_of
from headwater.state.values.codec import copy_value, pack


class ConversationCopy(NamedTuple):
    """What a fork needs for one of its origin's conversations."""

    agent_id: str
    document: Document | None
    """None if the conversation is in place already, and empty if it has not begun."""
    keep: bool | None
    """As for ``state.attach``; None if the fork's first step attaches it."""


class ConversationCopier:
    """``beginning`` owns an agent that did not exist, and ``erase`` erases one."""

    def __init__(
        self,
        context: Context,
        beginning: Callable[[str], AbstractContextManager[Session]],
        erase: Callable[[str], None],
    ) -> None:
        self._context, self._recovery = context, context.recovery
        self._beginning, self._erase = beginning, erase

    # Planning.

    def as_conversation(self, agent_id: str, document: Document, new_id: str) -> Document | None:
        """The state for :meth:`write`, if the origin is itself a conversation that names itself."""
        if (found := self_name(agent_id, document)) is None:
            if LAYOUT_KEY in document["data"]:
                raise ConfigError(
                    f"agent {agent_id!r} is only a part of a LangGraph thread; copy that thread"
                )
            return None
        prefix, name = found
        for new_name in (new_id.removeprefix(prefix), name):  # its own id may be a hash
            if prefixed_id(prefix, new_name) == new_id:
                return renamed(prefix, document, new_name)
        method = "the saver's copy_thread" if prefix == THREAD_PREFIX else "the store's fork"
        raise ConfigError(
            f"agent {agent_id!r} is a conversation, which its adapter would not find under the id "
            f"{new_id!r}; choose an id such as '{prefix}NAME', or use {method}"
        )

    def plan(self, agent_id: str, document: Document, new_id: str) -> list[ConversationCopy]:
        """The conversations that an agent had with the state ``document``, for its fork."""
        planned = (
            self._plan_one(each, agent_id, document, new_id) for each in CONVERSATION_PREFIXES
        )
        return [each for each in planned if each is not None]

    def continue_runs(
        self, agent_id: str, new_id: str, fork: Document, copies: Sequence[ConversationCopy]
    ) -> None:
        """Let the state ``fork`` continue its origin's durable runs of the OpenAI Agents SDK."""
        source_id = prefixed_id(SESSION_PREFIX, agent_id)
        target_id = prefixed_id(SESSION_PREFIX, new_id)
        for copy in copies:
            if copy.agent_id == target_id != source_id:
                session = copy.document or self._newest(target_id)
                if copy.document is None and may_be_ahead(session, fork, source_id):
                    raise _newer_session(agent_id, target_id)
                inherit_session_effects(fork, source_id, target_id, session)

    def _plan_one(
        self, prefix: str, agent_id: str, document: Document, new_id: str
    ) -> ConversationCopy | None:
        source_id, target_id = prefixed_id(prefix, agent_id), prefixed_id(prefix, new_id)
        attached = attached_to(agent_id, document)
        mark = ThreadMark.of(document) if prefix == THREAD_PREFIX else None
        is_old_graph = mark is None and self._is_host(agent_id, document, source_id)
        if not (mark or is_old_graph or source_id in attached):
            return None
        # Without a mark, a graph knows that it is a fork by having no attachment.
        keep = None if is_old_graph else attached.get(source_id, False)
        if self._is_provided(source_id, target_id):
            return ConversationCopy(target_id, None, keep)
        if mark is None:
            found = self._if_newest(agent_id, document, source_id)
        else:
            found = self._at_mark(agent_id, mark)
        if found is None:
            raise _unknown_conversation(agent_id, source_id, target_id, has_mark=mark is not None)
        copy = renamed(prefix, found, new_id) if found["session_id"] else new_document()
        return ConversationCopy(target_id, copy, keep)

    def _is_host(self, agent_id: str, document: Document, conversation_id: str) -> bool:
        """Whether the state is that of a hosted graph which has run on this conversation."""
        if "run_id" not in document["data"] or not conversation_id.startswith(THREAD_PREFIX):
            return False
        return bool(self._newest(conversation_id)["data"].get("host") == agent_id)

    def _is_provided(self, source_id: str, target_id: str) -> bool:
        """Whether the new agent's conversation is in place already."""
        found = self._recovery.recover_or_empty(target_id)
        if not found.agent.document["session_id"]:
            return False
        if source_id == target_id:  # the agent returns under its own id
            return True
        if _is_unused_copy(found):
            return False
        if WORK in runtime_of(found.agent.document):
            raise AgentExists(
                f"agent {target_id!r} has the thread of an earlier hosted graph with the new id; "
                "delete it, or choose another id"
            )
        return True

    def _if_newest(self, agent_id: str, document: Document, source_id: str) -> Document | None:
        """No state names a version of this conversation, so only the newest ones are a pair."""
        conversation = self._newest(source_id)
        origin = self._recovery.recover_or_empty(agent_id)  # second, since it may be running
        if origin.head.deleted:
            origin = last_state(self._recovery, agent_id, origin.version) or origin
        return conversation if pack(origin.agent.document) == pack(document) else None

    def _at_mark(self, agent_id: str, mark: ThreadMark) -> Document | None:
        """A hosted graph's thread as it was with that state; None if it is no longer kept."""
        read = partial(at, self._recovery)
        with suppress(CodeMismatch):
            if mark.thread != agent_id:  # the origin is a fork that had not run yet
                own = self._newest(own_id := prefixed_id(THREAD_PREFIX, agent_id))
                if FORK_COPY in own["data"] or (own["data"] and WORK not in runtime_of(own)):
                    return before_any_work(read, own_id, own, mark)
            thread_id = prefixed_id(THREAD_PREFIX, mark.thread)
            found = mark.find(read, thread_id, self._newest(thread_id))
            # A later agent with the origin's id may have begun another conversation there.
            is_anothers = found and WORK in runtime_of(found) and mark.work_in(found) is None
            return None if is_anothers else found
        return None

    def _newest(self, agent_id: str) -> Document:
        """A state, or its last one if it was deleted with its owner. It is empty without one."""
        found = self._recovery.recover_or_empty(agent_id)
        if found.head.deleted and found.head.request_id == WITH_OWNER:
            last = last_state(self._recovery, agent_id, found.version)
            return new_document() if last is None else last.agent.document
        return found.agent.document

    # Writing.

    def write_all(self, fork: Session, copies: Sequence[ConversationCopy]) -> None:
        """With the claim of a fork that has no state yet, which keeps other forks to its id out."""
        with _deleted_on_error(fork, erase=False):
            for agent_id, document, _ in copies:
                if document is None:
                    continue
                found = self._recovery.recover_or_empty(agent_id)
                is_only_claimed = found.head.exists and not found.agent.document["session_id"]
                if is_only_claimed or _is_unused_copy(found):  # an interrupted fork has left it
                    self._erase(agent_id)
                if document["session_id"]:
                    with self._beginning(agent_id) as opened:
                        self.write(opened, document, is_for_fork=True)

    def write(self, opened: Session, document: Document, *, is_for_fork: bool = False) -> None:
        """Give a new agent a conversation. A thread stays empty until it has its own pages."""

        def put(state: Document, pages: Sequence[str]) -> None:
            if is_for_fork:
                state["data"][FORK_COPY] = [opened.agent_id, opened.version + 1]
            opened._put(state, attached=dict.fromkeys(pages, False))

        pages = {each: PAGE_PREFIX + secrets.token_hex(16) for each in page_ids(document)}
        with _deleted_on_error(opened, erase=True):
            if labels := conversation_labels(document):
                self._context.directory.set_labels(opened.agent_id, labels)
            if pages:
                replace_pages(document, pages)
                put(while_pages_are_copied(document), list(pages.values()))
            for source_id, page_id in pages.items():
                self._copy_page(source_id, page_id)
            put(document, list(pages.values()))
        _without_checkpoints(opened)

    def _copy_page(self, source_id: str, page_id: str) -> None:
        page = self._newest(source_id)
        if not page["session_id"]:
            raise PointNotFound(
                f"agent {source_id!r} with a part of the thread's history is missing, so nothing "
                "is copied: the thread was pruned or erased since, or it is in another cluster; "
                "use a later version, or copy_threads"
            )
        with self._beginning(page_id) as opened:
            opened._put(copy_value(page))
            _without_checkpoints(opened)


def check_exportable(agent_id: str, document: Document) -> None:
    """Raise unless a file with this state alone has all of it."""
    if page_ids(document):
        raise ConfigError(
            f"agent {agent_id!r} is a LangGraph thread whose older history is in other agents, "
            "which a file would lack; use the saver's copy_thread, or copy_threads"
        )


def _is_unused_copy(found: Recovered) -> bool:
    return bool(found.agent.document["data"].get(FORK_COPY) == [found.agent_id, found.version])


@contextmanager
def _deleted_on_error(opened: Session, *, erase: bool) -> Iterator[None]:
    """Frees the id of an agent that is being made, so that the call can be repeated."""
    try:
        yield
    except HeadwaterError:
        with suppress(HeadwaterError):  # the first error says more
            opened.delete(erase=erase)
        raise


def _without_checkpoints(opened: Session) -> None:
    """As the adapters do: checkpoints would repeat a history that is in the state."""
    with suppress(HeadwaterError):  # it only saves space
        opened.set_checkpoint_policy(enabled=False)


def _newer_session(agent_id: str, session_id: str) -> AgentExists:
    return AgentExists(
        f"agent {agent_id!r} is not copied, since the session {session_id!r} may have items from "
        "after that version, which the copy would store again. Delete that session, and fork its "
        "origin again, at the last write that the agent had begun in that version"
    )


def _unknown_conversation(
    agent_id: str, source_id: str, target_id: str, *, has_mark: bool
) -> PointNotFound:
    if has_mark:
        why = "it was pruned or deleted since, its retention has ended, or it is in another cluster"
    else:
        why = "only the agent's newest state in this cluster is known to go with it"
    return PointNotFound(
        f"agent {agent_id!r} is not copied, since its conversation {source_id!r} cannot be found "
        f"as it was at that moment: {why}. Use the newest version, or first put the conversation "
        f"under the id {target_id!r}, by forking it or with its adapter"
    )
