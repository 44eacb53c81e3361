"""Inboxes as the log holds them: for each agent that was sent a message, a state without an owner.

============ ==============================================================================
``task``     the agent's id
``step``     the agent's version when the inbox was created
``messages`` the fields of each `StoredMessage`, oldest first; senders remove taken ones
``data``     by the digest of a key, the id and time of the message that was sent with it
``metadata`` ``wake``: a `WakeRequest`; ``redeliver``: by id, a message's ``redelivered_at``;
             ``reused``: True if the id had an inbox, or another life, before;
             ``runs``: by the id of a message that asks for a run, True or its ``rerun_id``;
             `RUN_REQUEST`: the agent's id and the newest of those ids; ``sources``: the
             highest offset of each stream; ``traces``: by id, a message's ``trace``;
             ``seal``: an `ExpirySeal`, which a sender has to call off before it writes;
             ``full``: its unread messages when a waiting record last asked for a run;
             ``reading``: the highest of its positions; ``former``: `offsets_of` its predecessor;
             ``shift``: the agent's `SHIFT`, which senders add to the ids that they return;
             ``digests``: by id, the `RequestDigests` of a message whose key names a request;
             ``labels``: the agent's version and labels just before its deletion;
             ``returned``: the version of the deletion whose undoing has brought its messages back
============ ==============================================================================

Requests are not among the messages, where older releases would hand them to the agent.
A deleted inbox keeps `offsets_of` itself, as JSON in the request id of its DELETE. Its entry
`DELETION_ENTRY` is no source's; see `headwater.log.messages.deleted_inboxes`.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import cached_property, lru_cache
from hashlib import sha256
from itertools import count, groupby, starmap
from typing import Any, NamedTuple

import msgspec

from headwater.errors import InboxFull, KeyReused
from headwater.log.chain import partition_of
from headwater.log.fold import FoldedAgent
from headwater.log.lifecycle.entry import ExpirySeal
from headwater.state.model import Document
from headwater.state.patch import APPEND, REMOVE, SET, SPLICE, Op
from headwater.state.requests import RequestDigests
from headwater.state.runtime.entries import CANCELLED, NEXT, runtime_of
from headwater.state.runtime.inbox import InboxCursor, StoredMessage, WakeRequest
from headwater.state.runtime.kept_calls import HeldKeys
from headwater.state.runtime.lifecycle import REOPENED, outcome_of, reopening_message
from headwater.state.runtime.replies import CALLER
from headwater.state.values.codec import pack, unpack

INBOX_PREFIX = "headwater.inbox:"

MAX_BATCH = 100
"""Messages in one change. An id is the inbox's version times this, plus the place in the change.
Versions never decrease, so no id is used again after a deletion or a repair.
"""
KEYS_KEEP_MS = 24 * 3_600_000
MAX_KEYS = 10_000

_RESERVE = 0.25
"""The share of the limits that each group of senders may use, whatever the others have stored."""
_REPORT_KEY = re.compile(r"child:[0-9a-f]{32}")
_STORED_FIELDS = 6
"""Of a `StoredMessage`; older releases refuse more. The others are in ``metadata``."""
_KEY_PREFIX = INBOX_PREFIX.encode()
_WAKE, _REDELIVER, _REUSED, _FULL = "wake", "redeliver", "reused", "full"
_RUNS, _SOURCES, _TRACES, _SEAL = "runs", "sources", "traces", "seal"
_READING, _FORMER, _SHIFT, _DIGESTS = "reading", "former", "shift", "digests"
_SPARE_DIGESTS = 100
"""So many digests of forgotten keys may stay, so that most changes need not search for them."""
LABELS_ENTRY, RETURNED_ENTRY, DELETION_ENTRY = "labels", "returned", "last deletion"
TRANSIENT_ENTRIES = _WAKE, _SEAL, _FULL, _REUSED, _FORMER, RETURNED_ENTRY
"""Those of ``metadata`` that do not return with the messages when a deletion is undone."""
RUN_REQUEST = ["metadata", "headwater.run"]
"""The path that a patch sets if it adds a message which asks for a run."""
RUN_MARK = RUN_REQUEST[1].encode()


class SourcePosition(NamedTuple):
    """Where a message comes from. An inbox stores none at or below the highest ``offset`` that it
    has had of this ``stream``. The offsets of the id's deleted inboxes count too, except in a later
    ``reading``, which is a replay, and for a message that ``is_resent``.
    """

    stream: str
    offset: int
    reading: int = 0
    is_resent: bool = False

    def is_among(self, offsets: Mapping[str, Sequence[int]]) -> bool:
        """Whether an inbox with these `offsets_of` has had the message."""
        reading, highest = offsets.get(self.stream, (0, -1))
        return self.offset <= highest and self.reading <= reading and not self.is_resent


Letter = tuple[StoredMessage, SourcePosition | None]


class InboxReceipt(NamedTuple):
    """The ``ids`` of the first letters, which are in the log below the offset ``until``; 0 for one
    whose position was known. ``full`` says why the others are not. Programs see each id plus
    ``shift``.
    """

    ids: list[int]
    full: InboxFull | None
    until: int = 0
    shift: int = 0

    def only_id(self) -> int:
        """The stored id of a single letter. Raises :class:`InboxFull`."""
        if self.full is not None:
            raise self.full
        return self.ids[0]


class KeyedMessage(StoredMessage):
    """A caller's message whose key names one request: other content under that key is refused.
    ``digests`` is no field, because a function's journal stores those, and older releases read it.
    """

    digests: RequestDigests

    @classmethod
    def of(cls, message: StoredMessage, digests: RequestDigests) -> KeyedMessage:
        """A message with the digests of its topic and payload."""
        keyed = cls(*message)
        keyed.digests = digests
        return keyed


class InboxRequest(StoredMessage):
    """Is written like a message, but changes the inbox's ``metadata``."""

    __slots__ = ()

    @classmethod
    def to_wake(cls, agent_version: int) -> InboxRequest:
        """For a step that begins after the agent had this version."""
        return cls(0, _WAKE, pack(agent_version), None, "", 0)

    @classmethod
    def to_redeliver(cls, attempts: Mapping[int, int]) -> InboxRequest:
        """For another attempt at messages, given by id with their failed attempts."""
        return cls(0, _REDELIVER, pack({str(k): n for k, n in attempts.items()}), None, "", 0)

    @classmethod
    def to_continue(cls, shift: int, keys: Mapping[str, Sequence[int]]) -> InboxRequest:
        """For an agent with a new state: its `SHIFT`, and entries of a former inbox's ``data``."""
        return cls(0, _SHIFT, pack([shift, dict(keys)]), None, "", 0)

    @classmethod
    def to_keep_labels(cls, agent_version: int, labels: Mapping[str, str]) -> InboxRequest:
        """For an agent that is about to be deleted at this version."""
        return cls(0, LABELS_ENTRY, pack([agent_version, dict(labels)]), None, "", 0)


