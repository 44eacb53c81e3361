"""A tier: the interface, and all that its implementations have in common."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from datetime import timedelta
from typing import Self

from headwater.encryption import Keyring, master_of, open_object
from headwater.errors import KeyNotFound, SessionClosed, TooLarge, UnsupportedValue
from headwater.tiers.envelope import MAX_VALUE_BYTES, OVERHEAD_BYTES, is_encrypted, seal, unseal
from headwater.tiers.keys import check_key, storable
from headwater.tiers.store import ByteStore, TierEntry

#: No save takes that long: what is older was left behind.
_INTERRUPTED = timedelta(hours=1)


class Tier:
    """Bytes by key. Safe for use by several threads, and by several processes at once.

    Keys are texts of up to 512 bytes in UTF-8, ``/`` between their segments; values have up to
    64 MiB. Every call raises :class:`SessionClosed` after ``close()``, :class:`Unavailable` where
    trying again can help, :class:`ConfigError` where address, credentials or rights are wrong, and
    :class:`UnsupportedValue` for a key that cannot be one.

    With a ``keyring``, values are encrypted when they are saved. Plain ones stay readable.
    """

    def __init__(self, store: ByteStore, address: str = "", keyring: Keyring | None = None) -> None:
        self.address = address
        """Where other processes find the tier; empty if they cannot, or if that has credentials."""
        self._store = store
        self._keyring = keyring
        self._closed = False

    def save(self, key: str, value: bytes) -> None:
        """Store a value, over the one before; durable on return.

        Whatever happens meanwhile, the key has its old value or the new one. After
        :class:`Unavailable` it may be either. Raises :class:`TooLarge` over 64 MiB.
        """
        if not isinstance(value, bytes):
            raise UnsupportedValue(f"a tier stores bytes, not {type(value).__name__}")
        store = self._open(key)
        if len(value) > MAX_VALUE_BYTES:
            raise TooLarge(f"the value of {key!r}", len(value), MAX_VALUE_BYTES)
        if self._keyring is None or not self._keyring.encrypts:
            store.put(key, seal(key, value))
        else:
            store.put(key, seal(key, self._keyring.seal_object(value, _place(key)), encrypted=True))

    def load(self, key: str) -> bytes:
        """The value that was saved last.

        Raises :class:`KeyNotFound`, and :class:`CorruptData` if what is stored is not what was
        saved. Raises :class:`KeyUnavailable` if it is encrypted with a key that this process lacks.
        """
        return self._value(key, self._sealed(key))

    def load_unchecked(self, key: str) -> bytes:
        """What is stored for a value, even if it is damaged. Raises :class:`KeyNotFound`, and for
        an encrypted value what :meth:`load` raises: no part of damaged ciphertext can be read.
        """
        sealed = self._sealed(key)
        return self._value(key, sealed) if is_encrypted(sealed) else sealed[OVERHEAD_BYTES:]

    @property
    def has_keys(self) -> bool:
        """Whether it was opened with the setting ``encryption_key``."""
        return self._keyring is not None

    @property
    def master_key(self) -> str | None:
        """The id of the master key with which values are saved; None for plain text."""
        return None if self._keyring is None else master_of(self._keyring.seal_object(b"", b""))

    def master_key_of(self, key: str) -> str | None:
        """The id of the master key that a value needs; None for plain text. Needs no key itself.
        Raises :class:`KeyNotFound` and :class:`CorruptData`.
        """
        return _master_in(key, self._sealed(key))

    def reencrypt(self, key: str) -> bool:
        """Save a value again unless it has the current master key, and return whether it was saved.
        No other process may save or delete the key meanwhile. Raises like :meth:`load` and
        :meth:`save`.
        """
        sealed = self._sealed(key)
        if _master_in(key, sealed) == self.master_key:
            return False
        self.save(key, self._value(key, sealed))
        return True

    def _value(self, key: str, sealed: bytes) -> bytes:
        value = unseal(key, sealed)
        return open_object(self._keyring, value, _place(key)) if is_encrypted(sealed) else value

    def _sealed(self, key: str) -> bytes:
        sealed = self._open(key).get(key)
        if sealed is None:
            raise KeyNotFound(f"{self._store.name} holds nothing under {key!r}")
        return sealed

    def delete(self, key: str) -> None:
        """Remove a value; nothing happens where there is none."""
        self._open(key).remove(key)

    def list(self, prefix: str = "") -> Iterator[TierEntry]:
        """The keys that begin with ``prefix``, in the order of their UTF-8 bytes.

        Keys saved or deleted meanwhile may be in it or not. Values are not looked at, so the size
        of an encrypted one is that of its ciphertext.
        """
        self._open()
        if not storable(prefix):
            return
        for entry in self._store.scan(prefix):
            yield replace(entry, size_bytes=max(0, entry.size_bytes - OVERHEAD_BYTES))

    def sweep(self, older_than: timedelta = _INTERRUPTED) -> int:
        """Remove the leftovers of saves whose process died, and return their size in bytes.

        Other calls never see leftovers. ``older_than`` must be longer than any save can take.
        """
        return self._open().sweep(older_than)

    def close(self) -> None:
        """Give up connections. What was saved stays saved."""
        if not self._closed:
            self._closed = True
            self._store.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"Tier({self._store.name})"

    def _open(self, key: str | None = None) -> ByteStore:
        if self._closed:
            raise SessionClosed(f"the tier {self._store.name} was closed; open it again")
        if key is not None:
            check_key(key)
        return self._store


def _place(key: str) -> bytes:
    return b"tier:" + key.encode()


def _master_in(key: str, sealed: bytes) -> str | None:
    value = unseal(key, sealed)
    return master_of(value) if is_encrypted(sealed) else None
