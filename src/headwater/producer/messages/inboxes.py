"""The inboxes that one connection sends to and receives from.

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
from typing import Any
from weakref import WeakValueDictionary

from headwater.concurrency.loops import LoopThreads, Restart, as_headwater_error
from headwater.concurrency.waves import Staged, alone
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
_IDLE_S, _SWEEP_S, _RETRY_S = 60.0, 5.0, 0.5
BULK_FROM = 8


def new_message(
    types: Types, payload: Any, topic: str, key: object, sender: object, now_ms: int
) -> StoredMessage:
    """A message without an id. Raises :class:`ConfigError` and :class:`UnsupportedValue`."""
    name = message_key(key)
    _, packed = types.store(payload, ("payload",))
    topic, sender = _as_name(topic, "topic"), _as_name(sender, "sender")
    return StoredMessage(0, topic, packed, name, sender, now_ms, trace=current_traceparent())


def as_request(message: StoredMessage, payload: Any, types: Types) -> StoredMessage:
    """A caller's :func:`new_message`, which is compared with any earlier one that has its key."""
    if message.key is None:
        return message
    return KeyedMessage.of(message, request_digests(payload, types, message.topic))


def message_key(key: object) -> str | None:
    """A message's key as text. Raises :class:`ConfigError`."""
    name = None if key is None else _as_name(str(key) if type(key) is int else key, "key")
    if name == "":
        raise ConfigError("key is empty; pass None for a message without one")
    return name


def message_types(config: Config, types: Types, agent_id: str) -> Types:
    """``types`` with the limit of a payload, for :func:`new_message`."""
    most = min(config.max_message_bytes, config.max_inbox_bytes, types.max_bytes)
    return types.limited(most, f"a message to agent {agent_id!r}")


def limits_for(config: Config, agent_id: str, message: StoredMessage) -> InboxLimits:
    """The limits of an inbox; :class:`TooLarge` for a message that no inbox takes."""
    most = min(config.max_message_bytes, config.max_inbox_bytes)
    if len(message.payload) > most:
        raise TooLarge(f"a message to agent {agent_id!r}", len(message.payload), most)
    return InboxLimits(config.max_inbox_messages, config.max_inbox_bytes)


def _as_name(value: object, name: str) -> str:
    text = as_id(value, name)
    if (size_bytes := len(text.encode())) > MAX_NAME_BYTES:
        raise ConfigError(f"{name} has {size_bytes:,} bytes; the limit is {MAX_NAME_BYTES:,}")
    return text


def delete_inherited_inbox(context: Context, found: Recovered, *, is_owner: bool) -> None:
    """After a claim that may have revived an id: delete the inbox, if an interrupted deletion or
    undoing has left it. ``is_owner``: the claim is the caller's, so no undoing is under way.
    """
    recovery, agent_id = context.recovery, found.agent_id
    if not found.version or found.agent.document["session_id"]:
        return
    inbox = recovery.recover_or_empty(inbox_id(agent_id, recovery.partitions)).agent
    if predates(inbox, found.version) and (last := recovery.deletions.last(agent_id)):
        context.inboxes.delete(agent_id, last.version, erase=last.erases)
    elif has_returned(inbox, found.version) and (is_owner or not found.head.owned):
        context.inboxes.take_back(found.head)


def offsets_in_inbox(context: Context, agent_id: str) -> dict[str, list[int]]:
    """The offsets of source records that were delivered to an id; none if its inbox is damaged."""
    recovery, name = context.recovery, inbox_id(agent_id, context.recovery.partitions)
    with suppress(Unprovable):
        return offsets_of(
            (recovery.recover_recent(name, None) or recovery.recover_or_empty(name)).agent
        )
    return {}


class RepeatedLetters(Exception):
    """All letters of a start were delivered before, to an agent that has since been deleted."""


