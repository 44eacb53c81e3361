"""Loads plugins, and the apps in ``streams/`` and ``consumers/``, by name."""

from __future__ import annotations

from collections.abc import Iterator
from importlib import import_module
from importlib.metadata import entry_points
from importlib.util import find_spec
from types import ModuleType
from typing import Any

from headwater.errors import ConfigError


def load_app(name: str) -> ModuleType:
    """The module of an app: ``load_app("streams.snapshots")`` is ``headwater.streams.snapshots``.

    Raises :class:`ConfigError` if the installation lacks its folder.
    """
    return import_module(app_module(name))


def app_module(name: str) -> str:
    """The full name under which an app can be imported, or run with ``python -m``."""
    if find_spec(f"headwater.{name.partition('.')[0]}") is None:
        raise ConfigError(f"{name} is not there: install headwater again, from its wheel")
    return f"headwater.{name}"


def installed_plugins(group: str, only: str | None = None) -> Iterator[tuple[str, Any]]:
    """What the functions or classes of an entry point group return, called without arguments; each
    with a description for errors. ``only``: the name of the one that is wanted.

    Raises :class:`ConfigError` if one cannot be loaded.
    """
    for point in entry_points(group=group):
        if only not in (None, point.name):
            continue
        name = f"{point.name} ({point.value}) of {group}"
        try:
            made = point.load()()
        except Exception as error:  # a package's code may raise anything
            raise ConfigError(f"{name}: {error!r}") from error
        yield name, made
