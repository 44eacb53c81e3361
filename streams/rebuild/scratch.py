"""One partition of the changelog tables in temporary files, as the compactor's output."""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress

from confluent_kafka import Message

from headwater.backup.format import Kept
from headwater.backup.newest import NewestRecords, newest_records
from headwater.concurrency.clock import wall_ms
from headwater.config import Config
from headwater.encryption.local import temporary_cipher
from headwater.errors import UndecodableRecord
from headwater.log.checkpoints import checkpoint_key, decode_checkpoint
from headwater.log.fold import Head, genesis
from headwater.log.lifecycle.deletions import ERASED, decode_deletion, is_deletion_key
from headwater.log.messages.dead_letters import decode_letter
from headwater.log.records import StateChange
from headwater.log.skips import Skip
from headwater.log.snapshots.encoding import IndexEntry
from headwater.log.snapshots.full_and_incremental import POSITION_KEY, decode_entry
from headwater.log.snapshots.index_lists import Rows

from ..snapshots.store import Committed, decode_position
from ..snapshots.tracked import Position
from .sources import PartitionEvents


class ScratchTable:
    """A compacted partition. The records from offset ``added`` on were put, not loaded."""

    def __init__(self, records: NewestRecords) -> None:
        self.records = records
        self.added = self.end = 0

    def load(self, records: Iterable[Kept], end: int) -> None:
        """Take stored records, whose offsets are below ``end``."""
        self.records.take(records)
        self.added = self.end = end

    def put(self, key: bytes, value: bytes | None) -> int:
        """Append a record, and return its offset."""
        self.records.take([Kept(0, self.end, wall_ms(), key, value)])
        self.end += 1
        return self.end - 1

    def get(self, key: bytes) -> bytes:
        """The value of a key; empty if it has none."""
        found = self.records.get(key)
        return (found.value or b"") if found else b""

    def items(self, start: int = 0) -> Iterator[tuple[bytes, bytes]]:
        """The keys and values from offset ``start`` on, without tombstones."""
        found = self.records.between(start, self.end)
        return ((each.key, each.value) for each in found if each.value)


class ScratchStore:
    """A `SnapshotStore` and its `OlderIndex`. ``checkpoints`` and ``letters`` begin with what Kafka
    has, so that a replay adds only what is missing there.
    """

    is_current = True

    def __init__(self, events: PartitionEvents, new_table: Callable[[], ScratchTable]) -> None:
        self.events = events
        self.index, self.snapshots = new_table(), new_table()
        self.checkpoints, self.letters = new_table(), new_table()
        self.skips: dict[int, Skip] = {}
        self.copied_skips: set[int] = set()
        """The offsets of the skips that ``checkpoints`` has."""
        self.with_letters: set[bytes] = set()
        """The keys of the replayed events that were dead letters."""

    @property
    def position(self) -> Position:
        """The position of the last commit."""
        return decode_position(value) if (value := self.index.get(POSITION_KEY)) else Position()

    def entry(self, key: bytes) -> IndexEntry | None:
        """An agent's index entry, if it has one that can be decoded."""
        with suppress(UndecodableRecord):
            return decode_entry(value) if (value := self.index.get(key)) else None
        return None

    def head(self, key: bytes) -> Head:
        """An agent's head as of the last commit."""
        entry = self.entry(key)
        return entry.head if entry else genesis(key.decode(errors="replace"))

    def changes(
        self, start: int, until: int, keys: Container[bytes | None] | None = None
    ) -> Iterator[tuple[Message, StateChange]]:
        """`PartitionEvents.changes`, with the skips that were decided."""
        skipped = frozenset(skip.digest for skip in self.skips.values())
        return self.events.changes(start, until, keys, skipped)

    def erased_below(self, key: bytes) -> int:
        """The first version that is not erased, of the agent with whose id a key begins."""
        agent_id = key.partition(b"\0")[0].decode(errors="replace")
        value = self.checkpoints.get(checkpoint_key(agent_id, ERASED))
        return decode_deletion(value).version if value else 0

    def take_over(self) -> Committed:
        """What was committed so far. Its records are read on demand."""
        return Committed(
            position=self.position,
            records={},
            skips=self.skips,
            older=self,
            checkpoint_keys=lambda: (each.key for each in self.checkpoints.records),
        )

    def invalidate(self) -> None:
        """It has no pages."""

    def values(self, keys: Collection[bytes]) -> dict[bytes, bytes]:
        """The values of the keys that the index has."""
        return {key: value for key in keys if (value := self.index.get(key))}

    def put_snapshot(self, key: str, value: bytes, written: Callable[[int], None]) -> None:
        """Write to snapshots."""
        written(self.snapshots.put(key.encode(), value))

    def put_index(self, key: bytes, value: bytes | None) -> None:
        """Write to the index."""
        self.index.put(key, value)

    def put_checkpoint(self, key: bytes, value: bytes) -> None:
        """Write to checkpoints, unless they have this record or a later one."""
        stored = self.checkpoints.records.get(key)
        if stored is None or (stored.value and _supersedes(key, value, stored.value)):
            self.checkpoints.put(key, value)

    def put_dead_letter(self, value: bytes) -> None:
        """Write to dead-letters, unless they have a letter for this event."""
        letter = decode_letter(value)
        self.with_letters.add(letter.key or b"")
        if self.letters.records.get(key := b"%d" % letter.offset) is None:
            self.letters.put(key, value)

    def fetch_snapshots(self, offsets: Sequence[int]) -> Mapping[int, bytes]:
        """The values of the snapshots that exist, by offset."""
        found = (each for at in offsets for each in self.snapshots.records.between(at, at + 1))
        return {each.offset: each.value for each in found if each.value}

    def fetch_events(self, offsets: Sequence[int]) -> Mapping[int, bytes]:
        """The values of the events that exist, by offset."""
        return self.events.fetch(offsets)

    def read_events(self, start: int | None, until: int) -> Iterator[list[Message]]:
        """The events that exist from ``start`` to before ``until``."""
        return self.events.batches(start or 0, until)

    def rows(self, prefix: bytes, start: bytes = b"", limit: int | None = None) -> list[bytes]:
        """The lists are derived after the replay."""
        return []

    def counts(self) -> dict[bytes, int]:
        """See :meth:`rows`."""
        return {}

    def put_rows(self, changes: Rows, *, is_complete: bool) -> None:
        """See :meth:`rows`."""

    def put_commit(self, value: bytes) -> None:
        """The metrics have counted these events before."""

    def begin(self) -> None:
        """There are no transactions: any error discards the files."""

    check = settle = commit = close = begin


def _supersedes(key: bytes, value: bytes, stored: bytes) -> bool:
    new, old = decode_checkpoint(value), decode_checkpoint(stored)
    return new.version > old.version if is_deletion_key(key) else new.deleted and not old.deleted


@contextmanager
def scratch_store(config: Config, events: PartitionEvents) -> Iterator[ScratchStore]:
    """An empty store for the length of the block."""
    cipher = temporary_cipher(config)
    with ExitStack() as stack:
        yield ScratchStore(
            events, lambda: ScratchTable(stack.enter_context(newest_records(cipher=cipher)))
        )
