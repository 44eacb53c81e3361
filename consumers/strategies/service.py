"""The strategies' service. Its instances share the partitions of the recovery topic."""

from __future__ import annotations

import logging
import queue
import sys
import threading
from collections import deque
from collections.abc import Iterable, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from confluent_kafka import Consumer, KafkaError, KafkaException, Message, TopicPartition

from headwater.client import Client
from headwater.concurrency.clock import suspended_clock, wall_ms
from headwater.concurrency.loops import LoopThreads, Restart
from headwater.config import Config
from headwater.diagnostics.text import Content
from headwater.errors import HeadwaterError, RetryableError
from headwater.fleet.clients import FleetProducer, decoded, partition_for, partitions_of
from headwater.fleet.commands import new_command
from headwater.fleet.failures.alerts import firing
from headwater.fleet.nodes import NodeProcess
from headwater.fleet.records import (
    CommandKind,
    Escalation,
    FailureEvent,
    FailureType,
    Heartbeat,
    ProcessRole,
    RecoveryResult,
    Severity,
)
from headwater.kafka import clients
from headwater.kafka.consume.reader import ReaderPool
from headwater.kafka.errors import is_retryable, to_headwater
from headwater.kafka.groups.membership import GroupMember
from headwater.kafka.offsets import offset_of
from headwater.kafka.topics.acls import STRATEGIES
from headwater.kafka.topics.setup import connect_fleet
from headwater.lifecycle.queries.finder import resting
from headwater.process.endpoint import MetricFamily, gauge, loop_problem

from ..detectors.failure_log import FailureLog
from ..detectors.node_failure import process_failure
from .alerts.conditions import LOOK_S, AlertWatch, alerts_metric
from .alerts.escalation import Escalator
from .alerts.notifiers import LogNotifier, Notifier
from .context import STALL_S, ServiceContext
from .fleet_view import FleetView
from .runs.admission import RecoveryAdmission, RecoveryLimits
from .runs.journal import first_result
from .runs.recovery_partition import RecoveryPartition, RunFactory
from .runs.recovery_run import RetryPolicy
from .strategy import Strategy, check_names

log = logging.getLogger("headwater.strategies")

_POLL_RECORDS = 100
_POLL_S = 0.05
_IDLE_POLL_S = STALL_S / 3
"""Short enough that an idle poll does not count as a stall."""
_COMMIT_S = 1.0
_CLOSE_S = 3.0
"""How long to wait for a partition's recoveries to end, before the partition is released."""
_RETRY_S = 0.5
_UNKNOWN_OFFSET = sys.maxsize
"""Stands for the end of a partition's outcomes until that is known, so no recovery starts."""

# For `DetectorWatch`.
_WATCH_S = 1.0
_READ_S = 2.0
_GRACE_LEASES = 2


class OutcomeUpdate(NamedTuple):
    """A record that was read from the topic ``outcomes``."""

    partition: int
    result: RecoveryResult


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceSettings:
    """The settings of the service."""

    limits: RecoveryLimits = field(default_factory=RecoveryLimits)
    patience: RetryPolicy = field(default_factory=RetryPolicy)
    notifiers: Sequence[Notifier] = field(default_factory=lambda: [LogNotifier()])


class DetectorWatch:
    """Reports the failure of the last detector, since no detector is left to report it."""

    def __init__(self, config: Config, fleet: FleetView) -> None:
        self._config = config
        self._fleet = fleet
        self._due_s = 0.0
        self._suspected: Heartbeat | None = None
        """The last heartbeat before the silence that is being checked, or was reported."""

    def tend(self) -> None:
        """If the last detector has fallen silent, check and report that once, in the background."""
        now_s = suspended_clock()
        if now_s < self._due_s:
            return
        self._due_s = now_s + _WATCH_S
        lost = self._fleet.lost(ProcessRole.DETECTOR)
        if lost is not None and lost.beat is not self._suspected:
            self._suspected = lost.beat
            threading.Thread(target=self._report, args=(lost,), daemon=True).start()

    def _report(self, lost: NodeProcess) -> None:
        """Report a lost detector. Resetting ``_suspected`` makes :meth:`tend` try again."""
        if not self._stays_silent(lost):
            self._suspected = None
            return
        finding = process_failure(lost.beat, suspended_clock() - lost.read_s)
        try:
            with closing(FailureLog(self._config)) as failures:
                failures.wait()
                failures.report(finding)
                failures.settle()
        except HeadwaterError as error:
            log.warning("not reported yet: %s: %s", Content(finding.description), error)
            self._suspected = None

    def _stays_silent(self, lost: NodeProcess) -> bool:
        """Whether the detector is still silent after a grace period.

        An outage of the brokers, or of the detector's partition alone, may have caused the silence.
        So once all leaders answer, the detector gets time to find them.
        """
        fleet = self._fleet
        last_beat = lost.beat
        grace_s = _GRACE_LEASES * lost.lease_s
        catch_up = partial(fleet.read_to_ends, ["heartbeats"], _READ_S + grace_s)
        if not catch_up():
            return False
        if fleet.wait_for(lambda: lost.beat is not last_beat, grace_s):
            return False
        if not catch_up():
            return False
        return fleet.lost(ProcessRole.DETECTOR) is lost and lost.beat is last_beat