@lru_cache(1 << 14)
def inbox_id(agent_id: str, partitions: int) -> str:
    """The id of an agent's inbox. It is in the agent's partition, so that every copy of the log
    that has the taking of a message also has the message.
    """
    key = agent_id.encode()
    digest, partition = _digest(agent_id), partition_of(key, partitions)
    names = (f"{INBOX_PREFIX}{digest}:{number}" for number in count())
    uncached = partition_of.__wrapped__  # these names would displace the agents in its cache
    return next(name for name in names if uncached(name.encode(), partitions) == partition)


def is_inbox(name: str | bytes) -> bool:
    """Whether an id, or the key of a record, is that of an inbox."""
    return name.startswith(INBOX_PREFIX) if isinstance(name, str) else name.startswith(_KEY_PREFIX)


def messages_of(inbox: Document) -> list[StoredMessage]:
    """All messages that an inbox holds."""
    messages = list(starmap(StoredMessage, inbox["messages"]))
    if traces := inbox["metadata"].get(_TRACES):
        messages = [each._replace(trace=traces.get(str(each.id), "")) for each in messages]
    if redelivered := inbox["metadata"].get(_REDELIVER):
        return [each._replace(redelivered_at=redelivered.get(str(each.id), 0)) for each in messages]
    return messages


