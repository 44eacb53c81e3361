"""One AG-UI run as a stream: it follows a chat until that waits for its user again."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import AsyncGenerator, Mapping
from contextlib import suppress
from itertools import filterfalse
from typing import Any, cast

from ag_ui import core as ag

from headwater import AsyncClient
from headwater.client.internals import lifecycle_of
from headwater.client.watches import WatchedState
from headwater.concurrency.threads import WakeUp, in_thread
from headwater.diagnostics.text import Content
from headwater.errors import HeadwaterError, RetryableError, SessionClosed, StateTooNew
from headwater.fleet.records import RouteStatus
from headwater.functions.journal import QUESTIONS, STREAM
from headwater.functions.waits import NO_REPLY
from headwater.kafka.consume.follower import Subscription
from headwater.lifecycle.queries.outcomes import WatchOutcome, read_status
from headwater.state.ids import prefixed_id
from headwater.state.json_patch import json_value
from headwater.state.model import Document
from headwater.state.runtime.belongings import THREAD_PREFIX
from headwater.state.runtime.entries import runtime_of
from headwater.state.runtime.inbox import InboxCursor, StoredMessage
from headwater.state.runtime.journal import RECORDS, journal_of
from headwater.state.runtime.lifecycle import StoredWait, wait_of
from headwater.state.runtime.replies import CLOSED_QUESTION, UNDONE, reply_to
from headwater.state.runtime.turn_stop import STOP_TOPIC, STOPPED_REPLY, was_stopped
from headwater.state.values.codec import unpack
from headwater.web.agents import reading_places, tagged, topic_of
from headwater.web.chat_events import ClientMessages
from headwater.web.conversation import Conversation
from headwater.web.declarations import Exposed

log = logging.getLogger("headwater.web")

_QUIET_S, _HALTED = 5.0, (RouteStatus.STOPPED, RouteStatus.PAUSED)
_PAUSE_MS = 30_000
"""A function that waits so briefly for another message has yet to answer the last one."""
_UNUSED = "the answer was not used, because its question has timed out or was answered before"
RECONNECT = ag.RunErrorEvent(code="Reconnect", message="the turn continues; repeat the request")


class ChatRun:
    """The state alone decides what it sends, so any worker can join a turn at any time."""

    state: WatchedState

    def __init__(
        self,
        hw: AsyncClient,
        exposed: Exposed,
        agent_id: str,
        given: ag.RunAgentInput,
        schemas: Mapping[str, Any],
    ) -> None:
        self._given = given
        self._hw, self._exposed, self._agent_id, self._schemas = hw, exposed, agent_id, schemas
        self.conversation = Conversation(str(exposed.chat), show_tools=exposed.show_tools)
        self.unread: list[StoredMessage] = []
        """What the inbox had when the run began, and what the run has sent."""
        self.texts: list[int] = []
        """The ids of the texts that the request has sent."""
        self.repeated: list[int] = []
        """The id of its last text, if an earlier request has sent that."""
        self.answers: dict[str, int] = {}
        """The ids of its answers, by their questions."""
        self.closed: list[str] = []
        """The questions that were closed before an answer could be sent."""
        self.is_live = False
        """Whether it has sent something, or seen the agent work."""
        self._states = cast("AsyncGenerator[WatchedState]", hw.watch(agent_id, until_finished=True))
        self._arriving: asyncio.Future[WatchedState] | None = None
        self._news = WakeUp()
        self._thread: Subscription | None = None
        self._thread_read_at: object = None

    @property
    def document(self) -> Document:
        """The agent's state, as far as the run has followed it."""
        return self.state.agent.document

    async def open(self) -> None:
        """Before the request's messages are sent, so that it sees each token."""
        self.state = await anext(self._states)
        if self._exposed.is_graph:
            await in_thread(self._read_thread)
        else:
            self.conversation.read_function(self.document)

    async def close(self) -> None:
        """End the watch. The turn continues."""
        if self._thread is not None:
            self._thread.close()
        if self._arriving is None or not self._arriving.cancel():
            await self._states.aclose()

    async def events(self, client: ClientMessages, limit_s: float) -> AsyncGenerator[ag.BaseEvent]:
        """All that follow ``RUN_STARTED``."""
        ends_s = asyncio.get_running_loop().time() + limit_s
        try:
            for event in client.begin(*self._shown(), will_change=self.is_live):
                yield event
            while True:
                for event in client.update(*self._shown()):
                    yield event
                if (last := self._last_event()) is not None:
                    break
                async with asyncio.timeout_at(ends_s):
                    if not await self._advance():
                        last = self._waiting_error("is stopped or paused, and needs an operator")
                        break
            for event in client.finish():
                yield event
            yield self._with_unused(last)
        except TimeoutError, RetryableError, SessionClosed, StateTooNew:
            yield RECONNECT
        except HeadwaterError as error:
            log.error("agent %s cannot be followed: %s", self._agent_id, Content(str(error)))
            yield ag.RunErrorEvent(code=type(error).__name__, message="see the server's log")
        finally:
            await self.close()

    def _shown(self) -> tuple[list[dict[str, Any]], set[str]]:
        if self.unread:
            cursor = InboxCursor.of(runtime_of(self.document))
            self.unread = [
                each
                for each in self.unread
                if cursor.is_unread(each.id) and not cursor.is_aside(each)
            ]
        return self.conversation.shown(self.document, self.unread)

    async def _advance(self) -> bool:
        """Wait for a new version of the agent or its thread; False if none will come."""
        if self._arriving is None:
            self._arriving = asyncio.ensure_future(anext(self._states))
            self._arriving.add_done_callback(self._news.set)
        quiet_s = _QUIET_S
        while not await self._news.wait_async(quiet_s):
            quiet_s *= 2
            if await self._is_halted():
                return False
        if self._arriving.done():
            self.state, self._arriving, self.is_live = self._arriving.result(), None, True
        if not self._exposed.is_graph:
            self.conversation.read_function(self.document)
        elif self._thread_read_at != self._progress():
            async with reading_places():
                await in_thread(self._read_thread)
        return True

    async def _is_halted(self) -> bool:
        """The state does not show that an agent needs a person, as for an unknown effect."""
        if self.unread or wait_of(self.document) is None:
            with suppress(RetryableError):
                async with reading_places():
                    life, until = lifecycle_of(self._hw.client), self.state.next_offset
                    _, route = await in_thread(read_status, life, self._agent_id, until)
                return route is not None and route.status in _HALTED
        return False

    def _progress(self) -> object:
        """A thread has its own partition, so its news may come later than the agent's."""
        data = self.document["data"]
        return (
            self.document["step"],
            data.get("input"),
            data.get("answer"),
            list(data.get(STREAM, ())),
        )

    def _read_thread(self) -> None:
        client, kind = self._hw.client, cast("Any", self._exposed.kind)
        if self._thread is None:
            recovery, name = client._recovery, prefixed_id(THREAD_PREFIX, self._agent_id)
            end = recovery.events_end(partition := recovery.partition_of(name))
            self._thread = recovery.follower.subscribe(partition, name.encode(), end, self._notify)
        self._thread_read_at, self._thread.next_offset = self._progress(), self._thread.position
        thread = kind._conversation(client, self._agent_id, self.document)
        self.conversation.read_graph(self.document, thread)

    def _notify(self) -> None:
        self._thread_read_at = None
        self._news.set()

    def _last_event(self) -> ag.BaseEvent | None:
        """None while the agent works, or has a message that will end its wait."""
        if self.state.outcome is not None:
            return self._end_of_agent(self.state.outcome)
        if (wait := wait_of(self.document)) is None:
            return None
        is_idle = _wants(wait, self._exposed.chat) and not self.document["data"].get(QUESTIONS)
        ends_wait = (
            not is_idle if e.topic == STOP_TOPIC else _wants(wait, e.topic) for e in self.unread
        )
        return None if any(ends_wait) else self._end_at_wait(wait, is_idle)

    def _end_of_agent(self, ended: WatchOutcome) -> ag.BaseEvent:
        if ended.status == "cancelled":
            return self._finished(ag.RunFinishedCancelledOutcome())
        if ended.status != "done":
            return self._error("AgentFailed", f"the agent's status is {ended.status}", ended.error)
        if any(each.id in self.texts + self.repeated for each in self.unread):
            return self._error("AgentFinished", "the agent has finished without the message")
        return self._finished(ag.RunFinishedSuccessOutcome(), tagged(ended.value))

    def _end_at_wait(self, wait: StoredWait, is_idle: bool) -> ag.BaseEvent | None:
        result, refusals = self._replies()
        if is_idle and (STOPPED_REPLY in refusals or (self.is_live and was_stopped(self.document))):
            return self._finished(ag.RunFinishedCancelledOutcome())
        if self.is_live and self._exposed.is_graph and "failed" in (data := self.document["data"]):
            refusals.append(data["failed"])
        if failures := [e for e in refusals if e not in (NO_REPLY.reason, STOPPED_REPLY)]:
            return self._error("CallFailed", "the turn has failed or was refused", failures[0])
        if interrupts := self._interrupts():
            return self._finished(ag.RunFinishedInterruptOutcome(interrupts=interrupts))
        if not is_idle:
            return self._waiting(wait) if self.is_live or self._unused() else None
        due_in_ms = (wait.due_at or math.inf) - self._hw.client._context.now_ms()
        if due_in_ms < _PAUSE_MS and [e["role"] for e in self._shown()[0][-1:]] == ["user"]:
            return None
        return self._finished(ag.RunFinishedSuccessOutcome(), result)

    def _finished(self, outcome: Any, result: Any = None) -> ag.BaseEvent:
        given = self._given
        return ag.RunFinishedEvent(
            thread_id=given.thread_id, run_id=given.run_id, outcome=outcome, result=result
        )

    def _replies(self) -> tuple[Any, list[str]]:
        """The last reply to the request's messages, and the reasons of any refusals."""
        runtime, result, refusals = runtime_of(self.document), None, []
        for id_ in sorted(self._own_calls() + self.repeated):
            if str(id_) in runtime.get(UNDONE, ()) or id_ in InboxCursor.of(runtime).aside:
                refusals.append("the message was set aside, or undone by a restore")
            elif (reply := reply_to(runtime, id_)) and reply.is_refusal:
                refusals.append(unpack(reply.value))
            elif reply and self._exposed.sends_results:
                result = json_value(unpack(reply.value))
        return None if isinstance(result, dict) and "__interrupt__" in result else result, refusals

    def _own_calls(self) -> list[int]:
        return [*self.texts, *filterfalse(self._is_late, self.answers.values())]

    def _is_late(self, answer_id: int) -> bool:
        """Whether a question was closed while this answer was on its way."""
        runtime = runtime_of(self.document)
        if self.state.outcome is not None and InboxCursor.of(runtime).is_unread(answer_id):
            return True
        reply = reply_to(runtime, answer_id)
        return bool(reply and reply.is_refusal and CLOSED_QUESTION in unpack(reply.value))

    def _unused(self) -> list[str]:
        return self.closed + [name for name, id_ in self.answers.items() if self._is_late(id_)]

    def _with_unused(self, last: ag.BaseEvent) -> ag.BaseEvent:
        """A client forgets a question only at ``RUN_FINISHED``, and sends no text until then. So a
        run that has only unused answers puts any error in its result.
        """
        if not (unused := self._unused()):
            return last
        result = {"unusedAnswers": unused, "detail": _UNUSED}
        if isinstance(last, ag.RunFinishedEvent):
            return self._finished(last.outcome, result | {"reply": last.result})
        if self._own_calls():
            return last
        error = cast("ag.RunErrorEvent", last).message
        return self._finished(ag.RunFinishedSuccessOutcome(), result | {"error": error})

    def _interrupts(self) -> list[ag.Interrupt]:
        return [
            ag.Interrupt(
                id=each["id"],
                reason=topic,
                message=each["value"] if isinstance(each["value"], str) else None,
                response_schema=each.get("response_schema") or self._schemas[topic],
                metadata={"value": json_value(each["value"])},
            )
            for each in self.document["data"].get(QUESTIONS, ())
            if (topic := topic_of(each)) in self._schemas
        ]

    def _waiting(self, wait: StoredWait) -> ag.BaseEvent | None:
        """A missing declaration must not look like a slow model."""
        records = list(journal_of(self.document).get(RECORDS, ()))
        if self.document["data"].get(QUESTIONS):
            why = "asks on a topic that is not in answers="
        elif len(records) == 1 and records[0].startswith("receive(") and wait.topics:
            why = f"waits for another topic than chat={self._exposed.chat!r}"
        else:
            return None
        return self._waiting_error(why)

    def _waiting_error(self, why: str) -> ag.BaseEvent:
        return self._error("Waiting", f"the agent {why}; repeat the request to keep waiting")

    def _error(self, code: str, text: str, reason: str | None = None) -> ag.BaseEvent:
        return ag.RunErrorEvent(code=code, message=(self._exposed.reasons and reason) or text)


def _wants(wait: StoredWait, topic: str | None) -> bool:
    return wait.topics is None or topic in wait.topics
