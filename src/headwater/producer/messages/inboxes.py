"""The inboxes that one connection sends to and receives from.

The *follower* reads the log's new records for the whole connection. An inbox whose records it has
is read without a request.

Notes:
- An inbox is a separate state, whose id starts with ``headwater.inbox:``. Listings leave it out,
  but ``verify``, backups and ``repair`` treat it as an agent. Senders remove taken messages each
  time it has grown by 32 messages or 256 KiB.
- Connections that send to one agent write one after the other. Each write takes about two round
  trips, and stores up to 100 messages. Queueing does not count against ``send_timeout``, unless a
  send loses 64 times in a row to senders that do not queue.
- After a partial rebuild, an agent may have seen ids that its inbox has lost. A sender logs a
  warning and continues above them. So on topics that were ever rebuilt, a send reads the agent
  first, unless its connection has sent to it in the last minute. It raises `Unavailable` if this,
  or an expiry, takes all of ``send_timeout``.
- Each source is one group of senders, and all sends and calls are another. A full inbox accepts a
  group's messages until they use a quarter of either limit, and a group's first message always
  fits. Children's reports are never refused, and count toward no group.
- A send with ``start`` starts or reopens its agent even if it raises `InboxFull`. A source's
  waiting record also reopens a finished agent, and does so again after each run that takes a
  message.
- If a sender dies between the start and the message, the agent runs without the message, so send it
  again with the same key. If the sender dies later, the compactor routes or reopens the agent
  within seconds. It also does so if a finished agent still has an owner a second after the send.
  Until then, the status is done or failed, and ``hw.result`` waits.
- Compaction, retention and backups keep messages and keys. After a restore, ``replace`` or repair,
  unread messages stay unread and taken ones stay taken. But if a repair has lost the events that
  took messages, any that the inbox still holds are delivered again.
- A fork or an imported checkpoint gets no messages and no open calls. Its message ids continue
  above the original's.
- A deletion removes the messages and keys. Undoing it brings back the keys, and the unread messages
  with their ids and failed attempts.
- A redelivery reopens a finished agent even if the message was sent without ``start``. Repeating it
  changes nothing, unless the message has failed again or the new run has finished without taking
  it.
"""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Collection, Container, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, partial
from types import MappingProxyType
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

from headwater.concurrency.locks import SafeCondition, SafeLock
from headwater.concurrency.loops import LoopThreads, Restart, as_headwater_error
from headwater.concurrency.staged import Staged, alone
from headwater.config import Config
from headwater.diagnostics.tracing import current_traceparent
from headwater.errors import ConfigError, HeadwaterError, TerminalError, TooLarge, Unprovable
from headwater.log.fold import Head
from headwater.log.messages.deleted_inboxes import has_returned
from headwater.log.messages.inboxes import (
    InboxLimits,
    InboxReceipt,
    KeyedMessage,
    Letter,
    former_offsets,
    has_key,
    inbox_id,
    is_inbox,
    offsets_of,
    predates,
    run_requests,
    wake_of,
)
from headwater.log.records import IdLike, as_id
from headwater.producer.consistency.barriers import Barriers
from headwater.producer.messages.inbox_writer import InboxWriter
from headwater.producer.messages.session_inbox import Notify, call_all
from headwater.producer.sessions.context import Context
from headwater.recovery import Recovered
from headwater.recovery.bulk import look_many
from headwater.recovery.followers.inboxes import InboxCopy
from headwater.state.ids import check_id_of_record
from headwater.state.model import Document
from headwater.state.requests import request_digests
from headwater.state.runtime.inbox import InboxCursor, StoredMessage, WakeRequest
from headwater.state.runtime.replies import CALLER, ReplyTerms
from headwater.state.values.conversion import Types

log = logging.getLogger("headwater.inbox")

MAX_NAME_BYTES = 1024

