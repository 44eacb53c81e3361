"""Agents over HTTP. Only :func:`app` needs the extra ``web``, so nodes can import declarations."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from importlib.util import find_spec
from typing import TYPE_CHECKING

from headwater.diagnostics.text import install_hint
from headwater.errors import ConfigError
from headwater.web.declarations import (
    Authorize,
    Caller,
    Exposed,
    WebAction,
    WebLimits,
    bearer,
    owner_of,
)

if TYPE_CHECKING:
    from fastapi import FastAPI

    from headwater import AsyncClient, Client

__all__ = ["Caller", "Exposed", "WebAction", "WebLimits", "app", "bearer", "owner_of"]


def app(
    connection: Callable[[], AsyncClient | Client],
    kinds: Iterable[Exposed],
    *,
    authorize: Authorize,
    limits: WebLimits | None = None,
) -> FastAPI:
    """An ASGI app with the routes of these ``kinds``. Any number of workers can run it.

    ``connection`` returns the worker's open connection, since a mounted app has no lifespan.
    ``authorize(request, action)``, plain or async, runs before a request's body is read. It returns
    a :class:`Caller`; anything else gives 401. It may raise an ``HTTPException``, such as a 403.
    Any other exception is logged and gives 500, unless you have added a handler for it to this app.

    Notes:
    - A start returns 201, or 200 if it is a repetition. Messages, cancellations and stops return
      202. A cancellation's body may have a ``reason``.
    - A repeated ``Idempotency-Key`` sends nothing, for up to 24 hours. Each caller has its own keys
      for each topic. Another body under a used id or key gets a 422.
    - ``?wait=SECONDS`` can be at most 30, and a list's ``?limit=`` at most 1,000. Its ids are
      sorted.
    - An answer returns the agent's next reply or its result, or else null. If the agent returns
      ``Failed``, the response is a 409 ``AgentFailed``.
    - A reply ``{"__interrupt__": [...]}`` leaves out the questions that are not exposed.
    - A stream's event ids are versions, and ``?after=VERSION`` resumes as ``Last-Event-ID`` does.
      Versions that change no shown field are left out. An event with ``reset`` has the whole state.
    """
    if not (find_spec("fastapi") and find_spec("sse_starlette")):
        raise ConfigError(f"serving agents over HTTP needs an extra: {install_hint('web')}")
    if not callable(connection):
        raise ConfigError("connection must be a function, as in app(lambda: api.state.hw, ...)")
    if not callable(authorize):
        raise ConfigError("authorize must be a function of (request, action), or bearer(token)")
    from headwater.web.gate import RequestGate
    from headwater.web.routes import build_app

    return build_app(kinds, RequestGate(connection, authorize, limits or WebLimits()))
