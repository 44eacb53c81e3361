"""Messages as an agent sees them: ``state.inbox``, and the cursor that says which it has taken.

The messages are stored apart from the agent (`headwater.log.messages.inboxes`). The cursor is in
the agent's own state, so taking a message and reacting to it are one change.

A *stop* is a message on `STOP_TOPIC`, which asks a chat to end its turn. A *life* is the versions
of an agent's id between two deletions.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from hashlib import sha256
from itertools import chain, islice
from typing import Any, NamedTuple, Protocol

from headwater.errors import ChangeRejected, ConfigError, TooLarge, describe
from headwater.state.input_limits import as_list, check_length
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
    """A message as an inbox holds it."""

    id: int
    topic: str
    payload: bytes
    """The packed payload."""
    key: str | None
    sender: str
    sent_at: int
    """In ms since 1970."""
    redelivered_at: int = 0
    """Not a time: the number of its failed attempts when it was last redelivered."""
    trace: str = ""
    """The sender's W3C ``traceparent``."""
    rerun_id: int = 0
    """The id under which its last redelivery asks for a run, drawn like a new message's id."""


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
    """The record of which messages an agent has taken.

    Its collections hold only ids of unread messages, so the limit of the inbox bounds its size.
    """

    last: int
    """Every message up to this id was taken, except for the ``passed`` ones."""
    passed: set[int]
    """The unread messages below ``last``."""
    attempts: dict[int, int]
    """By id, the number of changes that took a message and failed."""
    aside: set[int]
    """The messages that were set aside. Each has an entry in ``attempts``."""
    shift: int = 0
    """Programs see each id plus this; see `headwater.state.runtime.kept_calls`."""

    @classmethod
    def of(cls, runtime: Mapping[str, Any] | None) -> InboxCursor:
        """The cursor among an agent's runtime entries."""
        runtime = runtime or {}
        last, passed, attempts, aside = runtime.get(CURSOR) or (0, (), (), ())
        return cls(last, set(passed), dict(attempts), set(aside), runtime.get(SHIFT, 0))

    def store(self, draft: RuntimeDraft) -> None:
        """Write the cursor as one value, so that a repair can apply it after lost changes."""
        set_runtime(draft, CURSOR, self.stored())

    def stored(self) -> list[Any]:
        """The cursor as its runtime entry."""
        attempts = sorted([list(item) for item in self.attempts.items()])
        return [self.last, sorted(self.passed), attempts, sorted(self.aside)]

    def is_unread(self, message_id: int) -> bool:
        """Whether the message was not taken; also true of one that is set aside."""
        return message_id > self.last or message_id in self.passed

    def is_aside(self, message: StoredMessage) -> bool:
        """Whether the message is set aside. After a redelivery it is not, until it fails again."""
        return message.id in self.aside and message.redelivered_at < self.attempts[message.id]

    def select(
        self, messages: Iterable[StoredMessage], topics: Collection[str], *, aside: bool = False
    ) -> Iterator[StoredMessage]:
        """The unread messages of some topics. No topics, or ``"*"``, selects all topics but the
        stops'.

        With ``aside``, it yields only the messages that are set aside, and otherwise only the rest.
        """
        wants_all = not topics or "*" in topics
        for message in messages:
            is_wanted = message.topic in topics or (wants_all and message.topic != STOP_TOPIC)
            if is_wanted and self.is_unread(message.id) and self.is_aside(message) == aside:
                yield message

    def advance(self, messages: Iterable[StoredMessage], taken: Collection[int]) -> None:
        """Mark the ids ``taken`` as taken. There must be at least one, and ``messages`` must be the
        whole inbox.
        """
        last = max(self.last, *taken)
        self.passed.update(message.id for message in messages if self.last < message.id < last)
        self.passed.difference_update(taken)
        self.aside.difference_update(taken)
        for message_id in taken:
            self.attempts.pop(message_id, None)
        self.last = last

    def load(self, message: StoredMessage, types: Types) -> Message:
        """A message as the program gets it, with a newly unpacked payload."""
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
        """All messages in the inbox, oldest first. Some may have been taken."""

    def reply_terms(self) -> ReplyTerms:
        """The time and the limits for a reply that is made now."""


class InboxDraft(RuntimeDraft, Protocol):
    """What this module needs of a `Recorder`."""

    refusal: str | None
    """Why the draft cannot be changed; None inside a change."""
    types: Types
    source: MessageSource | None
    taken: dict[int, int] | None
    """By stored id, the failed attempts of the messages that this change has taken. Messages that
    were set aside are not listed.
    """

    def shown(self, container: Any) -> Any:
        """A container without the edits of another caller's open draft."""


