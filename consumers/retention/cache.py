"""Retention's local cache: what it has read of each agent, and when each is due, in SQLite.

It is derived from the topics, and may be lost at any time. A pass first appends what it reads to
``updates``, together with its offsets. It then applies them agent by agent, which makes these due,
and reviews the agents that are due. So each step can be interrupted, and none holds more than a
batch of agents in memory.

All records of an agent are one value with a checksum, so no plan is made from a part of them. With
encryption, values have a key of the file's own, which is in the file under the master key.

The file is under ``$XDG_DATA_HOME/headwater/retention`` (by default ``~/.local/share``, or
``~/Library/Application Support`` on macOS). It holds no content or labels, and takes about 400
bytes per idle agent, or more than twice that during a rebuild.

Retention rebuilds it if it is missing or damaged, if the topics were replaced or truncated, or if
its master key was retired. It also rebuilds a file that was unused for 12 h, half of
``delete.retention.ms``, because it may have missed a tombstone; if the brokers use a shorter time,
put that into the setting ``topics``. During a rebuild the service reports ready, but deletes
nothing. A changed period or policy re-evaluates all agents from the file. If the file is in use or
not writable, retention warns and uses a temporary file, or else memory. ``prune`` and ``doctor``
always build their own temporary cache. A deleted agent's entry is removed with its last snapshot.
"""

from __future__ import annotations

import hashlib
import logging
import sqlite3
import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import groupby, islice
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from headwater.backup.pin import BackupPin
from headwater.config import Config
from headwater.encryption import DataKey, Keyring, master_of, open_object
from headwater.encryption.local import PLAIN, LocalCipher
from headwater.errors import CorruptData
from headwater.local_machine.paths import retention_dir
from headwater.log.messages.inboxes import is_inbox
from headwater.state.runtime.belongings import PAGE_PREFIX, THREAD_PREFIX

from .due import ExpiryPolicy, forgettable_at, outlook_of
from .inventory import Followed, InventoryUpdate
from .plan import RetentionPolicy

log = logging.getLogger("headwater.retention")

T = TypeVar("T")

_LAYOUT = 3
"""Raise it with each change of the tables, of their values, or of the rules of a plan."""
_TEMPORARY, _MEMORY = "", ":memory:"
_KEY_PLACE = b"retention cache"
_BATCH, _UPDATES_A_COMMIT = 200, 2_000
_SCHEMA = """
PRAGMA locking_mode = EXCLUSIVE;
PRAGMA auto_vacuum = FULL;
PRAGMA journal_mode = TRUNCATE;
PRAGMA secure_delete = ON;
BEGIN EXCLUSIVE;
CREATE TABLE IF NOT EXISTS header (value BLOB);
CREATE TABLE IF NOT EXISTS updates (name BLOB, part INT, value BLOB, checksum INT);
CREATE TABLE IF NOT EXISTS agents (
    name BLOB, part INT,
    due_at INT,      -- when to review it; 0 after an update
    expires_at INT,
    erased_at INT,   -- until the traces of its last erasure are removed
    unlisted INT,    -- 1 while its rows in attachments may be out of date
    reasons BLOB,    -- its share of the header's
    value BLOB,
    UNIQUE (name, part)
);
CREATE INDEX IF NOT EXISTS due ON agents (due_at, name, part) WHERE due_at IS NOT NULL;
CREATE INDEX IF NOT EXISTS expiring ON agents (expires_at, name, part) WHERE expires_at IS NOT NULL;
CREATE INDEX IF NOT EXISTS erased ON agents (part, erased_at) WHERE erased_at IS NOT NULL;
CREATE INDEX IF NOT EXISTS unlisted ON agents (unlisted, name, part) WHERE unlisted IS NOT NULL;
CREATE TABLE IF NOT EXISTS attachments (name BLOB, owner BLOB, UNIQUE (name, owner));
CREATE INDEX IF NOT EXISTS owners ON attachments (owner);
COMMIT;
"""


