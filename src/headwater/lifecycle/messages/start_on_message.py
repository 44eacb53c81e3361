"""Messages that ask for a run: each starts its agent, or reopens it if it has finished.

The inbox's record is the act, and its partition orders it against the agent's outcome. Whichever
comes second is followed by a read of the other: the node's in `reopen_if_asked`, the sender's here.
If that process dies, the reconciler calls :meth:`Deliveries.reopen`.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from functools import partial
from typing import Any, NamedTuple

from headwater.concurrency.staged import Staged, alone, apart
from headwater.concurrency.threads import WakeUp
from headwater.config.levels import EVENTUAL
from headwater.diagnostics.crash_points import crash_point
from headwater.diagnostics.tracing import continuing
from headwater.errors import (
    AgentCancelled,
    AgentExists,
    AgentNotFound,
    AgentOwned,
    ConfigError,
    HeadwaterError,
    Unavailable,
    describe,
)
from headwater.fleet.records import RouteStatus
from headwater.kafka.health.round_trips import round_trips_of
from headwater.lifecycle.queries.confirmation import ask_again
from headwater.lifecycle.start_request import StartRequest
from headwater.lifecycle.start_stop import AgentLives, patience_s
from headwater.log.lifecycle.entry import with_runtime
from headwater.log.lifecycle.rules import RULES, LifeEvent, Reaction, situation_in
from headwater.log.messages.inboxes import (
    InboxReceipt,
    InboxRequest,
    Letter,
    SourcePosition,
    resent,
)
from headwater.log.records import StateChange
from headwater.producer.messages.inbox_writer import AgentBeingDeleted, portions
from headwater.producer.messages.inboxes import (
    RepeatedLetters,
    as_request,
    limits_for,
    message_types,
    new_message,
    refuse_repeats,
)
from headwater.producer.ownership.claim import same_session
from headwater.producer.publish.group_commit import TryAgain, repeat
from headwater.producer.publish.staged_calls import reading_recent_agent
from headwater.producer.sessions.context import Context
from headwater.producer.sessions.lifetime import own, releasing
from headwater.producer.steps.cycle import complete_step, reopen_if_asked, reopening_message_id
from headwater.recovery import Recovered, Recovery
from headwater.recovery.bulk import read_life
from headwater.recovery.followers.followed_agent import FollowedAgent
from headwater.state.model import Document
from headwater.state.runtime.belongings import has_relatives
from headwater.state.runtime.entries import runtime_of
from headwater.state.runtime.inbox import InboxCursor, Message, StoredMessage
from headwater.state.runtime.lifecycle import (
    CANCELLED,
    KindLike,
    LabelsLike,
    StartRecord,
    as_labels,
    former_names,
    kind_name,
    outcome_of,
    reopen,
    reopening_message,
    start_of,
    state_version_of,
)

log = logging.getLogger("headwater.client")

_RELEASE_S, _RELEASE_TRIPS = 1.0, 4
"""How long a sender waits for the owner of a finished agent, which normally releases it at once."""
_STEP_S = 0.1


class FirstStart(NamedTuple):
    """The arguments of ``start``, for an agent that may need it."""

    kind: KindLike
    task: Any = None
    labels: LabelsLike | None = None


def first_start(kind: KindLike | None, task: Any, labels: LabelsLike | None) -> FirstStart | None:
    """The arguments of a send; None if it starts nothing. Raises :class:`ConfigError`."""
    if kind is None and not (task is None and labels is None):
        raise ConfigError("task and labels belong to a start: pass start= with the agent's kind")
    return None if kind is None else FirstStart(kind, task, labels)


class Deliveries:
    """Sends with start, and redeliveries, for one client. Thread-safe."""

    def __init__(self, context: Callable[[], Context], lives: AgentLives) -> None:
        self._context = context
        self._lives = lives

    def sending(
        self,
        agent_id: str,
        first: FirstStart,
        payload: Any,
        topic: str,
        key: object,
        sender: object,
    ) -> Staged[int]:
        """See ``Client.send``."""
        context = self._context()
        types = message_types(context.config, context.recovery.types, agent_id)
        message = new_message(types, payload, topic, key, sender, context.now_ms())
        message = as_request(message, payload, types)
        deliver = partial(self._deliver, agent_id, first, [(message, None)])
        try:
            receipt = yield from deliver()
        except AgentCancelled, AgentExists:  # nothing was stored
            yield from apart()
            try:
                receipt = ask_again(context, [agent_id], lambda: alone(deliver()))
            except AgentCancelled:
                if not (message.key and context.inboxes.has_key(agent_id, message.key)):
                    raise
                return alone(context.inboxes.sending_checked(agent_id, payload, topic, key, sender))
        return receipt.only_id() + receipt.shift

    def deliver(self, agent_id: str, kind: KindLike, *args: Any) -> int:
        """:meth:`delivering` by itself."""
        return alone(self.delivering(agent_id, kind, *args))

    def delivering(
        self,
        agent_id: str,
        kind: KindLike,
        letters: Sequence[tuple[StoredMessage, SourcePosition]],
        labels: Mapping[str, Any] | None = None,
    ) -> Staged[int]:
        """:meth:`sending` for several messages in order, in as few records as possible. Returns how
        many of the first are stored now or were before: all, unless the inbox is full.

        After an error some of the first may be stored, and the same call can be made again. If one
        is too large, none is. It does not wait for a deletion, but raises :class:`Unavailable`.
        """
        count = 0
        for message, _ in letters:
            limits_for(self._context().config, agent_id, message)
        for portion in portions(letters):
            with continuing(portion[0][0].trace):  # a start belongs to its first message
                receipt = yield from self._deliver(
                    agent_id, FirstStart(kind, labels=labels), portion
                )
            count += len(receipt.ids)
            if receipt.full is not None:
                break
        return count

    def redeliver(
        self, agent_id: str, unread: Iterable[Message], message_ids: Collection[int]
    ) -> list[int]:
        """See ``Client.redeliver``. ``unread`` are the agent's messages."""
        for each in message_ids:
            if type(each) is not int:
                raise ConfigError(f"the id of a message is a whole number, not {describe(each)}")
        failed = [m for m in unread if m.attempts and (not message_ids or m.id in message_ids)]
        if not failed:
            return []
        context = self._context()
        found = context.recovery.recover_or_empty(agent_id)
        if not (attempts := self._redeliverable(found, failed)):
            return []
        if kind := self._kind_of(found):
            letters = [(InboxRequest.to_redeliver({k: n}), None) for k, n in attempts.items()]
            receipts = [
                alone(self._store(agent_id, each, found.version)) for each in portions(letters)
            ]
            alone(self._reopen_after(agent_id, kind, receipts[-1]))
        else:  # no node runs it
            context.inboxes.request(agent_id, InboxRequest.to_redeliver(attempts))
        return [each + InboxCursor.of(runtime_of(found.agent.document)).shift for each in attempts]

    def _kind_of(self, found: Recovered) -> str:
        life = read_life(self._context().recovery, found.agent_id)
        return with_runtime(life, runtime_of(found.agent.document)).kind

    def _redeliverable(self, found: Recovered, failed: Iterable[Message]) -> dict[int, int]:
        """The messages to redeliver, as a map from stored id to attempts. A message qualifies if it
        is set aside, or if it was redelivered and the agent has finished without taking it.
        """
        agent_id, document = found.agent_id, found.agent.document
        has_ended = outcome_of(document) is not None and not reopening_message_id(
            self._context(), agent_id, document, found.next_offset
        )
        cursor = InboxCursor.of(runtime := runtime_of(document))
        due = {m.id - cursor.shift: m.attempts for m in failed if m.set_aside or has_ended}
        chosen = {each: attempts for each, attempts in due.items() if each in cursor.aside}
        if chosen and RULES[situation_in(document), LifeEvent.REDELIVERY] is Reaction.REFUSE:
            raise AgentCancelled(agent_id, runtime[CANCELLED])
        return chosen

    def _deliver(
        self, agent_id: str, first: FirstStart, letters: Sequence[Letter]
    ) -> Staged[InboxReceipt]:
        recovery, kind = self._context().recovery, kind_name(first.kind)
        as_labels(first.labels)
        found = yield from reading_recent_agent(recovery, agent_id)
        self._context().inboxes.note_agent(agent_id, found.agent.document)
        unused = None if found.head.sequence else found
        if _is_of_kind(found, (kind, *former_names(first.kind))) and (
            yield from self._lives.is_under_way(found)
        ):
            # That life may have ended since, or expire now. Its inbox ends with it: send again.
            with suppress(AgentNotFound), closing(_AgentWatch(recovery, found)) as watch:
                needs_reader = has_relatives(agent_id, found.agent.document)
                receipt = yield from self._store(
                    agent_id, letters, found.version, needs_reader=needs_reader
                )
                with _leaving_to_compactor(agent_id):
                    watch.read_through(receipt.until - 1)
                    letters = resent(letters, receipt) if watch.was_deleted else letters
                    watch.has_messages = True
                    if outcome_of(watch.agent.document):
                        yield from apart()
                    if not self._reopen(watch, kind) and outcome_of(watch.agent.document):
                        # The request may be missing because the inbox was deleted.
                        watch.read_through(recovery.events_end(watch.partition) - 1)
                if not watch.was_deleted:
                    _check_not_cancelled(agent_id, watch.agent.document, receipt)
                    return receipt
        try:
            receipt = yield from self._start_and_store(agent_id, first, letters, unused)
        except RepeatedLetters:
            return InboxReceipt([0] * len(letters), None)
        yield from self._reopen_after(agent_id, kind, receipt)
        return receipt

    def _reopen_after(self, agent_id: str, kind: str, receipt: InboxReceipt) -> Staged[None]:
        recovery = self._context().recovery
        with _leaving_to_compactor(agent_id):
            found = yield from reading_recent_agent(recovery, agent_id, receipt.until)
            if outcome_of(found.agent.document):
                yield from apart()
                with closing(_AgentWatch(recovery, found)) as watch:
                    self._reopen(watch, kind)
            elif found.head.exists and start_of(found.agent.document) is None:
                yield from apart()
                self.reopen_by_status(agent_id, kind, waits=False)

    def reopen_by_status(self, agent_id: str, kind: str, *, waits: bool) -> None:
        """:meth:`reopen` for an agent that only a command has started. That stores no outcome for
        ``DONE``, so only its status says that it has finished. Unless it ``waits``, it raises
        :class:`AgentOwned` at once if the agent has an owner.
        """
        context = self._context()
        if not self._has_finished_by_status(agent_id):
            return
        found = context.recovery.recover_or_empty(agent_id)
        requests = context.inboxes.run_requests(agent_id, found.next_offset)
        if not reopening_message(found.agent.document, requests):
            return
        who, timeout_s = same_session(found), patience_s(context.config, found)
        session = own(context, who, "wait" if waits else "refuse", timeout_s, found.version)
        with releasing(session):
            message_id = reopening_message(session._document, requests)
            if not (message_id and self._has_finished_by_status(agent_id)):
                return  # another process came first
            with session.change(level=EVENTUAL) as state:
                reopen(state._recorder, message_id)
        crash_point("reopen.before_route")
        context.directory.set_status(agent_id, kind, RouteStatus.RUNNING, session.epoch)

    def _has_finished_by_status(self, agent_id: str) -> bool:
        life = read_life(self._context().recovery, agent_id)
        return life.is_finished and not life.outcome

    def _start_and_store(
        self, agent_id: str, first: FirstStart, letters: Sequence[Letter], unused: Recovered | None
    ) -> Staged[InboxReceipt]:
        start = StartRecord(kind_name(first.kind), as_labels(first.labels))
        version, former = state_version_of(first.kind), former_names(first.kind)
        limits_for(self._context().config, agent_id, letters[0][0])  # before anything is written
        receipts: list[InboxReceipt] = []

        def store(document: Document, is_new: bool) -> Staged[None]:
            if RULES[situation_in(document), LifeEvent.RECORD] is Reaction.REFUSE:
                raise AgentCancelled(agent_id, runtime_of(document)[CANCELLED])
            needs_reader = has_relatives(agent_id, document)
            storing = self._store(agent_id, letters, None, is_new=is_new, needs_reader=needs_reader)
            receipts.append((yield from storing))

        check = partial(refuse_repeats, self._context(), letters)
        request = StartRequest(start, first.task, version, former, parent_version=check, send=store)

        def attempt(found: Recovered | None) -> Staged[InboxReceipt]:
            try:
                yield from self._lives.starting(agent_id, request, found=found)
            except AgentBeingDeleted as error:
                busy = Unavailable(f"{error}; nothing was stored: try again")
                is_of_source = letters[0][1] is not None  # which serves other agents meanwhile
                raise (busy if is_of_source else TryAgain(busy)) from None
            except AgentNotFound as error:  # it was deleted just now
                raise TryAgain(error) from None
            except HeadwaterError as error:
                if not receipts:
                    raise
                log.info("agent %s gets its route from the compactor: %s", agent_id, error)
            return receipts[0]

        with suppress(TryAgain):
            return (yield from attempt(unused))
        yield from apart()
        timeout_s = self._context().config.send_timeout.total_seconds()
        return repeat(lambda: alone(attempt(None)), timeout_s)

    def _store(
        self,
        agent_id: str,
        letters: Sequence[Letter],
        life: int | None,
        *,
        is_new: bool = False,
        needs_reader: bool = False,
    ) -> Staged[InboxReceipt]:
        context = self._context()
        limits = limits_for(context.config, agent_id, letters[0][0])
        crash_point("delivery.before_message")
        receipt = yield from context.inboxes.delivering(
            agent_id, letters, limits, life, is_new=is_new, needs_reader=needs_reader
        )
        crash_point("delivery.after_message")
        return receipt

    def reopen(self, agent_id: str, kind: str) -> None:
        """Reopen an agent if it has finished, and a message asks for that. Waits for the lease of a
        dead owner, and raises :class:`AgentOwned` if a live one keeps the agent.
        """
        with suppress(AgentNotFound), closing(self._watch(agent_id)) as watch:
            self._reopen(watch, kind, patience_s(self._context().config, watch.found))

    def _watch(self, agent_id: str) -> _AgentWatch:
        recovery = self._context().recovery
        found = recovery.recover_recent(agent_id, None) or recovery.recover_or_empty(agent_id)
        return _AgentWatch(recovery, found)

    def _reopen(self, watch: _AgentWatch, kind: str, lease_s: float = 0) -> bool:
        """Under a claim, so that the new route outranks the last owner's, which may be late.
        Returns whether a claim was needed.
        """
        context = self._context()
        release_s = round_trips_of(context.config).patience_s(_RELEASE_S, _RELEASE_TRIPS)
        deadline_s = time.monotonic() + release_s
        while reopening_message_id(
            context, watch.agent_id, watch.agent.document, watch.next_offset
        ):
            is_late = time.monotonic() >= deadline_s
            if watch.head.owned and not is_late:
                watch.await_record(deadline_s)
                continue
            try:
                self._claim_and_reopen(watch, kind, lease_s if is_late else 0)
                return True
            except AgentOwned, AgentNotFound:
                if is_late:
                    raise
                watch.await_record(deadline_s)
        return False

    def _claim_and_reopen(self, watch: _AgentWatch, kind: str, timeout_s: float) -> None:
        context, who = self._context(), same_session(watch.found)
        session = own(
            context, who, "wait" if timeout_s else "refuse", timeout_s, watch.head.version
        )
        with releasing(session):
            complete_step(session)
            is_reopened = reopen_if_asked(session)
        if is_reopened:
            crash_point("reopen.before_route")
            context.directory.set_status(who.agent_id, kind, RouteStatus.RUNNING, session.epoch)


