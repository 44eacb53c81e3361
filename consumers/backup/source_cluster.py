"""The cluster that a backup copies: its records, its identity, and the backup's progress in it."""

from __future__ import annotations

import logging
from collections.abc import Collection, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, contextmanager

from confluent_kafka import Message
from msgspec import structs
from msgspec.structs import replace

from headwater.backup.archive import Archive
from headwater.backup.format import CHECKPOINTS, INDEX, SNAPSHOTS, TOPICS, Kept
from headwater.backup.names import MANIFEST_KEY, Manifest, Offsets, encode_manifest
from headwater.backup.newest import NewestRecords, newest_records
from headwater.backup.pin import BACKUP_KEY, BackupPin, encode_pin, read_pin
from headwater.config import Config
from headwater.encryption.local import temporary_cipher
from headwater.errors import ConfigError, HeadwaterError, PointNotFound, Unavailable, Unprovable
from headwater.kafka import clients
from headwater.kafka.consume.offset_survey import OffsetSurvey
from headwater.kafka.consume.prefetch import PrefetchingPool, Spans, prefetching
from headwater.kafka.offsets import offset_of
from headwater.kafka.produce.writer import OnDemandWriter, open_writer
from headwater.kafka.topics.layout import topics_created_at, writable_format
from headwater.kafka.topics.positions import PositionCheck
from headwater.local import backup_dir
from headwater.log.checkpoints import POLICY_KEY
from headwater.log.lifecycle.entry import LIFE_KEY, LifeEntry
from headwater.log.snapshots.full_and_incremental import POSITION_KEY
from headwater.log.snapshots.index_pages import USUAL_TAIL
from headwater.recovery.log_reader import LogReader
from headwater.tiers import open_tier
from headwater.wire import FORMAT

log = logging.getLogger("headwater.backup")

# Each partition is read only as far as it has grown.
_TUNING = clients.SCANS | {"queued.max.messages.kbytes": 16 * 1024}
_COPIED = (POSITION_KEY, POLICY_KEY, LIFE_KEY)
_POSITION_OFFSETS = 4
"""A read of the index continues at its last position, which was among so many last offsets."""


class _SourceLog(LogReader):
    pool_type = PrefetchingPool


