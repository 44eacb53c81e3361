"""Deletions and erasures, which mark where an agent's past ends.

Versions before a deletion belong to the deleted agent. Versions before an erasure must never be
read again.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import product
from typing import NamedTuple

from confluent_kafka import Message

from headwater.concurrency.locks import SafeLock
from headwater.errors import (
    AgentNotFound,
    PointNotFound,
    UndecodableRecord,
    Unprovable,
    UnsupportedFormat,
)
from headwater.log.fold import Admission, Head, admit, advance, genesis
from headwater.log.lifecycle.deletions import (
    DELETION_KEYS,
    ERASES,
    KEEPS,
    Deletion,
    decode_deletion,
    deletion_mark,
    is_deletion_key,
)
from headwater.log.records import parse
from headwater.log.snapshots.encoding import IndexEntry
from headwater.log.snapshots.full_and_incremental import POSITION_KEY
from headwater.recovery.log_reader import LogReader

# A record ends with its patch's length, the patch, and a time of at most 10 bytes. So the last
# bytes show whether a record may be a DELETE, without decoding it. They may also match by chance.
# The patch of a DELETE has one byte, and Avro encodes the length 1 as 0x02.
_LAST_BYTES = 12
_KEEPS, _ERASES = b"\x02" + KEEPS, b"\x02" + ERASES


class _MarkKey(NamedTuple):
    agent_id: str
    erases: bool


@dataclass(slots=True)
class _DeletionMarks:
    """The deletions in one partition of ``checkpoints``, as read up to before ``next_offset``."""

    next_offset: int = 0
    deletions: dict[_MarkKey, Deletion] = field(default_factory=dict)
    lock: SafeLock = field(default_factory=SafeLock)


def last_among(deletions: Iterable[Deletion], *, erasing: bool) -> Deletion | None:
    """The last of an agent's deletions; with ``erasing`` the last one that erased it."""
    if erasing:
        deletions = (deletion for deletion in deletions if deletion.erases)
    return max(deletions, key=lambda deletion: deletion.version, default=None)


