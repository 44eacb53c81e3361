"""Migrates a stopped installation from format 1.

1. Translate its records into staging topics, recover every agent from these, and compare hashes.
2. Replace the layout record by a journal, which no release accepts as a layout. Check that the old
   topics are still as they were read, and mark the journal as committed.
3. Recreate the topics, and copy the staging topics into them at the same offsets.
4. Write a layout record in the current format, and delete the staging topics.

Without a committed journal the old topics are whole, and a new run begins at step 1. With one the
staging topics are whole, and it begins at step 3.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import closing

import msgspec
from msgspec.structs import replace

from headwater.concurrency.clock import wall_ms
from headwater.config import Config
from headwater.diagnostics.crash_points import crash_point
from headwater.errors import CorruptData, RetryableError, Unprovable
from headwater.kafka import clients
from headwater.kafka.topics.layout import (
    encode_layout,
    format_of_data,
    read_layout,
    recorded_format,
)
from headwater.kafka.topics.setup import ALL, FLEET, connect_topics, partition_counts, sync_topics
from headwater.recovery.bulk import recover_partition
from headwater.recovery.recover import Failed, Recovery
from headwater.upgrade.lock import UpgradeLock, locked
from headwater.upgrade.records import FLEET_RECORDS, convert_fleet_record
from headwater.upgrade.spool import Spool, open_spool
from headwater.upgrade.stopped import abort_transactions, check_no_services, still_running
from headwater.upgrade.topic_set import Shapes, TopicSet, TopicShape
from headwater.upgrade.translate import AGENT_TOPICS, Advance, Translated, translate
from headwater.wire import FORMAT, MARKER, OLDEST_FORMAT, check_not_newer, codec

OLD_FORMAT = 1
QUIET_S = 3.0
"""How long an installation must be silent: the longest lease of format 1."""

_KEPT = (*AGENT_TOPICS, *FLEET_RECORDS)
_EMPTIED = ("heartbeats", "commands", "samples", "insights-sources-changelog")
_STAGED = re.compile(rf"upgrade-\d{{13}}\.(?:{'|'.join(_KEPT)})")
_KEEP_ALL = {"cleanup.policy": "delete", "retention.ms": "-1", "retention.bytes": "-1"}
_MAX_LISTED = 10


class _Journal(msgspec.Struct, frozen=True, kw_only=True):
    """The old layout and, once the upgrade is committed, the topics as they have to become."""

    partitions: int
    created_at: int
    committed: dict[str, TopicShape] = {}


def cluster_format(config: Config) -> int | None:
    """The format of an installation; None if there is none.

    Raises :class:`UnsupportedFormat` for that of a newer release.
    """
    existing = partition_counts(clients.admin(config), config)
    if config.topic("layout") not in existing or not (records := read_layout(config)):
        return None
    without_data = OLDEST_FORMAT if config.topic("operations") in existing else OLD_FORMAT
    found = recorded_format(records) or format_of_data(config, existing) or without_data
    check_not_newer(f"topics {config.prefix}* are", found)
    return found


def rehearse_upgrade(config: Config, advance: Advance = lambda text: None) -> Translated | None:
    """Translate an installation in format 1 without writing to Kafka. None if an interrupted
    upgrade has translated it already.
    """
    journal, topics = _read_journal(config), TopicSet(config)
    if journal.committed:
        return None
    with open_spool(config) as spool:
        return _translate(topics, _shapes(topics), journal.partitions, spool, advance)


def upgrade_cluster(
    config: Config, *, partial: bool = False, advance: Advance = lambda text: None
) -> Translated | None:
    """Migrate an installation if it is in format 1, or finish an interrupted upgrade. Returns the
    result of the translation, if this call made one.

    Raises :class:`Conflict` if the installation or another upgrade is running, and, unless
    ``partial``, :class:`Unprovable` if the state of an agent cannot be verified.
    """
    translated = None
    if cluster_format(config) == OLD_FORMAT:
        advance("checking that the installation is stopped")
        check_no_services(config)
        topics = TopicSet(config)
        beats = {} if _read_journal(config).committed else _shapes(topics, ("heartbeats",))
        with locked(config, QUIET_S) as lock:
            if cluster_format(config) == OLD_FORMAT:
                translated = _Upgrade(config, lock, advance).run(beats, partial)
    clean_up(config)
    return translated


def clean_up(config: Config) -> None:
    """After an upgrade, create the topics that format 1 lacked and delete the staging topics."""
    topics = TopicSet(config)
    existing = topics.existing()
    staged = [name for name in existing if _STAGED.fullmatch(name)]
    if staged and (cluster_format(config) or 0) > OLDEST_FORMAT:
        kept = [spec.name for spec in ALL + FLEET if spec.name in existing]
        sync_topics(config, [config.topic(name) for name in kept])
        connect_topics(config.with_(create_topics=True, partitions=None))
        topics.delete(staged)


def _read_journal(config: Config) -> _Journal:
    value = read_layout(config)[0].value() or b""
    if value.startswith(MARKER):
        return _Journal(**codec("Layout").decode(value))
    return msgspec.json.decode(value, type=_Journal)


def _shapes(topics: TopicSet, names: tuple[str, ...] = (*_KEPT, *_EMPTIED)) -> Shapes:
    existing = topics.existing()
    return {name: topics.shape(name) for name in names if name in existing}


def _translate(
    topics: TopicSet, shapes: Shapes, partitions: int, spool: Spool, advance: Advance
) -> Translated:
    for name, shape in _kept(shapes).items():
        advance(f"reading {topics.config.topic(name)}")
        for partition, (first, _) in enumerate(shape.ranges):
            spool.old(name, partition).reset(first)
        for partition, record in topics.read(name, shape.ranges):
            if name in FLEET_RECORDS:
                value = convert_fleet_record(FLEET_RECORDS[name], record.value)
                spool.new(name, partition).append(record.timestamp, record.key, value)
            else:
                spool.old(name, partition).extend([record])
    return translate(spool, partitions, advance)


def _kept(shapes: Shapes) -> Shapes:
    return {name: shape for name, shape in shapes.items() if name in _KEPT}


class _Upgrade:
    """The steps of an upgrade, for the holder of the lock."""

    def __init__(self, config: Config, lock: UpgradeLock, advance: Advance) -> None:
        self._lock, self._advance = lock, advance
        self._journal = _read_journal(config)
        self._topics = TopicSet(config, lock.check)
        prefix = config.topic(f"upgrade-{self._journal.created_at:013}.")
        self._staging = TopicSet(config.with_(prefix=prefix, backup=None, replica=None), lock.check)

    def run(self, beats: Shapes, partial: bool) -> Translated | None:
        """Take the remaining steps. ``beats`` is the topic of heartbeats as it was a lease ago."""
        translated = None
        if not self._journal.committed:
            self._reopen()
            if self._topics.differing(beats):
                raise still_running("a node or a program with an open agent sends heartbeats")
            translated = self._prepare(partial)
        self._replace()
        self._lock.set_layout(encode_layout(self._journal.partitions, wall_ms()), FORMAT)
        crash_point("upgrade.done")
        return translated

    def _reopen(self) -> None:
        """Write the old layout record, with which the old release works."""
        layout = encode_layout(self._journal.partitions, self._journal.created_at)
        self._lock.set_layout(layout, OLD_FORMAT)

    def _prepare(self, partial: bool) -> Translated:
        partitions = self._journal.partitions
        abort_transactions(self._topics.config, partitions)
        old = _shapes(self._topics)
        with open_spool(self._topics.config) as spool:
            translated = _translate(self._topics, old, partitions, spool, self._advance)
            self._check_unchanged(old)
            _check_proved(translated, partial)
            new = self._stage(spool, old)
        self._compare(translated)
        _check_proved(translated, partial)
        self._commit(old, new)
        return translated

    def _check_unchanged(self, old: Shapes) -> None:
        if topic := self._topics.differing(_kept(old)):
            self._reopen()
            raise still_running(f"{topic} changed during the upgrade")

    def _stage(self, spool: Spool, old: Shapes) -> dict[str, TopicShape]:
        logs = {name: [spool.new(name, p) for p in range(len(old[name].ranges))] for name in old}
        new = {n: replace(old[n], ranges=[(log.first, log.end) for log in logs[n]]) for n in old}
        staged = {n: replace(s, settings=s.settings | _KEEP_ALL) for n, s in _kept(new).items()}
        self._staging.recreate(staged)
        for name, shape in staged.items():
            self._advance(f"writing {self._staging.config.topic(name)}")
            records = ((p, record) for p, log in enumerate(logs[name]) for record in log)
            self._staging.fill(name, shape.ranges, records)
        return new

    def _compare(self, translated: Translated) -> None:
        """Recover all agents from the staging topics, as the running system will."""
        self._advance(f"comparing the state hashes of {len(translated.states):,} agents")
        expected, found = translated.states, dict(self._recovered(translated))
        for agent_id in sorted((expected.keys() | found.keys()) - translated.unprovable):
            if found.get(agent_id) != expected.get(agent_id):
                raise CorruptData(
                    f"agent {agent_id!r} would have another state after the upgrade: check it with "
                    "`headwater verify` of the old release. No data was changed",
                    "state_hash",
                )

    def _recovered(self, translated: Translated) -> Iterator[tuple[str, tuple[int, bytes]]]:
        with closing(Recovery(self._staging.config, self._journal.partitions)) as recovery:
            for partition in range(recovery.partitions):
                for each in recover_partition(recovery, partition, None):
                    if not isinstance(each, Failed):
                        yield each.agent_id, (each.version, each.state_hash)
                    elif isinstance(each.error, RetryableError):
                        raise each.error
                    else:
                        translated.unprovable.add(each.agent_id)
                        translated.states.pop(each.agent_id, None)

    def _commit(self, old: Shapes, new: dict[str, TopicShape]) -> None:
        check_no_services(self._topics.config)
        self._lock.set_layout(msgspec.json.encode(self._journal), OLD_FORMAT)
        crash_point("upgrade.closed")
        self._check_unchanged(old)
        self._journal = replace(self._journal, committed=new)
        self._lock.set_layout(msgspec.json.encode(self._journal), OLD_FORMAT)
        crash_point("upgrade.committed")

    def _replace(self) -> None:
        shapes = self._journal.committed
        if topic := self._staging.differing(_kept(shapes)):
            raise CorruptData(f"{topic} was changed, so the upgrade cannot continue", "staging")
        self._topics.recreate(shapes)
        for name, shape in _kept(shapes).items():
            self._advance(f"writing {self._topics.config.topic(name)}")
            self._topics.fill(name, shape.ranges, self._staging.read(name, shape.ranges))


def _check_proved(translated: Translated, partial: bool) -> None:
    if translated.unprovable and not partial:
        names = ", ".join(map(repr, sorted(translated.unprovable)[:_MAX_LISTED]))
        raise Unprovable(
            f"nothing in Kafka proves the state of {len(translated.unprovable)} of the agents "
            f"({names}): repair them with the old release, or pass --partial and repair them "
            "afterwards. No data was changed"
        )
