"""A model of recovery time. Pure: reads nothing.

The time is a sum of a fixed part and parts for each snapshot record, each byte, and each event in
the partition's tail, other agents' included. The four rates are fitted to measured recoveries.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import astuple, dataclass
from datetime import timedelta

from headwater.log.snapshots.encoding import Pointer

RECORD_BYTES = 350
"""The approximate size of a snapshot record without its payload."""
CHUNK_BYTES = 900_000
"""Larger payloads are stored in several records."""

_PARTITION_AGENTS = 100
"""Reading a partition takes as long as the fixed part of this many agents."""
_PRIOR_WEIGHT = 1e-4
"""The weight of the prior rates in a fit, where one measured recovery has the weight 1."""
_MIN_FACTOR = 1e-3
"""The smallest factor by which a fit may multiply a prior rate."""
# The coordinate descent ends after this many sweeps, or once no factor moves by the tolerance.
_MAX_SWEEPS = 1000
_TOLERANCE = 1e-10


@dataclass(frozen=True, slots=True, kw_only=True)
class Reading:
    """What the recovery of an agent reads: snapshot records, their bytes, and the events in its
    partition after the compactor's position. Events that the client has cached do not count.
    """

    records: int
    size_bytes: int
    tail_records: int = 0

    @classmethod
    def of(cls, chain: Iterable[Pointer], tail_records: int = 0) -> Reading:
        """The reading of a chain of snapshots and a tail. Bytes are before compression."""
        sizes = [pointer.size for pointer in chain]
        return cls(
            records=sum(map(records_of, sizes)),
            size_bytes=sum(sizes) + RECORD_BYTES * len(sizes),
            tail_records=tail_records,
        )


def records_of(size_bytes: int) -> int:
    """The number of records of a snapshot with that payload, chunks included."""
    if size_bytes <= CHUNK_BYTES:
        return 1
    return 1 + math.ceil(size_bytes / CHUNK_BYTES)  # the snapshot's own record, and its chunks


@dataclass(frozen=True, slots=True, kw_only=True)
class Rates:
    """The seconds that each recovery, snapshot record, byte, and event in the tail takes. No rate
    is negative.
    """

    fixed_s: float
    record_s: float
    byte_s: float
    tail_record_s: float

    def seconds(self, reading: Reading) -> float:
        """The predicted time."""
        return (
            self.fixed_s
            + self.record_s * reading.records
            + self.byte_s * reading.size_bytes
            + self.tail_record_s * reading.tail_records
        )

    def scaled(self, factor: float) -> Rates:
        """All rates multiplied by ``factor``."""
        return _rates(rate * factor for rate in astuple(self))


def _rates(values: Iterable[float]) -> Rates:
    fixed_s, record_s, byte_s, tail_record_s = values
    return Rates(fixed_s=fixed_s, record_s=record_s, byte_s=byte_s, tail_record_s=tail_record_s)


TYPICAL = Rates(fixed_s=1e-3, record_s=1e-3, byte_s=5e-9, tail_record_s=2e-6)
"""For one agent, by a client that follows the index, on a small machine shared with a broker."""
TYPICAL_BULK = Rates(fixed_s=1e-4, record_s=4e-5, byte_s=5e-9, tail_record_s=2e-6)
"""For each of many agents recovered at once, on the same machine."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Prediction:
    """What the recovery of one agent reads, and the predicted time.

    ``records`` includes the ``tail_records`` of the agent's partition. ``size_bytes`` is that of
    the snapshots before compression; the size of the tail is unknown.
    """

    agent_id: str
    records: int
    size_bytes: int
    tail_records: int
    seconds: float

    @property
    def duration(self) -> timedelta:
        """The predicted time."""
        return timedelta(seconds=self.seconds)


@dataclass(frozen=True, slots=True, kw_only=True)
class FleetPrediction:
    """Predictions for each agent, and for a ``recover_many()`` of all: ``records``, ``size_bytes``
    and ``seconds``.
    """

    agents: tuple[Prediction, ...]
    records: int
    size_bytes: int
    seconds: float

    @property
    def longest(self) -> Prediction | None:
        """The agent with the longest recovery; None if there are no agents."""
        return max(self.agents, key=lambda agent: agent.seconds, default=None)


