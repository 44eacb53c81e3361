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

VERIFICATION_ERRORS: tuple[type[HeadwaterError], ...] = (InvalidState, UndecodableRecord)
"""The errors that a missing or damaged snapshot causes."""

_MAX_SKEW_MS = 10 * 60_000
_OLD_MS = 7 * 86_400_000
_UNKNOWN_INCARNATION = bytes(16)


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


def check_time(snapshot_id: str, created_at: int, now_ms: int) -> str | None:
    """A warning if a snapshot is older than a week at ``now_ms`` (ms since 1970), or from the
    future by more than clocks may differ; else None.
    """
    age_ms = now_ms - created_at
    if age_ms < -_MAX_SKEW_MS:
        ahead = f"{-age_ms / 60_000:,.0f} minutes in the future"
        return f"snapshot {snapshot_id!r} has a time {ahead}: check the clocks"
    if age_ms > _OLD_MS:
        return f"snapshot {snapshot_id!r} is {age_ms / 86_400_000:.0f} days old"
    return None


def check_pointer(snapshot: Snapshot, agent_id: str, pointer: Pointer) -> None:
    """Raise :class:`InvalidState` if ``snapshot`` is not the one that ``pointer`` refers to."""
    expected = (agent_id, pointer.from_version, pointer.to_version)
    actual = (snapshot.agent_id, snapshot.from_version, snapshot.to_version)
    if expected != actual:
        raise InvalidState(
            f"snapshots offset {pointer.offset} holds {actual} instead of {expected}", "pointer"
        )


def start_agent(full: Snapshot) -> FoldedAgent:
    """The agent at a full snapshot. Verifies the snapshot's checksum.

    The agent's head is incomplete, but decides correctly which records are admitted; see
    :func:`_head_at`.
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


def _extend(agent: FoldedAgent, snapshot: Snapshot, version: int, chain_hash: bytes) -> None:
    """Apply an increment that must start at this version and hash. The head is left unchanged."""
    check_start(snapshot, version, chain_hash)
    _apply_payload(agent, snapshot.payload)


def _apply_payload(agent: FoldedAgent, payload: bytes | memoryview) -> None:
    try:
        patches = decode(payload)  # decoding all patches at once takes half the time
    except UndecodableRecord:
        patches = None
    if type(patches) is list:
        apply_all(agent, patches)
    else:
        # One by one, a corrupt patch counts as inapplicable and the others still apply.
        for patch in split_patches(payload):
            apply_stored(agent, patch)


def extend_partly(agent: FoldedAgent, snapshot: Snapshot, version: int) -> None:
    """Apply an increment up to ``version``, which must be one of its versions.

    Only the version in the agent's head is updated. Its chain hash, sequence and record remain as
    at the increment's start. Raises :class:`InvalidState` if the increment does not have one patch
    for each version.
    """
    check_start(snapshot, agent.head.version, agent.head.hash)
    if snapshot.change_count != snapshot.to_version - snapshot.from_version:
        raise InvalidState(
            f"snapshot {snapshot.snapshot_id!r} does not have one patch for each version",
            "versions",
        )
    for patch in split_patches(snapshot.payload)[: version - snapshot.from_version]:
        apply_stored(agent, patch)
    agent.head = msgspec.structs.replace(agent.head, version=version)


def each_version(agent: FoldedAgent, snapshot: Snapshot) -> Iterator[FoldedAgent]:
    """Like :func:`extend_agent`, but yields the agent at each version of the increment. If that
    does not have one patch for each version, only its last version is yielded.

    Before the last version, the agent's head is as after :func:`extend_partly`.
    """
    if snapshot.change_count != snapshot.to_version - snapshot.from_version:
        extend_agent(agent, snapshot)
        yield agent
        return
    check_start(snapshot, agent.head.version, agent.head.hash)
    for version, patch in enumerate(split_patches(snapshot.payload), snapshot.from_version + 1):
        apply_stored(agent, patch)
        agent.head = msgspec.structs.replace(agent.head, version=version)
        yield agent
    agent.head = _head_at(snapshot)


def check_start(snapshot: Snapshot, version: int, chain_hash: bytes) -> None:
    """Raise :class:`InvalidState` unless an increment is intact and starts at this position."""
    check_payload(snapshot)
    if snapshot.from_hash != chain_hash or snapshot.from_version != version:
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
    """The head at the end of a snapshot. Fields that a snapshot does not determine are empty,
    except for ``updated_at``, which is the snapshot's own time.
    """
    return Head(
        agent_id=snapshot.agent_id,
        epoch=snapshot.epoch,
        nonce=snapshot.nonce,
        node_id="",
        incarnation=_UNKNOWN_INCARNATION,
        lease_ms=0,
        session_id=snapshot.session_id,
        request_id=snapshot.request_id,
        sequence=snapshot.sequence,
        version=snapshot.to_version,
        hash=snapshot.to_hash,
        record=NO_RECORD,
        deleted=False,
        updated_at=snapshot.created_at,
    )


def fold_chain(chain: Iterable[Snapshot]) -> Iterator[tuple[FoldedAgent, Snapshot]]:
    """The agent at each snapshot of a chain, and that snapshot. The agent is changed in place.

    Raises one of ``VERIFICATION_ERRORS`` at the first snapshot that is not valid.
    """
    agent: FoldedAgent | None = None
    for snapshot in chain:
        if agent is not None:
            extend_agent(agent, snapshot)
        else:
            agent = _begin_chain(snapshot)
        yield agent, snapshot


def fold_to_version(chain: Sequence[Snapshot], version: int) -> tuple[FoldedAgent, Snapshot]:
    """The agent at ``version``, which must be one of the versions of a chain's last snapshot.

    Also returns the last snapshot that was applied completely, because the agent includes all its
    records before that snapshot's ``events_offset``. Retention stores this offset in the snapshot
    that it makes for a checkpoint.

    See :func:`extend_partly` for the agent's head. Raises one of ``VERIFICATION_ERRORS``.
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