class PartitionProgress(msgspec.Struct):
    """``next_offsets`` are the offsets by topic from which to read next."""

    next_offsets: dict[str, int] = {}
    position: int = 0
    backup: BackupPin | None = None
    has_erasures: bool = False


class CacheHeader(msgspec.Struct):
    """``source`` identifies the topics, and ``settings`` what due times follow from. No tombstone
    from before ``read_at`` is missing. ``reasons`` counts the snapshots of agents without work.
    """

    source: str = ""
    settings: str = ""
    read_at: int = 0
    partitions: list[PartitionProgress] = []
    reasons: dict[str, int] = {}


def cache_path(config: Config) -> Path | None:
    """The file of a service with these settings; None if the user has no home directory."""
    servers = hashlib.sha256(config.bootstrap_servers.encode()).hexdigest()[:16]
    try:
        return retention_dir() / f"{config.prefix}{servers}.sqlite"
    except RuntimeError:
        return None


class RetentionCache:
    """The file at ``path``, which it locks, or else a temporary one. Not thread-safe."""

    def __init__(self, path: Path | None = None, keyring: Keyring | None = None) -> None:
        self._keyring = keyring if keyring is not None and keyring.encrypts else None
        self._cipher = PLAIN
        if path is not None and self._keyring is not None:
            _remove(path)
            # Another name, or a process without keys would take the file for damaged.
            path = path.with_suffix(".encrypted")
        self.header = CacheHeader()
        self._places: list[Path | str] = [*([path, path] if path else []), _TEMPORARY, _MEMORY]
        self._connection: sqlite3.Connection | None = None

    def close(self) -> None:
        """Release the file."""
        if self._connection is not None:
            self._connection.close()
        self._connection = None

    def using(self, work: Callable[[], T]) -> T:
        """Call ``work``, and again with an empty cache if this one fails: first in a new file, then
        in a temporary one, and at last in memory.
        """
        while True:
            try:
                row = self._db.execute("SELECT value FROM header").fetchone()
                self.header = CacheHeader() if row is None else self._unpack(row[0], CacheHeader)
                return work()
            except (sqlite3.DatabaseError, UnicodeDecodeError) as error:  # a damaged schema's text
                if (place := self._places[0]) == _MEMORY:
                    raise
                if getattr(error, "sqlite_errorcode", 0) & 0xFF == sqlite3.SQLITE_BUSY:
                    self.close()  # another process has it
                    self._places = [each for each in self._places if each != place]
                else:
                    self._delete()
                    del self._places[0]
                following = self._places[0] or "a temporary file"
                log.warning(
                    "cannot use the cache in %s (%s); rebuilding it in %s",
                    place or "a temporary file", error, following,
                )  # fmt: skip

    @property
    def _db(self) -> sqlite3.Connection:
        if self._connection is None:
            if isinstance(place := self._places[0], Path):
                with suppress(OSError):  # connecting fails, too
                    place.parent.mkdir(0o700, parents=True, exist_ok=True)
            self._connection = sqlite3.connect(place, timeout=0, check_same_thread=False)
            try:
                self._connection.executescript(_SCHEMA)
                self._cipher = _cipher_of(self._connection, self._keyring)
            except BaseException:
                self.close()
                raise
        return self._connection

    def _delete(self) -> None:
        if isinstance(place := self._places[0], Path):
            _remove(place)
        self.close()

    def _pack(self, value: msgspec.Struct) -> bytes:
        return self._cipher.encrypt(zlib.compress(msgspec.msgpack.encode(value), 1))

    def _unpack(self, value: Any, cls: type[T]) -> T:
        try:
            return _decode(zlib.decompress(self._cipher.decrypt(value)), cls)
        except (zlib.error, TypeError, CorruptData) as error:
            raise sqlite3.DatabaseError(f"a value is damaged: {error}") from error

    def _verified(self, name: Any, part: Any, value: Any, checksum: Any) -> InventoryUpdate:
        with suppress(TypeError, CorruptData):
            if _checksum(name, part, value) == checksum:
                return _decode(self._cipher.decrypt(value), InventoryUpdate)
        raise sqlite3.DatabaseError("an update has a wrong checksum")

    @contextmanager
    def _transaction(self) -> Iterator[sqlite3.Connection]:
        """Also stores the header. After an error, `using` reads the stored one again."""
        with self._db as db:
            yield db
            db.execute(
                "REPLACE INTO header (rowid, value) VALUES (1, ?)", [self._pack(self.header)]
            )

    def _scan(self, column: str, most: int, more: str = "") -> Iterator[list[Any]]:
        """Batches of the agents with at most this value in a column, in the order of its index.
        They may be changed between batches.
        """
        query = (
            f"SELECT {column}, name, part{more} FROM agents WHERE {column} <= ? "
            f"AND ({column}, name, part) > (?, ?, ?) ORDER BY {column}, name, part LIMIT {_BATCH}"
        )
        last = (-1, b"", 0)
        while rows := self._db.execute(query, (most, *last)).fetchall():
            last = rows[-1][:3]
            yield rows

    # Following the topics.

    def validate(self, source: str, partitions: int, now_ms: int, stale_ms: int) -> None:
        """Empty the cache, unless it is of ``source`` and was brought up to date in the last
        ``stale_ms``.
        """
        source = f"{_LAYOUT} {partitions} {source}"
        if source != self.header.source or abs(now_ms - self.header.read_at) >= stale_ms:
            if self.header.source:
                log.info("rebuilding the cache: it is of other topics, or too old")
            self._delete()
            progress = [PartitionProgress() for _ in range(partitions)]
            with self._transaction():
                self.header = CacheHeader(source=source, read_at=now_ms, partitions=progress)

    def append(
        self, topic: str, part: int, read: Iterable[tuple[int, InventoryUpdate | None]]
    ) -> None:
        """Store updates, each of which comes with the offset from which to read after it."""
        progress, left = self.header.partitions[part], iter(read)
        while batch := list(islice(left, _UPDATES_A_COMMIT)):
            with self._transaction() as db:
                progress.next_offsets[topic] = batch[-1][0]
                for _, update in batch:
                    if update is not None and update.key is None:
                        setattr(progress, update.field, update.value)
                    elif update is not None:
                        name = update.agent
                        value = self._cipher.encrypt(msgspec.msgpack.encode(update))
                        row = name, part, value, _checksum(name, part, value)
                        db.execute("INSERT INTO updates VALUES (?, ?, ?, ?)", row)

    def apply(self, read_at: int, check: Callable[[], object]) -> None:
        """Apply the stored updates, which include all records from before ``read_at``. ``check``
        may interrupt it by an exception.
        """
        with self._transaction() as db:
            rows = db.execute("SELECT * FROM updates ORDER BY name, part, rowid")
            for (name, part), own in groupby(rows, lambda row: row[:2]):
                check()
                self._apply(name, part, (self._verified(*row) for row in own))
            db.execute("DELETE FROM updates")
            self.header.read_at = read_at

    def _apply(self, name: bytes, part: int, updates: Iterable[InventoryUpdate]) -> None:
        agent, erased_at = self.agent(name, part), None
        for update in updates:
            agent.take(update)
            if update.field == "erasures":
                erased_at = agent.erasures[update.key].at
                self.header.partitions[part].has_erasures = True
        self._db.execute(
            "INSERT INTO agents (name, part, due_at, erased_at, value) VALUES (?1, ?2, 0, ?3, ?4) "
            "ON CONFLICT (name, part) DO UPDATE "
            "SET due_at = 0, erased_at = coalesce(?3, erased_at), value = ?4",
            (name, part, erased_at, self._pack(agent)),
        )

    def agent(self, name: bytes, part: int) -> Followed:
        """The records of an agent."""
        value = self._value(name, part)
        return Followed() if value is None else self._unpack(value, Followed)

    def _value(self, name: bytes, part: int) -> bytes | None:
        query = "SELECT value FROM agents WHERE name = ? AND part = ?"
        row = self._db.execute(query, (name, part)).fetchone()
        return None if row is None else row[0]

    # What is due.

    def review(
        self,
        policy: RetentionPolicy,
        expiry: ExpiryPolicy,
        now_ms: int,
        *,
        with_backup: bool = True,
        forgets: bool = False,
    ) -> Iterator[list[tuple[int, Followed]]]:
        """Give each agent that is due its next due time. Yields batches, which may be empty, of
        those with work and their partitions; they stay due. ``forgets`` removes deleted agents.
        """
        if (settings := repr((policy, expiry))) != self.header.settings:
            with self._transaction() as db:
                db.execute("UPDATE agents SET due_at = 0, unlisted = NULL")
                db.execute("DELETE FROM attachments")
                self.header.settings = settings
        for rows in self._scan("due_at", now_ms, ", erased_at, reasons"):
            work = []
            with self._transaction():
                for due_at, name, part, erased_at, reasons in rows:
                    agent = self._unpack(self._value(name, part), Followed)
                    backup = self.header.partitions[part].backup if with_backup else None
                    outlook = outlook_of(agent, policy, now_ms, backup)
                    self._count(_decode(reasons or b"\x80", dict[str, int]), outlook.reasons)
                    forget_at = forgettable_at(agent, policy) if erased_at is None else None
                    if forget_at is not None and forget_at <= now_ms and forgets:
                        self._forget(name, part)
                        continue
                    if outlook.has_work:
                        work.append((part, agent))
                    else:
                        due_at = outlook.due_at if forget_at is None else forget_at
                    self._db.execute(
                        "UPDATE agents SET due_at = ?, reasons = ?, expires_at = ?, unlisted = ? "
                        "WHERE name = ? AND part = ?",
                        (
                            due_at, msgspec.msgpack.encode(outlook.reasons),
                            *self._expiry_of(name, agent, expiry), name, part,
                        ),
                    )  # fmt: skip
            yield work

    def _count(self, before: Mapping[str, int], now: Mapping[str, int]) -> None:
        if before != now:
            self.header.reasons = dict(
                Counter(self.header.reasons) + Counter(now) - Counter(before)
            )

    def _forget(self, name: bytes, part: int) -> None:
        self._replace_attached(name, set())
        self._db.execute("DELETE FROM agents WHERE name = ? AND part = ?", (name, part))

    # Erasures.

    def has_erasures(self) -> bool:
        """Whether the traces of any erased agent may be left."""
        query = "SELECT 1 FROM agents WHERE erased_at IS NOT NULL LIMIT 1"
        return self._db.execute(query).fetchone() is not None

    def last_erasure(self, part: int, before_ms: int) -> int | None:
        """The time of the last such erasure before ``before_ms``."""
        query = "SELECT max(erased_at) FROM agents WHERE part = ? AND erased_at < ?"
        at: int | None = self._db.execute(query, (part, before_ms)).fetchone()[0]
        return at

    def complete_erasures(self, part: int, before_ms: int) -> None:
        """Note that those before ``before_ms`` have left no traces."""
        with self._db as db:
            db.execute(
                "UPDATE agents SET erased_at = NULL, due_at = 0 WHERE part = ? AND erased_at < ?",
                (part, before_ms),
            )

    # Expiry.

    def _expiry_of(
        self, name: bytes, agent: Followed, expiry: ExpiryPolicy
    ) -> tuple[int | None, int | None]:
        """The columns ``expires_at`` and ``unlisted``."""
        agent_id = name.decode(errors="replace")
        expires_at = expiry.expires_at(agent_id, agent)
        if expiry.idle is None:
            return expires_at, None
        if is_inbox(name) or agent_id.startswith((THREAD_PREFIX, PAGE_PREFIX)):
            return expires_at, None
        if any(record.attaches for record in agent.snapshots.values()):
            return expires_at, 1
        self._replace_attached(name, set())
        return expires_at, None

    def unlisted(self) -> Iterator[str]:
        """The agents for which :meth:`set_attached` has to be called."""
        for rows in self._scan("unlisted", 1):
            yield from (name.decode(errors="replace") for _, name, _ in rows)

    def set_attached(self, owner: str, names: Iterable[str]) -> None:
        """Note which ids an agent has attached."""
        self._replace_attached(owner.encode(), {name.encode() for name in names})
        self._db.execute("UPDATE agents SET unlisted = NULL WHERE name = ?", [owner.encode()])

    def _replace_attached(self, owner: bytes, names: set[bytes]) -> None:
        db = self._db
        rows = db.execute("SELECT name FROM attachments WHERE owner = ?", [owner])
        before = {name for (name,) in rows}
        for name in sorted(before - names):
            db.execute("DELETE FROM attachments WHERE name = ? AND owner = ?", (name, owner))
            self.make_due(name)  # it may expire now
        for name in sorted(names - before):
            db.execute("INSERT INTO attachments VALUES (?, ?)", (name, owner))

    def is_attached(self, name: str) -> bool:
        """Whether an agent has attached this id."""
        query = "SELECT 1 FROM attachments WHERE name = ?"
        return self._db.execute(query, [name.encode()]).fetchone() is not None

    def expiring(self, now_ms: int) -> Iterator[tuple[int, str, int]]:
        """Time of expiry, id and partition of the agents that may have expired, oldest first."""
        for rows in self._scan("expires_at", now_ms):
            yield from ((at, key.decode(errors="replace"), part) for at, key, part in rows)

    def first_expiry(self, parts: Iterable[int]) -> int | None:
        """The earliest time at which an agent of these partitions may expire."""
        row = self._db.execute(
            "SELECT expires_at FROM agents WHERE expires_at IS NOT NULL "
            f"AND part IN ({','.join(map(str, parts))}) ORDER BY expires_at LIMIT 1"
        ).fetchone()
        return None if row is None else int(row[0])

    def postpone(self, name: str, expires_at: int | None) -> None:
        """Do not offer an agent for expiry before that time or its next review."""
        query = "UPDATE agents SET expires_at = ? WHERE name = ?"
        self._db.execute(query, (expires_at, name.encode()))

    def make_due(self, name: bytes) -> None:
        """Have an agent reviewed, which ends a postponement."""
        self._db.execute("UPDATE agents SET due_at = 0 WHERE name = ?", [name])

    def commit(self) -> None:
        """Store what expiry has noted."""
        self._db.commit()


