"""Snapshots and index entries, with fast Avro encoders and decoders and the positions of fields.

A commit writes one of each for every changed agent. These encoders take a sixth of fastavro's time.
One test verifies, field by field, that they produce the same bytes. Another compares how these
decoders and fastavro handle damaged bytes.

An increment with operations of format 5 has the schema ``Snapshot.fold4``, which adds the fold
version after the payload. Release 0.12.0 raises at it. A fingerprint alone would not do: its bulk
reader ignores the header of a record that ends with its payload.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Annotated, Any

import msgspec

from headwater.log.chain import HASH_BYTES
from headwater.log.fold import Head
from headwater.log.records import FOLD_VERSIONS, NEWEST_FOLD, unknown_fold
from headwater.log.records import encode_long as _long
from headwater.state.patch import BASIC_FORMAT, EDIT, patch_format
from headwater.state.values.codec import split_array
from headwater.wire import HEADER_BYTES, RecordCodec, codec

_FOLD_4 = "Snapshot.fold4"
_ENCODED_FOLD = _long(NEWEST_FOLD)

# The two branches of an Avro union with null. A zero byte also ends an array.
_NULL, _SOME = b"\x00", b"\x02"
_IS_SOME = {_NULL[0]: False, _SOME[0]: True}
"""By the first byte of an optional field, whether it has a value. Other bytes raise KeyError."""
_FALSE, _TRUE = b"\x00", b"\x01"

# The symbols of the schema's two enums.
_TYPES = {"FULL": b"\x00", "INCREMENTAL": b"\x02"}
_TYPE_NAMES = {encoded[0]: name for name, encoded in _TYPES.items()}
_CODECS = {"none": b"\x00", "gzip": b"\x02", "lz4": b"\x04", "snappy": b"\x06"}
_CODEC_NAMES = {encoded[0]: name for name, encoded in _CODECS.items()}

_MAX_UNSIGNED_LONG = 2**64 - 1
_NONCE_BYTES = _INCARNATION_BYTES = 16

# Patterns that skip several fields at once. The comment on each lists the fields that it matches.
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
# epoch, nonce
_EPOCH_AND_NONCE = re.compile(rb"%b(?:\x00|\x02.{16})" % _LONG, re.DOTALL)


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
    """If the head's last record is a claim, the chain hash that it extends. With it, the head can
    be verified after its events were deleted.
    """
    changed_fields: tuple[int, ...] = ()


class Snapshot(msgspec.Struct, frozen=True, dict=True):
    """A snapshot; fields as in ``schemas/Snapshot.avsc``. The payload is whole and uncompressed.

    Its ``__dict__`` notes whether the checksum is known to match, see ``integrity.check_payload``.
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
_cached_long = lru_cache(8192)(_long)


def _optional(value: bytes | None) -> bytes:
    return _NULL if value is None else _SOME + value


def _optional_text(value: str | None) -> bytes:
    return _NULL if value is None else _SOME + _text(value)


def pointers(items: Sequence[Pointer]) -> bytes:
    """Encode an array of pointers."""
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
            _cached_long(head.lease_ms),
            _text(head.session_id),
            _optional_text(head.request_id),
            _long(head.sequence),
            _long(head.version),
            head.hash,
            head.record,
            _TRUE if head.deleted else _FALSE,
            _long(head.updated_at),
            entry.snapshot_hash,
            pointers(entry.snapshots),
            _long(entry.checkpoint_version),
            _cached_long(entry.checkpoint_at),
            _optional(entry.prev),
            _longs(entry.changed_fields),
        )
    )


def snapshot(
    source: Snapshot,
    *,
    how: str,
    original_size: int,
    compressed_size: int,
    chunks: Sequence[int],
    previous: Sequence[Pointer],
    payload: bytes,
) -> bytes:
    """The value of a snapshots record.

    ``how`` names the compression codec. The keyword arguments describe the stored form, and replace
    the ``payload`` and ``previous`` of ``source``.
    """
    needs_fold = source.kind == "INCREMENTAL" and _has_new_operations(source.payload)
    return b"".join(
        (
            codec(_FOLD_4 if needs_fold else "Snapshot").header,
            _bytes(source.snapshot_id.encode()),
            _text(source.agent_id),
            _TYPES[source.kind],
            _long(source.from_version),
            _long(source.to_version),
            source.from_hash,
            source.to_hash,
            _long(source.sequence),
            _long(source.epoch),
            _optional(source.nonce),
            _cached_long(source.events_offset),
            _text(source.session_id),
            _optional_text(source.request_id),
            _text(source.node_id),
            _cached_long(source.created_at),
            _long(source.change_count),
            _long(source.inapplicable),
            _optional(source.state_hash),
            source.checksum,
            _CODECS[how],
            _long(original_size),
            _long(compressed_size),
            _longs(chunks),
            pointers(previous),
            _long(len(payload)),
            payload,
            _ENCODED_FOLD if needs_fold else b"",
        )
    )


