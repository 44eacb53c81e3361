"""An installation's data keys: wrapped in the topic ``keys``, and unwrapped in each process.

A record in ``layout`` names the first one. That marks the installation as encrypted for good, and
decides between processes that turn encryption on at once. No data key is ever removed, and each
record holds a whole one, so writers need no lock.
"""

from __future__ import annotations

import logging
import math
import os
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from datetime import timedelta

from confluent_kafka import Message

from headwater.clock import wall_ms
from headwater.config import LONGEST_LEASE, Config
from headwater.encryption import DataKey, Keyring, WrappedKey, keyring_of
from headwater.encryption.keyring import DECRYPT_ONLY, RETRY_S
from headwater.encryption.records import RecordOpener, RecordSealer
from headwater.errors import (
    ConfigError,
    CorruptData,
    HeadwaterError,
    KeyUnavailable,
    UndecodableRecord,
    UnsupportedFormat,
)
from headwater.kafka import clients
from headwater.kafka.layout import first_data_key, mark_encrypted
from headwater.kafka.reader import Reader
from headwater.kafka.writer import Writer
from headwater.wire import codec

log = logging.getLogger("headwater.encryption")

_REFRESH_S = 60.0
_LOOK_UP_TIMEOUT = timedelta(seconds=5)  # consumers and the end of the program wait for a look-up
_DISCARDED, _FIRST = 0, 1
_HEARTBEAT_PARTITIONS = 4


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredKey:
    """A record of the topic ``keys``; see ``schemas/DataKey.avsc``."""

    key: WrappedKey
    generation: int
    created_at: int

    @property
    def is_discarded(self) -> bool:
        """Whether it only says that there is no such key."""
        return self.generation == _DISCARDED


def read_keys(config: Config) -> list[StoredKey] | None:
    """The data keys in order, the current one last; None if the installation is not encrypted.
    Raises :class:`KeyUnavailable` if the topic has lost them.
    """
    with closing(Reader(config, clients.NEAR_READS)) as reader:
        first = first_data_key(list(_scan(reader, config.topic("layout"))))
        if first is None:
            return None
        newest = {each.key.id: each for each in _decoded(_scan(reader, config.topic("keys")))}
    if first not in newest:
        raise KeyUnavailable(
            f"{config.topic('keys')} lacks the data key {first.hex()}. If that topic was deleted, "
            "copy it back from a mirror, or restore a backup under another prefix"
        )
    keys = [each for each in newest.values() if each.generation != _FIRST or each.key.id == first]
    return sorted(keys, key=lambda each: (each.generation, each.key.id))


def _scan(
    reader: Reader, topic: str, partition: int = 0, start: int | None = None
) -> Iterator[Message]:
    for batch in reader.scan(topic, partition, start):
        yield from batch


def _decoded(messages: Iterable[Message]) -> Iterator[StoredKey]:
    for message in messages:
        with suppress(UndecodableRecord):
            found = codec("DataKey").decode(message.value() or b"")
            key = WrappedKey(id=found["key_id"], master=found["master"], wrapped=found["wrapped"])
            yield StoredKey(key=key, generation=found["generation"], created_at=found["created_at"])


def _write(config: Config, keys: Iterable[StoredKey]) -> None:
    topic, timeout_s = config.topic("keys"), config.send_timeout.total_seconds()
    with closing(Writer(clients.producer(config), timeout_s, f"writing to {topic}")) as writer:
        for each in keys:
            key = each.key
            fields = {"key_id": key.id, "master": key.master, "wrapped": key.wrapped}
            ages = {"generation": each.generation, "created_at": each.created_at}
            writer.put(topic, 0, key.id.hex().encode(), codec("DataKey").encode(fields | ages))
        writer.settle()


def _new_key(keyring: Keyring, generation: int) -> StoredKey:
    return StoredKey(key=keyring.wrap(DataKey()), generation=generation, created_at=wall_ms())


