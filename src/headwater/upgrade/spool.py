"""Records on the local disk while they are translated: a fork reads snapshots of any partition."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from typing import NamedTuple

import msgspec

from headwater.config import Config
from headwater.encryption.local import LocalCipher, temporary_cipher
from headwater.errors import Unavailable

_TABLES = """
PRAGMA journal_mode = OFF;
CREATE TABLE records (log, position, timestamp, key, value, PRIMARY KEY (log, position));
CREATE TABLE links (old PRIMARY KEY, link) WITHOUT ROWID;
"""
_SELECT = "SELECT position, timestamp, key, value FROM records WHERE log = ?1"

FILLER_KEY = b"!upgrade"
"""The key of tombstones that only take up an offset."""


class LogRecord(NamedTuple):
    """A record of a partition; ``timestamp`` in ms since 1970."""

    offset: int
    timestamp: int
    key: bytes | None
    value: bytes | None


class ChainLink(NamedTuple):
    """A chain hash, the digest of the record that led to it, and for a claim the hash before."""

    hash: bytes
    record: bytes
    prev: bytes | None = None


class SpooledLog:
    """One partition of a topic, with records from offset ``first`` to before ``end``."""

    def __init__(self, database: sqlite3.Connection, number: int, cipher: LocalCipher) -> None:
        self._database, self._number, self._cipher = database, number, cipher
        self.first = self.end = 0

    def __iter__(self) -> Iterator[LogRecord]:
        return self._select("ORDER BY position")

    def reset(self, first: int) -> None:
        """Remove all records, and begin at offset ``first``."""
        self._database.execute("DELETE FROM records WHERE log = ?", (self._number,))
        self.first = self.end = first

    def extend(self, records: Iterable[LogRecord]) -> None:
        """Add records at their own offsets."""
        for record in records:
            row = (self._number, *record[:3], record.value and self._cipher.encrypt(record.value))
            self._database.execute("INSERT OR REPLACE INTO records VALUES (?, ?, ?, ?, ?)", row)
            self.end = record.offset + 1

    def append(self, timestamp: int, key: bytes | None, value: bytes | None) -> int:
        """Add a record at the end, and return its offset."""
        self.extend([LogRecord(self.end, timestamp, key, value)])
        return self.end - 1

    def live(self) -> Iterator[tuple[bytes, bytes, LogRecord]]:
        """Key, value and record of what compaction would leave, without tombstones."""
        newest = "SELECT max(position) FROM records WHERE log = ?1 GROUP BY key"
        for record in self._select(f"AND position IN ({newest}) ORDER BY position"):
            if record.key is not None and record.value is not None:
                yield record.key, record.value, record

    def fetch(self, offsets: Sequence[int]) -> dict[int, bytes]:
        """The values at ``offsets``, without those that do not exist."""
        found = (each for at in offsets for each in self._select("AND position = ?2", at))
        return {each.offset: each.value for each in found if each.value is not None}

    def _select(self, clause: str, *arguments: int) -> Iterator[LogRecord]:
        rows = self._database.execute(f"{_SELECT} {clause}", (self._number, *arguments))
        decrypt = self._cipher.decrypt
        return (LogRecord(at, ms, key, value and decrypt(value)) for at, ms, key, value in rows)


class Spool:
    """The old and the new records of all topics, and the new chain hash for each old one."""

    def __init__(self, database: sqlite3.Connection, cipher: LocalCipher) -> None:
        self._database, self._cipher = database, cipher
        self._logs: dict[tuple[str, str, int], SpooledLog] = {}

    def old(self, topic: str, partition: int) -> SpooledLog:
        """A partition in format 1."""
        return self._log(("old", topic, partition))

    def new(self, topic: str, partition: int) -> SpooledLog:
        """A partition in the current format."""
        return self._log(("new", topic, partition))

    def _log(self, name: tuple[str, str, int]) -> SpooledLog:
        return self._logs.setdefault(
            name, SpooledLog(self._database, len(self._logs), self._cipher)
        )

    def link(self, old: bytes) -> ChainLink:
        """The new link for a chain hash. A hash whose event was deleted stays as it is."""
        query = "SELECT link FROM links WHERE old = ?"
        if (row := self._database.execute(query, (self._cipher.blind(old),)).fetchone()) is None:
            return ChainLink(old, old)
        return msgspec.msgpack.decode(self._cipher.decrypt(row[0]), type=ChainLink)

    def set_link(self, old: bytes, new: ChainLink, *, replace: bool) -> None:
        """Note the new link for a chain hash; without ``replace`` only if it has none."""
        conflict = "REPLACE" if replace else "IGNORE"
        row = self._cipher.blind(old), self._cipher.encrypt(msgspec.msgpack.encode(new))
        self._database.execute(f"INSERT OR {conflict} INTO links VALUES (?, ?)", row)

    def clear_links(self) -> None:
        """Remove all links."""
        self._database.execute("DELETE FROM links")


@contextmanager
def open_spool(config: Config) -> Iterator[Spool]:
    """An empty spool. Its file has no name, so even a killed process leaves nothing behind."""
    try:
        with closing(sqlite3.connect("")) as database:
            database.executescript(_TABLES)
            yield Spool(database, temporary_cipher(config))
    except sqlite3.OperationalError as error:
        raise Unavailable(
            f"writing a temporary file: {error}; set TMPDIR to a directory with more room"
        ) from error