class _ReplyTarget(NamedTuple):
    """A message that the program answers or defers."""

    message_id: int
    """The stored id, without the shift."""
    is_awaited: bool
    """Whether any call can get the reply. If not, no reply is stored."""
    has_key: bool = False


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
        stored = self._source.messages()
        cursor = self._cursor()
        if set_aside and _has_finished(draft.document):
            # No step will take the redelivered messages, so they count as set aside again.
            stored = [message._replace(redelivered_at=0) for message in stored]
        selected = _first(cursor.select(stored, as_topics(topics), aside=set_aside), limit)
        if not set_aside:
            selected = self._isolate_last_attempt(selected, cursor)
        return self._take(selected, stored, cursor)

    def _take_selected(self, selected: Sequence[StoredMessage]) -> list[Message]:
        """Take the unread messages on which a function has acted already."""
        return self._take(selected, self._source.messages(), self._cursor())

    def _take(
        self,
        selected: Sequence[StoredMessage],
        stored: Sequence[StoredMessage],
        cursor: InboxCursor,
    ) -> list[Message]:
        """Mark the ``selected`` messages as taken in the draft. ``stored`` is the whole inbox."""
        draft = self._draft
        messages = [cursor.load(message, draft.types) for message in selected]
        if not messages:
            return messages
        cursor.advance(stored, [message.id for message in selected])
        cursor.store(draft)
        note_reports(
            draft, [(message.sender, message.key, message.payload) for message in messages]
        )
        attempts_by_id = {
            message.id - cursor.shift: message.attempts
            for message in messages
            if not message.set_aside
        }
        draft.taken = (draft.taken or {}) | attempts_by_id
        return messages

    def peek(
        self, *topics: str, limit: int | None = None, set_aside: bool = False
    ) -> list[Message]:
        """As :meth:`take`, but the messages stay unread. Also works outside of a change."""
        stored = self._source.messages()
        cursor = self._cursor()
        selected = _first(cursor.select(stored, as_topics(topics), aside=set_aside), limit)
        return [cursor.load(message, self._draft.types) for message in selected]

    def reply(self, message: Message | int, value: Any = None) -> None:
        """Answer a message that this change has taken, or an earlier one has deferred. ``hw.call``
        returns ``value`` if and only if the change counts. ``Failed(reason)`` makes it raise.

        Stores nothing for a message that was sent by ``send`` without a key, or for an id that is
        no longer deferred, as in a fork. Raises `TooLarge` for a value above ``max_message_bytes``.
        """
        message_id, is_awaited, has_key = self._reply_target(message)
        if not is_awaited:
            return
        terms = self._source.reply_terms()
        is_refusal = isinstance(value, RefusedReply)
        if is_refusal:
            packed = pack(value._entry()["error"])
        else:
            types = self._draft.types.limited(terms.max_bytes, "a reply")
            _, packed = types.store(value, ("reply",))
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
        message_id, is_awaited, has_key = self._reply_target(message)
        runtime = runtime_of(self._draft.document)
        if is_awaited and str(message_id) not in runtime.get(DEFERRED, ()):
            defer_reply(self._draft, message_id, has_key=has_key)
        if DEFERRER not in runtime:
            # After a replacement, `keep_calls` recognises a state of another life by this entry.
            life = pack([self._source.agent_id, message_id, self._source.reply_terms().now_ms])
            set_runtime(self._draft, DEFERRER, sha256(life).hexdigest()[:16])
        return _shown_id(message)

    def _reply_target(self, message: object) -> _ReplyTarget:
        """Look up a message, given as itself or by its id, that is to be answered or deferred.

        Raises `ChangeRejected` if it has a reply, or is neither deferred nor taken by this change.
        """
        draft = self._draft
        if draft.refusal is not None:
            raise ChangeRejected(draft.refusal)
        shown_id = _shown_id(message)
        reinstate_runtime(draft)
        runtime = runtime_of(draft.document)
        deferred_id = deferred_message(runtime, shown_id)
        if deferred_id is not None:
            has_key = runtime[DEFERRED][str(deferred_id)]
            return _ReplyTarget(deferred_id, is_awaited=True, has_key=has_key)

        message_id = shown_id - runtime.get(SHIFT, 0)
        is_taken = message_id in (draft.taken or ())
        if isinstance(message, Message):
            # `draft.taken` does not list a message that was set aside, so ask the cursor.
            if message.set_aside and not self._cursor().is_unread(message_id):
                is_taken = True
        elif is_taken:
            inbox = self._source.messages()
            message = next((stored for stored in inbox if stored.id == message_id), None)
        if not isinstance(message, Message | StoredMessage):
            # The id is no longer deferred, as after a restore or a fork.
            return _ReplyTarget(message_id, is_awaited=False)
        if message.key is None and message.sender != CALLER:
            # The sender of a plain `send` has no way to ask for the reply.
            return _ReplyTarget(message_id, is_awaited=False)

        if reply_to(runtime, message_id):
            raise ChangeRejected(f"message {shown_id} has a reply already")
        if not is_taken:
            raise ChangeRejected(
                f"this change has not taken message {shown_id}; reply in the change that takes "
                "it, or call state.inbox.defer() there"
            )
        return _ReplyTarget(message_id, is_awaited=True, has_key=message.key is not None)

    def __len__(self) -> int:
        stored = self._source.messages()
        return sum(1 for _ in self._cursor().select(stored, ()))

    def _cursor(self) -> InboxCursor:
        draft = self._draft
        if draft.refusal is None:
            return InboxCursor.of(draft.runtime)
        # Outside of a change, another caller's open draft must not show at any level of the path.
        contexts = draft.shown(draft.shown(draft.document)["tool_contexts"])
        runtime = contexts.get(RUNTIME)
        return InboxCursor.of(None if runtime is None else draft.shown(runtime))

    def _isolate_last_attempt(
        self, selected: list[StoredMessage], cursor: InboxCursor
    ) -> list[StoredMessage]:
        """Shorten ``selected`` so that a message on its last attempt is alone in its change.

        A failure of that change can then be attributed to the message.
        """
        last_attempt_after = max(1, self._source.max_attempts - 1)
        taken_before = self._draft.taken or {}
        if any(attempts >= last_attempt_after for attempts in taken_before.values()):
            return []
        for index, message in enumerate(selected):
            if cursor.attempts.get(message.id, 0) >= last_attempt_after:
                is_first_in_change = index == 0 and not taken_before
                return [message] if is_first_in_change else selected[:index]
        return selected


