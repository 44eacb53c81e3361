"""The status of a backup: its size, and its lag behind the cluster."""

from __future__ import annotations

import time
from dataclasses import dataclass

from headwater.backup.archive import Archive, end_of
from headwater.backup.format import TOPICS
from headwater.backup.moment import BackupMoment, load_moment
from headwater.backup.names import Manifest, Offsets
from headwater.config import Config
from headwater.errors import Unavailable
from headwater.kafka.offsets import offset_of
from headwater.kafka.topics.setup import connect_topics
from headwater.log.records import READERS
from headwater.recovery import Recovery
from headwater.recovery.bulk import agent_heads
from headwater.tiers import Tier

from .source_cluster import SourceCluster, check


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionStatus:
    """One partition of a backup.

    ``lag_records`` are missing in it, and ``lag_seconds`` is the age of the oldest of them, or 0.
    None if the cluster does not answer.
    """

    partition: int
    segments: int
    size_bytes: int
    reach: Offsets
    lag_records: int | None = None
    lag_seconds: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class BackupStatus:
    """A backup. ``unreachable`` says why its lag is unknown."""

    manifest: Manifest
    partitions: list[PartitionStatus]
    unreachable: str | None = None


def status(config: Config, tier: Tier) -> BackupStatus:
    """The status of a backup, compared with the cluster if that is available.

    Raises :class:`PointNotFound` if there is no backup, and :class:`ConfigError` if it belongs to
    other topics.
    """
    archive = Archive(tier)
    manifest = archive.manifest()
    try:
        source = SourceCluster(config, connect_topics(config.with_(create_topics=False)))
        try:
            check(archive, source.manifest())
            moment = load_moment(archive)
            parts = [_part(archive, p, source, moment) for p in range(manifest.partitions)]
        finally:
            source.close()
    except Unavailable as error:
        parts = [_part(archive, p, None) for p in range(manifest.partitions)]
        return BackupStatus(manifest=manifest, partitions=parts, unreachable=str(error))
    return BackupStatus(manifest=manifest, partitions=parts)


def cluster_versions(config: Config, archive: Archive) -> dict[str, int]:
    """The current version of each agent in the cluster of this backup.

    Raises :class:`ConfigError` if ``config`` refers to another cluster or other topics, and
    :class:`Unavailable` if no broker answers.
    """
    partitions = connect_topics(config.with_(create_topics=False))
    source = SourceCluster(config, partitions)
    try:
        check(archive, source.manifest())
    finally:
        source.close()
    recovery = Recovery(config, partitions)
    try:
        return {entry.head.agent_id: entry.head.version for entry in agent_heads(recovery)}
    finally:
        recovery.close()


def _part(
    archive: Archive,
    partition: int,
    source: SourceCluster | None,
    moment: BackupMoment | None = None,
) -> PartitionStatus:
    chain = archive.chain(partition)
    reach = end_of(chain)
    end = None if moment is None else moment.cuts[partition].end
    lag = _lag(source, partition, reach, end) if source is not None else (None, None)
    return PartitionStatus(
        partition=partition,
        segments=len(chain),
        size_bytes=sum(name.size_bytes for name in chain),
        reach=reach,
        lag_records=lag[0],
        lag_seconds=lag[1],
    )


def _lag(
    source: SourceCluster, partition: int, reach: Offsets, end: int | None
) -> tuple[int, float]:
    """The number of records that the backup lacks, and the age of the oldest in seconds. ``end`` is
    that of the events in its moment.
    """
    ends = source.ends(partition)
    count, oldest = 0, None
    for topic in range(len(TOPICS)):
        for kept in source.read(topic, partition, reach[topic], ends[topic]):
            count += 1
            oldest = min(oldest or kept.timestamp, kept.timestamp)
    if end is not None:
        stable = source.end_of("events", partition)
        for event in source.events(partition, max(end, source.first_event(partition)), stable):
            if event.key() != READERS.encode():
                count += stable - offset_of(event)
                oldest = min(oldest or event.timestamp()[1], event.timestamp()[1])
                break
    return count, 0.0 if oldest is None else max(0.0, time.time() - oldest / 1000)
