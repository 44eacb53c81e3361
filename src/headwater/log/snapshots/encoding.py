"""Snapshots and index entries with their bytes: fast Avro encoders, decoders and field offsets.

Commits write one of each for every changed agent. These encoders take a sixth of fastavro's time;
the bytes are equal, which a test verifies field by field. Another one compares what the decoders
and fastavro make of damaged bytes.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Any

import msgspec

from headwater.log.fold import Head
from headwater.log.records import encode_long as _long
from headwater.wire import HEADER_BYTES, codec

_NULL, _SOME = b"\x00", b"\x02"
_BOOLEAN = (b"\x00", b"\x01")
_KINDS = {"FULL": b"\x00", "INCREMENTAL": b"\x02"}
_CODECS = {"none": b"\x00", "gzip": b"\x02", "lz4": b"\x04", "snappy": b"\x06"}

_LONG = rb"[\x80-\xff]*[\x00-\x7f]"
# from and to version, size
_REST_OF_POINTER = re.compile(_LONG * 3)
# kind, from and to version, from and to hash, sequence, epoch, nonce
_TO_EVENTS_OFFSET = re.compile(
    rb"[\x00-\x7f]%b%b.{64}%b%b(?:\x00|\x02.{16})(?=%b)" % ((_LONG,) * 5), re.DOTALL
)
# created_at, change_count, inapplicable, state hash, checksum, codec, both sizes
_TO_CHUNKS = re.compile(
    rb"%b%b%b(?:\x00|\x02.{32}).{32}[\x00-\x7f]%b%b" % ((_LONG,) * 5), re.DOTALL
)
# sequence, version, hash, record, deleted, updated_at, snapshot hash
_TO_POINTERS = re.compile(rb"%b%b.{64}[\x00\x01]%b.{32}" % ((_LONG,) * 3), re.DOTALL)
_NONCE = re.compile(rb"%b(?:\x00|\x02.{16})" % _LONG, re.DOTALL)


class Pointer(msgspec.Struct, frozen=True):
    """The location of a snapshot; offset and versions as in ``SnapshotIndex``, size in bytes."""

    offset: int
    from_version: int
    to_version: int
    size: int


class IndexEntry(msgspec.Struct, frozen=True):
    """An agent's head and the chain of snapshots that leads to its version. Fields as in
    ``schemas/SnapshotIndex.avsc``.
    """

    head: Head
    snapshot_hash: bytes
    snapshots: tuple[Pointer, ...]
    checkpoint_version: int = 0
    checkpoint_at: int = 0
    prev: bytes | None = None
    changed_fields: tuple[int, ...] = ()


class Snapshot(msgspec.Struct, frozen=True, dict=True):
    """A snapshot; fields as in ``schemas/Snapshot.avsc``. The payload is whole and uncompressed.

    Its ``__dict__`` notes whether the checksum is known to match, see ``snapshots.check_payload``.
    """

    snapshot_id: str
    agent_id: str
    kind: str
    from_version: int
    to_version: int
    from_hash: bytes
    to_hash: bytes
    sequence: int
    epoch: int
    nonce: bytes | None
    events_offset: int
    session_id: str
    request_id: str | None
    node_id: str
    created_at: int
    change_count: int
    inapplicable: int
    state_hash: bytes | None
    checksum: bytes
    payload: bytes
    previous: tuple[Pointer, ...] = ()


def _bytes(value: bytes) -> bytes:
    return _long(len(value)) + value


# Ids of sessions, nodes and agents repeat.
@lru_cache(8192)
def _text(value: str) -> bytes:
    return _bytes(value.encode())


# Times and offsets repeat within a commit.
_known = lru_cache(8192)(_long)


def _optional(value: bytes | None) -> bytes:
    return _NULL if value is None else _SOME + value


def _optional_text(value: str | None) -> bytes:
    return _NULL if value is None else _SOME + _text(value)


def pointers(items: Sequence[Pointer]) -> bytes:
    """An array of pointers."""
    if not items:
        return _NULL
    parts = [_long(len(items))]
    for item in items:
        parts += (
            _long(item.offset),
            _long(item.from_version),
            _long(item.to_version),
            _long(item.size),
        )
    parts.append(_NULL)
    return b"".join(parts)


def _longs(items: Sequence[int]) -> bytes:
    if not items:
        return _NULL
    return b"".join((_long(len(items)), *map(_long, items), _NULL))


def index_entry(entry: IndexEntry) -> bytes:
    """The value of an index record."""
    head = entry.head
    return b"".join(
        (
            codec("SnapshotIndex").header,
            _text(head.agent_id),
            _long(head.epoch),
            _optional(head.nonce),
            _text(head.node_id),
            head.incarnation,
            _known(head.lease_ms),
            _text(head.session_id),
            _optional_text(head.request_id),
            _long(head.sequence),
            _long(head.version),
            head.hash,
            head.record,
            _BOOLEAN[head.deleted],
            _long(head.updated_at),
            entry.snapshot_hash,
            pointers(entry.snapshots),
            _long(entry.checkpoint_version),
            _known(entry.checkpoint_at),
            _optional(entry.prev),
            _longs(entry.changed_fields),
        )
    )


def snapshot(
    found: Snapshot,
    *,
    how: str,
    original_size: int,
    compressed_size: int,
    chunks: Sequence[int],
    previous: Sequence[Pointer],
    payload: bytes,
) -> bytes:
    """The value of a snapshots record."""
    return b"".join(
        (
            codec("Snapshot").header,
            _bytes(found.snapshot_id.encode()),
            _text(found.agent_id),
            _KINDS[found.kind],
            _long(found.from_version),
            _long(found.to_version),
            found.from_hash,
            found.to_hash,
            _long(found.sequence),
            _long(found.epoch),
            _optional(found.nonce),
            _known(found.events_offset),
            _text(found.session_id),
            _optional_text(found.request_id),
            _text(found.node_id),
            _known(found.created_at),
            _long(found.change_count),
            _long(found.inapplicable),
            _optional(found.state_hash),
            found.checksum,
            _CODECS[how],
            _long(original_size),
            _long(compressed_size),
            _longs(chunks),
            pointers(previous),
            _long(len(payload)),
            payload,
        )
    )


def read_snapshot(value: bytes) -> tuple[Any, ...]:
    """The fields of a snapshots record in the schema's order, pointers as tuples.

    Raises :class:`UndecodableRecord`.
    """
    schema = codec("Snapshot")
    if value.startswith(schema.header):
        # Other writers may encode the same record in other bytes. Of a broken one, fastavro says
        # what is wrong.
        with suppress(LookupError, ValueError):
            return snapshot_fields(value)
    record = schema.decode(value)
    record["previous"] = [tuple(pointer.values()) for pointer in record["previous"]]
    return tuple([record[field["name"]] for field in schema.schema["fields"]])


def hashes_at(value: bytes) -> int:
    """Where a snapshots record has ``from_hash`` and ``to_hash``. Raises LookupError or ValueError
    for some of the other bytes.
    """
    at = _after_text(value, _after_text(value, HEADER_BYTES))
    return _after_longs(value, at + 1, 2)


def made_at(value: bytes, hashes: int) -> tuple[int, int]:
    """``created_at`` and ``inapplicable`` of a snapshots record with its hashes there. Raises as
    :func:`hashes_at`.
    """
    at = _after_longs(value, hashes + 64, 2)  # sequence, epoch
    at = _after_longs(value, at + (17 if _IS_SOME[value[at]] else 1), 1)  # nonce, events_offset
    created_at, at = _long_at(value, _after_text(value, _after_request(value, at)))  # node_id
    return created_at, _long_at(value, _after_longs(value, at, 1))[0]  # change_count


def offsets_in_snapshot(value: bytes) -> tuple[int, int, int]:
    """Where ``events_offset`` begins and ends in a snapshots record, and where ``chunks`` begin,
    which ``previous`` follows. Raises as :func:`hashes_at`.
    """
    at = _after_text(value, _after_text(value, _after_header(value, "Snapshot")))
    begin = _after(_TO_EVENTS_OFFSET, value, at)
    end = _after_longs(value, begin, 1)
    at = _after_text(value, _after_request(value, end))  # node_id
    return begin, end, _after(_TO_CHUNKS, value, at)


def offsets_in_entry(value: bytes) -> int:
    """Where the pointers of an index record begin. Raises as :func:`hashes_at`."""
    at = _after(_NONCE, value, _after_text(value, _after_header(value, "SnapshotIndex")))
    at = _after_longs(value, _after_text(value, at) + 16, 1)  # node_id, incarnation, lease_ms
    return _after(_TO_POINTERS, value, _after_request(value, at))


def entry_offsets(value: bytes) -> list[int]:
    """The offsets of the snapshots that an index record lists. Raises as :func:`hashes_at`."""
    return [offset for offset, _ in _split_pointers(value, offsets_in_entry(value))[0]]


def moved_chunks(value: bytes, at: int, move: Callable[[int], int]) -> tuple[bytes, int]:
    """The array of offsets at ``at`` with each one moved, and where it ends in ``value``."""
    offsets, end = _longs_at(value, at)
    return _longs([move(offset) for offset in offsets]), end


def moved_pointers(value: bytes, at: int, move: Callable[[int], int]) -> tuple[bytes, int]:
    """Like :func:`moved_chunks`, for an array of pointers."""
    found, end = _split_pointers(value, at)
    items = [_long(move(offset)) + rest for offset, rest in found]
    return b"".join((_long(len(items)), *items, _NULL)) if items else _NULL, end


def _split_pointers(value: bytes, at: int) -> tuple[list[tuple[int, bytes]], int]:
    """Each pointer's offset with its other fields undecoded, and where the array ends."""
    count, at = _long_at(value, at)
    found = []
    for _ in range(count):
        offset, rest = _long_at(value, at)
        at = _after(_REST_OF_POINTER, value, rest)
        found.append((offset, value[rest:at]))
    if count < 0 or (count and value[at]):
        raise ValueError("a block with a size, or several blocks")
    return found, at + 1 if count else at