class RecoveryService:
    """Reads failures from the recovery topic, and runs a strategy for each.

    :meth:`run` blocks until its ``stop`` event is set.
    """

    def __init__(
        self,
        config: Config,
        strategies: Iterable[Strategy],
        settings: ServiceSettings | None = None,
    ) -> None:
        self._config = config
        self._strategies = list(strategies)
        check_names(self._strategies)
        self._settings = settings or ServiceSettings()
        self._topic = config.topic("recovery")
        self._partitions: dict[int, RecoveryPartition] = {}
        """The assigned partitions of the recovery topic, by number."""
        self._newly_assigned: set[int] = set()
        """The partitions for which the end of their outcomes has not been looked up yet."""
        self._updates: queue.SimpleQueue[OutcomeUpdate | Escalation] = queue.SimpleQueue()
        """Records that the thread of the fleet view has read, for the main thread to handle."""
        self._polled: deque[Message] = deque()
        """Records that were polled, and not yet passed to their partitions."""
        self._committed: dict[int, int] = {}
        """The offset in each partition's last commit. An asynchronous one may have failed."""
        self._commit_at_s = 0.0
        self.ready = threading.Event()
        """Set once the consumer group has made its first assignment."""
        self._ran_s: float | None = None
        """When the main loop last completed a round; None before that, and after the shutdown."""
        self._loops = LoopThreads()

    def problem(self) -> str:
        """Why the service handles no failures; empty if it does."""
        ran_s = self._ran_s
        return loop_problem(ran_s, joined=ran_s is not None and self._member.joined)

    def metrics(self) -> Iterable[MetricFamily]:
        """The fleet's alerts and waiting agents, and this instance's work."""
        if self._ran_s is None:
            return
        yield alerts_metric(firing(self._fleet.escalations()))
        waiting = self._escalator.undelivered
        yield gauge("notifications_waiting", "Notifications not yet delivered.", waiting)
        if demand := self._overdue.metrics(suspended_clock()):
            yield from demand
            # Autoscalers take this gauge as the proof that a kind without a series has no demand.
            partitions = tuple(self._partitions.values())  # the main thread may change the dict
            running = sum(len(partition.runs) for partition in partitions)
            yield gauge("recoveries_running", "Recoveries of failures in progress.", running)

    def _owns_component(self, component: str) -> bool:
        """Whether this instance opens and resolves the alerts of a component."""
        # After a stall, another instance may have the partition.
        return partition_for("recovery", component) in self._partitions and not self.problem()

    def run(self, stop: threading.Event) -> None:
        """Handle failures until ``stop`` is set; other instances continue the recoveries in
        progress.

        Raises terminal errors: wrong settings, topics or access rights.
        """
        self._connect()
        try:
            self._warm_up()
            self._fleet.start()
            self._start_alerts()
            names = ", ".join(strategy.name for strategy in self._strategies)
            log.info("strategies %s started: %s", self._config.node_id, names)
            while not stop.is_set():
                try:
                    self._run_once()
                    self._ran_s = suspended_clock()
                except RetryableError as error:
                    log.warning("handling failures was interrupted, retrying: %s", error)
                    stop.wait(_RETRY_S)
        finally:
            self._shut_down()

    def _connect(self) -> None:
        """Create the clients and the parts that use them, and join the consumer group."""
        config = self._config
        partitions = connect_fleet(config)
        self._sender = FleetProducer(config)
        self._fleet = FleetView(config, partitions)
        self._shared = ServiceContext(config, self._sender, self._fleet, lambda: Client(config))
        self._readers = ReaderPool(config, clients.POINT_READS)
        self._escalator = Escalator(
            self._sender, self._fleet, self._settings.notifiers, config.node_id, config
        )
        self._run_factory = RunFactory(
            shared=self._shared,
            strategies=self._strategies,
            escalator=self._escalator,
            patience=self._settings.patience,
        )
        self._admission = RecoveryAdmission(self._settings.limits, suspended_clock())
        self._set_fleet_callbacks()
        self._detectors = DetectorWatch(config, self._fleet)
        self._member = self._join()

    def _set_fleet_callbacks(self) -> None:
        fleet = self._fleet
        shared = self._shared

        def on_outcome(partition: int, result: RecoveryResult) -> None:
            self._updates.put(OutcomeUpdate(partition, result))

        def exists(agent_id: str) -> bool:
            return shared.lifecycle.recovery.recover_or_empty(agent_id).head.exists

        fleet.on_outcome = on_outcome
        fleet.on_escalation = self._updates.put
        fleet.on_receipt = self._escalator.receipts.take
        fleet.resting = lambda agent_id: resting(shared.lifecycle.recovery, agent_id)
        fleet.exists = exists

    def _start_alerts(self) -> None:
        """Start the threads that watch for conditions to alert about."""
        alerts = AlertWatch(self._config, self._fleet, self._escalator, self._owns_component)
        self._overdue = alerts.overdue
        self._loops.every("alerts", lambda: alerts.tend(suspended_clock()), Restart(), LOOK_S)
        self._loops.start("overdue", self._overdue.read_log, Restart())
        self._loops.start("sources", alerts.sources.read_groups, Restart())
        self._loops.start("feeds", alerts.feeds.read_groups, Restart())

    def _warm_up(self) -> None:
        """Connect to the topics and encode a result and a command. These are slow the first
        time, and the first failure should not wait for that.
        """
        self._sender.warm("outcomes", "audit", "commands", "escalations", "routes")
        now = wall_ms()
        dummy = FailureEvent(
            failure_id="",
            type=FailureType.NODE_FAILURE,
            severity=Severity.LOW,
            component="",
            description="",
            first_symptom_at=now,
            detected_at=now,
            detected_by="",
        )
        first_result(dummy, now).encode()
        new_command("", now, "", CommandKind.START).encode()

    def _join(self) -> GroupMember:
        return GroupMember(
            self._config,
            STRATEGIES.group_id(self._config),
            self._topic,
            # Without a committed offset, read from the beginning.
            clients.FOLLOWING | {"auto.offset.reset": "earliest"},
            on_assign=self._on_assign,
            on_revoke=self._on_revoke,
            on_lost=self._on_lost,
        )

    @property
    def _consumer(self) -> Consumer:
        return self._member.consumer

    def _run_once(self) -> None:
        has_stalled = suspended_clock() - self._shared.polled_s > STALL_S
        if has_stalled and not self._confirm_ownership():
            # The partitions may be lost; the next poll reports that.
            self._read()
            return
        self._shared.polled_s = suspended_clock()
        self._read()
        for number in self._newly_assigned & self._partitions.keys():
            # The previous owner's outcomes must be read first.
            self._partitions[number].await_outcomes(self._outcomes_end(number))
            self._newly_assigned.discard(number)
        self._handle_updates()
        self._fleet.check()
        self._detectors.tend()
        for partition in self._partitions.values():
            # Counted again for each partition, since the previous one may have started recoveries.
            partition.tend(self._running_severities())
        self._sender.poll()
        if suspended_clock() >= self._commit_at_s:
            self._commit_at_s = suspended_clock() + _COMMIT_S
            self._commit(asynchronous=True)

    def _running_severities(self) -> list[Severity]:
        """The severity of each recovery that runs in this instance, and is not idle. Admission
        counts these against its limit; a recovery is idle during a long wait.
        """
        runs = [run for partition in self._partitions.values() for run in partition.runs.values()]
        return [run.journal.result.severity for run in runs if not run.context.idle]

    def _confirm_ownership(self) -> bool:
        """After a stall, whether this instance still owns its partitions. A synchronous commit asks
        the group; without an offset to commit, the answer is True. No recovery starts until the
        outcomes of other instances have been read.
        """
        for number, partition in self._partitions.items():
            partition.await_outcomes(self._outcomes_end(number))
        return self._commit(asynchronous=False)

    def _outcomes_end(self, number: int) -> int:
        _first, end = self._readers.topic("outcomes").range(number)
        return end

    def _poll(self) -> list[Message]:
        """Poll the recovery topic. While there is work, poll more often, and keep the fleet view
        from reading in batches.
        """
        partitions = self._partitions.values()
        is_idle = not self._newly_assigned and all(partition.is_idle for partition in partitions)
        if not is_idle:
            self._fleet.hurry()
        return self._member.read(_IDLE_POLL_S if is_idle else _POLL_S, _POLL_RECORDS)

    def _read(self) -> None:
        """Poll for failures, and pass each to its partition. If that raises, the next call begins
        with the same failure.
        """
        # Poll before `_polled` is looked up, because the rebalance callbacks replace that deque.
        messages = self._poll()
        self._polled.extend(messages)
        while self._polled:
            self._take(self._polled[0])
            self._polled.popleft()

    def _take(self, message: Message) -> None:
        error = message.error()
        if error is not None:
            if error.code() != KafkaError._PARTITION_EOF and not is_retryable(error):
                raise to_headwater(error, "reading failures")
            return
        number = message.partition() or 0
        offset = offset_of(message)
        partition = self._partitions.get(number)
        if partition is None:
            return
        partition.read = offset + 1
        failure: FailureEvent | None = decoded(FailureEvent, message)
        if failure is not None:
            partition.take(failure, offset)
        elif message.value() is not None:
            log.error("recovery[%d] offset %d is not a readable failure", number, offset)

    def _handle_updates(self) -> None:
        while True:
            try:
                update = self._updates.get_nowait()
            except queue.Empty:
                return
            if isinstance(update, Escalation):
                for partition in self._partitions.values():
                    partition.on_escalation(update)
            elif update.result.handled_by != self._config.node_id:
                self._check_owner(update.partition, update.result)

    def _check_owner(self, number: int, result: RecoveryResult) -> None:
        """If another instance has written an outdated record of one of this instance's recoveries,
        and this instance owns the partition, write the current record again.
        """
        partition = self._partitions.get(number)
        if partition is None or not partition.knows(result):
            return
        # Two instances act as owners of the partition. If this one is not the owner, the group
        # refuses the commit, and the next poll reports the partition as lost.
        if self._commit(asynchronous=False):
            partition.write_again(result)

    def _commit(self, *, asynchronous: bool, numbers: Iterable[int] | None = None) -> bool:
        """Commit the offsets from which another instance must read, for the partitions ``numbers``
        or for all. Returns False if the commit has failed.
        """
        if numbers is None:
            numbers = list(self._partitions)
        offsets = []
        for number in numbers:
            partition = self._partitions.get(number)
            if partition is None:
                continue
            offset = partition.next_offset
            if offset < 0:
                continue  # nothing was read yet
            # A synchronous commit also tests the ownership, so it repeats unchanged offsets.
            if not asynchronous or self._committed.get(number) != offset:
                offsets.append(TopicPartition(self._topic, number, offset))
        if not offsets:
            return True
        try:
            if asynchronous:
                self._consumer.commit(offsets=offsets)
            else:
                self._member.commit(offsets)
        except KafkaException as error:
            log.warning("offsets not committed: %s", error)
            return False
        self._committed.update({tp.partition: tp.offset for tp in offsets})
        return True

    def _on_assign(self, consumer: Consumer, assigned: list[TopicPartition]) -> None:
        numbers = [tp.partition for tp in assigned if tp.partition < partitions_of("recovery")]
        for number in numbers:
            self._partitions[number] = RecoveryPartition(
                number, self._run_factory, self._admission, _UNKNOWN_OFFSET
            )
            self._newly_assigned.add(number)
        consumer.incremental_assign(assigned)
        log.info("assigned: recovery%s", numbers)
        self.ready.set()

    def _on_revoke(self, consumer: Consumer, revoked: list[TopicPartition]) -> None:
        numbers = [tp.partition for tp in revoked]
        self._committed.clear()  # an earlier commit may have failed
        self._commit(asynchronous=True, numbers=numbers)  # the rebalance waits for it
        self._drop(numbers, _CLOSE_S)
        consumer.incremental_unassign(revoked)
        log.info("revoked: recovery%s", numbers)

    def _on_lost(self, consumer: Consumer, lost: list[TopicPartition]) -> None:
        numbers = [tp.partition for tp in lost]
        self._drop(numbers, 0.0)
        consumer.incremental_unassign(lost)
        log.warning("lost: recovery%s", numbers)

    def _drop(self, numbers: Iterable[int], timeout_s: float) -> None:
        """Forget partitions and their unhandled records, and hand their recoveries over."""
        dropped = set(numbers)
        self._polled = deque(
            message for message in self._polled if message.partition() not in dropped
        )
        for number in dropped:
            self._committed.pop(number, None)
            partition = self._partitions.pop(number, None)
            if partition is not None:
                partition.close(timeout_s)

    def _shut_down(self) -> None:
        self._ran_s = None
        self._loops.stop(0.0)
        self._commit(asynchronous=False)
        self._drop(list(self._partitions), _CLOSE_S)
        self._member.close()
        self._escalator.stop()
        self._fleet.close()
        self._readers.close()
        self._shared.close()
        self._sender.close()
        log.info("strategies %s stopped", self._config.node_id)
