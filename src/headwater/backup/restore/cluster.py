"""Restores a backup into an empty cluster.

The first pass reads the backup and assigns a new offset to every live record. This is possible
because a single producer writes each partition, without transactions. The second pass writes
snapshots with rewritten references, then checkpoints, the index, the compactor's positions, and
finally the derived routes. So no record ever refers to a missing one. After a crash, run the
restore again: its records replace the earlier ones, which have the same keys.

- Each agent gets its version, chain hash and state hash back, in topics with the backup's number of
  partitions. Versions that were replaced before the restore can be read by number, not by time.
- A restore, even a dry run, is refused while a service sends heartbeats under the target prefix.
- If the target's ``index`` was ever written to, the restore fences the compactors, and needs the
  right to their transactional ids.
- It reads the whole backup, and holds one partition's keys in memory. Its total counts inboxes as
  agents, which that of ``backup verify`` does not.
- Of earlier failures, only stops for unknown effects are reported again.
- ``headwater verify`` may then skip each agent's first claim, which follows an event in the old
  cluster.
"""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable, Collection, Generator, Sequence
from contextlib import closing, suppress
from dataclasses import asdict, dataclass, field
from itertools import zip_longest
from typing import Any

import msgspec
from confluent_kafka import (
    Message,
)

from headwater.backup.archive import Archive
from headwater.backup.format import CHECKPOINTS, INDEX, SNAPSHOTS, TOPICS, Item
from headwater.backup.hosted_routes import HostedRoute, load_hosted
from headwater.backup.live import Live, values
from headwater.backup.restore.exclusive import check_no_services, fence_compactor
from headwater.backup.restore.life_entries import complete_lives, has_fleet, routes_of, write_routes
from headwater.backup.restore.losses import Losses
from headwater.backup.restore.partial import mend_backup
from headwater.backup.restore.relocate import Lost, Relocation, pointed_to
from headwater.backup.view import BackupView
from headwater.concurrency.clock import wall_ms
from headwater.concurrency.locks import SafeEvent
from headwater.config import Config
from headwater.diagnostics.crash_points import crash_point
from headwater.errors import Conflict, CorruptData, NotEmpty
from headwater.fleet.processes import check_no_outdated
from headwater.fleet.routes.derivation import agent_of
from headwater.kafka import clients
from headwater.kafka.consume.offset_survey import OffsetSurvey
from headwater.kafka.consume.reader import ReaderPool
from headwater.kafka.offsets import delete_before
from headwater.kafka.produce.writer import open_writer
from headwater.kafka.topics.data_format import data_format
from headwater.kafka.topics.layout import check_format, mark_upgraded
from headwater.kafka.topics.restore_mark import write_mark
from headwater.kafka.topics.setup import ALL, connect_topics, takes_old_timestamps
from headwater.log.chain import partition_of
from headwater.log.checkpoints import POLICY_KEY, is_state_key
from headwater.log.lifecycle.entry import LIFE_KEY
from headwater.log.snapshots.chunks import is_chunk_key
from headwater.log.snapshots.full_and_incremental import POSITION_KEY
from headwater.log.snapshots.integrity import VERIFICATION_ERRORS
from headwater.wire import FORMAT

Advance = Callable[[str], None]
_AHEAD = 2
_PUT_S = 0.1


@dataclass(frozen=True, slots=True, kw_only=True)
class Contents(Losses):
    """The live content of a backup, and what is missing in it.

    ``hosted`` is the number of agents that get a route. ``size_bytes`` is that of keys and
    values, uncompressed. ``damaged`` lists the parts that could not be read; ``warnings`` say
    why the content is not that of one moment.
    """

    partitions: int
    segments: int
    agents: int
    snapshots: int
    checkpoints: int
    hosted: int
    size_bytes: int
    damaged: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoredCluster(Contents):
    """The result of a restore."""

    records: int
    seconds: float


