"""Verifies a backup: checks the state of every agent from the backup alone."""

from __future__ import annotations

from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

from headwater.backup.archive import Archive
from headwater.backup.format import INDEX, SNAPSHOTS, Segment
from headwater.backup.live import Live, values
from headwater.backup.names import SegmentName
from headwater.backup.view import BackupView
from headwater.errors import CorruptData, HeadwaterError, RetryableError, UndecodableRecord
from headwater.log.fold import FoldedAgent
from headwater.log.snapshots.encoding import IndexEntry
from headwater.log.snapshots.full_and_incremental import decode_entry
from headwater.log.snapshots.integrity import check_head, verify_chain
from headwater.log.snapshots.reader import SnapshotReader
from headwater.state.model import new_document, state_hash

Advance = Callable[[str], None]
_SEGMENTS = 8
_PORTION_BYTES, _OVERHEAD_BYTES = 128 << 20, 1000


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentVerification:
    """One agent of a backup, with the hashes of its chain and state (32 bytes).

    ``problem`` says why the state cannot be verified, or is None.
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
        self._damaged: dict[str, CorruptData] = {}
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
        if name.key in self._damaged:
            raise self._damaged[name.key].with_traceback(None)
        if found is None:
            try:
                found = self._values[name.key] = _snapshots(self._archive.read(name))
            except CorruptData as error:
                self._damaged[name.key] = error
                raise
            if len(self._values) > _SEGMENTS:
                self._values.popitem(last=False)
        else:
            self._values.move_to_end(name.key)
        return found


def _snapshots(segment: Segment) -> dict[int, bytes]:
    items = segment.items
    found = segment.values(lambda n: items[n].topic == SNAPSHOTS)
    return {item.offset: value for item, value in found if value is not None}


def verify_states(
    archive: Archive, advance: Advance = lambda text: None
) -> Iterator[AgentVerification | str]:
    """Every agent of the backup, and a message for each segment that cannot be read."""
    view = archive if isinstance(archive, BackupView) else BackupView(archive, partial=True)
    yield from view.damaged
    for partition in range(view.partitions):
        advance(f"partition {partition}")
        part = view.compacted(partition)
        yield from part.damaged
        yield from view.later_damage(partition)
        entries: list[IndexEntry] = []
        for agent_id, value in _entries(view, part):
            try:
                entries.append(decode_entry(value))
            except UndecodableRecord as error:
                yield AgentVerification(agent_id=agent_id, version=0, hash=b"", problem=str(error))
        for done, (entry, agent) in enumerate(states_of(view, partition, entries)):
            if not done % 100:
                advance(f"partition {partition}: {done:,} of {part.agents:,} agents")
            head = entry.head
            found = AgentVerification(agent_id=head.agent_id, version=head.version, hash=head.hash)
            if isinstance(agent, FoldedAgent):
                yield replace(found, state_hash=state_hash(head.agent_id, agent.document))
            else:
                yield replace(found, problem=str(agent))


def _entries(archive: Archive, part: Live) -> Iterator[tuple[str, bytes]]:
    for item, value in values(archive, part.segments, (INDEX,)):
        if value is not None and not item.key.startswith(b"!"):
            yield item.key.decode(errors="replace"), value


def states_of(
    archive: Archive, partition: int, entries: Iterable[IndexEntry]
) -> Iterator[tuple[IndexEntry, FoldedAgent | HeadwaterError]]:
    """The agents of these entries, or why they cannot be verified, in another order."""
    records = Records(archive)
    for portion in _portions(entries):
        # In the order of their offsets, so that each segment is read once.
        ahead: dict[int, bytes] = {}
        for offset in sorted(p.offset for entry in portion for p in entry.snapshots):
            with suppress(CorruptData):  # raised again for its agent
                ahead |= records.fetch(partition, [offset])
        reader = SnapshotReader(partition, partial(records.fetch, partition), values=ahead)
        yield from ((entry, agent_at(reader, entry)) for entry in portion)


def _portions(entries: Iterable[IndexEntry]) -> Iterator[list[IndexEntry]]:
    portion, size_bytes = [], 0
    for entry in sorted(entries, key=lambda entry: [p.offset for p in entry.snapshots[:1]]):
        portion.append(entry)
        size_bytes += sum(pointer.size + _OVERHEAD_BYTES for pointer in entry.snapshots)
        if size_bytes > _PORTION_BYTES:
            yield portion
            portion, size_bytes = [], 0
    yield portion


def agent_at(reader: SnapshotReader, entry: IndexEntry) -> FoldedAgent | HeadwaterError:
    """The agent of an index entry, or why its snapshots do not verify it."""
    try:
        check_head(entry)
        if not entry.snapshots:
            return FoldedAgent(entry.head, new_document())
        return verify_chain(reader.read_chain(entry), entry)
    except RetryableError:
        raise
    except HeadwaterError as error:
        return error
