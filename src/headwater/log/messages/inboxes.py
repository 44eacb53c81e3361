"""Inboxes as the log holds them: for each agent that was sent a message, a state without an owner.

============ ==============================================================================
``task``     the agent's id
``step``     the agent's version when the inbox was created
``messages`` the fields of each `StoredMessage`, oldest first; senders remove taken ones
``data``     by the digest of a key, the id and time of the message that was sent with it
``metadata`` further entries, which are described beside their names below
============ ==============================================================================

An `InboxRequest` is stored in ``metadata``, because older releases would hand anything in
``messages`` to the agent.

A message *asks for a run* if it was sent with a start, or redelivered: it lets a finished agent
run again. A key is *held* while its agent still needs it to recognise a repeated call, such as one
that is deferred or was answered recently. A *life* is an id's versions between two deletions.

A deleted inbox has no state. It keeps its `offsets_of` as JSON in the request id of its DELETE.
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
"""An inbox remembers up to this many message keys, each for `KEYS_KEEP_MS`. Held keys stay beyond
both limits; see `InboxChange.old_keys`.
"""

ID_FIELD = 0
"""The index of the message's id, both in an item of ``messages`` and in an entry of ``data``."""
_KEY_FIELD = 3
"""The index of the message's key in an item of ``messages``."""

_RESERVE = 0.25
"""The share of the limits that each group of senders may use, whatever the others have stored."""
_REPORT_KEY = re.compile(r"child:[0-9a-f]{32}")
_STORED_FIELDS = 6
"""The number of a `StoredMessage`'s fields that are in ``messages``. Older releases refuse more, so
the other fields are in ``metadata``.
"""
_KEY_PREFIX = INBOX_PREFIX.encode()
_SPARE_DIGESTS = 100
"""This many digests of forgotten keys may stay, so that most changes need not search for them."""

# The entries of `metadata`.
_WAKE = "wake"
"""The newest `WakeRequest`."""
_REDELIVER = "redeliver"
"""By message id, the message's ``redelivered_at``."""
_TRACES = "traces"
"""By message id, the message's ``trace``."""
_DIGESTS = "digests"
"""By message id, the `RequestDigests` of a `KeyedMessage`."""
_RUNS = "runs"
"""By the id of a message that asks for a run, True or the message's ``rerun_id``."""
_FULL = "full"
"""The number of unread messages and the newest one's id, when a source last found the inbox full
and asked for a run.
"""
_SOURCES = "sources"
"""By stream, the highest offset that the inbox has received."""
_READING = "reading"
"""The highest `SourcePosition.reading` that the inbox has received."""
_FORMER = "former"
"""The `offsets_of` the id's previous inbox."""
_REUSED = "reused"
"""True if the id had an inbox, or another life, before."""
_SEAL = "seal"
"""An `ExpirySeal`. A sender has to call that expiry off before it writes."""
_SHIFT = "shift"
"""The agent's `SHIFT`, which senders add to the ids that they return. It keeps these ids above the
ones in a state that the agent has received from another agent or life.
"""
LABELS_ENTRY = "labels"
"""The agent's version and labels just before its deletion."""
RETURNED_ENTRY = "returned"
"""The version of the deletion whose undoing has brought the inbox's messages back."""
TRANSIENT_ENTRIES = _WAKE, _SEAL, _FULL, _REUSED, _FORMER, RETURNED_ENTRY
"""The entries that are not restored with the messages when a deletion is undone."""

RUN_REQUEST = ["metadata", "headwater.run"]
"""The path that a patch sets if it adds a message which asks for a run. The value is the agent's id
and the id of the newest request.
"""
RUN_MARK = RUN_REQUEST[1].encode()
"""A patch without these bytes asks for no run."""

DELETION_ENTRY = "last deletion"
"""An entry among the offsets of a deleted inbox that belongs to no source; see
`headwater.log.messages.deleted_inboxes`.
"""


