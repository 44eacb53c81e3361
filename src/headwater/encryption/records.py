"""The envelope of a record's value: ``schemas/Encrypted.avsc``, encoded by hand for speed."""

from __future__ import annotations

import itertools
import os
import struct
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import msgspec

from headwater.encryption.keys import ID_BYTES, NONCE_BYTES, SALT_BYTES, TAG_BYTES, DataKey, backend
from headwater.errors import CorruptData
from headwater.wire.avro import ENCRYPTED, HEADER_BYTES
from headwater.wire.compression import LIMIT_BYTES
from headwater.wire.lz4_formats import compress_block, decompress_block

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

HiddenHeaders = Sequence[tuple[str, bytes | None]]

_SALT_AT = HEADER_BYTES + ID_BYTES
_NONCE_AT = _SALT_AT + SALT_BYTES
_FLAGS_AT = _NONCE_AT + NONCE_BYTES
_LENGTH_AT = _FLAGS_AT + 2
_SHORTEST_BYTES = _LENGTH_AT + 1 + TAG_BYTES
_COMPRESS_FROM_BYTES = 2048  # less gains little, and costs more than encrypting it
_SIZE_BYTES = 4
_KEPT_CIPHERS = 4096

# The time keeps nonces apart even in two copies of a process, as from a snapshot of a machine.
_nonce = struct.Struct(">QI").pack
_with_headers = msgspec.msgpack.Decoder(tuple[bytes, list[tuple[str, bytes | None]]])


def record_place(topic: str, partition: int, key: bytes | None) -> bytes:
    """What a record's ciphertext is bound to. ``topic`` has no prefix, which a mirror changes."""
    return b"%s\0%d\0%s" % (topic.encode(), partition, key or b"")


def data_key_of(value: bytes | None) -> bytes | None:
    """The id of the data key that a stored value names; None for plain text and tombstones."""
    return value[HEADER_BYTES:_SALT_AT] if value and value.startswith(ENCRYPTED) else None


class RecordSealer:
    """Encrypts values with a subkey of its own. Thread-safe."""

    def __init__(self, key: DataKey) -> None:
        salt = os.urandom(SALT_BYTES)
        self._start = ENCRYPTED + key.id + salt
        self._encrypt = key.cipher(salt).encrypt
        self._numbers = itertools.count()

    def seal(self, value: bytes, place: bytes, headers: HiddenHeaders = ()) -> bytes:
        """The envelope of a value and of ``headers``: at most 68 bytes more than a value alone."""
        if headers:
            value = msgspec.msgpack.encode((value, headers))
        is_compressed = False
        if len(value) >= _COMPRESS_FROM_BYTES:  # the producer cannot compress ciphertext
            block = compress_block(value)
            if is_compressed := len(block) + _SIZE_BYTES < len(value):
                value = len(value).to_bytes(_SIZE_BYTES) + block
        flags = (b"\1" if is_compressed else b"\0") + (b"\1" if headers else b"\0")
        nonce = _nonce(time.time_ns(), next(self._numbers) & 0xFFFFFFFF)
        ciphertext = self._encrypt(nonce, value, flags + place)
        return b"".join((self._start, nonce, flags, _avro_length(len(ciphertext)), ciphertext))


def _avro_length(length: int) -> bytes:
    encoded, left = bytearray(), length << 1
    while left > 0x7F:
        encoded.append(left & 0x7F | 0x80)
        left >>= 7
    encoded.append(left)
    return bytes(encoded)


class RecordOpener:
    """Decrypts envelopes. ``find`` gives the proven data key of an id, or raises. Thread-safe."""

    def __init__(self, find: Callable[[bytes], DataKey]) -> None:
        self._find = find
        self._ciphers: dict[bytes, AESGCM] = {}

    def open(self, envelope: bytes, place: bytes) -> tuple[bytes, HiddenHeaders]:
        """The value and the headers in an envelope. Raises what ``find`` does, and
        :class:`CorruptData` for one that was changed or moved.
        """
        if len(envelope) < _SHORTEST_BYTES:
            raise CorruptData("an encrypted record is cut off", "envelope")
        cipher = self._ciphers.get(envelope[:_NONCE_AT]) or self._derive(envelope)
        at = _LENGTH_AT  # the tag proves the length
        while envelope[at] > 0x7F and at < _LENGTH_AT + 4:
            at += 1
        nonce, flags = envelope[_NONCE_AT:_FLAGS_AT], envelope[_FLAGS_AT:_LENGTH_AT]
        try:
            value = cipher.decrypt(nonce, envelope[at + 1 :], flags + place)
        except backend()[1]:
            raise CorruptData(
                "an encrypted record was changed, or moved from another place", "authentication"
            ) from None
        try:
            if flags[0]:
                size_bytes = min(int.from_bytes(value[:_SIZE_BYTES]), LIMIT_BYTES)
                value = decompress_block(value[_SIZE_BYTES:], size_bytes)
            return _with_headers.decode(value) if flags[1] else (value, ())
        except (ValueError, msgspec.DecodeError) as error:
            raise CorruptData(f"an encrypted record is malformed: {error}", "envelope") from None

    def _derive(self, envelope: bytes) -> AESGCM:
        cipher = self._find(envelope[HEADER_BYTES:_SALT_AT]).cipher(envelope[_SALT_AT:_NONCE_AT])
        if len(self._ciphers) >= _KEPT_CIPHERS:
            self._ciphers = {}
        self._ciphers[envelope[:_NONCE_AT]] = cipher
        return cipher
