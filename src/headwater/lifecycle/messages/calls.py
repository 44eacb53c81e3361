"""Calls: sends a message, and reads the agent's reply from its log.

Notes:
- A call is a message whose ``sender`` is ``headwater.call``. It is open while that message is
  unread or its reply is deferred.
- ``timeout`` covers the whole call, but leaves at least 3 s to store the message, and more if the
  brokers are distant. With ``timeout=0``, a call stores its message and looks for the reply once,
  within ``read_timeout`` plus ``send_timeout``.
- After any other timeout, the call reads the agent's status for its error. It waits at most 1 s
  for that, and longer if the brokers are distant.
- A call waits while its agent sleeps, is queued, has no node, or was stopped or paused by a person.
- It raises `AgentFailed` if the agent fails, has no attempts left or is quarantined. It raises
  `AgentCancelled` if the agent is cancelled and ``on_cancel`` does not reply. It raises
  `AgentNotFound` once a deletion has begun, even if the id is used again.
- It raises `CallFailed` if the agent finishes without a reply and no message reopens it. It also
  does so if the message is set aside, and can then be repeated after a redelivery.
- A new call to a finished agent stores nothing. If a call raises while its message is unread, the
  agent can still take the message after it is resumed or reopened.
- A repeated call with its key gets the first reply, also after the agent has finished or was
  restored. That includes a key from ``send`` if a class has replied to that message. Keys and
  replies end with a deletion or an expiry, and a fork gets neither.
- An agent keeps 10,000 replies to keys, within a quarter of ``max_state_bytes``. If a reply had to
  make room, its key raises `ReplyExpired` while it is among the inbox's newest 10,000 keys. After
  that, the key makes a new call.
- An agent also keeps its last 100 replies to calls without a key, for ten minutes and within 1/64
  of ``max_state_bytes``. Old replies are removed only when a new one is stored.
- Replies are part of the state, so they are encrypted, backed up and visible to watches. To get
  objects back, pass their classes to ``connect(types=...)``.
- A step that calls another agent needs a key, because the step may be repeated. An async step
  awaits ``AsyncClient(self.hw).call(...)``. A blocking call there raises `ConfigError`, as does a
  call to the step's own agent. A Harness runs one step at a time, so test these on a broker.
- If a call raises because the agent is paused, its message may be stored. Use the same key once the
  agent is resumed.
- Keys outlast a restore, so answer a restored agent with a new key.
"""

from __future__ import annotations

import asyncio
import math
import threading
import time
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Any, TypeVar

from headwater.concurrency.locks import SafeLock
from headwater.concurrency.staged import Staged, alone, apart
from headwater.concurrency.threads import ElasticThreads, call_within, task_within
from headwater.errors import (
    AgentFailed,
    AgentNotFound,
    CallFailed,
    ConfigError,
    HeadwaterError,
    InDoubt,
    ReplyExpired,
    ResultTimeout,
    TurnStopped,
    Unavailable,
)
from headwater.kafka.health.round_trips import round_trips_of
from headwater.lifecycle.lifecycle import Lifecycle
from headwater.lifecycle.queries.confirmation import ask_again
from headwater.lifecycle.queries.outcomes import STATUS_KINDS, may_have_ended, read_status
from headwater.lifecycle.queries.results import ResultWatch, describe_wait, trouble_of
from headwater.log.fold import Admission, fold
from headwater.log.records import StateChange
from headwater.producer.messages.inboxes import message_key
from headwater.producer.messages.session_inbox import on_node_loop
from headwater.producer.publish.staged_calls import asking_end
from headwater.producer.sessions.current import current_agent
from headwater.producer.steps.waits import AgentWait, AwaitedAgent
from headwater.recovery.followers.followed_agent import FollowedAgent
from headwater.recovery.followers.inboxes import unread_messages
from headwater.recovery.history.checkpoints import head_of
from headwater.state.model import Document
from headwater.state.patch import decode_patch
from headwater.state.runtime.belongings import has_relatives
from headwater.state.runtime.entries import DEFERRED, runtime_of
from headwater.state.runtime.inbox import InboxCursor
from headwater.state.runtime.kept_calls import released_calls
from headwater.state.runtime.lifecycle import outcome_of, start_of, wait_of
from headwater.state.runtime.replies import (
    CALLER,
    REPLIES,
    RETENTION,
    UNDONE,
    StoredReply,
    may_be_forgotten,
    replies_in,
    reply_to,
)
from headwater.state.runtime.turn_stop import STOPPED_REPLY
from headwater.state.values.codec import unpack

