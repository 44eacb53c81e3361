"""Where the console listens, and who may read it."""

from __future__ import annotations

import ipaddress
import re
import socket
from collections.abc import Mapping
from dataclasses import dataclass

from headwater.config.access import SHORTEST_TOKEN, host_and_port, is_loopback, listen_at
from headwater.errors import ConfigError

DEFAULT_ADDRESS = "127.0.0.1:8470"
TOKEN_VARIABLE = "HEADWATER_CONSOLE_TOKEN"
HEADER_VARIABLE = "HEADWATER_CONSOLE_USER_HEADER"
PROXIES_VARIABLE = "HEADWATER_CONSOLE_PROXIES"
_SECRET_HEADERS = ("authorization", "proxy-authorization", "cookie")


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
    host, _ = host_and_port(given, "console")
    if len(token) < SHORTEST_TOKEN and (token or not (proxy or is_loopback(host))):
        raise ConfigError(
            f"the console at {given} requires a token of at least {SHORTEST_TOKEN} characters: "
            f"set {TOKEN_VARIABLE}, for example to the output of `openssl rand -hex 16`"
        )
    return listen_at(given, "console", or_free_port=not address)