class _BasicOperation(msgspec.Struct, array_like=True, gc=False):
    """An operation that format 4 has. Its other parts are skipped."""

    code: Annotated[int, msgspec.Meta(lt=EDIT)]


_decode_basic_patches = msgspec.msgpack.Decoder(list[list[_BasicOperation]]).decode


def _has_new_operations(payload: bytes) -> bool:
    """Whether a patch in an increment's payload needs format 5."""
    with suppress(msgspec.DecodeError, RecursionError):
        _decode_basic_patches(payload)  # several times as fast as one patch after the other
        return False
    with suppress(msgspec.DecodeError):  # no reader applies such a payload
        return any(patch_format(patch) > BASIC_FORMAT for patch in split_array(payload))
    return False


def snapshot_codec(value: bytes) -> RecordCodec:
    """The codec that encodes a snapshots record again, with all fields that it has."""
    variant = codec(_FOLD_4)
    return variant if value.startswith(variant.header) else codec("Snapshot")


def payload_end(value: bytes) -> int:
    """Where the payload of a snapshots record ends. Raises ValueError for an unknown schema or fold
    version.
    """
    if value.startswith(codec("Snapshot").header):
        return len(value)
    if value.startswith(codec(_FOLD_4).header) and value.endswith(_ENCODED_FOLD):
        return len(value) - len(_ENCODED_FOLD)
    raise ValueError("another schema")


def read_snapshot(value: bytes) -> tuple[Any, ...]:
    """The fields of a snapshots record in the schema's order, pointers as tuples.

    Raises :class:`UndecodableRecord` and :class:`UnsupportedFormat`.
    """
    # If this fails, fastavro decodes the record. It accepts the other encodings that Avro allows,
    # and explains what is wrong with a broken record.
    with suppress(LookupError, ValueError):
        return snapshot_fields(value)
    record = snapshot_codec(value).decode(value)
    if record.get("fold", NEWEST_FOLD) not in FOLD_VERSIONS:
        raise unknown_fold(record["fold"])
    record["previous"] = [tuple(pointer.values()) for pointer in record["previous"]]
    return tuple([record[field["name"]] for field in codec("Snapshot").schema["fields"]])


def hashes_at(value: bytes) -> int:
    """The position of ``from_hash`` in a snapshots record. ``to_hash`` follows it.

    Raises LookupError or ValueError for some malformed records, but does not detect all.
    """
    at = _after_text(value, HEADER_BYTES)  # snapshot_id
    at = _after_text(value, at) + 1  # agent_id, kind
    return _after_longs(value, at, 2)  # from_version, to_version


def made_at(value: bytes, hashes: int) -> tuple[int, int]:
    """The ``created_at`` and ``inapplicable`` of a snapshots record.

    ``hashes`` is the result of :func:`hashes_at`, and the errors are the same.
    """
    at = _after_longs(value, hashes + 2 * HASH_BYTES, 2)  # both hashes, sequence, epoch
    at += (1 + _NONCE_BYTES) if _IS_SOME[value[at]] else 1  # nonce
    at = _after_longs(value, at, 1)  # events_offset
    at = _after_session_and_request(value, at)
    at = _after_text(value, at)  # node_id
    created_at, at = _long_at(value, at)
    at = _after_longs(value, at, 1)  # change_count
    inapplicable, _ = _long_at(value, at)
    return created_at, inapplicable


def offsets_in_snapshot(value: bytes) -> tuple[int, int, int]:
    """Locate the Kafka offsets in a snapshots record. Raises like :func:`hashes_at`.

    Returns where ``events_offset`` begins, where it ends, and where ``chunks`` begins. The field
    ``previous`` follows ``chunks``.
    """
    payload_end(value)  # checks the schema
    at = _after_text(value, HEADER_BYTES)  # snapshot_id
    at = _after_text(value, at)  # agent_id
    begin = _after_pattern(_TO_EVENTS_OFFSET, value, at)
    end = _after_longs(value, begin, 1)
    at = _after_session_and_request(value, end)
    at = _after_text(value, at)  # node_id
    return begin, end, _after_pattern(_TO_CHUNKS, value, at)


