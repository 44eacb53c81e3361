"""The console's HTTP server."""

from __future__ import annotations

import asyncio
import logging
import socket
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from importlib.resources import files
from urllib.parse import parse_qs, unquote

from aiohttp import web

from headwater import errors
from headwater.config import Config
from headwater.config.access import same_secret
from headwater.console import agent_page, fleet_pages, incident_page, visitors
from headwater.console.access import TOKEN_VARIABLE, TrustedProxy
from headwater.console.cluster import ClusterWatch, EmptyCluster, StillConnecting
from headwater.console.markup import PageAddress, PageData, templates
from headwater.console.visitors import ANONYMOUS, WRONG_TOKEN, Visitor
from headwater.diagnostics.text import printable
from headwater.process.endpoint import PATHS, Monitor

log = logging.getLogger("headwater.console")
_http_log = logging.getLogger("headwater.console.http")
_http_log.addFilter(visitors.without_request_text)

_HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
        "connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
    ),
    "Cache-Control": "no-store",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}
_STATIC = {
    "/static/console.css": "text/css",
    "/static/console.js": "text/javascript",
    "/static/icon.svg": "image/svg+xml",
}
_PUBLIC = ("/healthz", "/readyz", *_STATIC)
_SIGN_OUT = "/sign-out"
_WAKE_S = 1.0
"""The main thread handles a signal that has reached another thread only when it next wakes."""
_PAGES: dict[tuple[str, bool], Callable[..., PageData]] = {
    ("", False): fleet_pages.overview,
    ("agents", False): fleet_pages.agents,
    ("agents", True): agent_page.agent,
    ("sources", False): fleet_pages.sources,
    ("incidents", False): fleet_pages.incidents,
    ("incidents", True): incident_page.incident,
}
"""By the first part of the path, and whether an id follows. Each has a template of its name."""
_PROBLEMS = (
    (EmptyCluster, 200, "No agent has run here yet", "up"),
    (StillConnecting, 503, "Connecting to Kafka", "doctor"),
    (errors.AuthenticationFailed, 503, "Kafka refuses access", "doctor"),
    ((errors.AgentNotFound, errors.PointNotFound), 404, "Not found", ""),
    (errors.TopicMismatch, 503, "The topics are not ready", "doctor"),
    (errors.ConfigError, 400, "This request is not valid", ""),
    (errors.RetryableError, 503, "Kafka does not answer", "doctor"),
    (Exception, 500, "This cannot be read", "doctor"),
)
"""For each error the status, the heading, and the command that helps."""


