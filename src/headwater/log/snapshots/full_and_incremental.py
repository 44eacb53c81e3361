"""Builds full and incremental snapshots, their keys, and the index entries that locate them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from hashlib import sha256
from typing import Any

from headwater.log.fold import FoldedAgent, Head
from headwater.log.snapshots import encoding
from headwater.log.snapshots.encoding import IndexEntry, Pointer, Snapshot
from headwater.state.model import state_hash
from headwater.state.values.codec import pack
from headwater.wire import codec

POSITION_KEY = b"!partition"
"""The key of the compactor's position in each partition of the index."""
OWNER_KEY = b"!owner"
"""The key of the record that a compactor commits before it reads a partition. It reads up to that
record, because a leader without a quorum can report an old end of the log.
"""
FULL = "FULL"
INCREMENTAL = "INCREMENTAL"
CHECKSUM_MATCHES = "matches"
"""The key in a snapshot's ``__dict__`` that says that its payload need not be hashed again."""

_ARRAY_32 = b"\xdd"
"""Begins a MessagePack array with a length of four bytes. Every increment uses this form, so its
patches always begin at the same index.
"""
_PATCHES_AT = 5


def encode_entry(entry: IndexEntry) -> bytes:
    """The value of an index record."""
    return encoding.index_entry(entry)


def decode_entry(value: bytes) -> IndexEntry:
    """The entry in an index record's value."""
    record = codec("SnapshotIndex").decode(value)
    pointers = tuple([Pointer(*fields.values()) for fields in record.pop("snapshots")])
    snapshot_hash = record.pop("snapshot_hash")
    checkpoint_version = record.pop("checkpoint_version")
    checkpoint_at = record.pop("checkpoint_at")
    prev = record.pop("prev")
    changed_fields = tuple(record.pop("changed_fields"))
    head = Head(**record)  # the remaining fields
    return IndexEntry(
        head, snapshot_hash, pointers, checkpoint_version, checkpoint_at, prev, changed_fields
    )


def snapshot_key(agent_id: str, from_version: int, to_version: int) -> str:
    """Key and id of a snapshot. Never reused, because versions only grow."""
    return f"{agent_id}\x00{from_version}-{to_version}"


def version_in(key: bytes) -> int:
    """The ``to_version`` in a key that begins with a `snapshot_key`; -1 for any other key."""
    try:
        versions = key.split(b"\0")[1]
        _, _, to_version = versions.partition(b"-")
        return int(to_version)
    except IndexError, ValueError:
        return -1


def pack_patches(patches: Sequence[bytes]) -> bytes:
    """The payload of an increment: a MessagePack array of patches in order."""
    return b"".join((_ARRAY_32, len(patches).to_bytes(4, "big"), *patches))


def merge_payloads(payloads: Iterable[bytes]) -> tuple[int, bytes]:
    """Merge the payloads of consecutive increments. Returns the number of patches, too."""
    parts = list(payloads)
    count = sum(int.from_bytes(part[1:_PATCHES_AT], "big") for part in parts)
    patches = b"".join(part[_PATCHES_AT:] for part in parts)
    return count, _ARRAY_32 + count.to_bytes(4, "big") + patches


def full_snapshot(
    agent: FoldedAgent,
    *,
    events_offset: int,
    node_id: str,
    created_at: int,
    known_hash: bytes | None = None,
) -> Snapshot:
    """A full snapshot of ``agent``. The caller validates the state, and may know its hash."""
    head = agent.head
    return _snapshot(
        head,
        kind=FULL,
        from_version=head.version,
        from_hash=head.hash,
        events_offset=events_offset,
        node_id=node_id,
        created_at=created_at,
        change_count=0,
        inapplicable=agent.inapplicable,
        state_hash=known_hash or state_hash(head.agent_id, agent.document),
        payload=pack(agent.document),
    )


def increment(
    head: Head,
    *,
    from_version: int,
    from_hash: bytes,
    change_count: int,
    payload: bytes,
    events_offset: int,
    node_id: str,
    created_at: int,
) -> Snapshot:
    """An increment from ``from_version``, at chain hash ``from_hash``, to ``head``."""
    return _snapshot(
        head,
        kind=INCREMENTAL,
        from_version=from_version,
        from_hash=from_hash,
        events_offset=events_offset,
        node_id=node_id,
        created_at=created_at,
        change_count=change_count,
        inapplicable=0,
        state_hash=None,
        payload=payload,
    )


def _snapshot(head: Head, *, from_version: int, payload: bytes, **fields: Any) -> Snapshot:
    snapshot = Snapshot(
        snapshot_id=snapshot_key(head.agent_id, from_version, head.version),
        agent_id=head.agent_id,
        from_version=from_version,
        to_version=head.version,
        to_hash=head.hash,
        sequence=head.sequence,
        epoch=head.epoch,
        nonce=head.nonce,
        session_id=head.session_id,
        request_id=head.request_id,
        checksum=sha256(payload).digest(),
        payload=payload,
        **fields,
    )
    snapshot.__dict__[CHECKSUM_MATCHES] = True
    return snapshot
