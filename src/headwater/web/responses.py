"""The bodies of responses, and the status of each error."""

from __future__ import annotations

import json
import logging
from collections.abc import Iterable, Mapping
from http.client import responses as phrases
from typing import Any

from fastapi import Request, Response
from fastapi.exceptions import RequestValidationError
from pydantic import BaseModel
from starlette.exceptions import HTTPException
from starlette.routing import Match

from headwater import errors
from headwater.diagnostics.text import Content, Throttle, printable
from headwater.fleet.routes.status import LifeStatus

log = logging.getLogger("headwater.web")
_outages = Throttle(5.0)

# One URL names a different agent for each caller, so no cache may keep a response.
HEADERS = {"Cache-Control": "no-store", "X-Content-Type-Options": "nosniff"}
# A proxy that compresses a stream holds it back until it ends.
STREAM_HEADERS = HEADERS | {"Cache-Control": "no-store, no-transform"}
_HEADERS_BY_STATUS = {
    401: {"WWW-Authenticate": "Bearer"},
    429: {"Retry-After": "2"},
    503: {"Retry-After": "2"},
}
_STREAM = "text/event-stream"
_MOST_PROBLEMS, _LONGEST_PROBLEM = 10, 300

_ERRORS: dict[type[Exception], tuple[int, str]] = {
    errors.AgentNotFound: (404, "there is no such agent"),
    errors.AgentExists: (409, "this id is taken, perhaps by an agent of another kind"),
    errors.AgentCancelled: (409, "the agent was cancelled"),
    errors.AgentFailed: (409, "the agent has failed"),
    errors.TurnStopped: (409, "the turn was stopped"),
    errors.AnswerRefused: (409, "the question is closed, or the answer does not fit it"),
    errors.CallFailed: (409, "the agent has refused the call, or will not reply to it"),
    errors.ReplyExpired: (410, "the agent has taken the call, and no longer keeps its reply"),
    errors.TooLarge: (413, "body: it is too large for the agent"),
    errors.KeyReused: (422, "this key was used with another body; that first request is stored"),
    errors.InboxFull: (429, "the agent has too many unread messages; repeat the request later"),
    errors.SessionClosed: (503, "this worker is stopping; repeat the request"),
    errors.StateTooNew: (503, "this worker has older code than the agent; repeat the request"),
    errors.RetryableError: (503, "the request could not be completed for now; repeat it"),
    errors.HeadwaterError: (500, "the server's log has the reason"),
}
"""The first match applies. The errors' own texts can quote state, and name brokers."""


class WebStart(BaseModel):
    """An agent that exists. This request has `created` it, or repeats the one that did."""

    id: str
    created: bool


class WebAgent(BaseModel):
    """An agent's status, and the shown fields of its state at a version."""

    id: str
    status: LifeStatus
    version: int
    state: dict[str, Any]


class WebAgentPage(BaseModel):
    """Sorted ids. Pass `next` as `after` for the next page; it is null on the last one."""

    ids: list[str]
    next: str | None


class WebMessage(BaseModel):
    """A stored message."""

    message_id: int


class WebReply(BaseModel):
    """The agent's reply."""

    reply: Any


class WebOutcome(BaseModel):
    """How an agent has ended. It has a `value` if its status is done, and otherwise an `error`."""

    status: str
    value: Any
    error: str | None


class WebPending(BaseModel):
    """The agent is still at work."""

    detail: str


class WebProblem(BaseModel):
    """The name of an error, and a text for a person."""

    error: str
    detail: str


class RequestRefused(Exception):
    """An error whose text is safe to send."""

    def __init__(self, status: int, name: str, detail: str) -> None:
        super().__init__(detail)
        self.status, self.problem = status, WebProblem(error=name, detail=detail)


def invalid(problems: Iterable[Mapping[str, Any]], *within: str | int) -> RequestRefused:
    """Names the field of each of Pydantic's errors."""
    lines = [
        f"{errors.format_path([*within, *each['loc']])}: {each['msg']}"[:_LONGEST_PROBLEM]
        for each in list(problems)[:_MOST_PROBLEMS]
    ]
    return RequestRefused(422, "InvalidInput", "; ".join(lines))


def as_json(body: BaseModel | Mapping[str, Any]) -> str:
    """One line of ASCII: a state's text can have lone surrogates, which Pydantic refuses."""
    return json.dumps(dict(body), separators=(",", ":"))


def respond(body: BaseModel | Mapping[str, Any], status: int = 200) -> Response:
    """A JSON response."""
    headers = HEADERS | _HEADERS_BY_STATUS.get(status, {})
    return Response(as_json(body), status, headers, "application/json")


def refusal_for(error: Exception, request: Request, *, reasons: bool = False) -> RequestRefused:
    """What a caller learns of a `HeadwaterError`. The server's own faults are logged."""
    status, detail = next(found for cls, found in _ERRORS.items() if isinstance(error, cls))
    name = type(error).__name__
    if status == 500 or (status == 503 and _outages.allow() is not None):
        what = printable(f"{request.method} {request.scope['path']}")
        level = logging.ERROR if status == 500 else logging.WARNING
        log.log(level, "%s failed with %s: %s", what, name, Content(str(error)))
    if reasons and isinstance(error, errors.AgentFailed | errors.CallFailed):
        detail = error.reason or detail
    return RequestRefused(status, name, detail)


async def error_response(request: Request, error: Exception) -> Response:
    """All errors have one shape, including those of the router and of ``authorize``."""
    if isinstance(error, HTTPException):
        name = phrases.get(error.status_code, "Error").replace(" ", "")
        detail = str(error.detail)
        if error.status_code in (404, 405) and detail == phrases[error.status_code]:
            detail = "this route is not exposed; openapi.json lists the routes"
            if request.method == "PUT":
                detail += ". A start needs Exposed(task=TYPE), or task=None"
        response = respond(WebProblem(error=name, detail=detail), error.status_code)
        response.headers.update(error.headers or {})
        if error.status_code == 405:  # the router names the methods of one route only
            routes = (r for r in request.app.routes if r.matches(request.scope)[0] is Match.PARTIAL)
            response.headers["Allow"] = ", ".join(sorted({m for r in routes for m in r.methods}))
        return response
    if isinstance(error, RequestValidationError):
        error = invalid(error.errors())
    refusal = error if isinstance(error, RequestRefused) else refusal_for(error, request)
    is_resuming = "last-event-id" in request.headers and request.headers.get("accept") == _STREAM
    if is_resuming and request.method == "GET" and refusal.status in (429, 503):
        # After an error status, a browser's EventSource would never reconnect.
        return Response(f": {refusal.problem.error}\nretry: 2000\n\n", 200, STREAM_HEADERS, _STREAM)
    return respond(refusal.problem, refusal.status)
