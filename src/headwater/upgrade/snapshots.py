"""Snapshots of format 1, and its states by reference.

A fork, a repair or a large restore stored an *origin* in place of a state: the snapshots that lead
to it, which may be another agent's, and patches. Here each origin becomes the state itself.
"""

from __future__ import annotations

from collections.abc import Callable
from hashlib import sha256

import msgspec
from msgspec.structs import replace

from headwater.errors import InvalidState, UndecodableRecord
from headwater.log.checkpoints import is_held_key
from headwater.log.fold import FoldedAgent, apply_stored, new_agent
from headwater.log.snapshots.chunks import Fetch, decode_snapshot
from headwater.log.snapshots.encoding import Snapshot
from headwater.log.snapshots.full_and_incremental import FULL, INCREMENTAL, pack_patches
from headwater.log.snapshots.integrity import (
    check_payload,
    extend_agent,
    extend_partly,
    split_patches,
    start_agent,
)
from headwater.state.model import Document
from headwater.state.values.codec import pack
from headwater.upgrade.records import decode
from headwater.upgrade.values import convert, convert_hash
from headwater.wire import codec

_ALL = -1
_DEEPEST = 64


class _OriginBase(msgspec.Struct, frozen=True, array_like=True):
    """A snapshot that an origin refers to, and how many of an increment's patches apply."""

    agent_id: str
    partition: int
    offset: int
    from_version: int
    to_version: int
    take: int = _ALL


class SnapshotOrigin(msgspec.Struct, frozen=True, kw_only=True):
    """The state of ``agent`` that ``patches`` make from the snapshots ``base``."""

    agent: str
    state_hash: bytes
    base: tuple[_OriginBase, ...] = ()
    patches: tuple[bytes, ...] = ()


def read_origin(data: bytes) -> SnapshotOrigin | None:
    """The origin in a patch or payload, if it has one."""
    try:
        return msgspec.msgpack.decode(data, type=SnapshotOrigin)
    except msgspec.DecodeError:
        return None


class OldSnapshots:
    """Reads snapshots with current values and state hashes, but their old chain hashes and offsets.

    ``fetch`` gives access to a partition. Each method raises one of ``VERIFICATION_ERRORS`` unless
    the result matches the stored checksums and state hashes.
    """

    def __init__(self, fetch: Callable[[int], Fetch]) -> None:
        self._fetch = fetch

    def read(self, partition: int, offset: int, depth: int = 0) -> Snapshot:
        """The snapshot at an offset."""
        value = self._fetch(partition)([offset]).get(offset)
        if value is None:
            raise InvalidState(f"snapshots[{partition}] has no record at {offset}", "pointer")
        record = decode("Snapshot", value)
        kind = INCREMENTAL if record["kind"] == INCREMENTAL else FULL
        value = codec("Snapshot").encode(record | {"kind": kind})
        snapshot = decode_snapshot(value, self._fetch(partition))
        check_payload(snapshot)
        payload = self._payload(record["kind"], snapshot.payload, depth)
        snapshot = replace(snapshot, payload=payload, checksum=sha256(payload).digest())
        if kind == INCREMENTAL:
            return snapshot
        document = start_agent(snapshot).document
        digest = convert_hash(snapshot.agent_id, document, snapshot.state_hash)
        return replace(snapshot, state_hash=digest)

    def _payload(self, kind: str, payload: bytes, depth: int) -> bytes:
        if kind == FULL:
            return convert(payload)
        if kind == INCREMENTAL:
            return pack_patches([convert(patch) for patch in split_patches(payload)])
        origin = read_origin(payload)
        if origin is None or depth > _DEEPEST:
            raise UndecodableRecord("a snapshot refers to no state")
        return pack(self.resolve(origin, depth + 1))

    def resolve(self, origin: SnapshotOrigin, depth: int = 0) -> Document:
        """The state that an origin refers to."""
        agent = new_agent(origin.agent)
        for base in origin.base:
            agent = take_snapshot(agent, self.read(base.partition, base.offset, depth), base.take)
        for patch in origin.patches:
            apply_stored(agent, convert(patch))
        convert_hash(origin.agent, agent.document, origin.state_hash)
        return agent.document


def take_snapshot(agent: FoldedAgent, snapshot: Snapshot, patches: int = _ALL) -> FoldedAgent:
    """The agent after a snapshot, or after the first ``patches`` of an increment."""
    if snapshot.kind == FULL:
        return start_agent(snapshot)
    if patches == _ALL:
        extend_agent(agent, snapshot)
    else:
        extend_partly(agent, snapshot, snapshot.from_version + patches)
    return agent


class ProvedSnapshots:
    """The snapshots of one agent that a full one leads to. ``found`` are all its readable ones by
    offset, without their payloads.
    """

    def __init__(self, read: Callable[[int], Snapshot], found: dict[int, Snapshot]) -> None:
        self._read = read
        self._by_hash: dict[bytes, tuple[int, Snapshot]] = {}
        self._held = {at for at, each in found.items() if is_held_key(each.snapshot_id.encode())}
        chained = found.keys() - self._held
        for offset in sorted(
            chained, key=lambda at: (found[at].to_version, found[at].kind != FULL)
        ):
            snapshot = found[offset]
            if snapshot.kind == FULL or snapshot.from_hash in self._by_hash:
                self._by_hash.setdefault(snapshot.to_hash, (offset, snapshot))

    def held(self) -> list[FoldedAgent]:
        """The agent at each snapshot that belongs to a checkpoint."""
        return [start_agent(self._read(offset)) for offset in self._held]

    def newest_first(self) -> list[Snapshot]:
        """Those in chains, without payloads."""
        return [snapshot for _, snapshot in reversed(self._by_hash.values())]

    def at_hash(self, reached: bytes) -> FoldedAgent | None:
        """The agent at the snapshot that ends at a chain hash, if there is one."""
        if reached not in self._by_hash:
            return None
        chain = [self._by_hash[reached]]
        while chain[-1][1].kind != FULL:
            chain.append(self._by_hash[chain[-1][1].from_hash])
        agent = start_agent(self._read(chain.pop()[0]))
        for offset, _ in reversed(chain):
            extend_agent(agent, self._read(offset))
        return agent

    def at_version(self, version: int) -> FoldedAgent | None:
        """The agent at a version, if a snapshot has it."""
        for offset, snapshot in self._by_hash.values():
            first, last = snapshot.from_version, snapshot.to_version
            if last == version:
                return self.at_hash(snapshot.to_hash)
            if first < version < last and snapshot.change_count == last - first:
                before = self.at_hash(snapshot.from_hash)
                return before and take_snapshot(before, self._read(offset), version - first)
        return None
