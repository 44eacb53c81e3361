"""Restarts the worker of insights after an exit or a hang. A worker that hangs is killed, since a
Faust worker may ignore SIGTERM for minutes after an error.
"""

from __future__ import annotations

import logging
import os
import sys
import tempfile
import threading
from collections.abc import Mapping
from functools import partial
from pathlib import Path

import headwater
from headwater.config import Config
from headwater.diagnostics.text import install_hint
from headwater.errors import ConfigError
from headwater.fleet.records import ProcessRole
from headwater.kafka.topics.setup import connect_fleet
from headwater.process.endpoint import Monitor
from headwater.process.program import heartbeats_of, log_start, outlast, stop_on_signal
from headwater.process.services import is_installed
from headwater.process.supervise import LivenessTimeouts, Supervisor

from .windows import Windows

log = logging.getLogger("headwater.insights")

_PATIENCE = LivenessTimeouts(first_s=90.0, silence_s=15.0, orderly_s=8.0)


def run(
    config: Config,
    environ: Mapping[str, str] | None = None,
    windows: Windows | None = None,
    stop: threading.Event | None = None,
) -> None:
    """Run insights until SIGTERM or SIGINT. The worker reads its settings from ``environ``.

    Raises Headwater's errors for missing or misconfigured topics, and :class:`ConfigError` if Faust
    is not installed.
    """
    if not is_installed("faust"):
        raise ConfigError(f"insights needs Faust: {install_hint('streams')}")
    environment = _environment(config, environ or os.environ)
    log_start(config, ProcessRole.INSIGHTS)
    monitor = Monitor(config, ProcessRole.INSIGHTS)
    with stop_on_signal(stop, limit_s=config.stop_limit_s) as stopping, monitor.serving():
        outlast(partial(_supervise, config, monitor, environment, windows or Windows()), stopping)


def _supervise(
    config: Config,
    monitor: Monitor,
    environment: Mapping[str, str],
    windows: Windows,
    stop: threading.Event,
) -> None:
    connect_fleet(config)
    with heartbeats_of(config, ProcessRole.INSIGHTS, monitor) as heartbeats:
        scratch = Path(tempfile.mkdtemp(prefix="headwater-insights-"))
        with Supervisor(log.warning, scratch) as supervisor:
            command = _command(scratch, windows)
            worker = supervisor.add("the worker of insights", command, environment, _PATIENCE)
            # A worker that keeps crashing is a failure, too.
            heartbeats.may_beat = lambda: worker.is_working
            worker.in_outage = lambda: not monitor.reaches_kafka
            monitor.problem = lambda: "" if worker.is_responding else "its worker does not run"
            supervisor.run(stop)


def _command(scratch: Path, windows: Windows) -> list[str]:
    return [
        *(sys.executable, "-P", "-m", f"{__package__}.worker", "--scratch", str(scratch)),
        *("--window-ms", str(windows.pane_ms), "--sliding-ms", str(windows.sliding_ms)),
        *("--keep-ms", str(windows.keep_ms), "--strategy", windows.strategy),
    ]


def _environment(config: Config, environ: Mapping[str, str]) -> dict[str, str]:
    # The worker must import this package from the same place.
    root = Path(headwater.__file__).resolve().parents[1]
    paths = filter(None, (environ.get("PYTHONPATH"), str(root)))
    return {
        **environ,
        "PYTHONPATH": os.pathsep.join(paths),
        "HEADWATER_NODE_ID": config.node_id,
    }