def wake_of(inbox: Document) -> WakeRequest:
    """The newest request for a step; its id is 0 if there was none."""
    return WakeRequest(*inbox["metadata"].get(_WAKE, ()))


def run_requests(inbox: Document) -> list[StoredMessage]:
    """The messages that were sent with a start, or redelivered. Some may have been taken."""
    runs = inbox["metadata"].get(_RUNS)
    return [
        each if run is True else each._replace(rerun_id=run)
        for each in (messages_of(inbox) if runs else ())
        if (run := runs.get(str(each.id)))
    ]


def seal_of(inbox: Document) -> ExpirySeal | None:
    """The expiry that has sealed an inbox. It may have been called off since."""
    seal = inbox["metadata"].get(_SEAL)
    return None if seal is None else msgspec.convert(seal, ExpirySeal)


def run_request_in(ops: Iterable[Op]) -> tuple[str, int] | None:
    """If a patch adds messages that ask for a run: their agent, and the id of the newest."""
    for op in ops:
        match op:
            case (code, path, [str(agent_id), int(newest)]) if (code, path) == (SET, RUN_REQUEST):
                return agent_id, newest
    return None


def id_of_key(inbox: Document, key: str) -> int | None:
    """The id of the message that was sent with a key, if the inbox still knows it."""
    if known := inbox["data"].get(_digest(key)):
        return int(known[0])
    return next((each[0] for each in inbox["messages"] if each[3] == key), None)


def digests_of(inbox: Document, message_id: int) -> RequestDigests | None:
    """None unless it is a `KeyedMessage`; sources, Headwater and older releases store none."""
    entry = inbox["metadata"].get(_DIGESTS, {}).get(str(message_id))
    return None if entry is None else RequestDigests(*entry[:2])


def key_entries(keys: Iterable[str], message_id: int, sent_at: int) -> dict[str, list[int]]:
    """The entries of ``data`` by which an inbox takes these keys as sent."""
    return {_digest(key): [message_id, sent_at] for key in keys}


