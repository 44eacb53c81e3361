"""Values as files: a local directory, or any file system that fsspec has."""

from __future__ import annotations

import contextlib
import os
import time
import uuid
from collections.abc import Iterator
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

import fsspec
from fsspec.implementations.local import LocalFileSystem

from headwater.diagnostics.text import install_hint, without_password
from headwater.errors import ConfigError
from headwater.tiers.file_errors import mapped, s3_response
from headwater.tiers.keys import SUFFIX, folder_of, key_of, path_of
from headwater.tiers.store import TIMEOUT_S, TierEntry, vanished

#: Where local saves are written before they are named; no key is ever spelt like that.
PARTIAL = ".partial"

_S3 = ("s3://", "s3a://")
_OBJECT_STORES = ("s3", "s3a", "gs", "gcs", "az", "abfs")
# By default s3fs answers "no such key" from an earlier listing, and downloads a large value in
# ranges, which may come from different saves.
_S3_OPTIONS = {"use_listings_cache": False, "max_concurrency": 1}


def open_files(url: str, timeout_s: float = TIMEOUT_S, must_exist: bool = False) -> FileStore:
    """The files below a path or URL. Raises :class:`ConfigError` for one that fsspec cannot use."""
    name, is_s3 = _masked(url), url.startswith(_S3)
    scheme, colon, rest = url.partition(":")
    # fsspec would take it for a local folder. pathlib makes s3:/bucket of s3://bucket.
    if colon and scheme in _OBJECT_STORES and not rest.startswith("//"):
        raise ConfigError(f"write {scheme}://BUCKET/PATH, with two slashes")
    with mapped(f"opening {name}"):
        try:
            fs, root = fsspec.core.url_to_fs(url, **(_S3_OPTIONS if is_s3 else {}))
        except (ImportError, ValueError) as error:
            missing = is_s3 and isinstance(error, ImportError)
            advice = f": {install_hint('s3')}" if missing else ""
            raise ConfigError(f"{name} cannot be used as a tier: {error}{advice}") from error
        if isinstance(fs, LocalFileSystem):
            return LocalFileStore(fs, root, must_exist)
    return (S3Store if is_s3 else FileStore)(fs, root, name, timeout_s, must_exist)


class FileStore:
    """A file system of fsspec that replaces a file as a whole, as object stores do."""

    def __init__(
        self, fs: Any, root: str, name: str, timeout_s: float = TIMEOUT_S, must_exist: bool = False
    ) -> None:
        self.name = name
        self._fs = fs
        self._root = root.rstrip("/")
        self._must_exist = must_exist
        # Asynchronous file systems cancel a call at its time limit.
        self._limit = {"timeout": timeout_s} if fs.async_impl else {}

    def put(self, key: str, sealed: bytes) -> None:
        """One upload."""
        with mapped(f"saving {key!r} to {self.name}"):
            self._fs.pipe_file(self._path(key), sealed, **self._limit)
        self._must_exist = True

    def get(self, key: str) -> bytes | None:
        """One download."""
        with mapped(f"loading {key!r} from {self.name}"):
            self._fs.invalidate_cache()
            try:
                found = bytes(self._fs.cat_file(self._path(key), **self._limit))
            except FileNotFoundError as error:
                self._confirm_missing(error)
                return None
        self._must_exist = True
        return found

    def remove(self, key: str) -> None:
        """One removal."""
        with mapped(f"deleting {key!r} from {self.name}"):
            try:
                self._fs.rm_file(self._path(key), **self._limit)
            except FileNotFoundError as error:
                self._confirm_missing(error)

    def _confirm_missing(self, error: FileNotFoundError | None = None) -> None:
        """Raise unless only a key or prefix is missing: fsspec reports a missing bucket alike."""
        below = self._root.lstrip("/").partition("/")[2]
        bucket = self._root.removesuffix(below).rstrip("/")
        if self._must_exist and not self._fs.exists(bucket, **self._limit):
            raise vanished(self.name, bucket)

    def scan(self, prefix: str) -> Iterator[TierEntry]:
        """A listing of the folder that the prefix names, sorted here: it comes in another order."""
        with mapped(f"listing {self.name}"):
            files = list(self._files(f"{self._root}/{folder_of(prefix)}".rstrip("/")))
            if not files:
                self._confirm_missing()
        entries = []
        for path, size_bytes, saved_at_ms in files:
            key = key_of(path[len(self._root) + 1 :])
            if key is not None and key.startswith(prefix):
                entries.append(TierEntry(key=key, size_bytes=size_bytes, saved_at_ms=saved_at_ms))
        yield from sorted(entries, key=lambda entry: entry.key)

    def _files(self, folder: str) -> Iterator[tuple[str, int, int | None]]:
        """Path, size and time of each file in a folder and below."""
        self._fs.invalidate_cache()
        if self._fs.async_impl:
            found = self._fs.find(folder, detail=True, **self._limit).items()
        else:
            found = self._walk(folder)
        for path, info in found:
            yield path, info["size"], _time_ms(info)

    def _walk(self, folder: str) -> Iterator[tuple[str, dict[str, Any]]]:
        # The `find` that synchronous file systems inherit omits folders that it cannot list.
        with contextlib.suppress(FileNotFoundError):
            for info in self._fs.ls(folder, detail=True):
                path = info["name"].rstrip("/")
                if info["type"] != "directory":
                    yield path, info
                elif path != folder:
                    yield from self._walk(path)

    def sweep(self, older_than: timedelta) -> int:
        """Object stores drop unfinished uploads by their own rules."""
        return 0

    def close(self) -> None:
        """Nothing: fsspec keeps its connections for the next user."""

    def _path(self, key: str) -> str:
        return f"{self._root}/{path_of(key)}"


