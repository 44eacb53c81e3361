"""The HTTP server of ``headwater web`` and ``headwater up``. Needs the extra ``web``."""

from __future__ import annotations

import asyncio
import logging
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import uvicorn
from fastapi import HTTPException, Request
from starlette.types import Message, Receive, Scope, Send

from headwater.client import Client
from headwater.client.lifetime import close_within
from headwater.concurrency.forks import closed_in_forks
from headwater.concurrency.locks import SafeEvent
from headwater.concurrency.loops import End, LoopThreads
from headwater.config import Config
from headwater.config.access import names_loopback
from headwater.errors import HeadwaterError, SessionClosed, Unavailable
from headwater.kafka.topics.guard import TopicGuard, guard_of
from headwater.web import Caller, Exposed, WebAction, app
from headwater.web.declarations import Authorize
from headwater.web.responses import error_response

log = logging.getLogger("headwater.web")

SERVICE = Caller("service", all_agents=True)
_CONNECT_S = 2.0
"""The first requests wait this long for the connection to Kafka, before they get 503."""
_STALLED_MS = 60_000
"""Linux then drops a client that reads nothing. uvicorn would keep its socket for ever."""
_GRACE_S = 0.5
"""Open requests get this long after a stop. Each is safe to repeat."""


async def on_loopback(request: Request, action: WebAction) -> Caller:
    """Authorizes every request that is addressed to this machine."""
    if not names_loopback(request.headers.get("host", "")):
        raise HTTPException(403, "header.Host: use localhost, or set HEADWATER_WEB_TOKEN")
    return SERVICE


class WebServer:
    """Runs uvicorn on a thread, and connects to Kafka on another."""

    def __init__(self, kinds: list[Exposed], authorize: Authorize) -> None:
        self._app = app(self._connection, kinds, authorize=authorize)
        self._types = [cls for each in kinds for cls in getattr(each.kind, "types", ())]
        self._client: Client | None = None
        self._guard: TopicGuard | None = None
        self._connected = SafeEvent()
        self._requests: set[asyncio.Timeout] = set()

    def problem(self) -> str:
        """Why it is not ready; empty if it is."""
        if self._guard and self._guard.unanswered > 1:  # one may be due to a single broker
            return "Kafka does not answer"
        return "" if self._client else "it has not connected to Kafka yet"

    @contextmanager
    def serving(
        self, config: Config, listening: socket.socket, fail: Callable[[HeadwaterError], None]
    ) -> Iterator[None]:
        """Serve within the block. ``fail`` gets an error that is not retryable."""
        if option := getattr(socket, "TCP_USER_TIMEOUT", None):
            listening.setsockopt(socket.IPPROTO_TCP, option, _STALLED_MS)
        loops = LoopThreads()
        loops.start("connection", lambda end: self._connect(config, end), End(fail))
        http = loops.start("http", lambda end: asyncio.run(self._serve(listening, end)), End(fail))
        try:
            with closed_in_forks(listening.fileno()):
                yield
        finally:
            loops.stopping.set()
            http.join(_CONNECT_S + _GRACE_S)
            if self._client:  # a cancellation may have started its heartbeats
                close_within(1.0, self._client.close, "the connection")

    def _connect(self, config: Config, stop: threading.Event) -> None:
        self._client = self._client or Client(config, types=self._types)
        self._connected.set()
        self._guard = guard_of(config)
        self._guard.watch(stop)

    def _connection(self) -> Client:
        if self._client is None:
            raise Unavailable(self.problem())
        return self._client

    async def _serve(self, listening: socket.socket, stop: threading.Event) -> None:
        logging.getLogger("uvicorn.error").setLevel(logging.WARNING)
        server = uvicorn.Server(
            uvicorn.Config(self, lifespan="off", ws="none", log_config=None, access_log=False)
        )
        await asyncio.to_thread(self._connected.wait, _CONNECT_S)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(server.serve([listening])).add_done_callback(lambda _: stop.set())
            await asyncio.to_thread(stop.wait)
            server.should_exit = True
            asyncio.get_running_loop().call_later(_GRACE_S, self._end_requests)

    def _end_requests(self) -> None:
        for request in self._requests:
            request.reschedule(0)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Run the app. A stop ends a stream, and answers any other request with 503."""
        last: Message = {}

        async def sending(message: Message) -> None:
            nonlocal last
            await send(last := message)

        try:
            async with (request := asyncio.timeout(None)):
                self._requests.add(request)
                try:
                    await self._app(scope, receive, sending)
                finally:
                    self._requests.discard(request)
        except Exception:
            if not request.expired():  # uvicorn's own log would not withhold content
                log.exception("a request failed")
            elif not last:
                response = await error_response(Request(scope), SessionClosed("the server stops"))
                await response(scope, receive, send)
            elif last.get("more_body") or "status" in last:
                await send({"type": "http.response.body"})