def predict(agent_id: str, reading: Reading, rates: Rates) -> Prediction:
    """The prediction for one agent."""
    return Prediction(
        agent_id=agent_id,
        records=reading.records + reading.tail_records,
        size_bytes=reading.size_bytes,
        tail_records=reading.tail_records,
        seconds=rates.seconds(reading),
    )


def predict_fleet(
    agents: Sequence[Prediction], readings: Iterable[Reading], tails: Iterable[int], bulk: Rates
) -> FleetPrediction:
    """The prediction for a fleet, from the predictions and readings of its agents, and the length
    of the tail in each of its partitions.
    """
    readings, tails = list(readings), list(tails)
    return FleetPrediction(
        agents=tuple(agents),
        records=sum(reading.records for reading in readings) + sum(tails),
        size_bytes=sum(reading.size_bytes for reading in readings),
        seconds=bulk_seconds(readings, tails, bulk),
    )


def bulk_seconds(readings: Iterable[Reading], tails: Sequence[int], bulk: Rates) -> float:
    """The predicted time of recovering many agents at once from partitions with these tails."""
    # A tail is read once for its partition, and not for each agent.
    agents_s = sum(
        bulk.seconds(Reading(records=reading.records, size_bytes=reading.size_bytes))
        for reading in readings
    )
    tails_s = bulk.tail_record_s * sum(tails)
    partitions_s = bulk.fixed_s * _PARTITION_AGENTS * len(tails)
    return agents_s + tails_s + partitions_s


def fit(measured: Sequence[tuple[Reading, float]], prior: Rates = TYPICAL) -> Rates:
    """Fit the rates to ``measured`` recoveries, each with its seconds.

    Minimises the squares of relative errors by coordinate descent, with each rate at least a
    thousandth of the prior one. ``prior`` weighs as much as a ten-thousandth of a recovery, so that
    rates which the sample does not determine stay near it. Finally scales all rates so that half of
    the recoveries took longer than predicted, because relative errors favour fast ones.
    """
    usable = [(reading, seconds) for reading, seconds in measured if seconds > 0]
    if not usable:
        return prior
    prior_rates = astuple(prior)
    # One row for each recovery: each part of the prior prediction, as a share of the measured time.
    rows = [
        [
            rate * amount / seconds
            for rate, amount in zip(prior_rates, _amounts(reading), strict=True)
        ]
        for reading, seconds in usable
    ]
    factors = _fit_factors(rows)
    rates = _rates(rate * factor for rate, factor in zip(prior_rates, factors, strict=True))
    from statistics import median

    # No rate is 0, so no prediction is 0 either.
    return rates.scaled(median(seconds / rates.seconds(reading) for reading, seconds in usable))


def _amounts(reading: Reading) -> tuple[float, ...]:
    return 1.0, reading.records, reading.size_bytes, reading.tail_records


def _fit_factors(rows: Sequence[Sequence[float]]) -> list[float]:
    """The factors x that minimise ``|rows x - 1|^2 + _PRIOR_WEIGHT |x - 1|^2``, each at least
    ``_MIN_FACTOR``.
    """
    # The normal equations are (gram + _PRIOR_WEIGHT I) x = targets.
    columns = list(zip(*rows, strict=True))
    gram = [[_dot(column, other) for other in columns] for column in columns]
    targets = [sum(column) + _PRIOR_WEIGHT for column in columns]
    factors = [1.0] * len(columns)
    for _ in range(_MAX_SWEEPS):
        largest_move = 0.0
        for j, row in enumerate(gram):
            # Solve equation j for factor j, with the other factors fixed.
            others = sum(row[k] * factors[k] for k in range(len(row)) if k != j)
            value = max(_MIN_FACTOR, (targets[j] - others) / (row[j] + _PRIOR_WEIGHT))
            largest_move = max(largest_move, abs(value - factors[j]))
            factors[j] = value
        if largest_move < _TOLERANCE:
            break
    return factors


def _dot(left: Sequence[float], right: Sequence[float]) -> float:
    return sum(a * b for a, b in zip(left, right, strict=True))
