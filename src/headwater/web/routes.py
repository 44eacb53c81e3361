"""The routes of each exposed kind, and their OpenAPI document, which has their docstrings."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable
from contextlib import aclosing, suppress
from importlib.util import find_spec
from typing import Annotated, Any

from fastapi import Depends, FastAPI, Header, Path, Query, Request, Response
from fastapi.exceptions import RequestValidationError
from pydantic import BaseModel, Field, TypeAdapter
from sse_starlette.sse import EventSourceResponse, SendTimeoutError
from starlette.exceptions import HTTPException
from starlette.types import Message, Receive, Scope, Send

from headwater._version import __version__
from headwater.diagnostics.text import install_hint
from headwater.errors import ConfigError, HeadwaterError, ResultTimeout
from headwater.fleet.routes.status import LifeStatus
from headwater.state.input_limits import as_list
from headwater.web import responses as web
from headwater.web.agents import NO_VERSION, URL_ID, CallerAgents
from headwater.web.bodies import AnswerType, BodyType, ValidBody
from headwater.web.declarations import Caller, Exposed, Verb, WebAction
from headwater.web.gate import RequestGate
from headwater.web.responses import respond

_Endpoint = Callable[..., Awaitable[Response]]
_WAIT_S, _LAST_SEND_S = 20.0, 0.2
_VERSION: dict[str, Any] = {"default_factory": lambda: NO_VERSION, "ge": 0, "le": NO_VERSION}
_ID_LIMIT = "At most 512 bytes, together with the names of the kind and the caller."
_REPLIES: dict[int, Any] = {200: web.WebReply, 202: web.WebPending}


async def _agents(request: Request) -> Any:
    return request.scope["headwater.agents"]


async def _body(request: Request) -> Any:
    return request.scope["headwater.body"]


_Agents = Annotated[CallerAgents, Depends(_agents)]
_Body = Annotated[ValidBody, Depends(_body)]
_Id = Annotated[str, Path(alias="id", max_length=512, pattern=URL_ID, description=_ID_LIMIT)]
_Key = Annotated[str, Header(alias="Idempotency-Key", min_length=1, max_length=256)]
_Wait = Annotated[float, Query(ge=0, le=30, description="The longest wait, in seconds.")]


class WebNoTask(BaseModel, extra="forbid"):
    """This kind starts without a task."""


class WebStop(BaseModel, extra="forbid"):
    """A stop has no fields."""


class WebCancellation(BaseModel, extra="forbid"):
    """Why the agent is cancelled."""

    reason: str = Field("", max_length=1024)


class _EventStream(EventSourceResponse):
    def __init__(self, events: AsyncIterator[Any], timeout_s: float) -> None:
        super().__init__(events, headers=web.STREAM_HEADERS, sep="\n", send_timeout=timeout_s)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        with suppress(SendTimeoutError):  # the reader has stalled, and can resume later
            await super().__call__(scope, receive, send)


class _RunStream(_EventStream):
    """Ends with ``cut_short`` if the server stops before the last event."""

    def __init__(self, events: AsyncGenerator[bytes], cut_short: bytes, timeout_s: float) -> None:
        super().__init__(self._all(events), timeout_s)
        self._last = cut_short

    async def _all(self, events: AsyncGenerator[bytes]) -> AsyncGenerator[bytes]:
        async with aclosing(events):
            async for event in events:
                yield event
        self._last = b""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        is_open = False

        async def sending(message: Message) -> None:
            nonlocal is_open
            is_open = "status" in message or message.get("more_body", False)
            await send(message if is_open else {**message, "body": self._last})

        try:
            await super().__call__(scope, receive, sending)
        except asyncio.CancelledError:
            with suppress(OSError):
                if is_open:
                    await asyncio.wait_for(sending({"type": "http.response.body"}), _LAST_SEND_S)
            raise


async def _read(agents: _Agents, url_id: _Id) -> Response:
    """The agent's status, and the shown fields of its state."""
    return respond(await agents.read(url_id))


async def _result(agents: _Agents, url_id: _Id, wait: _Wait = _WAIT_S) -> Response:
    """Wait for the agent's outcome. After a 202, repeat the request."""
    return await _waited(agents.result(url_id, wait))


async def _cancel(agents: _Agents, url_id: _Id, body: _Body) -> Response:
    """End the agent for good. Its result tells when it has cleaned up."""
    await agents.cancel(url_id, body.stored["reason"] if body.stored else "")
    return respond(web.WebPending(detail="the cancellation is stored"), 202)


async def _stop_turn(
    agents: _Agents,
    url_id: _Id,
    key: Annotated[str, Header(alias="Idempotency-Key", max_length=256)] = "",
) -> Response:
    """End the turn that is under way, and keep the conversation. With a key, a repetition cannot
    stop a later turn.
    """
    is_sent = await agents.stop_turn(url_id, key or None)
    detail = "the stop is stored" if is_sent else "no turn is under way"
    return respond(web.WebPending(detail=detail), 202)


