"""Predicts recovery times in a cluster, with rates that are measured on some of its agents."""

from __future__ import annotations

import logging
import random
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from headwater.concurrency.locks import SafeLock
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
"""The most agents from which that sample is chosen, so that it covers all sizes."""
_SAMPLED_FROM = 8192
"""Candidates are drawn from this many agents at the start of a partition's list."""
_BULK_BYTES = 32_000_000
"""About this many bytes, or all if there are fewer, are recovered to measure the bulk rate."""


@dataclass(frozen=True, slots=True)
class _Candidate:
    agent_id: str
    reading: Reading


class Predictor:
    """Predicts how long a :class:`Recovery` takes, with rates that are measured on first use.

    The rates are specific to that object: if it does not follow the index, they include reading an
    index partition. Thread-safe.
    """

    def __init__(self, recovery: Recovery, clock: Callable[[], float] = time.perf_counter) -> None:
        self._recovery = recovery
        self._clock = clock
        self._lock = SafeLock()
        self._rates: Rates | None = None
        self._bulk: Rates | None = None

    def predict(self, agent_id: str) -> Prediction:
        """Predict the recovery of one agent.

        Raises :class:`AgentNotFound` if the index lacks the agent and its partition has no unread
        tail.
        """
        reading = self._reading_of(agent_id)
        return predict(agent_id, reading, self._known_rates(self._recovery.partition_of(agent_id)))

    def fleet(self, entries: Iterable[IndexEntry] | None = None) -> FleetPrediction:
        """Predict the recovery of each agent of ``entries``, and of all at once.

        None means all agents in the index, which lacks the agents that the compactor has not
        reached.
        """
        recovery = self._recovery
        tails: dict[int, int] = {}  # the number of unread events, by partition
        entries = list(self._indexed_entries(tails) if entries is None else entries)
        readings = []
        for entry in entries:
            partition = recovery.partition_of(entry.head.agent_id)
            if partition not in tails:
                _, position = recovery.lookup(partition, POSITION_KEY)
                tails[partition] = recovery.unread(partition, position)
            readings.append(Reading.of(entry.snapshots, tails[partition]))
        rates = self._known_rates(0)
        agents = [
            predict(entry.head.agent_id, reading, rates)
            for entry, reading in zip(entries, readings, strict=True)
        ]
        return predict_fleet(agents, readings, tails.values(), self._bulk_rates(entries, tails))

    def calibrate(self, agent_ids: Iterable[str] | None = None, *, seconds: float = 1.0) -> Rates:
        """Measure the rates again: recover small and large agents of ``agent_ids`` (None: of all)
        for about ``seconds``.
        """
        if agent_ids is None:
            candidates = list(self._candidates(0))
        else:
            candidates = [
                _Candidate(agent_id, self._reading_of(agent_id)) for agent_id in agent_ids
            ]
        rates = fit(list(self._measure(candidates, seconds)))
        with self._lock:
            self._rates = rates
        return rates

    def _known_rates(self, first_partition: int, seconds: float = 1.0) -> Rates:
        """The rates, which the first call measures on agents from ``first_partition`` on."""
        with self._lock:
            if self._rates is None:
                candidates = list(self._candidates(first_partition))
                self._rates = fit(list(self._measure(candidates, seconds)))
            return self._rates

    def _measure(
        self, candidates: Sequence[_Candidate], seconds: float
    ) -> Iterator[tuple[Reading, float]]:
        """Recover candidates for about ``seconds``, and yield the reading and time of each."""
        deadline: float | None = None
        for candidate in _spread(candidates):
            started = self._clock()
            try:
                recovered = self._recovery.recover_or_empty(candidate.agent_id)
            except HeadwaterError as error:
                log.debug("agent %r not measured: %s", candidate.agent_id, error)
                continue
            ended = self._clock()
            if deadline is None:
                # The first one also connects, and does not count.
                deadline = ended + seconds
            elif ended <= deadline:
                # The tail may have been cached, so count the events that were really read.
                chain = candidate.reading
                tail = max(0, recovered.records - chain.records)
                yield replace(chain, tail_records=tail), ended - started
            if ended > deadline:
                return

    def _candidates(self, first_partition: int) -> Iterator[_Candidate]:
        """Yield up to ``_CANDIDATES`` random agents that have snapshots. This begins with
        ``first_partition``, and reads further partitions until it has half that number.
        """
        partitions = self._recovery.partitions
        left = _CANDIDATES
        for number in range(partitions):
            partition = (first_partition + number) % partitions
            index = self._recovery.index_of(partition, self._sample_keys(partition, left))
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

    def _sample_keys(self, partition: int, count: int) -> list[bytes] | None:
        """A sample of a partition's first agents, from the index's list of existing ones. None if
        that list cannot be read, which makes ``index_of`` read the whole partition.
        """
        with suppress(PagesOutdated):
            if (listed := self._recovery.lists(partition)) is not None:
                lists, _ = listed
                keys = [key_in(row) for row in lists.rows(EXISTING, limit=_SAMPLED_FROM)]
                return random.Random(partition).sample(keys, min(count, len(keys)))
        return None

    def _reading_of(self, agent_id: str) -> Reading:
        partition = self._recovery.partition_of(agent_id)
        entry, start = self._recovery.lookup(partition, agent_id.encode())
        tail = self._recovery.unread(partition, start)
        is_indexed = entry is not None and entry.head.exists
        if not is_indexed and not tail:  # otherwise the tail may have the agent
            raise AgentNotFound(f"agent {agent_id!r} is not in the log, or was deleted")
        return Reading.of(entry.snapshots if entry is not None else (), tail)

    def _indexed_entries(self, tails: dict[int, int]) -> Iterator[IndexEntry]:
        """Yield the entry of every existing agent, and store each partition's tail length in
        ``tails``.
        """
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
        """The typical bulk rates, scaled by the time of a real bulk recovery. That recovers some
        agents of the partition that has the most.
        """
        recovery = self._recovery
        by_partition: dict[int, list[IndexEntry]] = {}
        for entry in entries:
            if entry.snapshots:
                partition = recovery.partition_of(entry.head.agent_id)
                by_partition.setdefault(partition, []).append(entry)
        if not by_partition:
            return TYPICAL_BULK
        partition = max(by_partition, key=lambda number: len(by_partition[number]))
        chosen = list(_newest_chains(by_partition[partition]))
        expected = bulk_seconds(
            [Reading.of(entry.snapshots) for entry in chosen], [tails[partition]], TYPICAL_BULK
        )
        keys = {entry.head.agent_id.encode() for entry in chosen}

        def recover_all() -> None:
            for _ in recover_partition(recovery, partition, keys):
                pass

        recover_all()  # the first run also connects, so it is not timed
        started = self._clock()
        recover_all()
        return TYPICAL_BULK.scaled((self._clock() - started) / expected)


def _spread(candidates: Sequence[_Candidate]) -> list[_Candidate]:
    """Up to ``_SAMPLE`` candidates, evenly spread over the predicted times.

    They are shuffled, so that a measurement that ends early still covers all sizes. The first one
    comes twice, because :meth:`Predictor._measure` does not count the first recovery.
    """
    ordered = sorted(candidates, key=lambda candidate: TYPICAL.seconds(candidate.reading))
    count = min(_SAMPLE, len(ordered))
    if not count:
        return []
    step = (len(ordered) - 1) / max(1, count - 1)
    chosen = [ordered[round(number * step)] for number in range(count)]
    random.Random(count).shuffle(chosen)
    return [chosen[0], *chosen]


def _newest_chains(entries: Sequence[IndexEntry]) -> Iterator[IndexEntry]:
    """The agents with the newest chains, until they have at least ``_BULK_BYTES`` in total.

    Their records lie close together with few others between them, as in a recovery of all agents.
    """
    left = _BULK_BYTES
    for entry in sorted(entries, key=lambda entry: entry.snapshots[0].offset, reverse=True):
        if left <= 0:
            return
        left -= Reading.of(entry.snapshots).size_bytes
        yield entry
