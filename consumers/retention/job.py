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
- An agent whose checkpoint needs events stays due, so every pass includes it.
"""

from __future__ import annotations

import logging
import threading
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

import msgspec
from confluent_kafka import Message

from headwater.backup.pin import BackupPin
from headwater.concurrency.clock import wall_ms
from headwater.config import Config
from headwater.diagnostics.crash_points import crash_point
from headwater.encryption import keyring_of
from headwater.errors import (
    AgentNotFound,
    HeadwaterError,
    PointNotFound,
    RetryableError,
    Unprovable,
)
from headwater.kafka.health.broker_clock import check_clock
from headwater.kafka.offsets import offset_of
from headwater.kafka.produce.writer import TransactionalWriter
from headwater.kafka.topics import setup
from headwater.log.checkpoints import is_state_key
from headwater.log.snapshots.integrity import VERIFICATION_ERRORS
from headwater.recovery import Recovery

from .agent_expiry import ExpiryRounds
from .cache import RetentionCache
from .due import ExpiryPolicy
from .erasure_traces import TraceRemover
from .expiry_share import ExpiryShare
from .hold import Holder
from .inventory import (
    Followed,
    InventoryUpdate,
    checkpoint_update,
    index_update,
    marked,
    snapshot_update,
)
from .kafka import RetentionClient, take_over_retention
from .live_records import PartitionRecords
from .plan import (
    SNAPSHOTS,
    AgentLosses,
    Deleted,
    Drop,
    Hold,
    PartitionPlan,
    RetentionPlan,
    RetentionPolicy,
    count_losses,
    make_plan,
)

log = logging.getLogger("headwater.retention")

MARKER_KEY = b"!retention"
_AT_ONCE = 500
_SAMPLE = 200
_SKEW_MS = 5_000
_KAFKAS_TOMBSTONES_MS = 86_400_000
_ROUND = 2_000
"""Agents with work that are planned together, which bounds the memory for a backlog."""
_UPDATES = {"index": index_update, "snapshots": snapshot_update, "checkpoints": checkpoint_update}

_NOT_RESTORABLE: tuple[type[HeadwaterError], ...] = (
    *VERIFICATION_ERRORS,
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

    def add(self, later: PassResult) -> None:
        """Include a further round of the pass. To bound the size, its plan's drops and holds are
        left out, and its agents' losses are summed under the empty id.
        """
        self.held += later.held
        self.held_bytes += later.held_bytes
        self.failed += later.failed
        self.overtaken = sorted({*self.overtaken, *later.overtaken})
        plan = self.plan
        for part, other in zip(plan.partitions, later.plan.partitions, strict=True):
            if other.low_water < part.low_water:
                part.low_water, part.because = other.low_water, other.because
        plan.overdue += later.plan.overdue
        plan.reasons = dict(Counter(plan.reasons) + Counter(later.plan.reasons))
        others, total = plan.agents.setdefault("", AgentLosses()), later.plan.total
        others.records += total.records
        others.size += total.size
        others.points += total.points
        others.checkpoints = (others.checkpoints + total.checkpoints)[:_ROUND]


class _Stopping(Exception):
    """The pass ends early."""


def _check(stop: threading.Event | None) -> None:
    if stop is not None and stop.is_set():
        raise _Stopping


@dataclass(frozen=True, slots=True)
class _CachedErasures:
    """The cache as `Erased`, for a pass that began at ``began_ms``."""

    cache: RetentionCache
    recovery: Recovery
    began_ms: int

    def get(self, agent_id: str, default: int, /) -> int:
        agent = self.cache.agent(agent_id.encode(), self.recovery.partition_of(agent_id))
        erasure, entry = agent.erasures.get(agent_id), agent.index.get(agent_id)
        if erasure is None:
            return default
        is_last = entry is not None and entry.version == erasure.version
        # Records can be late, and clocks differ: without a successor, all are its own.
        return max(erasure.at, self.began_ms - _SKEW_MS) if is_last else erasure.at


class Retention:
    """Deletes the records that the policy does not keep, in all partitions of a cluster.

    Keeps what it has read in the file ``cache``, or else in a temporary one, so that later passes
    read only new records, and plan only agents that have changed or are due. With a ``share``, it
    expires agents only in the partitions of that. Not thread-safe.
    """

    def __init__(
        self,
        config: Config,
        partitions: int,
        policy: RetentionPolicy | None = None,
        *,
        cache: Path | None = None,
        share: ExpiryShare | None = None,
    ) -> None:
        self.policy = policy or RetentionPolicy.configured(config)
        self.config = config
        self._numbers = range(partitions)
        self._recovery = Recovery(config, partitions)
        self._broker = RetentionClient(config)
        self._traces = TraceRemover(config, self._broker)
        self._cache = RetentionCache(cache, keyring_of(config))
        self._expiry = ExpiryPolicy(finished=config.finished_keep, idle=config.idle_keep)
        self._share = share
        own = partial(share.partitions, self._broker) if share else range
        self._expiries = ExpiryRounds(
            config, self._cache, share or ExpiryShare(config), partial(own, partitions)
        )

    @property
    def backups(self) -> list[BackupPin]:
        """The progress of the backup in each partition, as the last pass has read it."""
        return [each.backup for each in self._cache.header.partitions if each.backup is not None]

    def close(self) -> None:
        """Disconnect."""
        self._expiries.close()
        self._cache.close()
        self._broker.close()
        self._recovery.close()

    def plan(self, now_ms: int, *, measure: bool = True) -> RetentionPlan:
        """Plan a pass at ``now_ms`` (milliseconds since 1970) without any change.

        With ``measure``, also read the events to be deleted, to count them by agent.
        """

        def work() -> RetentionPlan:
            (fleet,) = self._rounds(now_ms)
            return self._with_all_reasons(
                self._counted(self._planned(fleet, now_ms), fleet, measure)
            )

        return self._cache.using(work)

    def held_bytes(self, now_ms: int) -> int:
        """About how many bytes are kept at ``now_ms`` only because the backup lacks them."""
        (fleet,) = self._cache.using(lambda: list(self._rounds(now_ms, with_backup=False)))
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
        pass, which then does the rest. Only with ``measure`` does the result list every agent of a
        large backlog.
        """
        check_clock(self.config)
        with self._share.making_pass(self._broker) if self._share else nullcontext():
            return self._cache.using(partial(self._run, now_ms, measure, stop or threading.Event()))

    def expire(self, now_ms: int, stop: threading.Event | None = None) -> int:
        """Erase the agents that have expired at ``now_ms``; their number, without belongings."""

        def work() -> int:
            self._validate()
            self._follow(stop)
            for _ in self._cache.review(self.policy, self._expiry, now_ms):
                _check(stop)
            is_current = self._expiry.idle is not None and self._is_compacted()
            expired = self._expiries.run(now_ms, stop, with_idle=is_current)
            self._broker.end_pass()
            return expired

        if self._expiry != ExpiryPolicy():
            check_clock(self.config)
            with suppress(_Stopping):
                return self._cache.using(work)
        return 0

    def _is_compacted(self) -> bool:
        """Whether what was read includes all but the newest events, and so their attachments."""
        before_ms = wall_ms() - int(self.config.max_compactor_lag.total_seconds() * 1000)
        starts = self._broker.offsets.firsts("events", self._numbers)
        for number, end in self._broker.offsets.since("events", self._numbers, before_ms).items():
            start = max(self._cache.header.partitions[number].position, starts[number])
            if next(self._broker.read("events", number, start, end), None) is not None:
                log.warning("idle agents do not expire while events[%d] is not compacted", number)
                return False
        return True

    def _run(self, now_ms: int, measure: bool, stop: threading.Event) -> PassResult:
        began_ms, done = wall_ms(), None
        # Before reading, because a dead predecessor's open transaction hides later records.
        writer = take_over_retention(self.config)
        try:
            for fleet in self._rounds(now_ms, bounded=not measure, stop=stop):
                result = PassResult(plan=self._planned(fleet, now_ms))
                self._write(result, fleet, now_ms, writer, stop)
                self._counted(result.plan, fleet, measure)
                if done is None:
                    done = result
                else:
                    done.add(result)
        except _Stopping:
            pass
        finally:
            writer.close()
        done = done or PassResult(plan=RetentionPlan(partitions=[]))
        self._with_all_reasons(done.plan)
        if not stop.is_set():
            self._delete_events(done)
            self._complete_erasures(done, began_ms, now_ms)
        self._broker.end_pass()
        return done

    def _with_all_reasons(self, plan: RetentionPlan) -> RetentionPlan:
        plan.reasons = dict(Counter(plan.reasons) + Counter(self._cache.header.reasons))
        return plan

    def _complete_erasures(self, done: PassResult, began_ms: int, now_ms: int) -> None:
        """Remove traces and the text of closed letters, report erasures whose events are overdue,
        and end the work on others.
        """
        check_clock(self.config)  # the traces' age is by the present, and a pass can be long
        cache = self._cache
        numbers = [p for p in self._numbers if cache.header.partitions[p].has_erasures]
        erased = _CachedErasures(cache, self._recovery, began_ms) if cache.has_erasures() else None
        is_traced = self._traces.run(erased, numbers, now_ms)
        due_ms = now_ms - self.policy.events_ms - 4 * self.config.erase_step_ms
        for number in numbers:
            part, at = done.plan.partitions[number], cache.last_erasure(number, due_ms)
            if at is None:
                continue
            if part.low_water < self._broker.events_since([number], at)[number]:
                log.error(
                    "erased content may stay for longer than erase_within: events[%d] is kept "
                    "from offset %d on for: %s", number, part.low_water, part.because,
                )  # fmt: skip
            elif is_traced:
                cache.complete_erasures(number, due_ms)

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
        end = self._broker.offsets.upper_ends("events", [number])[number]
        oldest = next(iter(self._broker.read("events", number, low_water, end)), None)
        at_ms = now_ms if oldest is None else min(now_ms, oldest.timestamp()[1])
        since = self._broker.events_since([number], at_ms - self.policy.parts_keep_ms)
        part.low_water = max(min(since[number], low_water), part.events_start)

    def _counted(
        self, plan: RetentionPlan, fleet: list[PartitionRecords], measure: bool
    ) -> RetentionPlan:
        parts = plan.partitions if measure else ()
        deleted = {part.partition: self._deleted(part) for part in parts}
        fleet = [self._including(each, deleted.get(each.partition, ())) for each in fleet]
        count_losses(plan, fleet, deleted)
        return plan

    def _including(self, records: PartitionRecords, names: Iterable[str]) -> PartitionRecords:
        """With the entries and snapshots of further agents."""
        index, snapshots = dict(records.index), dict(records.snapshots)
        for name in names:
            agent = self._cache.agent(name.encode(), records.partition)
            index |= agent.index
            snapshots |= agent.snapshots
        return replace(records, index=index, snapshots=snapshots)

    def _write(
        self,
        done: PassResult,
        fleet: list[PartitionRecords],
        now_ms: int,
        writer: TransactionalWriter,
        stop: threading.Event,
    ) -> None:
        self._recovery.guard.check(now=True)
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
        sweeper = Sweeper(self._broker, writer, self.config)
        for part in done.plan.partitions:
            if stop.is_set():
                return
            try:
                seen = self._cache.header.partitions[part.partition].next_offsets["checkpoints"]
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
        self._recovery.guard.check(now=True)
        self._broker.delete_events(
            {
                part.partition: part.low_water
                for part in done.plan.partitions
                if part.low_water > part.events_start and part.partition not in done.overtaken
            }
        )
        crash_point("retention.after_delete_records")

    def _rounds(
        self,
        now_ms: int,
        *,
        bounded: bool = False,
        with_backup: bool = True,
        stop: threading.Event | None = None,
    ) -> Iterator[list[PartitionRecords]]:
        """The records of the agents with work: all at once, or if ``bounded`` in rounds. Only a
        bounded pass forgets deleted agents, whose lost versions the others count.
        """
        self._validate()
        self._follow(stop)
        starts = self._broker.offsets.firsts("events", self._numbers)
        young = self._broker.events_since(self._numbers, now_ms - self.policy.events_ms)

        def fleet(work: list[tuple[int, Followed]]) -> list[PartitionRecords]:
            progress = self._cache.header.partitions
            parts = [Followed(position=each.position, backup=each.backup) for each in progress]
            for number, agent in work:
                parts[number].add(agent)
            return [parts[p].records(p, starts[p], young[p]) for p in self._numbers]

        work: list[tuple[int, Followed]] = []
        for batch in self._cache.review(
            self.policy, self._expiry, now_ms, with_backup=with_backup, forgets=bounded
        ):
            _check(stop)
            work += batch
            if bounded and len(work) >= _ROUND:
                yield fleet(work)
                work = []
                self._follow(stop)  # or each sweep would read the tombstones of all rounds
        yield fleet(work)

    def _validate(self) -> None:
        """Empty the cache if it is of other topics, or may have missed a tombstone."""
        self._recovery.check_position.afresh(self._numbers)
        source = self._broker.identity(_UPDATES, self._numbers)
        stale_ms = _tombstones_ms(self.config) // 2
        for topic in _UPDATES:
            ends = self._broker.offsets.upper_ends(topic, self._numbers)
            for number, each in zip(self._numbers, self._cache.header.partitions, strict=False):
                if ends[number] < each.next_offsets.get(topic, 0):  # the log was truncated
                    stale_ms = 0
        self._cache.validate(source, len(self._numbers), wall_ms(), stale_ms)

    def _follow(self, stop: threading.Event | None) -> None:
        began_ms = wall_ms()
        for topic in ("index", "snapshots", "index", "checkpoints"):
            ends = self._broker.offsets.upper_ends(topic, self._numbers)
            for number in self._numbers:
                self._cache.append(topic, number, self._read(topic, number, ends[number], stop))
        self._cache.apply(began_ms, partial(_check, stop))

    def _read(
        self, topic: str, number: int, end: int, stop: threading.Event | None
    ) -> Iterator[tuple[int, InventoryUpdate | None]]:
        start = self._cache.header.partitions[number].next_offsets.get(topic)
        if start is None or start < end:
            for message in self._broker.read(topic, number, start, end):
                _check(stop)
                yield offset_of(message) + 1, _UPDATES[topic](message)
            yield end, None

    def _deleted(self, part: PartitionPlan) -> dict[str, Deleted]:
        found: dict[str, list[int]] = {}
        if part.low_water > part.events_start:
            for message in self._events(part):
                key = (message.key() or b"").decode(errors="replace")
                sums = found.setdefault(key, [0, 0, 0])
                sums[0] += 1
                sums[1] += len(message.key() or b"") + len(message.value() or b"")
                sums[2] = offset_of(message)
        return {
            name: Deleted(records=records, size=size, last=last)
            for name, (records, size, last) in found.items()
        }

    def _events(self, part: PartitionPlan) -> Iterable[Message]:
        return self._broker.read("events", part.partition, part.events_start, part.low_water)


