"""Runs one instance of the detectors in its own process."""

from __future__ import annotations

import shlex
import threading
from collections.abc import Sequence
from datetime import timedelta

from headwater.config import Config
from headwater.fleet.conditions import Condition
from headwater.fleet.failures.alerts import strategies_down
from headwater.fleet.records import ProcessRole
from headwater.process.endpoint import Monitor
from headwater.process.program import serve

from ..strategies.alerts.local_alarm import LocalAlarm
from ..strategies.alerts.notifiers import make_notifiers
from .audit.auditor import AUDIT_AFTER
from .service import DetectionService


def run(
    config: Config,
    *,
    audit_after: timedelta = AUDIT_AFTER,
    webhooks: Sequence[str] = (),
    slack_webhooks: Sequence[str] = (),
    commands: Sequence[str] = (),
    stop: threading.Event | None = None,
) -> None:
    """Detect failures until SIGTERM or SIGINT; the first audit of the agents' states starts after
    ``audit_after``. Raises terminal errors.

    The webhooks and ``commands`` receive only the alert that the strategies are down. The
    strategies send all other alerts.
    """
    monitor = Monitor(config, ProcessRole.DETECTOR)
    command_lines = [shlex.split(command) for command in commands]
    notifiers = make_notifiers(webhooks, command_lines, slack_webhooks, config)
    service: DetectionService | None = None  # the latest one: each call of `work` creates its own

    def work(stop: threading.Event) -> None:
        nonlocal service
        service = DetectionService(config, audit_after=audit_after)
        monitor.watch(service)
        monitor.conditions = service.conditions
        service.run(stop)

    def observe() -> Condition | None:
        return None if service is None else strategies_down(service.open_failures)

    with LocalAlarm(config, notifiers, observe).running():
        serve(config, ProcessRole.DETECTOR, work, monitor, stop)
