"""Snapshots as stored records: compressed if large, split into chunks if larger than a message."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import msgspec

from headwater.errors import CorruptData, InvalidState
from headwater.log.large_patches import PART_BYTES
from headwater.log.snapshots import encoding
from headwater.log.snapshots.encoding import Pointer, Snapshot
from headwater.wire import Record, codec
from headwater.wire.compression import LIMIT_BYTES, compressed, decompress

CHUNK_BYTES = PART_BYTES
_COMPRESS_BYTES = 256 << 10
"""Smaller payloads are compressed together with the rest of their producer batch."""
_CHUNKS_AT_ONCE = 8
"""Chunks are fetched in groups, to need few requests and little memory beside the payload."""

Fetch = Callable[[Sequence[int]], Mapping[int, bytes]]
"""Reads records by their offsets in one partition of snapshots. The result omits missing ones."""


class Sealed(msgspec.Struct, frozen=True, kw_only=True):
    """A snapshot that is ready to be written."""

    snapshot: Snapshot
    codec: str
    stored: bytes
    """The payload, compressed with ``codec``."""
    chunks: tuple[tuple[str, bytes], ...] = ()
    """The keys and values of the records that hold a large payload. They must be written first,
    because :meth:`value` refers to their offsets.
    """

    def value(self, offsets: Sequence[int] = (), previous: Sequence[Pointer] = ()) -> bytes:
        """The value of the snapshots record, whose key is the snapshot's id."""
        snapshot = self.snapshot
        is_compressed = self.codec != "none"
        return encoding.snapshot(
            snapshot,
            how=self.codec,
            original_size=len(snapshot.payload) if is_compressed else 0,
            compressed_size=len(self.stored) if is_compressed else 0,
            chunks=offsets,
            previous=previous or snapshot.previous,
            payload=b"" if self.chunks else self.stored,
        )


def seal(
    snapshot: Snapshot, *, compress_bytes: int = _COMPRESS_BYTES, compression: str = "by-size"
) -> Sealed:
    """Prepare ``snapshot`` for writing: compress payloads of ``compress_bytes`` or more if that
    makes them smaller, and split what exceeds a broker's default message size. ``compression`` is
    one of :data:`~headwater.wire.compression.CODECS`.

    Raises :class:`InvalidState` for a payload above the limit that readers accept.
    """
    if len(snapshot.payload) > LIMIT_BYTES:
        raise InvalidState(
            f"snapshot {snapshot.snapshot_id!r} has {len(snapshot.payload):,} bytes of payload; "
            f"the limit is {LIMIT_BYTES:,}", "size",
        )  # fmt: skip
    codec_name = "none"
    stored = snapshot.payload
    if len(stored) >= compress_bytes:
        packed = compressed(stored, compression)
        if len(packed.data) < len(stored):
            codec_name = packed.codec.value
            stored = packed.data
    chunks: tuple[tuple[str, bytes], ...] = ()
    if len(stored) > CHUNK_BYTES:
        starts = range(0, len(stored), CHUNK_BYTES)
        chunks = tuple(
            _chunk_record(snapshot.snapshot_id, number, stored[start : start + CHUNK_BYTES])
            for number, start in enumerate(starts)
        )
    return Sealed(snapshot=snapshot, codec=codec_name, stored=stored, chunks=chunks)


def is_chunk_key(key: bytes) -> bool:
    """Whether a key of snapshots is a chunk's, which ends with the chunk's number."""
    return key.rsplit(b"\0", 1)[-1].isdigit()


def _chunk_record(snapshot_id: str, number: int, data: bytes) -> tuple[str, bytes]:
    record: Record = {"snapshot_id": snapshot_id, "number": number, "data": data}
    return f"{snapshot_id}\x00{number}", codec("SnapshotChunk").encode(record)


def _no_chunks(offsets: Sequence[int]) -> Mapping[int, bytes]:
    return {}


def decode_snapshot(value: bytes, fetch: Fetch = _no_chunks) -> Snapshot:
    """Decode a snapshots record, and fetch its chunks if it has any. Does not verify the checksum.

    Raises one of :data:`~.integrity.VERIFICATION_ERRORS` if bytes are missing or corrupt.
    """
    # `fields` are the fields of a `Snapshot` up to its checksum. The others describe the storage.
    *fields, codec_name, original_size, compressed_size, chunks, previous, payload = (
        encoding.read_snapshot(value)
    )
    snapshot_id = fields[0]
    if chunks:
        payload = _fetch_payload(snapshot_id, chunks, fetch)
    if codec_name != "none":
        if len(payload) != compressed_size:
            raise CorruptData(
                f"snapshot {snapshot_id!r}: payload has {len(payload)} bytes "
                f"instead of {compressed_size}",
                "size",
            )
        payload = decompress(payload, codec_name, original_size)
    fields += payload, tuple([Pointer(*pointer) for pointer in previous])
    return Snapshot(*fields)


def _fetch_payload(snapshot_id: str, offsets: Sequence[int], fetch: Fetch) -> bytes:
    """Fetch the chunks at ``offsets``, check that they belong to the snapshot, and join them."""
    pieces: list[bytes] = []
    values: Mapping[int, bytes] = {}
    for number, offset in enumerate(offsets):
        if number % _CHUNKS_AT_ONCE == 0:
            values = fetch(offsets[number : number + _CHUNKS_AT_ONCE])
        value = values.get(offset)
        if value is None:
            raise CorruptData(f"snapshot {snapshot_id!r}: no chunk at offset {offset}", "chunk")
        piece = codec("SnapshotChunk").decode(value)
        if (piece["snapshot_id"], piece["number"]) != (snapshot_id, number):
            raise CorruptData(
                f"snapshot {snapshot_id!r}: offset {offset} holds another snapshot's chunk", "chunk"
            )
        pieces.append(piece["data"])
    return b"".join(pieces)
