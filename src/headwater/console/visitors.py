"""Who sent a request to the console, and the log of what they requested.

Notes:
- Programs send ``Authorization: Bearer TOKEN``. ``/healthz`` and ``/readyz`` need no token, and
  ``/metrics`` needs one only if you have set a token or a proxy. ``/readyz`` answers 200 while the
  console can read the cluster.
- ``?token=TOKEN`` on any page signs a browser in, and redirects it to the page without the token.
- A wrong token is answered after a second, or at once with 429 while 64 such answers are pending.
  The right token is never delayed or locked out. A guesser who does not wait for answers is not
  slowed, so the token must be random.
- After "Sign out", this process refuses copies of the cookie. In other instances and after a
  restart, a copy stays valid until it expires.
- The cookie is ``Secure`` if the proxy names HTTPS in ``X-Forwarded-Proto`` or ``Forwarded``.
- A proxy is recognised by the connection's address, never by ``X-Forwarded-For``. A user header
  that appears twice is ignored. Other requests need the token, and are refused if none is set.
- Requests are logged if you set a token, a proxy or ``-v``. ``login`` is proxy, token, cookie,
  none or wrong-token, which is a warning. Text from a request is a JSON string of at most 300
  characters. The log omits tokens, cookies, search terms, probes and static files, and has a page's
  refreshes once a minute.
"""

from __future__ import annotations

import asyncio
import hmac
import json
import logging
import re
import secrets
import time
from collections import OrderedDict
from collections.abc import Callable
from typing import Any, NamedTuple
from urllib.parse import unquote

from aiohttp import web
from aiohttp.http import HttpProcessingError

from headwater.config.access import same_secret
from headwater.console.access import TrustedProxy

SESSION_S = 12 * 3600
_COOKIE = re.compile(r"(([0-9]{1,12})\.[0-9a-f]{16})\.([0-9a-f]{64})")
_REMEMBERED = 4096
_DELAY_S = 1.0
_MOST_DELAYED = 64
_REPEAT_S = 60.0
_LOGGED_LENGTH = 300
_LOGGED_PARAMETERS = ("tab", "at", "from")
"""The others may hold what was searched for."""

access_log = logging.getLogger("headwater.console.access")


class Visitor(NamedTuple):
    """How a request was authenticated, and the ``user`` that a trusted proxy has named."""

    login: str
    user: str = ""


ANONYMOUS = Visitor("none")
WRONG_TOKEN = Visitor("wrong-token")
BY_TOKEN = Visitor("token")
BY_COOKIE = Visitor("cookie")


class Logins:
    """Checks tokens, cookies and a proxy's header. For one event loop.

    A cookie is signed with the token, so it holds after a restart and in every instance.
    """

    def __init__(
        self,
        token: str,
        proxy: TrustedProxy | None,
        cookie_name: str,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._token = token
        self._proxy = proxy
        self._cookie_name = cookie_name
        self._clock = clock
        self._signed_out: OrderedDict[str, None] = OrderedDict()
        self._delayed = 0

    def visitor(self, request: web.BaseRequest) -> Visitor:
        """Who sent a request."""
        if (proxy := self._proxy) is not None and proxy.has_address(request.remote or ""):
            # Of two values, one is the browser's own: the proxy has added to it.
            names = request.headers.getall(proxy.header, [])
            if len(names) == 1 and names[0].strip():
                return Visitor("proxy", names[0].strip())
        if not self._token:
            return ANONYMOUS
        scheme, _, given = request.headers.get("Authorization", "").partition(" ")
        is_bearer = scheme.lower() == "bearer"
        if is_bearer and same_secret(given, self._token):
            return BY_TOKEN
        by_cookie = self.holder_of(request.cookies.get(self._cookie_name, ""))
        return WRONG_TOKEN if is_bearer and by_cookie is ANONYMOUS else by_cookie

    def new_cookie(self) -> str:
        """What a browser keeps in place of the token."""
        session = f"{round(self._clock()) + SESSION_S}.{secrets.token_hex(8)}"
        return f"{session}.{self._signature(session)}"

    def holder_of(self, cookie: str) -> Visitor:
        """A wrong signature counts as a wrong token, since it can test a guess of one."""
        if (found := _COOKIE.fullmatch(cookie)) is None:
            return ANONYMOUS
        if not same_secret(found[3], self._signature(found[1])):
            return WRONG_TOKEN
        has_ended = int(found[2]) <= self._clock() or cookie in self._signed_out
        return ANONYMOUS if has_ended else BY_COOKIE

    def sign_out(self, cookie: str) -> None:
        """Refuse a cookie from now on, in this process."""
        if self.holder_of(cookie) is BY_COOKIE:
            _remember(self._signed_out, cookie, None)

    async def delay(self) -> bool:
        """Hold back the answer to a wrong token; False at once if too many are held back."""
        if self._delayed >= _MOST_DELAYED:
            return False
        self._delayed += 1
        try:
            await asyncio.sleep(_DELAY_S)
        finally:
            self._delayed -= 1
        return True

    def _signature(self, session: str) -> str:
        key = self._token.encode(errors="surrogatepass")
        return hmac.digest(key, f"headwater console {session}".encode(), "sha256").hex()


class AccessLog:
    """A line for each request; for one that a live page repeats, a line a minute."""

    def __init__(self, token: str, clock: Callable[[], float] = time.monotonic) -> None:
        self._token = token
        self._clock = clock
        self._logged_s: OrderedDict[str, float] = OrderedDict()

    def write(self, request: web.BaseRequest, visitor: Visitor, status: int) -> None:
        """Log a request that was answered with ``status``."""
        query = request.query
        asked = {"path": unquote(request.rel_url.raw_path)}
        asked |= {name: query[name] for name in _LOGGED_PARAMETERS if name in query}
        line = (
            f"address={request.remote} login={visitor.login} user={self._quoted(visitor.user)} "
            f"method={self._quoted(request.method)} "
            + "".join(f"{name}={self._quoted(value)} " for name, value in asked.items())
            + f"status={status}"
        )
        if request.method == "GET" and visitor not in (ANONYMOUS, WRONG_TOKEN):
            now_s = self._clock()
            if line in self._logged_s and now_s - self._logged_s[line] < _REPEAT_S:
                return
            _remember(self._logged_s, line, now_s)
        level = logging.WARNING if visitor is WRONG_TOKEN else logging.INFO
        access_log.log(level, "access %s", line)

    def _quoted(self, text: str) -> str:
        """As a JSON string in ASCII, which can end neither its field nor its line."""
        text = text.replace(self._token, "***") if self._token else text
        return json.dumps(text[:_LOGGED_LENGTH])


def came_by_tls(request: web.BaseRequest) -> bool:
    """Whether a proxy says that the browser uses HTTPS. In a chain, the first proxy knows."""
    schemes = [each.get("proto", "") for each in request.forwarded[:1]]
    schemes.append(request.headers.get("X-Forwarded-Proto", "").partition(",")[0])
    return "https" in (each.strip().lower() for each in schemes)


def without_request_text(record: logging.LogRecord) -> bool:
    """A filter for the HTTP server's log: its parser's errors quote headers, tokens included."""
    error = record.exc_info[1] if record.exc_info else None
    if isinstance(error, HttpProcessingError):
        record.msg = f"{record.getMessage()}: malformed HTTP ({type(error).__name__})"
        record.args = record.exc_info = None
    return True


def _remember(table: OrderedDict[str, Any], key: str, value: object) -> None:
    table[key] = value
    table.move_to_end(key)
    if len(table) > _REMEMBERED:
        table.popitem(last=False)
