"""Reads an agent's snapshots by their pointers, from any store that can fetch records by offset."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Protocol

from headwater.errors import InvalidState
from headwater.log.snapshots.chunks import Fetch, decode_snapshot
from headwater.log.snapshots.encoding import IndexEntry, Pointer, Snapshot
from headwater.log.snapshots.integrity import check_pointer

MISSING = "missing"
"""The ``check`` of the :class:`InvalidState` that is raised for a snapshot without a record."""


class DecodedSnapshots(Protocol):
    """A cache of decoded snapshots, which several readers share.

    The implementation is `SnapshotCache` in ``headwater.recovery``. It needs a lock, which this
    pure layer must not import.
    """

    def get(self, partition: int, offset: int) -> Snapshot | None:
        """The snapshot, if it is cached."""

    def put(self, partition: int, offset: int, snapshot: Snapshot) -> None:
        """Offer a snapshot to the cache."""


class SnapshotReader:
    """Reads the snapshots of one partition. Each is fetched only once, until :meth:`forget`.

    ``values`` are records that the caller has already fetched, by offset.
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
        """By offset, the records that are fetched but not yet decoded."""
        self._snapshots: dict[int, Snapshot] = {}
        self.records = 0
        """The number of records that this reader has fetched."""
        self.size_bytes = 0
        """Their total size."""

    def read(self, agent_id: str, pointer: Pointer) -> Snapshot:
        """The snapshot at ``pointer``. Does not verify its checksum.

        Raises one of ``VERIFICATION_ERRORS``; the check is :data:`MISSING` if there is no record.
        """
        offset = pointer.offset
        snapshot = self._cached(offset)
        if snapshot is None:
            value = self._values.pop(offset, None) or self._fetch_and_count((offset,)).get(offset)
            # A rebuild marks lost versions with a pointer of size 0 that leads to no record.
            if not value and pointer.size == 0:
                raise InvalidState("a rebuild found the changes of this version missing", MISSING)
            if value is None:
                raise InvalidState(f"no snapshot at offset {offset}", MISSING)
            snapshot = self._snapshots[offset] = decode_snapshot(value, self._fetch_and_count)
            if self._cache is not None:
                self._cache.put(self._partition, offset, snapshot)
        check_pointer(snapshot, agent_id, pointer)
        return snapshot

    def read_chain(self, entry: IndexEntry) -> list[Snapshot]:
        """The snapshots that an index entry lists. Raises one of ``VERIFICATION_ERRORS``."""
        return [self.read(entry.head.agent_id, pointer) for pointer in entry.snapshots]

    def read_ahead(self, pointers: Iterable[Pointer]) -> None:
        """Fetch what will be read next, neighbouring records in one request."""
        missing = [pointer.offset for pointer in pointers if self._cached(pointer.offset) is None]
        if len(missing) > 1:
            self._values |= self._fetch_and_count(missing)

    def forget(self) -> None:
        """Release what was read: an agent's whole past may exceed memory."""
        self._snapshots.clear()
        self._values.clear()

    def _cached(self, offset: int) -> Snapshot | None:
        snapshot = self._snapshots.get(offset)
        if snapshot is None and self._cache is not None:
            snapshot = self._cache.get(self._partition, offset)
            if snapshot is not None:
                self._snapshots[offset] = snapshot
        return snapshot

    def _fetch_and_count(self, offsets: Sequence[int]) -> Mapping[int, bytes]:
        values = self._fetch(offsets)
        self.records += len(values)
        self.size_bytes += sum(map(len, values.values()))
        return values
