"""The agents of one kind as one caller reaches them. Routes use the connection only here."""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Collection
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from hashlib import sha256
from itertools import islice
from typing import Any, TypeVar, cast

from headwater import AsyncClient, Update
from headwater.client.internals import lifecycle_of
from headwater.concurrency.threads import check_cancelled, in_thread, places_of_loop, task_within
from headwater.diagnostics.text import Content
from headwater.errors import (
    AgentExists,
    AgentFailed,
    AgentNotFound,
    AgentOwned,
    AuthenticationFailed,
    CallFailed,
    ConfigError,
    HeadwaterError,
    ReplyExpired,
    ResultTimeout,
    Unavailable,
)
from headwater.fleet.routes.status import LifeStatus, as_statuses, stages_of
from headwater.functions.journal import QUESTIONS
from headwater.kafka.health.round_trips import round_trips_of
from headwater.lifecycle.queries.confirmation import ask_again, confirmed
from headwater.lifecycle.queries.finder import Selection
from headwater.lifecycle.queries.outcomes import WatchOutcome, stored_outcome
from headwater.lifecycle.repeated_starts import check_repetition
from headwater.log.lifecycle.entry import LifeEntry
from headwater.log.lifecycle.waits import INTERRUPT
from headwater.recovery import Recovered
from headwater.recovery.bulk import read_life
from headwater.state.ids import MAX_AGENT_ID_BYTES, check_not_own
from headwater.state.json_patch import json_value, replacing
from headwater.state.migration_version import STATE_VERSION
from headwater.state.runtime.entries import FAILING, runtime_of
from headwater.state.runtime.lifecycle import failure_of, outcome_of, start_of
from headwater.state.runtime.replies import CLOSED_QUESTION, UNDONE, reply_to
from headwater.state.runtime.turn_stop import STOP_TOPIC, TurnPlace
from headwater.state.values.conversion import Types
from headwater.web.bodies import ValidBody
from headwater.web.declarations import Caller, Exposed, WebLimits
from headwater.web.responses import (
    RequestRefused,
    WebAgent,
    WebAgentPage,
    WebOutcome,
    WebReply,
    as_json,
    invalid,
)

log = logging.getLogger("headwater.web")

T = TypeVar("T")

_TRIPS = 30
"""What the longest request takes on a new connection."""
_AT_ONCE = 28
"""The loop's other threads are for the later calls of requests, and for the application."""
_OWNER_S = 2.0
"""If an owner keeps its agent for longer, the compactor completes the cancellation."""
_UPGRADE = "", "/metadata", f"/metadata/{STATE_VERSION}"
"""The paths at which a patch can change a state's version."""
URL_ID = r"^[^/\x00-\x1f\x7f]+$"
NO_VERSION = 2**53 - 1
"""A watch cannot resume after it, and so begins with the whole state."""


