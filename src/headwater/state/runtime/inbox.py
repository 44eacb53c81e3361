"""Messages as an agent sees them: ``state.inbox``, and the cursor that says which it has taken.

The messages are stored apart from the agent (`headwater.log.messages.inboxes`). The cursor is in
the agent's own state, so taking a message and reacting to it are one change.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from hashlib import sha256
from itertools import islice, takewhile
from typing import Any, NamedTuple, Protocol

from headwater.errors import ChangeRejected, ConfigError, TooLarge, describe
from headwater.state.model import Document
from headwater.state.runtime.child_reports import note_reports
from headwater.state.runtime.entries import (
    DEFERRED,
    NEXT,
    RUNTIME,
    RuntimeDraft,
    reinstate_runtime,
    runtime_of,
    set_runtime,
)
from headwater.state.runtime.replies import (
    CALLER,
    DEFERRER,
    SHIFT,
    RefusedReply,
    ReplyTerms,
    StoredReply,
    defer_reply,
    deferred_message,
    reply_to,
    store_reply,
)
from headwater.state.runtime.turn_stop import STOP_TOPIC, named_input
from headwater.state.values.codec import pack, unpack
from headwater.state.values.conversion import Types

CURSOR = "inbox"


class StoredMessage(NamedTuple):
    """A message as an inbox holds it: ``payload`` is packed, ``sent_at`` in ms since 1970.
    ``redelivered_at`` is the number of its failed attempts at its last redelivery. ``trace`` is the
    sender's W3C ``traceparent``. ``rerun_id`` is the id under which its last redelivery asks for a
    run: one that a new message would have got.
    """

    id: int
    topic: str
    payload: bytes
    key: str | None
    sender: str
    sent_at: int
    redelivered_at: int = 0
    trace: str = ""
    rerun_id: int = 0


class WakeRequest(NamedTuple):
    """The newest request for a step. Ids increase; ``version`` is the agent's at that time."""

    id: int = 0
    version: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Message:
    """A message to an agent. Its ``id`` is greater than that of each earlier one to this agent.

    ``attempts`` counts the changes that took it and failed; after too many it is ``set_aside``.

    Notes:
    - Ids have gaps, and ``sent_at`` is by the sender's clock.
    - A change fails if its block raises or leaves an invalid state. Cancellations, crashes, failed
      transactions, retryable errors and errors that say when to try again do not count.
    - A message that is set aside ends no wait, takes up room in the inbox, and keeps the agent from
      expiring. Its alert stays open even if the agent finishes or sleeps. You can drop it within
      ``hw.agent(id, claim="steal")``, also for a finished or cancelled agent.
    """

    id: int
    topic: str
    payload: Any
    key: str | None
    sender: str
    sent_at: datetime
    attempts: int = 0
    set_aside: bool = False


