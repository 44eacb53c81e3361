"""A backup without Kafka: a compactor's rig, a tier in memory, and a copier that can be killed."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from typing import cast

from confluent_kafka import Message

from consumers.backup.copier import Copier
from consumers.backup.moments import MomentTaker
from consumers.backup.source_cluster import Pins, SourceCluster
from headwater import Config
from headwater.backup.archive import Archive
from headwater.backup.format import INDEX, SNAPSHOTS, Kept
from headwater.backup.live import Live, live, values
from headwater.backup.names import Manifest
from headwater.backup.pin import BackupPin
from headwater.backup.restore.relocate import Relocation
from headwater.log.snapshots.chunks import is_chunk_key
from headwater.tiers import Tier, open_tier
from tests.support.rig import Rig

HOLE = 4
BASE = 5
EVENTS_START = 1


class Killed(Exception):
    """The copier's process ended here."""


class MemorySource(SourceCluster):
    """What a rig's compactor has committed, as topics that are read."""

    def __init__(self, rig: Rig) -> None:
        self.config = Config(bootstrap_servers="nowhere:9092")
        self.partitions = 1
        self._rig = rig
        self.pins = _Pins()
        self.check_position = _AnyPosition()
        self.events_start = 0
        self._index: list[tuple[bytes, bytes]] = []
        self._known: dict[bytes, bytes] = {}

    def follow(self) -> None:
        """Take in what the index has got since."""
        now = dict(self._rig.store.index)
        self._index += [(k, v) for k, v in now.items() if self._known.get(k) != v]
        self._known = now

    def end(self, topic: int, partition: int) -> int:
        """The end of a topic."""
        if topic == SNAPSHOTS:
            return max(self._rig.store.snapshots, default=-1) + 1
        return len(self._index) if topic == INDEX else len(self._rig.store.checkpoints)

    def read(self, topic: int, partition: int, start: int, until: int) -> Iterator[Kept]:
        """Its records."""
        found: list[tuple[int, bytes, bytes]]
        if topic == SNAPSHOTS:
            found = [(o, k.encode(), v) for o, (k, v) in sorted(self._rig.store.snapshots.items())]
        else:
            log = self._index if topic == INDEX else list(self._rig.store.checkpoints.items())
            found = [(o, k, v) for o, (k, v) in enumerate(log)]
        for offset, key, value in found:
            if start <= offset < until:
                yield Kept(topic, offset, 1, key, value)

    def reading(self, spans):
        """Reads take no requests."""
        return nullcontext()

    def events(self, partition: int, start: int, until: int) -> Iterator[Message]:
        """Those of the rig's log."""
        return iter(self._rig.store.events[start:until])

    def first_events(self) -> list[int]:
        """Where retention has left them."""
        return [self.events_start]

    def event_ends(self) -> list[int]:
        """The end of the rig's log."""
        return [len(self._rig.store.events)]

    stable_events = event_ends

    def pinned(self, partition: int) -> BackupPin | None:
        """What the last copier has written."""
        return self.pins.written[-1] if self.pins.written else None

    def fetch(self, partition: int, offsets: Sequence[int]) -> dict[int, bytes]:
        """Snapshots records."""
        return self._rig.store.fetch_snapshots(offsets)


class _AnyPosition:
    """A rig's log is never copied or truncated."""

    def __call__(self, partition: int) -> None:
        pass

    def afresh(self, partitions: Sequence[int]) -> None:
        pass


class _Pins:
    def __init__(self) -> None:
        self.written: list[BackupPin | None] = []

    def write(self, partition: int, pin: BackupPin | None) -> None:
        self.written.append(pin)


class Bench:
    """A rig that is backed up."""

    def __init__(self, rig: Rig, *, segment_bytes: int = 2000, most_segments: int = 3) -> None:
        self.rig = rig
        self.source = MemorySource(rig)
        self.tier = open_tier("memory:")
        self.archive = Archive(self.tier)
        self.archive.begin(Manifest(partitions=1, prefix="", cluster_id="", created_at=0))
        self.pins = self.source.pins
        self._lost: dict[str, bytes] = {}
        self._sizes = segment_bytes, most_segments
        self._now_ms = 86_400_000  # a copy is dated before it, and 0 means unknown
        self._copier = self._started()

    def _started(self) -> Copier:
        return Copier(
            0,
            self.source,
            self.archive,
            cast("Pins", self.pins),
            segment_bytes=self._sizes[0],
            most_segments=self._sizes[1],
            clock=lambda: self._now_ms,
        )

    def restart(self, days: float) -> None:
        """Stop the backup for a time."""
        self._now_ms += round(days * 86_400_000)
        self._copier = self._started()

    def copy(self, calls: int | None = None, *, moment: bool = False) -> None:
        """One pass; killed at its ``calls``-th save or delete, and started anew."""
        self.source.follow()
        self.archive.tier = cast("Tier", _Mortal(self.tier, calls))
        try:
            self._copier.copy(self.source.end(INDEX, 0), time.monotonic())
            if moment:
                MomentTaker(self.source, self.archive, self._sizes[0]).take({0: None})
            self._copier.tidy()
            if moment:
                self._copier.erase()
        except Killed:
            self._copier = self._started()
        self.archive.tier = self.tier

    def lose(self, number: int) -> None:
        """One of the segments vanishes from the tier."""
        for name in self.archive.all(0)[number : number + 1]:
            self._lost[name.key] = self.tier.load(name.key)
            self.tier.delete(name.key)

    def find_again(self) -> None:
        """All that vanished is back, beside what was written since."""
        while self._lost:
            self.tier.save(*self._lost.popitem())

    def rebuilt(self) -> tuple[Live, dict[int, bytes], dict[bytes, bytes]]:
        """What a restore would write: snapshots by their new offsets, and the index."""
        part = live(self.archive, 0)
        part.places.base = BASE
        relocation = self.relocation(part)
        snapshots = {}
        for number, (item, value) in enumerate(values(self.archive, part.segments, (SNAPSHOTS,))):
            assert value is not None
            assert part.places.find(item.offset) == BASE + number
            whole = value if is_chunk_key(item.key) else relocation.snapshot(value)
            snapshots[BASE + number] = whole
        index = {
            item.key: relocation.entry(value)
            for item, value in values(self.archive, part.segments, (INDEX,))
            if value is not None and not item.key.startswith(b"!")
        }
        return part, snapshots, index

    @staticmethod
    def relocation(part: Live) -> Relocation:
        """New offsets for a partition."""
        return Relocation(part.places.find, EVENTS_START, HOLE)


class _Mortal:
    """A tier whose user is killed in the middle."""

    def __init__(self, tier: Tier, calls: int | None) -> None:
        self._tier = tier
        self._left = calls

    def _count(self) -> None:
        if self._left is not None:
            self._left -= 1
            if self._left < 0:
                raise Killed

    def save(self, key: str, value: bytes) -> None:
        self._count()
        self._tier.save(key, value)

    def delete(self, key: str) -> None:
        self._count()
        self._tier.delete(key)

    def __getattr__(self, name: str) -> object:
        return getattr(self._tier, name)
