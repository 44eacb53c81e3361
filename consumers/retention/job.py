"""One pass of retention over a cluster: reads the records, plans, and deletes.

Why a pass never deletes what concurrent writers need:

- It deletes only records that it has read, so none that are committed later.
- It reads each partition in this order: the compactor's position, snapshots, index, checkpoints.
  Each topic is read up to its end *after* the one before was read, including open transactions. The
  compactor commits to all of them at once. So for every snapshot that was read, the index entry and
  checkpoints of the same commit are known, too.
- A snapshot that the index no longer lists is never listed again, and a replaced chain never
  changes. So if the newest index entry does not list a snapshot, and its chain was replaced by one
  that was read, no later entry refers to it.
- A checkpoint marks the current head. So a later checkpoint never belongs to a replaced chain, and
  those of the commit that replaced it were read.
- A large change refers to older events with its parts. So events are kept for some time longer than
  the first one that is needed; writers repeat parts that they have not used after ten minutes.
- Readers use index entries and pointers that are a little old. So nothing is deleted that was
  replaced within the grace period, and brokers compact deleted records only after
  ``min.compaction.lag.ms``, another ten minutes.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace

import msgspec
from confluent_kafka import Message

from headwater.backup.pin import BackupPin
from headwater.clock import wall_ms
from headwater.config import Config
from headwater.crash import crash_point
from headwater.errors import (
    AgentNotFound,
    HeadwaterError,
    PointNotFound,
    RetryableError,
    Unprovable,
)
from headwater.log.checkpoints import is_state_key
from headwater.log.snapshots import PROOF_ERRORS
from headwater.recovery import Recovery

from .hold import Holder
from .inventory import Followed, marked
from .kafka import Broker, RetentionWriter
from .model import PartitionRecords
from .plan import (
    SNAPSHOTS,
    Deleted,
    Drop,
    Hold,
    PartitionPlan,
    RetentionPlan,
    RetentionPolicy,
    count_losses,
    make_plan,
)
from .traces import TraceRemover

log = logging.getLogger("headwater.retention")

MARKER_KEY = b"!retention"
_AT_ONCE = 500
_SAMPLE = 200
_SKEW_MS = 5_000

_NOT_RESTORABLE: tuple[type[HeadwaterError], ...] = (
    *PROOF_ERRORS,
    Unprovable,
    PointNotFound,
    AgentNotFound,
)


@dataclass(slots=True, kw_only=True)
class PassResult:
    """The result of a pass.

    ``held`` snapshots with ``held_bytes`` were written for checkpoints. ``failed`` are agent,
    checkpoint and reason if that was not possible. ``overtaken`` are partitions that are left to
    the next pass, because a new checkpoint needs a record that was to be deleted.
    """

    plan: RetentionPlan
    held: int = 0
    held_bytes: int = 0
    failed: list[tuple[str, str, str]] = field(default_factory=list)
    overtaken: list[int] = field(default_factory=list)


class Retention:
    """Deletes the records that the policy does not keep, in all partitions of a cluster.

    Holds about 400 bytes in memory for each live snapshot and each agent, so that later passes read
    only new records. Not thread-safe.
    """

    def __init__(
        self, config: Config, partitions: int, policy: RetentionPolicy | None = None
    ) -> None:
        self.policy = policy or RetentionPolicy.configured(config)
        self.config = config
        self._numbers = range(partitions)
        self._recovery = Recovery(config, partitions)
        self._broker = Broker(config)
        self._traces = TraceRemover(config, self._broker)
        self._followed = [Followed(p) for p in self._numbers]
        self._created_at: int | None = None

    @property
    def backups(self) -> list[BackupPin]:
        """The progress of the backup in each partition, as the last pass has read it."""
        return [each.backup for each in self._followed if each.backup is not None]

    def close(self) -> None:
        """Disconnect."""
        self._broker.close()
        self._recovery.close()

    def plan(self, now_ms: int, *, measure: bool = True) -> RetentionPlan:
        """Plan a pass at ``now_ms`` (milliseconds since 1970) without any change.

        With ``measure``, also read the events to be deleted, to count them by agent.
        """
        fleet = self._look(now_ms)
        return self._counted(self._planned(fleet, now_ms), fleet, measure)

    def held_bytes(self, now_ms: int) -> int:
        """About how many bytes are kept at ``now_ms`` only because the backup lacks them."""
        fleet = self._look(now_ms)
        held = self._planned(fleet, now_ms)
        free = self._planned([replace(each, backup=None) for each in fleet], now_ms)
        size = free.total.size - held.total.size
        for one, other in zip(held.partitions, free.partitions, strict=True):
            start, end = one.low_water, other.low_water
            sample = self._broker.read("events", one.partition, start, min(end, start + _SAMPLE))
            sizes = [len(message.value() or b"") for message in sample]
            size += sum(sizes) * (end - start) // max(1, len(sizes))
        return size

    def run(
        self, now_ms: int, *, measure: bool = False, stop: threading.Event | None = None
    ) -> PassResult:
        """Make a pass. It also completes one that was interrupted.

        Ends early when ``stop`` is set. Raises :class:`Fenced` if another instance has begun a
        pass, which then does the rest.
        """
        began_ms = wall_ms()
        # Before reading, because a dead predecessor's open transaction hides later records.
        writer = RetentionWriter(self.config)
        try:
            fleet = self._look(now_ms)
            done = PassResult(plan=self._planned(fleet, now_ms))
            self._write(done, fleet, now_ms, writer, stop or threading.Event())
        finally:
            writer.close()
        done.plan = self._counted(done.plan, fleet, measure)
        if stop is None or not stop.is_set():
            self._delete_events(done)
            self._remove_traces(fleet, began_ms, now_ms)
            self._report_overdue(done.plan, fleet, now_ms)
        self._broker.end_pass()
        return done

    def _remove_traces(self, fleet: list[PartitionRecords], began_ms: int, now_ms: int) -> None:
        erased = {}
        for part in fleet:
            for name, erasure in part.erasures.items():
                entry = part.index.get(name)
                is_last = entry is not None and entry.version == erasure.version
                # Records can be late, and clocks differ: without a successor, all are its own.
                erased[name] = max(erasure.at, began_ms - _SKEW_MS) if is_last else erasure.at
        self._traces.run(erased, (part.partition for part in fleet if part.erasures), now_ms)

    def _report_overdue(
        self, plan: RetentionPlan, fleet: list[PartitionRecords], now_ms: int
    ) -> None:
        due_ms = now_ms - self.policy.events_ms - 4 * self.config.erase_step_ms
        for part, records in zip(plan.partitions, fleet, strict=True):
            number, times = (
                part.partition,
                [e.at for e in records.erasures.values() if e.at < due_ms],
            )
            if (
                times
                and part.low_water < self._broker.since("events", [number], max(times))[number]
            ):
                log.error(
                    "erased content may stay for longer than erase_within: events[%d] is kept "
                    "from offset %d on for: %s", number, part.low_water, part.because,
                )  # fmt: skip

    def _planned(
        self, fleet: list[PartitionRecords], now_ms: int, cannot: frozenset[bytes] = frozenset()
    ) -> RetentionPlan:
        plan = make_plan(fleet, self.policy, now_ms, cannot)
        for part in plan.partitions:
            if part.low_water > part.events_start:
                self._keep_parts(part, now_ms)
        return plan

    def _keep_parts(self, part: PartitionPlan, now_ms: int) -> None:
        """Also keep older events that can be parts of large changes."""
        number, low_water = part.partition, part.low_water
        end = self._broker.ends("events", [number])[number]
        oldest = next(iter(self._broker.read("events", number, low_water, end)), None)
        at_ms = now_ms if oldest is None else min(now_ms, oldest.timestamp()[1])
        since = self._broker.since("events", [number], at_ms - self.policy.parts_keep_ms)[number]
        part.low_water = max(min(since, low_water), part.events_start)

    def _counted(
        self, plan: RetentionPlan, fleet: list[PartitionRecords], measure: bool
    ) -> RetentionPlan:
        parts = plan.partitions if measure else ()
        count_losses(plan, fleet, {part.partition: self._deleted(part) for part in parts})
        return plan

    def _write(
        self,
        done: PassResult,
        fleet: list[PartitionRecords],
        now_ms: int,
        writer: RetentionWriter,
        stop: threading.Event,
    ) -> None:
        holder = Holder(self._recovery, writer, self.config.node_id)
        cannot = set()
        for hold in [hold for part in done.plan.partitions for hold in part.holds]:
            if stop.is_set():
                return
            if not self._hold(holder, hold, done):
                cannot.add(hold.checkpoint.key)
        done.held_bytes = holder.size_bytes
        if cannot:
            done.plan = self._planned(fleet, now_ms, frozenset(cannot))
        crash_point("retention.held")
        sweeper = Sweeper(self._broker, writer, self.config.node_id)
        for part in done.plan.partitions:
            if stop.is_set():
                return
            try:
                seen = self._followed[part.partition].next_offsets["checkpoints"]
                sweeper.sweep(part.partition, part.drops, seen)
            except Overtaken as error:
                log.info("partition %d: postponed to the next pass: %s", part.partition, error)
                done.overtaken.append(part.partition)

    @staticmethod
    def _hold(holder: Holder, hold: Hold, done: PassResult) -> bool:
        checkpoint = hold.checkpoint
        try:
            holder.hold(hold)
        except _NOT_RESTORABLE as error:
            log.error(
                "no snapshot for checkpoint %r of agent %r, keeping the records that it needs: %s",
                checkpoint.checkpoint_id, checkpoint.agent_id, error,
            )  # fmt: skip
            done.failed.append((checkpoint.agent_id, checkpoint.checkpoint_id, str(error)))
            return False
        done.held += 1
        return True

    def _delete_events(self, done: PassResult) -> None:
        # Last, because the snapshots that replace these events must be committed before.
        crash_point("retention.before_delete_records")
        self._broker.delete_events(
            {
                part.partition: part.low_water
                for part in done.plan.partitions
                if part.low_water > part.events_start and part.partition not in done.overtaken
            }
        )
        crash_point("retention.after_delete_records")

    def _look(self, now_ms: int) -> list[PartitionRecords]:
        created_at = self._broker.created_at()
        if created_at != self._created_at:  # of another cluster, as after a restore
            self._created_at = created_at
            self._followed = [Followed(p) for p in self._numbers]
        self._read("index", Followed.take_index)
        self._read("snapshots", Followed.take_snapshot)
        self._read("index", Followed.take_index)
        self._read("checkpoints", Followed.take_checkpoint)
        starts = self._broker.starts("events", self._numbers)
        young = self._broker.since("events", self._numbers, now_ms - self.policy.events_ms)
        return [
            PartitionRecords(
                partition=each.partition,
                snapshots=each.snapshots,
                chunks=each.chunks,
                index=each.index(),
                checkpoints=each.checkpoints,
                states=each.states,
                erasures=each.erasures,
                policies=each.policies,
                position=each.position,
                events_start=starts[each.partition],
                young=young[each.partition],
                backup=each.backup,
            )
            for each in self._followed
        ]

    def _read(self, topic: str, take: Callable[[Followed, Message], None]) -> None:
        ends = self._broker.ends(topic, self._numbers)
        for each in self._followed:
            end = ends[each.partition]
            start = each.next_offsets.get(topic)
            for message in self._broker.read(topic, each.partition, start, end):
                take(each, message)
            each.next_offsets[topic] = max(end, start or 0)

    def _deleted(self, part: PartitionPlan) -> dict[str, Deleted]:
        found: dict[str, list[int]] = {}
        if part.low_water > part.events_start:
            for message in self._events(part):
                key = (message.key() or b"").decode(errors="replace")
                sums = found.setdefault(key, [0, 0, 0])
                sums[0] += 1
                sums[1] += len(message.key() or b"") + len(message.value() or b"")
                sums[2] = message.offset() or 0
        return {
            name: Deleted(records=records, size=size, last=last)
            for name, (records, size, last) in found.items()
        }

    def _events(self, part: PartitionPlan) -> Iterable[Message]:
        return self._broker.read("events", part.partition, part.events_start, part.low_water)


class Overtaken(RetryableError):
    """A new checkpoint needs a record that was about to be deleted. The next pass keeps it."""


class Sweeper:
    """Writes the tombstones of a plan.

    Each transaction first writes its tombstones, and then reads the checkpoints that were made
    since the plan. It commits only if none needs a deleted record. So a writer can rely on a record
    if it first writes its reference and then finds no tombstone, not even an uncommitted one: both
    write before they read, so at least one of them sees the other.
    """

    def __init__(self, broker: Broker, writer: RetentionWriter, node_id: str) -> None:
        self._broker = broker
        self._writer = writer
        self._node_id = node_id

    def sweep(self, partition: int, drops: Sequence[Drop], seen: int) -> None:
        """Write the tombstones of one partition. The plan includes checkpoints up to offset
        ``seen``.

        Raises :class:`Overtaken` if a later one needs one of the records.
        """
        for start in range(0, len(drops), _AT_ONCE):
            self._sweep(partition, drops[start : start + _AT_ONCE], seen)

    def _sweep(self, partition: int, drops: Sequence[Drop], seen: int) -> None:
        ours: list[int] = []
        with self._writer.transaction():
            for drop in drops:
                for key in drop.keys:
                    self._writer.put(drop.topic, partition, key, None)
            # Read up to this record, because a leader can report an old end offset.
            self._writer.put("checkpoints", partition, MARKER_KEY, self._marker(), ours.append)
            self._writer.settle()
            crash_point("retention.tombstones_written")
            self._check_checkpoints(partition, drops, seen, ours[0])
            crash_point("retention.before_commit")
        crash_point("retention.after_commit")

    def _marker(self) -> bytes:
        at = wall_ms()
        return msgspec.msgpack.encode({"node_id": self._node_id, "at": at})

    def _check_checkpoints(
        self, partition: int, drops: Sequence[Drop], seen: int, until: int
    ) -> None:
        newest: dict[str, int] = {}
        keys: set[bytes] = set()
        for drop in drops:
            keys.update(drop.keys)
            if drop.topic == SNAPSHOTS:
                newest[drop.agent_id] = max(drop.version, newest.get(drop.agent_id, 0))
        for message in self._broker.read("checkpoints", partition, seen, until, decided=False):
            key, value = message.key() or b"", message.value()
            if value is None or key.startswith(b"!") or is_state_key(key):
                continue  # written by retention itself, or a backup's progress
            if key in keys:
                raise Overtaken("a checkpoint due for deletion was created again")
            found = marked(message, key, value)
            if found.version <= newest.get(found.agent_id, -1):
                raise Overtaken(f"agent {found.agent_id!r} has a new checkpoint of an old version")
