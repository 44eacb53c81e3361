"""Runs the backup until a signal stops it."""

from __future__ import annotations

import json
import sys
import threading
from contextlib import ExitStack
from datetime import timedelta

from headwater.backup.archive import SEGMENT_BYTES
from headwater.config import Config
from headwater.errors import RetryableError
from headwater.fleet.records import ProcessRole
from headwater.process.endpoint import Monitor
from headwater.process.program import serve
from headwater.tiers import open_tier

from .copier import HOLD
from .job import INTERVAL, Backup, check_hold, failing, to_json, yield_to_others


def run(
    config: Config,
    to: str,
    *,
    interval: timedelta = INTERVAL,
    segment_bytes: int = SEGMENT_BYTES,
    replica: str | None = None,
    hold: timedelta = HOLD,
    json_stats: bool = False,
    stop: threading.Event | None = None,
) -> None:
    """Back up to the tier at ``to`` until SIGTERM or SIGINT; finish the current copy first.

    Retention waits for it as long as ``hold`` after a stop. Also writes each agent's newest full
    snapshot to the tier at ``replica``, if given. With ``json_stats`` the last line on stdout is a
    JSON object with statistics. Raises Headwater's errors that no retry can resolve.
    """
    if stop is None:  # a thread of low priority would hold up others with the interpreter's lock
        yield_to_others()
    check_hold(hold)
    monitor = Monitor(config, ProcessRole.BACKUP)

    failed_starts = 0

    def watch(backup: Backup) -> None:
        nonlocal failed_starts
        failed_starts = 0
        monitor.watch(backup)
        monitor.conditions = backup.conditions

    def work(stop: threading.Event) -> None:
        nonlocal failed_starts
        try:
            copy(stop)
        except RetryableError as error:
            failed_starts, why = failed_starts + 1, str(error)
            monitor.problem = lambda: why
            if failed_starts > 1:
                monitor.conditions = lambda: failing(why)
            raise

    def copy(stop: threading.Event) -> None:
        with ExitStack() as stack:
            backup = Backup(
                config,
                stack.enter_context(open_tier(to, config)),
                interval=interval,
                segment_bytes=segment_bytes,
                replica=None
                if replica is None
                else stack.enter_context(open_tier(replica, config)),
                hold=hold,
            )
            backup.run(stop, lambda: watch(backup))
        if json_stats:
            sys.stdout.write(json.dumps(to_json(backup.stats())) + "\n")

    serve(config, ProcessRole.BACKUP, work, monitor, stop)
