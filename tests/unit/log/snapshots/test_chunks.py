"""What a snapshot's writer accepts, its readers accept."""

from __future__ import annotations

from hashlib import sha256

import msgspec
import pytest

from headwater.config import MOST_STATE_BYTES
from headwater.errors import InvalidState
from headwater.log.fold import new_agent
from headwater.log.snapshots.chunks import decode_snapshot, seal
from headwater.log.snapshots.encoding import Snapshot
from headwater.log.snapshots.full_and_incremental import full_snapshot
from headwater.wire.compression import CODECS, LIMIT_BYTES

EMPTY = full_snapshot(new_agent("a"), events_offset=0, node_id="n", created_at=0)


def _of_size(size: int) -> Snapshot:
    payload = bytes(size)
    return msgspec.structs.replace(EMPTY, payload=payload, checksum=sha256(payload).digest())


def test_the_largest_state_that_can_be_configured_is_read_back() -> None:
    """Its snapshot is compressed and in chunks."""
    snapshot = _of_size(MOST_STATE_BYTES)
    sealed = seal(snapshot)
    chunks = {at: value for at, (_, value) in enumerate(sealed.chunks)}
    value = sealed.value(range(len(sealed.chunks)))
    assert decode_snapshot(value, lambda _: chunks) == snapshot


@pytest.mark.parametrize("compression", CODECS)
def test_a_snapshot_is_compressed_as_asked(compression: str) -> None:
    """Or by the best codec, or the one for its size."""
    snapshot = _of_size(20_000)
    sealed = seal(snapshot, compress_bytes=0, compression=compression)
    assert sealed.codec == {"by-size": "lz4", "adaptive": "gzip"}.get(compression, compression)
    assert (len(sealed.stored) < 20_000) == (compression != "none")
    assert decode_snapshot(sealed.value()) == snapshot


def test_a_payload_that_no_reader_would_accept_is_not_written() -> None:
    """The writer checks the readers' limit."""
    with pytest.raises(InvalidState, match=f"limit is {LIMIT_BYTES:,}"):
        seal(_of_size(LIMIT_BYTES + 1))