async def _events(
    agents: _Agents,
    url_id: _Id,
    after: Annotated[int, Query(**_VERSION)],
    last: Annotated[int, Header(alias="Last-Event-ID", **_VERSION)],
) -> Response:
    """Server-sent events with patches of the shown fields, and `end` with the outcome. The stream
    continues after the version in `Last-Event-ID` or `after`, or else begins with a reset.
    """
    events = await agents.events(url_id, after if last == NO_VERSION else last)
    return _EventStream(events, agents.limits._seconds("client_timeout"))


async def _waited(work: Awaitable[BaseModel]) -> Response:
    try:
        return respond(await work)
    except ResultTimeout:
        return respond(web.WebPending(detail="repeat the same request to keep waiting"), 202)


class _KindRoutes:
    """Each declared topic has its own routes, so that the document has its type."""

    def __init__(self, api: _AgentsApp, exposed: Exposed) -> None:
        self._api, self._exposed = api, exposed

    def add_all(self) -> None:
        exposed, outcomes = self._exposed, {200: web.WebOutcome, 202: web.WebPending}
        if exposed.task is not ...:
            self._add_start()
        self._add_list()
        self._add("GET /{id}", "read", _read, {200: web.WebAgent})
        self._add("GET /{id}/result", "read", _result, outcomes)
        self._add("GET /{id}/events", "read", _events, {})
        reason = BodyType(exposed, WebCancellation | None, is_optional=True)
        self._add("POST /{id}/cancel", "cancel", _cancel, {202: web.WebPending}, reason)
        for topic, annotation in exposed.topics.items():
            self._add_messages(topic, BodyType(exposed, annotation))
        for topic, annotation in exposed.answers.items():
            self._add_answers(topic, AnswerType(exposed, annotation))
        if exposed.chat is not None:
            self._add_chat()

    def _add_chat(self) -> None:
        if not find_spec("ag_ui"):
            raise ConfigError(f"chat= needs ag-ui-protocol: {install_hint('web')}")
        from headwater.web.chat import CUT_SHORT, ChatRequest
        from headwater.web.chat_input import ChatType

        gate, kind = self._api.gate, self._exposed.name
        types = ChatType(self._exposed, gate.limits)

        async def ag_ui(request: Request, agents: _Agents, body: _Body) -> Response:
            """Send any new messages or answers, and follow the turn as AG-UI events."""

            async def authorize(verb: Verb, topic: str | None) -> Caller:
                return await gate.caller(
                    request, WebAction(verb, kind, body.stored.thread_id, topic)
                )

            events = await ChatRequest(agents, types, body, authorize).begin()
            return _RunStream(events, CUT_SHORT, gate.limits._seconds("client_timeout"))

        self._add("POST /ag-ui", "chat", ag_ui, {}, types)
        nothing = BodyType(self._exposed, WebStop | None, is_optional=True)
        self._add("POST /{id}/stop-turn", "stop", _stop_turn, {202: web.WebPending}, nothing)

    def _add_start(self) -> None:
        has_task = self._exposed.task is not None

        async def start(agents: _Agents, url_id: _Id, body: _Body) -> Response:
            """Start the agent, unless it exists. Another body for the same id gets a 422."""
            created = await agents.start(url_id, body.payload if has_task else None)
            return respond(web.WebStart(id=url_id, created=created), 201 if created else 200)

        annotation = self._exposed.task if has_task else WebNoTask | None
        task = BodyType(self._exposed, annotation, is_optional=not has_task)
        self._add("PUT /{id}", "start", start, {201: web.WebStart, 200: web.WebStart}, task)

    def _add_list(self) -> None:
        topics = [*self._exposed.topics, *self._exposed.answers]
        schema: dict[str, Any] = {"items": {"type": "string", "enum": topics}}
        waits = Query([], json_schema_extra=schema, include_in_schema=bool(topics))

        async def _list(
            agents: _Agents,
            status: Annotated[list[LifeStatus], Query(default_factory=list)],
            waiting_for: list[str] = waits,
            after: Annotated[str, Query(max_length=512)] = "",
            limit: Annotated[int, Query(ge=1, le=1000)] = 100,
        ) -> Response:
            """The ids of the caller's agents."""
            if not set(waiting_for) <= set(topics):
                problem = {"loc": ["waiting_for"], "msg": f"the declared topics are {topics}"}
                raise web.invalid([problem], "query")
            return respond(await agents.page(status, waiting_for, after, limit))

        for route in ("GET ", "GET /"):
            self._add(route, "list", _list, {200: web.WebAgentPage})

    def _add_messages(self, topic: str, payload: BodyType) -> None:
        async def send(agents: _Agents, url_id: _Id, key: _Key, body: _Body) -> Response:
            """Send a message, once for each key. Another body for the same key gets a 422."""
            message_id = await agents.send(url_id, topic, key, body)
            return respond(web.WebMessage(message_id=message_id), 202)

        async def call(
            agents: _Agents, url_id: _Id, key: _Key, body: _Body, wait: _Wait = _WAIT_S
        ) -> Response:
            """Send a message, and wait for the reply. After a 202, repeat it with the same key."""
            return await _waited(agents.call(url_id, topic, key, body, wait))

        sent = {202: web.WebMessage}
        self._add(f"POST /{{id}}/messages/{topic}", "send", send, sent, payload, topic)
        self._add(f"POST /{{id}}/calls/{topic}", "call", call, _REPLIES, payload, topic)

    def _add_answers(self, topic: str, payload: BodyType) -> None:
        async def answer(
            agents: _Agents, url_id: _Id, question: str, body: _Body, wait: _Wait = _WAIT_S
        ) -> Response:
            """Answer the question with this id, and wait for the reply. After a 202, repeat it."""
            return await _waited(agents.answer(url_id, topic, question, body, wait))

        route = f"POST /{{id}}/answers/{topic}/{{question}}"
        self._add(route, "answer", answer, _REPLIES, payload, topic)

    def _add(
        self,
        route: str,
        verb: Verb,
        endpoint: _Endpoint,
        models: dict[int, Any],
        body: BodyType | None = None,
        topic: str | None = None,
    ) -> None:
        api, kind, (method, path) = self._api, self._exposed.name, route.split(" ")
        action, is_stream = WebAction(verb, kind, None, topic), not models
        name = "_".join(filter(None, (kind, endpoint.__name__.strip("_"), topic)))
        responses: dict[Any, dict[str, Any]] = {
            status: {"model": model, "description": model.__doc__}
            for status, model in (*models.items(), ("4XX", web.WebProblem), ("5XX", web.WebProblem))
        }
        if is_stream:
            responses[200] = {"content": {"text/event-stream": {}}}
        api.add_api_route(
            f"/{kind}{path}",
            endpoint,
            methods=[method],
            dependencies=[
                Depends(api.gate.entry(self._exposed, action, body, is_stream=is_stream))
            ],
            status_code=next(iter(models), 200),
            response_class=Response,
            responses=responses,
            name=name,
            operation_id=name,
            tags=[kind],
            include_in_schema=path != "/",
        )
        if body is not None:
            api.bodies[f"/{kind}{path}", method.lower()] = body