def refuse_repeats(context: Context, letters: Sequence[Letter], found: Recovered) -> None:
    """Before a start that extends ``found``: raise :class:`RepeatedLetters` if it would get none of
    these letters. Reads nothing for a new id. Also refuses an id that no record may start.
    """
    if letters[0][1] is None:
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

    Its thread, which runs only while there is work, reads for callers that must not block, and
    drops idle writers.
    """

    def __init__(self, context: Callable[[], Context]) -> None:
        self._get_context = context
        self._changed = threading.Condition()
        self._writers: OrderedDict[str, InboxWriter] = OrderedDict()
        self._behind: dict[FollowedInbox, None] = {}
        self._prefetched: WeakValueDictionary[str, FollowedInbox] = WeakValueDictionary()
        self._sweep_s = 0.0
        self._loops = LoopThreads()

    @cached_property
    def context(self) -> Context:
        """The connection's resources, of which this is one."""
        return self._get_context()

    @cached_property
    def barriers(self) -> Barriers:
        """Shared by all inboxes."""
        return Barriers(self.context)

    def true_ends(self, partitions: Iterable[int], deadline_s: float) -> dict[int, int]:
        """See :class:`InboxStore`."""
        barriers = self.barriers.append_all(partitions, deadline_s)
        return {partition: each.offset + 1 for partition, each in barriers.items()}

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
        """Begin to load inboxes, which :meth:`open` takes while the result is referenced. It takes
        over those among ``replicas``. Those of ``young`` agents are loaded at once, if the follower
        has them.
        """
        inboxes = {agent_id: FollowedInbox(self, agent_id) for agent_id in agent_ids}
        self._prefetched.update(inboxes)
        behind = []
        for name, each in inboxes.items():
            if (found := replicas.get(each.copy.inbox_id)) is not None:
                each.adopt(found)
            elif not (name in young and each.glance()):
                behind.append(each)
        if behind:
            with self._changed:
                self._behind |= dict.fromkeys(behind)
                self._changed.notify()
                self._start()
        return inboxes

    def send(self, agent_id: str, payload: Any, **options: Any) -> int:
        """Run :meth:`sending` outside of a wave."""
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
        message, limits = self._prepare(agent_id, payload, topic, key, sender, unlimited)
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
        message, limits = self._prepare(agent_id, payload, topic, key, sender, False)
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
        message, limits = self._prepare(agent_id, payload, topic, key, CALLER, False)
        message = as_request(message, payload, self.context.recovery.types)
        return self._writer(agent_id).calling(
            message, limits, life, released, needs_reader=needs_reader
        )

    def _prepare(
        self, agent_id: str, payload: Any, topic: str, key: object, sender: object, unlimited: bool
    ) -> tuple[StoredMessage, InboxLimits | None]:
        types, now_ms = self.context.recovery.types, self.context.now_ms()
        if not unlimited:
            types = message_types(self.context.config, types, agent_id)
        message = new_message(types, payload, topic, key, sender, now_ms)
        return message, None if unlimited else limits_for(self.context.config, agent_id, message)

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
            found = recovery.recover_recent(name, until) or recovery.recover_or_empty(name)
        except Unprovable as error:  # must not cost the agent its result
            log.warning("agent %s: its inbox cannot be read: %s", agent_id, error)
            return ()
        return run_requests(found.agent.document)

    def has_key(self, agent_id: str, key: str) -> bool:
        """See :class:`InboxStore`."""
        recovery = self.context.recovery
        return has_key(
            recovery.recover_or_empty(inbox_id(agent_id, recovery.partitions)).agent.document, key
        )

    def renew(self, deleted: Head) -> None:
        """See :class:`InboxStore`."""
        if is_inbox(deleted.agent_id):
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
            self._behind[inbox] = None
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
        with self._changed:
            writer = self._writers.get(agent_id)
            if writer is None:
                writer = InboxWriter(self.context, self.barriers, agent_id)
                self._writers[agent_id] = writer
            self._writers.move_to_end(agent_id)
            writer.used_s = time.monotonic()
            if len(self._writers) > _MOST_WRITERS:
                self._writers.popitem(last=False)  # its callers continue, as rivals of the next one
            self._start()
        return writer

    def _start(self) -> None:
        self._loops.on_demand("inboxes", self._run, Restart(longest_s=_RETRY_S), self._changed)

    def _run(self, stop: threading.Event) -> None:
        while inboxes := self._await_work(stop):
            offsets = {each: each.offset for each in inboxes}
            try:
                with suppress(HeadwaterError):  # each reports its own error below
                    self._load([each for each in inboxes if not each.copy.is_loaded])
                    self._advance(inboxes)
            finally:  # also after a bug in the shared reads: sessions wait for these inboxes
                # An agent that was claimed meanwhile asks again, and shares the next round's reads.
                same = (each for each, offset in offsets.items() if each.offset == offset)
                failed = [each for each in same if not (stop.is_set() or each.catch_up())]
                with self._changed:
                    if failed and not self._behind:
                        self._changed.wait(_RETRY_S)
                    self._behind |= dict.fromkeys(failed)
            del inboxes, offsets, failed  # an inbox is followed as long as it is referenced

    def _await_work(self, stop: threading.Event) -> list[FollowedInbox]:
        """The inboxes to read next; none once it is stopped, or has no writers to drop either."""
        with self._changed:
            while not stop.is_set() and (self._behind or self._writers):
                self._drop_writers()
                if self._behind:
                    inboxes, self._behind = self._behind, {}
                    return list(inboxes)
                self._changed.wait(_SWEEP_S)
            return []

    def _drop_writers(self) -> None:
        now_s, size_bytes = time.monotonic(), 0
        if now_s < self._sweep_s:
            return
        self._sweep_s = now_s + _SWEEP_S
        for agent_id, writer in list(reversed(self._writers.items())):
            size_bytes += writer.size_bytes
            if size_bytes > _WRITERS_BYTES or now_s - writer.used_s > _IDLE_S:
                del self._writers[agent_id]

    def _load(self, inboxes: Sequence[FollowedInbox]) -> None:
        """Recover many inboxes with one read of each partition at most."""
        if len(inboxes) >= BULK_FROM:
            by_id = {each.copy.inbox_id: each for each in inboxes}
            for found in look_many(self.context.recovery, by_id, glancing=True):
                if isinstance(found, Recovered):
                    by_id[found.agent_id].adopt(found)
                    by_id[found.agent_id].announce()  # its step need not wait for other partitions

    def _advance(self, inboxes: Sequence[FollowedInbox]) -> None:
        """Read what many inboxes lack once for all, since the follower may be behind the claims."""
        if len(inboxes) < BULK_FROM:
            return
        recovery, untils = self.context.recovery, dict[int, int]()
        lagging = {each.copy.inbox_id: (each, lag) for each in inboxes if (lag := each.lag())}
        for _, (found, until) in lagging.values():
            untils[found.partition] = max(until, untils.get(found.partition, 0))
        for group in recovery.advance_many([lag[0] for _, lag in lagging.values()], untils):
            for found in group:
                inbox, _ = lagging[found.agent_id]
                inbox.adopt(found)
                inbox.announce()