@dataclass(slots=True)
class RestorePlan:
    """The records to restore, by partition. They are read from ``view``."""

    view: BackupView
    partitions: list[Live] = field(default_factory=list)
    hosted: int = 0
    has_routes: bool = False
    losses: Losses = field(default_factory=Losses)
    damaged: list[str] = field(default_factory=list)

    def contents(self) -> Contents:
        """The totals."""
        return Contents(**self.figures())

    def figures(self) -> dict[str, Any]:
        """The fields of :class:`Contents`."""
        parts = self.partitions
        return {
            **asdict(self.losses),
            "partitions": len(parts),
            "segments": sum(self.view.is_stored(s.name) for p in parts for s in p.segments),
            "agents": sum(p.records[INDEX] for p in parts) - len(self.losses.lost),
            "snapshots": sum(p.records[SNAPSHOTS] for p in parts),
            "checkpoints": sum(p.records[CHECKPOINTS] for p in parts),
            "hosted": self.hosted,
            "size_bytes": sum(p.size_bytes for p in parts),
            "damaged": (*(each for p in parts for each in p.damaged), *self.damaged),
            "warnings": tuple(self.view.warnings),
        }


def plan_restore(
    archive: Archive, *, partial: bool = False, advance: Advance = lambda text: None
) -> RestorePlan:
    """Plan a restore. Reads the whole backup.

    Raises :class:`CorruptData` for a segment that cannot be read, unless ``partial``: then the
    plan names what is lost, and lets the other agents continue.
    """
    # First: a later moment has the acts that a later value leaves out.
    hosted, damaged = _hosted(archive, partial)
    view = BackupView(archive, partial=partial)
    plan = RestorePlan(view, damaged=[*view.damaged, *damaged])
    for partition in range(view.partitions):
        advance(f"reading partition {partition} of {view.partitions}")
        part = view.compacted(partition)
        if not partial:
            _check(view, part)
        plan.partitions.append(part)
    if partial:
        advance("looking for what is lost")
        plan.losses = mend_backup(view, plan.partitions, hosted)
        plan.partitions = [view.again(part) for part in plan.partitions]
    _plan_lives(plan, hosted, advance)
    return plan


def _plan_lives(plan: RestorePlan, hosted: Sequence[HostedRoute], advance: Advance) -> None:
    view = plan.view
    if not (hosted or any(part.has_lives for part in plan.partitions)):
        return  # it had neither nodes nor labels
    saved: list[dict[str, list[HostedRoute]]] = [{} for _ in plan.partitions]
    for each in hosted:
        name = agent_of(each.agent_id)
        saved[partition_of(name.encode(), view.partitions)].setdefault(name, []).append(each)
    for number, part in enumerate(plan.partitions):
        advance(f"deriving the routes of partition {number} of {view.partitions}")
        if complete_lives(view, part, saved[number]):
            plan.partitions[number] = view.again(part)
        for route in routes_of(view, plan.partitions[number]):
            if not route.agent_id.startswith("!"):
                plan.hosted += 1
            plan.has_routes = True
        plan.has_routes = plan.has_routes or has_fleet(view, plan.partitions[number])


def _hosted(archive: Archive, partial: bool) -> tuple[Sequence[HostedRoute], list[str]]:
    try:
        return load_hosted(archive), []
    except CorruptData as error:
        if not partial:
            raise
        return (), [str(error)]


def _check(archive: Archive, part: Live) -> None:
    """Check that all snapshots in the index exist, before anything is written."""
    for item, value in values(archive, part.segments, (INDEX,)):
        if item.key.startswith(b"!") or value is None:
            continue
        newest = pointed_to(value)
        if newest >= 0 and part.places.find(newest) is None:
            raise Lost(
                f"agent {item.key.decode()!r}: snapshot at offset {newest} is not in the backup",
                "pointer",
            )


def check_target(config: Config, plan: RestorePlan) -> None:
    """Raise what :func:`restore` would refuse the cluster with. Creates no topics."""
    topics = clients.metadata(clients.admin(config), config).topics
    if any(config.topic(spec.name) not in topics for spec in ALL):
        check_format(config, {name: len(each.partitions) for name, each in topics.items()})
        return
    with closing(_open_target(config.with_(create_topics=False), plan)) as target:
        _check_target(target, plan)


def _open_target(config: Config, plan: RestorePlan) -> Target:
    config = config.with_(partitions=len(plan.partitions))
    return Target(config, connect_topics(config, first_format=plan.view.format))


def _check_target(target: Target, plan: RestorePlan) -> None:
    target.check_empty()
    check_no_services(target.config)
    if data_format(target.config) < plan.view.format:
        check_no_outdated(target.config)


