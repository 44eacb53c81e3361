"""Backups of format 1, those in its Kafka tier included. They are read, and never changed."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from itertools import chain
from tempfile import TemporaryDirectory

from msgspec.structs import replace

from headwater.backup.archive import Archive, Builder
from headwater.backup.format import CHECKPOINTS, INDEX, SNAPSHOTS, TOPICS, Kept
from headwater.backup.names import START
from headwater.config import Config
from headwater.errors import CorruptData
from headwater.tiers import Tier, open_tier
from headwater.upgrade.spool import LogRecord, Spool, open_spool
from headwater.upgrade.translate import Advance, translate
from headwater.wire import FORMAT, is_outdated

log = logging.getLogger("headwater.upgrade")


@contextmanager
def open_backup(
    url: str, config: Config, *, partial: bool = False, advance: Advance = lambda text: None
) -> Iterator[tuple[Tier, list[str]]]:
    """The tier with the backup at ``url``; for one in format 1 a temporary, translated copy, and
    what is missing in the copy because it is damaged.

    Raises :class:`CorruptData` for such damage unless ``partial``.
    """
    with ExitStack() as stack:
        tier = open_tier(url, config)
        archive, damaged = Archive(stack.enter_context(closing(tier))), list[str]()
        if _is_outdated(archive):
            tier = stack.enter_context(open_tier(stack.enter_context(TemporaryDirectory()), config))
            damaged = _translate(archive, Archive(tier), config, advance)
        if damaged and not partial:
            raise CorruptData(f"{damaged[0]}; --partial restores the rest", "backup")
        yield tier, damaged


def _is_outdated(archive: Archive) -> bool:
    manifest = archive.manifest()
    if manifest.format is not None:
        return False
    segments = (each for p in range(manifest.partitions) for each in _segments(archive, p, []))
    for records in segments:
        if values := [each.value for each in records if each.topic == INDEX and each.value]:
            return any(map(is_outdated, values))
    return False


def _segments(archive: Archive, partition: int, damaged: list[str]) -> Iterator[list[Kept]]:
    if gap := archive.gap(partition):
        damaged.append(gap)
    for name in archive.chain(partition):
        try:
            yield list(archive.read(name).records())
        except CorruptData as error:
            damaged.append(f"{name.key}: {error}")


def _translate(old: Archive, new: Archive, config: Config, advance: Advance) -> list[str]:
    partitions = new.begin(replace(old.manifest(), format=FORMAT)).partitions
    damaged: list[str] = []
    with open_spool(config) as spool:
        for partition in range(partitions):
            advance(f"reading partition {partition + 1} of {partitions} in format 1")
            for kept in chain.from_iterable(_segments(old, partition, damaged)):
                record = LogRecord(kept.offset, kept.timestamp, kept.key, kept.value)
                spool.old(TOPICS[kept.topic], partition).extend([record])
        translated = translate(spool, partitions, advance)
        for partition in range(partitions):
            _save(spool, partition, Builder(new, partition, START))
    for text in translated.damaged:
        log.warning("left out: %s", text)
    lost = sorted(translated.unprovable)
    return damaged + [f"agent {name!r}: the backup does not prove its state" for name in lost]


def _save(spool: Spool, partition: int, builder: Builder) -> None:
    for topic in (SNAPSHOTS, CHECKPOINTS, INDEX):
        records = spool.new(TOPICS[topic], partition)
        for key, value, record in records.live():
            builder.add(Kept(topic, record.offset, record.timestamp, key, value), value)
        builder.reached(topic, records.end)
    builder.finish()