_MOST_WRITERS, _WRITERS_BYTES = 4096, 64 << 20
"""Beyond either limit, the writers that were used least recently are dropped."""
_IDLE_S = 60.0
"""A writer that was not used for this long is dropped."""
_SWEEP_S = 5.0
"""The interval at which the thread looks for writers to drop."""
_RETRY_S = 0.5
BULK_FROM = 8
"""At least this many inboxes are read together, with one read for each partition."""


class _InboxLag(NamedTuple):
    """A followed inbox that lacks records which the follower cannot supply."""

    copy: Recovered
    """The inbox as far as it was read, for the caller to advance."""
    until: int
    """The offset up to which it has to be read."""


def new_message(
    types: Types, payload: Any, topic: str, key: object, sender: object, now_ms: int
) -> StoredMessage:
    """A message without an id. Raises :class:`ConfigError` and :class:`UnsupportedValue`."""
    key_text = message_key(key)
    _, packed = types.store(payload, ("payload",))
    topic = _as_name(topic, "topic")
    sender = _as_name(sender, "sender")
    return StoredMessage(0, topic, packed, key_text, sender, now_ms, trace=current_traceparent())


def as_request(message: StoredMessage, payload: Any, types: Types) -> StoredMessage:
    """Add the digests of its content to a caller's message that has a key. The inbox then refuses
    the message if an earlier one has the same key and other content.
    """
    if message.key is None:
        return message
    return KeyedMessage.of(message, request_digests(payload, types, message.topic))


def message_key(key: object) -> str | None:
    """A message's key as text. Raises :class:`ConfigError`."""
    if key is None:
        return None
    if type(key) is int:  # not a bool
        key = str(key)
    name = _as_name(key, "key")
    if name == "":
        raise ConfigError("key is empty; pass None for a message without one")
    return name


def message_types(config: Config, types: Types, agent_id: str) -> Types:
    """``types`` with the limit of a payload, for :func:`new_message`."""
    max_bytes = min(config.max_message_bytes, config.max_inbox_bytes, types.max_bytes)
    return types.limited(max_bytes, f"a message to agent {agent_id!r}")


def limits_for(config: Config, agent_id: str, message: StoredMessage) -> InboxLimits:
    """The limits of an inbox. Raises :class:`TooLarge` for a message that no inbox accepts."""
    max_bytes = min(config.max_message_bytes, config.max_inbox_bytes)
    if len(message.payload) > max_bytes:
        raise TooLarge(f"a message to agent {agent_id!r}", len(message.payload), max_bytes)
    return InboxLimits(config.max_inbox_messages, config.max_inbox_bytes)


def _as_name(value: object, name: str) -> str:
    text = as_id(value, name, MAX_NAME_BYTES)
    if (size_bytes := len(text.encode())) > MAX_NAME_BYTES:
        raise ConfigError(f"{name} has {size_bytes:,} bytes; the limit is {MAX_NAME_BYTES:,}")
    return text


def delete_inherited_inbox(context: Context, found: Recovered, *, is_owner: bool) -> None:
    """After a claim that may have revived an id: delete the inbox that an interrupted deletion, or
    the interrupted undoing of one, has left behind.

    ``is_owner`` says that the claim is the caller's, so that no undoing can be under way.
    """
    recovery, agent_id = context.recovery, found.agent_id
    is_blank_after_deletion = found.version > 0 and not found.agent.document["session_id"]
    if not is_blank_after_deletion:
        return
    inbox = recovery.recover_or_empty(inbox_id(agent_id, recovery.partitions)).agent
    may_be_undoing = found.head.owned and not is_owner
    if predates(inbox, found.version) and (deletion := recovery.deletions.last(agent_id)):
        context.inboxes.delete(agent_id, deletion.version, erase=deletion.erases)
    elif has_returned(inbox, found.version) and not may_be_undoing:
        context.inboxes.take_back(found.head)