def verify_chain(chain: Iterable[Snapshot], entry: IndexEntry) -> FoldedAgent:
    """The agent at the indexed head, from the snapshots that the entry lists.

    Raises one of ``VERIFICATION_ERRORS`` if the snapshots are invalid, or do not lead to that head.
    """
    first, *increments = chain
    agent = _begin_chain(first)
    last = first
    for snapshot in increments:
        _extend(agent, snapshot, last.to_version, last.to_hash)
        last = snapshot
    if last.to_hash != entry.snapshot_hash:
        raise InvalidState(
            f"agent {entry.head.agent_id!r}: its snapshots do not lead to the indexed head", "chain"
        )
    agent.head = entry.head
    return agent


def verify_records(
    records: Sequence[bytes], entry: IndexEntry, known: FoldedAgent | None = None
) -> tuple[FoldedAgent, int] | None:
    """Like :func:`verify_chain`, but for undecoded records, in two thirds of the time. Also returns
    the ``created_at`` of the last record.

    ``known`` is a verified version since the same full snapshot. ``records`` are then those of
    :func:`pointers_after`, and their later patches are applied to ``known`` itself.

    If the records have another form or fail a check, this returns None, or raises one of
    ``VERIFICATION_ERRORS``, LookupError or ValueError. Call ``verify_chain`` then, to learn the
    reason.
    """
    agent = None
    chain_hash = b""
    record = b""
    hashes_at = 0  # where `record` has its `from_hash`, which its `to_hash` follows
    # For speed, this searches the bytes for the expected hashes instead of decoding the fields.
    for record, pointer in zip(records, pointers_after(entry, known), strict=True):
        payload_end = encoding.payload_end(record)
        payload_at = payload_end - pointer.size  # the index has the payload's size
        payload = memoryview(record)[payload_at:payload_end]
        if payload_at < 0 or sha256(payload).digest() not in record:  # the checksum
            return None
        if agent is not None:
            # An increment must contain the hash at which the previous record ends.
            hashes_at = record.index(chain_hash)
            _apply_payload(agent, payload)
        elif known is None:  # the full snapshot
            hashes_at = encoding.hashes_at(record)
            agent = _full_agent(record, payload, hashes_at, entry)
        else:
            hashes_at, agent = encoding.hashes_at(record), known
            if known.head.version < pointer.to_version:
                _apply_after(known, payload, pointer)
        chain_hash = record[hashes_at + HASH_BYTES : hashes_at + 2 * HASH_BYTES]
    if agent is None or chain_hash != entry.snapshot_hash:
        return None
    agent.head = entry.head
    created_at, _ = encoding.made_at(record, hashes_at)
    return agent, created_at


def pointers_after(entry: IndexEntry, known: FoldedAgent | None) -> tuple[encoding.Pointer, ...]:
    """The snapshots that lead from a known version, or else from nothing, to an entry's head. The
    last one is always among them, since it has the hash of that head.
    """
    if known is None:
        return entry.snapshots
    later = tuple(each for each in entry.snapshots if each.to_version > known.head.version)
    return later or entry.snapshots[-1:]


def _full_agent(record: bytes, payload: memoryview, at: int, entry: IndexEntry) -> FoldedAgent:
    document = decode(payload)
    if type(document) is not dict:
        raise ValueError("a full snapshot has no document")
    _, inapplicable = encoding.made_at(record, at)
    return FoldedAgent(entry.head, document, inapplicable)


def _apply_after(agent: FoldedAgent, payload: memoryview, pointer: encoding.Pointer) -> None:
    """Apply the patches of an increment that follow the agent's version. A merged increment also
    has earlier ones.
    """
    patches = decode(payload)
    if type(patches) is not list or len(patches) != pointer.to_version - pointer.from_version:
        raise ValueError("an increment does not have one patch for each version")
    apply_all(agent, patches[agent.head.version - pointer.from_version :])


def check_head(entry: IndexEntry) -> None:
    """Raise :class:`InvalidState` if the indexed head cannot be verified without events.

    Claims and releases after the last snapshot move the head, but change no state and so make no
    snapshot. The head is valid if the snapshots lead to it, or if its last record does.
    """
    head = entry.head
    if head.hash == entry.snapshot_hash:
        return
    # The entry has a `prev` only if the last record is a claim.
    expected = head.record if entry.prev is None else hash_after_claim(entry.prev, head.record)
    if expected != head.hash:
        raise InvalidState(
            f"agent {head.agent_id!r}: neither its snapshots nor its last record lead to the "
            "indexed head", "head",
        )  # fmt: skip
