"""Finds where an agent's past ends: at its last deletion, and for good at its last erasure."""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import product

from confluent_kafka import Message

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

# A record ends with its patch, behind the patch's length, and a time of at most 10 bytes.
_LAST_BYTES = 12
_KEEPS, _ERASES = b"\x02" + KEEPS, b"\x02" + ERASES


@dataclass(slots=True)
class _Marks:
    """The deletions in one partition of checkpoints, by agent and whether they erase."""

    next_offset: int = 0
    found: dict[tuple[str, bool], Deletion] = field(default_factory=dict)
    lock: threading.Lock = field(default_factory=threading.Lock)


def last_among(found: Iterable[Deletion], *, erasing: bool) -> Deletion | None:
    """The last of an agent's deletions; with ``erasing`` the last one that erased it."""
    wanted = (each for each in found if each.erases >= erasing)
    return max(wanted, key=lambda each: each.version, default=None)


class Deletions:
    """Every answer includes the end of the log. Thread-safe.

    Looks an agent's deletions up in the index. Where that has no pages, and for all erasures of a
    partition, it reads ``checkpoints``, and remembers about 400 bytes for each deletion.
    """

    def __init__(self, log: LogReader) -> None:
        self._log = log
        self._marks = [_Marks() for _ in range(log.partitions)]

    def last(self, agent_id: str, *, erasing: bool = False) -> Deletion | None:
        """An agent's last deletion; with ``erasing`` the last one that erased it."""

        def read(entry: IndexEntry | None, start: int) -> list[Deletion]:
            return [*self._in_tail(agent_id, entry, start), *self._compacted([agent_id], start)]

        return last_among(self._log.from_index(agent_id, read), erasing=erasing)

    def of_many(self, partition: int, agent_ids: Sequence[str]) -> list[list[Deletion]]:
        """For each agent of a partition, deletions that include its last one and last erasure."""
        keys = {name.encode() for name in agent_ids}
        index = self._log.index_of(partition, keys)
        tails: defaultdict[bytes, list[Message]] = defaultdict(list)
        for event in self._log.events(partition, keys, index.next_offset):
            tails[event.key() or b""].append(event)
        found: dict[str, list[Deletion]] = {name: [] for name in agent_ids}
        for key, events in tails.items():
            found[key.decode()] = self._fold(key.decode(), index.entry(key), events)[1]
        for each in self._compacted(agent_ids, index.next_offset):
            found[each.agent_id].append(each)
        return [found[name] for name in agent_ids]

    def check_readable(
        self, agent_id: str, version: int, indexed: tuple[IndexEntry | None, int]
    ) -> None:
        """Raise :class:`PointNotFound` for an erased version, or :class:`AgentNotFound` if no agent
        has had the id since. ``indexed`` is a result of ``LogReader.lookup``.
        """
        entry, start = indexed
        # The indexed snapshots begin after every deletion that the entry includes.
        is_current = entry is None or any(each.to_version <= version for each in entry.snapshots)
        try:
            found = self._in_tail(agent_id, entry, start)
        except Unprovable:  # the entry is old, or events were lost: the snapshots remain readable
            partition, is_current = self._log.partition_of(agent_id), False
            entry, start = self._log.lookup(partition, agent_id.encode())
            start = max(start, self._log.events_range(partition)[0])
            found = self._in_tail(agent_id, entry, start)
        if not is_current:
            found += self._compacted([agent_id], start)
        erased = max((each.version for each in found if each.erases), default=0)
        if version < erased:
            head, _ = self._folded(agent_id, entry, start)
            if head.deleted and head.version == erased:
                raise AgentNotFound(f"agent {agent_id!r} was erased")
            raise PointNotFound(f"agent {agent_id!r}: its versions before {erased} were erased")

    def erasures(
        self, partition: int, keys: Collection[bytes] | None = None
    ) -> dict[str, Deletion]:
        """The last erasure of each agent in a partition, or at least of those with ``keys``."""
        _, start = self._log.lookup(partition, POSITION_KEY)
        position, start = start, max(start, self._log.events_range(partition)[0])
        recent = {
            (event.key() or b"").decode(errors="replace")
            for event in self._log.events(partition, keys, start)
            if _ERASES in (event.value() or b"")[-_LAST_BYTES:]
        }
        if keys is None:
            found = list(self._read(partition).copy().values())
        else:
            found = self._compacted([key.decode(errors="replace") for key in keys], position)
        found = [each for each in found if each.erases]
        found += filter(None, (self.last(agent_id, erasing=True) for agent_id in sorted(recent)))
        return {each.agent_id: each for each in found}

    def _in_tail(self, agent_id: str, entry: IndexEntry | None, start: int) -> list[Deletion]:
        events = self._log.events(self._log.partition_of(agent_id), {agent_id.encode()}, start)
        ends = [(event.value() or b"")[-_LAST_BYTES:] for event in events]
        if not any(_KEEPS in end or _ERASES in end for end in ends):
            return []
        return self._folded(agent_id, entry, start)[1]

    def _folded(
        self, agent_id: str, entry: IndexEntry | None, start: int
    ) -> tuple[Head, list[Deletion]]:
        events = self._log.events(self._log.partition_of(agent_id), {agent_id.encode()}, start)
        return self._fold(agent_id, entry, events)

    def _fold(
        self, agent_id: str, entry: IndexEntry | None, events: Iterable[Message]
    ) -> tuple[Head, list[Deletion]]:
        head, found = genesis(agent_id) if entry is None else entry.head, []
        for event in events:
            with suppress(UndecodableRecord, UnsupportedFormat):
                change = parse(event.key(), event.value(), self._log.skips)
                if admit(head, change) is Admission.ADMITTED:
                    head = advance(head, change)
                    if (marked := deletion_mark(head, change)) is not None:
                        found.append(Deletion.of(marked))
        return head, found

    def _compacted(self, agent_ids: Sequence[str], position: int) -> list[Deletion]:
        """The last deletions and erasures of agents of one partition, at least up to a position."""
        if not agent_ids:
            return []
        partition = self._log.partition_of(agent_ids[0])
        keys = [prefix + name.encode() for name in agent_ids for prefix in DELETION_KEYS.values()]
        if (index := self._log.other_records(partition, keys, position)) is not None:
            return [decode_deletion(value) for value in index.others.values()]
        marks = self._read(partition)
        return [marks[key] for key in product(agent_ids, (False, True)) if key in marks]

    def _read(self, partition: int) -> dict[tuple[str, bool], Deletion]:
        marks, log = self._marks[partition], self._log
        # With transactions that are not visible yet.
        first, end = log.undecided.topic("checkpoints").range(partition)
        with marks.lock:
            start = max(first, marks.next_offset)
            for message in log.scans.topic("checkpoints").scan(partition, start, end):
                if is_deletion_key(message.key() or b"") and (value := message.value()):
                    deletion = decode_deletion(value)
                    marks.found[deletion.agent_id, deletion.erases] = deletion
            marks.next_offset = max(marks.next_offset, end)
        return marks.found
