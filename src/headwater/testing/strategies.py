"""A user's strategy in a Harness: the real context and journal, over records in memory.

The strategies' app is above this package, so it is loaded by name at the first use.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing
from itertools import count
from math import inf
from types import SimpleNamespace
from typing import Any, NoReturn

from headwater.errors import ConfigError, describe
from headwater.fleet.records import FailureEvent, FleetRecord, RecoveryResult
from headwater.kafka.produce.delivery import DeliveryReport
from headwater.loader import load_app
from headwater.testing.client import MemoryClient
from headwater.testing.faults import CRASH
from headwater.testing.fleet import MemoryFleet
from headwater.testing.memory import MemoryProcess


def run_strategy(
    fleet: MemoryFleet, strategy: Any, failure: FailureEvent, crash_at: int | None
) -> Any:
    """See ``Harness.recover``."""
    app = load_app("consumers.strategies")
    if isinstance(strategy, type) or not isinstance(strategy, app.Strategy):
        raise ConfigError(
            "a strategy is an object with name, priority, can_handle and recover, not "
            f"{describe(strategy)}"
        )
    points = count()

    def dies_at(where: str) -> bool:
        is_planned = fleet.faults.strikes(CRASH, where)
        return next(points) == crash_at or is_planned

    journal = load_app("consumers.strategies.runs.journal")
    stored: list[RecoveryResult] = [journal.first_result(failure, fleet.cluster.now_ms)]
    while True:
        process = MemoryProcess(fleet, dies_at)
        with closing(MemoryClient(process)) as client:
            healer = _MemoryHealer(process, client, stored)
            try:
                result = strategy.recover(healer.context.failure, healer.context)
            except BaseException as error:
                if not process.is_dead or isinstance(error, KeyboardInterrupt):
                    raise
        if not process.is_dead:  # even if the strategy has caught its crash
            break
    if crash_at is not None and not 0 <= crash_at < (passed := next(points)):
        raise ConfigError(f"crash_at={crash_at} was not reached: the strategy has {passed} points")
    return result


class _MemoryHealer:
    """One process of ``headwater heal``. It continues from the last record in ``stored``, and
    stands in for the sender and the fleet view of its ``context``.
    """

    def __init__(
        self, process: MemoryProcess, client: MemoryClient, stored: list[RecoveryResult]
    ) -> None:
        self._process, self._stored = process, stored
        cluster = process.cluster
        self.lease_s = process.lease_ms / 1000
        self.route = cluster.routes.get
        shared = SimpleNamespace(
            config=cluster.config, sender=self, fleet=self, client=client, polled_s=inf
        )
        journals = load_app("consumers.strategies.runs.journal")
        journal = journals.RecoveryJournal(
            self, stored[-1], node_id=process.node_id, clock=lambda: cluster.now_ms
        )
        self.context = load_app("consumers.strategies").RecoveryContext(
            shared, journals.failure_of(stored[-1]), journal, 1, lambda _: None
        )
        self.context.wait_for_person = self.context.wait_for  # its pace follows the real clock
        self.context.command = self.context.send_last = self.context.publish_route = _refuse
        self._notice_clearing()

    def send(self, topic: str, key: str, record: FleetRecord, **_: object) -> DeliveryReport:
        """Store a record of the journal. All records are encoded, as for Kafka."""
        value = record.encode()
        if isinstance(record, RecoveryResult):
            what = f"the strategy records its steps {_step_states(record)}"
            self._process.reach(f"before {what}")
            self._stored.append(RecoveryResult.decode(value))
            self._process.reach(f"after {what}")
        self._notice_clearing()
        return DeliveryReport(f"writing to {topic}")

    def settle(self, *_: DeliveryReport) -> None:
        """Nothing is ever in flight."""

    def wake(self) -> None:
        """No other thread waits."""

    def wait_for(self, true: Callable[[], bool], timeout_s: float) -> bool:
        """Take the agents' steps, and move the clock."""

        def is_true() -> bool:
            self._notice_clearing()
            return true()

        return self._process.fleet.wait(is_true, timeout_s, lambda: "the strategy waits")

    def _notice_clearing(self) -> None:
        known = self._process.cluster.reports.get(self.context.failure.failure_id)
        if known is not None and known.resolved and not self.context.cleared:
            self.context.clear()

    def __getattr__(self, name: str) -> Any:
        _refuse()


def _step_states(record: RecoveryResult) -> Sequence[str]:
    return [f"{step.name} {step.state}" for step in record.steps[1:]]


def _refuse(*_: object, **__: object) -> NoReturn:
    raise ConfigError(
        "a Harness has no nodes for a strategy to inspect or command: use context.client, or test "
        "it with the fixture headwater_kafka"
    )