class SourcePosition(NamedTuple):
    """Where in a source a message comes from.

    An inbox drops a message at or below the highest offset that it has received from the stream.
    The offsets of the id's deleted inboxes count too, with the two exceptions below.
    """

    stream: str
    offset: int
    reading: int = 0
    """Rises when the source is replayed. Deleted inboxes of an earlier reading do not count."""
    is_resent: bool = False
    """Whether the message is sent again for the id's next life. No deleted inbox counts then."""

    def is_among(self, offsets: Mapping[str, Sequence[int]]) -> bool:
        """Whether an inbox with these `offsets_of` has already received the message."""
        reading, highest = offsets.get(self.stream, (0, -1))
        return self.offset <= highest and self.reading <= reading and not self.is_resent


Letter = tuple[StoredMessage, SourcePosition | None]
"""A message to send, with its position if it comes from a source."""


class InboxReceipt(NamedTuple):
    """The result of sending letters to an inbox."""

    ids: list[int]
    """The ids of the letters before the first that did not fit. A letter that was dropped as a
    repeat of its source position has the id 0.
    """
    full: InboxFull | None
    """Why the remaining letters were not stored; None if there are none."""
    until: int = 0
    """The stored letters are in the log below this offset."""
    shift: int = 0
    """Programs see each id plus this number. It is not set if the inbox was ``full``."""

    def only_id(self) -> int:
        """The stored id of a single letter. Raises :class:`InboxFull`."""
        if self.full is not None:
            raise self.full
        return self.ids[0]


class KeyedMessage(StoredMessage):
    """A caller's message whose key names one request: other content under that key is refused."""

    digests: RequestDigests
    """This is an attribute, and not a field of the tuple. A function's journal stores the fields,
    and older releases must be able to read that journal.
    """

    @classmethod
    def of(cls, message: StoredMessage, digests: RequestDigests) -> KeyedMessage:
        """A message with the digests of its topic and payload."""
        keyed = cls(*message)
        keyed.digests = digests
        return keyed


class InboxRequest(StoredMessage):
    """A request that is sent like a message, but changes the inbox's ``metadata``.

    Its ``topic`` is the name of the entry, and its ``payload`` is merged into that entry.
    """

    __slots__ = ()

    @classmethod
    def _of(cls, entry: str, value: Any) -> InboxRequest:
        return cls(id=0, topic=entry, payload=pack(value), key=None, sender="", sent_at=0)

    @classmethod
    def to_wake(cls, agent_version: int) -> InboxRequest:
        """Asks for a step that begins after the agent had this version."""
        return cls._of(_WAKE, agent_version)

    @classmethod
    def to_redeliver(cls, attempts: Mapping[int, int]) -> InboxRequest:
        """Asks for another attempt at messages. ``attempts`` has their failed attempts by id."""
        by_id = {str(message_id): failed for message_id, failed in attempts.items()}
        return cls._of(_REDELIVER, by_id)

    @classmethod
    def to_continue(cls, shift: int, keys: Mapping[str, Sequence[int]]) -> InboxRequest:
        """Stores the `SHIFT` of an agent with a new state, and ``keys`` from the ``data`` of a
        former inbox.
        """
        return cls._of(_SHIFT, [shift, dict(keys)])

    @classmethod
    def to_keep_labels(cls, agent_version: int, labels: Mapping[str, str]) -> InboxRequest:
        """Stores the labels of an agent that is about to be deleted at this version."""
        return cls._of(LABELS_ENTRY, [agent_version, dict(labels)])


@lru_cache(1 << 14)
def inbox_id(agent_id: str, partitions: int) -> str:
    """The id of an agent's inbox: the first of a numbered series that is in the agent's partition.

    So every copy of the log in which the agent takes a message also contains that message.
    """
    key = agent_id.encode()
    digest = _digest(agent_id)
    partition = partition_of(key, partitions)
    names = (f"{INBOX_PREFIX}{digest}:{number}" for number in count())
    uncached = partition_of.__wrapped__  # these names would displace the agents in its cache
    return next(name for name in names if uncached(name.encode(), partitions) == partition)