class ConsoleSite:
    """Answers requests. Pages need the ``token`` or the ``proxy``."""

    def __init__(
        self,
        config: Config,
        token: str,
        program: Sequence[str],
        port: int,
        proxy: TrustedProxy | None = None,
        *,
        is_generated: bool = False,
    ) -> None:
        self._token = token
        self._is_generated = is_generated
        # No scraper can know a generated token, and metrics have no content.
        self._public = (*_PUBLIC, "/metrics") if is_generated else _PUBLIC
        self._cookie = f"headwater-{port}"  # browsers share cookies among the ports of a host
        self._logins = visitors.Logins(token, proxy, self._cookie)
        self._access = visitors.AccessLog(token)
        self._templates = templates(config, program)
        self._watch = ClusterWatch(config)
        self._monitor = Monitor(config, "console")
        self._monitor.problem = lambda: "it cannot read the cluster" if self._watch.problem else ""
        # Pages that read from Kafka must not delay those that are made from memory.
        self._readers = ThreadPoolExecutor(3, "headwater-pages")

    def close(self) -> None:
        """Disconnect from Kafka."""
        self._readers.shutdown(cancel_futures=True)
        self._watch.close()

    async def handle(self, request: web.BaseRequest) -> web.Response:
        """Answer any request."""
        # With two slashes, a link to this page would lead to another host.
        path = "/" + request.rel_url.raw_path.replace("\\", "%5C").strip("/")
        query = dict(request.query)
        in_link = query.pop("token", None)
        here = PageAddress(path, query)
        visitor, status = self._logins.visitor(request), 500
        try:
            if request.method == "POST" and self._token and path != _SIGN_OUT:
                visitor = WRONG_TOKEN  # also if the form is too large
                visitor = await self._check_form(request)
                response = await self._sign_in(request, here, visitor)
            elif request.method == "GET" and self._token and in_link is not None:
                visitor = self._check_link(in_link, visitor)
                response = await self._sign_in(request, here, visitor)
            else:
                response = await self._answer(request, here, visitor)
            status = response.status
        except web.HTTPException as error:
            status = error.status
            raise
        finally:
            if path not in self._public or request.method not in ("GET", "HEAD"):
                self._access.write(request, visitor, status)
        response.headers.update(_HEADERS)
        return response

    async def _answer(
        self, request: web.BaseRequest, here: PageAddress, visitor: Visitor
    ) -> web.Response:
        path = here.path
        if request.method == "POST" and self._token:
            return await self._sign_out(request, visitor)
        if request.method not in ("GET", "HEAD"):
            text = "The console is read-only.\n"
            return web.Response(status=405, text=text, headers={"Allow": "GET, HEAD"})
        if path in _STATIC:
            text = files("headwater.console").joinpath(path[1:]).read_text("utf-8")
            return web.Response(text=text, content_type=_STATIC[path])
        if path not in self._public and visitor in (ANONYMOUS, WRONG_TOKEN):
            return await self._refuse(request, visitor)
        if path in PATHS:
            return await asyncio.to_thread(self._probe, path)
        section, _, name = path[1:].partition("/")
        return await asyncio.get_running_loop().run_in_executor(
            self._readers if name or section in ("agents", "sources") else None,
            self._page,
            here,
            section,
            unquote(name),
            visitor,
        )

    async def _check_form(self, request: web.BaseRequest) -> Visitor:
        form = parse_qs((await request.read()).decode(errors="replace"))
        is_right = same_secret(form.get("token", [""])[0], self._token)
        return visitors.BY_TOKEN if is_right else WRONG_TOKEN

    def _check_link(self, token: str, visitor: Visitor) -> Visitor:
        """An outdated link does not lock out a browser that is signed in."""
        if same_secret(token, self._token):
            return visitors.BY_TOKEN
        return WRONG_TOKEN if visitor is ANONYMOUS else visitor

    async def _sign_in(
        self, request: web.BaseRequest, here: PageAddress, visitor: Visitor
    ) -> web.Response:
        if visitor is WRONG_TOKEN:
            return await self._refuse(request, visitor)
        response = web.Response(status=303, headers={"Location": here.changed()})
        if visitor is visitors.BY_TOKEN:
            secure = visitors.came_by_tls(request)
            cookie = self._logins.new_cookie()
            response.set_cookie(self._cookie, cookie, httponly=True, samesite="Lax", secure=secure)
        return response

    async def _sign_out(self, request: web.BaseRequest, visitor: Visitor) -> web.Response:
        if visitor is WRONG_TOKEN:
            return await self._refuse(request, visitor)
        response = web.Response(status=303, headers={"Location": "/"})
        if cookie := request.cookies.get(self._cookie):  # another site's form sends none
            self._logins.sign_out(cookie)
            response.del_cookie(self._cookie)
        return response

    async def _refuse(self, request: web.BaseRequest, visitor: Visitor) -> web.Response:
        if not self._token:
            return web.Response(status=403, text="Open the console through its proxy.\n")
        if visitor is WRONG_TOKEN and not await self._logins.delay():
            text = "Too many wrong tokens.\n"
            return web.Response(status=429, text=text, headers={"Retry-After": "1"})
        has_tried = request.method == "POST" or "token" in request.query
        data = {
            "refused": visitor is WRONG_TOKEN and has_tried,
            "has_expired": self._cookie in request.cookies,
            "variable": None if self._is_generated else TOKEN_VARIABLE,
        }
        response = self._render("sign_in", 401, data)
        response.headers["WWW-Authenticate"] = "Bearer"
        return response

    def _probe(self, path: str) -> web.Response:
        if path == "/readyz":
            try:
                self._watch.cluster(reachable=True)
            except errors.HeadwaterError:
                return web.Response(status=503, text="not ready: it cannot read the cluster\n")
        status, content_type, body = self._monitor.answer(path)
        return web.Response(status=status, body=body, headers={"Content-Type": content_type})

    def _page(self, here: PageAddress, section: str, name: str, visitor: Visitor) -> web.Response:
        common = {"here": here, "section": section, "outage": None, "visitor": visitor}
        try:
            if (view := _PAGES.get((section, bool(name)))) is None:
                raise errors.PointNotFound("the console has no such page")
            data = view(self._watch, here, *filter(None, [name]))
            if problem := self._watch.problem:
                data["outage"] = {**_problem(problem), "as_of": self._watch.cluster().tables.as_of}
            status = _problem(data["error"])["status"] if data.get("error") else 200
            return self._render(view.__name__, status, {**common, **data, "status": status})
        except errors.HeadwaterError as error:
            data = _problem(error)
        except Exception:
            log.exception("page %s failed", printable(here.path))
            data = _problem(RuntimeError("an unexpected error; the console's log has the details"))
        return self._render("problem", data["status"], {**common, **data})

    def _render(self, template: str, status: int, data: PageData) -> web.Response:
        html = self._templates.get_template(f"{template}.html").render(data)
        body = html.encode(errors="backslashreplace")
        return web.Response(status=status, body=body, content_type="text/html", charset="utf-8")


def _problem(error: Exception) -> PageData:
    _, status, heading, verb = next(each for each in _PROBLEMS if isinstance(error, each[0]))
    return {"status": status, "heading": heading, "verb": verb, "message": str(error)}


def serve(
    config: Config,
    listening: socket.socket,
    stop: threading.Event,
    *,
    token: str,
    program: Sequence[str] = ("headwater",),
    proxy: TrustedProxy | None = None,
    is_generated: bool = False,
) -> None:
    """Serve on a socket from :func:`~.access.listen` until ``stop`` is set. ``is_generated``
    says that the user has not chosen the token.
    """

    async def run(site: ConsoleSite) -> None:
        server = web.Server(site.handle, access_log=None, logger=_http_log)
        runner = web.ServerRunner(server, shutdown_timeout=1)
        await runner.setup()
        try:
            await web.SockSite(runner, listening).start()
            while not await asyncio.to_thread(stop.wait, _WAKE_S):
                pass
        finally:
            stop.set()
            await runner.cleanup()

    port = listening.getsockname()[1]
    site = ConsoleSite(config, token, program, port, proxy, is_generated=is_generated)
    with closing(site):
        asyncio.run(run(site))
