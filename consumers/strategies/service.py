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

_BATCH = 100
_POLL_S, _IDLE_POLL_S = 0.05, STALL_S / 3
_COMMIT_S = 1.0
_END_S = 3.0
_WATCH_S, _READ_S = 1.0, 2.0
_GRACE_LEASES = 2
_AGAIN_S = 0.5
_UNKNOWN = sys.maxsize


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
        """Report it in the background, once."""
        now_s = suspended_clock()
        if now_s < self._due_s:
            return
        self._due_s = now_s + _WATCH_S
        lost = self._fleet.lost(ProcessRole.DETECTOR)
        if lost is not None and lost.beat is not self._suspected:
            self._suspected = lost.beat
            threading.Thread(target=self._report, args=(lost,), daemon=True).start()

    def _report(self, lost: NodeProcess) -> None:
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
        """Its silence may have been an outage of the brokers, or of its partition alone. So once
        all leaders answer, it gets time to find them.
        """
        fleet, beat, grace_s = self._fleet, lost.beat, _GRACE_LEASES * lost.lease_s
        read_all = partial(fleet.read_to_ends, ["heartbeats"], _READ_S + grace_s)
        if not read_all() or fleet.wait_for(lambda: lost.beat is not beat, grace_s):
            return False
        return read_all() and fleet.lost(ProcessRole.DETECTOR) is lost and lost.beat is beat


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
        self._live: dict[int, RecoveryPartition] = {}
        self._news: queue.SimpleQueue[tuple[int, RecoveryResult] | Escalation] = queue.SimpleQueue()
        self._committed: dict[int, int] = {}
        self._polled: deque[Message] = deque()
        self._new: set[int] = set()
        """Partitions of which it is not known yet how far their outcomes must be read."""
        self._commit_at = 0.0
        self.ready = threading.Event()
        self._ran_s: float | None = None
        self._loops = LoopThreads()

    def problem(self) -> str:
        """Why it handles no failures; empty if it does."""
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
            running = sum(len(each.runs) for each in tuple(self._live.values()))
            yield gauge("recoveries_running", "Recoveries of failures in progress.", running)

    def _is_mine(self, component: str) -> bool:
        # After a stall, another instance may have the partition.
        return partition_for("recovery", component) in self._live and not self.problem()

    def run(self, stop: threading.Event) -> None:
        """Handle failures until ``stop`` is set; other instances continue the recoveries in
        progress.

        Raises terminal errors: wrong settings, topics or access rights.
        """
        partitions = connect_fleet(self._config)
        self._sender = FleetProducer(self._config)
        self._fleet = FleetView(self._config, partitions)
        self._shared = ServiceContext(
            self._config, self._sender, self._fleet, lambda: Client(self._config)
        )
        self._readers = ReaderPool(self._config, clients.POINT_READS)
        escalator = Escalator(
            self._sender, self._fleet, self._settings.notifiers, self._config.node_id, self._config
        )
        self._making = RunFactory(
            shared=self._shared,
            strategies=self._strategies,
            escalator=escalator,
            patience=self._settings.patience,
        )
        self._escalator = escalator
        self._admission = RecoveryAdmission(self._settings.limits, suspended_clock())
        self._fleet.on_outcome = lambda partition, result: self._news.put((partition, result))
        self._fleet.on_escalation = self._news.put
        self._fleet.resting = lambda name: resting(self._shared.lifecycle.recovery, name)
        self._fleet.exists = lambda name: (
            self._shared.lifecycle.recovery.recover_or_empty(name).head.exists
        )
        self._fleet.on_receipt = escalator.receipts.take
        self._detectors = DetectorWatch(self._config, self._fleet)
        self._member = self._join()
        try:
            self._warm_up()
            self._fleet.start()
            alerts = AlertWatch(self._config, self._fleet, escalator, self._is_mine)
            self._overdue = alerts.overdue
            self._loops.every("alerts", lambda: alerts.tend(suspended_clock()), Restart(), LOOK_S)
            self._loops.start("overdue", self._overdue.read_log, Restart())
            self._loops.start("sources", alerts.sources.read_groups, Restart())
            log.info(
                "strategies %s started: %s",
                self._config.node_id, ", ".join(each.name for each in self._strategies),
            )  # fmt: skip
            while not stop.is_set():
                try:
                    self._run_once()
                    self._ran_s = suspended_clock()
                except RetryableError as error:
                    log.warning("handling failures was interrupted, retrying: %s", error)
                    stop.wait(_AGAIN_S)
        finally:
            self._shut_down()

    def _warm_up(self) -> None:
        """Do in advance what is slow the first time, so that the first failure does not wait for
        it.
        """
        self._sender.warm("outcomes", "audit", "commands", "escalations", "routes")
        now = wall_ms()
        for_nothing = FailureEvent(
            failure_id="",
            type=FailureType.NODE_FAILURE,
            severity=Severity.LOW,
            component="",
            description="",
            first_symptom_at=now,
            detected_at=now,
            detected_by="",
        )
        first_result(for_nothing, now).encode()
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
        if suspended_clock() - self._shared.polled_s > STALL_S and not self._still_ours():
            # The partitions may be lost; the next poll reports that.
            self._read()
            return
        self._shared.polled_s = suspended_clock()
        self._read()
        for number in self._new & self._live.keys():
            # The previous owner's outcomes must be read first.
            self._live[number].await_outcomes(self._outcomes_end(number))
            self._new.discard(number)
        self._handle_news()
        self._fleet.check()
        self._detectors.tend()
        for partition in self._live.values():
            runs = [run for each in self._live.values() for run in each.runs.values()]
            under_way = [run for run in runs if not run.context.idle]
            partition.tend([run.journal.result.severity for run in under_way])
        self._sender.poll()
        if suspended_clock() >= self._commit_at:
            self._commit_at = suspended_clock() + _COMMIT_S
            self._commit(asynchronous=True)

    def _still_ours(self) -> bool:
        """After a delay, ask the group whether this instance still owns its partitions; start
        nothing before the other instances' outcomes were read.
        """
        for number, partition in self._live.items():
            partition.await_outcomes(self._outcomes_end(number))
        return self._commit(asynchronous=False)

    def _outcomes_end(self, number: int) -> int:
        return self._readers.topic("outcomes").range(number)[1]

    def _poll(self) -> list[Message]:
        is_idle = not self._new and all(each.is_idle for each in self._live.values())
        if not is_idle:
            self._fleet.hurry()
        return self._member.read(_IDLE_POLL_S if is_idle else _POLL_S, _BATCH)

    def _read(self) -> None:
        """Take new failures. One that cannot be handled now stays the first of the next call."""
        messages = self._poll()  # first: its callbacks may replace `_polled`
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
        number, offset = message.partition() or 0, offset_of(message)
        partition = self._live.get(number)
        if partition is None:
            return
        partition.read = offset + 1
        failure: FailureEvent | None = decoded(FailureEvent, message)
        if failure is not None:
            partition.take(failure, offset)
        elif message.value() is not None:
            log.error("recovery[%d] offset %d is not a readable failure", number, offset)

    def _handle_news(self) -> None:
        while True:
            try:
                news = self._news.get_nowait()
            except queue.Empty:
                return
            if isinstance(news, Escalation):
                for partition in self._live.values():
                    partition.on_escalation(news)
            elif news[1].handled_by != self._config.node_id:
                self._check_owner(*news)

    def _check_owner(self, number: int, result: RecoveryResult) -> None:
        partition = self._live.get(number)
        if partition is None or not partition.knows(result):
            return
        # Two instances act as owners of the partition. If this one is not the owner, the group
        # refuses the commit, and the next poll reports the partition as lost.
        if self._commit(asynchronous=False):
            partition.write_again(result)

    def _commit(self, *, asynchronous: bool, numbers: Iterable[int] | None = None) -> bool:
        """Commit the offsets from which another instance must read; whether the group accepted
        them.
        """
        origins = []
        for number in list(self._live) if numbers is None else numbers:
            partition = self._live.get(number)
            if partition is None or (at := partition.next_offset) < 0:
                continue
            if not asynchronous or self._committed.get(number) != at:
                origins.append(TopicPartition(self._topic, number, at))
        if not origins:
            return True
        try:
            if asynchronous:
                self._consumer.commit(offsets=origins)
            else:
                self._member.commit(origins)
        except KafkaException as error:
            log.warning("offsets not committed: %s", error)
            return False
        self._committed.update({place.partition: place.offset for place in origins})
        return True

    def _on_assign(self, consumer: Consumer, assigned: list[TopicPartition]) -> None:
        numbers = [tp.partition for tp in assigned if tp.partition < partitions_of("recovery")]
        for number in numbers:
            self._live[number] = RecoveryPartition(number, self._making, self._admission, _UNKNOWN)
            self._new.add(number)
        consumer.incremental_assign(assigned)
        log.info("assigned: recovery%s", numbers)
        self.ready.set()

    def _on_revoke(self, consumer: Consumer, revoked: list[TopicPartition]) -> None:
        numbers = [tp.partition for tp in revoked]
        self._committed.clear()  # an earlier commit may have failed
        self._commit(asynchronous=True, numbers=numbers)  # the rebalance waits for it
        self._drop(numbers, _END_S)
        consumer.incremental_unassign(revoked)
        log.info("revoked: recovery%s", numbers)

    def _on_lost(self, consumer: Consumer, lost: list[TopicPartition]) -> None:
        numbers = [tp.partition for tp in lost]
        self._drop(numbers, 0.0)
        consumer.incremental_unassign(lost)
        log.warning("lost: recovery%s", numbers)

    def _drop(self, numbers: Iterable[int], timeout_s: float) -> None:
        gone = set(numbers)
        self._polled = deque(m for m in self._polled if m.partition() not in gone)
        for number in gone:
            self._committed.pop(number, None)
            partition = self._live.pop(number, None)
            if partition is not None:
                partition.close(timeout_s)

    def _shut_down(self) -> None:
        self._ran_s = None
        self._loops.stop(0.0)
        self._commit(asynchronous=False)
        self._drop(list(self._live), _END_S)
        self._member.close()
        self._escalator.stop()
        self._fleet.close()
        self._readers.close()
        self._shared.close()
        self._sender.close()
        log.info("strategies %s stopped", self._config.node_id)