def _after_header(value: bytes, schema: str) -> int:
    if not value.startswith(codec(schema).header):
        raise ValueError("another schema")
    return HEADER_BYTES


def _after(fields: re.Pattern[bytes], value: bytes, at: int) -> int:
    found = fields.match(value, at)
    if found is None:
        raise ValueError("other fields")
    return found.end()


def _after_request(value: bytes, at: int) -> int:
    at = _after_text(value, at)  # session_id
    return _after_text(value, at + 1) if _IS_SOME[value[at]] else at + 1  # request_id


def _after_longs(value: bytes, at: int, count: int) -> int:
    for _ in range(count):
        while value[at] & 0x80:
            at += 1
        at += 1
    return at


def _after_text(value: bytes, at: int) -> int:
    size, at = _long_at(value, at)
    if not 0 <= size <= len(value):
        raise ValueError("an impossible size")
    return at + size


def snapshot_fields(value: bytes) -> tuple[Any, ...]:
    """Like :func:`read_snapshot`, but only for the bytes that :func:`snapshot` makes: raises
    LookupError or ValueError for others.
    """
    snapshot_id, at = _text_at(value, HEADER_BYTES)
    agent_id, at = _text_at(value, at)
    kind = _KIND_NAMES[value[at]]
    from_version, at = _long_at(value, at + 1)
    to_version, at = _long_at(value, at)
    from_hash, to_hash = value[at : at + 32], value[at + 32 : at + 64]
    sequence, at = _long_at(value, at + 64)
    epoch, at = _long_at(value, at)
    nonce, at = _optional_at(value, at, 16)
    events_offset, at = _long_at(value, at)
    session_id, at = _text_at(value, at)
    request_id, at = _optional_text_at(value, at)
    node_id, at = _text_at(value, at)
    created_at, at = _long_at(value, at)
    change_count, at = _long_at(value, at)
    inapplicable, at = _long_at(value, at)
    state_hash, at = _optional_at(value, at, 32)
    checksum, how = value[at : at + 32], _CODEC_NAMES[value[at + 32]]
    original_size, at = _long_at(value, at + 33)
    compressed_size, at = _long_at(value, at)
    chunks, at = _longs_at(value, at)
    previous, at = _pointers_at(value, at)
    size, at = _long_at(value, at)
    _check_end(value, at + size)
    return (
        snapshot_id, agent_id, kind, from_version, to_version, from_hash, to_hash, sequence, epoch,
        nonce, events_offset, session_id, request_id, node_id, created_at, change_count,
        inapplicable, state_hash, checksum, how, original_size, compressed_size, chunks, previous,
        value[at:],
    )  # fmt: skip