T = TypeVar("T")

_THREADS, _STATUS_THREADS = 16, 4
_LEAST_S, _LEAST_TRIPS = 3.0, 16
"""A shorter timeout still leaves this long to store the message, or such a call could never end."""
_LATE_S = 1.0
"""How long the error of a timeout may wait for the agent's status."""
_CHECK_S = 1.0
"""So often a caller checks its connection, and has a failed read repeated. Needs no request."""


def _is_open(runtime: Any, message_id: int, cursor: InboxCursor | None = None) -> bool:
    """Whether an agent has yet to take a call's message, or has deferred its reply."""
    is_unread = (cursor or InboxCursor.of(runtime)).is_unread(message_id)
    return is_unread or str(message_id) in runtime.get(DEFERRED, ())


class AgentCalls:
    """The calls of one connection. All calls to an agent share one reader, which takes a thread
    only while it has work. ``check`` raises once the connection is closed. Thread-safe.
    """

    def __init__(self, life: Lifecycle, check: Callable[[], None]) -> None:
        self.life, self.check = life, check
        self.threads = ElasticThreads(_THREADS, "headwater-replies")
        self.status_threads = ElasticThreads(_STATUS_THREADS, "headwater-timeouts")
        """Separate, so that a burst of timeouts does not hold up the replies to other calls."""
        self.lock = SafeLock()
        self.readers: dict[str, ReplyReader] = {}

    @contextmanager
    def serving(self, call: AgentCall) -> Iterator[ReplyReader]:
        """Have the agent's reader work for a call within the block."""
        reader = None
        try:
            with self.lock:
                reader = self.readers.get(call.agent_id) or ReplyReader(self, call.agent_id)
                self.readers[call.agent_id], reader.calls[call] = reader, None
            reader.read_soon()
            yield reader
        finally:
            if reader is not None:
                reader.calls.pop(call, None)
                if not reader.calls:
                    reader.read_soon()  # which closes it


