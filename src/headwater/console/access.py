"""Where the console listens, and who may read it."""

from __future__ import annotations

import errno
import hmac
import ipaddress
import re
import socket

from headwater.config.convert import as_address
from headwater.errors import ConfigError

DEFAULT_ADDRESS = "127.0.0.1:8470"
TOKEN_VARIABLE = "HEADWATER_CONSOLE_TOKEN"
_SHORTEST_TOKEN = 16
_HOST = re.compile(r"(?:\[([0-9a-f:.]+)\]|([\w.-]+))(?::\d+)?")


def listen(address: str | None, token: str) -> socket.socket:
    """A listening socket; without an ``address``, on the default port or else on any free one.

    Raises :class:`ConfigError`, also if other machines could connect and there is no token.
    """
    given = address or DEFAULT_ADDRESS
    host, port = as_address(f"127.0.0.1:{given}" if given.isdecimal() else given, "console")
    if len(token) < _SHORTEST_TOKEN and (token or not _is_loopback(host)):
        raise ConfigError(
            f"the console at {given} requires a token of at least {_SHORTEST_TOKEN} characters: "
            f"set {TOKEN_VARIABLE}, for example to the output of `openssl rand -hex 16`"
        )
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        return socket.create_server((host, port), family=family)
    except OSError as error:
        if not address and error.errno == errno.EADDRINUSE:
            return listen(f"{host}:0", token)
        raise ConfigError(
            f"the console cannot listen at {given}: {error.strerror}; choose another address"
        ) from error


def url_of(listening: socket.socket) -> str:
    """The address for a browser."""
    host, port = listening.getsockname()[:2]
    host = socket.gethostname() if ipaddress.ip_address(host).is_unspecified else host
    return f"http://[{host}]:{port}/" if ":" in host else f"http://{host}:{port}/"


def names_loopback(host_header: str) -> bool:
    """Whether a request was addressed to this machine, on any port, as through a tunnel.

    Another site can make its own name resolve to loopback, but cannot change this header.
    """
    found = _HOST.fullmatch(host_header.lower())
    return found is not None and _is_loopback(found[1] or found[2])


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host.lower() == "localhost"


def cookie_of(token: str) -> str:
    """What a browser keeps in place of the token."""
    return hmac.digest(_encoded(token), b"headwater console", "sha256").hex()


def same_secret(given: str, expected: str) -> bool:
    """Compares in constant time."""
    return hmac.compare_digest(_encoded(given.strip()), _encoded(expected))


def _encoded(text: str) -> bytes:
    return text.encode(errors="surrogatepass")
