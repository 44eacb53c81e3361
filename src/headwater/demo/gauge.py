"""What compactors have done so far, according to the index topic."""

from __future__ import annotations

import logging
import time
from functools import partial
from types import TracebackType
from typing import Self

from headwater.concurrency.loops import LoopThreads, Restart
from headwater.config import Config
from headwater.errors import RetryableError
from headwater.kafka import clients
from headwater.kafka.consume.reader import Reader
from headwater.kafka.offsets import offset_of
from headwater.log.snapshots.full_and_incremental import OWNER_KEY, POSITION_KEY
from headwater.wire import codec

log = logging.getLogger("headwater.demo.gauge")


class Gauge:
    """Follows the index on a thread, and notes each compactor's takeovers and commits."""

    def __init__(self, config: Config, partitions: int) -> None:
        self._config = config
        self._partitions = partitions
        self._owned: dict[str, set[int]] = {}
        self._commits: dict[str, list[float]] = {}
        self._starts: list[int | None] = [None] * partitions
        self._loops = LoopThreads()

    def __enter__(self) -> Self:
        reader = Reader(self._config, clients.SCANS)
        look, pause_s = (
            partial(self._look, reader),
            self._config.timing.heartbeat.total_seconds() / 2,
        )
        self._loops.every("demo-gauge", look, Restart(), pause_s, on_end=reader.close)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._loops.stop(None)

    def owns_all(self, compactor: str) -> bool:
        """Whether this compactor has taken every partition over, at one time or another."""
        return len(self._owned.get(compactor, ())) == self._partitions

    def commits(self, compactor: str) -> int:
        """How many transactions with snapshots this compactor has committed."""
        return len(self._commits.get(compactor, ()))

    def first_commit_s(self, compactor: str) -> float | None:
        """When its first transaction was seen, in time.monotonic(); None before that."""
        times = self._commits.get(compactor)
        return times[0] if times else None

    def _look(self, reader: Reader) -> None:
        for partition in range(self._partitions):
            try:
                self._read(reader, partition)
            except RetryableError as error:
                log.debug("looking again: %s", error)

    def _read(self, reader: Reader, partition: int) -> None:
        for batch in reader.scan(self._config.topic("index"), partition, self._starts[partition]):
            for message in batch:
                self._starts[partition] = offset_of(message) + 1
                key, value = message.key(), message.value()
                if value is not None and key in (OWNER_KEY, POSITION_KEY):
                    compactor = str(codec("Position").decode(value)["node_id"])
                    if key == OWNER_KEY:
                        self._owned.setdefault(compactor, set()).add(partition)
                    else:
                        self._commits.setdefault(compactor, []).append(time.monotonic())
