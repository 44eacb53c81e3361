"""Transactions in memory: the product's, with a writer that appends all records at once."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NoReturn

from headwater.errors import ConfigError
from headwater.kafka.produce.user_records import RecordParts, check_record_size
from headwater.producer.sessions.context import Context
from headwater.producer.transactions.transaction import (
    NamedWriter,
    Patches,
    Transaction,
    TransactionWriters,
)
from headwater.testing.memory import MemoryProcess

_NAME = "headwater.harness"


@dataclass(frozen=True, slots=True, kw_only=True)
class SentRecord:
    """A record of ``ctx.produce`` or ``tx.send``. Text has become UTF-8; ``partition`` is -1 unless
    one was given.
    """

    value: bytes | None
    key: bytes | None
    partition: int
    headers: list[tuple[str, bytes | None]]


class MemoryTransaction(Transaction):
    """A transaction of ``process``. Other threads write before or after its commit."""

    def __init__(self, context: Context, process: MemoryProcess) -> None:
        super().__init__(context, _MemoryWriters(context, process), None)
        self._cluster = process.cluster

    def consume(self, *_: object) -> NoReturn:
        """Raises :class:`ConfigError`."""
        raise ConfigError("a Harness has no consumers: test this with the fixture headwater_kafka")

    def _attempt(self, patches: Patches) -> bool:
        with self._cluster.lock:
            return super()._attempt(patches)


class _MemoryWriters(TransactionWriters):
    def __init__(self, context: Context, process: MemoryProcess) -> None:
        super().__init__(context)
        self._process = process

    def take(self) -> NamedWriter:
        writer: Any = _MemoryWriter(self._process)
        return NamedWriter(_NAME, writer)

    def require(self, topic: str) -> None:
        """Every topic exists."""

    def discard(self, named: NamedWriter) -> None:
        """Nothing was written before the commit."""


class _MemoryWriter:
    """Stands in for ``TransactionalWriter``, for one transaction."""

    def __init__(self, process: MemoryProcess) -> None:
        self._process, self._cluster = process, process.cluster
        self._events: list[tuple[bytes, bytes, Callable[[int], object] | None]] = []
        self._outputs: list[tuple[str, SentRecord]] = []

    def put(
        self,
        topic: str,
        partition: int,
        key: Any,
        value: Any,
        written: Callable[[int], object] | None = None,
        *,
        headers: Any = None,
    ) -> None:
        if topic != self._cluster.config.topic("events"):
            check_record_size(self._cluster.config, topic, RecordParts(value, key, headers))
            record = SentRecord(value=value, key=key, partition=partition, headers=headers)
            self._outputs.append((topic, record))
        elif key != _NAME.encode():  # the marker of a transaction that changes no agent
            self._events.append((key, value, written))
            if written is not None:
                written(len(self._cluster.records))

    def commit(self) -> None:
        self._process.reach("before a transaction is committed")
        for key, value, written in self._events:
            offset = self._cluster.append(key, value)
            if written is not None:
                written(offset)
        for topic, record in self._outputs:
            self._cluster.sent.setdefault(topic, []).append(record)
        self._process.reach("after a transaction is committed")

    def abort(self) -> bool:
        return True

    def begin(self) -> None:
        """Nothing is written before the commit."""

    settle = begin
