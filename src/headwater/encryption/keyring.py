"""A process's master keys, and the envelope of objects, which opens with a master key alone.

::

    magic (7 bytes) | version (1) | data key id (8) | salt (16) | lengths of the next two (1, 2)
    | master key id | wrapped data key | CRC-32 of all this (4) | ciphertext and tag

The checksum tells a damaged header from one that names a key which this process lacks.
"""

from __future__ import annotations

import logging
import math
import os
import struct
import time
import zlib
from collections.abc import Callable

from headwater.concurrency.locks import SafeLock
from headwater.config import Config
from headwater.diagnostics.text import Throttle, error_text
from headwater.encryption.keys import (
    NONCE_BYTES,
    SALT_BYTES,
    TAG_BYTES,
    DataKey,
    MasterKey,
    WrappedKey,
    backend,
    without_keys,
)
from headwater.encryption.sources import key_source
from headwater.errors import CorruptData, KeyUnavailable, UnsupportedFormat

log = logging.getLogger("headwater.encryption")

DECRYPT_ONLY = "decrypt-only:"
"""Begins the setting of a process that reads ciphertext and writes plain text."""
RETRY_S = 1.0
"""For so long a key that was missing is not asked for again."""
_RELOAD_S = 60.0
_KEPT_KEYS = 4096

_MAGIC, _VERSION = b"\x89HWENC\n", 1
_HEADER = struct.Struct(">7sB8s16sBH")
_CRC_BYTES = 4
_MAX_WRAPPED_BYTES = 3000
_NONCE = bytes(NONCE_BYTES)  # each object has a subkey of its own
OBJECT_OVERHEAD_BYTES = _HEADER.size + 255 + _MAX_WRAPPED_BYTES + _CRC_BYTES + TAG_BYTES
"""The most that sealing adds to an object; 129 bytes with a master key that the process holds."""


class Keyring:
    """The master keys of one setting. Thread-safe. They are read when first needed, and again when
    one is missing; every method may raise :class:`KeyUnavailable`.

    ``encrypts`` is False if the process is to write plain text.
    """

    def __init__(self, setting: str) -> None:
        backend()
        self.encrypts = not setting.startswith(DECRYPT_ONLY)
        self._source = key_source(setting.removeprefix(DECRYPT_ONLY))
        self._masters: list[MasterKey] = []
        self._loaded_s = -math.inf
        self._trusted: set[str] = set()
        self._last_trusted: MasterKey | None = None
        self._warnings = Throttle(_RELOAD_S)
        self._lock = SafeLock()
        self._unwrapped: dict[bytes, DataKey] = {}
        self._failures: dict[WrappedKey, tuple[float, str]] = {}
        self._for_objects: tuple[DataKey, WrappedKey] | None = None

    def master_ids(self) -> list[str]:
        """The ids of the master keys as their source has them now, the current one first."""
        return [master.id for master in self._reload()]

    def wrap(self, key: DataKey) -> WrappedKey:
        """A data key under the current master key, after proving that it can be unwrapped."""
        return self._wrap(key, (self._masters or self._reload())[0])

    def _wrap(self, key: DataKey, master: MasterKey) -> WrappedKey:
        wrapped = _ask(master, master.wrap, key.secret)
        if len(wrapped) > _MAX_WRAPPED_BYTES or _ask(master, master.unwrap, wrapped) != key.secret:
            raise KeyUnavailable(
                f"master key {master.id} must unwrap what it has wrapped, and wrap into at most "
                f"{_MAX_WRAPPED_BYTES:,} bytes"
            )
        return WrappedKey(id=key.id, master=master.id, wrapped=wrapped)

    def unwrap(self, stored: WrappedKey) -> DataKey:
        """A data key, proven by its id. It is remembered, also if its master key is withdrawn."""
        if (key := self._unwrapped.get(stored.id)) is not None:
            return key
        with self._lock:
            if (key := self._unwrapped.get(stored.id)) is not None:
                return key
            failed_s, reason = self._failures.get(stored, (-math.inf, ""))
            if time.monotonic() - failed_s < RETRY_S:
                raise KeyUnavailable(reason)
            if len(self._unwrapped) + len(self._failures) > _KEPT_KEYS:
                self._unwrapped, self._failures = {}, {}
            try:
                key = self._unwrapped[stored.id] = self.unwrap_anew(stored)
            except KeyUnavailable as error:
                self._failures[stored] = time.monotonic(), str(error)
                raise
            return key

    def unwrap_anew(self, stored: WrappedKey) -> DataKey:
        """As :meth:`unwrap`, by the master key even if the data key is remembered."""
        master = self._master(stored.master)
        try:
            key = DataKey(_ask(master, master.unwrap, stored.wrapped))
            if key.id != stored.id:
                raise KeyUnavailable(f"master key {master.id} gave a wrong data key")
        except KeyUnavailable:
            self._masters = []  # its source may have a better one next time
            raise
        self._trusted.add(master.id)
        return key

    def seal_object(self, data: bytes, place: bytes) -> bytes:
        """``data`` encrypted, and bound to ``place``; as it is, unless the keyring ``encrypts``."""
        if not self.encrypts:
            return data
        key, stored = self._object_key()
        salt, master = os.urandom(SALT_BYTES), stored.master.encode()
        header = _HEADER.pack(_MAGIC, _VERSION, key.id, salt, len(master), len(stored.wrapped))
        header += master + stored.wrapped
        header += zlib.crc32(header).to_bytes(_CRC_BYTES)
        return header + key.cipher(salt).encrypt(_NONCE, data, header + place)

    def _object_key(self) -> tuple[DataKey, WrappedKey]:
        """One data key for all objects of this process, until the current master key changes."""
        with self._lock:
            known = self._for_objects
            if time.monotonic() - self._loaded_s > _RELOAD_S:
                try:
                    self._reload()
                except KeyUnavailable as error:
                    if known is None:
                        raise
                    self._loaded_s = time.monotonic()
                    log.warning("%s; continuing with master key %s", error, known[1].master)
            master = self._trusted_master()
            if known is None or master.id != known[1].master:
                key = DataKey()
                known = self._for_objects = key, self._wrap(key, master)
                self._unwrapped[key.id] = key
            return known

    def _trusted_master(self) -> MasterKey:
        """The current master key, unless it came without any key that was known and has unwrapped
        nothing. That is no rotation but a mistake, and a backup must not come to depend on it.
        """
        for first in self._masters[:1]:
            if first.id in self._trusted:
                self._last_trusted = first
            elif self._last_trusted is not None and self._warnings.allow() is not None:
                log.warning(
                    "encryption_key has only unknown master keys; continuing with master key %s",
                    self._last_trusted.id,
                )
        assert self._last_trusted is not None
        return self._last_trusted

    def _master(self, name: str) -> MasterKey:
        masters = self._masters
        if all(each.id != name for each in masters):
            masters = self._reload()
        for each in masters:
            if each.id == name:
                return each
        raise KeyUnavailable(
            f"the data needs master key {name}, but encryption_key has only "
            f"{', '.join(each.id for each in masters)}; add that key"
        )

    def _reload(self) -> list[MasterKey]:
        with self._lock:
            self._masters = masters = self._source()
            self._loaded_s = time.monotonic()
            ids = {each.id for each in masters}
            if self._last_trusted is None or not ids.isdisjoint(self._trusted):
                self._trusted |= ids
                self._last_trusted = masters[0]
            return masters