class CallerAgents:
    """Its methods take the ids in URLs. Each raises `Unavailable` if Kafka takes too long, and may
    then be repeated.
    """

    def __init__(self, hw: AsyncClient, exposed: Exposed, caller: Caller, limits: WebLimits):
        hw.client._check()
        self._hw, self._life = hw, lifecycle_of(hw.client)
        self._exposed, self._caller, self.limits = exposed, caller, limits
        self._prefix = "" if caller.all_agents else exposed.agent_id(caller.id, "")
        self._migrations = getattr(exposed.kind, "migrations", None) or hw.client._migrations
        self._deadline_s = self._new_deadline_s()

    async def start(self, url_id: str, task: Any) -> bool:
        """Whether it has created the agent. ``hw.start`` alone would resume a stopped one."""
        agent_id, labels = self._agent_id(url_id), self._caller.labels
        if self._caller.all_agents and labels:  # a conflict would reveal an agent without them
            detail = "a caller with all_agents and labels cannot start agents"
            raise RequestRefused(403, "Forbidden", detail)

        def exists() -> bool:
            if (found := self._newest(agent_id)).head.exists and not self._may_reach(found):
                raise AgentExists(agent_id)
            if found.head.exists:
                self._check_task(found, task)
            return found.head.exists

        def exists_for_certain() -> bool:
            """An isolated broker may still have a deleted agent with another task."""
            try:
                return exists()
            except RequestRefused:
                return ask_again(self._life.context, [agent_id], exists)

        if await self._in_turn(exists_for_certain):
            return False
        starting = self._hw.start(agent_id, kind=self._exposed.kind, task=task, labels=labels)
        is_created = False
        with suppress(AgentExists):  # a rival came first; the next read chooses the status
            is_created = await self._in_time(starting)
        if not (is_created or await self._in_time(in_thread(exists))):
            raise AgentExists(agent_id)
        return is_created

    def _check_task(self, found: Recovered, task: Any) -> None:
        upgrade = None if self._migrations is None else self._migrations.upgraded
        try:
            check_repetition(self._life.recovery, found, task, {}, upgrade)
        except AgentExists:
            detail = "this id was started with another body; that first request is stored"
            raise RequestRefused(422, "AgentExists", detail) from None

    async def read(self, url_id: str) -> WebAgent:
        """The status is read first, so that "done" comes with the final state."""

        def read() -> tuple[LifeStatus, Recovered]:
            return self._hw.client.status(self._agent_id(url_id)), self._upgraded(url_id)

        status, found = await self._in_turn(read)
        state = self._exposed.shown.state(found.agent.document)
        return WebAgent(id=url_id, status=status, version=found.version, state=state)

    async def page(
        self, status: Collection[LifeStatus], waits: Collection[str], after: str, limit: int
    ) -> WebAgentPage:
        """Leaves out ids with a slash, which no route could reach."""
        statuses, reader, prefix = as_statuses(status), self._life.statuses, self._prefix
        selection = Selection(
            prefix=prefix,
            kinds=self._exposed.kind_names,
            labels=self._caller.labels,
            stages=stages_of(statuses),
            waits=frozenset(waits),
        )

        def read() -> list[str]:
            ids = (e for e in reader.finder.sorted(selection, prefix + after) if "/" not in e)
            found = islice(reader.having(statuses, ids) if statuses else ids, limit + 1)
            return [each.removeprefix(prefix) for each in found]

        ids = await self._in_turn(read)
        return WebAgentPage(ids=ids[:limit], next=ids[limit - 1] if ids[limit:] else None)

    async def send(self, url_id: str, topic: str, key: str, body: ValidBody) -> int:
        """A repetition gets its message's id even if that message has finished the agent."""
        async with self._using(url_id) as (found, ended):
            name, key = found.agent_id, self._key(topic, key)
            if ended and not await self._has_key(name, key):
                raise _finished()
        return await self._in_time(self._hw.send(name, body.payload, topic=topic, key=key))

    async def call(
        self, url_id: str, topic: str, key: str, body: ValidBody, wait_s: float
    ) -> WebReply:
        """Raises `ResultTimeout` after the wait."""
        async with self._using(url_id) as (found, _):
            name, key, end = found.agent_id, self._key(topic, key), found.next_offset
            call = self._hw.client._call(name, body.payload, topic, key, wait_s, end)
            return self._reply(await self._in_time(call.wait_async(), wait_s))

    async def answer(
        self, url_id: str, topic: str, question: str, body: ValidBody, wait_s: float
    ) -> WebReply:
        """A call whose key includes the answer. So a "no" never gets the reply to a "yes", and a
        refused answer can be corrected. One that was undone or refused before gets the next key.
        """
        async with self._using(url_id, asking=(topic, question)) as (found, _):
            return await self._answer(found, topic, question, body, wait_s)

    async def _answer(
        self, found: Recovered, topic: str, question: str, body: ValidBody, wait_s: float
    ) -> WebReply:
        name, key = found.agent_id, self._key(topic, question, body.digest)
        runtime, end = runtime_of(found.agent.document), found.next_offset
        undone, refusal = runtime.get(UNDONE, ()), None
        while asks(found, topic, question) or await self._has_key(name, key):
            call = self._hw.client._call(name, body.payload, question, key, wait_s, end)
            try:
                reply = await self._in_time(call.wait_async(), wait_s)
                if str(call.message_id) not in undone:
                    return self._reply(reply)
            except (AgentFailed, CallFailed, ReplyExpired) as error:
                if str(call.message_id) not in undone:
                    refusal = error
                    if not reply_to(runtime, call.message_id):  # else new code may accept it
                        break
            key = self._key(key)
        if isinstance(refusal, CallFailed):
            url_id = name.removeprefix(self._prefix)
            now = await self._in_time(in_thread(self._reached, url_id), wait_s)
            if (failure := _failure(now)) is not None:  # the answer may have caused this
                raise failure_of(name, now.agent.document, failure)
        detail = f"{CLOSED_QUESTION}, or is not being asked on this topic"
        raise refusal or RequestRefused(409, "QuestionClosed", detail)

    async def result(self, url_id: str, wait_s: float) -> WebOutcome:
        """Raises `ResultTimeout` after the wait."""
        name = self._agent_id(url_id)
        async with self._using(url_id) as (found, ended):
            if ended and ended.error is not None:
                failure = failure_of(name, found.agent.document, ended.error)
                return self._failed(ended.status, failure)
            if ended:
                return self._outcome("done", ended.value, None)
        try:
            value = await self._in_time(self._hw.result(name, timeout=wait_s), wait_s)
        except AgentFailed as error:
            status = await self._in_time(self._hw.status(name), wait_s)
            if status not in ("failed", "cancelled", "paused", "quarantined"):
                raise ResultTimeout("it was resumed meanwhile") from None
            return self._failed(status, error)
        return self._outcome("done", value, None)

    async def cancel(self, url_id: str, reason: str) -> None:
        """Returns once the cancellation is in the log."""
        await self._in_turn(partial(self._cancel, url_id, reason), _OWNER_S)

    def _cancel(self, url_id: str, reason: str) -> None:
        name = self._reached(url_id).agent_id
        check_cancelled()
        try:
            if not self._hw.client.cancel(name, reason=reason, timeout=_OWNER_S):
                raise _finished()
        except AgentOwned, AuthenticationFailed:  # the role `caller` cannot command a node
            life = read_life(self._life.recovery, name)
            if life.cancel is None and not life.is_cancelled:
                raise

    async def stop_turn(self, url_id: str, key: str | None, seen: TurnPlace | None = None) -> int:
        """The id of the stop, or 0 if there is no turn to stop."""

        def stop() -> int:
            name = self._reached(url_id).agent_id
            check_cancelled()
            try:
                return self._hw.client._stop_turn(name, key and self._key(STOP_TOPIC, key), seen)
            except ConfigError as error:
                if type(error) is not ConfigError:  # such as a missing permission
                    raise
                detail = "only a turn that begins with ctx.receive() can be stopped"
                raise RequestRefused(409, "NotStoppable", detail) from None

        return await self._in_turn(stop)

    async def events(self, url_id: str, after: int) -> AsyncIterator[dict[str, str]]:
        """Server-sent events for the shown changes after a version."""
        found = await self._in_turn(partial(self._upgraded, url_id))
        return self._events(url_id, after, is_old=found.upgraded_from is not None)

    async def _events(self, url_id: str, after: int, is_old: bool) -> AsyncIterator[dict[str, str]]:
        now_s = asyncio.get_running_loop().time
        ends_s = now_s() + self.limits._seconds("stream_time")
        try:
            async with aclosing(self._updates(url_id, after, is_old)) as updates:
                with suppress(TimeoutError, StopAsyncIteration):
                    while now_s() < ends_s:
                        async with asyncio.timeout_at(ends_s):
                            update = await anext(updates)
                        for event in self._events_of(update):
                            yield event
        except HeadwaterError as error:  # the client reconnects, and gets a status
            name = self._agent_id(url_id)
            log.warning("the stream of agent %s has ended: %s", name, Content(str(error)))

    async def _updates(self, url_id: str, after: int, is_old: bool) -> AsyncGenerator[Update]:
        """Patches apply to stored states, so readers get resets until an upgrade is stored."""
        select, sent = self._exposed.shown.select, 0
        watch = aiter(self._hw.client._watch(self._agent_id(url_id), after, None, True, select))
        async with aclosing(cast("AsyncGenerator[Update]", watch)) as updates:
            async for update in updates:
                if update.version <= sent:
                    update = replace(update, patch=[], restarted=False)
                elif self._migrations and any(
                    is_old or e["path"] in _UPGRADE for e in update.patch
                ):
                    found = await in_thread(self._upgraded, url_id)
                    is_old, sent = found.upgraded_from is not None, found.version
                    whole = replacing(select(found.agent.document))
                    update = replace(update, version=sent, patch=whole, reset=True)
                yield update

    def _events_of(self, update: Update) -> list[dict[str, str]]:
        events, patch = [], list(self._exposed.shown.patch(update.patch))
        if patch or update.restarted:
            marks = {"reset": update.reset, "restarted": update.restarted}
            data = as_json({"version": update.version, "patch": patch, **marks})
            events.append({"id": str(update.version), "data": data})
        if (ended := update.outcome) is not None:
            outcome = self._outcome(ended.status, ended.value, ended.error)
            events.append({"event": "end", "data": as_json(outcome)})
        return events

    def _new_deadline_s(self) -> float:
        least_s = self.limits._seconds("timeout")
        timeout_s = min(round_trips_of(self._hw.config).patience_s(least_s, _TRIPS), 3 * least_s)
        return asyncio.get_running_loop().time() + timeout_s

    async def _in_turn(self, call: Callable[[], T], wait_s: float = 0.0) -> T:
        async with self._admitted():
            return await self._in_time(in_thread(call), wait_s)

    @asynccontextmanager
    async def _admitted(self) -> AsyncIterator[None]:
        """Surrounds a request's first reads. Its time begins again when it leaves the queue.
        Otherwise an overloaded worker would begin each request too late, and complete none.
        """
        places = reading_places()
        try:
            async with asyncio.timeout_at(self._deadline_s):
                await places.acquire()
        except TimeoutError:
            raise Unavailable("the requests ahead of this one took too long") from None
        try:
            self._deadline_s = self._new_deadline_s()
            self._hw.client._check()
            yield
        finally:
            places.release()

    async def _in_time(self, work: Awaitable[T], wait_s: float = 0.0) -> T:
        left_s = self._deadline_s + wait_s - asyncio.get_running_loop().time()
        if (ended := await task_within(left_s, work)) is None:
            raise Unavailable("Kafka did not answer in time")
        return ended.result()

    def _agent_id(self, url_id: str, place: tuple[str, str] = ("path", "id")) -> str:
        try:
            return check_not_own(self._prefix + url_id)
        except ConfigError:
            room = MAX_AGENT_ID_BYTES - len(self._prefix.encode())
            why = f"the limit is {room} bytes" if len(url_id.encode()) > room else "it is reserved"
            raise invalid([{"loc": place, "msg": why}]) from None

    @asynccontextmanager
    async def _using(
        self, url_id: str, asking: tuple[str, str] | None = None
    ) -> AsyncIterator[tuple[Recovered, WatchOutcome | None]]:
        """An agent and its outcome. If it has one, the block only reads, and so keeps its turn."""

        def read() -> tuple[Recovered, WatchOutcome | None]:
            found = self._reached(url_id, asking)
            document, end = found.agent.document, found.next_offset
            return found, stored_outcome(self._life, found.agent_id, document, end)

        async with AsyncExitStack() as turn:
            await turn.enter_async_context(self._admitted())
            found, ended = await self._in_time(in_thread(read))
            if ended is None:
                await turn.aclose()
            yield found, ended

    def _reached(self, url_id: str, asking: tuple[str, str] | None = None) -> Recovered:
        """An agent that the caller may reach. Any other one is `AgentNotFound`."""
        found = self._newest(self._agent_id(url_id), asking)
        if not (found.head.exists and self._may_reach(found)):
            raise AgentNotFound(found.agent_id)
        return found

    def _upgraded(self, url_id: str) -> Recovered:
        found = self._reached(url_id)
        return found if self._migrations is None else self._migrations.upgraded(found)

    def _newest(self, agent_id: str, asking: tuple[str, str] | None = None) -> Recovered:
        """One request for an agent in use. Any state that could cause a refusal is confirmed."""

        def refuses(found: Recovered) -> bool:
            is_closed = asking is not None and not asks(found, *asking)
            return is_closed or not found.head.exists or bool(outcome_of(found.agent.document))

        context = self._life.context
        return confirmed(context, agent_id, partial(context.replica.newest, agent_id), refuses)

    def _may_reach(self, found: Recovered) -> bool:
        start, labels = start_of(found.agent.document), self._caller.labels
        if (start or self._entry(found)).kind not in self._exposed.kind_names:
            return False
        return not labels or labels.items() <= self._entry(found).labels.items()

    def _entry(self, found: Recovered) -> LifeEntry:
        return self._life.statuses.finder.labelled_life(found.agent_id, found.next_offset)

    def _key(self, *parts: str) -> str:
        """Callers who share an agent must not get each other's replies."""
        return "web:" + sha256(json.dumps([self._caller.id, *parts]).encode()).hexdigest()[:32]

    async def _has_key(self, agent_id: str, key: str) -> bool:
        return await self._in_time(in_thread(self._life.context.inboxes.has_key, agent_id, key))

    def _reply(self, value: Any) -> WebReply:
        """Without the questions that the caller can neither answer nor read."""
        match reply := tagged(value):
            case {"__interrupt__": [*asked]} if not self._exposed.shown.includes("data", QUESTIONS):
                reply["__interrupt__"] = [e for e in asked if topic_of(e) in self._exposed.answers]
        is_asking = isinstance(reply, dict) and list(reply) == ["__interrupt__"]
        return WebReply(reply=reply if is_asking or self._exposed.sends_results else None)

    def _failed(self, status: str, error: AgentFailed) -> WebOutcome:
        cancelled = f"it was cancelled: {error.reason}".removesuffix(": ")
        return self._outcome(status, None, cancelled if status == "cancelled" else error.reason)

    def _outcome(self, status: str, value: Any, error: str | None) -> WebOutcome:
        if error is not None and not self._exposed.reasons:
            error = f"its status is {status}; the server sends reasons only with reasons=True"
        return WebOutcome(status=status, value=tagged(value), error=error)


def reading_places() -> asyncio.Semaphore:
    """Limits the threads that read for requests."""
    return places_of_loop("web", _AT_ONCE)


def tagged(value: Any) -> Any:
    """A reply or a result as JSON."""
    return json_value(Types.any().store(value)[0])


def topic_of(question: Any) -> str:
    """A hosted graph's questions name none."""
    return str(question.get("topic", INTERRUPT)) if isinstance(question, dict) else ""


def asks(found: Recovered, topic: str, question: str) -> bool:
    """Whether the question with this id is open."""
    asked = found.agent.document["data"].get(QUESTIONS)
    return isinstance(asked, list) and any(
        topic_of(each) == topic and each.get("id") == question for each in asked
    )


def _failure(found: Recovered) -> str | None:
    outcome = outcome_of(document := found.agent.document)
    return outcome.error if outcome else runtime_of(document).get(FAILING)


def _finished() -> RequestRefused:
    return RequestRefused(409, "AgentFinished", "the agent has finished")