class _AgentsApp(FastAPI):
    """FastAPI would read bodies before it authorizes, so the gate reads them instead."""

    def __init__(self, gate: RequestGate) -> None:
        super().__init__(
            title="Headwater agents", version=__version__, openapi_url=None, redirect_slashes=False
        )
        self.gate, self.bodies = gate, dict[tuple[str, str], BodyType]()
        self.add_api_route("/openapi.json", self._describe, include_in_schema=False)
        for cls in (HTTPException, RequestValidationError, web.RequestRefused, HeadwaterError):
            self.add_exception_handler(cls, web.error_response)

    async def _describe(self, request: Request) -> Response:
        await self.gate.caller(request, WebAction("openapi"))
        return respond(
            self.openapi() | {"servers": [{"url": request.scope.get("root_path") or "/"}]}
        )

    def openapi(self) -> dict[str, Any]:
        document = super().openapi()
        schemas, shared = TypeAdapter.json_schemas(
            [(place, "validation", each.adapter) for place, each in self.bodies.items()],
            ref_template="#/components/schemas/{model}Input",
        )
        for path, method in self.bodies:
            content = {"application/json": {"schema": schemas[(path, method), "validation"]}}
            # Required even if it may be empty, or generated clients would omit Content-Type.
            document["paths"][path][method]["requestBody"] = {"required": True, "content": content}
        components = document["components"]
        components["schemas"] |= {f"{k}Input": v for k, v in shared.get("$defs", {}).items()}
        if self.gate.is_bearer:
            components["securitySchemes"] = {"token": {"type": "http", "scheme": "bearer"}}
            document["security"] = [{"token": []}]
        return document


def build_app(kinds: object, gate: RequestGate) -> FastAPI:
    """See ``headwater.web.app``."""
    declared: list[Any] = as_list(kinds, "kinds") if isinstance(kinds, Iterable) else [kinds]
    if not declared or not all(isinstance(each, Exposed) for each in declared):
        raise ConfigError("kinds must be a list of declarations, as in [Exposed(Order, task=Item)]")
    api, names = _AgentsApp(gate), [each.name for each in declared]
    for exposed in declared:
        if names.count(exposed.name) > 1:
            raise ConfigError(f"{exposed.name} is exposed twice; use one declaration in each app")
        _KindRoutes(api, exposed).add_all()
    return api