class Deletions:
    """Finds the deletions of agents, always as of the end of the log. Thread-safe.

    Recent deletions are in the tail, and older ones in the index. If the index has no pages, or all
    erasures of a partition are wanted, this scans ``checkpoints`` instead, and remembers about 400
    bytes for each deletion.
    """

    def __init__(self, log: LogReader) -> None:
        self._log = log
        self._marks = [_DeletionMarks() for _ in range(log.partitions)]

    def last(self, agent_id: str, *, erasing: bool = False) -> Deletion | None:
        """An agent's last deletion; with ``erasing`` the last one that erased it."""

        def read(entry: IndexEntry | None, start: int) -> list[Deletion]:
            return [*self._in_tail(agent_id, entry, start), *self._compacted([agent_id], start)]

        return last_among(self._log.from_index(agent_id, read), erasing=erasing)

    def of_many(self, partition: int, agent_ids: Sequence[str]) -> list[list[Deletion]]:
        """For each agent of a partition, deletions that include its last one and last erasure."""
        keys = {agent_id.encode() for agent_id in agent_ids}
        index = self._log.index_of(partition, keys)
        tails: defaultdict[bytes, list[Message]] = defaultdict(list)
        for event in self._log.events(partition, keys, index.next_offset):
            tails[event.key() or b""].append(event)
        by_agent: dict[str, list[Deletion]] = {agent_id: [] for agent_id in agent_ids}
        for key, events in tails.items():
            agent_id = key.decode()
            _, by_agent[agent_id] = self._fold(agent_id, index.entry(key), events)
        for deletion in self._compacted(agent_ids, index.next_offset):
            by_agent[deletion.agent_id].append(deletion)
        return [by_agent[agent_id] for agent_id in agent_ids]

    def check_readable(
        self, agent_id: str, version: int, indexed: tuple[IndexEntry | None, int]
    ) -> None:
        """Raise an error if a version was erased. ``indexed`` is a result of ``LogReader.lookup``.

        The error is :class:`AgentNotFound` if no agent has had the id since the erasure, and
        otherwise :class:`PointNotFound`.
        """
        entry, start = indexed
        # The indexed snapshots begin after every deletion that the entry includes. So only a
        # deletion in the tail can affect a version from their first one on.
        tail_is_enough = entry is None or any(
            pointer.to_version <= version for pointer in entry.snapshots
        )
        try:
            deletions = self._in_tail(agent_id, entry, start)
        except Unprovable:  # the entry is old, or events were lost: the snapshots remain readable
            tail_is_enough = False
            partition = self._log.partition_of(agent_id)
            entry, position = self._log.lookup(partition, agent_id.encode())
            oldest, _ = self._log.events_range(partition)
            start = max(position, oldest)
            deletions = self._in_tail(agent_id, entry, start)
        if not tail_is_enough:
            deletions += self._compacted([agent_id], start)
        erasure = last_among(deletions, erasing=True)
        erased = 0 if erasure is None else erasure.version
        if version < erased:
            head, _ = self._fold_tail(agent_id, entry, start)
            if head.deleted and head.version == erased:
                raise AgentNotFound(f"agent {agent_id!r} was erased")
            raise PointNotFound(f"agent {agent_id!r}: its versions before {erased} were erased")

    def erasures(
        self, partition: int, keys: Collection[bytes] | None = None
    ) -> dict[str, Deletion]:
        """The last erasure of each agent in a partition, or at least of the given ``keys``."""
        _, position = self._log.lookup(partition, POSITION_KEY)
        oldest, _ = self._log.events_range(partition)
        maybe_erased_in_tail = {
            (event.key() or b"").decode(errors="replace")
            for event in self._log.events(partition, keys, max(position, oldest))
            if _ERASES in (event.value() or b"")[-_LAST_BYTES:]
        }
        if keys is None:
            # A copy, since other threads may add to the marks.
            compacted = list(self._scan_checkpoints(partition).copy().values())
        else:
            compacted = self._compacted([key.decode(errors="replace") for key in keys], position)
        erasures = {deletion.agent_id: deletion for deletion in compacted if deletion.erases}
        for agent_id in sorted(maybe_erased_in_tail):
            if (erasure := self.last(agent_id, erasing=True)) is not None:
                erasures[erasure.agent_id] = erasure
        return erasures

    def _in_tail(self, agent_id: str, entry: IndexEntry | None, start: int) -> list[Deletion]:
        """An agent's deletions from offset ``start`` on. Most tails have none, so the events are
        decoded only if the last bytes of one look like a DELETE.
        """
        events = self._log.events(self._log.partition_of(agent_id), {agent_id.encode()}, start)
        endings = [(event.value() or b"")[-_LAST_BYTES:] for event in events]
        if not any(_KEEPS in ending or _ERASES in ending for ending in endings):
            return []
        _, deletions = self._fold_tail(agent_id, entry, start)
        return deletions

    def _fold_tail(
        self, agent_id: str, entry: IndexEntry | None, start: int
    ) -> tuple[Head, list[Deletion]]:
        events = self._log.events(self._log.partition_of(agent_id), {agent_id.encode()}, start)
        return self._fold(agent_id, entry, events)

    def _fold(
        self, agent_id: str, entry: IndexEntry | None, events: Iterable[Message]
    ) -> tuple[Head, list[Deletion]]:
        """The head after ``events``, and the admitted deletions among them."""
        head = genesis(agent_id) if entry is None else entry.head
        deletions = []
        for event in events:
            with suppress(UndecodableRecord, UnsupportedFormat):
                change = parse(event.key(), event.value(), self._log.skips)
                if admit(head, change) is Admission.ADMITTED:
                    head = advance(head, change)
                    if (marked := deletion_mark(head, change)) is not None:
                        deletions.append(Deletion.of(marked))
        return head, deletions

    def _compacted(self, agent_ids: Sequence[str], position: int) -> list[Deletion]:
        """The last deletions and erasures that the compactor has stored, as of ``position`` or
        later. All agents must be in one partition.
        """
        if not agent_ids:
            return []
        partition = self._log.partition_of(agent_ids[0])
        keys = [
            prefix + agent_id.encode()
            for agent_id, prefix in product(agent_ids, DELETION_KEYS.values())
        ]
        if (index := self._log.other_records(partition, keys, position)) is not None:
            return [decode_deletion(value) for value in index.others.values()]
        marks = self._scan_checkpoints(partition)
        wanted = (_MarkKey(name, erases) for name, erases in product(agent_ids, (False, True)))
        return [marks[key] for key in wanted if key in marks]

    def _scan_checkpoints(self, partition: int) -> dict[_MarkKey, Deletion]:
        """All deletions in a partition of ``checkpoints``. Only new records are read."""
        marks = self._marks[partition]
        # This end includes transactions that are not visible yet, so the scan waits for them.
        first, end = self._log.undecided.topic("checkpoints").range(partition)
        with marks.lock:
            start = max(first, marks.next_offset)
            for message in self._log.scans.topic("checkpoints").scan(partition, start, end):
                if is_deletion_key(message.key() or b"") and (value := message.value()):
                    deletion = decode_deletion(value)
                    marks.deletions[_MarkKey(deletion.agent_id, deletion.erases)] = deletion
            marks.next_offset = max(marks.next_offset, end)
        return marks.deletions
