"""The newest record of each key among more records than memory holds.

A temporary SQLite table finds them, so the backup's memory hardly grows with the number of agents.
Merging a slice of the keys at a time would read the backup once for each slice, so the time would
grow with the square of its size.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from itertools import islice

from headwater.backup.format import Kept
from headwater.encryption.local import PLAIN, LocalCipher
from headwater.errors import Unavailable

_AT_ONCE = 2000
_CACHE_KB = 8192
_COLUMNS = "topic, at, timestamp, key, value"
_NO_END = 2**63 - 1


class NewestRecords:
    """Records with distinct offsets, by key. For one thread."""

    def __init__(self, database: sqlite3.Connection, cipher: LocalCipher) -> None:
        self._database = database
        self._cipher = cipher

    def take(self, records: Iterable[Kept]) -> None:
        """Add records, each of which replaces the one with its key."""
        records, encrypt = iter(records), self._cipher.encrypt
        while newest := {each.key: each for each in islice(records, _AT_ONCE)}:
            rows = (
                (r.topic, r.offset, r.timestamp, r.key, r.value and encrypt(r.value))
                for r in newest.values()
            )
            self._database.executemany("INSERT OR REPLACE INTO records VALUES (?,?,?,?,?)", rows)

    def get(self, key: bytes) -> Kept | None:
        """The record with this key."""
        return next(self._select("key = ?", key), None)

    def between(self, start: int, end: int) -> Iterator[Kept]:
        """The records from offset ``start`` to before ``end``, in order."""
        return self._select("at >= ? AND at < ? ORDER BY at", start, end)

    def of_agent(self, key: bytes) -> Iterator[Kept]:
        """The records whose keys begin with an agent's id and a null byte."""
        return self._select("key >= ? AND key < ?", key + b"\0", key + b"\1")

    def __iter__(self) -> Iterator[Kept]:
        return self.between(0, _NO_END)

    def _select(self, condition: str, *values: object) -> Iterator[Kept]:
        rows = self._database.execute(f"SELECT {_COLUMNS} FROM records WHERE {condition}", values)
        decrypt = self._cipher.decrypt
        return (Kept(t, at, ms, key, value and decrypt(value)) for t, at, ms, key, value in rows)


@contextmanager
def newest_records(
    records: Iterable[Kept] = (), cipher: LocalCipher = PLAIN
) -> Iterator[NewestRecords]:
    """A table that begins with these records. Beyond a few megabytes it is in a temporary file
    without a name, which vanishes with the block or the process. Values with content need a
    ``cipher``.
    """
    try:
        with closing(sqlite3.connect("")) as database:
            database.executescript(
                f"PRAGMA journal_mode = OFF; PRAGMA cache_size = -{_CACHE_KB}; CREATE TABLE records"
                " (topic, at INTEGER PRIMARY KEY, timestamp, key BLOB UNIQUE, value BLOB)"
            )
            table = NewestRecords(database, cipher)
            table.take(records)
            yield table
    except sqlite3.OperationalError as error:
        raise Unavailable(
            f"a temporary file cannot be written: {error}; free some space, or set "
            "TMPDIR to another directory"
        ) from error