@dataclass(slots=True)
class InboxCursor:
    """Every message up to the id ``last`` was taken, except those in ``passed``.

    It holds only ids of unread messages, so the limit of the inbox bounds its size. Programs
    see each id plus ``shift``.
    """

    last: int
    passed: set[int]
    attempts: dict[int, int]
    aside: set[int]
    shift: int = 0

    @classmethod
    def of(cls, runtime: Mapping[str, Any] | None) -> InboxCursor:
        """The cursor among an agent's runtime entries."""
        last, passed, attempts, aside = (runtime or {}).get(CURSOR) or (0, (), (), ())
        return cls(last, set(passed), dict(attempts), set(aside), (runtime or {}).get(SHIFT, 0))

    def store(self, draft: RuntimeDraft) -> None:
        """Write it as one value, which a repair can apply although earlier changes are lost."""
        set_runtime(draft, CURSOR, self.stored())

    def stored(self) -> list[Any]:
        """The runtime entry."""
        attempts = sorted(map(list, self.attempts.items()))
        return [self.last, sorted(self.passed), attempts, sorted(self.aside)]

    def is_unread(self, message_id: int) -> bool:
        """Whether the message was not taken; also true of one that is set aside."""
        return message_id > self.last or message_id in self.passed

    def is_aside(self, message: StoredMessage) -> bool:
        """Whether the message is set aside. A redelivery lifts that until it fails once more."""
        return message.id in self.aside and message.redelivered_at < self.attempts[message.id]

    def select(
        self, messages: Iterable[StoredMessage], topics: Collection[str], *, aside: bool = False
    ) -> Iterator[StoredMessage]:
        """The unread messages of some topics (none: of all) that are set aside, or are not. Stops
        are included only if their topic is named.
        """
        wants_all = not topics or "*" in topics
        for message in messages:
            wanted = message.topic in topics or (wants_all and message.topic != STOP_TOPIC)
            if wanted and self.is_unread(message.id) and self.is_aside(message) == aside:
                yield message

    def advance(self, messages: Iterable[StoredMessage], taken: Collection[int]) -> None:
        """Note that some of ``messages``, the whole inbox, are taken."""
        last = max(self.last, *taken)
        self.passed.update(each.id for each in messages if self.last < each.id < last)
        self.passed.difference_update(taken)
        self.aside.difference_update(taken)
        for message_id in taken:
            self.attempts.pop(message_id, None)
        self.last = last

    def load(self, message: StoredMessage, types: Types) -> Message:
        """A message for the program, with a payload of its own."""
        return Message(
            id=message.id + self.shift,
            topic=message.topic,
            payload=types.load(unpack(message.payload)),
            key=message.key,
            sender=message.sender,
            sent_at=datetime.fromtimestamp(message.sent_at / 1000, UTC),
            attempts=self.attempts.get(message.id, 0),
            set_aside=self.is_aside(message),
        )


class MessageSource(Protocol):
    """Where a session's drafts find the agent's messages."""

    agent_id: str
    max_attempts: int

    def messages(self) -> Sequence[StoredMessage]:
        """All that the inbox holds, oldest first. Some may have been taken."""

    def reply_terms(self) -> ReplyTerms:
        """The time and the limits for a reply that is made now."""


class InboxDraft(RuntimeDraft, Protocol):
    """What this module needs of a `Recorder`."""

    refusal: str | None
    types: Types
    source: MessageSource | None
    taken: dict[int, int] | None

    def shown(self, container: Any) -> Any:
        """A container without the open draft of another caller."""