def is_inbox(name: str | bytes) -> bool:
    """Whether an id, or the key of a record, belongs to an inbox."""
    return name.startswith(INBOX_PREFIX) if isinstance(name, str) else name.startswith(_KEY_PREFIX)


def messages_of(inbox: Document) -> list[StoredMessage]:
    """All messages that an inbox holds, with ``trace`` and ``redelivered_at`` from ``metadata``.

    Taken messages are included until a sender removes them. ``rerun_id`` stays 0: it matters only
    for requests for a run, so :func:`run_requests` sets it.
    """
    messages = list(starmap(StoredMessage, inbox["messages"]))
    if traces := inbox["metadata"].get(_TRACES):
        messages = [message._replace(trace=traces.get(str(message.id), "")) for message in messages]
    if redelivered := inbox["metadata"].get(_REDELIVER):
        messages = [
            message._replace(redelivered_at=redelivered.get(str(message.id), 0))
            for message in messages
        ]
    return messages


def wake_of(inbox: Document) -> WakeRequest:
    """The newest request for a step; its id is 0 if there was none."""
    return WakeRequest(*inbox["metadata"].get(_WAKE, ()))


def run_requests(inbox: Document) -> list[StoredMessage]:
    """The messages that ask for a run. Some may have been taken.

    A request that was made after its message was stored has an id of its own, the ``rerun_id``.
    """
    runs = inbox["metadata"].get(_RUNS)
    if not runs:
        return []
    requests = []
    for message in messages_of(inbox):
        run = runs.get(str(message.id))
        if run is True:
            requests.append(message)
        elif run:
            requests.append(message._replace(rerun_id=run))
    return requests


def seal_of(inbox: Document) -> ExpirySeal | None:
    """The expiry that has sealed an inbox. It may have been called off since."""
    seal = inbox["metadata"].get(_SEAL)
    return None if seal is None else msgspec.convert(seal, ExpirySeal)


def run_request_in(ops: Iterable[Op]) -> tuple[str, int] | None:
    """The agent's id and the newest request's id, if a patch of an inbox asks for a run."""
    for op in ops:
        match op:
            case (code, path, [str(agent_id), int(newest)]) if (code, path) == (SET, RUN_REQUEST):
                return agent_id, newest
    return None


def id_of_key(inbox: Document, key: str) -> int | None:
    """The id of the message that was sent with a key, if the inbox still knows it."""
    if remembered := inbox["data"].get(_digest(key)):
        return int(remembered[ID_FIELD])
    ids = (fields[ID_FIELD] for fields in inbox["messages"] if fields[_KEY_FIELD] == key)
    return next(ids, None)


def digests_of(inbox: Document, message_id: int) -> RequestDigests | None:
    """The digests of a `KeyedMessage`. Messages from sources, from Headwater itself and from older
    releases have none.
    """
    entry = inbox["metadata"].get(_DIGESTS, {}).get(str(message_id))
    return None if entry is None else RequestDigests(*entry[:2])


def key_entries(keys: Iterable[str], message_id: int, sent_at: int) -> dict[str, list[int]]:
    """The entries of ``data`` that make an inbox treat these keys as already sent."""
    return {_digest(key): [message_id, sent_at] for key in keys}


