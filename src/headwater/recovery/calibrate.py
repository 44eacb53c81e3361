"""Predicts recovery times in a cluster, with rates that are measured on some of its agents."""

from __future__ import annotations

import logging
import random
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from headwater.errors import AgentNotFound, HeadwaterError
from headwater.log.messages.inboxes import is_inbox
from headwater.log.snapshots.encoding import IndexEntry
from headwater.log.snapshots.full_and_incremental import POSITION_KEY, decode_entry
from headwater.log.snapshots.index_lists import EXISTING, key_in
from headwater.recovery.bulk import recover_partition
from headwater.recovery.index import IndexPartition
from headwater.recovery.pages import PagesOutdated
from headwater.recovery.predict import (
    TYPICAL,
    TYPICAL_BULK,
    FleetPrediction,
    Prediction,
    Rates,
    Reading,
    bulk_seconds,
    fit,
    predict,
    predict_fleet,
)
from headwater.recovery.recover import Recovery

log = logging.getLogger("headwater.recovery")

_SAMPLE = 64
"""The most agents that are recovered to measure the rates."""
_CANDIDATES = 256
"""The agents of which those are a sample, so that it has all sizes."""
_SAMPLED_FROM = 8192
_BULK_BYTES = 32_000_000
"""The bytes that are recovered at once to measure the bulk rate."""


@dataclass(frozen=True, slots=True)
class _Candidate:
    agent_id: str
    reading: Reading