class SourceCluster:
    """The cluster that is backed up. Thread-safe."""

    def __init__(self, config: Config, partitions: int) -> None:
        self.config = config
        self.partitions = partitions
        self._readers = PrefetchingPool(config, _TUNING)
        self._readers.kept = 1  # or each pass would connect anew
        self._log = _SourceLog(config, partitions)
        self._survey = OffsetSurvey(config)
        self._read_ends: dict[int, int] = {}
        self.check_position = PositionCheck(self._readers, self._log.undecided, self._survey)

    def end(self, topic: int, partition: int) -> int:
        """The last stable offset, below which no transaction is open."""
        return self.end_of(TOPICS[topic], partition)

    def end_of(self, topic: str, partition: int) -> int:
        """The last stable offset of any topic, by its name."""
        return self._readers.topic(topic).end(partition)

    def ends_of(self, topic: str, partitions: int) -> list[int]:
        """As :meth:`end_of`, for all partitions of a topic that has so many."""
        told = self._survey.ends(topic, range(partitions))
        return [told[p] if p in told else self.end_of(topic, p) for p in range(partitions)]

    def reported_ends(self, partitions: Collection[int]) -> dict[int, Offsets]:
        """As :meth:`ends`, by shared requests; without partitions whose leaders answer late."""
        order = INDEX, CHECKPOINTS, SNAPSHOTS  # see `copier`
        told = {topic: self._survey.ends(TOPICS[topic], partitions) for topic in order}
        found = [told[topic] for topic in sorted(told)]
        known = (p for p in partitions if all(p in ends for ends in found))
        return {p: Offsets(*(ends[p] for ends in found)) for p in known}

    def ends(self, partition: int) -> Offsets:
        """The ends of the three topics of a partition. Reads the index's first, so that the others
        include what its entries refer to, up to the visibility of one transaction.
        """
        return Offsets(*(self.end(topic, partition) for topic in range(len(TOPICS))))

    @contextmanager
    def reading(self, spans: Mapping[str, Spans]) -> Iterator[None]:
        """Fetch what the block will read of some topics, by requests that partitions share."""
        with prefetching() as prefetch:
            for name, each in spans.items():
                prefetch.fetch(self._readers.topic(name), each)
            yield

    def read(self, topic: int, partition: int, start: int, until: int) -> Generator[Kept]:
        """The records from ``start`` to before ``until`` that a backup includes."""
        if start >= until:
            return
        for message in self._existing(TOPICS[topic], partition, start, until):
            key = message.key() or b""
            # Owners of partitions and the progress of backups concern this cluster only.
            if not key.startswith(b"!") or (topic == INDEX and key.startswith(_COPIED)):
                yield Kept(topic, offset_of(message), message.timestamp()[1], key, message.value())

    def _existing(self, name: str, partition: int, start: int, until: int) -> Iterator[Message]:
        """The records of a range, whose beginning may have been deleted."""
        topic, has_begun = self._readers.topic(name), False
        try:
            for message in topic.scan(partition, start, until):
                has_begun = True
                yield message
        except Unprovable:
            if has_begun or (first := topic.range(partition)[0]) <= start:
                raise
            # At the very start missing records are no problem, because compaction deletes some.
            if start and name in TOPICS:
                log.error(
                    "%s[%d]: offsets %d to %d were deleted before the backup copied them",
                    topic.name, partition, start, first - 1,
                )  # fmt: skip
            yield from topic.scan(partition, first, until)

    def routes(self, partition: int, start: int, until: int) -> Iterator[Message]:
        """The records of routes that exist from ``start`` to before ``until``."""
        return self._existing("routes", partition, start, until)

    def routes_id(self) -> str | None:
        """The id of the topic of routes, which may be created again; None if it does not exist."""
        return self._readers.guard.topic_id("routes")

    def events(self, partition: int, start: int, until: int) -> Iterator[Message]:
        """The committed events from ``start`` to before ``until``. Waits for open transactions."""
        return self._readers.topic("events").scan(partition, start, until)

    def first_event(self, partition: int) -> int:
        """The offset at which a partition of events begins."""
        return self._readers.topic("events").range(partition)[0]

    def first_events(self) -> list[int]:
        """The offset at which each partition of events begins."""
        told = self._survey.firsts("events", range(self.partitions))
        return [told[p] if p in told else self.first_event(p) for p in range(self.partitions)]

    def stable_events(self) -> list[int]:
        """The last stable offset of each partition of events."""
        return self.ends_of("events", self.partitions)

    def event_ends(self) -> list[int]:
        """The end of each partition of events, with open transactions, from parallel requests."""
        survey = OffsetSurvey(self.config, self._survey.admin, soon_s=None)
        ends = survey.upper_ends("events", range(self.partitions))
        return [ends[p] for p in range(self.partitions)]

    def newest(
        self, topic: int, partition: int, start: int, until: int
    ) -> AbstractContextManager[NewestRecords]:
        """The newest record of each key in a range, for the length of a block."""
        return newest_records(
            self.read(topic, partition, start, until), temporary_cipher(self.config)
        )

    def lives(self, agent_ids: Iterable[str]) -> dict[str, LifeEntry]:
        """The life entries of some agents, through the pages of the index."""
        found: dict[str, LifeEntry] = {}
        wanted, topic = dict(self._log.by_partition(agent_ids)), self._readers.topic("index")
        firsts = self._survey.firsts("index", wanted)
        ranges = {p: (firsts[p], end) for p, end in self._survey.ends("index", firsts).items()}
        tails = {
            p: (max(first, end - USUAL_TAIL, self._read_ends.get(p, 0) - _POSITION_OFFSETS), end)
            for p, (first, end) in ranges.items()
        }
        self._read_ends |= {p: end for p, (_, end) in ranges.items()}
        with prefetching() as prefetch:
            prefetch.fix_ranges(topic, ranges)
            prefetch.fetch(topic, tails)
            for partition, keys in wanted.items():
                index = self._log.index_of(partition, keys, lives=True)
                found |= {key.decode(): index.life(key) for key in keys or ()}
        return found

    def pinned(self, partition: int) -> BackupPin | None:
        """The recorded progress of a backup, if there is one."""
        return read_pin(self._log.undecided, partition)

    def fetch(self, partition: int, offsets: Sequence[int]) -> dict[int, bytes]:
        """The values of snapshots records by offset, without those that do not exist."""
        return self._readers.topic("snapshots").get_many(partition, offsets)

    def manifest(self) -> Manifest:
        """The identity of the cluster and its topics."""
        return Manifest(
            partitions=self.partitions,
            prefix=self.config.prefix,
            cluster_id=str(clients.metadata(clients.admin(self.config), self.config).cluster_id),
            created_at=topics_created_at(self._readers),
            format=self.format(),
        )

    def format(self) -> int:
        """The cluster's format, as the layout names it now."""
        return writable_format(list(self._readers.topic("layout").scan(0)))

    def close(self) -> None:
        """Disconnect."""
        self._readers.close()
        self._log.close()
        self._survey.close()


