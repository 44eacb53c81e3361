"""The bytes put together by hand are Avro's."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from headwater.errors import UnsupportedFormat
from headwater.log.fold import Head, genesis, new_agent
from headwater.log.records import encode_long
from headwater.log.snapshots import encoding
from headwater.log.snapshots.chunks import decode_snapshot, seal
from headwater.log.snapshots.encoding import IndexEntry, Pointer, Snapshot
from headwater.log.snapshots.full_and_incremental import (
    decode_entry,
    encode_entry,
    full_snapshot,
    increment,
    pack_patches,
)
from headwater.log.snapshots.integrity import verify_records
from headwater.state.patch import SET, encode_patch
from headwater.wire import HEADER_BYTES, codec
from tests.support.formats import NEW_PATCH, OLD_PATCH

LONG = st.integers(-(2**63), 2**63 - 1)
HASH = st.binary(min_size=32, max_size=32)
NONCE = st.binary(min_size=16, max_size=16)
POINTERS = st.lists(st.builds(Pointer, LONG, LONG, LONG, st.integers(0, 2**31 - 1)), max_size=70)
HEADS = st.builds(
    Head, st.text(), LONG, st.none() | NONCE, st.text(), NONCE, st.integers(0, 2**31 - 1),
    st.text(), st.none() | st.text(), LONG, LONG, HASH, HASH, st.booleans(), LONG,
)  # fmt: skip


SNAPSHOTS = st.builds(
    Snapshot,
    snapshot_id=st.text(), agent_id=st.text(),
    kind=st.sampled_from(["FULL", "INCREMENTAL"]), from_version=LONG,
    to_version=LONG, from_hash=HASH, to_hash=HASH, sequence=LONG, epoch=LONG,
    nonce=st.none() | NONCE, events_offset=LONG, session_id=st.text(),
    request_id=st.none() | st.text(), node_id=st.text(), created_at=LONG, change_count=LONG,
    inapplicable=LONG, state_hash=st.none() | HASH, checksum=HASH, payload=st.binary(),
)  # fmt: skip


def records(pointers: Any) -> list[dict[str, int]]:
    """Pointers as fastavro takes them."""
    return [msgspec.structs.asdict(pointer) for pointer in pointers]


@given(LONG)
def test_longs(value: int) -> None:
    """Every 64-bit integer is encoded as fastavro does it."""
    schema = codec("CheckpointState")
    fields = {"checkpoint_id": "", "agent_id": "", "codec": "", "version": value, "offset": 0}
    fields |= {"original_size": 0, "compressed_size": 0, "created_at": 0}
    assert schema.body(fields)[2:].startswith(encode_long(value))


@given(HEADS, HASH, POINTERS, LONG, LONG, st.none() | HASH, st.lists(st.integers(0, 11)))
def test_index_entries(
    head: Head,
    digest: bytes,
    pointers: list[Pointer],
    version: int,
    at: int,
    prev: bytes | None,
    changed: list[int],
) -> None:
    """Byte for byte what fastavro makes of the same record."""
    entry = IndexEntry(head, digest, tuple(pointers), version, at, prev, tuple(changed))
    record = msgspec.structs.asdict(head) | {
        "snapshot_hash": digest,
        "snapshots": records(pointers),
        "checkpoint_version": version,
        "checkpoint_at": at,
        "prev": prev,
        "changed_fields": changed,
    }
    assert encode_entry(entry) == codec("SnapshotIndex").encode(record)
    assert decode_entry(encode_entry(entry)) == entry


@given(
    SNAPSHOTS,
    st.sampled_from(["none", "gzip", "lz4", "snappy"]), LONG, LONG,
    st.lists(LONG, max_size=70), POINTERS, st.binary(),
)  # fmt: skip
def test_snapshots(
    found: Snapshot,
    how: str,
    original: int,
    stored: int,
    chunks: list[int],
    previous: list[Pointer],
    payload: bytes,
) -> None:
    """Byte for byte what fastavro makes of the same record."""
    record = msgspec.structs.asdict(found) | {
        "codec": how,
        "original_size": original,
        "compressed_size": stored,
        "chunks": chunks,
        "previous": records(previous),
        "payload": payload,
    }
    made = encoding.snapshot(
        found,
        how=how,
        original_size=original,
        compressed_size=stored,
        chunks=chunks,
        previous=previous,
        payload=payload,
    )
    assert made == codec("Snapshot").encode(record)
    assert encoding.snapshot_fields(made) == _as_fastavro_reads(made)


def _as_fastavro_reads(snapshot: bytes) -> tuple[Any, ...]:
    record = codec("Snapshot").decode(snapshot)
    record["previous"] = [tuple(pointer.values()) for pointer in record["previous"]]
    return tuple(record.values())


@given(SNAPSHOTS, POINTERS, st.data())
def test_damaged_snapshots(found: Snapshot, previous: list[Pointer], data: st.DataObject) -> None:
    """Bytes that were changed or cut off are read as fastavro reads them, or left to it."""
    value = seal(found).value(previous=previous)
    at = data.draw(st.integers(HEADER_BYTES, len(value) - 1))
    damage = data.draw(st.binary(max_size=3))
    damaged = value[:at] + damage + value[at + data.draw(st.integers(0, 3)) :]
    with suppress(LookupError, ValueError):
        assert encoding.snapshot_fields(damaged) == _as_fastavro_reads(damaged)


@given(SNAPSHOTS)
def test_single_fields_of_snapshots(found: Snapshot) -> None:
    """They are found without decoding the others."""
    value = seal(found).value()
    at = encoding.hashes_at(value)
    assert value[at : at + 64] == found.from_hash + found.to_hash
    assert encoding.made_at(value, at) == (found.created_at, found.inapplicable)


ORIGIN: dict[str, Any] = {"events_offset": 0, "node_id": "n", "created_at": 0}


def _increment(*patches: bytes) -> Snapshot:
    head = genesis("a")
    return increment(
        msgspec.structs.replace(head, version=len(patches), hash=b"h" * 32),
        from_version=0,
        from_hash=head.hash,
        change_count=len(patches),
        payload=pack_patches(patches),
        **ORIGIN,
    )


@pytest.mark.parametrize("size", [0, 1_000_000])
@pytest.mark.parametrize(("last", "name"), [(OLD_PATCH, "Snapshot"), (NEW_PATCH, "Snapshot.fold4")])
def test_only_an_increment_with_a_new_operation_has_the_new_schema(
    size: int, last: bytes, name: str
) -> None:
    """Also if it is compressed, and in chunks."""
    noise = encode_patch([(SET, ["data", "noise"], os.urandom(size) + bytes(size))])
    sealed = seal(made := _increment(noise, b"\xc0", last))
    chunks = dict(enumerate(value for _, value in sealed.chunks))
    value = sealed.value(list(chunks))
    assert (bool(chunks), value[:HEADER_BYTES]) == (bool(size), codec(name).header)
    assert codec(name).encode(codec(name).decode(value)) == value
    assert encoding.snapshot_fields(value) == _as_fastavro_reads(value)
    assert decode_snapshot(value, lambda _: chunks) == made


def test_an_increment_of_a_newer_fold_or_schema_is_never_applied() -> None:
    full, made = full_snapshot(new_agent("a"), **ORIGIN), _increment(OLD_PATCH)
    pointers = Pointer(0, 0, 0, len(full.payload)), Pointer(1, 0, 1, len(made.payload))
    entry = IndexEntry(genesis("a"), made.to_hash, pointers)
    first, body = seal(full).value(), seal(made).value()[HEADER_BYTES:]
    variant = codec("Snapshot.fold4").header + body
    assert verify_records([first, variant + encode_long(4)], entry)
    for newer in (variant + encode_long(5), b"\xc3\x01newer..." + body):
        with pytest.raises(ValueError, match="another schema"):
            verify_records([first, newer], entry)
        with pytest.raises(UnsupportedFormat, match="upgrade headwater"):
            decode_snapshot(newer)
