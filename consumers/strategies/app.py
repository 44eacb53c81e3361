"""Runs one instance of the strategies in its own process."""

from __future__ import annotations

import shlex
import threading
from collections.abc import Sequence
from contextlib import closing, suppress
from datetime import timedelta
from functools import partial

from headwater.concurrency.clock import suspended_clock
from headwater.config import Config
from headwater.errors import HeadwaterError
from headwater.fleet.clients import FleetProducer
from headwater.fleet.conditions import Condition
from headwater.fleet.failures.audit import audit
from headwater.fleet.failures.slow_brokers import SlowBrokers
from headwater.fleet.records import Escalation, ProcessRole
from headwater.kafka.health.round_trips import round_trips_of
from headwater.process.endpoint import Monitor
from headwater.process.program import serve

from .actions.quarantine import LIMIT
from .alerts.local_alarm import LocalAlarm
from .alerts.notifiers import make_notifiers
from .data_inconsistency import DataInconsistencyStrategy
from .network_partition import PATIENCE, NetworkPartitionStrategy
from .node_failure import NodeFailureStrategy
from .performance_degradation import PerformanceDegradationStrategy
from .resource_exhaustion import ResourceExhaustionStrategy
from .runs.recovery_run import RetryPolicy
from .service import RecoveryService, ServiceSettings
from .state_corruption import StateCorruptionStrategy
from .strategy import Strategy, check_names, user_strategies
from .timeout import TimeoutStrategy


def built_in(
    *, quarantine_after: int = LIMIT, partition_patience: timedelta = PATIENCE
) -> list[Strategy]:
    """Headwater's own strategies, one for each type of failure."""
    return [
        NodeFailureStrategy(quarantine_after),
        NetworkPartitionStrategy(partition_patience),
        StateCorruptionStrategy(),
        PerformanceDegradationStrategy(),
        ResourceExhaustionStrategy(),
        TimeoutStrategy(),
        DataInconsistencyStrategy(),
    ]


def run(
    config: Config,
    *,
    modules: Sequence[str] = (),
    webhooks: Sequence[str] = (),
    slack_webhooks: Sequence[str] = (),
    commands: Sequence[str] = (),
    attempts: int = RetryPolicy().attempts,
    quarantine_after: int = LIMIT,
    partition_patience: timedelta = PATIENCE,
    stop: threading.Event | None = None,
) -> None:
    """Recover from failures until SIGTERM or SIGINT; other instances continue the recoveries in
    progress.

    ``modules`` are files or modules with further strategies. Alerts go to the log, to the webhooks
    and to the ``commands``, which are split like shell words. Raises terminal errors.
    """
    command_lines = [shlex.split(command) for command in commands]
    settings = ServiceSettings(
        patience=RetryPolicy(attempts=attempts),
        notifiers=make_notifiers(webhooks, command_lines, slack_webhooks, config),
    )
    strategies = built_in(quarantine_after=quarantine_after, partition_patience=partition_patience)
    strategies += user_strategies(modules)
    check_names(strategies)
    monitor = Monitor(config, ProcessRole.STRATEGIES)
    monitor.conditions = partial(_slowness, config, monitor, SlowBrokers())

    def work(stop: threading.Event) -> None:
        service = RecoveryService(config, strategies, settings)
        monitor.watch(service)
        service.run(stop)

    def outage() -> Condition | None:
        if monitor.reaches_kafka:
            return None
        message = f"Kafka at {config.bootstrap_servers} acknowledges no writes of {config.node_id}"
        return Condition("BrokersUnreachable", "kafka", message)

    with LocalAlarm(config, settings.notifiers, outage, partial(_audit_outage, config)).running():
        serve(config, ProcessRole.STRATEGIES, work, monitor, stop)


def _slowness(config: Config, monitor: Monitor, brokers: SlowBrokers) -> list[Condition] | None:
    """The conditions for this instance's heartbeats: whether the brokers are slow. None if that is
    unknown now.
    """
    if monitor.heartbeats is None or not monitor.reaches_kafka:
        return None
    slowest = round_trips_of(config).slowest()
    conditions = brokers.observe(suspended_clock(), monitor.heartbeats.round_trip_s, slowest)
    if monitor.problem():
        return None  # a condition would hide the alert ServiceStalled
    return conditions


def _audit_outage(config: Config, outage: Escalation) -> None:
    """Write an outage of the brokers to the audit, once it is over."""
    # A failure to do so is ignored, because the process's log has the alert, too.
    with suppress(HeadwaterError), closing(FleetProducer(config)) as sender:
        audit(
            sender,
            f"strategy:{config.node_id}",
            "alert.resolved",
            outage.component,
            failure_id=outage.failure_id,
            message=outage.message,
            detail={"fired_at": outage.opened_at},
        )
