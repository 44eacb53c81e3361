"""Waits for an agent's result."""

from __future__ import annotations

import asyncio
import math
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Any

from headwater.agent.context import Context
from headwater.client.lives import present_route
from headwater.client.selecting import resting
from headwater.errors import AgentFailed, AgentNotFound, ResultTimeout, Unavailable
from headwater.fleet.records import Route, RouteStatus
from headwater.log.fold import PATCHING, Agent, advance
from headwater.log.records import StateChange
from headwater.recovery import Recovered
from headwater.recovery.followed import FollowedAgent
from headwater.state.life import Done, StoredWait, outcome_of, start_of, wait_of
from headwater.state.model import new_document
from headwater.text import utc
from headwater.threads import check_cancelled, in_thread, waker

_ROUTE_S = 1.0
"""How often the route is checked: an agent's own log does not say that it is quarantined."""
_PACE_S = 0.01
"""The changes of a busy agent are read together."""


class ResultWatch(FollowedAgent):
    """One wait for a result, which keeps only the agent's head. ``check`` raises once the client is
    closed.
    """

    def __init__(
        self, context: Context, check: Callable[[], None], agent_id: str, timeout: timedelta | None
    ) -> None:
        super().__init__(context.recovery, agent_id)
        self._context = context
        self._check = check
        self._timeout_s = math.inf if timeout is None else timeout.total_seconds()
        self._deadline_s = time.monotonic() + self._timeout_s
        self._done: Done | None = None
        self._route: Route | None = None
        self._wait: StoredWait | None = None
        self._has_changed = self._is_released = False

    def wait(self) -> Any:
        """See ``Client.result``."""
        wake = threading.Event()
        self._notify = wake.set
        with closing(self):
            while (done := self._look()) is None:
                wake.wait(self._pause_s())
                time.sleep(_PACE_S)
                wake.clear()
                check_cancelled()
            return done.value

    async def wait_async(self) -> Any:
        """:meth:`wait`, which holds no thread while nothing happens."""
        wake = asyncio.Event()
        self._notify = partial(waker().wake, wake)
        with closing(self):
            while (done := await in_thread(self._look)) is None:
                pause_s = self._pause_s()
                with suppress(TimeoutError):
                    async with asyncio.timeout(pause_s):
                        await wake.wait()
                await asyncio.sleep(_PACE_S)
                wake.clear()
            return done.value

    def _pause_s(self) -> float:
        if (left_s := self._deadline_s - time.monotonic()) > 0:
            return min(left_s, _ROUTE_S)
        raise ResultTimeout(
            f"agent {self._agent_id!r} has not finished in {self._timeout_s:g} s: "
            f"{_whereabouts(self._route, None if self._has_changed else self._wait)}"
        )

    def _look(self) -> Done | None:
        self._check()
        try:
            self.read_arrived(block=True)
            if self._done is None and self._may_have_ended():
                self.recover()
        except Unavailable:
            self.close()
            if time.monotonic() >= self._deadline_s:
                raise
        return self._done

    def _wants_more(self) -> bool:
        return self._done is None

    def _take(self, change: StateChange, offset: int) -> None:
        self.agent.head = advance(self.head, change)
        self._has_changed |= change.kind in PATCHING
        self._is_released |= change.kind in ("RELEASE", "DELETE")

    def _may_have_ended(self) -> bool:
        if self._has_changed and time.monotonic() >= self._deadline_s:
            return True  # the error names its present wait
        directory = self._context.directory
        return self._is_released or directory.route(self._agent_id, _ROUTE_S) != self._route

    def recover(self, until: int | None = None) -> None:
        """Read the route and the state, and follow the agent unless they have its result."""
        context, agent_id = self._context, self._agent_id
        self.close()
        self._route = context.directory.route(agent_id)
        found = context.recovery.look(agent_id)
        if not found.head.exists:
            raise AgentNotFound(f"agent {agent_id!r} does not exist, or was deleted")
        context.causality.recovered(found.partition, found.next_offset)
        self._wait = wait_of(found.agent.document)
        self._has_changed = self._is_released = False
        self._done = self._result(found)
        if self._done is None:
            self.adopt(replace(found, agent=Agent(found.head, new_document())))

    def _result(self, found: Recovered) -> Done | None:
        document = found.agent.document
        if (outcome := outcome_of(document)) is not None:
            if outcome.error is not None:
                raise AgentFailed(self._agent_id, outcome.error)
            return Done(self._context.recovery.types.load(outcome.value))
        route = present_route(self._route, document)
        if route is None and start_of(document) is None:
            route = resting(self._context.recovery, self._agent_id)
        if route is None or not (route.given_up or route.status is RouteStatus.DONE):
            return None
        if route.epoch and not self._context.lives.has_epoch(found, route.epoch):
            return None
        if route.given_up:
            raise AgentFailed(self._agent_id, f"it is {route.status.lower()}: {route.reason}")
        return Done() if route.status is RouteStatus.DONE and start_of(document) is None else None


def describe_wait(wait: StoredWait) -> str:
    """What an agent waits for, as a clause of an error message."""
    words = ["it waits"]
    if wait.topics is None:
        words.append("for any message")
    elif wait.topics:
        words.append(f"for a message of topic {' or '.join(map(repr, wait.topics))}")
    if wait.due_at is not None:
        words.append(f"until {utc(wait.due_at) or 'the far future'}")
    return " ".join(words)


def _whereabouts(route: Route | None, wait: StoredWait | None) -> str:
    if route is None and wait is not None:
        return f"{describe_wait(wait)}; it has no node, and only a running compactor wakes it"
    if route is None or route.status is RouteStatus.DONE:
        return "it is not started"
    if route.needed_version:
        return f"it waits for a newer node: {route.reason}"
    if route.pending:
        return f"it waits for a node that runs kind {route.kind!r}; see `headwater nodes`"
    if route.status is RouteStatus.RUNNING:
        if wait is not None:
            return describe_wait(wait)
        return "it is running; `headwater nodes --agents` shows whether its steps fail"
    return f"it is {route.status.lower()}"