def _shown_id(message: object) -> int:
    """The id under which the program knows a message, given the message or that id."""
    shown_id = message.id if isinstance(message, Message) else message
    if type(shown_id) is not int:
        raise ConfigError(f"expected a message or its id, not {describe(message)}")
    return shown_id


def _has_finished(document: Document) -> bool:
    """Whether an earlier change has stored an outcome: `NEXT` is dated, and is not a wait."""
    entry = runtime_of(document).get(NEXT, ())
    return "at" in entry and "topics" not in entry


def has_taken(document: Document) -> bool:
    """Whether an agent has ever taken a message, even in a change that failed.

    Such an agent will probably take more, so an async session loads its inbox before a change.
    """
    return CURSOR in runtime_of(document)


def unread_stops(
    messages: Collection[StoredMessage] | None,
    document: Document,
    is_taken: Callable[[StoredMessage], bool] = lambda _: False,
) -> list[StoredMessage]:
    """The stops that an agent has not taken, except for stops of messages that are still queued.

    ``is_taken`` adds the messages that a function has used, and that its next change will take.
    """
    if not messages or all(message.topic != STOP_TOPIC for message in messages):
        return []
    cursor = InboxCursor.of(runtime_of(document))
    selected = cursor.select(messages, ["*", STOP_TOPIC])
    unread = [message for message in selected if not is_taken(message)]
    queued_ids = {message.id + cursor.shift for message in unread}
    stops = (message for message in unread if message.topic == STOP_TOPIC)
    return [stop for stop in stops if named_input(stop.sender) not in queued_ids]


def has_set_aside(document: Document) -> bool:
    """Whether a message was set aside, and has not been taken since.

    Such a message keeps its alert open, and keeps the agent from expiring.
    """
    entry = runtime_of(document).get(CURSOR)
    if not entry:
        return False
    _last, _passed, _attempts, aside = entry
    return bool(aside)


def note_failure(draft: RuntimeDraft, taken: Collection[int], max_attempts: int) -> list[int]:
    """Count an attempt for each message that a failed change took. Returns the ids among them that
    are set aside.
    """
    cursor = InboxCursor.of(draft.runtime)
    was_alone = len(taken) == 1  # otherwise another message may have caused the failure
    for message_id in taken:
        if not cursor.is_unread(message_id):
            continue
        cursor.attempts[message_id] = cursor.attempts.get(message_id, 0) + 1
        if was_alone and cursor.attempts[message_id] >= max_attempts:
            cursor.aside.add(message_id)
    cursor.store(draft)
    return [message_id for message_id in taken if message_id in cursor.aside]


def as_topics(topics: Iterable[Any]) -> frozenset[str]:
    """The names of topics that are given one by one, or in collections. Raises `ConfigError`."""
    return frozenset(chain.from_iterable(as_list(topics, "topics", _topic_names)))


def _topic_names(given: object) -> list[str]:
    names = given if isinstance(given, list | tuple | set | frozenset) else (given,)
    for name in names:
        if not isinstance(name, str):
            raise ConfigError(f"topic must be a string, not {describe(name)}")
        check_length(name, "topic")
    return list(map(str.__str__, names))  # unlike str(), this gives an enum member's value


def _first(messages: Iterator[StoredMessage], limit: int | None) -> list[StoredMessage]:
    if limit is not None and (type(limit) is not int or limit < 0):
        raise ConfigError(f"limit must be a whole number from 0, not {describe(limit)}")
    return list(islice(messages, limit))
