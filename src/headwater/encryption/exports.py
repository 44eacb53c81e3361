"""Encrypted checkpoint files: exports and emergency checkpoints.

::

    "HWCKPT04" "ENCR" | the plain file as a sealed object | SHA-256 of everything before

Format 3 refuses the number as too new. The digest covers only ciphertext, so damage is detected
without a key. People rename these files, so the ciphertext is not bound to a name.
"""

from __future__ import annotations

from hashlib import sha256

from headwater.encryption import Keyring, open_object
from headwater.errors import CorruptData

_MAGIC = b"HWCKPT04ENCR"
_PLACE = b"checkpoint file"
_DIGEST_BYTES = 32


def encrypt_export(keyring: Keyring | None, data: bytes) -> bytes:
    """The file to write for an encoded checkpoint; without encryption, ``data`` itself."""
    if keyring is None or not keyring.encrypts:
        return data
    body = _MAGIC + keyring.seal_object(data, _PLACE)
    return body + sha256(body).digest()


def decrypt_export(keyring: Keyring | None, data: bytes) -> bytes:
    """The plain form of any checkpoint file. Raises :class:`KeyUnavailable` and
    :class:`CorruptData`.
    """
    if not data.startswith(_MAGIC):
        return data
    body, digest = data[:-_DIGEST_BYTES], data[-_DIGEST_BYTES:]
    if sha256(body).digest() != digest:
        raise CorruptData(
            "invalid checkpoint file: the content does not match the checksum", "checksum"
        )
    return open_object(keyring, body[len(_MAGIC) :], _PLACE)