def offsets_in_inbox(context: Context, agent_id: str) -> dict[str, list[int]]:
    """The offsets of source records that were delivered to an id; none if its inbox is damaged."""
    recovery = context.recovery
    name = inbox_id(agent_id, recovery.partitions)
    with suppress(Unprovable):
        inbox = recovery.recover_recent(name, None) or recovery.recover_or_empty(name)
        return offsets_of(inbox.agent)
    return {}


class RepeatedLetters(Exception):
    """All letters of a start were delivered before, to an agent that has since been deleted."""


def refuse_repeats(context: Context, letters: Sequence[Letter], found: Recovered) -> None:
    """Before a start that extends ``found``: raise :class:`RepeatedLetters` if the new agent would
    get none of these letters. Reads nothing for a new id.

    It also refuses an id that the record of a source may not start.
    """
    _, first_position = letters[0]
    if first_position is None:  # the letters are not from a source
        return
    check_id_of_record(found.agent_id)
    if not found.version:
        return
    name = inbox_id(found.agent_id, context.recovery.partitions)
    inbox = context.recovery.recover_or_empty(name, until=found.next_offset).agent
    is_left_over = found.head.deleted and predates(inbox, found.version)
    offsets = offsets_of(inbox) if is_left_over else former_offsets(inbox)
    if all(position and position.is_among(offsets) for _, position in letters):
        raise RepeatedLetters