def least_inbox_version(runtime: Mapping[str, Any]) -> int:
    """A lower bound for an inbox's version, derived from the ids in its agent's runtime entries.

    An inbox below it has lost records, and would give new messages ids that count as taken.
    """
    cursor = InboxCursor.of(runtime)
    highest: int = max(cursor.last, runtime.get(REOPENED, 0), *cursor.attempts)
    woken: int = runtime.get(NEXT, {}).get("woken", 0)
    # A message's id is a version times `MAX_BATCH`, plus less than that. A wake's id is a version.
    return max(highest // MAX_BATCH, woken)


def predates(inbox: FoldedAgent, version: int) -> bool:
    """Whether an inbox exists, and was created before this version of its agent.

    If that is the version of a deletion, the inbox is the deleted agent's, and must be deleted too.
    """
    return inbox.head.exists and bool(inbox.document["step"] < version)


def offsets_of(inbox: FoldedAgent) -> dict[str, list[int]]:
    """By stream, the reading and the highest offset that an inbox or its predecessors received."""
    metadata = inbox.document["metadata"]
    reading = metadata.get(_READING, 0)
    own = {stream: [reading, offset] for stream, offset in metadata.get(_SOURCES, {}).items()}
    return former_offsets(inbox) | own


def former_offsets(inbox: FoldedAgent) -> dict[str, list[int]]:
    """The :func:`offsets_of` the last deleted inbox with this id."""
    request_id = inbox.head.request_id or ""
    if inbox.head.deleted and request_id.startswith("{"):  # see `kept_by_deletion`
        return msgspec.json.decode(request_id, type=dict[str, list[int]])
    return dict(inbox.document["metadata"].get(_FORMER, ()))


def kept_by_deletion(
    inbox: FoldedAgent, *, is_lost: bool = False, more: Mapping[str, list[int]] | None = None
) -> str | None:
    """The request id for an inbox's DELETE: its offsets as JSON, with ``more`` entries.

    If the agent ``is_lost``, the inbox's own offsets are left out, so that its records can be
    delivered again.
    """
    offsets = former_offsets(inbox) if is_lost else offsets_of(inbox)
    offsets.update(more or {})
    return msgspec.json.encode(offsets).decode() if offsets else None


def raise_position(inbox: Document, position: SourcePosition) -> None:
    """Change an inbox's state as if it had received all records of a stream up to ``position``.

    A rebuild uses this so that the inbox drops the repeats of records that its agent already has.
    """
    metadata = inbox["metadata"]
    if position.offset > metadata.get(_SOURCES, {}).get(position.stream, -1):
        metadata.setdefault(_SOURCES, {})[position.stream] = position.offset
        metadata[_READING] = max(position.reading, metadata.get(_READING, 0))


def withdraw_messages(
    inbox: Document, ids: Collection[int], streams: Iterable[str], before: Document
) -> None:
    """Remove messages and their keys, and return their streams to the offsets in ``before``.

    ``before`` is an earlier state of the inbox. A rebuild uses this so that a source can deliver
    lost records and the later ones again, in order.
    """
    inbox["messages"] = [fields for fields in inbox["messages"] if fields[ID_FIELD] not in ids]
    inbox["data"] = {
        digest: entry for digest, entry in inbox["data"].items() if entry[ID_FIELD] not in ids
    }
    offsets = inbox["metadata"].get(_SOURCES, {})
    earlier_offsets = before["metadata"].get(_SOURCES, {})
    for stream in streams:
        offsets.pop(stream, None)
        if stream in earlier_offsets:
            offsets[stream] = earlier_offsets[stream]


def inherit_offsets(inbox: FoldedAgent) -> None:
    """Give the state of a deleted inbox the offsets that its successor's first patch would set."""
    if offsets := former_offsets(inbox):
        inbox.document["metadata"][_FORMER] = offsets


def resent(letters: Sequence[Letter], receipt: InboxReceipt) -> list[Letter]:
    """The letters to send to an id's next life, after they were stored for a deleted agent.

    The stored ones get ``is_resent``, or the deleted inbox's offsets would drop them as repeats.
    """
    stored = {index for index, message_id in enumerate(receipt.ids) if message_id}
    again: list[Letter] = []
    for index, (message, position) in enumerate(letters):
        if position is not None:
            position = position._replace(is_resent=index in stored)
        again.append((message, position))
    return again


def may_be_reused(inbox: FoldedAgent) -> bool:
    """Whether an inbox may belong to a later life of its id than the first.

    Only then does a sender have to look up the id's last deletion.
    """
    return inbox.head.deleted or _REUSED in inbox.document["metadata"]


def has_key(inbox: Document, key: str) -> bool:
    """Whether an inbox holds or remembers a message with this key."""
    return id_of_key(inbox, key) is not None


def is_report(message: StoredMessage) -> bool:
    """Whether a message is a child's report to its parent."""
    return _REPORT_KEY.match(message.key or "") is not None


def first_ops(agent_id: str, inbox: FoldedAgent, agent_version: int) -> list[Op]:
    """The operations that create an inbox; none if it exists already."""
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
    """The agent that an inbox's first patch names; see :func:`first_ops`."""
    for op in ops:
        sets_task = type(op) is tuple and op[:2] == (SET, ["task"]) and len(op) > 2
        if sets_task and type(agent_id := op[2]) is str:
            return agent_id
    return None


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
        """The needs of an agent with this state and inbox."""
        runtime = runtime_of(agent)
        can_be_reopened = outcome_of(agent) is not None and CANCELLED not in runtime
        if not can_be_reopened:
            return cls(runtime.get(NEXT, {}).get("topics") or ())
        return cls(run=not reopening_message(agent, run_requests(inbox)))


class InboxChange:
    """Collects messages and requests for an inbox, and builds their patch. ``inbox`` is not
    changed.

    The patch also removes the messages that ``cursor`` has taken, and the old keys that are not
    ``held``. Both must come from the same state of the agent. An outdated state is safe, and only
    removes less. ``needs`` matters only if the inbox is full.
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
        self._cursor = cursor
        self._held = held or HeldKeys()

        # What the inbox has before this change.
        stored = messages_of(inbox.document)
        self._unread = [message for message in stored if cursor.is_unread(message.id)]
        taken = (message for message in stored if not cursor.is_unread(message.id))
        self._taken_keys = {
            message.key: message.id
            for message in taken
            if message.key and self._held.includes(message.id)
        }
        """The held keys of taken messages, each with its id. They must outlast the messages."""
        self._former = former_offsets(inbox)

        # What it has after this change. These grow with each added message.
        self._keys = {message.key: message.id for message in self._unread}
        """By key, the ids of the unread, held and added messages."""
        self._keys.update(self._taken_keys.items())
        streams = inbox.document["metadata"].get(_SOURCES, ())
        self._source_topics = {_topic_in(stream) for stream in streams}
        self.count = len(self._unread)
        """The number of unread messages."""
        self.size_bytes = sum(len(message.payload) for message in self._unread)
        """The total size of their payloads."""

        # What this change adds.
        self._added: list[StoredMessage] = []
        self._used_ids = 0
        """How many of the change's `MAX_BATCH` ids are assigned, to messages or to run requests."""
        self._requests: dict[str, Any] = {}
        """By name, the entries of ``metadata`` that are replaced as a whole."""
        self._returned_keys: dict[str, list[int]] = {}
        """Entries of ``data`` from a former inbox; see `InboxRequest.to_continue`."""
        self._digests: dict[str, list[bytes]] = {}
        self._runs: dict[str, int] = {}
        self._newest_run = 0
        self._positions: dict[str, int] = {}
        """By stream, the highest added offset."""
        self._reading = 0

    def add(
        self, message: StoredMessage, limits: InboxLimits | None, released: Collection[int] = ()
    ) -> int | InboxFull:
        """Add a message, and return its id. If it does not fit, return the error.

        If an earlier message has the same key, this adds nothing and returns that message's id,
        unless the id is ``released``: that of an undone call whose key may begin a new call by now.
        Raises :class:`KeyReused`.
        """
        if isinstance(message, InboxRequest):
            return self._merge_request(message.topic, unpack(message.payload))
        first_id = self.sent_before(message, released)
        if first_id is not None:
            self._check_same_request(message, first_id)
            return first_id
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
        self.count += 1
        self.size_bytes = size_bytes
        return message_id

    def _check_same_request(self, message: StoredMessage, first_id: int) -> None:
        """Raise :class:`KeyReused` if a message differs from the first one with its key."""
        added = self._digests.get(str(first_id))
        first = RequestDigests(*added) if added else digests_of(self._inbox.document, first_id)
        if not isinstance(message, KeyedMessage) or first is None:
            return  # without digests on both sides, nothing can be compared
        if not first.matches(message.digests):
            shown_id = first_id + self._inbox.document["metadata"].get(_SHIFT, 0)
            raise KeyReused(
                f"agent {self._agent_id!r}: this key was used for message {shown_id}, which has "
                "another topic or payload. That first request is stored, and this one was not "
                "sent; give each request its own key"
            )

    def _has_room(self, message: StoredMessage, limits: InboxLimits) -> bool:
        """Whether the inbox accepts a message. One sender must not be able to lock out the others,
        so some messages may exceed the limits.
        """
        size_bytes = len(message.payload)
        if self.count < limits.messages and self.size_bytes + size_bytes <= limits.size_bytes:
            return True
        all_unread = self._unread + self._added
        group = self._group_of(message)
        # The first message that ends the agent's wait always fits.
        is_awaited = message.topic in self._needs.topics
        if is_awaited and all(other.topic != message.topic for other in all_unread):
            return True
        # So does the first message of each group. Further ones must fit into the group's reserve.
        group_sizes = [len(other.payload) for other in all_unread if self._group_of(other) == group]
        if not group_sizes:
            return True
        return (
            len(group_sizes) < limits.messages * _RESERVE
            and sum(group_sizes) + size_bytes <= limits.size_bytes * _RESERVE
        )

    def _group_of(self, message: StoredMessage) -> str:
        """The sender's group: one for each source, one for all children, and one for the rest."""
        if "]@" in message.sender:  # a source's record has a sender such as `tickets[3]@1234`
            topic = _topic_in(message.sender)
            if topic in self._source_topics:
                return topic
        return "!children" if is_report(message) else ""

    def _ask_for_room(self, *, is_of_source: bool) -> None:
        """Ask for a run without adding a message, so that a finished agent empties its full inbox.

        The request is attached to the oldest unread message. A source retries without end, so it
        asks again only when the unread messages have changed.
        """
        oldest = next(self._cursor.select(self._unread, ()), None)
        if oldest is None or self._runs or not self._needs.run:
            return
        if is_of_source:
            count_and_newest_id = [len(self._unread), self._unread[-1].id]
            if count_and_newest_id == self._inbox.document["metadata"].get(_FULL):
                return
            self._requests[_FULL] = count_and_newest_id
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
        """Add letters in order, until one finds the inbox full.

        The caller must add at most `MAX_BATCH` letters to one change. With ``asks_run``, each
        `InboxRequest` among them must be the redelivery of a single message.
        """
        ids: list[int] = []
        for message, position in letters:
            if position is not None:
                if self._is_repeat(position):
                    ids.append(0)
                    continue
                self._source_topics.add(_topic_in(position.stream))
            added_before = len(self._added)
            id_or_error = self.add(message, limits, released)
            if isinstance(id_or_error, InboxFull):
                if asks_run:
                    self._ask_for_room(is_of_source=position is not None)
                return InboxReceipt(ids, full=id_or_error)
            message_id = id_or_error
            ids.append(message_id)
            is_new = len(self._added) > added_before
            if asks_run and is_new:
                self._runs[str(message_id)] = True
                self._newest_run = message_id
            elif asks_run and isinstance(message, InboxRequest):
                # A redelivered message keeps its id, so its request for a run needs a new one.
                (redelivered_id,) = unpack(message.payload)
                self._runs[redelivered_id] = self._newest_run = self._next_id()
            if position is not None:
                self._positions[position.stream] = position.offset
                self._reading = max(self._reading, position.reading)
        return InboxReceipt(ids, full=None, shift=self._inbox.document["metadata"].get(_SHIFT, 0))

    def _is_repeat(self, position: SourcePosition) -> bool:
        """Whether this change, the inbox or a predecessor has already received this record."""
        stored: int = self._inbox.document["metadata"].get(_SOURCES, {}).get(position.stream, -1)
        highest = self._positions.get(position.stream, stored)
        return position.offset <= highest or position.is_among(self._former)

    def _merge_request(self, name: str, value: Any) -> int:
        """Merge an `InboxRequest` into its entry, so that a late request undoes no earlier one.

        Returns the request's id, which is the inbox's version after this change.
        """
        request_id = self._inbox.head.version + 1
        before = self._requests.get(name) or self._inbox.document["metadata"].get(name)
        if name == _WAKE:
            earlier_version = WakeRequest(*before).version if before else 0
            self._requests[name] = [request_id, max(value, earlier_version)]
        elif name == _SHIFT:
            shift, keys = value
            self._requests[name] = max(shift, before or 0)
            self._returned_keys |= keys
        elif name == LABELS_ENTRY:
            # Both are the agent's version and its labels.
            is_newest = not before or value[0] >= before[0]
            self._requests[name] = value if is_newest else before
        else:
            # A redelivery. Sorting lets the higher number of attempts win for each message.
            redeliveries = sorted([*(before or {}).items(), *value.items()])
            self._requests[name] = {
                message_id: attempts
                for message_id, attempts in redeliveries
                if self._cursor.is_unread(int(message_id))
            }
        return request_id

    def sent_before(self, message: StoredMessage, released: Collection[int]) -> int | None:
        """The id of an earlier message with the same key, unless that id is ``released``."""
        if message.key is None:
            return None
        remembered = self._inbox.document["data"].get(_digest(message.key))
        first_id: int | None = remembered[ID_FIELD] if remembered else self._keys.get(message.key)
        if first_id in released:
            # The key is free again, but this change may already have used it.
            return next((added.id for added in self._added if added.key == message.key), None)
        return first_id

    def ops(self, agent_version: int = 0, seal: ExpirySeal | None = None) -> list[Op]:
        """The patch; empty if nothing was added and there is no ``seal``. It replaces or removes an
        earlier seal. ``agent_version`` is stored only if the patch creates the inbox.
        """
        has_additions = self._added or self._requests or self._positions or self._runs
        if not has_additions and seal is None:
            return []
        ops = self._remove_taken_ops() + self._key_ops() + self._digest_ops()
        ops += [(SET, ("metadata", name), value) for name, value in self._requests.items()]
        ops += self._set_entry_ops(_SOURCES, self._positions) + self._run_ops()
        traces = {str(message.id): message.trace for message in self._added if message.trace}
        ops += self._per_message_ops(_TRACES, traces)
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

    def _set_entry_ops(self, name: str, entries: Mapping[str, Any]) -> list[Op]:
        """The operations that add ``entries`` to a map in ``metadata``, or create that map."""
        if entries and name not in self._inbox.document["metadata"]:
            return [(SET, ("metadata", name), dict(entries))]
        return [(SET, ("metadata", name, key), value) for key, value in entries.items()]

    def _per_message_ops(self, name: str, added: Mapping[str, Any]) -> list[Op]:
        """Update a map by message id in ``metadata``: add entries, and remove taken messages'."""
        stored = self._inbox.document["metadata"].get(name, ())
        unread_ids = {str(message.id) for message in self._unread} if stored else set()
        removals: list[Op] = [
            (REMOVE, ("metadata", name, message_id))
            for message_id in stored
            if message_id not in unread_ids
        ]
        return removals + self._set_entry_ops(name, added)

    def _run_ops(self) -> list[Op]:
        ops = self._per_message_ops(_RUNS, self._runs)
        if self._runs:
            ops.append((SET, tuple(RUN_REQUEST), [self._agent_id, self._newest_run]))
        return ops

    def _remove_taken_ops(self) -> list[Op]:
        """One SPLICE for each stretch of consecutive taken messages."""
        ops: list[Op] = []
        stored = self._inbox.document["messages"]
        are_unread = (self._cursor.is_unread(fields[ID_FIELD]) for fields in stored)
        index = 0  # in the list as the earlier splices leave it
        for is_unread, stretch in groupby(are_unread):
            length = len(list(stretch))
            if is_unread:
                index += length
            else:
                ops.append((SPLICE, ("messages",), index, length, []))
        return ops

    def _key_ops(self) -> list[Op]:
        """Remove the old keys from ``data``, and add the keys that would otherwise be lost."""
        stored = self._inbox.document["data"]
        removed = {digest: None for digest, is_held in self.old_keys().items() if not is_held}
        # `old_keys` relies on the order of `data`, so a reused key must move to the end.
        for message in self._added:
            if message.key and (digest := _digest(message.key)) in stored:
                removed[digest] = None
        ops: list[Op] = [(REMOVE, ("data", digest)) for digest in removed]

        # A held key may be stored only in its message, which this change removes.
        now_ms = self._added[0].sent_at if self._added else 0
        held = {_digest(key): [message_id, now_ms] for key, message_id in self._taken_keys.items()}
        for digest, entry in (self._returned_keys | held).items():
            if digest not in stored:
                ops.append((SET, ("data", digest), entry))
        return ops

    def _digest_ops(self) -> list[Op]:
        """Add the new digests, and occasionally remove the ones whose key and message are gone.

        Digests cannot simply be removed with their keys, since older releases remove only the keys.
        """
        inbox = self._inbox.document
        stored = inbox["metadata"].get(_DIGESTS, ())
        removals: list[Op] = []
        if len(stored) > len(inbox["data"]) + len(inbox["messages"]) + _SPARE_DIGESTS:
            used_ids = {
                str(item[ID_FIELD]) for item in (*inbox["data"].values(), *inbox["messages"])
            }
            removals = [
                (REMOVE, ("metadata", _DIGESTS, message_id))
                for message_id in stored
                if message_id not in used_ids
            ]
        return removals + self._set_entry_ops(_DIGESTS, self._digests)

    def old_keys(self) -> dict[str, bool]:
        """The digests of the keys beyond `KEYS_KEEP_MS` or `MAX_KEYS`, each with whether it is
        held. A held key must stay nevertheless.
        """
        if not self._added:  # only a new message supplies the time
            return {}
        keys = self._inbox.document["data"]
        keep_from_ms = self._added[0].sent_at - KEYS_KEEP_MS
        added_keys = sum(1 for message in self._added if message.key is not None)
        surplus = len(keys) + added_keys - MAX_KEYS
        old: dict[str, bool] = {}
        for digest, (message_id, sent_at) in keys.items():  # oldest first
            has_room = len(old) >= surplus
            if has_room and sent_at >= keep_from_ms:
                break
            is_unread_call = (
                self._cursor.is_unread(message_id) and message_id not in self._unread_sends
            )
            old[digest] = is_unread_call or self._held.includes(message_id, has_room=has_room)
        return old

    @cached_property
    def _unread_sends(self) -> set[int]:
        """The ids of the unread messages that are not calls.

        Their keys may leave ``data``, because each message contains its key. A call cannot rely on
        that, since an older release removes a taken message without storing its key.
        """
        return {message.id for message in self._unread if message.sender != CALLER}


def _topic_in(place: str) -> str:
    """The topic in the name of a stream or a record, such as ``tickets[3]@1234``."""
    return place.partition("[")[0]


def _digest(text: str) -> str:
    return sha256(text.encode()).hexdigest()[:32]