class Inbox:
    """``state.inbox``: the messages that were sent to the agent and not taken yet.

    Notes:
    - ``take`` needs a change or a transaction, and is never awaited. ``"*"`` selects all names.
    - It sees each message that was sent before the session opened, before ``agent.refresh()``, or
      through the same connection. Others appear as the process receives them.
    - A node loads the inbox before each step. Elsewhere, a session's first ``take`` or ``peek``
      blocks to read it, unless the session has waited for a message or the agent has taken one.
    - ``tool_contexts["headwater.runtime"]`` records what was taken and replied. Do not edit it.
    - ``len(state.inbox)`` counts the unread messages that are not set aside.
    """

    __slots__ = ("_draft", "_source")

    def __init__(self, draft: InboxDraft) -> None:
        if draft.source is None:
            raise ChangeRejected("only the state of an open agent has an inbox; use hw.inbox(id)")
        self._draft, self._source = draft, draft.source

    def take(
        self, *topics: str, limit: int | None = None, set_aside: bool = False
    ) -> list[Message]:
        """Take the messages of these topics (none: of all), oldest first. Does not wait for any.

        They are taken if and only if the change counts. A message whose changes keep failing gets
        its last attempt alone, and is then set aside; ``set_aside=True`` takes only such messages.
        """
        draft = self._draft
        if draft.refusal is not None:
            raise ChangeRejected(draft.refusal)
        stored, cursor = self._source.messages(), self._cursor()
        if set_aside and _has_finished(draft.document):  # no step would take the redelivered ones
            stored = [each._replace(redelivered_at=0) for each in stored]
        found = _first(cursor.select(stored, as_topics(topics), aside=set_aside), limit)
        return self._take(found if set_aside else self._isolated(found, cursor), stored, cursor)

    def _take_these(self, found: Sequence[StoredMessage]) -> list[Message]:
        """For a function, which has acted on these unread messages."""
        return self._take(found, self._source.messages(), self._cursor())

    def _take(
        self, found: Sequence[StoredMessage], stored: Sequence[StoredMessage], cursor: InboxCursor
    ) -> list[Message]:
        draft = self._draft
        messages = [cursor.load(each, draft.types) for each in found]
        if messages:
            cursor.advance(stored, [each.id for each in found])
            cursor.store(draft)
            pairs = zip(found, messages, strict=True)
            note_reports(draft, [(each.sender, each.key, loaded.payload) for each, loaded in pairs])
            counted = {
                each.id - cursor.shift: each.attempts for each in messages if not each.set_aside
            }
            draft.taken = (draft.taken or {}) | counted
        return messages

    def peek(
        self, *topics: str, limit: int | None = None, set_aside: bool = False
    ) -> list[Message]:
        """As :meth:`take`, but the messages stay unread. Also works outside of a change."""
        stored, cursor = self._source.messages(), self._cursor()
        found = _first(cursor.select(stored, as_topics(topics), aside=set_aside), limit)
        return [cursor.load(each, self._draft.types) for each in found]

    def reply(self, message: Message | int, value: Any = None) -> None:
        """Answer a message that this change has taken, or an earlier one has deferred. ``hw.call``
        returns ``value`` if and only if the change counts. ``Failed(reason)`` makes it raise.

        Stores nothing for a message that was sent by ``send`` without a key, or for an id that is
        no longer deferred, as in a fork. Raises `TooLarge` for a value above ``max_message_bytes``.
        """
        message_id, has_key = self._awaiting(message)
        if has_key is None:
            return
        terms, is_refusal = self._source.reply_terms(), isinstance(value, RefusedReply)
        if is_refusal:
            packed = pack(value._entry()["error"])
        else:
            _, packed = self._draft.types.limited(terms.max_bytes, "a reply").store(
                value, ("reply",)
            )
            if len(packed) > terms.max_bytes:
                raise TooLarge("a reply", len(packed), terms.max_bytes)
        reply = StoredReply(packed, is_refusal, terms.now_ms)
        store_reply(self._draft, message_id, reply, terms.max_state_bytes, has_key=has_key)

    def defer(self, message: Message) -> int:
        """Let the caller of a message that this change has taken wait for a later change. Returns
        the message's id: keep it in the state, and pass it to :meth:`reply`.

        Notes:
        - An agent can have 10,000 deferred replies at once.
        - After a restore, ``replace`` or repair, a call stays deferred if the new state had
          deferred it and it has no reply. The others raise `CallFailed`, until the restore is
          undone.
        """
        message_id, has_key = self._awaiting(message)
        runtime, source = runtime_of(self._draft.document), self._source
        if has_key is not None and str(message_id) not in runtime.get(DEFERRED, ()):
            defer_reply(self._draft, message_id, has_key=has_key)
        if DEFERRER not in runtime:
            life = pack([source.agent_id, message_id, source.reply_terms().now_ms])
            set_runtime(self._draft, DEFERRER, sha256(life).hexdigest()[:16])
        return _shown_id(message)

    def _awaiting(self, message: object) -> tuple[int, bool | None]:
        """A message's stored id, and whether it has a key; None if no call can get its reply."""
        draft = self._draft
        if draft.refusal is not None:
            raise ChangeRejected(draft.refusal)
        shown_id = _shown_id(message)
        reinstate_runtime(draft)
        runtime = runtime_of(draft.document)
        if (message_id := deferred_message(runtime, shown_id)) is not None:
            return message_id, runtime[DEFERRED][str(message_id)]
        message_id = shown_id - runtime.get(SHIFT, 0)
        is_taken = message_id in (draft.taken or ())
        if isinstance(message, Message):
            is_taken |= message.set_aside and not self._cursor().is_unread(message_id)
        elif is_taken:
            message = next((m for m in self._source.messages() if m.id == message_id), None)
        if not isinstance(message, Message | StoredMessage):  # as after a restore or a fork
            return message_id, None
        if message.key is None and message.sender != CALLER:
            return message_id, None
        if reply_to(runtime, message_id):
            raise ChangeRejected(f"message {shown_id} has a reply already")
        if not is_taken:
            raise ChangeRejected(
                f"this change has not taken message {shown_id}; reply in the change that takes "
                "it, or call state.inbox.defer() there"
            )
        return message_id, message.key is not None

    def __len__(self) -> int:
        stored = self._source.messages()
        return sum(1 for _ in self._cursor().select(stored, ()))

    def _cursor(self) -> InboxCursor:
        draft, shown = self._draft, self._draft.shown
        if draft.refusal is None:
            return InboxCursor.of(draft.runtime)
        runtime = shown(shown(draft.document)["tool_contexts"]).get(RUNTIME)
        return InboxCursor.of(None if runtime is None else shown(runtime))

    def _isolated(self, found: list[StoredMessage], cursor: InboxCursor) -> list[StoredMessage]:
        """A last attempt shares its change with no other message, so its failure is its own."""
        suspect, before = max(1, self._source.max_attempts - 1), self._draft.taken or {}
        if any(attempts >= suspect for attempts in before.values()):
            return []
        sound = list(takewhile(lambda each: cursor.attempts.get(each.id, 0) < suspect, found))
        return sound if sound or before else found[:1]


