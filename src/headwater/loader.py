"""Loads users' modules, plugins, and the apps in ``streams/`` and ``consumers/``, by name."""

from __future__ import annotations

import logging
import os
import sys
import traceback
from collections.abc import Iterator
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec
from pathlib import Path
from pkgutil import resolve_name
from types import ModuleType
from typing import Any

from headwater.diagnostics.text import error_text
from headwater.errors import ConfigError

log = logging.getLogger("headwater")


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


def source_path(name: str) -> Path | None:
    """The file that ``name`` stands for; None for the name of a module.

    Raises :class:`ConfigError` if there is no such file.
    """
    path = Path(os.path.normpath(Path(name).absolute()))
    if path.suffix == ".py" and path.is_file():
        return path
    if os.sep in name or (path.suffix == ".py" and not _may_be_package(name.partition(".")[0])):
        raise ConfigError(f"cannot import {name}: there is no such Python file")
    return None


def _may_be_package(name: str) -> bool:
    """A package may have a module that is named ``py``."""
    return any(Path(folder, name).is_dir() for folder in (".", *sys.path))


def load_module(name: str) -> ModuleType:
    """Import a user's module by its name or its path. A file can import its neighbours, or its
    package. Raises :class:`ConfigError`, with the file and line of the error.
    """
    path = source_path(name)
    dotted = name if path is None else _make_importable(path)
    try:
        module = import_module(dotted)
    except (Exception, SystemExit) as error:  # the module's own code may raise anything
        here = f"{Path.cwd()}{os.sep}"
        raise ConfigError(
            f"cannot import {name}: {_with_place(error).removeprefix(here)}"
        ) from error
    if path is not None and Path(getattr(module, "__file__", "") or "").resolve() != path.resolve():
        raise ConfigError(f"cannot import {name}: another module is named {dotted!r}; rename it")
    return module


def _make_importable(path: Path) -> str:
    if "." in path.stem:
        raise ConfigError(f"cannot import {path.name}: a module's name has no dots; rename it")
    root = next(each for each in path.parents if not (each / "__init__.py").is_file())
    add_project_folder(root)
    return ".".join(path.relative_to(root).with_suffix("").parts).removesuffix(".__init__")


def add_project_folder(folder: Path) -> None:
    """Let the application import from ``folder`` first, as a script in it would."""
    if str(folder) not in _standard_modules.folders and (hidden := _hidden_files(folder)):
        log.warning(
            "%s cannot be imported, because Python's own modules of these names are in use; if "
            "your code imports such a file, rename it",
            ", ".join(hidden),
        )
    _standard_modules.folders.add(str(folder))
    if _standard_modules not in sys.meta_path:
        sys.meta_path.insert(0, _standard_modules)
    if sys.path[:1] != [str(folder)]:  # last: another thread may be importing a library
        sys.path.insert(0, str(folder))


def _hidden_files(folder: Path) -> list[str]:
    """The files whose names already stand for standard modules. A package's files have others."""
    files = {each.stem: each for each in folder.glob("*.py")}
    used = [] if "__init__" in files else sys.stdlib_module_names & files.keys() & set(sys.modules)
    return sorted(
        files[name].name
        for name in used
        if getattr(sys.modules[name], "__file__", "") != str(files[name])
    )


class _StandardModules:
    """An import hook that gives Python's own modules to libraries, even if a project has a file of
    the same name, such as ``email.py``. Libraries import many of them only when they need them.
    """

    def __init__(self) -> None:
        self.folders: set[str] = set()

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        if name not in sys.stdlib_module_names or name in sys.builtin_module_names:
            return None
        if PathFinder.find_spec(name, list(self.folders)) is None or _application_imports():
            return None
        return PathFinder.find_spec(name, [each for each in sys.path if each not in self.folders])


_standard_modules = _StandardModules()


def _application_imports() -> bool:
    """Whether the import in progress is the application's own, or that of :func:`load_module`."""
    for frame, _ in traceback.walk_stack(sys._getframe(2)):
        module = str(frame.f_globals.get("__name__"))
        if not module.startswith("importlib._") and module not in ("importlib", "importlib.util"):
            return module == __name__ or is_application(module, frame.f_code.co_filename)
    return False


def load_named(spec: str) -> Any:
    """The object that a setting names as ``module:name``. The current folder is searched last."""
    top = spec.partition(":")[0].partition(".")[0]
    if top not in sys.modules and find_spec(top) is None and str(Path.cwd()) not in sys.path:
        sys.path.append(str(Path.cwd()))
    return resolve_name(spec)


def is_application(module: str, filename: str) -> bool:
    """Whether a module is neither Python's, nor Headwater's, nor that of an installed package."""
    path = Path(filename)
    return not (
        module.partition(".")[0] == "headwater"
        or filename.startswith("<")
        or path.is_relative_to(Path(traceback.__file__).parent)
        or {"site-packages", "dist-packages"}.intersection(path.parts)
    )


def _with_place(error: BaseException) -> str:
    """The error, after the last line of the application, or else of a module, that led to it."""
    if isinstance(error, SyntaxError) and (error.filename or "").endswith(".py"):
        return f"{error.filename}, line {error.lineno}: {type(error).__name__}: {error.msg}"
    own, any_module = "", ""
    for frame, line in traceback.walk_tb(error.__traceback__):
        code = frame.f_code
        if is_application(str(frame.f_globals.get("__name__")), code.co_filename):
            own = f"{code.co_filename}, line {line}: "
        elif code.co_name == "<module>":
            any_module = f"{code.co_filename}, line {line}: "
    return (own or any_module) + error_text(error)


def installed_plugins(group: str, only: str | None = None) -> Iterator[tuple[str, Any]]:
    """What the functions or classes of an entry point group return, called without arguments; each
    with a description for errors. ``only``: the name of the one that is wanted.

    Raises :class:`ConfigError` if one cannot be loaded.
    """
    from importlib.metadata import entry_points

    for point in entry_points(group=group):
        if only not in (None, point.name):
            continue
        name = f"{point.name} ({point.value}) of {group}"
        try:
            made = point.load()()
        except Exception as error:  # a package's code may raise anything
            raise ConfigError(f"{name}: {error!r}") from error
        yield name, made
