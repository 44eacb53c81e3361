"""Reads an agent's snapshots by their pointers, from any store that can fetch records by offset."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Protocol

from headwater.errors import InvalidState
from headwater.log.snapshots.chunks import Fetch, decode_snapshot
from headwater.log.snapshots.encoding import IndexEntry, Pointer, Snapshot
from headwater.log.snapshots.integrity import check_pointer

MISSING = "missing"
"""The check of the :class:`InvalidState` for a snapshot that does not exist, or no longer."""


class DecodedSnapshots(Protocol):
    """A cache of decoded snapshots, which several readers share."""

    def get(self, partition: int, offset: int) -> Snapshot | None:
        """The snapshot, if it is cached."""

    def put(self, partition: int, offset: int, snapshot: Snapshot) -> None:
        """Offer a snapshot to the cache."""


class SnapshotReader:
    """Reads snapshots of one partition, each once until :meth:`forget`.

    ``values`` are records that were read before, by offset. ``records`` and ``size_bytes`` count
    what was fetched.
    """

    def __init__(
        self,
        partition: int,
        fetch: Fetch,
        cache: DecodedSnapshots | None = None,
        values: Mapping[int, bytes] | None = None,
    ) -> None:
        self._partition = partition
        self._fetch = fetch
        self._cache = cache
        self._values = dict(values or {})
        self._snapshots: dict[int, Snapshot] = {}
        self.records = 0
        self.size_bytes = 0

    def read(self, agent_id: str, pointer: Pointer) -> Snapshot:
        """The snapshot at ``pointer``. Does not verify its checksum.

        Raises one of ``PROOF_ERRORS``; the check is :data:`MISSING` if there is no record.
        """
        offset = pointer.offset
        snapshot = self._find(offset)
        if snapshot is None:
            value = self._values.pop(offset, None) or self._read((offset,)).get(offset)
            if not (value or pointer.size):
                raise InvalidState("a rebuild found the changes of this version missing", MISSING)
            if value is None:
                raise InvalidState(f"no snapshot at offset {offset}", MISSING)
            snapshot = self._snapshots[offset] = decode_snapshot(value, self._read)
            if self._cache is not None:
                self._cache.put(self._partition, offset, snapshot)
        check_pointer(snapshot, agent_id, pointer)
        return snapshot

    def read_chain(self, entry: IndexEntry) -> list[Snapshot]:
        """The snapshots that an index entry lists. Raises one of ``PROOF_ERRORS``."""
        return [self.read(entry.head.agent_id, pointer) for pointer in entry.snapshots]

    def read_ahead(self, pointers: Iterable[Pointer]) -> None:
        """Fetch what will be read next, neighbouring records in one request."""
        missing = [p.offset for p in pointers if self._find(p.offset) is None]
        if len(missing) > 1:
            self._values |= self._read(missing)

    def forget(self) -> None:
        """Release what was read: an agent's whole past may exceed memory."""
        self._snapshots.clear()
        self._values.clear()

    def _find(self, offset: int) -> Snapshot | None:
        snapshot = self._snapshots.get(offset)
        if snapshot is None and self._cache is not None:
            snapshot = self._cache.get(self._partition, offset)
            if snapshot is not None:
                self._snapshots[offset] = snapshot
        return snapshot

    def _read(self, offsets: Sequence[int]) -> Mapping[int, bytes]:
        found = self._fetch(offsets)
        self.records += len(found)
        self.size_bytes += sum(map(len, found.values()))
        return found