def restore(
    archive: Archive,
    config: Config,
    plan: RestorePlan,
    *,
    partial: bool = False,
    doubts_effects: bool = False,
    advance: Advance = lambda text: None,
) -> RestoredCluster:
    """Create the topics of ``config``, and write the records of ``plan`` from ``archive``.

    The cluster gets the backup's format, unless it exists in a newer one: a format never falls.
    If it ``doubts_effects``, it first sets the mark of :mod:`headwater.kafka.topics.restore_mark`.
    With ``partial``, leaves out agents with missing snapshots, and lists them in the result. Raises
    :class:`NotEmpty` if the cluster has agents or events, :class:`TopicMismatch` if it has another
    number of partitions, :class:`Conflict` if services run or another process writes to it, and
    :class:`~.relocate.Lost`.
    """
    started = time.perf_counter()
    target = _open_target(config.with_(create_topics=True), plan)
    try:
        _check_target(target, plan)
        if plan.view.format == FORMAT:
            mark_upgraded(config)
        if doubts_effects:
            write_mark(config, wall_ms())
        writing = _Writing(plan.view, target, plan, partial, advance)
        writing.run()
    finally:
        target.close()
    figures: dict[str, Any] = plan.figures() | {"lost": (*plan.losses.lost, *writing.lost)}
    return RestoredCluster(
        **figures,
        records=writing.records,
        seconds=time.perf_counter() - started,
    )


class _Writing:
    """The second pass of a restore."""

    def __init__(
        self, archive: Archive, target: Target, plan: RestorePlan, partial: bool, advance: Advance
    ) -> None:
        self._archive = archive
        self._target = target
        self._plan = plan
        self._partial = partial
        self._advance = advance
        self.records = 0
        self.lost: list[str] = []
        self._relocations: list[Relocation] = []
        self._lines: dict[int, list[Line]] = {}
        self._positions: dict[int, bytes] = {}
        is_dated = all(takes_old_timestamps(target.config, name) for name in TOPICS)
        self._newest_ms = wall_ms() if is_dated else 0

    def run(self) -> None:
        """Write all records. ``records`` and ``lost`` then have the result."""
        target = self._target
        target.mark(msgspec.msgpack.encode({"at": wall_ms()}))
        crash_point("restore.begun")
        lines = self._prepare()
        self._write((SNAPSHOTS,), {SNAPSHOTS: lines})
        crash_point("restore.snapshots_written")
        for topic in (CHECKPOINTS, INDEX):
            self._lines[topic] = target.lines(TOPICS[topic])
        self._write((CHECKPOINTS, INDEX), self._lines)
        crash_point("restore.index_written")
        self._write_positions()
        target.check_alone(self._lines[INDEX])
        if self._plan.has_routes:
            write_routes(target.config, self._archive, self._plan.partitions)
        crash_point("restore.before_end")
        target.mark(None)

    def _prepare(self) -> list[Line]:
        """Empty the events, and determine the new offsets of snapshots."""
        starts, lines = self._target.empty_events(), self._target.lines("snapshots")
        for part, start, line in zip(self._plan.partitions, starts, lines, strict=True):
            hole = line.end
            self._target.put(line, RESTORE_KEY, None, None)
            part.places.base = line.end
            self._relocations.append(Relocation(part.places.find, start, hole))
        self._target.settle()
        return lines

    def _write_positions(self) -> None:
        """Write all positions, without which readers would begin below the start of events."""
        now = wall_ms()
        for line in self._lines[INDEX]:
            before = self._positions.get(line.partition)
            value = self._relocations[line.partition].position(line.partition, before, now)
            self._target.put(line, POSITION_KEY, value, None)
            self.records += 1
        self._target.settle()

    def _write(self, topics: Collection[int], lines: dict[int, list[Line]]) -> None:
        put = {SNAPSHOTS: self._snapshot, CHECKPOINTS: self._checkpoint, INDEX: self._entry}
        for partition, found in _read_ahead(self._read(topics), _AHEAD):
            for item, value in found:
                put[item.topic](lines[item.topic][partition], item, value)
            self._advance(f"{self.records:,} records written")
        self._target.settle()

    def _read(self, topics: Collection[int]) -> Generator[tuple[int, list[tuple[Item, bytes]]]]:
        """The records of all partitions, by segments in turn, so that all brokers are busy."""
        for segments in zip_longest(*(p.segments for p in self._plan.partitions)):
            for part, picked in zip(self._plan.partitions, segments, strict=True):
                if picked is not None:
                    found = values(self._archive, [picked], topics)
                    yield part.partition, [(item, v) for item, v in found if v is not None]

    def _put(self, line: Line, item: Item, value: bytes) -> None:
        self._target.put(line, item.key, value, min(item.timestamp, self._newest_ms) or None)
        self.records += 1

    def _snapshot(self, line: Line, item: Item, value: bytes) -> None:
        if not is_chunk_key(item.key):
            # Copy an undecodable record unchanged, so that the offsets of later ones are right.
            with suppress(*VERIFICATION_ERRORS):
                value = self._relocations[line.partition].snapshot(value)
        self._put(line, item, value)

    def _checkpoint(self, line: Line, item: Item, value: bytes) -> None:
        moved: bytes | None = value
        if is_state_key(item.key):
            moved = None
            with suppress(*VERIFICATION_ERRORS):
                moved = self._relocations[line.partition].state(value)
        if moved is not None:
            self._put(line, item, moved)

    def _entry(self, line: Line, item: Item, value: bytes) -> None:
        relocation = self._relocations[line.partition]
        if item.key == POSITION_KEY:
            self._positions[line.partition] = value
            return
        if item.key.startswith((POLICY_KEY, LIFE_KEY)):
            self._put(line, item, value)
            return
        try:
            moved = relocation.entry(value)
        except VERIFICATION_ERRORS:
            if not self._partial:
                raise
            self.lost.append(item.key.decode(errors="replace"))
        else:
            self._put(line, item, moved)


