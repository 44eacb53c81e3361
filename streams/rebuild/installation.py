"""The topics during a rebuild: the checks before it, and the replacement of the two tables.

A rebuild is refused while any process sends heartbeats, and no process can connect to half-written
tables. It needs the rights to delete and create the two topics, and to delete records from
``layout``. A table that still exists keeps its settings. If an administrator has recreated both,
they are used as they are.

Before it deletes a table, it checks its rights, the replication, ``max.message.bytes`` and any
policy on topic settings. For the policy it validates the creation of ``snapshots-trial`` and
``index-trial``, and warns if it lacks that right. Where brokers refuse old timestamps, records get
the present time, so their retention begins anew.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from functools import partial
from itertools import batched

from msgspec.structs import replace

from headwater.backup.pin import BACKUP_KEY, BackupPin, encode_pin
from headwater.backup.restore.exclusive import running_process
from headwater.concurrency.clock import suspended_clock, wall_ms
from headwater.concurrency.threads import together
from headwater.config import Config
from headwater.diagnostics.crash_points import crash_point
from headwater.errors import Conflict, TopicsReplaced, UndecodableRecord
from headwater.fleet.records import Route
from headwater.fleet.routes.table import RouteTable
from headwater.kafka import clients
from headwater.kafka.consume.reader import ReaderPool
from headwater.kafka.groups.source_lag import GroupOffsets, group_offsets
from headwater.kafka.headers import first_data_key
from headwater.kafka.offsets import delete_before, offset_of
from headwater.kafka.topics import binding, setup
from headwater.kafka.topics.guard import RECOVER, TABLES, guard_topics
from headwater.kafka.topics.layout import (
    encode_layout,
    encryption_headers,
    read_layout,
    recorded_format,
    recorded_partitions,
)
from headwater.kafka.topics.positions import (
    PositionCheck,
    lacks_markers,
    last_position,
    next_offset_in,
)
from headwater.kafka.topics.restore_mark import mark_headers
from headwater.log.messages.dead_letters import DeadLetter, decode_letter
from headwater.log.messages.source_progress import progress_id
from headwater.log.skips import encode_skip
from headwater.log.snapshots.full_and_incremental import POSITION_KEY
from headwater.log.snapshots.index_lists import decode_rows
from headwater.log.snapshots.integrity import VERIFICATION_ERRORS
from headwater.upgrade.lock import UpgradeLock
from headwater.upgrade.spool import LogRecord
from headwater.upgrade.stopped import TAKEOVERS_AT_ONCE
from headwater.upgrade.topic_set import Ranges, TopicSet
from headwater.wire import OLDEST_FORMAT, codec

from ..snapshots.store import KafkaStore, Readers
from .staged_partition import StagedPartition
from .tables import NewTable, check_limits, check_rights, new_tables

_INSPECTED = 500
_CHECK_S = 0.5
_PAGE_BYTES = 32 << 10
"""More than any page of the index has."""
_SCANS = clients.SCANS | {"queued.max.messages.kbytes": 16 << 10, "queued.min.messages": 20_000}


class Installation:
    """Topics of which all but the tables are intact; otherwise this raises `TopicsReplaced`.

    ``existing`` has the number of partitions by topic. ``identities`` are the times of creation
    that the layout has had: each rebuild sets a new one, so that no backup continues with other
    offsets. ``forks`` are those of `TopicBinding`.
    """

    def __init__(self, config: Config) -> None:
        self.config = config
        self.topics = TopicSet(config)
        self.existing = self.topics.existing()
        self._layout = read_layout(config) if "layout" in self.existing else []
        if not self._layout or not {"events", "checkpoints"} <= self.existing.keys():
            raise TopicsReplaced(
                f"a rebuild needs the topics {config.prefix}layout, events and checkpoints with "
                f"their records; check the prefix. {RECOVER}"
            )
        counts = {config.topic(name): count for name, count in self.existing.items()}
        self.partitions = recorded_partitions(config, counts, self._layout)
        here = setup.present_binding(config)
        bound = binding.check_rebuildable(self._layout, here)
        self.cluster, self.was_interrupted = here.cluster, bound.is_rebuilding
        created_at = codec("Layout").decode(self._layout[0].value() or b"")["created_at"]
        self.identities = {*bound.identities, created_at}
        self.forks = set(bound.forks)
        guard_topics(config, {config.topic("events"): here.ids["events"]})
        self.committed = ReaderPool(config, _SCANS)
        self.undecided = ReaderPool(config, clients.UNDECIDED)
        self.checkpoints, self.firsts = self._offsets()
        """The ranges of ``checkpoints``, and the first offsets of ``events``."""
        self._tables: list[NewTable] = []
        self._has_begun = False

    def close(self) -> None:
        """Disconnect."""
        self.committed.close()
        self.undecided.close()

    def has(self, name: str, partition: int) -> bool:
        """Whether a topic exists with this partition."""
        return partition < self.existing.get(name, 0)

    def has_records(self, name: str) -> bool:
        """Whether a topic exists, and is not empty."""
        ranges = self.topics.ranges(name, self.existing[name]) if name in self.existing else ()
        return any(first < end for first, end in ranges)

    def check_stopped(self) -> None:
        """Raise :class:`Conflict` if a process sends heartbeats."""
        if "heartbeats" in self.existing and (found := running_process(self.config)):
            raise Conflict(
                f"{found} runs on {self.config.prefix}*; stop all programs, nodes and services, "
                "and run `headwater rebuild` again. No data was changed"
            )

    def check_events(self, partition: int) -> int:
        """Raise unless the events are those that the former index has read. Returns its position,
        or 0 if it has none.
        """
        check = PositionCheck(self.committed, self.undecided)
        if name := lacks_markers(self.committed, self.undecided, partition, _INSPECTED, ["events"]):
            check.guard.refuse(f"{name}[{partition}] is a copy with other offsets")
        with suppress(*VERIFICATION_ERRORS):
            index = self.committed.topic("index")
            if self.has("index", partition) and (position := last_position(index, partition)):
                check.compare_events(position)
                return next_offset_in(position)
        return 0

    def check_unchanged(self) -> None:
        """Raise :class:`Conflict` if a process has started or worked since the rebuild began."""
        self.check_stopped()
        if self._offsets() != (self.checkpoints, self.firsts):
            raise Conflict(
                f"another process has changed {self.config.prefix}* during the rebuild; stop it, "
                "and run `headwater rebuild` again. No data was changed"
            )

    def _offsets(self) -> tuple[Ranges, list[int]]:
        firsts = [first for first, _ in self.topics.ranges("events", self.partitions)]
        return self.topics.ranges("checkpoints", self.partitions), firsts

    def routes(self) -> list[Route]:
        """Each agent's last route, even if it was removed since: it may tell of lost events."""
        table = RouteTable()
        for number in range(self.existing.get("routes", 0)):
            for message in self.undecided.topic("routes").scan(number):
                if message.value() is not None:
                    table.take_message(message)
        return table.all()

    def letters(self) -> Iterator[DeadLetter]:
        """The readable dead letters."""
        if self.has("dead-letters", 0):
            for message in self.undecided.topic("dead-letters").scan(0):
                with suppress(UndecodableRecord):
                    yield decode_letter(message.value() or b"")

    def source_groups(self) -> dict[str, GroupOffsets]:
        """The sources' consumer groups, by the ids of the progress that they should have."""
        admin, timeout_s = clients.admin(self.config), self.config.read_timeout.total_seconds()
        found = group_offsets(admin, self.config, timeout_s)
        return {progress_id(*source): offsets for source, offsets in found}

    def check_limits(
        self, staged: Sequence[StagedPartition], warn: Callable[[str], None], mend_bytes: int = 0
    ) -> None:
        """Raise :class:`ConfigError` unless the brokers will take these records."""
        sizes = {
            name: max(getattr(part, name.removeprefix("dead-")).largest_bytes for part in staged)
            for name in (*TABLES, "checkpoints", "dead-letters")
        }
        sizes["index"] = max(sizes["index"], _PAGE_BYTES)
        if mend_bytes:
            sizes["events"] = mend_bytes
        if not sizes["dead-letters"]:
            del sizes["dead-letters"]
        self._tables = new_tables(self.topics, self.partitions)
        self.config = check_limits(self.topics, self._tables, sizes, warn)

    def begin(self, lock: UpgradeLock) -> None:
        """From now on until the last step, no other process can connect."""
        if not self._has_begun:
            self.identities.add(max(wall_ms(), max(self.identities) + 1))
            self._set_layout(lock, is_rebuilding=True)
        self._has_begun = True

    def replace_tables(
        self,
        staged: Sequence[StagedPartition],
        pins: Mapping[int, BackupPin],
        lock: UpgradeLock,
        advance: Callable[[str], None],
    ) -> None:
        """Call it after :meth:`check_limits`."""
        advance("replacing the topics")
        skips = (
            (p.number, LogRecord(0, 0, s.key, encode_skip(s))) for p in staged for s in p.skips
        )
        TopicSet(self.config, lock.check).append("checkpoints", skips)
        self._empty_tables(lock)
        there = TopicSet(self.config, paced_check(lock))
        _complete_others(staged, there, pins)
        self._write_snapshots(staged, there, advance)
        crash_point("rebuild.snapshots_written")
        with closing(Readers(self.config, self.partitions)) as readers:
            for group in batched(staged, TAKEOVERS_AT_ONCE, strict=False):
                self._write_indexes(group, readers, lock, advance)
        binding.check_positions(self.config, self.partitions)
        self._set_layout(lock, is_rebuilding=False)

    def _write_indexes(
        self,
        staged: Sequence[StagedPartition],
        readers: Readers,
        lock: UpgradeLock,
        advance: Callable[[str], None],
    ) -> None:
        def write(part: StagedPartition) -> None:
            store = KafkaStore(self.config, part.number, readers, lambda _: lock.check())
            with closing(store):
                _write_index(store, part)
            crash_point("rebuild.index_written")

        advance(f"writing the index: partition {staged[0].number + 1} of {self.partitions}")
        together(*(partial(write, part) for part in staged))

    def _empty_tables(self, lock: UpgradeLock) -> None:
        """One after the other, so that a refusal which no trial has shown leaves the second."""
        config, there = self.config, TopicSet(self.config, lock.check)
        first, timeout_s = offset_of(self._layout[0]), config.send_timeout.total_seconds()
        # A trial, for brokers that do not report rights.
        delete_before(clients.admin(config), config.topic("layout"), {0: first}, timeout_s)
        self.close()
        others = (s for s in setup.ALL if s.name not in (*TABLES, *self.existing))
        replication = config.replication or there.shape("events").replication
        setup.create(config.with_(partitions=self.partitions, replication=replication), [*others])
        for table in (each for each in self._tables if not each.is_kept):
            if table.exists:
                check_rights(config, self._tables, {})  # also for a table that was missing
                there.delete([table.name])
            if table is self._tables[-1]:
                crash_point("rebuild.deleted")
                self.begin(lock)
            there.create({table.name: table.shape(config)})
        self.begin(lock)
        there.await_empty(dict.fromkeys(TABLES, self.partitions))

    def _set_layout(self, lock: UpgradeLock, *, is_rebuilding: bool) -> None:
        here = setup.present_binding(self.config, must_exist=not is_rebuilding)
        here = replace(
            here, identities=tuple(sorted(self.identities)), forks=tuple(sorted(self.forks))
        )
        key, layout = first_data_key(self._layout), read_layout(self.config)
        lock.set_layout(
            encode_layout(self.partitions, max(self.identities)),
            recorded_format(layout) or OLDEST_FORMAT,  # an upgrade takes no lock
            *([] if key is None else [encryption_headers(key)]),
            *mark_headers(layout),
            binding.binding_headers(here.rebuilding() if is_rebuilding else here),
        )

    def _write_snapshots(
        self, staged: Sequence[StagedPartition], there: TopicSet, advance: Callable[[str], None]
    ) -> None:
        def records() -> Iterator[tuple[int, LogRecord]]:
            for part in staged:
                advance(f"writing the snapshots: partition {part.number + 1} of {self.partitions}")
                yield from ((part.number, record) for record in part.snapshots)

        ranges = [(0, part.snapshots.end) for part in staged]
        there.fill("snapshots", ranges, records())