class Inboxes:
    """Implements :class:`InboxStore` on the log. Thread-safe.

    Its thread reads inboxes for callers that must not block, and drops idle writers. The thread
    runs only while it has work.
    """

    def __init__(self, context: Callable[[], Context]) -> None:
        self._get_context = context
        self._changed = SafeCondition()
        self._writers: OrderedDict[str, InboxWriter] = OrderedDict()
        """By agent id, the least recently used first."""
        self._to_read: dict[FollowedInbox, None] = {}
        """The inboxes that the thread reads in its next round, as an ordered set."""
        self._prefetched: WeakValueDictionary[str, FollowedInbox] = WeakValueDictionary()
        self._next_sweep_s = 0.0
        self._loops = LoopThreads()

    @cached_property
    def context(self) -> Context:
        """The connection's resources. They include this object, so they are fetched lazily."""
        return self._get_context()

    @cached_property
    def barriers(self) -> Barriers:
        """The barriers that all inboxes share."""
        return Barriers(self.context)

    def true_ends(self, partitions: Iterable[int], deadline_s: float) -> dict[int, int]:
        """See :class:`InboxStore`."""
        barriers = self.barriers.append_all(partitions, deadline_s)
        return {partition: barrier.offset + 1 for partition, barrier in barriers.items()}

    def reply_terms(self) -> ReplyTerms:
        """See :class:`InboxStore`."""
        config = self.context.config
        return ReplyTerms(self.context.now_ms(), config.max_message_bytes, config.max_state_bytes)

    def open(self, agent_id: str, offset: int, notify: Notify) -> FollowedInbox:
        """See :class:`InboxStore`."""
        inbox = self._prefetched.pop(agent_id, None) or FollowedInbox(self, agent_id)
        inbox.attach(offset, notify)
        return inbox

    def prefetch(
        self,
        agent_ids: Iterable[str],
        young: Container[str] = (),
        replicas: Mapping[str, Recovered] = MappingProxyType({}),
    ) -> object:
        """Begin to load the inboxes of agents. :meth:`open` uses them for as long as the caller
        keeps a reference to the result.

        An inbox that is among ``replicas`` is taken from there. The inbox of a ``young`` agent,
        which was never claimed, is loaded at once if the follower has its records. The thread loads
        the others.
        """
        inboxes = {agent_id: FollowedInbox(self, agent_id) for agent_id in agent_ids}
        self._prefetched.update(inboxes)
        behind = []
        for agent_id, inbox in inboxes.items():
            if (replica := replicas.get(inbox.copy.inbox_id)) is not None:
                inbox.adopt(replica)
                continue
            is_loaded = agent_id in young and inbox.glance()
            if not is_loaded:
                behind.append(inbox)
        if behind:
            with self._changed:
                self._to_read |= dict.fromkeys(behind)
                self._changed.notify()
                self._start()
        return inboxes

    def send(self, agent_id: str, payload: Any, **options: Any) -> int:
        """Run :meth:`sending` by itself, outside of a batch."""
        return alone(self.sending(agent_id, payload, **options))

    def sending(
        self,
        agent_id: str,
        payload: Any,
        *,
        topic: str = "",
        key: IdLike | int | None = None,
        sender: IdLike = "",
        unlimited: bool = False,
        life: int | None = None,
    ) -> Staged[int]:
        """See :class:`InboxStore`."""
        message, limits = self._prepare(agent_id, payload, topic, key, sender, unlimited=unlimited)
        return self._writer(agent_id).sending(message, limits, life)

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
        """See :class:`InboxStore`."""
        message, limits = self._prepare(agent_id, payload, topic, key, sender)
        message = as_request(message, payload, self.context.recovery.types)
        writer = self._writer(agent_id)
        return writer.sending(message, limits, needs_reader=True, screens_name=screens_name)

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
        """See :class:`InboxStore`."""
        message, limits = self._prepare(agent_id, payload, topic, key, CALLER)
        message = as_request(message, payload, self.context.recovery.types)
        return self._writer(agent_id).calling(
            message, limits, life, released, needs_reader=needs_reader
        )

    def _prepare(
        self,
        agent_id: str,
        payload: Any,
        topic: str,
        key: object,
        sender: object,
        *,
        unlimited: bool = False,
    ) -> tuple[StoredMessage, InboxLimits | None]:
        """The message in its stored form, and the limits that apply to it."""
        types = self.context.recovery.types
        now_ms = self.context.now_ms()
        if unlimited:
            return new_message(types, payload, topic, key, sender, now_ms), None
        types = message_types(self.context.config, types, agent_id)
        message = new_message(types, payload, topic, key, sender, now_ms)
        return message, limits_for(self.context.config, agent_id, message)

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
        """See :class:`InboxStore`."""
        writer = self._writer(agent_id)
        return writer.delivering(letters, limits, life, is_new=is_new, needs_reader=needs_reader)

    def run_requests(self, agent_id: str, until: int) -> Sequence[StoredMessage]:
        """See :class:`InboxStore`."""
        recovery = self.context.recovery
        name = inbox_id(agent_id, recovery.partitions)
        try:
            inbox = recovery.recover_recent(name, until) or recovery.recover_or_empty(name)
        except Unprovable as error:  # a damaged inbox must not cost the agent its result
            log.warning("agent %s: its inbox cannot be read: %s", agent_id, error)
            return ()
        return run_requests(inbox.agent.document)

    def has_key(self, agent_id: str, key: str) -> bool:
        """See :class:`InboxStore`."""
        recovery = self.context.recovery
        inbox = recovery.recover_or_empty(inbox_id(agent_id, recovery.partitions))
        return has_key(inbox.agent.document, key)

    def renew(self, deleted: Head) -> None:
        """See :class:`InboxStore`."""
        if is_inbox(deleted.agent_id):  # an inbox is a state too, but has no inbox of its own
            return
        if deleted.exists and not deleted.owned:  # an undoing may have revived it
            self.take_back(deleted)
        InboxWriter(self.context, self.barriers, deleted.agent_id).renew(deleted.version)

    def bring_back(
        self, agent_id: str, returning: Document, version: int, check: Callable[[], object]
    ) -> None:
        """See :class:`InboxStore`."""
        InboxWriter(self.context, self.barriers, agent_id).bring_back(returning, version, check)

    def take_back(self, blank: Head) -> None:
        """See :class:`InboxStore`."""
        InboxWriter(self.context, self.barriers, blank.agent_id).take_back(blank)

    def request(self, agent_id: str, request: StoredMessage) -> None:
        """See :class:`InboxStore`."""
        alone(self._writer(agent_id).sending(request, None))

    def delete(self, agent_id: str, version: int, *, erase: bool = False) -> None:
        """See :class:`InboxStore`."""
        alone(self.deleting(agent_id, version, erase=erase))

    def deleting(
        self, agent_id: str, version: int, *, erase: bool, cursor: InboxCursor | None = None
    ) -> Staged[None]:
        """See :class:`InboxStore`."""
        writer = InboxWriter(self.context, self.barriers, agent_id)
        yield from writer.deleting(version, cursor, erase=erase)
        with self._changed:
            self._writers.pop(agent_id, None)

    def note_agent(self, agent_id: str, agent: Document) -> None:
        """See :class:`InboxStore`."""
        self._writer(agent_id).note_agent(agent)

    def sent(self, agent_id: str) -> tuple[int, Sequence[StoredMessage]]:
        """See :class:`InboxStore`."""
        writer = self._writers.get(agent_id)
        return (0, ()) if writer is None else (writer.next_offset, writer.messages)

    def read_soon(self, inbox: FollowedInbox) -> None:
        """Bring an inbox up to date in the background."""
        with self._changed:
            self._to_read[inbox] = None
            self._changed.notify()
            self._start()

    def close(self) -> None:
        """End the thread."""
        with self._changed:
            self._loops.stopping.set()
            self._writers.clear()
            self._changed.notify()
        self._loops.stop(_SWEEP_S)  # a read from brokers that do not answer ends by itself

    def _writer(self, agent_id: str) -> InboxWriter:
        """The writer that this connection's senders to an agent share."""
        with self._changed:
            writer = self._writers.get(agent_id)
            if writer is None:
                writer = InboxWriter(self.context, self.barriers, agent_id)
                self._writers[agent_id] = writer
            self._writers.move_to_end(agent_id)
            writer.used_s = time.monotonic()
            if len(self._writers) > _MOST_WRITERS:
                # Its callers continue with it, and compete with the agent's next writer.
                self._writers.popitem(last=False)
            self._start()
        return writer

    def _start(self) -> None:
        """Start the thread unless it runs. The caller holds `_changed`."""
        self._loops.on_demand("inboxes", self._run, Restart(longest_s=_RETRY_S), self._changed)

    def _run(self, stop: threading.Event) -> None:
        while inboxes := self._await_work(stop):
            self._read_round(inboxes, stop)
            del inboxes  # an inbox is followed as long as it is referenced

    def _read_round(self, inboxes: list[FollowedInbox], stop: threading.Event) -> None:
        """Read inboxes: first together, where that saves requests, and then each by itself."""
        offsets = {inbox: inbox.offset for inbox in inboxes}
        try:
            with suppress(HeadwaterError):  # each inbox reports its own error in `catch_up`
                self._load([inbox for inbox in inboxes if not inbox.copy.is_loaded])
                self._advance(inboxes)
        finally:  # also after a bug in the shared reads: sessions wait for these inboxes
            failed = []
            for inbox, offset in offsets.items():
                # An agent that was claimed meanwhile asks again, and shares the next round's reads.
                was_claimed = inbox.offset != offset
                if was_claimed or stop.is_set():
                    continue
                if not inbox.catch_up():
                    failed.append(inbox)
            with self._changed:
                if failed and not self._to_read:
                    self._changed.wait(_RETRY_S)
                self._to_read |= dict.fromkeys(failed)

    def _await_work(self, stop: threading.Event) -> list[FollowedInbox]:
        """Wait for the inboxes to read next, and drop idle writers meanwhile. Returns an empty list
        once the thread is stopped, or has neither inboxes nor writers.
        """
        with self._changed:
            while not stop.is_set() and (self._to_read or self._writers):
                self._drop_writers()
                if self._to_read:
                    inboxes, self._to_read = self._to_read, {}
                    return list(inboxes)
                self._changed.wait(_SWEEP_S)
            return []

    def _drop_writers(self) -> None:
        """Drop the idle writers, and the least recently used ones that exceed the memory limit."""
        now_s = time.monotonic()
        if now_s < self._next_sweep_s:
            return
        self._next_sweep_s = now_s + _SWEEP_S
        size_bytes = 0
        for agent_id, writer in list(reversed(self._writers.items())):
            size_bytes += writer.size_bytes
            if size_bytes > _WRITERS_BYTES or now_s - writer.used_s > _IDLE_S:
                del self._writers[agent_id]

    def _load(self, inboxes: Sequence[FollowedInbox]) -> None:
        """Recover many inboxes with one read of each partition at most."""
        if len(inboxes) < BULK_FROM:
            return
        by_id = {inbox.copy.inbox_id: inbox for inbox in inboxes}
        for result in look_many(self.context.recovery, by_id, may_be_stale=True):
            if isinstance(result, Recovered):
                inbox = by_id[result.agent_id]
                inbox.adopt(result)
                inbox.notify_if_current()  # its step need not wait for other partitions

    def _advance(self, inboxes: Sequence[FollowedInbox]) -> None:
        """Read the missing records of many inboxes together. The follower may still be behind the
        claims of their agents.
        """
        if len(inboxes) < BULK_FROM:
            return
        by_id: dict[str, FollowedInbox] = {}
        lags: dict[str, _InboxLag] = {}
        for inbox in inboxes:
            if (lag := inbox.lag()) is not None:
                by_id[inbox.copy.inbox_id] = inbox
                lags[inbox.copy.inbox_id] = lag
        untils: dict[int, int] = {}
        for lag in lags.values():
            partition = lag.copy.partition
            untils[partition] = max(lag.until, untils.get(partition, 0))
        copies = [lag.copy for lag in lags.values()]
        for group in self.context.recovery.advance_many(copies, untils):
            for recovered in group:
                inbox = by_id[recovered.agent_id]
                inbox.adopt(recovered)
                inbox.notify_if_current()


