"""What all adapters share: their connection, and agent ids for a framework's names."""

from __future__ import annotations

import hashlib
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import headwater
from headwater import AsyncClient, Client, ConfigError
from headwater.text import install_hint

_LONGEST_NAME_BYTES = 400
_HASHED = "sha256:"

# By process id: a forked worker can use neither its parent's connection nor its lock.
_defaults: dict[int, Client] = {}
_connecting: dict[int, threading.Lock] = {}


@contextmanager
def needs_extra(extra: str) -> Iterator[None]:
    """Around the imports of a framework: says how to install it, if it is missing or too old."""
    try:
        yield
    except ImportError as error:
        raise ImportError(f"{error}; {install_hint(extra)}", name=error.name) from error


def client_of(hw: Client | AsyncClient | None) -> Client:
    """The synchronous client of a connection. None stands for one that all adapters of the process
    share until it exits; the first call blocks to make it, with the settings of the environment.
    """
    if isinstance(hw, AsyncClient):
        return hw.client
    if isinstance(hw, Client):
        return hw
    if hw is not None:
        raise ConfigError(
            "expected the client of `with headwater.connect() as hw`, or None for the default "
            f"connection, not {type(hw).__name__}"
        )
    pid = os.getpid()
    with _connecting.setdefault(pid, threading.Lock()):
        if pid not in _defaults:
            _defaults[pid] = headwater.connect(follow_index=True).open()
        return _defaults[pid]


def agent_id(prefix: str, name: object) -> str:
    """``prefix`` and the text of ``name``, or its hash if an id cannot contain that text."""
    if name is None:
        raise ConfigError(f"an id under {prefix!r} cannot be None")
    text = str(name)
    encoded = text.encode(errors="surrogatepass")
    valid = "\0" not in text and encoded.decode(errors="replace") == text
    if valid and len(encoded) <= _LONGEST_NAME_BYTES and not text.startswith(_HASHED):
        return prefix + text
    return prefix + _HASHED + hashlib.sha256(encoded).hexdigest()
