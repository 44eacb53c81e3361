"""A session's access to its agent's messages.

A *life* is an id's versions between two deletions, and any one of these versions identifies it. A
*letter* is a message with its position in a source, if it has one. A *barrier* is an empty record:
everything that was acknowledged before it was sent precedes it in the log.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, Protocol

from headwater.concurrency.locks import SafeLock
from headwater.concurrency.staged import Staged
from headwater.concurrency.threads import in_session_thread
from headwater.errors import HeadwaterError
from headwater.log.fold import Head
from headwater.log.messages.inboxes import InboxLimits, InboxReceipt, Letter
from headwater.producer.steps.waits import AgentWait
from headwater.state.model import Document
from headwater.state.runtime.inbox import InboxCursor, StoredMessage, WakeRequest
from headwater.state.runtime.replies import ReplyTerms

Notify = Callable[[], None]

on_node_loop: ContextVar[bool] = ContextVar("headwater_on_node_loop", default=False)
"""Whether the task shares its event loop with a node's agents. Sessions that it opens load their
inboxes at once, because ``take`` cannot be awaited.
"""


class InboxFeed(Protocol):
    """One agent's inbox as this process follows it. Thread-safe."""

    def messages(self) -> Sequence[StoredMessage]:
        """The messages that have arrived, including all that this connection has sent. Blocks until
        the inbox is loaded. After that, it never blocks an event loop.
        """

    def is_ready(self) -> bool:
        """Whether the inbox is loaded, or has failed for good. If not, a notification follows."""

    def version(self) -> int | None:
        """The inbox's version, or None until it is loaded. Later calls return at least the messages
        of this version.
        """

    def run_requests(self, until: int) -> Sequence[StoredMessage] | None:
        """As :meth:`InboxStore.run_requests`, but it never blocks. Returns None unless the records
        below ``until`` have arrived.
        """

    def wake_request(self) -> WakeRequest:
        """The newest request to wake the agent that has arrived. Does not block."""

    def arrived(self) -> Sequence[StoredMessage] | None:
        """As :meth:`messages`, but it never blocks. Records that need a request are read in the
        background, and a notification follows. Returns None if :meth:`messages` would raise a
        terminal error.
        """

    def sync(self) -> None:
        """Wait for every message that was acknowledged before this call."""

    def close(self) -> None:
        """Stop following."""


class InboxStore(Protocol):
    """The inboxes of all agents."""

    def reply_terms(self) -> ReplyTerms:
        """The time and the limits for a reply that is made now."""

    def true_ends(self, partitions: Iterable[int], deadline_s: float) -> dict[int, int]:
        """For each partition, the offset after a barrier. Concurrent callers share barriers."""

    def open(self, agent_id: str, offset: int, notify: Notify) -> InboxFeed:
        """Follow an inbox, with at least the records below ``offset``. Does no I/O."""

    def sending(
        self,
        agent_id: str,
        payload: Any,
        *,
        topic: str = "",
        key: str | None = None,
        sender: str = "",
        unlimited: bool = False,
        life: int | None = None,
    ) -> Staged[int]:
        """:meth:`send` as a staged call, which can share its requests with a batch of others."""

    def sending_checked(
        self,
        agent_id: str,
        payload: Any,
        topic: str,
        key: object,
        sender: object,
        *,
        screens_name: bool = False,
    ) -> Staged[int]:
        """:meth:`sending` for ``Client.send``. Unlike a send of Headwater's own messages, it raises
        `KeyReused`, and is refused if the agent can never read the message. With ``screens_name``,
        it may raise `MayBeAnswer` instead of sending.
        """

    def calling(
        self,
        agent_id: str,
        payload: Any,
        topic: str,
        key: str | None,
        life: int | None,
        released: Collection[int],
        *,
        needs_reader: bool,
    ) -> Staged[int]:
        """:meth:`sending` for a call. It returns the id as it is stored, without the agent's shift,
        which is the number that is added to the ids that programs see.

        The keys of the ``released`` messages count as unused. Raises `KeyReused`. With
        ``needs_reader``, the call is refused as in :meth:`sending_checked`.
        """

    def note_agent(self, agent_id: str, agent: Document) -> None:
        """Pass on the agent's state before a send, if the caller has it. The message then gets an
        id above all ids that this state has seen, even if the inbox has lost records.
        """

    def sent(self, agent_id: str) -> tuple[int, Sequence[StoredMessage]]:
        """The offset after the messages that this connection has recently sent to an agent, and
        the inbox as of then or later.
        """

    def send(
        self,
        agent_id: str,
        payload: Any,
        *,
        topic: str = "",
        key: str | None = None,
        sender: str = "",
        unlimited: bool = False,
        life: int | None = None,
    ) -> int:
        """Store a message, and return its id. Raises `InboxFull` if it does not fit, and `TooLarge`
        if it never would. With ``unlimited``, the limits of messages and inboxes do not apply.

        If the inbox holds or remembers a message with this ``key``, nothing is stored, and that
        message's id is returned. Their contents are not compared.

        ``life`` is a version of the agent for which the message is meant. If the id was deleted
        after that version, this raises `AgentNotFound`, so that a later agent with the same id does
        not get the message.
        """

    def delivering(
        self,
        agent_id: str,
        letters: Sequence[Letter],
        limits: InboxLimits,
        life: int | None,
        *,
        is_new: bool,
        needs_reader: bool,
    ) -> Staged[InboxReceipt]:
        """Store letters in one record. Each is a message that asks for a run, or the redelivery of
        one message.

        ``life`` is as in :meth:`send`, and ``needs_reader`` as in :meth:`calling`. ``is_new`` says
        that the caller has just written the agent's first version.
        """

    def run_requests(self, agent_id: str, until: int) -> Sequence[StoredMessage]:
        """The messages that :meth:`delivering` has stored, including at least all below the offset
        ``until``. Some may have been taken. Usually needs no request.
        """

    def has_key(self, agent_id: str, key: str) -> bool:
        """Whether an inbox holds or remembers a message with this key."""

    def renew(self, deleted: Head) -> None:
        """Before an id is used again: delete its inbox, so that no stalled sender adds to it."""

    def request(self, agent_id: str, request: StoredMessage) -> None:
        """Store an ``InboxRequest``, even in a full inbox."""

    def delete(self, agent_id: str, version: int, *, erase: bool = False) -> None:
        """Delete the inbox of an agent that was deleted at ``version``, but not a successor's."""

    def deleting(
        self, agent_id: str, version: int, *, erase: bool, cursor: InboxCursor | None = None
    ) -> Staged[None]:
        """:meth:`delete` as a staged call. ``cursor`` is the agent's last one, if that is known."""

    def bring_back(
        self, agent_id: str, returning: Document, version: int, check: Callable[[], object]
    ) -> None:
        """Before the RESTORE that undoes the deletion at ``version``: store a `returning_part`.
        ``check`` raises unless the caller still owns the agent.
        """

    def take_back(self, blank: Head) -> None:
        """Before a new agent's first change: delete what :meth:`bring_back` has stored for a
        RESTORE that never came. At the head ``blank``, the agent must be owned by the caller or
        have no owner.
        """


