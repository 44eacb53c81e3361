"""Master keys, which wrap data keys, and data keys, from which the keys of ciphertexts derive."""

from __future__ import annotations

import base64
import hmac
import os
import re
from dataclasses import dataclass
from functools import cache
from typing import TYPE_CHECKING, Protocol, runtime_checkable

from headwater.diagnostics.text import install_hint
from headwater.errors import ConfigError

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

KEY_BYTES, ID_BYTES, SALT_BYTES, NONCE_BYTES, TAG_BYTES = 32, 8, 16, 12, 16

_HEX = re.compile(r"[0-9a-fA-F]{64}")
_BASE64 = re.compile(r"[A-Za-z0-9+/_-]{43}=?")


@cache
def backend() -> tuple[type[AESGCM], type[Exception]]:
    """The cipher, and its error for a wrong tag. Raises :class:`ConfigError` without the extra."""
    try:
        from cryptography.exceptions import InvalidTag
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM
    except ImportError as error:
        raise ConfigError(f"encryption needs an extra: {install_hint('encryption')}") from error
    return AESGCM, InvalidTag


@runtime_checkable
class MasterKey(Protocol):
    """A key that may never leave its key management service. ``id`` names it for good, in up to 255
    bytes, and is stored readable. Both methods may raise anything, and need their own timeouts.

    Set ``encryption_key`` to a ``module:function`` that returns such an object. A process unwraps
    each data key once, and reads wait for that call. With boto3's client for AWS KMS::

        class KmsKey:
            def __init__(self, client, arn):
                self.client, self.id = client, arn

            def wrap(self, data_key):
                return self.client.encrypt(KeyId=self.id, Plaintext=data_key)["CiphertextBlob"]

            def unwrap(self, wrapped):
                return self.client.decrypt(KeyId=self.id, CiphertextBlob=wrapped)["Plaintext"]
    """

    @property
    def id(self) -> str:
        """The key's name."""

    def wrap(self, data_key: bytes) -> bytes:
        """Encrypt 32 bytes into at most 3,000."""

    def unwrap(self, wrapped: bytes) -> bytes:
        """Decrypt what :meth:`wrap` returned."""


class LocalMasterKey:
    """A master key that this process holds."""

    def __init__(self, secret: bytes) -> None:
        self.id = _derive(secret, b"master key id")[:ID_BYTES].hex()
        self._cipher = backend()[0](_derive(secret, b"wrapping"))

    def wrap(self, data_key: bytes) -> bytes:
        """A random nonce and the ciphertext."""
        nonce = os.urandom(NONCE_BYTES)
        return nonce + self._cipher.encrypt(nonce, data_key, None)

    def unwrap(self, wrapped: bytes) -> bytes:
        """The data key."""
        return self._cipher.decrypt(wrapped[:NONCE_BYTES], wrapped[NONCE_BYTES:], None)


class DataKey:
    """A random key. Its ``id`` derives from it, and so proves that it was unwrapped correctly."""

    __slots__ = ("id", "secret")

    def __init__(self, secret: bytes | None = None) -> None:
        self.secret = os.urandom(KEY_BYTES) if secret is None else secret
        self.id = _derive(self.secret, b"data key id")[:ID_BYTES]

    def cipher(self, salt: bytes) -> AESGCM:
        """The cipher of one writer or object: with a subkey each, their nonces cannot collide."""
        return backend()[0](_derive(self.secret, b"subkey " + salt))

    def secret_for(self, purpose: bytes) -> bytes:
        """A secret for keyed hashes, which reveals nothing about this key."""
        return _derive(self.secret, b"hashing " + purpose)


@dataclass(frozen=True, slots=True, kw_only=True)
class WrappedKey:
    """A data key as it is stored: its id, the id of its master key, and the ciphertext."""

    id: bytes
    master: str
    wrapped: bytes


def new_key() -> str:
    """A random master key, as the setting and a key file take it."""
    return base64.b64encode(os.urandom(KEY_BYTES)).decode()


def parse_keys(text: str) -> list[bytes] | None:
    """The keys in a text, in base64 or hex, between commas or spaces; ``#`` begins a comment. None
    if it has no key, or anything else.
    """
    words = re.findall(r"[^\s,]+", re.sub(r"#.*", "", text))
    keys = [key for word in words if (key := _parse_key(word)) is not None]
    return keys if keys and len(keys) == len(words) else None


def _parse_key(word: str) -> bytes | None:
    if _HEX.fullmatch(word):
        return bytes.fromhex(word)
    standard = word[:43].replace("-", "+").replace("_", "/")  # either alphabet is accepted
    return base64.b64decode(standard + "=") if _BASE64.fullmatch(word) else None


def without_keys(text: str) -> str:
    """A text without the words that may be keys."""
    return re.sub(r"[A-Za-z0-9+/_-]{40,}=?", _hidden, text)


def _hidden(found: re.Match[str]) -> str:
    word = found[0]
    is_random = _HEX.search(word) or len(re.findall("[A-Z]", word)) > 4
    return "***" if is_random else word


def _derive(secret: bytes, purpose: bytes) -> bytes:
    return hmac.digest(secret, b"headwater " + purpose, "sha256")