class FollowedInbox:
    """Implements :class:`InboxFeed` for one session."""

    def __init__(self, inboxes: Inboxes, agent_id: str) -> None:
        self._listeners: list[Notify] = []
        self._notify = partial(call_all, self._listeners)
        self.copy = InboxCopy(inboxes.context.recovery, agent_id, self._notify)
        self._inboxes = inboxes
        self._agent_id = agent_id
        self.offset = 0
        self._lock = threading.RLock()
        self._read_until = -1
        """``copy.messages`` has at least the records below this offset; -1 until it is loaded."""
        self._broken: HeadwaterError | None = None
        self._is_closed = False

    def attach(self, offset: int, notify: Notify) -> None:
        """Serve a session, which has to see the records below ``offset``."""
        with self._lock:
            self.offset, self._read_until, self._broken = offset, -1, None
            self._listeners.append(notify)

    def messages(self) -> Sequence[StoredMessage]:
        """See :class:`InboxFeed`."""
        sent_until, sent = self._inboxes.sent(self._agent_id)
        if asyncio._get_running_loop() is not None:
            if (error := self._broken) is not None:
                self._inboxes.read_soon(self)  # it may have been repaired
                raise error
            if self._read_until >= 0:
                self.arrived()
                return sent if sent_until > self._read_until else self.copy.messages
        return self._read(max(self.offset, sent_until))

    def is_ready(self) -> bool:
        """See :class:`InboxFeed`."""
        if not (is_ready := self._read_until >= 0 or self._broken is not None):
            self._inboxes.read_soon(self)
        return is_ready

    def glance(self) -> bool:
        """Load it from the follower, if that is enough; whether it is loaded."""
        with self._lock, suppress(HeadwaterError):
            return self.copy.glance()
        return False

    def version(self) -> int | None:
        """See :class:`InboxFeed`."""
        return self.copy.version if self.is_ready() and self._broken is None else None

    def run_requests(self, until: int) -> Sequence[StoredMessage] | None:
        """See :class:`InboxFeed`."""
        if self._lock.acquire(blocking=False):
            try:
                with suppress(HeadwaterError):
                    if self.copy.read_arrived() and self.copy.has_read(until):
                        return run_requests(self.copy.agent.document)
            finally:
                self._lock.release()
        return None

    def wake_request(self) -> WakeRequest:
        """See :class:`InboxFeed`."""
        self.arrived()
        return wake_of(self.copy.agent.document)

    def _read(self, until: int) -> Sequence[StoredMessage]:
        with self._lock:
            try:
                self.copy.read(until)
            except BaseException:
                self._inboxes.read_soon(self)  # it is no longer followed, and others may wait
                raise
            self._broken, self._read_until = None, self.copy.next_offset
            return self.copy.messages

    def arrived(self) -> Sequence[StoredMessage] | None:
        """See :class:`InboxFeed`."""
        if self._broken is not None:
            return None
        is_current = False
        try:
            with suppress(HeadwaterError):
                is_current = self._lock.acquire(blocking=False) and self.copy.read_arrived()
            if is_current and (self._read_until >= 0 or self.copy.has_read(self.offset)):
                self._read_until = self.copy.next_offset
        finally:
            with suppress(RuntimeError):  # another thread has it
                self._lock.release()
            if not is_current:
                self._inboxes.read_soon(self)
        return self.copy.messages

    def sync(self) -> None:
        """See :class:`InboxFeed`."""
        deadline_s = time.monotonic() + self._inboxes.context.config.read_timeout.total_seconds()
        self._read(self._inboxes.barriers.append(self.copy.partition, deadline_s).offset + 1)

    def adopt(self, found: Recovered) -> None:
        """Take a recovery of the inbox, unless it was read further meanwhile."""
        with self._lock:
            copy, end = self.copy, found.next_offset
            if end >= copy.next_offset and not copy.has_read(end):
                copy.adopt(found)

    def lag(self) -> tuple[Recovered, int] | None:
        """A copy to advance, and up to which offset, if the follower lacks its records."""
        with self._lock:
            copy = self.copy
            if self._is_closed or self._is_current() or not copy.is_loaded:
                return None
            position = self._inboxes.context.recovery.follower.position(copy.partition)
            return copy.as_recovered(), max(self.offset, position)

    def announce(self) -> None:
        """:meth:`catch_up`, if that needs no request."""
        with self._lock:
            is_current = self._is_current()
        if is_current:
            self.catch_up()

    def _is_current(self) -> bool:
        with suppress(HeadwaterError):  # catch_up reports it
            return self.copy.read_arrived() and self.copy.has_read(self.offset)
        return False

    def catch_up(self) -> bool:
        """Read, and notify the session; False if that has to be tried again."""
        if self._is_closed:
            return True
        try:
            with self._lock:
                self.copy.read(self.offset)
                self._broken, self._read_until = None, self.copy.next_offset
        except Exception as cause:  # noqa: BLE001 - a bug fails this session, and no other
            error = as_headwater_error("reading an inbox", cause)
            log.warning("agent %s: its inbox cannot be read: %s", self._agent_id, error)
            if not isinstance(error, TerminalError):
                return False
            self._broken = error
        self._notify()
        return True

    def close(self) -> None:
        """See :class:`InboxFeed`. The subscription ends with the last reference to it."""
        self._is_closed = True
