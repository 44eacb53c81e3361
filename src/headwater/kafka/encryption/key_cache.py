"""The data keys that a process has read and unwrapped.

Kafka clients depend on this module, so it is given its reader.
"""

from __future__ import annotations

import logging
import math
import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from datetime import timedelta

from confluent_kafka import Message

from headwater.concurrency.locks import SafeLock
from headwater.config import Config
from headwater.encryption import DataKey, Keyring, WrappedKey, keyring_of
from headwater.encryption.keyring import RETRY_S
from headwater.encryption.records import RecordOpener, RecordSealer
from headwater.errors import (
    ConfigError,
    CorruptData,
    HeadwaterError,
    KeyUnavailable,
    UndecodableRecord,
)
from headwater.kafka.consume.scanner import Scanner
from headwater.kafka.headers import first_data_key
from headwater.wire import codec

log = logging.getLogger("headwater.encryption")

_REFRESH_S = 60.0
_LOOK_UP_TIMEOUT = timedelta(seconds=5)  # consumers and the end of the program wait for a look-up
DISCARDED, FIRST = 0, 1

NewScanner = Callable[[Config], Scanner]


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredKey:
    """A record of the topic ``keys``; see ``schemas/DataKey.avsc``."""

    key: WrappedKey
    generation: int
    created_at: int

    @property
    def is_discarded(self) -> bool:
        """Whether it only says that there is no such key."""
        return self.generation == DISCARDED


def scan_keys(config: Config, new_scanner: NewScanner) -> list[StoredKey] | None:
    """The data keys in order, the current one last; None if the installation is not encrypted.
    Raises :class:`KeyUnavailable` if the topic has lost them.
    """
    with closing(new_scanner(config)) as reader:
        first = first_data_key(list(_scan(reader, config.topic("layout"))))
        if first is None:
            return None
        newest = {each.key.id: each for each in _decoded(_scan(reader, config.topic("keys")))}
    if first not in newest:
        raise KeyUnavailable(
            f"{config.topic('keys')} lacks the data key {first.hex()}. If that topic was deleted, "
            "copy it back from a mirror, or restore a backup under another prefix"
        )
    keys = [each for each in newest.values() if each.generation != FIRST or each.key.id == first]
    return sorted(keys, key=lambda each: (each.generation, each.key.id))


def _scan(reader: Scanner, topic: str) -> Iterator[Message]:
    for batch in reader.scan(topic, 0, None):
        yield from batch


def _decoded(messages: Iterable[Message]) -> Iterator[StoredKey]:
    for message in messages:
        with suppress(UndecodableRecord):
            found = codec("DataKey").decode(message.value() or b"")
            key = WrappedKey(id=found["key_id"], master=found["master"], wrapped=found["wrapped"])
            yield StoredKey(key=key, generation=found["generation"], created_at=found["created_at"])


class DataKeys:
    """What a process knows of one installation's data keys. Thread-safe."""

    def __init__(self, config: Config, keyring: Keyring, new_scanner: NewScanner) -> None:
        self.keyring = keyring
        self.opener = RecordOpener(self._find)
        self._config, self._new_scanner = config, new_scanner
        self._stored: dict[bytes, StoredKey] = {}
        self._sealer: RecordSealer | None = None
        self._lock = SafeLock()
        self._due_s = math.inf
        self._failures: dict[bytes, tuple[float, str]] = {}

    def connect(self, config: Config) -> bool:
        """Load the current data key; False if the installation has none."""
        self._config = config.with_(read_timeout=min(config.read_timeout, _LOOK_UP_TIMEOUT))
        return self._load(config)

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

    def lasting_secret(self, purpose: bytes) -> bytes:
        """A secret that all processes share. It derives from the first data key, so a rotation does
        not change it.
        """
        if not self._stored:
            self._load_existing()
        first = next(each for each in self._stored.values() if each.generation == FIRST)
        return self.keyring.unwrap(first.key).secret_for(purpose)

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
            keys = scan_keys(config, self._new_scanner)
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


def cached_keys(config: Config, new_scanner: NewScanner) -> DataKeys:
    """The process's data keys for a configuration. Raises :class:`ConfigError` without the setting
    ``encryption_key``.
    """
    keyring = keyring_of(config)
    if keyring is None:
        raise ConfigError("no master key is configured: set HEADWATER_ENCRYPTION_KEY")
    name = config.bootstrap_servers, config.prefix, keyring
    return _known.get(name) or _known.setdefault(name, DataKeys(config, keyring, new_scanner))
