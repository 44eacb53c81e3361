"""A model of recovery time. Pure: reads nothing.

The time is a sum of a fixed part and parts for each snapshot record, each byte, and each event in
the partition's tail, other agents' included. The four rates are fitted to measured recoveries.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import astuple, dataclass
from datetime import timedelta
from statistics import median

from headwater.log.snapshots.encoding import Pointer

RECORD_BYTES = 350
"""The approximate size of a snapshot record without its payload."""
CHUNK_BYTES = 900_000
"""Larger payloads are stored in several records."""

_PARTITION_AGENTS = 100
"""Reading a partition takes as long as the fixed part of so many agents."""
_PRIOR_WEIGHT = 1e-4
_LEAST = 1e-3
_SWEEPS = 1000
_CLOSE = 1e-10


@dataclass(frozen=True, slots=True, kw_only=True)
class Reading:
    """What the recovery of an agent reads: snapshot records, their bytes, and the events in its
    partition after the compactor's position, without those that the client has kept.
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
    return 1 if size_bytes <= CHUNK_BYTES else 1 - -size_bytes // CHUNK_BYTES


@dataclass(frozen=True, slots=True, kw_only=True)
class Rates:
    """Seconds for each recovery, snapshot record, byte, and event in the tail. None is negative."""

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
        return max(self.agents, key=lambda each: each.seconds, default=None)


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
    """The prediction for a fleet, from each agent's and the tails of its partitions."""
    read, behind = list(readings), list(tails)
    return FleetPrediction(
        agents=tuple(agents),
        records=sum(r.records for r in read) + sum(behind),
        size_bytes=sum(r.size_bytes for r in read),
        seconds=bulk_seconds(read, behind, bulk),
    )


def bulk_seconds(readings: Iterable[Reading], tails: Sequence[int], bulk: Rates) -> float:
    """The predicted time of recovering many agents at once from partitions with these tails."""
    each = sum(bulk.seconds(Reading(records=r.records, size_bytes=r.size_bytes)) for r in readings)
    return each + bulk.tail_record_s * sum(tails) + bulk.fixed_s * _PARTITION_AGENTS * len(tails)


def fit(measured: Sequence[tuple[Reading, float]], prior: Rates = TYPICAL) -> Rates:
    """Fit the rates to ``measured`` recoveries, each with its seconds.

    Minimises the squares of relative errors by coordinate descent, with each rate at least a
    thousandth of the prior one. ``prior`` weighs as much as a ten-thousandth of a recovery, so that
    rates which the sample does not determine stay near it. Finally scales all rates so that half of
    the recoveries took longer than predicted, because relative errors favour fast ones.
    """
    known = [(reading, seconds) for reading, seconds in measured if seconds > 0]
    if not known:
        return prior
    base = astuple(prior)
    rows = [
        [rate * amount / seconds for rate, amount in zip(base, _amounts(reading), strict=True)]
        for reading, seconds in known
    ]
    factors = _nonnegative(rows)
    rates = _rates(rate * factor for rate, factor in zip(base, factors, strict=True))
    # No rate is 0, so no prediction is 0 either.
    return rates.scaled(median(seconds / rates.seconds(reading) for reading, seconds in known))


def _amounts(reading: Reading) -> tuple[float, ...]:
    return 1.0, reading.records, reading.size_bytes, reading.tail_records


def _nonnegative(rows: Sequence[Sequence[float]]) -> list[float]:
    """The factors x, none below _LEAST, that minimise |rows x - 1|^2 + weight |x - 1|^2."""
    columns = list(zip(*rows, strict=True))
    products = [
        [sum(a * b for a, b in zip(one, other, strict=True)) for other in columns]
        for one in columns
    ]
    wanted = [sum(column) + _PRIOR_WEIGHT for column in columns]
    factors = [1.0] * len(columns)
    for _ in range(_SWEEPS):
        moved = 0.0
        for j, row in enumerate(products):
            others = sum(row[k] * factors[k] for k in range(len(row)) if k != j)
            value = max(_LEAST, (wanted[j] - others) / (row[j] + _PRIOR_WEIGHT))
            moved = max(moved, abs(value - factors[j]))
            factors[j] = value
        if moved < _CLOSE:
            break
    return factors