class Predictor:
    """Predicts recoveries by a :class:`Recovery`, and measures the rates when they are first
    needed.

    The rates are those of this object: if it does not follow the index, they include reading an
    index partition. Thread-safe.
    """

    def __init__(self, recovery: Recovery, clock: Callable[[], float] = time.perf_counter) -> None:
        self._recovery = recovery
        self._clock = clock
        self._lock = threading.Lock()
        self._rates: Rates | None = None
        self._bulk: Rates | None = None

    def predict(self, agent_id: str) -> Prediction:
        """Predict the recovery of one agent.

        Raises :class:`AgentNotFound` if neither index nor tail can have it.
        """
        reading = self._reading_of(agent_id)
        return predict(agent_id, reading, self._known_rates(self._recovery.partition_of(agent_id)))

    def fleet(self, entries: Iterable[IndexEntry] | None = None) -> FleetPrediction:
        """Predict the recovery of each agent of ``entries``, and of all at once.

        None: all agents in the index, which lacks those that the compactor has not reached.
        """
        recovery = self._recovery
        tails: dict[int, int] = {}
        if entries is None:
            entries = self._indexed(tails)
        found = list(entries)
        readings = []
        for entry in found:
            partition = recovery.partition_of(entry.head.agent_id)
            if partition not in tails:
                tails[partition] = recovery.unread(
                    partition, recovery.lookup(partition, POSITION_KEY)[1]
                )
            readings.append(Reading.of(entry.snapshots, tails[partition]))
        rates = self._known_rates(0)
        agents = [
            predict(entry.head.agent_id, reading, rates)
            for entry, reading in zip(found, readings, strict=True)
        ]
        return predict_fleet(agents, readings, tails.values(), self._bulk_rates(found, tails))

    def calibrate(self, agent_ids: Iterable[str] | None = None, *, seconds: float = 1.0) -> Rates:
        """Measure the rates again: recover small and large agents of ``agent_ids`` (None: of all)
        for about ``seconds``.
        """
        if agent_ids is None:
            candidates = list(self._candidates(0))
        else:
            candidates = [_Candidate(each, self._reading_of(each)) for each in agent_ids]
        rates = fit(list(self._measured(candidates, seconds)))
        with self._lock:
            self._rates = rates
        return rates

    def _known_rates(self, near: int, seconds: float = 1.0) -> Rates:
        with self._lock:
            if self._rates is None:
                self._rates = fit(list(self._measured(list(self._candidates(near)), seconds)))
            return self._rates

    def _measured(
        self, candidates: Sequence[_Candidate], seconds: float
    ) -> Iterator[tuple[Reading, float]]:
        deadline: float | None = None
        for candidate in _spread(candidates):
            started = self._clock()
            try:
                found = self._recovery.recover_or_empty(candidate.agent_id)
            except HeadwaterError as error:
                log.debug("agent %r not measured: %s", candidate.agent_id, error)
                continue
            ended = self._clock()
            if deadline is None:
                # The first one also connects, and does not count.
                deadline = ended + seconds
            elif ended <= deadline:
                # Of a tail that was read before, only newer events were read.
                chain = candidate.reading
                tail = max(0, found.records - chain.records)
                yield replace(chain, tail_records=tail), ended - started
            if ended > deadline:
                return

    def _candidates(self, near: int) -> Iterator[_Candidate]:
        """Up to _CANDIDATES agents, beginning with partition ``near``."""
        partitions, left = self._recovery.partitions, _CANDIDATES
        for number in range(partitions):
            partition = (near + number) % partitions
            index = self._recovery.index_of(partition, self._some_keys(partition, left))
            tail = self._recovery.unread(partition, index.next_offset)
            values = random.Random(partition).sample(
                list(index.entries.values()), min(left, len(index.entries))
            )
            for value in values:
                entry = decode_entry(value)
                if entry.head.exists and entry.snapshots:
                    yield _Candidate(entry.head.agent_id, Reading.of(entry.snapshots, tail))
                    left -= 1
            if left <= _CANDIDATES // 2:
                return

    def _some_keys(self, partition: int, count: int) -> list[bytes] | None:
        """A sample of a partition's first agents; None if it has no lists."""
        with suppress(PagesOutdated):
            if (found := self._recovery.lists(partition)) is not None:
                keys = list(map(key_in, found[0].rows(EXISTING, limit=_SAMPLED_FROM)))
                return random.Random(partition).sample(keys, min(count, len(keys)))
        return None

    def _reading_of(self, agent_id: str) -> Reading:
        partition = self._recovery.partition_of(agent_id)
        entry, start = self._recovery.lookup(partition, agent_id.encode())
        tail = self._recovery.unread(partition, start)
        if not tail and (entry is None or not entry.head.exists):
            raise AgentNotFound(f"agent {agent_id!r} is not in the log, or was deleted")
        return Reading.of(entry.snapshots if entry is not None else (), tail)

    def _indexed(self, tails: dict[int, int]) -> Iterator[IndexEntry]:
        for partition in range(self._recovery.partitions):
            index: IndexPartition = self._recovery.index(partition)
            tails[partition] = self._recovery.unread(partition, index.next_offset)
            for value in index.entries.values():
                entry = decode_entry(value)
                if entry.head.exists and not is_inbox(entry.head.agent_id):
                    yield entry

    def _bulk_rates(self, entries: Sequence[IndexEntry], tails: dict[int, int]) -> Rates:
        with self._lock:
            if self._bulk is None:
                self._bulk = self._measure_bulk(entries, tails)
            return self._bulk

    def _measure_bulk(self, entries: Sequence[IndexEntry], tails: dict[int, int]) -> Rates:
        """The typical rates, scaled by the time that some agents of one partition take at once."""
        recovery = self._recovery
        shares: dict[int, list[IndexEntry]] = {}
        for entry in entries:
            if entry.snapshots:
                shares.setdefault(recovery.partition_of(entry.head.agent_id), []).append(entry)
        if not shares:
            return TYPICAL_BULK
        partition, share = max(shares.items(), key=lambda item: len(item[1]))
        chosen = list(_newest_chains(share))
        expected = bulk_seconds(
            [Reading.of(entry.snapshots) for entry in chosen], [tails[partition]], TYPICAL_BULK
        )
        keys = {entry.head.agent_id.encode() for entry in chosen}
        deque(recover_partition(recovery, partition, keys), maxlen=0)  # connects: does not count
        started = self._clock()
        deque(recover_partition(recovery, partition, keys), maxlen=0)
        return TYPICAL_BULK.scaled((self._clock() - started) / expected)


def _spread(candidates: Sequence[_Candidate]) -> list[_Candidate]:
    """Up to _SAMPLE candidates, evenly spread over the predicted times and shuffled, so that any
    first part of them is spread, too. The first comes twice, see :meth:`Predictor._measured`.
    """
    ordered = sorted(candidates, key=lambda each: TYPICAL.seconds(each.reading))
    count = min(_SAMPLE, len(ordered))
    if not count:
        return []
    step = (len(ordered) - 1) / max(1, count - 1)
    chosen = [ordered[round(number * step)] for number in range(count)]
    random.Random(count).shuffle(chosen)
    return [chosen[0], *chosen]


def _newest_chains(entries: Sequence[IndexEntry]) -> Iterator[IndexEntry]:
    """The agents with the newest chains, up to _BULK_BYTES in total: their records are neighbours,
    as in a recovery of all agents, and few others lie between them.
    """
    left = _BULK_BYTES
    for entry in sorted(entries, key=lambda each: each.snapshots[0].offset, reverse=True):
        if left <= 0:
            return
        left -= Reading.of(entry.snapshots).size_bytes
        yield entry