class SessionInbox:
    """The source of ``state.inbox``. It begins to follow the inbox at its first use."""

    __slots__ = (
        "_feed", "_listeners", "_lock", "_offset", "_open", "_store", "agent_id", "is_expected",
        "is_void", "max_attempts",
    )  # fmt: skip

    def __init__(self, store: InboxStore, agent_id: str, offset: int, max_attempts: int) -> None:
        self.agent_id = agent_id
        self.max_attempts = max_attempts
        self.is_expected = False
        """Whether the next change probably takes messages, which are not loaded yet. An async
        change then loads them first, off the event loop.
        """
        self.is_void = False
        """Whether the agent is deleted. Messages left in its inbox are not for a successor."""
        self._store = store
        self._open = partial(store.open, agent_id)
        self._offset = offset
        """The feed has to include all records below this offset."""
        self._feed: InboxFeed | None = None
        self._listeners: dict[object, Notify] = {}
        self._lock = SafeLock()

    @property
    def is_used(self) -> bool:
        """Whether the inbox is followed."""
        return self._feed is not None

    @property
    def feed(self) -> InboxFeed:
        """The followed inbox."""
        with self._lock:
            if (feed := self._feed) is None:  # read once: `close` takes no lock
                notify = partial(call_all, self._listeners.values())
                feed = self._feed = self._open(self._offset, notify)
            return feed

    def messages(self) -> Sequence[StoredMessage]:
        """See :meth:`InboxFeed.messages`."""
        self.is_expected = False
        return () if self.is_void else self.feed.messages()

    def reply_terms(self) -> ReplyTerms:
        """See :meth:`InboxStore.reply_terms`."""
        return self._store.reply_terms()

    def begin_at(self, offset: int, *, is_void: bool) -> None:
        """Drop the feed, because the id may have begun another life. The next feed shows the inbox
        as of ``offset`` or later.
        """
        if self.is_used:
            self.is_expected = True
        self._offset, self.is_void = offset, is_void
        self.close()

    def load(self) -> None:
        """Load the inbox. An error is left to the call that needs messages."""
        with suppress(HeadwaterError):
            self.messages()

    async def load_async(self) -> None:
        """:meth:`load` off the event loop."""
        await in_session_thread(self.load)

    def listen(self, notify: Notify) -> Callable[[], object]:
        """Call ``notify``, on any thread, when a message may have arrived or the session has ended.
        Returns the function that cancels this.
        """
        token = object()
        self._listeners[token] = notify
        return partial(self._listeners.pop, token, None)

    def wait(self, is_ready: Callable[[], bool], timeout_s: float) -> bool:
        """Wait until ``is_ready()``. At the timeout, it first reads all acknowledged messages, so
        that False never means that a message was only slow to arrive.
        """
        deadline_s = time.monotonic() + timeout_s
        wake = AgentWait("a message")
        stop_listening = self.listen(wake.set)
        try:
            while not is_ready():
                left_s = deadline_s - time.monotonic()
                if left_s <= 0:
                    self.feed.sync()
                    return is_ready()
                wake.wait(left_s)
        finally:
            stop_listening()
        return True

    async def wait_async(self, is_ready: Callable[[], bool], timeout_s: float) -> bool:
        """:meth:`wait` for a task. It occupies no thread while it waits."""
        deadline_s = time.monotonic() + timeout_s
        wake = AgentWait("a message")
        stop_listening = self.listen(wake.set)
        try:
            while not is_ready():
                left_s = deadline_s - time.monotonic()
                if left_s <= 0:
                    await in_session_thread(self.feed.sync)
                    return is_ready()
                await wake.wait_async(left_s)
        finally:
            stop_listening()
        return True

    def wake(self) -> None:
        """Notify the listeners."""
        call_all(self._listeners.values())

    def close(self) -> None:
        """Stop following, and notify the listeners. Takes no lock: a finalizer may call this."""
        feed, self._feed = self._feed, None
        if feed is not None:
            feed.close()
        self.wake()


def call_all(listeners: Iterable[Notify]) -> None:
    """Call each listener. Listeners may be added or removed meanwhile."""
    for notify in list(listeners):
        notify()