class AgentCall:
    """One call. Its reader finds the agent's ``life``, the caller sends the message to that life,
    and the reader then sets ``outcome``.
    """

    def __init__(
        self,
        calls: AgentCalls,
        agent_id: str,
        payload: Any,
        topic: str,
        key: object,
        timeout: timedelta | None,
        end: int | None = None,
    ) -> None:
        calls.check()
        self._calls, self._context = calls, calls.life.context
        self._context.recovery.renew_soon()
        self.agent_id, self.key = agent_id, message_key(key)
        self._payload, self._topic = payload, topic
        self.is_own = (own := current_agent()) is not None and own.agent_id == agent_id
        self.timeout_s = math.inf if timeout is None else timeout.total_seconds()
        config, began_s = self._context.config, time.monotonic()
        least_s = round_trips_of(config).patience_s(_LEAST_S, _LEAST_TRIPS)
        if not self.timeout_s:  # it asks only for a reply that exists, however slow the brokers are
            least_s = (config.read_timeout + config.send_timeout).total_seconds()
        self._deadline_s = began_s + self.timeout_s
        self._stored_by_s = began_s + max(self.timeout_s, least_s)
        self.wake = AgentWait(f"the reply of agent {agent_id!r}")
        self.end = end
        """The end of the agent's partition after the call began, which its caller may have read."""
        self.life: int | None = None
        self.released: Collection[int] = ()
        """The ids of earlier calls whose keys that life has released for new use."""
        self.has_relatives = False
        self.message_id = 0
        self._right_to_send = threading.Lock()
        """Taken by whichever comes first: the start of the sending, or its timeout."""
        self.seen: dict[int, StoredReply] = {}
        """The replies that arrived before the message's id was known."""
        self.attempts = 0
        """How often the agent had failed with the message, when it was last seen redelivered."""
        self.is_slow = False
        self.delay = ""
        """Why there is no reply yet; empty until the reader has looked for it."""
        self._trouble, self._is_late = "", False
        self.outcome: StoredReply | Exception | None = None

    def wait(self) -> Any:
        """See ``Client.call``."""
        if on_node_loop.get() and asyncio._get_running_loop() is not None:
            raise ConfigError(
                "call() would block the event loop of this node's agents; in an async step, use "
                "`await headwater.AsyncClient(self.hw).call(...)`"
            )
        with self._waiting(), self.served() as reader:
            while self.outcome is None:
                if self.may_send():
                    self._send(self.sending(reader))
                elif not self.wake.wait(self._pause_s()):
                    self._check(reader)
            return self.value()

    def _send(self, sending: Staged[None]) -> None:
        if self.timeout_s == math.inf:
            alone(sending)
        elif sent := call_within(self._left_s(), partial(self._context.batcher.submit, sending)):
            sent.result()
        else:
            raise self._unconfirmed()

    async def wait_async(self) -> Any:
        """:meth:`wait`, which holds no thread. Concurrent calls share their requests."""
        batcher = self._context.batcher
        if self.end is None:
            asking = asking_end(self._context.recovery, self.agent_id)
            self.end = await self._in_time(batcher.of_reads.join(asking, "call"), self._unsent)
        with self._waiting(), self.served() as reader:
            while self.outcome is None:
                if self.may_send():
                    await self._in_time(
                        batcher.join(self.sending(reader), "send"), self._unconfirmed
                    )
                elif not await self.wake.wait_async(self._pause_s()):
                    self._check(reader)
            return self.value()

    async def _in_time(self, work: Awaitable[T], error: Callable[[], Exception]) -> T:
        if self.timeout_s == math.inf:
            return await work
        if (ended := await task_within(self._left_s(), work)) is None:
            raise error()
        return ended.result()

    @contextmanager
    def _waiting(self) -> Iterator[None]:
        self.wake.awaited = AwaitedAgent(self._context.config, self.agent_id, self._is_endless)
        try:
            with self.wake.lasting():
                yield
        finally:
            self.wake.awaited = None  # or the call and its reply would be a reference cycle

    def _is_endless(self, callee: Document) -> bool:
        is_waiting = self.timeout_s == math.inf and self.message_id and self.outcome is None
        return bool(is_waiting) and _is_open(runtime_of(callee), self.message_id)

    def served(self) -> AbstractContextManager[ReplyReader]:
        """See :meth:`AgentCalls.serving`."""
        return self._calls.serving(self)

    def may_send(self) -> bool:
        """Whether :meth:`sending` is the next step."""
        return self.life is not None and not self.message_id

    def sending(self, reader: ReplyReader) -> Staged[None]:
        """Store the message, or learn the id of the one with its key."""
        if not self._right_to_send.acquire(blocking=False):
            return
        context, agent_id = self._context, self.agent_id
        send = partial(context.inboxes.calling, agent_id, self._payload, self._topic, self.key)
        send = partial(send, needs_reader=self.has_relatives)
        try:
            self.message_id = yield from send(self.life, self.released)
        except AgentNotFound:
            # The life may have come from a stale read. Nothing is stored yet, so the call belongs
            # to the life that the id has now.
            yield from apart()
            read = partial(head_of, context.recovery, agent_id)
            self.life = ask_again(context, [agent_id], read).version
            self.message_id = yield from send(self.life, ())
        reader.read_soon()

    def _left_s(self) -> float:
        return self._stored_by_s - time.monotonic()

    def _unsent(self) -> Unavailable:
        return Unavailable(f"agent {self.agent_id!r} was not reached in time; nothing was sent")

    def _unconfirmed(self) -> Unavailable | InDoubt:
        """Not a `ResultTimeout`, which promises that the message is stored."""
        if self._right_to_send.acquire(blocking=False):  # it was still queued behind other calls
            return self._unsent()
        return InDoubt(
            f"agent {self.agent_id!r}: the brokers did not confirm the call's message in time, so "
            "it may or may not arrive; if the call has a key, repeat it with the same key"
        )

    def _pause_s(self) -> float:
        """The timeout applies once the reply was looked for, so that a stored one is found."""
        left_s = self._deadline_s - time.monotonic() if self.delay else self._left_s()
        return min(max(0.0, left_s), _CHECK_S)

    def _check(self, reader: ReplyReader) -> None:
        self._calls.check()
        if not self.message_id:
            if self._left_s() <= 0:
                raise self._unsent()
        elif time.monotonic() >= self._deadline_s:
            self._time_out(reader)
        elif reader.has_failed or not self.is_slow:
            self.is_slow = True
            reader.read_soon()

    def _time_out(self, reader: ReplyReader) -> None:
        """A call that has waited gets a moment more, to learn whether its agent is in trouble."""
        if self._is_late or reader.has_failed or not self.timeout_s:
            self.finish(self.timed_out())
        else:
            patience_s = round_trips_of(self._context.config).patience_s(_LATE_S, _LEAST_TRIPS)
            self._is_late, self._deadline_s = True, time.monotonic() + patience_s
            self._calls.status_threads.submit(self.end_with_trouble)

    def end_with_trouble(self) -> None:
        """End the wait with a timeout that says why the agent is failing or paused, if it is."""
        if self.outcome is None:
            with suppress(HeadwaterError):
                self._trouble = trouble_of(self._calls.life, self.agent_id)
        self.finish(self.timed_out())

    def finish(self, outcome: StoredReply | Exception) -> None:
        """End the wait."""
        if self.outcome is None:
            self.outcome = outcome
            self.wake.set()

    def unanswered(self, when: str = "") -> str:
        """Says why there is no reply yet."""
        delay = self._trouble or self.delay or "its log was not read in time"
        return f"agent {self.agent_id!r} has not replied{when}: {delay}"

    def timed_out(self) -> ResultTimeout:
        """The error at the end of the timeout."""
        advice = (
            "call again with the same key" if self.key else "only a call with a key can be repeated"
        )
        unanswered = self.unanswered(f" in {self.timeout_s:g} s")
        return ResultTimeout(f"{unanswered}. The message is not withdrawn; {advice}")

    def value(self) -> Any:
        """Return the reply, or raise."""
        outcome = self.outcome or self.timed_out()
        if isinstance(outcome, Exception):
            raise outcome
        value = self._context.recovery.types.load(unpack(outcome.value))
        if outcome.is_refusal:
            raise (TurnStopped if value == STOPPED_REPLY else CallFailed)(self.agent_id, value)
        return value


