"""Encryption of single values in a process's own files: temporary tables and caches."""

from __future__ import annotations

import hmac
import os

from headwater.config import Config
from headwater.encryption.keys import NONCE_BYTES, SALT_BYTES, DataKey, backend
from headwater.errors import CorruptData

_NONCE = bytes(NONCE_BYTES)  # each value has a subkey of its own


class LocalCipher:
    """Encrypts under ``key``. Without a key, it returns all values as they are."""

    def __init__(self, key: DataKey | None) -> None:
        self._key = key

    def encrypt(self, value: bytes) -> bytes:
        """The bytes to store."""
        if self._key is None:
            return value
        salt = os.urandom(SALT_BYTES)
        return salt + self._key.cipher(salt).encrypt(_NONCE, value, None)

    def decrypt(self, stored: bytes) -> bytes:
        """The value. Raises :class:`CorruptData`."""
        if self._key is None:
            return stored
        try:
            return self._key.cipher(stored[:SALT_BYTES]).decrypt(_NONCE, stored[SALT_BYTES:], None)
        except backend()[1]:
            raise CorruptData("an encrypted value was changed", "authentication") from None

    def blind(self, value: bytes) -> bytes:
        """A stand-in for look-ups: the same for equal values, and of no use without the key."""
        if self._key is None:
            return value
        return hmac.digest(self._key.secret, b"headwater look-up " + value, "sha256")


PLAIN = LocalCipher(None)


def temporary_cipher(config: Config) -> LocalCipher:
    """For data that ends with its process: the key is random, and only in memory."""
    return PLAIN if config.encryption_key is None else LocalCipher(DataKey())
