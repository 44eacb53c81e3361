"""The records for one partition of a topic, in a temporary file until they are written to Kafka."""

from __future__ import annotations

import os
import tempfile
from array import array
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

import msgspec

from headwater.config import Config
from headwater.encryption.local import LocalCipher, temporary_cipher
from headwater.errors import Unavailable
from headwater.upgrade.spool import LogRecord

StagedRecord = tuple[int, bytes | None, bytes | None]
"""Timestamp, key and value."""

_ON_DISK = "/var/tmp"
"""Also SQLite's choice for the scratch store, since /tmp may be in memory."""
_BUFFER_BYTES = 1 << 20
_decode = msgspec.msgpack.Decoder(StagedRecord).decode


@dataclass(frozen=True, slots=True)
class StagingFile:
    """A file to which one process appends. A worker inherits the ``descriptor`` under the same
    number, so a pickled file or log is valid both there and in its parent.
    """

    descriptor: int
    cipher: LocalCipher

    def add(self, records: Iterable[StagedRecord]) -> StagedLog:
        """Store records as a log, at the offsets from 0 on."""
        with _needing_room(), open(self.descriptor, "wb", _BUFFER_BYTES, closefd=False) as file:
            bounds, largest_bytes = array("q", [file.seek(0, os.SEEK_END)]), 0
            for timestamp, key, value in records:
                stored = timestamp, key, value and self.cipher.encrypt(value)
                bounds.append(bounds[-1] + file.write(msgspec.msgpack.encode(stored)))
                largest_bytes = max(largest_bytes, len(key or b"") + len(value or b""))
        return StagedLog(self, bounds, largest_bytes)

    def clear(self) -> None:
        """Discard all logs."""
        os.ftruncate(self.descriptor, 0)


@dataclass(frozen=True, slots=True)
class StagedLog:
    """The record at offset ``n`` lies between ``bounds[n]`` and ``bounds[n + 1]`` of the ``file``.
    ``largest_bytes`` is the size of the largest record's key and value.
    """

    file: StagingFile
    bounds: array[int]
    largest_bytes: int

    @property
    def end(self) -> int:
        """The offset after the last record."""
        return len(self.bounds) - 1

    def __iter__(self) -> Iterator[LogRecord]:
        return map(self._read, range(self.end))

    def fetch(self, offsets: Sequence[int]) -> dict[int, bytes]:
        """The values at ``offsets``, without those that do not exist."""
        found = (self._read(at) for at in offsets if 0 <= at < self.end)
        return {each.offset: each.value for each in found if each.value is not None}

    def _read(self, offset: int) -> LogRecord:
        start, until = self.bounds[offset], self.bounds[offset + 1]
        timestamp, key, value = _decode(os.pread(self.file.descriptor, until - start, start))
        return LogRecord(offset, timestamp, key, value and self.file.cipher.decrypt(value))


@contextmanager
def staging_file(config: Config) -> Iterator[StagingFile]:
    """An empty file. It has no name, so even a killed process leaves nothing behind."""
    is_usual = "TMPDIR" not in os.environ and os.access(_ON_DISK, os.W_OK)
    with _needing_room():
        file = tempfile.TemporaryFile(dir=_ON_DISK if is_usual else None)  # noqa: SIM115
    with file:
        yield StagingFile(file.fileno(), temporary_cipher(config))


@contextmanager
def _needing_room() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise Unavailable(
            f"writing a temporary file: {error}; set TMPDIR to a directory with more room"
        ) from error