class ReplyReader(FollowedAgent):
    """Follows one agent while it has ``calls``, and decides their outcomes."""

    def __init__(self, owner: AgentCalls, agent_id: str) -> None:
        self._owner, self._context = owner, owner.life.context
        self._has_threads = self._context.batcher.has_threads
        notify = self.read_soon if self._has_threads else None
        super().__init__(owner.life.recovery, agent_id, notify)
        self.calls: dict[AgentCall, None] = {}
        self.has_failed = self._is_due = self._is_reading = False
        self._deleted_version = 0
        self._knows_status = False

    def read_soon(self) -> None:
        """Have the log read, on one thread at a time. In memory, the caller reads it now."""
        with self._owner.lock:
            self._is_due = True
            if not self._has_threads:
                self._run()
            elif not self._is_reading:
                self._owner.threads.submit(self._run)
                self._is_reading = True

    def _run(self) -> None:
        with self._owner.lock:
            self._is_due = False
            if (is_unused := not self.calls) and self._owner.readers.get(self._agent_id) is self:
                del self._owner.readers[self._agent_id]
        if is_unused:
            self.close()
            return
        calls = self._waiting()
        try:
            if refused := self._read(calls):
                ask = partial(self._read, list(refused), to_end=True)
                for call, error in ask_again(self._context, [self._agent_id], ask).items():
                    call.finish(error)
            self.has_failed = False
        except Exception as failure:  # noqa: BLE001 - raised in the callers
            self.has_failed = True
            for call in calls:
                if isinstance(failure, Unavailable) and call.life is not None:
                    call.delay = f"its log cannot be read: {failure}"
                else:
                    call.finish(failure)
        with self._owner.lock:
            self._is_reading = False
            if self._is_due:  # behind other agents' readers, however busy this agent is
                self.read_soon()

    def _waiting(self) -> list[AgentCall]:
        return [each for each in list(self.calls) if each.outcome is None]

    def _read(self, calls: list[AgentCall], *, to_end: bool = False) -> dict[AgentCall, Exception]:
        """Admit new calls, and give replies. Returns an error for each call that cannot get one."""
        self._owner.check()
        new, sent = [c for c in calls if c.life is None], [c for c in calls if c.message_id]
        if to_end or any(each.end is None for each in new):
            self.read_through(self._recovery.events_end(self.partition) - 1)
        elif new:
            self.read_through(max(each.end or 0 for each in new) - 1)
        self.read_arrived(block=True)
        self._give_replies(sent)
        sent = [each for each in sent if each.outcome is None]
        ending = self._ending(is_slow=any(each.is_slow for each in sent)) if sent or new else None
        if ending is not None:
            self._give_replies(sent)  # it has read further
        cursor = InboxCursor.of(runtime_of(self.agent.document))
        errors = {call: self._admit(call, ending) for call in new}
        errors |= {c: self._failure(c, cursor, ending) for c in sent if c.outcome is None}
        return {call: error for call, error in errors.items() if error is not None}

    def _give_replies(self, calls: list[AgentCall]) -> None:
        self._context.causality.recovered(self.partition, self.next_offset)
        runtime = runtime_of(self.agent.document)
        for call in calls:
            if reply := call.seen.get(call.message_id) or reply_to(runtime, call.message_id):
                call.finish(reply)
            call.seen.clear()

    def _admit(self, call: AgentCall, ending: Exception | None) -> Exception | None:
        """Let a call send its message, or return why no reply can come."""
        if not self.head.exists:
            return AgentNotFound(f"agent {self._agent_id!r} does not exist, or was deleted")
        if call.is_own and start_of(self.agent.document):
            return ConfigError(f"agent {self._agent_id!r} would wait for itself; use send()")
        if ending and not (call.key and self._context.inboxes.has_key(self._agent_id, call.key)):
            return ending
        if call.key and not ending:
            call.released = released_calls(runtime_of(self.agent.document), self._context.now_ms())
        self._context.inboxes.note_agent(self._agent_id, self.agent.document)
        call.has_relatives = has_relatives(self._agent_id, self.agent.document)
        call.life = self.head.version
        call.wake.set()
        return None

    def _failure(
        self, call: AgentCall, cursor: InboxCursor, ending: Exception | None
    ) -> Exception | None:
        """Why a call that has no reply will get none."""
        agent_id, message_id = self._agent_id, call.message_id
        runtime, is_unread = runtime_of(self.agent.document), cursor.is_unread(message_id)
        is_open = _is_open(runtime, message_id, cursor)
        if (call.life or 0) < self._deleted_version:
            return AgentNotFound(f"agent {agent_id!r} was deleted before it replied")
        is_undone = not is_open and str(message_id) in runtime.get(UNDONE, ())
        is_answered = not (is_open or is_undone)
        if is_answered and may_be_forgotten(runtime, message_id, has_key=bool(call.key)):
            return ReplyExpired(
                f"agent {agent_id!r} has taken the message, and no longer keeps its reply"
            )
        if is_answered and not isinstance(ending, AgentFailed | AgentNotFound):
            return self._missing_reply(call, ending)
        if ending is not None:
            return ending
        if is_unread and call.is_slow and self._has_left_inbox(message_id):
            return CallFailed(agent_id, "the change that took the message was lost")
        if is_undone:
            return CallFailed(
                agent_id, "its state was restored or replaced by one without the call"
            )
        if message_id in cursor.aside and call.attempts != cursor.attempts[message_id]:
            unread = unread_messages(self._recovery, agent_id)  # they know of a redelivery
            if any(each.id - cursor.shift == message_id and each.set_aside for each in unread):
                return CallFailed(
                    agent_id, "the message is set aside, since its changes kept failing"
                )
            call.attempts = cursor.attempts[message_id]
        is_first, call.delay = not call.delay, self._delay(is_unread=is_unread)
        if is_first:
            call.wake.set()  # its timeout counts now
        return None

    def _missing_reply(self, call: AgentCall, ending: Exception | None) -> Exception:
        """The error for a message that the agent has taken, and left without a reply."""
        _, stored = self._context.inboxes.sent(self._agent_id)  # may lack a taken message
        is_call = any(each.id == call.message_id and each.sender == CALLER for each in stored)
        if call.key and not is_call:
            return CallFailed(
                self._agent_id,
                "it took the first message with this key, and gave no reply. If send() has used "
                "the key, that message was no call; give each request its own key",
            )
        return ending or CallFailed(
            self._agent_id, "it took the message without state.inbox.reply() or defer()"
        )

    def _has_left_inbox(self, message_id: int) -> bool:
        """Whether senders have removed a message, as far as this connection has seen."""
        _, stored = self._context.inboxes.sent(self._agent_id)
        place = bisect_left(stored, message_id, key=lambda each: each.id)
        return place < len(stored) and stored[place].id != message_id

    def _delay(self, *, is_unread: bool) -> str:
        parts = ["the message is unread" if is_unread else "it has deferred the reply"]
        if wait := wait_of(self.agent.document):
            parts.append(describe_wait(wait))
        if not self.head.owned:
            parts.append("no process runs it now")
        return ", and ".join(parts)

    def _ending(self, *, is_slow: bool) -> Exception | None:
        """The error for calls without a reply, if a wait for the agent's result would end now. A
        quarantine is not in the state, so the status is read after each note, for slow calls.
        """
        recovery, agent_id = self._recovery, self._agent_id
        if not outcome_of(self.agent.document):
            if self._knows_status or not is_slow:
                return None
            if not may_have_ended(read_status(self._owner.life, agent_id, self.next_offset)[1]):
                self._knows_status = True
                return None
        ending: Exception = CallFailed(agent_id, "it has finished without a reply")
        with closing(ResultWatch(self._owner.life, self._owner.check, agent_id, None)) as watch:
            try:
                if watch.poll() is None:
                    return None
            except (AgentFailed, AgentNotFound) as error:
                ending = error
        self.read_through(recovery.events_end(self.partition) - 1)  # all that the watch has seen
        return ending

    def recover(self, until: int | None = None) -> None:
        """An agent with replies stays in the replica, so later calls do not load them again."""
        recovery, replica, agent_id = self._recovery, self._context.replica, self._agent_id
        self.close()
        deadline_s = time.monotonic() + recovery.config.read_timeout.total_seconds()
        if until is not None and (state := replica.read(agent_id, until, deadline_s)):
            found = replace(state.recovered, agent=state.agent.share())
        else:
            found = recovery.recover_recent(agent_id, until) or recovery.recover_or_empty(agent_id)
            if RETENTION.keys() & runtime_of(found.agent.document):
                replica.follow([replace(found, agent=found.agent.share())])
        if self.next_offset and (
            last := recovery.deletions.last(agent_id)
        ):  # among skipped records
            self._deleted_version = last.version
        self._knows_status = False
        self.adopt(found)

    def _note(self, change: StateChange, admission: Admission) -> None:
        self._knows_status &= change.kind not in STATUS_KINDS

    def _take(self, change: StateChange, offset: int) -> None:
        """Replies are taken from the change, since a later one may remove them or the agent."""
        change, before = self._recovery.joined(self.head, change, offset), self.agent.inapplicable
        fold(self.agent, change)
        if change.kind == "DELETE":
            self._deleted_version = self.head.version
        is_applied = change.kind == "CHANGE" and self.agent.inapplicable == before
        if is_applied and REPLIES.encode() in change.patch:
            replies = replies_in(decode_patch(change.patch))
            for call in self._waiting():
                if not call.message_id:
                    call.seen |= replies
                elif call.message_id in replies:
                    call.seen[call.message_id] = replies[call.message_id]
