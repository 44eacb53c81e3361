"""An agent's chains of snapshots, from the current one back, and the cache of snapshots."""

from __future__ import annotations

import re
import threading
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass

from headwater.log.snapshots.encoding import IndexEntry, Pointer, Snapshot
from headwater.log.snapshots.full_and_incremental import INCREMENTAL
from headwater.log.snapshots.integrity import PROOF_ERRORS
from headwater.log.snapshots.reader import MISSING, SnapshotReader

_KEY = re.compile(rb".*\0(\d+)-(\d+)(?:\0c)?", re.DOTALL)
# Memory of a snapshot besides its payload.
_OVERHEAD_BYTES = 1000


class SnapshotCache:
    """The most recently used snapshots by partition and offset, up to ``limit_bytes``.

    Offsets are never reused, so no entry is ever out of date. Thread-safe. No read waits for
    another thread: :meth:`get` takes no lock, and :meth:`put` skips a cache that is in use.
    """

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._size_bytes = 0
        self._snapshots: OrderedDict[tuple[int, int], Snapshot] = OrderedDict()
        self._lock = threading.RLock()

    def batch(self) -> AbstractContextManager[object]:
        """Hold the lock for many calls. Threads that contend for it in each call pass the
        interpreter lock back and forth, which takes far longer than the calls.
        """
        return self._lock

    def get(self, partition: int, offset: int) -> Snapshot | None:
        """The snapshot, if it is cached."""
        try:
            self._snapshots.move_to_end((partition, offset))
        except KeyError:
            return None
        return self._snapshots.get((partition, offset))

    def put(self, partition: int, offset: int, snapshot: Snapshot) -> None:
        """Cache a snapshot and evict the least recently used ones, unless it alone is too large."""
        size = len(snapshot.payload) + _OVERHEAD_BYTES
        if size > self._limit_bytes or not self._lock.acquire(blocking=False):
            return
        try:
            self._drop((partition, offset))
            self._snapshots[(partition, offset)] = snapshot
            self._size_bytes += size
            while self._size_bytes > self._limit_bytes:
                _, oldest = self._snapshots.popitem(last=False)
                self._size_bytes -= len(oldest.payload) + _OVERHEAD_BYTES
        finally:
            self._lock.release()

    def drop(self, partition: int, offset: int) -> None:
        """Remove a snapshot that will not be read again."""
        with self._lock:
            self._drop((partition, offset))

    def _drop(self, key: tuple[int, int]) -> None:
        snapshot = self._snapshots.pop(key, None)
        if snapshot is not None:
            self._size_bytes -= len(snapshot.payload) + _OVERHEAD_BYTES


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotChain:
    """Pointers to a full snapshot and to the increments that extend it.

    ``hash`` is the chain hash that the last one must lead to: the indexed head's, or the one at
    which the next chain begins. None if the state was replaced between the two.
    """

    pointers: tuple[Pointer, ...]
    hash: bytes | None

    @property
    def first(self) -> int:
        """The oldest version in it."""
        return self.pointers[0].to_version

    @property
    def last(self) -> int:
        """The newest version in it."""
        return self.pointers[-1].to_version


def walk_back(
    entry: IndexEntry, reader: SnapshotReader, warn: Callable[[str], None]
) -> Iterator[SnapshotChain]:
    """An agent's chains from the indexed one back to the oldest that is kept.

    The first record of each chain names the chain before it, and is read when that one is asked
    for. A deleted record ends the walk; for a corrupt one ``warn`` is called first.
    """
    agent_id, pointers, reached = entry.head.agent_id, entry.snapshots, entry.snapshot_hash or None
    while pointers:
        yield SnapshotChain(pointers=pointers, hash=reached)
        try:
            first = reader.read(agent_id, pointers[0])
        except PROOF_ERRORS as error:
            if getattr(error, "check", "") != MISSING:
                warn(f"{error}; older snapshots cannot be found")
            return
        if first.kind == INCREMENTAL:
            warn(f"snapshot {first.snapshot_id!r} begins a chain but is not a full one")
            return
        before = first.previous
        if before and before[0].to_version >= first.to_version:
            warn(f"snapshot {first.snapshot_id!r} refers to an older one that is not older")
            return
        follows = bool(before) and before[-1].to_version == first.to_version
        pointers, reached = before, first.to_hash if follows else None
        reader.forget()


def chains_from_keys(records: Iterable[tuple[bytes, int, int]]) -> list[SnapshotChain]:
    """The chains, newest first, that records with these keys, offsets and sizes can form: from each
    full snapshot the longest increments that extend it.
    """
    fulls: dict[int, Pointer] = {}
    increments: dict[int, Pointer] = {}
    for key, offset, size in records:
        if (match := _KEY.fullmatch(key)) is None:
            continue  # a chunk
        pointer = Pointer(offset, int(match[1]), int(match[2]), size)
        if pointer.from_version == pointer.to_version:
            fulls[pointer.to_version] = pointer
        else:
            known = increments.get(pointer.from_version)
            if known is None or known.to_version < pointer.to_version:
                increments[pointer.from_version] = pointer
    chains = []
    for version in sorted(fulls, reverse=True):
        pointers = [fulls[version]]
        while (following := increments.get(pointers[-1].to_version)) is not None:
            pointers.append(following)
        chains.append(SnapshotChain(pointers=tuple(pointers), hash=None))
    return chains
