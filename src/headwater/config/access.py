"""What the console and the HTTP routes share to listen, and to admit a client."""

from __future__ import annotations

import errno
import hmac
import ipaddress
import re
import socket

from headwater.config.convert import as_address
from headwater.errors import ConfigError

SHORTEST_TOKEN = 16
_HOST = re.compile(r"(?:\[([0-9a-f:.]+)\]|([\w.-]+))(?::\d+)?")


def host_and_port(address: str, name: str) -> tuple[str, int]:
    """A port alone is on loopback. ``name`` is the server's, for errors."""
    return as_address(f"127.0.0.1:{address}" if address.isdecimal() else address, name)


def listen_at(address: str, name: str, *, or_free_port: bool = False) -> socket.socket:
    """A listening socket. Raises :class:`ConfigError`."""
    host, port = host_and_port(address, name)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        listening = socket.create_server((host, port), family=family)
    except OSError as error:
        if or_free_port and error.errno == errno.EADDRINUSE:
            return listen_at(f"{host}:0", name)
        raise ConfigError(
            f"the {name} cannot listen at {address}: {error.strerror}; choose another address"
        ) from error
    # asyncio omits this for such a socket, and a body would wait 40 ms behind its headers.
    listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return listening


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
    return found is not None and is_loopback(found[1] or found[2])


def is_loopback(host: str) -> bool:
    """Whether only this machine can connect to this name or IP address."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host.lower() == "localhost"


def same_secret(given: str, expected: str) -> bool:
    """Compares in constant time."""
    return hmac.compare_digest(_encoded(given.strip()), _encoded(expected))


def _encoded(text: str) -> bytes:
    return text.encode(errors="surrogatepass")
