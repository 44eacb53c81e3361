"""Finds plugins, and the apps that ship beside the library: in the wheel, or in a checkout.

The wheel holds ``streams/`` and ``consumers/`` under ``headwater/``. An editable installation does
not see files that are put there, so the checkout's own folders are the second place to look.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from importlib import import_module
from importlib.metadata import entry_points
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType
from typing import Any

from headwater.errors import ConfigError


def load_app(name: str) -> ModuleType:
    """The module of an app, such as ``load_app("streams.snapshots")``.

    Raises :class:`ConfigError` where it is in neither place.
    """
    return import_module(app_module(name))


def app_module(name: str) -> str:
    """The full name under which an app can be imported, or run with ``python -m``."""
    top = name.partition(".")[0]
    if find_spec(f"headwater.{top}") is not None:
        return f"headwater.{name}"
    checkout = Path(__file__).resolve().parents[2]
    if find_spec(top) is None and (checkout / top / "__init__.py").is_file():
        sys.path.append(str(checkout))
    if find_spec(top) is None:
        raise ConfigError(f"{name} is not there: install headwater again, from its wheel")
    return name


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