def least_inbox_version(runtime: Mapping[str, Any]) -> int:
    """The version that an inbox has had at least, by the ids in its agent's runtime entries."""
    cursor = InboxCursor.of(runtime)
    highest: int = max(cursor.last, runtime.get(REOPENED, 0), *cursor.attempts)
    woken: int = runtime.get(NEXT, {}).get("woken", 0)
    return max(highest // MAX_BATCH, woken)


def predates(inbox: FoldedAgent, version: int) -> bool:
    """Whether an inbox exists, and was created before this version of its agent."""
    return inbox.head.exists and bool(inbox.document["step"] < version)


def offsets_of(inbox: FoldedAgent) -> dict[str, list[int]]:
    """By stream, the reading and the highest offset that an inbox or its predecessors have had."""
    metadata = inbox.document["metadata"]
    own = {name: [metadata.get(_READING, 0), at] for name, at in metadata.get(_SOURCES, {}).items()}
    return former_offsets(inbox) | own


def former_offsets(inbox: FoldedAgent) -> dict[str, list[int]]:
    """:func:`offsets_of` the last deleted inbox with this id."""
    if inbox.head.deleted and (kept := inbox.head.request_id or "").startswith("{"):
        return msgspec.json.decode(kept, type=dict[str, list[int]])
    return dict(inbox.document["metadata"].get(_FORMER, ()))


def kept_by_deletion(
    inbox: FoldedAgent, *, is_lost: bool = False, more: Mapping[str, list[int]] | None = None
) -> str | None:
    """The request id for the inbox's DELETE, with ``more`` entries. If its agent ``is_lost``, its
    records may return.
    """
    offsets = former_offsets(inbox) if is_lost else offsets_of(inbox)
    offsets.update(more or {})
    return msgspec.json.encode(offsets).decode() if offsets else None


def raise_position(inbox: Document, position: SourcePosition) -> None:
    """Change an inbox as if it had had all records up to this one."""
    metadata = inbox["metadata"]
    if position.offset > metadata.get(_SOURCES, {}).get(position.stream, -1):
        metadata.setdefault(_SOURCES, {})[position.stream] = position.offset
        metadata[_READING] = max(position.reading, metadata.get(_READING, 0))


def withdraw_messages(
    inbox: Document, ids: Collection[int], streams: Iterable[str], before: Document
) -> None:
    """Remove messages and their keys, and return their streams to the offsets in ``before``."""
    inbox["messages"] = [each for each in inbox["messages"] if each[0] not in ids]
    inbox["data"] = {digest: each for digest, each in inbox["data"].items() if each[0] not in ids}
    offsets, earlier = (each["metadata"].get(_SOURCES, {}) for each in (inbox, before))
    for stream in streams:
        offsets.pop(stream, None)
        offsets |= {stream: earlier[stream]} if stream in earlier else {}


def inherit_offsets(inbox: FoldedAgent) -> None:
    """Give the state of a deleted inbox the offsets that its successor's first patch would set."""
    if offsets := former_offsets(inbox):
        inbox.document["metadata"][_FORMER] = offsets


def resent(letters: Sequence[Letter], receipt: InboxReceipt) -> list[Letter]:
    """The letters for a new life, after they were stored for an agent that was deleted already."""
    stored = {index for index, message_id in enumerate(receipt.ids) if message_id}
    return [
        (message, position and position._replace(is_resent=index in stored))
        for index, (message, position) in enumerate(letters)
    ]


def may_be_successors(inbox: FoldedAgent) -> bool:
    """Whether an inbox may belong to a later life of its id than the first."""
    return inbox.head.deleted or _REUSED in inbox.document["metadata"]


def has_key(inbox: Document, key: str) -> bool:
    """Whether an inbox holds or remembers a message with this key."""
    return id_of_key(inbox, key) is not None


def is_report(message: StoredMessage) -> bool:
    """Whether it is a child's report to its parent."""
    return _REPORT_KEY.match(message.key or "") is not None


def first_ops(agent_id: str, inbox: FoldedAgent, agent_version: int) -> list[Op]:
    """What a patch sets if it creates the inbox; nothing if that exists."""
    if inbox.document["session_id"]:
        return []
    fields = {"session_id": "inbox", "status": "inbox", "task": agent_id, "step": agent_version}
    ops: list[Op] = [(SET, (name,), value) for name, value in fields.items()]
    if inbox.head.deleted:
        ops.append((SET, ("metadata", _REUSED), True))
    if former := former_offsets(inbox):
        ops.append((SET, ("metadata", _FORMER), former))
    return ops


def agent_of_inbox(ops: Iterable[Op]) -> str | None:
    """The agent that an inbox's first patch names."""
    names = (op[2] for op in ops if type(op) is tuple and op[:2] == (SET, ["task"]) and op[2:])
    return next((name for name in names if type(name) is str), None)


class InboxLimits(NamedTuple):
    """How many unread messages an inbox may hold, and how many bytes of payload."""

    messages: int
    size_bytes: int


class AgentNeeds(NamedTuple):
    """What would let an agent run: a message of one of ``topics``, or a request for a run."""

    topics: Sequence[str] = ()
    run: bool = False

    @classmethod
    def of(cls, agent: Document, inbox: Document) -> AgentNeeds:
        """Those of an agent with this state and inbox."""
        runtime = runtime_of(agent)
        if outcome_of(agent) is None or CANCELLED in runtime:
            return cls(runtime.get(NEXT, {}).get("topics") or ())
        return cls(run=not reopening_message(agent, run_requests(inbox)))


class InboxChange:
    """The operations that add messages to an inbox, which itself is not changed. They also remove
    the messages that ``cursor`` has taken, and old keys that are not ``held``. Both are from one
    state of the agent; an old one only removes fewer. ``needs`` matter only to a full inbox.
    """

    def __init__(
        self,
        agent_id: str,
        inbox: FoldedAgent,
        cursor: InboxCursor,
        needs: AgentNeeds | None = None,
        held: HeldKeys | None = None,
    ) -> None:
        self._needs = needs or AgentNeeds()
        self._agent_id = agent_id
        self._inbox = inbox
        self._cursor, self._held = cursor, held or HeldKeys()
        stored = messages_of(inbox.document)
        unread = [each for each in stored if cursor.is_unread(each.id)]
        taken = (each for each in stored if not cursor.is_unread(each.id))
        self._taken_keys = {m.key: m.id for m in taken if m.key and self._held.includes(m.id)}
        self._returned_keys: dict[str, list[int]] = {}
        self._digests: dict[str, list[bytes]] = {}
        self._keys = {each.key: each.id for each in unread}
        self._keys.update(self._taken_keys.items())
        self._unread = unread
        self._topics = {_topic_in(each) for each in inbox.document["metadata"].get(_SOURCES, ())}
        self._added: list[StoredMessage] = []
        self._requests: dict[str, Any] = {}
        self._runs: dict[str, int] = {}
        self._used_ids = self._newest_run = 0
        self._positions: dict[str, int] = {}
        self._former, self._reading = former_offsets(inbox), 0
        self.count = len(unread)
        self.size_bytes = sum(len(each.payload) for each in unread)

    def add(
        self, message: StoredMessage, limits: InboxLimits | None, released: Collection[int] = ()
    ) -> int | InboxFull:
        """The id that the message gets, or that an earlier one with its key has, unless that one is
        ``released``. Raises :class:`KeyReused`.
        """
        if isinstance(message, InboxRequest):
            return self._request(message.topic, unpack(message.payload))
        if (known := self.sent_before(message, released)) is not None:
            self._check_same(message, known)
            return known
        size_bytes = self.size_bytes + len(message.payload)
        if limits and not self._has_room(message, limits):
            return InboxFull(
                f"agent {self._agent_id!r} has {self.count:,} unread messages with "
                f"{self.size_bytes:,} bytes; the limits are max_inbox_messages="
                f"{limits.messages} and max_inbox_bytes={limits.size_bytes}. Nothing was sent: "
                "try again once it has taken some"
            )
        message_id = self._next_id()
        self._added.append(message._replace(id=message_id))
        self._keys[message.key] = message_id
        if isinstance(message, KeyedMessage):
            self._digests[str(message_id)] = list(message.digests)
        self.count, self.size_bytes = self.count + 1, size_bytes
        return message_id

    def _check_same(self, message: StoredMessage, first_id: int) -> None:
        added = self._digests.get(str(first_id))
        first = RequestDigests(*added) if added else digests_of(self._inbox.document, first_id)
        if isinstance(message, KeyedMessage) and first and not first.matches(message.digests):
            shown_id = first_id + self._inbox.document["metadata"].get(_SHIFT, 0)
            raise KeyReused(
                f"agent {self._agent_id!r}: this key was used for message {shown_id}, which has "
                "another topic or payload. That first request is stored, and this one was not "
                "sent; give each request its own key"
            )

    def _has_room(self, message: StoredMessage, limits: InboxLimits) -> bool:
        size_bytes = len(message.payload)
        if self.count < limits.messages and self.size_bytes + size_bytes <= limits.size_bytes:
            return True
        held, group = self._unread + self._added, self._group_of(message)
        if message.topic in self._needs.topics and all(m.topic != message.topic for m in held):
            return True
        own = [len(each.payload) for each in held if self._group_of(each) == group]
        return not own or (
            len(own) < limits.messages * _RESERVE
            and sum(own) + size_bytes <= limits.size_bytes * _RESERVE
        )

    def _group_of(self, message: StoredMessage) -> str:
        """Each source is a group of senders, the children are one, and all others are one."""
        if "]@" in message.sender and (topic := _topic_in(message.sender)) in self._topics:
            return topic
        return "!children" if is_report(message) else ""

    def _ask_without_message(self, *, is_of_source: bool) -> None:
        """Reopen a finished agent, so that it makes room. A source tries again without end, and so
        asks again only when the unread messages have changed.
        """
        oldest = next(self._cursor.select(self._unread, ()), None)
        if oldest is None or self._runs or not self._needs.run:
            return
        if is_of_source:
            unread = [len(self._unread), self._unread[-1].id]
            if unread == self._inbox.document["metadata"].get(_FULL):
                return
            self._requests[_FULL] = unread
        self._runs[str(oldest.id)] = self._newest_run = self._next_id()

    def _next_id(self) -> int:
        assert self._used_ids < MAX_BATCH
        self._used_ids += 1
        return (self._inbox.head.version + 1) * MAX_BATCH + self._used_ids - 1

    def add_all(
        self,
        letters: Iterable[Letter],
        limits: InboxLimits | None,
        *,
        asks_run: bool,
        released: Collection[int] = (),
    ) -> InboxReceipt:
        """Add letters in order, until one finds the inbox full."""
        ids: list[int] = []
        for message, position in letters:
            if position is not None and self._is_repeat(position):
                ids.append(0)
                continue
            if position is not None:
                self._topics.add(_topic_in(position.stream))
            count = len(self._added)
            if isinstance(message_id := self.add(message, limits, released), InboxFull):
                if asks_run:
                    self._ask_without_message(is_of_source=position is not None)
                return InboxReceipt(ids, message_id)
            ids.append(message_id)
            if asks_run and len(self._added) > count:
                self._runs[str(message_id)], self._newest_run = True, message_id
            elif asks_run and isinstance(message, InboxRequest):
                (redelivered,) = unpack(message.payload)
                self._runs[redelivered] = self._newest_run = self._next_id()
            if position is not None:
                self._positions[position.stream] = position.offset
                self._reading = max(self._reading, position.reading)
        return InboxReceipt(ids, None, shift=self._inbox.document["metadata"].get(_SHIFT, 0))

    def _is_repeat(self, position: SourcePosition) -> bool:
        stored: int = self._inbox.document["metadata"].get(_SOURCES, {}).get(position.stream, -1)
        highest = self._positions.get(position.stream, stored)
        return position.offset <= highest or position.is_among(self._former)

    def _request(self, name: str, value: Any) -> int:
        """Merge a request with those before it, so that a late one undoes none."""
        request_id = self._inbox.head.version + 1
        before = self._requests.get(name) or self._inbox.document["metadata"].get(name)
        if name == _WAKE:
            self._requests[name] = [request_id, max(value, before[1] if before else 0)]
        elif name == _SHIFT:
            self._requests[name] = max(value[0], before or 0)
            self._returned_keys |= value[1]
        elif name == LABELS_ENTRY:
            self._requests[name] = value if not before or value[0] >= before[0] else before
        else:
            merged = sorted([*(before or {}).items(), *value.items()])
            self._requests[name] = {k: n for k, n in merged if self._cursor.is_unread(int(k))}
        return request_id

    def sent_before(self, message: StoredMessage, released: Collection[int]) -> int | None:
        """The id of an earlier message with its key, unless that one is ``released``."""
        if message.key is None:
            return None
        known = self._inbox.document["data"].get(_digest(message.key))
        found: int | None = known[0] if known else self._keys.get(message.key)
        if found in released:
            return next((each.id for each in self._added if each.key == message.key), None)
        return found

    def ops(self, agent_version: int = 0, seal: ExpirySeal | None = None) -> list[Op]:
        """The patch; empty if nothing was added. It replaces or removes an earlier seal."""
        if not (self._added or self._requests or self._positions or self._runs or seal):
            return []
        ops = self._without_taken() + self._key_ops() + self._digest_ops()
        ops += [(SET, ("metadata", name), value) for name, value in self._requests.items()]
        ops += self._entries_set(_SOURCES, self._positions) + self._run_ops()
        ops += self._by_id(_TRACES, {str(m.id): m.trace for m in self._added if m.trace})
        if self._reading > self._inbox.document["metadata"].get(_READING, 0):
            ops.append((SET, ("metadata", _READING), self._reading))
        if seal is not None:
            ops.append((SET, ("metadata", _SEAL), msgspec.to_builtins(seal)))
        elif _SEAL in self._inbox.document["metadata"]:
            ops.append((REMOVE, ("metadata", _SEAL)))
        ops += first_ops(self._agent_id, self._inbox, agent_version)
        for message in self._added:
            ops.append((APPEND, ("messages",), list(message[:_STORED_FIELDS])))
            if message.key is not None:
                ops.append((SET, ("data", _digest(message.key)), [message.id, message.sent_at]))
        return ops

    def _entries_set(self, name: str, entries: Mapping[str, Any]) -> list[Op]:
        if entries and name not in self._inbox.document["metadata"]:
            return [(SET, ("metadata", name), dict(entries))]
        return [(SET, ("metadata", name, key), value) for key, value in entries.items()]

    def _by_id(self, name: str, added: Mapping[str, Any]) -> list[Op]:
        """Add entries about messages, and remove those about taken ones."""
        known = self._inbox.document["metadata"].get(name, ())
        kept = {str(each.id) for each in self._unread} if known else set()
        ops: list[Op] = [(REMOVE, ("metadata", name, each)) for each in known if each not in kept]
        return ops + self._entries_set(name, added)

    def _run_ops(self) -> list[Op]:
        ops = self._by_id(_RUNS, self._runs)
        if self._runs:
            ops.append((SET, tuple(RUN_REQUEST), [self._agent_id, self._newest_run]))
        return ops

    def _without_taken(self) -> list[Op]:
        ops: list[Op] = []
        index, stored = 0, self._inbox.document["messages"]
        for unread, run in groupby(self._cursor.is_unread(each[0]) for each in stored):
            length = len(list(run))
            if unread:
                index += length
            else:
                ops.append((SPLICE, ("messages",), index, length, []))
        return ops

    def _key_ops(self) -> list[Op]:
        """Remove the old keys. A held key that only its message had is stored when that goes."""
        keys, now_ms = self._inbox.document["data"], self._added[0].sent_at if self._added else 0
        gone = dict.fromkeys(digest for digest, is_held in self.old_keys().items() if not is_held)
        gone |= {d: None for m in self._added if m.key and (d := _digest(m.key)) in keys}
        kept = self._returned_keys | {_digest(k): [n, now_ms] for k, n in self._taken_keys.items()}
        ops: list[Op] = [(REMOVE, ("data", digest)) for digest in gone]
        return ops + [(SET, ("data", d), entry) for d, entry in kept.items() if d not in keys]

    def _digest_ops(self) -> list[Op]:
        """Add the new digests, and at times remove those whose key and message are gone. Older
        releases remove keys too, and leave the digests.
        """
        inbox, ops = self._inbox.document, list[Op]()
        known = inbox["metadata"].get(_DIGESTS, ())
        if len(known) > len(inbox["data"]) + len(inbox["messages"]) + _SPARE_DIGESTS:
            kept = {str(each[0]) for each in (*inbox["data"].values(), *inbox["messages"])}
            ops = [(REMOVE, ("metadata", _DIGESTS, each)) for each in known if each not in kept]
        return ops + self._entries_set(_DIGESTS, self._digests)

    def old_keys(self) -> dict[str, bool]:
        """By digest, the keys that are past their time or number, and whether each is held."""
        keys, old = self._inbox.document["data"], dict[str, bool]()
        surplus = len(keys) + sum(each.key is not None for each in self._added) - MAX_KEYS
        for digest, (id_, sent_at) in keys.items() if self._added else ():
            has_room = len(old) >= surplus
            if has_room and sent_at >= self._added[0].sent_at - KEYS_KEEP_MS:
                break
            is_open = self._cursor.is_unread(id_) and id_ not in self._unread_sends
            old[digest] = is_open or self._held.includes(id_, has_room=has_room)
        return old

    @cached_property
    def _unread_sends(self) -> set[int]:
        """These messages keep their own keys. Calls do not rely on that: older releases drop it."""
        return {each.id for each in self._unread if each.sender != CALLER}


def _topic_in(place: str) -> str:
    return place.partition("[")[0]


def _digest(text: str) -> str:
    return sha256(text.encode()).hexdigest()[:32]