def offsets_in_entry(value: bytes) -> int:
    """Where the pointers of an index record begin. Raises like :func:`hashes_at`."""
    at = _after_header(value, "SnapshotIndex")
    at = _after_text(value, at)  # agent_id
    at = _after_pattern(_EPOCH_AND_NONCE, value, at)
    at = _after_text(value, at) + _INCARNATION_BYTES  # node_id, incarnation
    at = _after_longs(value, at, 1)  # lease_ms
    at = _after_session_and_request(value, at)
    return _after_pattern(_TO_POINTERS, value, at)


def entry_offsets(value: bytes) -> list[int]:
    """The offsets of the snapshots that an index record lists. Raises like :func:`hashes_at`."""
    split, _ = _split_pointers(value, offsets_in_entry(value))
    return [offset for offset, _ in split]


def moved_chunks(value: bytes, at: int, move: Callable[[int], int]) -> tuple[bytes, int]:
    """Encode the array of offsets at ``at`` again, with ``move`` applied to each offset.

    Also returns where the original array ends in ``value``. A restore from a backup gives records
    new offsets, and uses both results to replace the array without decoding the other fields.
    """
    offsets, end = _longs_at(value, at)
    return _longs([move(offset) for offset in offsets]), end


def moved_pointers(value: bytes, at: int, move: Callable[[int], int]) -> tuple[bytes, int]:
    """Like :func:`moved_chunks`, for an array of pointers."""
    split, end = _split_pointers(value, at)
    if not split:
        return _NULL, end
    items = [_long(move(offset)) + other_fields for offset, other_fields in split]
    return b"".join((_long(len(items)), *items, _NULL)), end


def _split_pointers(value: bytes, at: int) -> tuple[list[tuple[int, bytes]], int]:
    """Each pointer's offset with its other fields undecoded, and where the array ends."""
    count, at = _long_at(value, at)
    if count == 0:
        return [], at
    split = []
    for _ in range(count):
        offset, other_fields_at = _long_at(value, at)
        at = _after_pattern(_REST_OF_POINTER, value, other_fields_at)
        split.append((offset, value[other_fields_at:at]))
    # Our encoder writes one block without a size, followed by the zero that ends the array.
    if count < 0 or value[at] != 0:
        raise ValueError("a block with a size, or several blocks")
    return split, at + 1


# Each of these skips fields, and returns where the next field begins.


def _after_header(value: bytes, schema: str) -> int:
    if not value.startswith(codec(schema).header):
        raise ValueError("another schema")
    return HEADER_BYTES


def _after_pattern(fields: re.Pattern[bytes], value: bytes, at: int) -> int:
    match = fields.match(value, at)
    if match is None:
        raise ValueError("other fields")
    return match.end()


def _after_session_and_request(value: bytes, at: int) -> int:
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
    # The sizes are inlined for speed: a hash has 32 bytes, a nonce 16, and an enum's symbol one.
    end = payload_end(value)
    snapshot_id, at = _text_at(value, HEADER_BYTES)
    agent_id, at = _text_at(value, at)
    kind = _TYPE_NAMES[value[at]]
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
    checksum = value[at : at + 32]
    how = _CODEC_NAMES[value[at + 32]]
    original_size, at = _long_at(value, at + 33)
    compressed_size, at = _long_at(value, at)
    chunks, at = _longs_at(value, at)
    previous, at = _pointers_at(value, at)
    size, at = _long_at(value, at)
    if size < 0 or at + size != end:
        raise ValueError("another size")
    return (
        snapshot_id, agent_id, kind, from_version, to_version, from_hash, to_hash, sequence, epoch,
        nonce, events_offset, session_id, request_id, node_id, created_at, change_count,
        inapplicable, state_hash, checksum, how, original_size, compressed_size, chunks, previous,
        value[at:end],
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
        if raw > _MAX_UNSIGNED_LONG:
            raise ValueError("more than 64 bits")
    return (raw >> 1) ^ -(raw & 1), at  # zig-zag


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


def _longs_at(value: bytes, at: int, longs_per_item: int = 1) -> tuple[list[int], int]:
    count, at = _long_at(value, at)
    if count < 0:
        raise ValueError("a negative size")
    numbers: list[int] = []
    if not count:
        return numbers, at
    for _ in range(count * longs_per_item):
        number, at = _long_at(value, at)
        numbers.append(number)
    if value[at]:
        raise ValueError("several blocks")
    return numbers, at + 1


def _pointers_at(value: bytes, at: int) -> tuple[list[tuple[int, int, int, int]], int]:
    numbers, at = _longs_at(value, at, longs_per_item=4)
    fields = iter(numbers)  # each pointer takes the next four
    return list(zip(fields, fields, fields, fields, strict=True)), at
