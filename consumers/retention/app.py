"""Runs retention: a pass every few minutes, until a signal stops it."""

from __future__ import annotations

import logging
import threading
import time
from dataclasses import replace
from datetime import timedelta

from headwater.concurrency.clock import wall_ms
from headwater.config import Config
from headwater.errors import ConfigError, Fenced, HeadwaterError, RetryableError
from headwater.fleet.clients import FleetProducer
from headwater.fleet.failures.audit import audit
from headwater.fleet.records import ProcessRole
from headwater.kafka.health.broker_clock import deletion_time_ms
from headwater.kafka.topics.setup import connect_fleet
from headwater.process.endpoint import Monitor
from headwater.process.program import serve

from .backup_expiry import BackupExpiry
from .cache import cache_path
from .expiry_share import ExpiryShare
from .job import PassResult, Retention
from .monitoring import RetentionMetrics
from .plan import RetentionPolicy

log = logging.getLogger("headwater.retention")

INTERVAL = timedelta(minutes=5)
_RETRY = timedelta(seconds=30)
_LISTED = 100
"""Deleted checkpoints that an audit record lists."""


def run(
    config: Config,
    *,
    policy: RetentionPolicy | None = None,
    interval: timedelta = INTERVAL,
    grace: timedelta | None = None,
    stop: threading.Event | None = None,
) -> None:
    """Make a pass now and after each ``interval``, until SIGTERM or SIGINT.

    Logs a failed pass, and continues with the next one. Raises :class:`ConfigError` for invalid
    settings and topics. ``grace`` replaces that of the policy.
    """
    step = timedelta(milliseconds=config.erase_step_ms)
    keep = min(config.finished_keep or step, config.idle_keep or step)
    interval = min(interval, step / 2, max(keep, timedelta(seconds=1)))
    if grace is not None:
        policy = replace(policy or RetentionPolicy.configured(config), grace=min(grace, step))
    share = ExpiryShare(config)
    monitor, passes = Monitor(config, ProcessRole.RETENTION, share.headers), RetentionMetrics(share)
    monitor.conditions = passes.conditions

    def work(stop: threading.Event) -> None:
        retention = Retention(
            config, connect_fleet(config), policy, cache=cache_path(config), share=share
        )
        try:
            log.info("retention %s started: a pass every %s", config.node_id, interval)
            monitor.watch(passes)
            follow(retention, BackupExpiry(config), interval, stop, passes)
        finally:
            retention.close()

    serve(config, ProcessRole.RETENTION, work, monitor, stop)


def follow(
    retention: Retention,
    expiry: BackupExpiry,
    interval: timedelta,
    stop: threading.Event,
    passes: RetentionMetrics | None = None,
) -> None:
    """Make passes, and expire agents between them, until ``stop`` is set."""
    passes = passes or RetentionMetrics()
    while not stop.is_set():
        pause = interval
        try:
            done = retention.run(deletion_time_ms(retention.config), stop=stop)
            report(done)
            passes.succeeded(done.plan.total.size, retention.backups, wall_ms())
            record_pass(retention.config, done, f"retention:{retention.config.node_id}")
            if stop.is_set():  # the backup's progress may not have been read
                return
            expiry.update(retention.backups, wall_ms())
        except ConfigError:
            raise
        except Fenced as error:
            log.info("retention pass ended, because another instance began one: %s", error)
        except HeadwaterError as error:
            if isinstance(error, RetryableError):  # it is not ready until a pass succeeds
                pause = min(interval, _RETRY)
            log.warning("retention pass failed, next one in %s: %s", pause, error)
            passes.failed(error)
        _expire_for(pause.total_seconds(), retention, stop)


def _expire_for(left_s: float, retention: Retention, stop: threading.Event) -> None:
    """Until the next pass, however the last one has ended. A backlog leaves no pause."""
    while not stop.is_set():
        began_s, every = time.monotonic(), INTERVAL
        try:
            retention.expire(deletion_time_ms(retention.config), stop)
        except ConfigError:
            raise
        except HeadwaterError as error:
            every = _RETRY if isinstance(error, RetryableError) else INTERVAL
            log.warning("expiry failed, and is tried again: %s", error)
        took_s = time.monotonic() - began_s
        round_s = max(took_s, min(left_s, every.total_seconds()))
        stop.wait(round_s - took_s)
        if (left_s := left_s - round_s) <= 0:
            return


def record_pass(config: Config, done: PassResult, by: str, reason: str = "") -> None:
    """Write to the audit what a pass deleted, if it deleted anything, and wait until it is there.

    ``by`` is the actor, ``reason`` why a person asked for it.
    """
    total = done.plan.total
    moved = {p.partition: p.low_water for p in done.plan.partitions if p.low_water > p.events_start}
    if not (total.records or moved):
        return
    detail = {
        **total.to_json(),
        "checkpoints_lost": total.checkpoints[:_LISTED],
        "events_start": {str(partition): offset for partition, offset in moved.items()},
        "kept_for": done.plan.reasons,
    }
    sender = FleetProducer(config)
    try:
        sent = audit(
            sender, by, "pruned", "fleet",
            message=f"deleted {total.records} records, and the oldest events of {len(moved)} "
            "partitions, which the retention policy no longer keeps",
            detail=detail, reason=reason,
        )  # fmt: skip
        sender.settle(sent)
    finally:
        sender.close()


def report(done: PassResult) -> None:
    """Log what a pass did, if it did anything."""
    plan, total = done.plan, done.plan.total
    if total.records or done.held:
        log.info(
            "%d records (%d bytes) deleted, %d snapshots written for checkpoints",
            total.records, total.size, done.held,
        )  # fmt: skip
    for name in plan.overdue:
        log.warning("events of agent %r are kept, because one of its checkpoints needs them", name)