def _tombstones_ms(config: Config) -> int:
    """How long the brokers keep the tombstones of the followed topics."""
    specs = setup.INDEX, setup.SNAPSHOTS, setup.CHECKPOINTS
    settings = (each for spec in specs for each in setup.settings_of(config, spec, 1))
    values = [each.value for each in settings if each.key == "delete.retention.ms"]
    return min((int(value) for value in values if value.isdecimal()), default=_KAFKAS_TOMBSTONES_MS)


class Overtaken(RetryableError):
    """A new checkpoint needs a record that was about to be deleted. The next pass keeps it."""


class Sweeper:
    """Writes the tombstones of a plan.

    Each transaction first writes its tombstones, and then reads the checkpoints that were made
    since the plan. It commits only if none needs a deleted record. So a writer can rely on a record
    if it first writes its reference and then finds no tombstone, not even an uncommitted one: both
    write before they read, so at least one of them sees the other.
    """

    def __init__(
        self, broker: RetentionClient, writer: TransactionalWriter, config: Config
    ) -> None:
        self._broker = broker
        self._writer = writer
        self._config = config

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
                    self._writer.put(self._config.topic(drop.topic), partition, key, None)
            # Read up to this record, because a leader can report an old end offset.
            topic = self._config.topic("checkpoints")
            self._writer.put(topic, partition, MARKER_KEY, self._marker(), ours.append)
            self._writer.settle()
            crash_point("retention.tombstones_written")
            self._check_checkpoints(partition, drops, seen, ours[0])
            crash_point("retention.before_commit")
        crash_point("retention.after_commit")

    def _marker(self) -> bytes:
        at = wall_ms()
        return msgspec.msgpack.encode({"node_id": self._config.node_id, "at": at})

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
