"""Records a sample of a client's operations, for detectors to check whether they are consistent.

The sample consists of agents: all clients record the operations of the same ones. Real time is
measured in offsets of the operations topic, so that clocks need not agree. A record is written
after its operation has completed. A client that has the acknowledgement of a record therefore knows
that the recorded operation completed before whatever it begins now.
"""

from __future__ import annotations

import logging
from datetime import timedelta
from zlib import crc32

from confluent_kafka import KafkaError, Message

from headwater.concurrency.clock import suspended_clock, wall_ms
from headwater.config import Config
from headwater.config.levels import Level
from headwater.fleet.records import ClientOperation, OperationKind
from headwater.kafka.offsets import offset_of
from headwater.producer.publish.publisher import Publisher

log = logging.getLogger("headwater.operations")


class OperationRecorder:
    """Records the operations of one connection. Thread-safe. Records may be lost: the others are
    consistent without them.
    """

    def __init__(self, config: Config, incarnation: bytes, publisher: Publisher) -> None:
        self._sampled_below = round(config.operations_sampled * (1 << 32))
        """An agent is in the sample if the CRC-32 of its id is below this."""
        self._node_id = config.node_id
        self._incarnation = incarnation
        self._send = publisher.record_operation
        self._next_offset = 0
        """The offset after this connection's last acknowledged record of an operation."""

    def begin(self, agent_id: str) -> BegunOperation | None:
        """Call this before an operation; None if the agent is not in the sample."""
        if not self._sampled_below or crc32(agent_id.encode()) >= self._sampled_below:
            return None
        return BegunOperation(self, agent_id, self._next_offset)

    def record(
        self,
        begun: BegunOperation,
        operation_type: OperationKind,
        level: Level,
        version: int,
        may_lack: int | None = None,
    ) -> None:
        """Send the record of an operation that has just completed. ``may_lack`` is the number of
        versions by which a read may lag behind the newest one at its start.
        """
        operation = ClientOperation(
            agent_id=begun.agent_id,
            kind=operation_type,
            level=level.value,
            version=version,
            begun_offset=begun.offset,
            begun_us=begun.begun_us,
            ended_us=_now_us(),
            node_id=self._node_id,
            incarnation=self._incarnation,
            at=wall_ms(),
            may_lack=may_lack,
        )
        self._send(begun.agent_id.encode(), operation.encode(), self._delivered)

    def _delivered(self, error: KafkaError | None, message: Message) -> None:
        if error is None:
            self._next_offset = max(self._next_offset, offset_of(message) + 1)
        else:
            log.debug("an operation was not recorded: %s", error.str())


class BegunOperation:
    """An operation on a sampled agent. It is recorded only if it completes."""

    __slots__ = ("_recorder", "agent_id", "begun_us", "offset")

    def __init__(self, recorder: OperationRecorder, agent_id: str, offset: int) -> None:
        self._recorder = recorder
        self.agent_id = agent_id
        self.offset = offset
        """The operations that are recorded below this offset completed before this one began."""
        self.begun_us = _now_us()

    def read(self, level: Level, version: int, staleness: timedelta | int | None = None) -> None:
        """Record that a read returned this version, with the ``staleness`` that it reported."""
        # An int counts versions. A staleness in time is not recorded.
        may_lack = staleness if isinstance(staleness, int) else None
        self._recorder.record(self, OperationKind.READ, level, version, may_lack)

    def changed(self, level: Level, version: int) -> None:
        """Record that the change that made this version was acknowledged."""
        self._recorder.record(self, OperationKind.CHANGE, level, version)


def _now_us() -> int:
    return round(suspended_clock() * 1e6)