class S3Store(FileStore):
    """S3, whose responses say what is missing."""

    def _confirm_missing(self, error: FileNotFoundError | None = None) -> None:
        if error is not None and s3_response(error)[1] != "NoSuchKey":
            raise error


class LocalFileStore(FileStore):
    """A local directory. A save writes a file aside, has it on the disk, then gives it its name.

    The first save makes the directory, and reading makes nothing. Once the tier was there it is
    never made again: with its disk unmounted, values would land on another one.
    """

    def __init__(self, fs: LocalFileSystem, root: str, must_exist: bool = False) -> None:
        super().__init__(fs, root, root, must_exist=must_exist)
        self._directory = Path(root)
        self._partial = self._directory / PARTIAL
        with mapped(f"opening {root}"):
            if self._directory.exists() and not self._directory.is_dir():
                raise NotADirectoryError(f"{root} is not a directory")
            self._made = self._partial.is_dir()
            self._check_present()
        with contextlib.suppress(ConfigError):  # a read-only copy can still be read
            self.sweep(timedelta(hours=1))

    def put(self, key: str, sealed: bytes) -> None:
        """Write, sync, rename, sync: the rename is what a reader sees, or does not."""
        target = Path(self._path(key))
        draft = self._partial / uuid.uuid4().hex
        with mapped(f"saving {key!r} to {self.name}"):
            self._check_present()
            if not self._made:
                _make_folder(self._partial)
                self._made = True
            try:
                with open(draft, "xb", opener=_open_private) as file:
                    file.write(sealed)
                    file.flush()
                    os.fsync(file.fileno())
                _make_folder(target.parent, self._directory)
                draft.replace(target)
            finally:
                draft.unlink(missing_ok=True)
            _sync_folder(target.parent)

    def _confirm_missing(self, error: FileNotFoundError | None = None) -> None:
        self._check_present()

    def remove(self, key: str) -> None:
        """Remove the file for good; its folder stays for those who write there right now."""
        target = Path(self._path(key))
        with mapped(f"deleting {key!r} from {self.name}"):
            self._check_present()
            with contextlib.suppress(FileNotFoundError):
                target.unlink()
                _sync_folder(target.parent)

    def _files(self, folder: str) -> Iterator[tuple[str, int, int | None]]:
        # fsspec's own listing fails over a file that is gone before it has been looked at.
        for directory, _, names in os.walk(folder, onerror=_raise_unless_missing):
            for name in names:
                with contextlib.suppress(FileNotFoundError):
                    path = Path(directory, name)
                    status = path.stat()
                    yield str(path), status.st_size, status.st_mtime_ns // 1_000_000
        self._check_present()

    def _check_present(self) -> None:
        """Raises :class:`Unavailable` where the directory that was there is not any more."""
        was_made = self._made  # read first: another thread may be saving the first value
        if self._partial.is_dir():
            self._made = True
        elif was_made:
            raise vanished(self.name, self._partial)
        elif self._must_exist and not self._has_content():
            raise vanished(self.name, "its content")

    def _has_content(self) -> bool:
        # A copy of a tier may lack the folder of drafts, which is empty.
        return any(self._directory.rglob(f"*{SUFFIX}"))

    def sweep(self, older_than: timedelta) -> int:
        """Remove unfinished files that were not written to for so long."""
        freed = 0
        with mapped(f"sweeping {self.name}"):
            self._check_present()
            for draft in self._partial.glob("*"):
                with contextlib.suppress(FileNotFoundError):
                    status = draft.stat()
                    if time.time() - status.st_mtime >= older_than.total_seconds():
                        draft.unlink()
                        freed += status.st_size
        return freed


def _open_private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)


def _make_folder(folder: Path, root: Path | None = None) -> None:
    """Make a folder and those above it up to ``root``, which must exist. On the disk: a synced file
    in a lost folder is lost.
    """
    if folder == root or folder.is_dir():
        return
    _make_folder(folder.parent, root)
    folder.mkdir(mode=0o700, exist_ok=True)
    _sync_folder(folder.parent)


def _raise_unless_missing(error: OSError) -> None:
    """A folder that cannot be listed must not look like an empty one."""
    if not isinstance(error, FileNotFoundError):
        raise error


def _sync_folder(folder: Path) -> None:
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _time_ms(info: dict[str, Any]) -> int | None:
    # Each file system of fsspec has a name of its own for it.
    for name in ("mtime", "LastModified", "last_modified", "updated", "created"):
        when = info.get(name)
        if isinstance(when, datetime):
            return round(when.timestamp() * 1000)
        if isinstance(when, int | float):
            return round(when * 1000)
    return None


def _masked(url: str) -> str:
    """The URL without what may be secret: what stands before an @, and the query."""
    scheme, separator, rest = without_password(url).partition("://")
    if not separator:
        return url
    _, at, shown = rest.partition("?")[0].rpartition("@")
    return f"{scheme}://{'***@' if at else ''}{shown}"
