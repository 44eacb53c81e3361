"""Values as rows of one table, in any database that SQLAlchemy knows."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

import sqlalchemy as sa
from sqlalchemy.dialects.mysql import LONGBLOB
from sqlalchemy.engine import URL
from sqlalchemy.exc import ArgumentError, IntegrityError, SQLAlchemyError

from headwater.concurrency.clock import wall_ms
from headwater.diagnostics.text import without_password
from headwater.errors import ConfigError, Unavailable
from headwater.tiers import file_errors
from headwater.tiers.database_errors import to_headwater
from headwater.tiers.keys import MAX_KEY_BYTES
from headwater.tiers.store import TIMEOUT_S, TierEntry, vanished

_TABLE = "headwater_values"
_PAGE = 1000
_BUSY_S = 30
_CONNECT_S = 10
#: How often two first saves of one key may meet before one of them gives up.
_TRIES = 5


class DatabaseStore:
    """One table; a save is one transaction. The first save creates the table, and SQLite's file.
    Once they were there, they are never created again.
    """

    def __init__(self, url: str, timeout_s: float = TIMEOUT_S, must_exist: bool = False) -> None:
        address, name = _parse(url)
        self.name = f"{without_password(url)}, table {name}"
        self._table = _table(name)
        self._file = _sqlite_file(address)
        self._made = must_exist
        with mapped(f"opening {self.name}"):
            self._engine = _engine(address, timeout_s)
        sa.event.listen(self._engine, "do_connect", self._check_file)
        try:
            with mapped(f"opening {self.name}"):
                self._find_table()
        except BaseException:
            self._engine.dispose()
            raise

    def put(self, key: str, sealed: bytes) -> None:
        """Change the row, or make it: every database can, and none can do both in the same way."""
        row = {"value": sealed, "size": len(sealed), "saved_at": wall_ms()}
        change = self._table.update().where(self._table.c.key == key).values(row)
        insert = self._table.insert().values(row | {"key": key})
        with self._using(f"saving {key!r} to") as exists:
            if not exists:
                self._make_table()
            for _ in range(_TRIES):
                try:
                    with self._engine.begin() as connection:
                        if connection.execute(change).rowcount == 0:
                            connection.execute(insert)
                        return
                except IntegrityError:
                    continue  # another process has made the row meanwhile
        raise Unavailable(f"{self.name}: others save and delete {key!r} all the time; try again")

    def get(self, key: str) -> bytes | None:
        """One query by primary key."""
        query = sa.select(self._table.c.value).where(self._table.c.key == key)
        rows = self._select(f"loading {key!r} from", query)
        return bytes(rows[0].value) if rows else None

    def remove(self, key: str) -> None:
        """One row less."""
        with self._using(f"deleting {key!r} from") as exists:
            if exists:
                with self._engine.begin() as connection:
                    connection.execute(self._table.delete().where(self._table.c.key == key))

    def scan(self, prefix: str) -> Iterator[TierEntry]:
        """Pages in the order of the primary key; no transaction is open between them."""
        keys = self._table.c
        after = keys.key >= prefix
        while page := self._page(after):
            for row in page:
                # In key order, those with a prefix stand together, and it stands before them.
                if not row.key.startswith(prefix):
                    return
                yield TierEntry(key=row.key, size_bytes=row.size, saved_at_ms=row.saved_at)
            after = keys.key > page[-1].key

    def _page(self, condition: sa.ColumnElement[bool]) -> list[Any]:
        keys = self._table.c
        query = sa.select(keys.key, keys.size, keys.saved_at).where(condition)
        return self._select("listing", query.order_by(keys.key).limit(_PAGE))

    def _select(self, verb: str, query: sa.Executable) -> list[Any]:
        with self._using(verb) as exists:
            if not exists:
                return []
            with self._engine.connect() as connection:
                return list(connection.execute(query))

    def sweep(self, older_than: timedelta) -> int:
        """A database drops unfinished transactions by itself."""
        return 0

    def close(self) -> None:
        """Close the pooled connections."""
        self._engine.dispose()

    @contextmanager
    def _using(self, verb: str) -> Iterator[bool]:
        """Maps the errors of the block, and yields whether the table has been created."""
        with mapped(f"{verb} {self.name}"):
            yield self._made or self._find_table()

    def _find_table(self) -> bool:
        was_made, file = self._made, self._file
        no_file = file is not None and file.parent.is_dir() and not file.exists()
        if not no_file and sa.inspect(self._engine).has_table(self._table.name):
            self._made = True
        elif was_made:
            raise vanished(self.name, file if no_file else "the table")
        return self._made

    def _check_file(self, *_: object) -> None:
        """SQLite makes a missing file anew: with its disk unmounted, on another one."""
        if self._made and self._file is not None and not self._file.exists():
            raise vanished(self.name, self._file)

    def _make_table(self) -> None:
        if self._file is not None:
            with suppress(FileExistsError):
                self._file.touch(mode=0o600, exist_ok=False)
        try:
            self._table.create(self._engine, checkfirst=True)
        except SQLAlchemyError:
            # Another process may have created it meanwhile.
            if not sa.inspect(self._engine).has_table(self._table.name):
                raise
        self._made = True


def _sqlite_file(address: URL) -> Path | None:
    file = address.database or ""
    is_file = address.get_backend_name() == "sqlite" and not file.startswith("file:")
    return Path(file).absolute() if is_file else None


def _postgres_engine(address: URL, timeout_s: float) -> sa.Engine:
    """With limits that end an abandoned call, so that it keeps no connection and no lock.

    Nothing outlives a transaction in the server's session, which a pooler shares among clients.
    """
    limit_ms = math.ceil(timeout_s * 1000)
    limits = {
        "connect_timeout": _CONNECT_S,
        "keepalives_idle": 10,
        "keepalives_interval": 5,
        "keepalives_count": 4,
        "tcp_user_timeout": limit_ms,
    }
    options: dict[str, int | None] = {k: v for k, v in limits.items() if k not in address.query}
    if address.get_driver_name() == "psycopg":  # psycopg2 prepares no statements
        options["prepare_threshold"] = None
    engine = sa.create_engine(
        address, connect_args=options, pool_pre_ping=True, hide_parameters=True
    )
    setting = f"SET LOCAL statement_timeout = {limit_ms}"
    sa.event.listen(engine, "begin", lambda connection: connection.exec_driver_sql(setting))
    return engine


def _engine(address: URL, timeout_s: float) -> sa.Engine:
    if address.drivername.startswith("postgresql+psycopg"):
        return _postgres_engine(address, timeout_s)
    if address.get_backend_name() != "sqlite":
        return sa.create_engine(address, pool_pre_ping=True, hide_parameters=True)
    # A connection that is kept would go on writing to a file that was deleted.
    engine = sa.create_engine(
        address,
        connect_args={"timeout": min(_BUSY_S, timeout_s)},
        poolclass=sa.NullPool,
        hide_parameters=True,
    )
    # Otherwise free pages keep the content of erased agents.
    sa.event.listen(engine, "connect", lambda made, _: made.execute("PRAGMA secure_delete = ON"))
    return engine


_AS_BYTES = {
    "C": ("postgresql",),
    "utf8mb4_bin": ("mysql", "mariadb"),
    "Latin1_General_BIN2": ("mssql",),
}
"""The collation that compares text as bytes, by database."""


def _table(name: str) -> sa.Table:
    # Keys are compared as bytes, not as a language does: "a" and "A" are different agents. SQLite
    # does so by itself.
    key: sa.types.TypeEngine[str] = sa.String(MAX_KEY_BYTES)
    for collation, backends in _AS_BYTES.items():
        key = key.with_variant(sa.String(MAX_KEY_BYTES, collation=collation), *backends)
    value = sa.LargeBinary().with_variant(LONGBLOB(), "mysql", "mariadb")
    return sa.Table(
        name,
        sa.MetaData(),
        sa.Column("key", key, primary_key=True),
        sa.Column("value", value, nullable=False),
        sa.Column("size", sa.BigInteger, nullable=False),
        sa.Column("saved_at", sa.BigInteger, nullable=False),
    )


def _parse(url: str) -> tuple[URL, str]:
    """Where to connect, and the table."""
    try:
        address = sa.make_url(url)
    except ArgumentError, ValueError:
        # Its text may hold a password.
        raise ConfigError(
            "this is no address of a database: write sqlite:///path or "
            "postgresql://user:password@host/name"
        ) from None
    if "@" in (address.host or ""):
        raise ConfigError("write the @ in a database's password as %40")
    backend, _, driver = address.drivername.lower().partition("+")
    if backend in ("postgres", "postgresql"):
        address = address.set(drivername=f"postgresql+{driver or 'psycopg'}")
    if address.get_backend_name() == "sqlite" and address.database in (None, "", ":memory:"):
        raise ConfigError("a SQLite database in memory is gone at once; use memory:NAME instead")
    table = address.query.get("table", _TABLE)
    if not isinstance(table, str) or not table.isidentifier():
        raise ConfigError(f"{table!r} cannot be the name of a table")
    return address.difference_update_query(["table"]), table


@contextmanager
def mapped(doing: str) -> Iterator[None]:
    """Raises what SQLAlchemy raises in the block as Headwater's errors."""
    with file_errors.mapped(doing):  # those of SQLite's file, and of a driver that does not load
        try:
            yield
        except (SQLAlchemyError, ModuleNotFoundError) as error:
            raise to_headwater(error, doing) from error