def _checksum(name: bytes, part: int, value: bytes) -> int:
    return zlib.crc32(name + value, part)


def _remove(file: Path) -> None:
    for path in (file, Path(f"{file}-journal")):
        with suppress(OSError):
            path.unlink()


def _cipher_of(db: sqlite3.Connection, keyring: Keyring | None) -> LocalCipher:
    """The file's cipher. Its key is stored again, under the current master key."""
    if keyring is None:
        return PLAIN
    with db:
        db.execute("CREATE TABLE IF NOT EXISTS data_key (value BLOB)")
        row = db.execute("SELECT CAST(value AS BLOB) FROM data_key").fetchone()
        key = DataKey() if row is None else _stored_key(row[0] or b"", keyring)
        sealed = keyring.seal_object(key.secret, _KEY_PLACE)
        db.execute("REPLACE INTO data_key (rowid, value) VALUES (1, ?)", [sealed])
    return LocalCipher(key)


def _stored_key(stored: bytes, keyring: Keyring) -> DataKey:
    try:
        if master_of(stored) not in keyring.master_ids():
            raise sqlite3.DatabaseError("its master key was retired")
        return DataKey(open_object(keyring, stored, _KEY_PLACE))
    except CorruptData as error:
        raise sqlite3.DatabaseError(f"its key is damaged: {error}") from error


def _decode[T](value: bytes, cls: type[T]) -> T:
    try:
        return msgspec.msgpack.decode(value, type=cls)
    except (msgspec.DecodeError, TypeError, UnicodeDecodeError) as error:
        raise sqlite3.DatabaseError(f"a value is damaged: {error}") from error