RESTORE_KEY = b"!restore"
_HOLDS = "{}[{}] holds {}: restore into an empty cluster, or use another prefix"


class Line:
    """A partition that is written, with the expected offset of the next record."""

    __slots__ = ("_fail", "end", "next", "partition", "start", "topic")

    def __init__(
        self, topic: str, partition: int, start: int, fail: Callable[[Exception], None]
    ) -> None:
        self.topic = topic
        self.partition = partition
        self.start = start
        self.next = start
        """Offset of the next record to be acknowledged."""
        self.end = start
        """Offset of the next record to be written."""
        self._fail = fail

    def written(self, offset: int) -> None:
        """Check the offset of an acknowledged record."""
        if offset == self.next:
            self.next += 1
        else:
            self._fail(
                Conflict(
                    f"{self.topic}[{self.partition}]: a record was written at offset {offset} "
                    f"instead of {self.next}, because another process writes there; stop it and "
                    "run the restore again"
                )
            )


class Target:
    """The cluster that is restored into. Writes records at offsets that are known in advance.

    Without transactions only records have offsets, so consecutive records have consecutive ones.
    Checks the offset of every acknowledgement.
    """

    def __init__(self, config: Config, partitions: int) -> None:
        self.config = config
        self.partitions = partitions
        self._timeout_s = config.send_timeout.total_seconds()
        self._failure: Exception | None = None
        self._writer = open_writer(config, "restoring", linger_ms=20)
        self._survey = OffsetSurvey(config, soon_s=None)
        self._numbers = range(partitions)
        self._readers = ReaderPool(config, clients.UNDECIDED)
        self._lines: list[Line] = []

    def lines(self, topic: str) -> list[Line]:
        """All partitions of a topic, for writing at their ends."""
        name, ends = self.config.topic(topic), self._survey.upper_ends(topic, self._numbers)
        lines = [Line(name, p, ends[p], self._fail) for p in self._numbers]
        self._lines += lines
        return lines

    def put(self, line: Line, key: bytes, value: bytes | None, timestamp: int | None) -> None:
        """Write the next record of a partition. ``timestamp``: ms since 1970, None for now."""
        self._writer.put(
            line.topic, line.partition, key, value, line.written, timestamp_ms=timestamp
        )
        line.end += 1
        self._writer.check()
        if self._failure is not None:
            raise self._failure

    def settle(self) -> None:
        """Wait until all records are acknowledged at the expected offsets."""
        self._writer.settle()
        if self._failure is not None:
            raise self._failure

    def empty_events(self) -> list[int]:
        """Make all partitions of events empty, with start offsets above 0. Returns these.

        So readers see that older events were deleted, as by retention, and use snapshots.
        """
        name, lines = self.config.topic("events"), self.lines("events")
        self._check_no_events()  # after the ends were read: no acknowledged event is deleted
        for line in lines:
            if line.end == 0:
                self.put(line, RESTORE_KEY, b"", None)
        self.settle()
        ends = [line.end for line in lines]
        delete_before(self._survey.admin.client, name, dict(enumerate(ends)), self._timeout_s)
        return ends

    def read(self, topic: str, partition: int) -> list[Message]:
        """Every record of a partition, uncommitted ones included."""
        return list(self._readers.topic(topic).scan(partition))

    def check_empty(self) -> None:
        """Raise :class:`NotEmpty` if the cluster has agents or events, unless they are from an
        unfinished restore.
        """
        self._check_no_events()
        ends = self._survey.upper_ends("index", self._numbers)
        if not any(ends.values()) or self.unfinished():
            return
        for partition, end in sorted(ends.items()):
            held = {m.key() or b"" for m in self.read("index", partition)} if end else ()
            if not all(key.startswith(b"!") for key in held):
                raise NotEmpty(_HOLDS.format(self.config.topic("index"), partition, "agents"))

    def _check_no_events(self) -> None:
        firsts = self._survey.firsts("events", self._numbers)
        for partition, end in sorted(self._survey.upper_ends("events", self._numbers).items()):
            if not (count := end - firsts[partition]):
                continue
            if count > 1 or self.read("events", partition)[0].key() != RESTORE_KEY:
                raise NotEmpty(_HOLDS.format(self.config.topic("events"), partition, "events"))

    def check_alone(self, index: Sequence[Line]) -> None:
        """After the index was written: fence the compactors that read it before, such as suspended
        ones, and raise if a service or an agent has started meanwhile.
        """
        ends = self._survey.upper_ends("index", self._numbers)
        for line in index:  # a compactor writes there before it reads
            if (line.start, line.end) != (0, ends[line.partition]):
                fence_compactor(self.config, line.partition)
        self._check_no_events()
        check_no_services(self.config)

    def unfinished(self) -> bool:
        """Whether the cluster has an unfinished restore."""
        begun = [m.value() for m in self.read("checkpoints", 0) if m.key() == RESTORE_KEY]
        return bool(begun) and begun[-1] is not None

    def mark(self, value: bytes | None) -> None:
        """Mark the restore as begun, or as finished (None)."""
        self.put(self.lines("checkpoints")[0], RESTORE_KEY, value, None)
        self.settle()

    def close(self) -> None:
        """Disconnect."""
        self._writer.close()
        self._readers.close()

    def _fail(self, error: Exception) -> None:
        if self._failure is None:
            self._failure = error


class _End:
    """Follows the last item in the queue, with the error that ended the iteration, if any."""

    def __init__(self, error: BaseException | None) -> None:
        self.error = error


def _read_ahead[T](items: Generator[T], depth: int) -> Generator[T]:
    """Iterate over ``items`` in a thread, up to ``depth`` items ahead. Errors are raised here.

    Reading mostly waits for brokers; meanwhile the caller can compute.
    """
    line: queue.Queue[T | _End] = queue.Queue(depth)
    stop = SafeEvent()

    def put(item: T | _End) -> None:
        while not stop.is_set():
            try:
                line.put(item, timeout=_PUT_S)
            except queue.Full:
                continue
            return

    def run() -> None:
        error: BaseException | None = None
        try:
            with closing(items):
                for item in items:
                    put(item)
                    if stop.is_set():
                        return
        except BaseException as raised:  # noqa: BLE001 - raised again by the iterator
            error = raised
        finally:
            put(_End(error))

    thread = threading.Thread(target=run, name="headwater-read-ahead", daemon=True)
    thread.start()
    try:
        while True:
            item = line.get()
            if isinstance(item, _End):
                if item.error is not None:
                    raise item.error
                return
            yield item
    finally:
        stop.set()
        thread.join()