def paced_check(lock: UpgradeLock) -> Callable[[], None]:
    """With slow brokers each check renews the lease, which must not happen for each record."""
    checked_s = -math.inf

    def check() -> None:
        nonlocal checked_s
        if suspended_clock() - checked_s > _CHECK_S:
            lock.check()
            checked_s = suspended_clock()

    return check


def _complete_others(
    staged: Sequence[StagedPartition], there: TopicSet, pins: Mapping[int, BackupPin]
) -> None:
    """Write to checkpoints and dead-letters. The former backup's pin keeps holding the events
    after it, but that backup has none of the new snapshots.
    """

    def checkpoints() -> Iterator[tuple[int, LogRecord]]:
        yield from ((part.number, record) for part in staged for record in part.checkpoints)
        for number, pin in pins.items():
            value = encode_pin(replace(pin, snapshots=0, checkpoints=0))
            yield number, LogRecord(0, 0, BACKUP_KEY, value)

    there.append("checkpoints", checkpoints())
    there.append("dead-letters", ((0, record) for part in staged for record in part.letters))


def _write_index(store: KafkaStore, part: StagedPartition) -> None:
    """In the compactor's transactions, which also write the pages and lists."""

    def commit() -> None:
        store.put_index(POSITION_KEY, part.position)
        store.commit()

    store.take_over()
    store.anchor_at(part.anchor)
    store.begin()
    for _, _, key, value in part.index:
        if key is not None:
            store.put_index(key, value)
            continue
        store.put_rows(decode_rows(value or b""), is_complete=False)
        commit()
        store.begin()
    commit()
