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
from .audit.auditor import FIRST
from .service import DetectionService


def run(
    config: Config,
    *,
    audit_after: timedelta = FIRST,
    webhooks: Sequence[str] = (),
    slack_webhooks: Sequence[str] = (),
    commands: Sequence[str] = (),
    stop: threading.Event | None = None,
) -> None:
    """Detect failures until SIGTERM or SIGINT; the first audit of the agents' states starts after
    ``audit_after``. Raises terminal errors.

    Webhooks and ``commands`` get one alert: that the strategies, which send all others, are down.
    """
    monitor = Monitor(config, ProcessRole.DETECTOR)
    notifiers = make_notifiers(
        webhooks, [shlex.split(each) for each in commands], slack_webhooks, config
    )
    running: list[DetectionService] = []

    def work(stop: threading.Event) -> None:
        service = DetectionService(config, audit_after=audit_after)
        running[:] = [service]
        monitor.watch(service)
        monitor.conditions = service.conditions
        service.run(stop)

    def observe() -> Condition | None:
        return strategies_down(running[0].open_failures) if running else None

    with LocalAlarm(config, notifiers, observe).running():
        serve(config, ProcessRole.DETECTOR, work, monitor, stop)