class DataKeys:
    """What a process knows of one installation's data keys. Thread-safe."""

    def __init__(self, config: Config, keyring: Keyring) -> None:
        self.keyring = keyring
        self.opener = RecordOpener(self._find)
        self._config = config
        self._stored: dict[bytes, StoredKey] = {}
        self._sealer: RecordSealer | None = None
        self._lock = threading.RLock()
        self._due_s = math.inf
        self._failures: dict[bytes, tuple[float, str]] = {}

    def connect(self, config: Config) -> None:
        """Load the current data key; make the first one if the installation has none."""
        self._config = config.with_(read_timeout=min(config.read_timeout, _LOOK_UP_TIMEOUT))
        if not self._load(config):
            _turn_on(config, self.keyring)
            if not self._load(config):
                raise KeyUnavailable("the data key that was just written cannot be read yet")

    def sealer(self) -> RecordSealer:
        """What encrypts under the current data key. Once there is one, this never waits or raises:
        a thread looks for a newer key.
        """
        if self._sealer is None:
            self._load_existing()
        elif time.monotonic() > self._due_s:
            self._due_s = time.monotonic() + _REFRESH_S
            with suppress(RuntimeError):  # the program is ending
                # Not a daemon: its client must be destroyed before the process unloads libraries.
                threading.Thread(target=self._refresh, name="headwater-keys", daemon=False).start()
        assert self._sealer is not None
        return self._sealer

    def _refresh(self) -> None:
        try:
            self._load_existing()
        except KeyUnavailable as error:
            log.warning("continuing to write under the same data key: %s", error)

    def _load_existing(self) -> None:
        try:
            if not self._load(self._config):
                raise KeyUnavailable(f"topics {self._config.prefix}* have no data key")
        except KeyUnavailable:
            raise
        except HeadwaterError as error:
            raise KeyUnavailable(f"the data keys cannot be read: {error}") from error

    def _load(self, config: Config) -> bool:
        with self._lock:
            keys = read_keys(config)
            if keys is None:
                return False
            self._stored = {each.key.id: each for each in keys}
            self._sealer = RecordSealer(self.keyring.unwrap(keys[-1].key))
            self._due_s = time.monotonic() + _REFRESH_S
            return True

    def _find(self, key_id: bytes) -> DataKey:
        with suppress(KeyUnavailable):
            return self._unwrap(key_id)
        with self._lock:
            failed_s, reason = self._failures.get(key_id, (-math.inf, ""))
            if time.monotonic() - failed_s < RETRY_S:
                raise KeyUnavailable(reason)
            known = self._stored
            try:
                try:
                    self._load_existing()  # it may be new, or wrapped anew
                except KeyUnavailable:
                    if self._stored is known:  # else only the current key is missing
                        raise
                return self._unwrap(key_id)
            except KeyUnavailable as error:
                self._failures[key_id] = time.monotonic(), str(error)
                raise

    def _unwrap(self, key_id: bytes) -> DataKey:
        stored = self._stored.get(key_id)
        if stored is None:
            raise KeyUnavailable(
                f"it names the data key {key_id.hex()}, which {self._config.topic('keys')} does "
                "not have; if this lasts, see `headwater encryption discard-key --help`"
            )
        if stored.is_discarded:
            raise CorruptData(f"data key {key_id.hex()} was discarded", "key")
        return self.keyring.unwrap(stored.key)


_known: dict[tuple[str, str, Keyring], DataKeys] = {}
os.register_at_fork(after_in_child=_known.clear)  # a lock may have been held


def data_keys(config: Config) -> DataKeys:
    """The process's data keys for a configuration. Raises :class:`ConfigError` without the setting
    ``encryption_key``.
    """
    keyring = keyring_of(config)
    if keyring is None:
        raise ConfigError("no master key is configured: set HEADWATER_ENCRYPTION_KEY")
    name = config.bootstrap_servers, config.prefix, keyring
    return _known.get(name) or _known.setdefault(name, DataKeys(config, keyring))


