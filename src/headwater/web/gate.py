"""What each request passes before its route runs: authorization, limits, and its body's type."""

from __future__ import annotations

import inspect
import logging
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace

from fastapi import Request
from starlette.concurrency import run_in_threadpool

from headwater import AsyncClient, Client, HeadwaterError
from headwater.web.agents import CallerAgents
from headwater.web.bodies import BodyType
from headwater.web.declarations import Authorize, BearerCheck, Caller, Exposed, WebAction, WebLimits
from headwater.web.responses import RequestRefused, refusal_for

log = logging.getLogger("headwater.web")


class RequestGate:
    """The arguments of ``app``, and the counts of its open requests."""

    def __init__(
        self, connection: Callable[[], AsyncClient | Client], check: Authorize, limits: WebLimits
    ) -> None:
        self._connection, self._authorize, self.limits = connection, check, limits
        self.is_bearer = isinstance(check, BearerCheck)
        self._open = Counter[object]()

    async def caller(self, request: Request, action: WebAction) -> Caller:
        """Raises `RequestRefused` unless the application allows the action."""
        try:
            found = await self._ask(request, action)
        except Exception as error:
            if any(cls in request.app.exception_handlers for cls in type(error).__mro__):
                raise
            log.exception("authorize has failed for %r", action.verb)
            detail = "the server's log has the reason"
            raise RequestRefused(500, "AuthorizeFailed", detail) from None
        if not isinstance(found, Caller):
            raise RequestRefused(401, "Unauthorized", f"{action.verb!r} is not authorized")
        return found

    async def _ask(self, request: Request, action: WebAction) -> object:
        if self.is_bearer or inspect.iscoroutinefunction(self._authorize):
            found = self._authorize(request, action)
        else:
            found = await run_in_threadpool(self._authorize, request, action)
        return await found if inspect.isawaitable(found) else found

    def entry(
        self, exposed: Exposed, action: WebAction, body: BodyType | None, *, is_stream: bool
    ) -> Callable[[Request], AsyncIterator[None]]:
        """A route's dependency, which lasts until the response has ended. It leaves the caller's
        agents and the body in the request's scope.
        """

        async def enter(request: Request) -> AsyncIterator[None]:
            url_id = request.path_params.get("id")
            caller = await self.caller(request, replace(action, agent_id=url_id))
            with self._counting(caller, "streams" if is_stream else "requests"):
                request.scope["headwater.body"] = body and await body.read(request, self.limits)
                hw = self._connection()
                hw = AsyncClient(hw) if isinstance(hw, Client) else hw
                request.scope["headwater.agents"] = CallerAgents(hw, exposed, caller, self.limits)
                try:
                    yield
                except HeadwaterError as error:
                    raise refusal_for(error, request, reasons=exposed.reasons) from None

        return enter

    @contextmanager
    def _counting(self, caller: Caller, what: str) -> Iterator[None]:
        own, most = (what, caller.id), self.limits.per_caller
        if self._open[own] >= most and not caller.all_agents:
            raise RequestRefused(429, "TooManyRequests", f"a caller may have {most} open {what}")
        if self._open[what] >= getattr(self.limits, what):
            raise RequestRefused(503, "Busy", f"this worker has too many open {what}; try again")
        self._open.update([what, own])
        try:
            yield
        finally:
            self._open.subtract([what, own])
            if not self._open[own]:
                del self._open[own]
