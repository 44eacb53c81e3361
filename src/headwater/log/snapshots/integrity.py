"""Verifies snapshots, and folds a chain of them into a state.

A chain is a full snapshot and the increments that extend it. It is valid if every payload matches
its checksum, each increment starts at the head where the one before ends, and the last one ends at
the head in the index.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from hashlib import sha256

import msgspec

from headwater.errors import HeadwaterError, InvalidState, UndecodableRecord
from headwater.log.chain import HASH_BYTES, NO_RECORD, hash_after_claim
from headwater.log.fold import FoldedAgent, Head, apply_all, apply_stored
from headwater.log.snapshots import encoding
from headwater.log.snapshots.encoding import IndexEntry, Pointer, Snapshot
from headwater.log.snapshots.full_and_incremental import CHECKSUM_MATCHES, INCREMENTAL
from headwater.state.values.codec import decode, split_array


def check_payload(snapshot: Snapshot) -> None:
    """Raise :class:`InvalidState` if the payload does not match its checksum. Does not hash the
    payload of a snapshot that this process made, or has checked before.
    """
    if CHECKSUM_MATCHES in snapshot.__dict__:
        return
    if sha256(snapshot.payload).digest() != snapshot.checksum:
        raise InvalidState(
            f"snapshot {snapshot.snapshot_id!r}: payload does not match its checksum", "checksum"
        )
    snapshot.__dict__[CHECKSUM_MATCHES] = True


_SKEW_MS = 10 * 60_000
_OLD_MS = 7 * 86_400_000


def check_time(snapshot_id: str, created_at: int, now_ms: int) -> str | None:
    """A warning if a snapshot is older than a week at ``now_ms`` (ms since 1970), or from the
    future by more than clocks may differ; else None.
    """
    age_ms = now_ms - created_at
    if age_ms < -_SKEW_MS:
        ahead = f"{-age_ms / 60_000:,.0f} minutes in the future"
        return f"snapshot {snapshot_id!r} has a time {ahead}: check the clocks"
    if age_ms > _OLD_MS:
        return f"snapshot {snapshot_id!r} is {age_ms / 86_400_000:.0f} days old"
    return None


def check_pointer(snapshot: Snapshot, agent_id: str, pointer: Pointer) -> None:
    """Raise :class:`InvalidState` if ``snapshot`` is not the one that ``pointer`` refers to."""
    expected = (agent_id, pointer.from_version, pointer.to_version)
    found = (snapshot.agent_id, snapshot.from_version, snapshot.to_version)
    if expected != found:
        raise InvalidState(
            f"snapshots offset {pointer.offset} holds {found} instead of {expected}", "pointer"
        )


def start_agent(full: Snapshot) -> FoldedAgent:
    """The agent at a full snapshot, whose checksum is verified. Its head has only the fields that
    admission needs.
    """
    check_payload(full)
    document = decode(full.payload)  # validated before it was written
    if not isinstance(document, dict):
        raise UndecodableRecord(f"snapshot {full.snapshot_id!r} contains no state document")
    return FoldedAgent(_head_at(full), document, full.inapplicable)


def extend_agent(agent: FoldedAgent, snapshot: Snapshot) -> None:
    """Apply an increment to the agent at whose head it starts. Verifies checksum and start."""
    _extend(agent, snapshot, agent.head.version, agent.head.hash)
    agent.head = _head_at(snapshot)


def _extend(agent: FoldedAgent, snapshot: Snapshot, version: int, reached: bytes) -> None:
    _check_start(snapshot, version, reached)
    _apply_payload(agent, snapshot.payload)


def _apply_payload(agent: FoldedAgent, payload: bytes | memoryview) -> None:
    try:
        patches = decode(payload)  # together: that takes half the time
    except UndecodableRecord:
        patches = None
    if type(patches) is list:
        apply_all(agent, patches)
    else:
        for patch in split_patches(payload):
            apply_stored(agent, patch)


def extend_partly(agent: FoldedAgent, snapshot: Snapshot, version: int) -> None:
    """Apply an increment up to ``version``, which must be one of its versions.

    Of the agent's head only the version is then right: chain hash, sequence and record remain those
    of the increment's start. Raises :class:`InvalidState` if the increment does not have one patch
    for each version.
    """
    _check_start(snapshot, agent.head.version, agent.head.hash)
    if snapshot.change_count != snapshot.to_version - snapshot.from_version:
        raise InvalidState(
            f"snapshot {snapshot.snapshot_id!r} does not have one patch for each version",
            "versions",
        )
    for patch in split_patches(snapshot.payload)[: version - snapshot.from_version]:
        apply_stored(agent, patch)
    agent.head = msgspec.structs.replace(agent.head, version=version)


def _check_start(snapshot: Snapshot, version: int, reached: bytes) -> None:
    check_payload(snapshot)
    if snapshot.from_hash != reached or snapshot.from_version != version:
        raise InvalidState(
            f"snapshot {snapshot.snapshot_id!r} does not start where the one before it ends",
            "chain",
        )


def split_patches(payload: bytes | memoryview) -> list[bytes]:
    """The patches in an increment's payload, in order."""
    try:
        return split_array(payload)
    except msgspec.DecodeError as error:
        raise UndecodableRecord(f"corrupt payload of an increment: {error}") from error


