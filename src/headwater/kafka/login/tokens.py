"""OAUTHBEARER tokens: one for all clients of a process, renewed before it expires.

A token is renewed in the second half of its lifetime. Once it has expired, calls raise
``Unavailable`` until the provider answers. If brokers close connections whose token has expired
(``connections.max.reauth.ms``), insights logs an error each time and reconnects.

``oauth_cb`` is a function, or ``module:function`` with a module that is installed, on
``PYTHONPATH`` or in the current folder. It returns ``(token, expiry)`` or ``(token, expiry,
principal, extensions)``. It may run in any thread, and must set its own timeouts. An ``OSError``
from it counts as an outage of the provider.
"""

from __future__ import annotations

import logging
import math
import os
import re
import threading
import time
from collections.abc import Callable, Hashable, Mapping
from functools import partial
from typing import Any, NamedTuple

from headwater.diagnostics.text import error_text
from headwater.errors import AuthenticationFailed, ConfigError, HeadwaterError, Unavailable
from headwater.kafka.properties import security_protocol
from headwater.loader import load_named

log = logging.getLogger("headwater.kafka")

# librdkafka asks again after 80% of the remaining lifetime, and must get a new token then.
_RENEW_AT = 0.5
_RETRY_S = 1.0
# How long to wait for another thread's renewal, with and without a valid token.
_SHORT_WAIT_S, _LONG_WAIT_S = 1.0, 30.0
_MOST_SOURCES = 64
_LATEST_EXPIRY_S = 1e11
_PRINTABLE = re.compile(r"[ -~\t\r\n]*")
_EXTENSION = re.compile(r"(?!auth$)[A-Za-z]+")


class BearerToken(NamedTuple):
    """A token, in the form that confluent-kafka expects from ``oauth_cb``."""

    value: str
    expires_s: float
    principal: str
    extensions: dict[str, str]

    def __repr__(self) -> str:
        return f"BearerToken(expires_s={self.expires_s})"


class TokenSource:
    """Caches the token that ``fetch`` returns. Safe for use by several threads."""

    def __init__(self, fetch: Callable[[], Any], clock: Callable[[], float] = time.time) -> None:
        self._fetch = fetch
        self._clock = clock
        self._lock = threading.Lock()
        self._token: BearerToken | None = None
        self._renew_s = -math.inf
        self._failure: HeadwaterError | None = None

    def token(self) -> BearerToken:
        """A token that has not expired: the old one for as long as its renewal fails.

        Raises :class:`Unavailable`; before the first token also :class:`ConfigError`.
        """
        if self._lock.acquire(timeout=_SHORT_WAIT_S if self._valid() else _LONG_WAIT_S):
            try:
                if self._clock() >= self._renew_s:
                    self._renew()
            finally:
                self._lock.release()
        if token := self._valid():
            return token
        failure = self._failure
        # Credentials that have worked may work again: a running service keeps trying.
        kind = type(failure) if failure is not None and self._token is None else Unavailable
        raise kind(f"no token for authentication: {failure or 'its provider does not answer'}")

    def _valid(self) -> BearerToken | None:
        token = self._token
        return token if token and token.expires_s > self._clock() else None

    def _renew(self) -> None:
        try:
            token = _checked(self._fetch(), now_s := self._clock())
        except Exception as error:  # noqa: BLE001 - the user's callback may raise anything
            if self._token and self._failure is None:
                log.warning("the OAuth token was not renewed; retrying: %s", error_text(error))
            self._failure, self._renew_s = _classified(error), self._clock() + _RETRY_S
        else:
            self._token, self._failure = token, None
            self._renew_s = now_s + _RENEW_AT * (token.expires_s - now_s)


def _classified(error: Exception) -> HeadwaterError:
    if isinstance(error, ConfigError | Unavailable):
        return error
    kind = Unavailable if isinstance(error, OSError) else AuthenticationFailed
    return kind(f"oauth_cb raised {error_text(error)}")


def _checked(result: Any, now_s: float) -> BearerToken:
    """Refuses all that librdkafka would, which reports no reason. Never quotes the result."""
    defaults: list[Any] = ["", {}]
    try:
        value, expiry, principal, extensions = list(result) + defaults[len(result) - 2 :]
        extensions = {name: str(text) for name, text in dict(extensions).items()}
        token = BearerToken(value, float(expiry), principal, extensions)
        printable = all(map(_PRINTABLE.fullmatch, (value, *extensions.values())))
        named = all(map(_EXTENSION.fullmatch, extensions)) and str.isprintable(principal)
        well_formed = value and printable and named
    except TypeError, ValueError:
        well_formed = False
    if not well_formed:
        raise ConfigError(
            "oauth_cb must return (token, expiry[, principal, extensions]): ASCII text, a number, "
            "text, and a dictionary whose keys consist of letters"
        )
    if not now_s < token.expires_s < _LATEST_EXPIRY_S:
        raise ConfigError(
            f"the token's expiry is {token.expires_s:.0f}; it must be in seconds since 1970, and "
            f"later than now, {now_s:.0f}"
        )
    return token


_sources: dict[Hashable, TokenSource] = {}
os.register_at_fork(after_in_child=_sources.clear)  # a lock may have been held


def token_source(properties: Mapping[str, Any]) -> TokenSource | None:
    """The process's source of tokens for these properties. None if they need no tokens, or only
    librdkafka can get them.
    """
    mechanism = str(properties.get("sasl.mechanism")).upper()
    if mechanism != "OAUTHBEARER" or not security_protocol(properties).startswith("SASL"):
        return None
    if "oauth_cb" in properties:
        callback = _callback(properties["oauth_cb"])
        argument = properties.get("sasl.oauthbearer.config")
        identity = callback if isinstance(callback, Hashable) else id(callback)
        text = None if argument is None else str(argument)
        return _shared((identity, text), partial(callback, text))
    from headwater.kafka.login.oidc import oidc_client  # importing urllib is slow

    client = oidc_client(properties)
    return None if client is None else _shared(client, client.fetch)


def _shared(key: Hashable, fetch: Callable[[], Any]) -> TokenSource:
    for oldest in list(_sources)[:-_MOST_SOURCES]:  # as with a new lambda for each connection
        _sources.pop(oldest, None)
    return _sources.setdefault(key, TokenSource(fetch))


def _callback(given: Any) -> Any:
    try:
        found = load_named(given) if isinstance(given, str) else given
    except Exception as error:  # the user's module may raise anything
        raise ConfigError(
            f"oauth_cb cannot be loaded: {error_text(error)}; write module:function, with a module "
            "that is installed, on PYTHONPATH or in the current folder"
        ) from error
    if not callable(found):
        raise ConfigError("oauth_cb must be a function, or name one as module:function")
    return found