def _shown_id(message: object) -> int:
    shown_id = message.id if isinstance(message, Message) else message
    if type(shown_id) is not int:
        raise ConfigError(f"expected a message or its id, not {describe(message)}")
    return shown_id


def _has_finished(document: Document) -> bool:
    entry = runtime_of(document).get(NEXT, ())
    return "at" in entry and "topics" not in entry


def has_taken(document: Document) -> bool:
    """Whether an agent has ever taken a message."""
    return CURSOR in runtime_of(document)


def unread_stops(
    messages: Collection[StoredMessage] | None,
    document: Document,
    is_taken: Callable[[StoredMessage], bool] = lambda _: False,
) -> list[StoredMessage]:
    """The stops that an agent has not taken, except any that names a queued message."""
    if not messages or all(each.topic != STOP_TOPIC for each in messages):
        return []
    cursor = InboxCursor.of(runtime_of(document))
    unread = [each for each in cursor.select(messages, ["*", STOP_TOPIC]) if not is_taken(each)]
    queued = {each.id + cursor.shift for each in unread}
    return [e for e in unread if e.topic == STOP_TOPIC and named_input(e.sender) not in queued]


def has_set_aside(document: Document) -> bool:
    """Whether a message was set aside, and has not been taken since."""
    entry = runtime_of(document).get(CURSOR)
    return bool(entry and entry[3])


def note_failure(draft: RuntimeDraft, taken: Collection[int], max_attempts: int) -> list[int]:
    """Count an attempt for the messages that a failed change took; returns those set aside."""
    cursor = InboxCursor.of(draft.runtime)
    for message_id in filter(cursor.is_unread, taken):
        cursor.attempts[message_id] = cursor.attempts.get(message_id, 0) + 1
        if len(taken) == 1 and cursor.attempts[message_id] >= max_attempts:
            cursor.aside.add(message_id)
    cursor.store(draft)
    return [each for each in taken if each in cursor.aside]


def as_topics(topics: Iterable[Any]) -> frozenset[str]:
    """Topics that are given one by one, or in collections. Raises `ConfigError`."""
    names: list[Any] = []
    for each in topics:
        names += each if isinstance(each, list | tuple | set | frozenset) else [each]
    for name in names:
        if not isinstance(name, str):
            raise ConfigError(f"topic must be a string, not {describe(name)}")
    return frozenset(map(str.__str__, names))  # of an enum, its value


def _first(messages: Iterator[StoredMessage], limit: int | None) -> list[StoredMessage]:
    if limit is not None and (type(limit) is not int or limit < 0):
        raise ConfigError(f"limit must be a whole number from 0, not {describe(limit)}")
    return list(islice(messages, limit))