class _AgentWatch(FollowedAgent):
    """The agent of one delivery. It subscribes only if it has to read more than ``found``."""

    def __init__(self, recovery: Recovery, found: Recovered) -> None:
        self._arrived = WakeUp()
        super().__init__(recovery, found.agent_id, self._arrived.set)
        self.agent_id, self.found = found.agent_id, found
        self.agent, self.next_offset, self.is_loaded = found.agent, found.next_offset, True
        self.has_messages = self._could_take = False
        self.was_deleted = False
        """Whether it was deleted before it could take the messages."""

    def await_record(self, deadline_s: float) -> None:
        """Take in the next records, if they arrive in time."""
        before = self.head
        while self.head is before and (left_s := deadline_s - time.monotonic()) > 0:
            self.read_arrived(block=True)
            if self.head is before:
                self._arrived.wait(min(left_s, _STEP_S))

    def adopt(self, found: Recovered) -> None:
        self.was_deleted |= found.head.deleted and not self.has_messages
        super().adopt(found)

    def _take(self, change: StateChange, offset: int) -> None:
        self._could_take |= self.has_messages and outcome_of(self.agent.document) is None
        self.was_deleted |= change.kind == "DELETE" and not self._could_take
        super()._take(change, offset)


def _is_of_kind(found: Recovered, kinds: Sequence[str]) -> bool:
    """Whether it was started as one of these kinds, and may run again."""
    document = found.agent.document
    if (start := start_of(document)) is None or CANCELLED in runtime_of(document):
        return False
    return start.kind in kinds


def _check_not_cancelled(agent_id: str, document: Document, receipt: InboxReceipt) -> None:
    """After a write for which only a glance, which may lack a cancellation, was read."""
    if RULES[situation_in(document), LifeEvent.MESSAGE] is Reaction.REFUSE:
        runtime = runtime_of(document)
        if receipt.ids and all(map(InboxCursor.of(runtime).is_unread, receipt.ids)):
            raise AgentCancelled(agent_id, runtime[CANCELLED])


@contextmanager
def _leaving_to_compactor(agent_id: str) -> Iterator[None]:
    """For what follows a stored message: an error would tell the sender that nothing was stored."""
    try:
        yield
    except HeadwaterError as error:
        log.info("agent %s is reopened by the compactor, if need be: %s", agent_id, error)
