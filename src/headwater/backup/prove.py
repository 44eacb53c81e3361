"""Verifies a backup: proves the state of every agent from the backup alone."""

from __future__ import annotations

from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

from headwater.backup.archive import Archive
from headwater.backup.format import INDEX, SNAPSHOTS, Segment
from headwater.backup.live import Live, values
from headwater.backup.names import SegmentName
from headwater.backup.view import BackupView
from headwater.errors import HeadwaterError, RetryableError, UndecodableRecord
from headwater.log.snapshots import IndexEntry, check_head, decode_entry, prove_chain
from headwater.recovery.chains import SnapshotReader
from headwater.state.model import new_document, state_hash

Advance = Callable[[str], None]
_SEGMENTS = 8


@dataclass(frozen=True, slots=True, kw_only=True)
class Proved:
    """One agent of a backup, with the hashes of its chain and state (32 bytes).

    ``problem`` says why the state cannot be proved, or is None.
    """

    agent_id: str
    version: int
    hash: bytes
    state_hash: bytes | None = None
    problem: str | None = None


class Records:
    """The snapshots in a backup by partition and offset, as the cluster had them."""

    def __init__(self, archive: Archive) -> None:
        self._archive = archive
        self._chains: dict[int, list[SegmentName]] = {}
        self._values: OrderedDict[str, dict[int, bytes]] = OrderedDict()

    def fetch(self, partition: int, offsets: Sequence[int]) -> dict[int, bytes]:
        """The values at offsets of a partition, without tombstones and those that do not exist."""
        chain = self._chains.get(partition)
        if chain is None:
            chain = self._chains[partition] = self._archive.chain(partition)
        found = {}
        for offset in offsets:
            # Of several segments that begin at one offset only the last has snapshots.
            at = bisect_right(chain, offset, key=lambda name: name.first.snapshots) - 1
            value = self._read(chain[at]).get(offset) if at >= 0 else None
            if value is not None:
                found[offset] = value
        return found

    def _read(self, name: SegmentName) -> dict[int, bytes]:
        found = self._values.get(name.key)
        if found is None:
            found = self._values[name.key] = _snapshots(self._archive.read(name))
            if len(self._values) > _SEGMENTS:
                self._values.popitem(last=False)
        else:
            self._values.move_to_end(name.key)
        return found


def _snapshots(segment: Segment) -> dict[int, bytes]:
    items = segment.items
    found = segment.values(lambda n: items[n].topic == SNAPSHOTS)
    return {item.offset: value for item, value in found if value is not None}


def prove(archive: Archive, advance: Advance = lambda text: None) -> Iterator[Proved | str]:
    """Every agent of the backup, and a message for each segment that cannot be read."""
    view = archive if isinstance(archive, BackupView) else BackupView(archive, partial=True)
    yield from view.damaged
    for partition in range(view.partitions):
        advance(f"partition {partition}")
        part, records = view.compacted(partition), Records(view)
        yield from part.damaged
        yield from view.later_damage(partition)
        entries: list[IndexEntry] = []
        for agent_id, value in _entries(view, part):
            try:
                entries.append(decode_entry(value))
            except UndecodableRecord as error:
                yield Proved(agent_id=agent_id, version=0, hash=b"", problem=str(error))
        # In the order of their snapshots, so that each segment is read once.
        entries.sort(key=lambda entry: entry.snapshots[0].offset if entry.snapshots else -1)
        for done, entry in enumerate(entries):
            if not done % 100:
                advance(f"partition {partition}: {done:,} of {part.agents:,} agents")
            yield _proved(records, partition, entry)


def _entries(archive: Archive, part: Live) -> Iterator[tuple[str, bytes]]:
    for item, value in values(archive, part.segments, (INDEX,)):
        if value is not None and not item.key.startswith(b"!"):
            yield item.key.decode(errors="replace"), value


def _proved(records: Records, partition: int, entry: IndexEntry) -> Proved:
    head = entry.head
    found = {"agent_id": head.agent_id, "version": head.version, "hash": head.hash}
    try:
        check_head(entry)
        if not entry.snapshots:
            empty = state_hash(head.agent_id, new_document())
            return Proved(**found, state_hash=empty)  # type: ignore[arg-type]
        reader = SnapshotReader(partition, partial(records.fetch, partition))
        agent = prove_chain(reader.read_chain(entry), entry)
        reached = state_hash(head.agent_id, agent.document)
    except RetryableError:
        raise
    except HeadwaterError as error:
        return Proved(**found, problem=str(error))  # type: ignore[arg-type]
    return Proved(**found, state_hash=reached)  # type: ignore[arg-type]
