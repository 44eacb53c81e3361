"""Notices when an imported source file is saved (docs/decisions/development.md)."""

from __future__ import annotations

import logging
import os
import sys
import threading
from collections.abc import Iterable
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType
from typing import Any

from headwater.loader import is_application

log = logging.getLogger("headwater")

_DEBOUNCE_MS, _LOOK_MS = 500, 1000

_Stamp = tuple[int, int] | None


def _stamp(path: Path) -> _Stamp:
    try:
        found = path.stat()
    except OSError:
        return None
    return found.st_mtime_ns, found.st_size


class ImportedFiles:
    """The application's files that the process imports from now on, even if their import fails.
    It hooks into the interpreter for the rest of the process.
    """

    def __init__(self) -> None:
        # Not on the thread that waits: by then, the project's files could replace its imports.
        from watchfiles import watch

        self._watch = watch
        self._stamps: dict[Path, _Stamp] = {}
        self._written: set[str] = set()
        self._searched: set[Path] = set()
        cached = SourceFileLoader.get_code

        def get_code(loader: SourceFileLoader, name: str) -> CodeType | None:
            if not is_application(name, loader.path):
                return cached(loader, name)
            path = Path(loader.path).absolute()
            self._stamps[path] = _stamp(path)
            # A .pyc file would hide an edit of the same size within the same second.
            return loader.source_to_code(loader.get_data(loader.path), loader.path)

        SourceFileLoader.get_code = get_code  # type: ignore[assignment,method-assign]
        sys.addaudithook(self._note_write)

    def _note_write(self, event: str, arguments: tuple[Any, ...]) -> None:
        """An agent that writes a module and imports it must not reload itself."""
        if event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR):
            name = str(arguments[0])
        elif event == "os.rename":
            name = str(arguments[1])
        else:
            return
        if name.endswith(".py"):
            self._written.add(os.path.realpath(name))

    def include_neighbours(self) -> None:
        """After a failed import, whose remedy may be a new file."""
        folders = {Path(sys.path[0]).absolute(), *(path.parent for path in list(self._stamps))}
        for path in _sources_in(folders):
            self._stamps.setdefault(path, _stamp(path))
        self._searched = folders

    def saved(self) -> Path | None:
        """A file that has changed. A missing one has not: an editor may be replacing it."""
        for path in [*list(self._stamps), *_sources_in(self._searched)]:
            has_changed = _stamp(path) not in (None, self._stamps.get(path))
            if has_changed and os.path.realpath(path) not in self._written:
                return path
        return None

    def wait(self, stop: threading.Event) -> Path | None:
        """The next file that is saved; None once ``stop`` is set."""
        while not (stop.is_set() or (path := self.saved())):
            folders = self._folders()
            try:
                # Folders, since an atomic save replaces the file. Events only say when to look.
                for _ in self._watch(
                    *folders, watch_filter=None, recursive=False, stop_event=stop,
                    debounce=_DEBOUNCE_MS, rust_timeout=_LOOK_MS, yield_on_timeout=True,
                ):  # fmt: skip
                    if self.saved() or folders != self._folders():
                        break
            except (OSError, RuntimeError) as error:  # a folder has gone, or no watches are left
                log.debug("polling for saved files: %s", error)
                stop.wait(_LOOK_MS / 1000)
        return None if stop.is_set() else path

    def _folders(self) -> set[Path]:
        return set(filter(Path.is_dir, {path.parent for path in list(self._stamps)}))


def _sources_in(folders: Iterable[Path]) -> list[Path]:
    patterns = "[!.]*.py", "[!.]*/[!.]*.py"
    try:
        return [path for folder in folders for each in patterns for path in folder.glob(each)]
    except OSError:
        return []
