"""What a rebuild replays: the events in Kafka, and the backup for those that were deleted."""

from __future__ import annotations

from collections.abc import Collection, Container, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import chain
from typing import NamedTuple

from confluent_kafka import Message

from headwater.backup.archive import Archive
from headwater.backup.moment import EventTail, PartitionCut, gaps, load_tail, tail_names
from headwater.backup.names import START, Manifest
from headwater.backup.pin import BackupPin
from headwater.config import Config
from headwater.diagnostics.text import without_password
from headwater.errors import (
    ConfigError,
    CorruptData,
    HeadwaterError,
    PointNotFound,
    Unavailable,
    UndecodableRecord,
    UnsupportedFormat,
)
from headwater.kafka.consume.reader import TopicReader
from headwater.kafka.offsets import offset_of
from headwater.log.records import StateChange, parse
from headwater.tiers import open_tier


class PartitionEvents:
    """The committed events of a partition. Kafka has them from ``first`` to before ``end``."""

    def __init__(self, topic: TopicReader, partition: int) -> None:
        self.topic, self.partition = topic, partition
        self.first, self.end = topic.range(partition)
        self._older: EventTail | None = None

    def extend_back(self, archive: Archive, position: int) -> int:
        """Add the deleted events from ``position`` on that the backup has copied as such. Returns
        the offset at which those end.
        """
        names = [
            name
            for name in tail_names(archive)
            if name.partition == self.partition and name.first < self.first
        ]
        end = next((start for start, _ in gaps(names, position, self.first)), self.first)
        with suppress(CorruptData):  # the caller reports them as missing
            cut = PartitionCut(reach=START, position=position, end=end)
            self._older = EventTail(cut, [load_tail(archive, name) for name in names])
            return end
        return position

    def batches(self, start: int, until: int) -> Iterator[list[Message]]:
        """The events that exist from ``start`` to before ``until``."""
        for batch in self._older.batches() if self._older and start < self.first else ():
            yield [each for each in batch if start <= offset_of(each) < until]
        yield from self.topic.batches(self.partition, max(start, self.first), until)

    def changes(
        self,
        start: int,
        until: int,
        keys: Container[bytes | None] | None = None,
        skipped: frozenset[bytes] = frozenset(),
    ) -> Iterator[tuple[Message, StateChange]]:
        """The readable events of a range, up to one that would park the replay."""
        for event in chain.from_iterable(self.batches(start, until)):
            try:
                if keys is None or event.key() in keys:
                    yield event, parse(event.key(), event.value(), skipped)
            except UndecodableRecord:
                continue
            except UnsupportedFormat:
                return

    def fetch(self, offsets: Sequence[int]) -> dict[int, bytes]:
        """The values of the events that exist, by offset."""
        kept = [offset for offset in offsets if offset >= self.first]
        older = self._older.fetch(offsets) if self._older and len(kept) < len(offsets) else {}
        return older | self.topic.get_many(self.partition, kept, strict=True)


def last_location(pins: Collection[BackupPin]) -> str:
    """A sentence to append to an error, if the cluster knows where its backup is."""
    return next((f" The last backup was written to {p.address}" for p in pins if p.address), "")


class BackupSearch(NamedTuple):
    """Which backups are ours: those of the topics in ``cluster`` that were created at one of the
    times in ``identities``. The ``pins`` say where the last one is.
    """

    pins: list[BackupPin]
    cluster: str
    identities: set[int]

    def accepts(self, manifest: Manifest, config: Config) -> bool:
        """Whether a backup is of these topics."""
        is_here = (manifest.prefix, manifest.cluster_id) == (config.prefix, self.cluster)
        return is_here and manifest.created_at in self.identities


@contextmanager
def backup_of(config: Config, search: BackupSearch) -> Iterator[Archive | None]:
    """The configured backup, or else the one that the pins name; None if there is neither."""
    pins = search.pins
    address = config.backup or next((pin.address for pin in pins if pin.address), None)
    if address is None and pins:
        raise ConfigError("the backup's address is not published: pass --from URL")
    if address is None:
        yield None
        return
    with ExitStack() as stack:
        try:
            archive = Archive(stack.enter_context(open_tier(address, config, must_exist=True)))
            manifest = archive.manifest()
        except (Unavailable, PointNotFound) as error:
            cause = str(error).partition("; ")[0]  # a tier's advice is for its writer
            raise type(error)(
                f"old events were deleted, so the backup is needed, but {cause}. Mount it, or pass "
                f"its location with --from URL.{last_location(pins)}"
            ) from error
        if not search.accepts(manifest, config):
            raise ConfigError(
                f"{without_password(address)} has the backup of other topics ({manifest.prefix}* "
                f"in cluster {manifest.cluster_id}), which the events of {config.prefix}* do not "
                "continue: pass the backup of these with --from URL"
            )
        yield archive


def mark_backups(config: Config, search: BackupSearch) -> Iterator[str]:
    """Mark our known backups as outdated. Yields warnings."""
    pinned = {pin.address for pin in search.pins}
    for address in sorted(filter(None, {config.backup, *pinned})):
        try:
            with open_tier(address, config, must_exist=True) as tier:
                if search.accepts((archive := Archive(tier)).manifest(), config):
                    archive.mark_outdated()
        except HeadwaterError as error:
            cause = str(error).partition("; ")[0]
            if address in pinned or "" in pinned:  # otherwise it may be the new location
                yield f"backup {without_password(address)} is not marked as outdated: {cause}"
