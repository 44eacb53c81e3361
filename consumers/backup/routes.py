"""Saves the acts that only ``routes`` has: the stops, kinds and labels that format 3 has written,
until the reconciler has brought them into the log.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice

import msgspec
from confluent_kafka import Message
from msgspec.structs import replace

from headwater.backup.archive import Archive
from headwater.backup.format import INDEX, Kept
from headwater.backup.hosted_routes import save_hosted
from headwater.backup.names import ROOT
from headwater.backup.newest import NewestRecords, newest_records
from headwater.encryption.local import temporary_cipher
from headwater.errors import CorruptData, KeyNotFound, UndecodableRecord, UnsupportedFormat
from headwater.fleet.clients import partitions_of
from headwater.fleet.records import Route, RouteStatus
from headwater.fleet.routes.derivation import DERIVED, RecordedRoutes, agent_of
from headwater.fleet.routes.table import LABELS, SET_ASIDE
from headwater.kafka.consume.transaction_outcomes import headers_of
from headwater.kafka.offsets import offset_of
from headwater.log.fold import genesis
from headwater.log.lifecycle.entry import LIFE_KEY, NO_LIFE, LifeEntry, LifeNote, decode_life
from headwater.wire.added_fields import FIELDS_HEADER

from .source_cluster import SourceCluster

PROGRESS_KEY = f"{ROOT}/routes-progress"
PROGRESS_STEP = 1000
"""Offsets. The progress is saved when it has advanced by so many."""

_PARTITIONS = partitions_of("routes")
_ACT, _REPEAT = range(2)
_AT_ONCE = 2000
_LOOKUP_COST = 100
"""A look-up in the index takes as long as reading so many of its records in order."""


class _RoutesProgress(msgspec.Struct, frozen=True):
    """For each partition of the topic with this id, an offset below which no act is unseen."""

    topic_id: str = ""
    offsets: tuple[int, ...] = (0,) * _PARTITIONS


class RouteCopier:
    """Call :meth:`read` before a moment is taken, and :meth:`save` once it is saved: an act is left
    out only if the moment has its life entry. Not thread-safe.

    It keeps only the records with unseen acts, and a new process begins at the oldest of them. As
    after the brokers' compaction, the last record of each key counts.
    """

    def __init__(self, source: SourceCluster, archive: Archive) -> None:
        self._source = source
        self._archive = archive
        self._cipher = temporary_cipher(source.config)
        self._read: _RoutesProgress | None = None
        self._stored = _RoutesProgress()
        self._index_ends: list[int] = []
        self._unseen: list[tuple[Kept, Route]] = []
        """Records of ``routes`` as :func:`_kept` makes them, each with its act."""
        self._saved: list[Route] | None = None

    def read(self) -> None:
        """Compare the new routes with the life entries. A cluster without nodes has no routes."""
        source = self._source
        if self._read is not None and self._is_current(self._read):
            return
        if (topic_id := source.routes_id()) is None:
            self._read = None
            return
        if self._read is None:
            self._stored = self._load_progress()
        begun, earlier = self._read or self._stored, self._unseen if self._read else []
        if begun.topic_id != topic_id:
            begun, earlier = _RoutesProgress(), []
        ends, index_ends = self._ends()
        with newest_records((kept for kept, _ in earlier), self._cipher) as records:
            spans = dict(enumerate(zip(begun.offsets, ends, strict=True)))
            with source.reading({"routes": spans}):
                for partition, span in spans.items():
                    records.take(map(_kept, source.routes(partition, *span)))
            self._unseen = list(self._compare(records, index_ends))
        self._read, self._index_ends = _RoutesProgress(topic_id, ends), index_ends

    def save(self, *, compare: bool = True) -> None:
        """Save the acts; without ``compare`` only if they have changed."""
        if self._read is None:
            return
        acts = [act for _, act in self._unseen]
        if compare or acts != self._saved:
            save_hosted(self._archive, acts, self._cipher)
            self._saved = acts
        offsets = list(self._read.offsets)
        for kept, _ in self._unseen:
            offset, partition = divmod(kept.offset, _PARTITIONS)
            offsets[partition] = min(offsets[partition], offset)
        is_same_topic = self._stored.topic_id == self._read.topic_id
        stored = sum(self._stored.offsets) if is_same_topic else 0
        if sum(offsets) - stored >= PROGRESS_STEP:
            progress = replace(self._read, offsets=tuple(offsets))
            self._archive.tier.save(PROGRESS_KEY, msgspec.msgpack.encode(progress))
            self._stored = progress

    def _load_progress(self) -> _RoutesProgress:
        with suppress(KeyNotFound, CorruptData, msgspec.DecodeError):
            value = self._archive.tier.load(PROGRESS_KEY)
            return msgspec.msgpack.decode(value, type=_RoutesProgress)
        return _RoutesProgress()

    def _ends(self) -> tuple[tuple[int, ...], list[int]]:
        source = self._source
        routes = tuple(source.ends_of("routes", _PARTITIONS))
        return routes, source.ends_of("index", source.partitions)

    def _is_current(self, read: _RoutesProgress) -> bool:
        source = self._source
        if tuple(source.ends_of("routes", _PARTITIONS)) != read.offsets:
            return False
        return not self._unseen or source.ends_of("index", source.partitions) == self._index_ends

    def _compare(
        self, records: NewestRecords, index_ends: Sequence[int]
    ) -> Iterator[tuple[Kept, Route]]:
        """The records with acts that the index lacks. Reads all of it if that is faster."""
        candidates = filter(_may_be_act, records)
        is_most = sum(map(_may_be_act, records)) * _LOOKUP_COST > sum(index_ends)
        with newest_records((), self._cipher) as whole:
            if is_most:
                spans = {p: (0, end) for p, end in enumerate(index_ends)}
                with self._source.reading({"index": spans}):
                    whole.take(self._all_lives(index_ends))
            while batch := list(islice(candidates, _AT_ONCE)):
                names = {agent_of(_key(kept)) for kept in batch}
                lives = _lives_in(whole, names) if is_most else self._source.lives(names)
                yield from ((kept, act) for kept in batch for act in _acts(kept, lives))

    def _all_lives(self, index_ends: Sequence[int]) -> Iterator[Kept]:
        for partition, end in enumerate(index_ends):
            for kept in self._source.read(INDEX, partition, 0, end):
                if kept.key.startswith(LIFE_KEY):
                    yield replace(kept, offset=kept.offset * len(index_ends) + partition)


def _kept(message: Message) -> Kept:
    """A record of ``routes``. Its topic says whether it is derived, its offset includes its
    partition, and its value includes its added fields.
    """
    headers, value = headers_of(message), message.value()
    kind = _REPEAT if DERIVED in headers else _ACT
    if value is not None:
        value = msgspec.msgpack.encode((value, headers.get(FIELDS_HEADER)))
    place = offset_of(message) * _PARTITIONS + (message.partition() or 0)
    return Kept(kind, place, message.timestamp()[1], message.key() or b"", value)


def _key(kept: Kept) -> str:
    return kept.key.decode(errors="replace")


def _may_be_act(kept: Kept) -> bool:
    """Of the tombstones, only one that removes labels can be an act."""
    key = _key(kept)
    is_act = kept.value is not None or (kept.topic == _ACT and key.startswith(LABELS))
    return is_act and not key.startswith(SET_ASIDE)


def _lives_in(table: NewestRecords, agent_ids: set[str]) -> dict[str, LifeEntry]:
    lives = {}
    for name in sorted(agent_ids):
        if (kept := table.get(LIFE_KEY + name.encode())) and kept.value is not None:
            with suppress(UndecodableRecord):
                lives[name] = decode_life(kept.value)
    return lives


def _acts(kept: Kept, lives: Mapping[str, LifeEntry]) -> list[Route]:
    try:
        route = None if kept.value is None else Route.decode(*msgspec.msgpack.decode(kept.value))
    except UndecodableRecord, UnsupportedFormat:
        return []  # as every reader of the topic does
    recorded, agent_id = RecordedRoutes(), agent_of(_key(kept))
    recorded.take(_key(kept), route, is_derived=kept.topic == _REPEAT, at=kept.timestamp)
    life = lives.get(agent_id, NO_LIFE)
    # The restore, which has the agent's head, checks the notes against it.
    head = replace(genesis(agent_id), sequence=1, epoch=life.born_epoch + 1)
    return [_route(agent_id, note) for note in recorded.unseen(life, head)]


def _route(agent_id: str, note: LifeNote) -> Route:
    """The record of an act; labels that were removed are empty ones."""
    route = Route(agent_id=agent_id, kind="", node_id="", updated_at=note.at)
    if (act := note.status) is None:
        return replace(
            route, agent_id=LABELS + agent_id, reason=msgspec.json.encode(note.labels).decode()
        )
    return replace(
        route,
        kind=act.kind,
        status=RouteStatus(act.status),
        epoch=act.epoch,
        reason=act.reason,
        cause=act.cause,
    )
