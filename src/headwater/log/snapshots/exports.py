"""A checkpoint as a file from which its state can be restored.

========  ==========================================================================
bytes     content
========  ==========================================================================
8         ``HWCKPT`` and the format's number in two digits; formats 1 and 2 have 01
4         length of the Checkpoint, big-endian
...       the Checkpoint record (Avro single-object)
4         length of the Snapshot, big-endian
...       a full Snapshot record of that version, with compressed payload
32        SHA-256 of everything before
========  ==========================================================================
"""

from __future__ import annotations

from hashlib import sha256

import msgspec

from headwater.errors import CorruptData, UndecodableRecord
from headwater.log.checkpoints import Checkpoint, decode_checkpoint, encode_checkpoint
from headwater.log.fold import FoldedAgent, Head, genesis
from headwater.log.snapshots.chunks import Sealed, decode_snapshot
from headwater.log.snapshots.full_and_incremental import FULL, full_snapshot
from headwater.log.snapshots.integrity import start_agent
from headwater.state.model import Document, state_hash
from headwater.wire import check_not_newer
from headwater.wire.compression import compressed

_NAME = b"HWCKPT"
_MAGIC = _NAME + b"03"
"""Names the last format that changed the file, so that every release since then can read it."""
_DIGEST_BYTES = 32
_LENGTH_BYTES = 4
_GZIP_LEVEL = 1
"""A caller waits for the file. Level 6 takes nearly three times as long, and saves a tenth."""


def encode_export(
    checkpoint: Checkpoint,
    document: Document,
    codec: str = "by-size",
    known_hash: bytes | None = None,
) -> bytes:
    """Encode a checkpoint with its state. ``codec`` is one of
    :data:`~headwater.wire.compression.CODECS`. ``known_hash`` is the hash of ``document``, if the
    caller has computed it.

    Raises :class:`CorruptData` if ``document`` is not the checkpoint's state.
    """
    agent = FoldedAgent(_head_of(checkpoint), document)
    snapshot = full_snapshot(
        agent,
        events_offset=0,
        node_id=checkpoint.node_id,
        created_at=checkpoint.created_at,
        known_hash=known_hash,
    )
    if checkpoint.state_hash not in (None, snapshot.state_hash):
        raise _invalid_file("state_hash", "the state is not that of the checkpoint")
    packed = compressed(snapshot.payload, codec, _GZIP_LEVEL)
    value = Sealed(snapshot=snapshot, codec=packed.codec.value, stored=packed.data).value()
    parts = [_MAGIC]
    for part in (encode_checkpoint(checkpoint), value):
        parts += [len(part).to_bytes(_LENGTH_BYTES, "big"), part]
    body = b"".join(parts)
    return body + sha256(body).digest()


def decode_export(data: bytes) -> tuple[Checkpoint, Document]:
    """Decode and verify a checkpoint and its state.

    Raises :class:`CorruptData` for a file that is truncated, modified or inconsistent,
    :class:`~headwater.errors.DecompressionBomb` for a state larger than declared, and
    :class:`UnsupportedFormat` for a file from a newer release.
    """
    checkpoint_record, snapshot_record = split_export(data)
    try:
        return _verify(decode_checkpoint(checkpoint_record), snapshot_record)
    except UndecodableRecord as error:
        raise _invalid_file("record", str(error)) from error


def split_export(data: bytes) -> tuple[bytes, bytes]:
    """The Checkpoint and the Snapshot record of a file whose checksum matches."""
    # A file that ends within the name counts as truncated.
    begins_with_name = data[: len(_NAME)] == _NAME[: len(data)]
    if not data or not begins_with_name:
        raise _invalid_file("magic", "not a checkpoint file")
    if len(data) < len(_MAGIC) + _DIGEST_BYTES:
        raise _invalid_file("truncated", f"the file ends after {len(data)} bytes")
    number = data[len(_NAME) : len(_MAGIC)]
    if not number.isdigit():
        raise _invalid_file("magic", "not a checkpoint file")
    check_not_newer("checkpoint file", int(number))
    body, digest = data[:-_DIGEST_BYTES], data[-_DIGEST_BYTES:]
    checkpoint_record, rest = _split_record(body[len(_MAGIC) :])
    snapshot_record, rest = _split_record(rest)
    if rest:
        raise _invalid_file("trailing", f"{len(rest)} unexpected bytes at the end")
    if sha256(body).digest() != digest:
        raise _invalid_file("checksum", "the content does not match the checksum")
    return checkpoint_record, snapshot_record


def _verify(checkpoint: Checkpoint, snapshot_record: bytes) -> tuple[Checkpoint, Document]:
    """Check that a snapshot holds the checkpoint's state, and return both checkpoint and state."""
    snapshot = decode_snapshot(snapshot_record)
    expected = (checkpoint.agent_id, checkpoint.version, checkpoint.hash)
    if (snapshot.agent_id, snapshot.to_version, snapshot.to_hash) != expected:
        raise _invalid_file("pointer", "its snapshot belongs to another agent or version")
    if snapshot.kind != FULL:
        raise _invalid_file("kind", "its snapshot is not a full one")
    document = start_agent(snapshot).document
    actual_hash = state_hash(checkpoint.agent_id, document)
    if actual_hash != snapshot.state_hash or checkpoint.state_hash not in (None, actual_hash):
        raise _invalid_file("state_hash", "its state is not that of the checkpoint")
    return checkpoint, document


def _split_record(data: bytes) -> tuple[bytes, bytes]:
    """Split off one record with its length prefix. Returns the record and the remaining bytes."""
    size = int.from_bytes(data[:_LENGTH_BYTES], "big")
    end = _LENGTH_BYTES + size
    if len(data) < _LENGTH_BYTES or len(data) < end:
        raise _invalid_file("truncated", f"expected {end:,} bytes, found {len(data):,}")
    return data[_LENGTH_BYTES:end], data[end:]


def _invalid_file(check: str, why: str) -> CorruptData:
    return CorruptData(f"invalid checkpoint file: {why}", check)


def _head_of(checkpoint: Checkpoint) -> Head:
    return msgspec.structs.replace(
        genesis(checkpoint.agent_id),
        version=checkpoint.version,
        sequence=checkpoint.sequence,
        hash=checkpoint.hash,
        session_id=checkpoint.session_id,
        request_id=checkpoint.request_id,
    )
