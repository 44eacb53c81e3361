"""The seal that every stored value carries, and what it takes to break it.

::

    magic "HWTV" | version (1 byte) | length of the value (8) | SHA-256 (32) | value

The digest covers the key as well, so a value that turns up under another key is as corrupt as one
whose bytes have changed.

In version 2 the value is ciphertext, and the digest also covers the version. So damage is found
without a key and never mistaken for a missing one, and format 3 refuses the value as too new.
"""

from __future__ import annotations

import hashlib
import struct

from headwater.errors import CorruptData, UnsupportedFormat

MAX_VALUE_BYTES = 64 << 20
"""The largest value that a tier takes, 64 MiB."""

_MAGIC = b"HWTV"
_PLAIN, _ENCRYPTED = 1, 2
_HEADER = struct.Struct(">4sBQ32s")
#: How much longer a sealed value is than the value.
OVERHEAD_BYTES = _HEADER.size


def seal(key: str, value: bytes, *, encrypted: bool = False) -> bytes:
    """The bytes to store for a value, which is ciphertext if ``encrypted``."""
    version = _ENCRYPTED if encrypted else _PLAIN
    return _HEADER.pack(_MAGIC, version, len(value), _digest(key, value, version)) + value


def is_encrypted(sealed: bytes) -> bool:
    """Whether the seal says that its value is ciphertext."""
    return sealed.startswith(_MAGIC + bytes([_ENCRYPTED]))


def unseal(key: str, sealed: bytes) -> bytes:
    """The value. Raises :class:`CorruptData` unless it is what was sealed for this key, and
    :class:`UnsupportedFormat` for a seal of a later version.
    """
    if len(sealed) < OVERHEAD_BYTES:
        raise _corrupt(key, "envelope", f"{len(sealed)} bytes are too few to be a stored value")
    magic, version, length, digest = _HEADER.unpack_from(sealed)
    if magic != _MAGIC:
        raise _corrupt(key, "envelope", "it does not begin as a stored value does")
    if version > _ENCRYPTED:
        raise UnsupportedFormat(
            f"the stored value of {key!r} has a seal of version {version}, and this Headwater "
            f"knows {_ENCRYPTED}; upgrade it"
        )
    if version < _PLAIN:
        raise _corrupt(key, "envelope", f"no seal ever had version {version}")
    value = sealed[OVERHEAD_BYTES:]
    if len(value) != length:
        raise _corrupt(key, "length", f"{len(value):,} of {length:,} bytes are there")
    if _digest(key, value, version) != digest:
        raise _corrupt(key, "checksum", "its bytes were changed")
    return value


def _digest(key: str, value: bytes, version: int) -> bytes:
    name = key.encode() + (b"" if version == _PLAIN else bytes([0, version]))
    digest = hashlib.sha256(len(name).to_bytes(4, "big") + name)
    digest.update(value)
    return digest.digest()


def _corrupt(key: str, check: str, what: str) -> CorruptData:
    return CorruptData(f"the stored value of {key!r} is corrupt: {what}", check)
