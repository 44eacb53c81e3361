"""An agent's chains of snapshots, from the current one back, and the cache of snapshots."""

from __future__ import annotations

import re
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass

from headwater.concurrency.locks import SafeLock
from headwater.log.snapshots.encoding import IndexEntry, Pointer, Snapshot
from headwater.log.snapshots.full_and_incremental import INCREMENTAL
from headwater.log.snapshots.integrity import VERIFICATION_ERRORS
from headwater.log.snapshots.reader import MISSING, SnapshotReader

# The key of a snapshot record, with its first and last version. Keys of chunks do not match.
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
        self._lock = SafeLock()

    def batch(self) -> AbstractContextManager[object]:
        """Hold the lock across many calls. Threads that contend for it in each call pass the GIL
        back and forth, which takes far longer than the calls.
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
        """Cache a snapshot, and evict the least recently used ones to make room. A snapshot that is
        larger than the whole cache is not kept.
        """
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
    """Pointers to a full snapshot and to the increments that extend it."""

    pointers: tuple[Pointer, ...]
    hash: bytes | None
    """The chain hash that the last snapshot must lead to: the index entry's, or the one at which
    the next chain begins. None if it is unknown, as when the state was replaced between the two
    chains.
    """

    @property
    def first(self) -> int:
        """The oldest version in the chain."""
        return self.pointers[0].to_version

    @property
    def last(self) -> int:
        """The newest version in the chain."""
        return self.pointers[-1].to_version


def walk_back(
    entry: IndexEntry, reader: SnapshotReader, warn: Callable[[str], None]
) -> Iterator[SnapshotChain]:
    """Yield an agent's chains, from the indexed one back to the oldest that is kept.

    The full snapshot of each chain names the chain before it, and is read only when the caller asks
    for that chain. A deleted record ends the walk. So does a corrupt one, after a call of ``warn``.
    """
    agent_id = entry.head.agent_id
    pointers = entry.snapshots
    end_hash = entry.snapshot_hash or None
    while pointers:
        yield SnapshotChain(pointers=pointers, hash=end_hash)
        try:
            full = reader.read(agent_id, pointers[0])
        except VERIFICATION_ERRORS as error:
            if getattr(error, "check", "") != MISSING:
                warn(f"{error}; older snapshots cannot be found")
            return
        if full.kind == INCREMENTAL:
            warn(f"snapshot {full.snapshot_id!r} begins a chain but is not a full one")
            return
        pointers = full.previous
        if pointers and pointers[0].to_version >= full.to_version:  # the walk might never end
            warn(f"snapshot {full.snapshot_id!r} refers to an older one that is not older")
            return
        is_adjacent = bool(pointers) and pointers[-1].to_version == full.to_version
        end_hash = full.to_hash if is_adjacent else None
        reader.forget()


def chains_from_keys(records: Iterable[tuple[bytes, int, int]]) -> list[SnapshotChain]:
    """Build chains, newest first, from the key, offset and size of each snapshot record.

    Each full snapshot begins a chain, which always continues with the longest increment that fits.
    """
    fulls: dict[int, Pointer] = {}
    increments: dict[int, Pointer] = {}  # the longest one that begins at each version
    for key, offset, size in records:
        if (match := _KEY.fullmatch(key)) is None:
            continue  # a chunk
        pointer = Pointer(offset, int(match[1]), int(match[2]), size)
        if pointer.from_version == pointer.to_version:
            fulls[pointer.to_version] = pointer
        else:
            longest = increments.get(pointer.from_version)
            if longest is None or longest.to_version < pointer.to_version:
                increments[pointer.from_version] = pointer
    chains = []
    for version in sorted(fulls, reverse=True):
        pointers = [fulls[version]]
        while (following := increments.get(pointers[-1].to_version)) is not None:
            pointers.append(following)
        chains.append(SnapshotChain(pointers=tuple(pointers), hash=None))
    return chains