# Each of these returns a field that begins at ``at``, and where the next one begins.


def _long_at(value: bytes, at: int) -> tuple[int, int]:
    raw = value[at]
    at += 1
    if raw >= 0x80:
        raw &= 0x7F
        shift = 7
        while (byte := value[at]) >= 0x80 and shift < 63:
            raw |= (byte & 0x7F) << shift
            at += 1
            shift += 7
        raw |= byte << shift
        at += 1
        if raw > _LARGEST:
            raise ValueError("more than 64 bits")
    return raw >> 1 ^ -(raw & 1), at


def _text_at(value: bytes, at: int) -> tuple[str, int]:
    size, at = _long_at(value, at)
    if size < 0:
        raise ValueError("a negative size")
    end = at + size
    return value[at:end].decode(), end


def _optional_text_at(value: bytes, at: int) -> tuple[str | None, int]:
    return _text_at(value, at + 1) if _IS_SOME[value[at]] else (None, at + 1)


def _optional_at(value: bytes, at: int, size: int) -> tuple[bytes | None, int]:
    if not _IS_SOME[value[at]]:
        return None, at + 1
    return value[at + 1 : at + 1 + size], at + 1 + size


def _longs_at(value: bytes, at: int, each: int = 1) -> tuple[list[int], int]:
    count, at = _long_at(value, at)
    if count < 0:
        raise ValueError("a negative size")
    found: list[int] = []
    if not count:
        return found, at
    for _ in range(count * each):
        number, at = _long_at(value, at)
        found.append(number)
    if value[at]:
        raise ValueError("several blocks")
    return found, at + 1


def _pointers_at(value: bytes, at: int) -> tuple[list[tuple[int, int, int, int]], int]:
    numbers, at = _longs_at(value, at, 4)
    each = iter(numbers)
    return list(zip(each, each, each, each, strict=True)), at


def _check_end(value: bytes, end: int) -> None:
    if end != len(value):
        raise ValueError("another size")


_KIND_NAMES = {encoded[0]: name for name, encoded in _KINDS.items()}
_CODEC_NAMES = {encoded[0]: name for name, encoded in _CODECS.items()}
_IS_SOME = {_NULL[0]: False, _SOME[0]: True}
_LARGEST = 2**64 - 1
