"""The hash chain over each agent's records, and the partition that holds it.

A record's digest is ``SHA-256(schema fingerprint, Avro body)`` over stored bytes, never re-encoded
ones. It excludes the framing, key, headers and timestamps, so copies have the same hashes.

- The chain hash after a record with ``prev`` is the record's digest. It covers ``prev``, the hash
  before the record, and so all records before it.
- A claim extends any head and has no ``prev``. The hash after it is ``SHA-256(tag, head, digest)``.
"""

from __future__ import annotations

from functools import lru_cache
from hashlib import sha256
from struct import unpack_from

_LINK = b"headwater.chain.v1\0"
_GENESIS = b"headwater.genesis.v1\0"

HASH_BYTES = 32
NO_RECORD = bytes(HASH_BYTES)
"""The ``record`` of a head whose last record does not exist, or is not known."""


def genesis_hash(agent_id: str) -> bytes:
    """The chain hash before an agent's first record, 32 bytes."""
    return sha256(_GENESIS + agent_id.encode()).digest()


def record_digest(value: bytes) -> bytes:
    """The digest of a stored value, without Avro's two marker bytes. Unless the record is a claim,
    this is also the chain hash after it.
    """
    return sha256(value[2:]).digest()


def hash_after_claim(head: bytes, digest: bytes) -> bytes:
    """The chain hash after a claim with ``digest`` extends ``head``."""
    return sha256(_LINK + head + digest).digest()


@lru_cache(4096)
def partition_of(key: bytes, partitions: int) -> int:
    """Kafka's default partition of ``key``: murmur2, sign bit cleared, modulo ``partitions``.

    Source: ``org.apache.kafka.common.utils.Utils.murmur2``.
    """
    return (_murmur2(key) & 0x7FFFFFFF) % partitions


def _murmur2(data: bytes) -> int:
    """32-bit MurmurHash2. The names ``m``, ``h`` and ``k`` are those of Kafka's implementation."""
    m, mask = 0x5BD1E995, 0xFFFFFFFF
    words_end = len(data) & ~3
    h = _mix_words(data[:words_end], len(data))
    rest = data[words_end:]
    if rest:
        h = (h ^ int.from_bytes(rest, "little")) * m & mask
    h = (h ^ (h >> 13)) * m & mask
    return h ^ (h >> 15)


@lru_cache(16)  # the search for an inbox's id tries keys that differ only at the end
def _mix_words(words: bytes, length: int) -> int:
    m, mask = 0x5BD1E995, 0xFFFFFFFF
    h = (0x9747B28C ^ length) & mask
    for word in unpack_from(f"<{len(words) >> 2}I", words):
        k = word * m & mask
        h = (h * m ^ (k ^ (k >> 24)) * m) & mask
    return h
