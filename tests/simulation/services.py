"""What runs beside the clients: compactors, the retention job, and the brokers' log cleaner."""

from __future__ import annotations

import threading
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING

import consumers.backup.copier
import consumers.backup.job
import headwater.fleet.routes.directory
import headwater.log.snapshots.index_pages
import headwater.log.snapshots.life_table
import headwater.node.ownership.sleepers
import headwater.producer.publish.large_patches
import headwater.recovery.index
import streams.snapshots.caches
import streams.snapshots.index.page_writer
import streams.snapshots.routes.spare_routes
from consumers.backup import Backup
from consumers.retention import Retention, RetentionPolicy
from headwater.config.checkpoint_policy import CheckpointPolicies, CheckpointPolicy
from headwater.errors import HeadwaterError
from headwater.fleet.records import ProcessRole
from headwater.kafka.health.broker_clock import deletion_time_ms
from headwater.process.program import heartbeats_of
from headwater.tiers import memory, open_tier
from streams.snapshots import Compactor, Timing
from tests.simulation import kernel
from tests.simulation.broker import cluster as brokers

if TYPE_CHECKING:
    from tests.simulation.world import World

_KEPT = CheckpointPolicy(
    interval=timedelta(seconds=10),
    keep=timedelta(hours=1),
    max_kept=1000,
    compress_after=timedelta(seconds=1),
)
CHECKPOINTS = CheckpointPolicies(
    default=_KEPT,
    by_pattern={
        "agent-1": replace(_KEPT, trigger="step", every_steps=30, compression="gzip"),
        "fork-*": replace(_KEPT, enabled=False),
    },
)
HISTORY_S = 2.0
"""Seconds instead of days; the order of the periods is that of the defaults."""
POLICY = RetentionPolicy(
    history=timedelta(seconds=HISTORY_S),
    grace=timedelta(seconds=0.5),
    checkpoints=CHECKPOINTS,
    listed=2,
    parts_keep=timedelta(0),
)
PARTS_KEEP = timedelta(seconds=20)
"""Where changes are larger than a record."""
headwater.producer.publish.large_patches.LONGEST_S = 2.0
streams.snapshots.index.page_writer.TAIL, streams.snapshots.index.page_writer.MOST_ROWS = (
    40,
    (2, 4, 8),
)
headwater.log.snapshots.index_pages.ROWS_A_PAGE, headwater.recovery.index.FOLLOWED_ENTRIES = 4, 2
(
    streams.snapshots.index.page_writer.MOST_LISTED,
    streams.snapshots.index.page_writer.LIST_PAGE_BYTES,
) = (4, 8), 40
headwater.recovery.index._SMALL = streams.snapshots.index.page_writer.TAIL
streams.snapshots.caches.AGENT_BYTES = streams.snapshots.caches.CACHE_BYTES // 6  # two are kept
headwater.fleet.routes.directory._RECENT = 4
streams.snapshots.routes.spare_routes.MOST_KEPT = 1
headwater.log.snapshots.life_table.WAKE_AHEAD_MS, headwater.node.ownership.sleepers._SHORTEST_S = (
    200,
    0.4,
)
BACKUP = "backup"
BACKUP_INTERVAL = timedelta(seconds=1)
BACKUP_HOLD = timedelta(seconds=10)
"""How long retention waits for a backup that has stopped."""
consumers.backup.job.LEAST_HOLD = BACKUP_HOLD
COMPACTION_LAG_MS = 10_000
consumers.backup.copier._TOMBSTONES_MS = COMPACTION_LAG_MS // 2
COMPACTED = ("snapshots", "index", "checkpoints")


def beating(world: World, name: str, role: ProcessRole) -> AbstractContextManager[object]:
    """The heartbeats of a service, which only detectors need, and nodes whose agents sleep."""
    has_sleepers = world.scenario.has("sleep") or world.scenario.has("backlog")
    is_waker = role is ProcessRole.COMPACTOR and has_sleepers
    is_needed = is_waker or world.scenario.has("nodes") or world.scenario.has("silence")
    return heartbeats_of(world.config(name), role) if is_needed else nullcontext()


def run_compactor(world: World, name: str) -> None:
    """A compactor with a supervisor."""
    while True:
        # Most seeds have frequent commits, for faults to strike within them.
        timing = Timing(commit_s=None if world.scenario.seed % 3 == 0 else 0.25)
        compactor = Compactor(world.config(name), timing=timing)
        world.compactors[name] = compactor
        try:
            with beating(world, name, ProcessRole.COMPACTOR):
                compactor.run(threading.Event())
        except HeadwaterError as error:
            world.check_error(name, error)
            world.say(name, f"the compactor ended: {type(error).__name__}: {error}")
            kernel.sim.sleep(1)


def run_retention(world: World, name: str) -> None:
    """The retention job, pass after pass."""
    policy = replace(POLICY, parts_keep=PARTS_KEEP) if world.scenario.has("large") else POLICY
    job = Retention(world.config(name), world.scenario.partitions, policy)
    while True:
        try:
            done = job.run(deletion_time_ms(job.config))
            if done.plan.total.records:
                world.say(name, f"deleted {done.plan.total.records} records")
        except HeadwaterError as error:
            world.check_error(name, error)
            world.say(name, f"the pass ended: {type(error).__name__}: {str(error)[:100]}")
        kernel.sim.sleep(1 + 2 * kernel.sim.rnd())


def run_backup(world: World, name: str) -> None:
    """A backup with a supervisor."""
    while True:
        try:
            tier = open_tier(f"memory:{BACKUP}")
            backup = Backup(world.config(name), tier, interval=BACKUP_INTERVAL, hold=BACKUP_HOLD)
            with beating(world, name, ProcessRole.BACKUP):
                backup.run(threading.Event())
        except HeadwaterError as error:
            world.check_error(name, error)
            world.say(name, f"the backup ended: {type(error).__name__}: {str(error)[:100]}")
        kernel.sim.sleep(1)


def keep_backup(name: str) -> None:
    """Copy the backup as it is at this moment."""
    memory._named[name] = dict(memory._named.get(BACKUP, {}))


def clean_logs(world: World) -> None:
    """The brokers compact their logs, now and then."""
    for name in COMPACTED:
        for partition in brokers.cluster.topics.get(world.topic(name), ()):
            if kernel.sim.rnd() < 0.3:
                partition.roll()
                partition.compact(int(kernel.wall() * 1000), COMPACTION_LAG_MS, COMPACTION_LAG_MS)
    kernel.sim.after(1.0, clean_logs, world)
