"""Where the console listens, and who may read it."""

from __future__ import annotations

import errno
import hmac
import ipaddress
import re
import socket
from collections.abc import Mapping
from dataclasses import dataclass

from headwater.config.convert import as_address
from headwater.errors import ConfigError

DEFAULT_ADDRESS = "127.0.0.1:8470"
TOKEN_VARIABLE = "HEADWATER_CONSOLE_TOKEN"
HEADER_VARIABLE = "HEADWATER_CONSOLE_USER_HEADER"
PROXIES_VARIABLE = "HEADWATER_CONSOLE_PROXIES"
_SHORTEST_TOKEN = 16
_SECRET_HEADERS = ("authorization", "proxy-authorization", "cookie")
_HOST = re.compile(r"(?:\[([0-9a-f:.]+)\]|([\w.-]+))(?::\d+)?")


@dataclass(frozen=True, slots=True, kw_only=True)
class TrustedProxy:
    """A proxy that signs users in, names them in ``header``, and connects from ``networks``."""

    header: str
    networks: tuple[ipaddress.IPv4Network | ipaddress.IPv6Network, ...]

    def has_address(self, peer: str) -> bool:
        """Whether a connection from this address is the proxy's."""
        try:
            address = ipaddress.ip_address(peer)
        except ValueError:
            return False
        return any(address in network for network in self.networks)


def trusted_proxy(environ: Mapping[str, str]) -> TrustedProxy | None:
    """The proxy that the variables describe, if they do. Raises :class:`ConfigError`."""
    header = environ.get(HEADER_VARIABLE, "").strip()
    addresses = environ.get(PROXIES_VARIABLE, "").replace(",", " ").split()
    if not (header or addresses):
        return None
    if not (header and addresses):
        raise ConfigError(f"{HEADER_VARIABLE} and {PROXIES_VARIABLE} require each other")
    if not re.fullmatch(r"[A-Za-z0-9_-]+", header) or header.lower() in _SECRET_HEADERS:
        raise ConfigError(
            f"{HEADER_VARIABLE} must name a header that holds only a user's name, such as "
            "X-Forwarded-User"
        )
    try:
        networks = tuple(map(ipaddress.ip_network, addresses))
    except ValueError as error:
        raise ConfigError(
            f"{PROXIES_VARIABLE} takes IP addresses and networks, such as 10.0.4.0/24: {error}"
        ) from None
    if any(network.prefixlen == 0 for network in networks):
        raise ConfigError(f"{PROXIES_VARIABLE} includes every address; name only the proxy's")
    return TrustedProxy(header=header, networks=networks)


def listen(address: str | None, token: str, proxy: TrustedProxy | None = None) -> socket.socket:
    """A listening socket; without an ``address``, on the default port or else on any free one.

    Raises :class:`ConfigError`, also if other machines could connect without token or proxy.
    """
    given = address or DEFAULT_ADDRESS
    host, port = as_address(f"127.0.0.1:{given}" if given.isdecimal() else given, "console")
    if len(token) < _SHORTEST_TOKEN and (token or not (proxy or _is_loopback(host))):
        raise ConfigError(
            f"the console at {given} requires a token of at least {_SHORTEST_TOKEN} characters: "
            f"set {TOKEN_VARIABLE}, for example to the output of `openssl rand -hex 16`"
        )
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        return socket.create_server((host, port), family=family)
    except OSError as error:
        if not address and error.errno == errno.EADDRINUSE:
            return listen(f"{host}:0", token, proxy)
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


def same_secret(given: str, expected: str) -> bool:
    """Compares in constant time."""
    return hmac.compare_digest(_encoded(given.strip()), _encoded(expected))


def _encoded(text: str) -> bytes:
    return text.encode(errors="surrogatepass")