class FollowedInbox:
    """Implements :class:`InboxFeed` for one session."""

    def __init__(self, inboxes: Inboxes, agent_id: str) -> None:
        self._listeners: list[Notify] = []
        self._notify = partial(call_all, self._listeners)
        self.copy = InboxCopy(inboxes.context.recovery, agent_id, self._notify)
        self._inboxes = inboxes
        self._agent_id = agent_id
        self.offset = 0
        """The session has to see all records below this offset."""
        self._lock = SafeLock()
        """Guards ``copy``. It is held during reads, so calls that must not block only try it."""
        self._read_until = -1
        """``copy.messages`` has at least the records below this offset; -1 until it is loaded."""
        self._terminal_error: HeadwaterError | None = None
        """Why the thread could not read the inbox. The next successful read clears it."""
        self._is_closed = False

    def attach(self, offset: int, notify: Notify) -> None:
        """Serve a session, which has to see the records below ``offset``."""
        with self._lock:
            self.offset, self._read_until, self._terminal_error = offset, -1, None
            self._listeners.append(notify)

    def messages(self) -> Sequence[StoredMessage]:
        """See :class:`InboxFeed`."""
        sent_until, sent = self._inboxes.sent(self._agent_id)
        if asyncio._get_running_loop() is not None:  # once loaded, it must not block the loop
            if (error := self._terminal_error) is not None:
                self._inboxes.read_soon(self)  # it may have been repaired
                raise error
            if self._read_until >= 0:
                self.arrived()  # updates `copy` and `_read_until`
                # This connection's writer may have a newer copy, with the messages that it sent.
                return sent if sent_until > self._read_until else self.copy.messages
        return self._read(max(self.offset, sent_until))

    def is_ready(self) -> bool:
        """See :class:`InboxFeed`."""
        is_ready = self._read_until >= 0 or self._terminal_error is not None
        if not is_ready:
            self._inboxes.read_soon(self)
        return is_ready

    def glance(self) -> bool:
        """Load the inbox if the follower has its records. Returns whether it is loaded."""
        with self._lock, suppress(HeadwaterError):
            return self.copy.glance()
        return False

    def version(self) -> int | None:
        """See :class:`InboxFeed`."""
        return self.copy.version if self.is_ready() and self._terminal_error is None else None

    def run_requests(self, until: int) -> Sequence[StoredMessage] | None:
        """See :class:`InboxFeed`."""
        if not self._lock.acquire(blocking=False):
            return None
        try:
            with suppress(HeadwaterError):
                if self.copy.read_arrived() and self.copy.has_read(until):
                    return run_requests(self.copy.agent.document)
        finally:
            self._lock.release()
        return None

    def wake_request(self) -> WakeRequest:
        """See :class:`InboxFeed`."""
        self.arrived()  # updates `copy`
        return wake_of(self.copy.agent.document)

    def _read(self, until: int) -> Sequence[StoredMessage]:
        """The messages, after a blocking read of the records below ``until``."""
        with self._lock:
            try:
                self.copy.read(until)
            except BaseException:
                self._inboxes.read_soon(self)  # it is no longer followed, and others may wait
                raise
            self._terminal_error, self._read_until = None, self.copy.next_offset
            return self.copy.messages

    def arrived(self) -> Sequence[StoredMessage] | None:
        """See :class:`InboxFeed`."""
        if self._terminal_error is not None:
            return None
        is_current = False
        try:
            with suppress(HeadwaterError):
                if self._lock.acquire(blocking=False):
                    is_current = self.copy.read_arrived()
            # The inbox first counts as loaded when it has the records that the session must see.
            if is_current and (self._read_until >= 0 or self.copy.has_read(self.offset)):
                self._read_until = self.copy.next_offset
        finally:
            with suppress(RuntimeError):  # another thread holds the lock
                self._lock.release()
            if not is_current:
                self._inboxes.read_soon(self)
        return self.copy.messages

    def sync(self) -> None:
        """See :class:`InboxFeed`."""
        deadline_s = time.monotonic() + self._inboxes.context.config.read_timeout.total_seconds()
        barrier = self._inboxes.barriers.append(self.copy.partition, deadline_s)
        self._read(barrier.offset + 1)

    def adopt(self, recovered: Recovered) -> None:
        """Continue from a recovery of the inbox, unless the inbox was read as far meanwhile."""
        with self._lock:
            end = recovered.next_offset
            if end >= self.copy.next_offset and not self.copy.has_read(end):
                self.copy.adopt(recovered)

    def lag(self) -> _InboxLag | None:
        """What a loaded inbox still has to read, if the follower lacks its records; else None."""
        with self._lock:
            copy = self.copy
            if self._is_closed or self._is_current() or not copy.is_loaded:
                return None
            position = self._inboxes.context.recovery.follower.position(copy.partition)
            return _InboxLag(copy.as_recovered(), until=max(self.offset, position))

    def notify_if_current(self) -> None:
        """Call :meth:`catch_up`, if that needs no request."""
        with self._lock:
            is_current = self._is_current()
        if is_current:
            self.catch_up()

    def _is_current(self) -> bool:
        """Take in the records that have arrived; return whether the session needs no others."""
        with suppress(HeadwaterError):  # catch_up reports it
            return self.copy.read_arrived() and self.copy.has_read(self.offset)
        return False

    def catch_up(self) -> bool:
        """Read the inbox, and notify the session. Returns False if the read has to be retried."""
        if self._is_closed:
            return True
        try:
            with self._lock:
                self.copy.read(self.offset)
                self._terminal_error, self._read_until = None, self.copy.next_offset
        except Exception as cause:  # noqa: BLE001 - a bug fails this session, and no other
            error = as_headwater_error("reading an inbox", cause)
            log.warning("agent %s: its inbox cannot be read: %s", self._agent_id, error)
            if not isinstance(error, TerminalError):
                return False
            self._terminal_error = error
        self._notify()
        return True

    def close(self) -> None:
        """See :class:`InboxFeed`. The subscription ends with the last reference to it."""
        self._is_closed = True
