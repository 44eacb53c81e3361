"""Import hooks that give the apps of a checkout the names that they have in the wheel.

The wheel holds ``streams/`` and ``consumers/`` under ``headwater/``; in a checkout they are beside
``src/``. Either way their code runs as ``headwater.streams`` and ``headwater.consumers``, so each
class exists once, and an application may have its own package named ``streams`` or ``consumers``.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import ModuleType


class CheckoutApps:
    """For the end of ``sys.meta_path``: finds the two folders if ``headwater/`` lacks them."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        """The spec of one of the two packages; None for any other module."""
        if name not in ("headwater.streams", "headwater.consumers"):
            return None
        return PathFinder.find_spec(name, [str(Path(__file__).resolve().parents[2])])


def alias_folder(folder: str) -> None:
    """For a folder that is being imported as a top-level package: make it and its modules aliases
    of those below ``headwater``.
    """
    sys.meta_path.insert(0, _AliasFinder(folder))  # before the finder that would load them again
    _alias(folder)


def _alias(name: str) -> None:
    full = import_module(f"headwater.{name}").__name__
    # With its loaded submodules. Importing one later would bind it in its package again, and
    # replace a function of the same name, such as `status` of the backup.
    for each, module in sys.modules.copy().items():
        if f"{each}.".startswith(f"{full}."):
            sys.modules[each.removeprefix("headwater.")] = module


class _AliasFinder:
    def __init__(self, folder: str) -> None:
        self._prefix = f"{folder}."

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: object = None
    ) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name.startswith(self._prefix) else None
        if spec is not None and spec.origin is not None:
            spec.loader = _AliasLoader(name, spec.origin)
        return spec


class _AliasLoader(SourceFileLoader):
    """Inherits ``get_code``, with which ``python -m`` runs the file."""

    def create_module(self, spec: ModuleSpec) -> None:
        # The slow part comes before Python's empty module is visible to other threads.
        import_module(f"headwater.{self.name}")

    def exec_module(self, module: ModuleType) -> None:
        _alias(self.name)
