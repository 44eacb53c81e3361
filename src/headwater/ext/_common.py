"""What all adapters share: imports from a framework, their connection, and agent ids."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import metadata
from pkgutil import resolve_name
from typing import Any, NoReturn

import headwater
from headwater import AsyncClient, Client, ConfigError
from headwater.concurrency.locks import SafeLock
from headwater.diagnostics.text import install_hint
from headwater.state.ids import prefixed_id

_TESTED = {
    "langgraph": {"langgraph": "1.3.7", "langgraph-checkpoint": "4.4.2"},
    "langchain": {"langchain": "1.7.2", "langgraph": "1.3.7"},
    "openai-agents": {"openai-agents": "0.30.0"},
    "pydantic-ai": {"pydantic-ai-slim": "2.85.0"},
}
"""By extra: the versions that have every name that its adapter uses."""

# By process id: a forked worker can use neither its parent's connection nor its lock.
_defaults: dict[int, Client] = {}
_connecting: dict[int, SafeLock] = {}


@contextmanager
def needs_extra(extra: str) -> Iterator[None]:
    """Around the imports of a framework: says how to install it, if it is missing or too old."""
    try:
        yield
    except ImportError as error:
        advice = f"{_versions(extra)}; {install_hint(extra)}"
        raise ImportError(f"{error}; {advice}", name=error.name) from error


def upstream(path: str, extra: str) -> Any:
    """``"module:name"`` of a framework, for a name that is private or not in all its versions.

    If it is missing, the result is a class without instances. Calling it, deriving from it or
    reading an attribute raises :func:`incompatible`, so only programs that need the name fail.
    """
    try:
        return resolve_name(path)
    except ImportError, AttributeError:
        return stand_in(f"{path.replace(':', '.')} is missing", extra)


class _StandIn(type):
    problem: tuple[str, str]

    def __init__(cls, name: str, bases: tuple[type, ...], body: dict[str, Any]) -> None:
        if bases:
            cls()

    def __call__(cls, *_: object, **__: object) -> NoReturn:
        raise incompatible(*cls.problem)

    def __getattr__(cls, name: str) -> NoReturn:
        raise AttributeError(name) if name.startswith("_") else incompatible(*cls.problem)


def stand_in(problem: str, extra: str) -> Any:
    """What :func:`upstream` returns for a missing name."""
    return _StandIn("Missing", (), {"problem": (problem, extra)})


def is_missing(found: object) -> bool:
    """Whether :func:`upstream` did not find the name."""
    return isinstance(found, _StandIn)


def require(*found: object) -> None:
    """Raise unless :func:`upstream` found all of these."""
    for each in found:
        if isinstance(each, _StandIn):
            each()


def incompatible(problem: str, extra: str) -> ConfigError:
    """The error for something that the installed version of a framework lacks."""
    return ConfigError(f"{problem}; {_versions(extra)}; install those versions")


def is_tested(extra: str) -> bool:
    """Whether exactly the tested versions of a framework are installed."""
    return all(_installed(name) == f"{name} {number}" for name, number in _TESTED[extra].items())


def _installed(package: str) -> str:
    try:
        return f"{package} {metadata.version(package)}"
    except metadata.PackageNotFoundError:
        return f"no {package}"


def _versions(extra: str) -> str:
    tested = ", ".join(map(" ".join, _TESTED[extra].items()))
    return f"found {', '.join(map(_installed, _TESTED[extra]))}; Headwater is tested with {tested}"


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
    with _connecting.setdefault(pid, SafeLock()):
        if pid not in _defaults:
            _defaults[pid] = headwater.connect(follow_index=True).open()
        return _defaults[pid]


def agent_id(prefix: str, name: object) -> str:
    """``prefix`` and the text of ``name``, or its hash if an id cannot contain that text."""
    if name is None:
        raise ConfigError(f"an id under {prefix!r} cannot be None")
    return prefixed_id(prefix, str(name))