def _turn_on(config: Config, keyring: Keyring) -> None:
    if keyring.encrypts and (running := sorted(_plain_processes(config))):
        raise ConfigError(
            f"topics {config.prefix}* are not encrypted, and are in use by {', '.join(running[:5])}"
            f". To turn encryption on, stop all processes, or first restart each with "
            f"{DECRYPT_ONLY} before its encryption_key"
        )
    keyring.master_ids()  # read anew
    first = _new_key(keyring, _FIRST)
    try:
        _write(config, [first])
    except ConfigError as error:
        raise ConfigError(
            f"{error}. Where brokers check rights, an operator makes the first data key, with "
            "`headwater encryption rotate`"
        ) from error
    mark_encrypted(config, first.key.id)
    log.info("topics %s* are encrypted from now on", config.prefix)


def _plain_processes(config: Config) -> set[str]:
    """The processes whose heartbeats are plain text, and whose leases hold."""
    topic, now_ms = config.topic("heartbeats"), wall_ms()
    since_ms = now_ms - round(LONGEST_LEASE.total_seconds() * 1000)
    until_ms: dict[str, int] = {}
    # Without keys, so that the heartbeats of a process that has just won the race do not count.
    with closing(Reader(config.with_(encryption_key=None), clients.SCANS_TO_THE_END)) as reader:
        for partition in range(_HEARTBEAT_PARTITIONS):
            if (start := reader.first_after(topic, partition, since_ms)) is None:
                continue
            for message in _scan(reader, topic, partition, start):
                with suppress(UndecodableRecord, UnsupportedFormat):
                    beat = codec("Heartbeat").decode(message.value() or b"")
                    if beat["kind"] == "BEAT":
                        end_ms = message.timestamp()[1] + beat["lease_ms"]
                        until_ms[beat["node_id"]] = 0 if beat["mode"] == "STOPPED" else end_ms
    return {name for name, end_ms in until_ms.items() if end_ms > now_ms}


def _existing_keys(config: Config) -> list[StoredKey]:
    keys = read_keys(config)
    if keys is None:
        raise ConfigError(f"topics {config.prefix}* are not encrypted")
    return keys


def check_keys(config: Config) -> list[StoredKey] | None:
    """The data keys, after unwrapping each; None if the installation is not encrypted. Raises
    :class:`KeyUnavailable`.
    """
    keyring = data_keys(config).keyring
    keyring.master_ids()  # read anew
    if (found := read_keys(config)) is None:
        return None
    keys = [each for each in found if not each.is_discarded]
    for each in keys:
        keyring.unwrap_anew(each.key)
    return keys


def rotate_keys(config: Config) -> list[StoredKey]:
    """Wrap all data keys under the current master key, and begin a new one; returns them all.
    Writes nothing unless each can be unwrapped.
    """
    keyring = data_keys(config).keyring
    keyring.master_ids()  # read anew
    keys = [each for each in _existing_keys(config) if not each.is_discarded]
    anew = [replace(each, key=keyring.wrap(keyring.unwrap(each.key))) for each in keys]
    # Oldest first: a process that can unwrap the current key can then unwrap all.
    anew.append(_new_key(keyring, keys[-1].generation + 1))
    _write(config, anew)
    data_keys(config).connect(config)
    return [each for each in _existing_keys(config) if not each.is_discarded]


def discard_key(config: Config, key_id: bytes) -> None:
    """Declare that the installation has no such data key: records that name it count as damaged.
    Raises :class:`ConfigError` if it has.
    """
    if any(each.key.id == key_id and not each.is_discarded for each in _existing_keys(config)):
        raise ConfigError(f"data key {key_id.hex()} exists; only an unknown one can be discarded")
    nothing = WrappedKey(id=key_id, master="", wrapped=b"")
    _write(config, [StoredKey(key=nothing, generation=_DISCARDED, created_at=wall_ms())])