def _ask(master: MasterKey, method: Callable[[bytes], bytes], argument: bytes) -> bytes:
    try:
        return bytes(memoryview(method(argument)))
    except Exception as error:  # noqa: BLE001 - a key management service's client raises anything
        cause = without_keys(error_text(error))
        raise KeyUnavailable(f"master key {master.id} cannot be used: {cause}") from None


_keyrings: dict[str, Keyring] = {}
# A lock may have been held, and the client of a key management service has connections.
os.register_at_fork(after_in_child=_keyrings.clear)


def keyring_of(config: Config) -> Keyring | None:
    """The process's keyring for a configuration; None without the setting ``encryption_key``.
    Raises :class:`ConfigError` for a setting of no known form, or without the extra.
    """
    setting = config.encryption_key
    if setting is None:
        return None
    return _keyrings.get(setting) or _keyrings.setdefault(setting, Keyring(setting))


def open_object(keyring: Keyring | None, stored: bytes, place: bytes) -> bytes:
    """What was sealed for ``place``; plain data as it is. Raises :class:`KeyUnavailable`, and
    :class:`CorruptData` only for a damaged header or under a data key that is proven right.
    """
    if not stored.startswith(_MAGIC):
        return stored
    wrapped, salt, size = _read_header(stored)
    if keyring is None:
        raise KeyUnavailable(
            f"the data is encrypted under master key {wrapped.master}; set HEADWATER_ENCRYPTION_KEY"
        )
    cipher = keyring.unwrap(wrapped).cipher(salt)
    try:
        return cipher.decrypt(_NONCE, memoryview(stored)[size:], stored[:size] + place)
    except backend()[1]:
        raise CorruptData(
            "an encrypted object was changed, or moved from another place", "authentication"
        ) from None


def master_of(stored: bytes) -> str | None:
    """The id of the master key that an object needs; None for plain data. Its first
    :data:`OBJECT_OVERHEAD_BYTES` are enough. Raises :class:`CorruptData` for a damaged header.
    """
    return _read_header(stored)[0].master if stored.startswith(_MAGIC) else None


def _read_header(stored: bytes) -> tuple[WrappedKey, bytes, int]:
    """The data key, the salt, and the header's size."""
    if len(stored) < _HEADER.size:
        raise CorruptData("the header of an encrypted object is cut off", "envelope")
    _, version, key_id, salt, name_bytes, wrapped_bytes = _HEADER.unpack_from(stored)
    if version > _VERSION:
        raise UnsupportedFormat(f"an encrypted object of version {version}: upgrade headwater")
    middle = _HEADER.size + name_bytes
    end = middle + wrapped_bytes
    if stored[end : end + _CRC_BYTES] != zlib.crc32(stored[:end]).to_bytes(_CRC_BYTES):
        raise CorruptData("the header of an encrypted object is damaged", "envelope")
    master = stored[_HEADER.size : middle].decode(errors="replace")
    return WrappedKey(id=key_id, master=master, wrapped=stored[middle:end]), salt, end + _CRC_BYTES