def _head_at(snapshot: Snapshot) -> Head:
    return Head(
        snapshot.agent_id, snapshot.epoch, snapshot.nonce, "", _UNKNOWN, 0, snapshot.session_id,
        snapshot.request_id, snapshot.sequence, snapshot.to_version, snapshot.to_hash, NO_RECORD,
        False, snapshot.created_at,
    )  # fmt: skip


_UNKNOWN = bytes(16)


def fold_chain(chain: Iterable[Snapshot]) -> Iterator[tuple[FoldedAgent, Snapshot]]:
    """The agent at each snapshot of a chain, and that snapshot. The agent is changed in place.

    Raises one of ``PROOF_ERRORS`` at the first snapshot that is not valid.
    """
    agent: FoldedAgent | None = None
    for snapshot in chain:
        if agent is not None:
            extend_agent(agent, snapshot)
        else:
            agent = _begin_chain(snapshot)
        yield agent, snapshot


def fold_to_version(chain: Sequence[Snapshot], version: int) -> tuple[FoldedAgent, Snapshot]:
    """The agent at a version of a chain's last snapshot, and the last snapshot that it includes
    whole. See :func:`extend_partly` for its head. Raises one of ``PROOF_ERRORS``.
    """
    is_inside = version < chain[-1].to_version
    *_, (agent, last) = fold_chain(chain[:-1] if is_inside else chain)
    if is_inside:
        extend_partly(agent, chain[-1], version)
    return agent, last


def _begin_chain(snapshot: Snapshot) -> FoldedAgent:
    if snapshot.kind == INCREMENTAL:
        raise InvalidState(f"snapshot {snapshot.snapshot_id!r} begins no chain", "chain")
    return start_agent(snapshot)


def prove_chain(chain: Iterable[Snapshot], entry: IndexEntry) -> FoldedAgent:
    """The agent at the indexed head, from the snapshots that the entry lists.

    Raises one of ``PROOF_ERRORS`` if they do not prove it.
    """
    first, *increments = chain
    agent = _begin_chain(first)
    version, reached = first.to_version, first.to_hash
    for snapshot in increments:
        _extend(agent, snapshot, version, reached)
        version, reached = snapshot.to_version, snapshot.to_hash
    if reached != entry.snapshot_hash:
        raise InvalidState(
            f"agent {entry.head.agent_id!r}: its snapshots do not lead to the indexed head", "chain"
        )
    agent.head = entry.head
    return agent


def prove_records(records: Sequence[bytes], entry: IndexEntry) -> tuple[FoldedAgent, int] | None:
    """As :func:`prove_chain`, for a chain's records as they are stored, in two thirds of the time.
    Returns the ``created_at`` of the last one, too.

    Decodes only what the proof needs. The index has the size of each payload, whose checksum the
    record must contain; and an increment must contain the hash at which the record before it ends.

    None, or one of ``PROOF_ERRORS``, LookupError or ValueError, if the records have another form or
    prove nothing; ``prove_chain`` then says why.
    """
    agent, reached, record, hashes = None, b"", b"", 0
    for record, pointer in zip(records, entry.snapshots, strict=True):
        start = len(record) - pointer.size
        payload = memoryview(record)[start:]
        if start < 0 or sha256(payload).digest() not in record:
            return None
        if agent is not None:
            hashes = record.index(reached)
            _apply_payload(agent, payload)
        else:
            hashes = encoding.hashes_at(record)
            document = decode(payload)
            if type(document) is not dict:
                return None
            agent = FoldedAgent(entry.head, document, encoding.made_at(record, hashes)[1])
        reached = record[hashes + HASH_BYTES : hashes + 2 * HASH_BYTES]
    if agent is None or reached != entry.snapshot_hash:
        return None
    return agent, encoding.made_at(record, hashes)[0]


def check_head(entry: IndexEntry) -> None:
    """Raise :class:`InvalidState` if the indexed head cannot be verified without events.

    Claims and releases after the last snapshot move the head, but change no state and so make no
    snapshot. The head is valid if the snapshots lead to it, or if its last record does.
    """
    head = entry.head
    if head.hash == entry.snapshot_hash:
        return
    claimed = entry.prev
    reached = head.record if claimed is None else hash_after_claim(claimed, head.record)
    if reached != head.hash:
        raise InvalidState(
            f"agent {head.agent_id!r}: neither its snapshots nor its last record lead to the "
            "indexed head", "head",
        )  # fmt: skip


PROOF_ERRORS: tuple[type[HeadwaterError], ...] = (InvalidState, UndecodableRecord)