def local_place(config: Config, partitions: int) -> str:
    """The directory on this machine where the backup of these topics is by default."""
    source = SourceCluster(config, partitions)
    try:
        ours = source.manifest()
    finally:
        source.close()
    return str(backup_dir(f"{ours.prefix}{ours.cluster_id}-{ours.created_at}"))


def begin(archive: Archive, source: SourceCluster) -> Manifest:
    """The manifest of the backup, which is created if there is none. Raises :class:`ConfigError` if
    the backup belongs to other topics.
    """
    ours = source.manifest()
    theirs = archive.begin(ours)
    _compare(theirs, ours)
    if (theirs.format or 0) < (ours.format or 0):
        archive.tier.save(MANIFEST_KEY, encode_manifest(ours))
    elif archive.tier.master_key is not None:
        # Each pass reads the manifest first, so a process without this key changes nothing here.
        archive.tier.reencrypt(MANIFEST_KEY)
    return ours


def note_upgrade(archive: Archive, source: SourceCluster, ours: Manifest) -> Manifest:
    """The manifest, with the new format if the cluster was upgraded since ``ours``."""
    if ours.format == FORMAT or (found := source.format()) == ours.format:
        return ours
    upgraded = replace(ours, format=found)
    check(archive, ours)
    archive.tier.save(MANIFEST_KEY, encode_manifest(upgraded))
    return upgraded


def check(archive: Archive, ours: Manifest) -> None:
    """Raise :class:`Unavailable` if the backup has vanished, perhaps because its disk is unmounted,
    and :class:`ConfigError` if it was replaced by one of other topics.
    """
    try:
        _compare(archive.manifest(), ours)
    except PointNotFound as error:
        raise Unavailable(
            f"the backup is missing ({error}); mount its disk, or restart the backup to begin a "
            "new one"
        ) from error


def location_conflict(config: Config, partitions: int) -> str | None:
    """Why the configured location cannot be continued, if it is known to back up other topics."""
    if config.backup is None:
        return None
    try:
        with open_tier(config.backup, config, must_exist=True) as tier:
            theirs = Archive(tier).manifest()
        with closing(SourceCluster(config, partitions)) as source:
            ours = source.manifest()
    except HeadwaterError:
        return None  # no backup yet, or an outage, which the service outlasts
    try:
        _compare(theirs, ours)
    except ConfigError as error:
        return str(error)
    return None


class OtherTopics(ConfigError):
    """A location has the backup of other topics."""


def _compare(theirs: Manifest, ours: Manifest) -> None:
    if replace(theirs, format=ours.format, created_at=ours.created_at) != ours:
        raise OtherTopics(
            f"this URL has the backup of topics {theirs.prefix}* in cluster {theirs.cluster_id} "
            f"({theirs.partitions} partitions), not of {ours.prefix}* in cluster {ours.cluster_id} "
            f"({ours.partitions} partitions): choose another location"
        )
    if theirs.created_at != ours.created_at:
        raise OtherTopics(
            f"this URL has the backup of topics {theirs.prefix}* from before they were recreated, "
            "as `headwater rebuild` and `headwater upgrade` do: choose another location"
        )


class Pins:
    """Records the backup's progress in ``checkpoints``, because retention keeps what was not
    copied.
    """

    def __init__(self, config: Config) -> None:
        self._topic = config.topic("checkpoints")
        self._writer = OnDemandWriter(lambda: open_writer(config, f"writing to {self._topic}"))
        self._written = False
        self.bucket_problem = ""
        """Goes into each record, so that retention alerts for a backup that runs from cron."""

    def write(self, partition: int, pin: BackupPin | None) -> None:
        """Write the progress and wait for the acknowledgement. None ends the backup."""
        if pin is not None:
            pin = structs.replace(pin, bucket_problem=self.bucket_problem)
        value = None if pin is None else encode_pin(pin)
        self._written = True
        self._writer.write(self._topic, partition, [(BACKUP_KEY, value)])

    def end_pass(self) -> None:
        """Disconnect if nothing was written since the last call."""
        if not self._written:
            self.close()
        self._written = False

    def close(self) -> None:
        """Disconnect, until the next write."""
        self._writer.close()
