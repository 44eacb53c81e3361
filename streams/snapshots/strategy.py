"""Strategies that choose an agent's next snapshot: full, incremental, or a merge of increments.

A strategy is a pure function of the agent's chain. It affects storage and recovery time, never the
state.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, ClassVar, Protocol, runtime_checkable

from headwater.errors import ConfigError
from headwater.loader import installed_plugins
from headwater.log.snapshots.encoding import Pointer
from headwater.recovery.predict import RECORD_BYTES, TYPICAL, Rates, Reading, records_of
from headwater.state.model import FIELDS

__all__ = [
    "FULL",
    "INCREMENT",
    "RECORD_BYTES",
    "STRATEGIES",
    "Budget",
    "ChainLength",
    "Decision",
    "Outweigh",
    "SnapshotStrategy",
    "make_strategy",
    "newest",
]


@dataclass(frozen=True, slots=True, kw_only=True)
class Decision:
    """Write a ``full`` snapshot, or else an increment that is merged with the ``merge`` newest
    increments of the chain.
    """

    full: bool = False
    merge: int = 0


FULL = Decision(full=True)
INCREMENT = Decision()


@runtime_checkable
class SnapshotStrategy(Protocol):
    """Chooses an agent's next snapshot, given its chain (a full snapshot and its increments) and
    the payload bytes of its new changes. A strategy is called only for an agent that has a chain.
    """

    @property
    def counted(self) -> int:
        """For how many of the last increments the strategy needs to know the number of state fields
        that they changed. Counting takes some microseconds per change, so most strategies return 0.
        """

    def decide(
        self, chain: Sequence[Pointer], new_bytes: int, changed_fields: Sequence[int]
    ) -> Decision:
        """Choose what to write next. ``changed_fields`` has the number of fields that each of the
        last increments changed.
        """


@dataclass(frozen=True, slots=True, kw_only=True)
class ChainLength:
    """Writes a full snapshot if the chain has more than ``longest`` increments, or if the last
    ``counted`` increments (or as many as there are) changed more than ``share`` of the state's
    fields on average. Otherwise it writes an increment.
    """

    longest: int = 10
    share: float = 0.5
    counted: int = 5

    def __post_init__(self) -> None:
        if self.longest < 0 or self.share < 0 or self.counted < 1:
            raise ConfigError(
                "a chain's length and share must be 0 or more, and the increments counted 1 or "
                f"more, not {self.longest}, {self.share:g} and {self.counted}"
            )

    def decide(
        self, chain: Sequence[Pointer], new_bytes: int, changed_fields: Sequence[int]
    ) -> Decision:
        """What to write next."""
        allowed = self.share * len(FIELDS) * len(changed_fields)
        too_long = len(chain) - 1 > self.longest
        return FULL if too_long or sum(changed_fields) > allowed else INCREMENT


@dataclass(frozen=True, slots=True, kw_only=True)
class Outweigh:
    """Writes a full snapshot when the increments would exceed ``factor`` times the bytes of the
    last full one.

    Until then it writes increments, and keeps at most ``increments`` of them. A new increment is
    merged with as many of the newest ones as this limit requires. The merge also takes in each next
    older increment that is at most ``ratio`` times as large as all that is merged so far. So sizes
    grow geometrically towards the old end, and each byte is rewritten a logarithmic number of
    times.

    The defaults were chosen with recorded runs and a commit after every change: compared with the
    bytes of the events, 0.89 times as many are kept and 2.26 times as many written, and a recovery
    reads 3.6 records on average.
    """

    factor: float = 2.0
    increments: int = 5
    ratio: float = 0.8
    counted: ClassVar[int] = 0

    def decide(
        self, chain: Sequence[Pointer], new_bytes: int, changed_fields: Sequence[int]
    ) -> Decision:
        """What to write next."""
        # `RECORD_BYTES` is the approximate size of a snapshot's record without its payload.
        sizes = [pointer.size + RECORD_BYTES for pointer in chain]
        full_size, increment_sizes = sizes[0], sizes[1:]
        new_size = new_bytes + RECORD_BYTES
        if sum(increment_sizes) + new_size > self.factor * full_size:
            return FULL
        too_many = max(0, len(increment_sizes) + 1 - self.increments)
        return Decision(merge=newest(increment_sizes, new_size, self.ratio, least=too_many))


def newest(sizes: Sequence[int], new: int, ratio: float = 2.0, least: int = 4) -> int:
    """How many of the last ``sizes`` to merge with an increment of ``new`` bytes: ``least`` if
    there are that many, and more by ``ratio`` as in :class:`Outweigh`.
    """
    gathered = new
    count = 0
    for size in reversed(sizes):
        if count >= least and size > ratio * gathered:
            break
        gathered += size
        count += 1
    return count


@dataclass(frozen=True, slots=True, kw_only=True)
class Budget:
    """Limits the predicted time to read a chain to ``rto_ms``, and writes as little as possible.

    It writes an increment while the chain fits into the budget and has at most ``increments`` of
    them. Beyond that, it merges the newest increments as :class:`Outweigh` does. If that is not
    enough, it merges as many as necessary. If those exceed ``share`` of the full snapshot's bytes,
    it writes a full snapshot instead. So a long budget leads to few full snapshots, and a short one
    to short chains.

    If a full snapshot alone exceeds the budget, the strategy ``otherwise`` decides. ``rates``
    describe the speed of one recovery. The budget does not include the time to read the tail of
    events.
    """

    rto_ms: float
    rates: Rates = TYPICAL
    increments: int = 64
    ratio: float = 2.0
    least: int = 4
    share: float = 0.5
    otherwise: SnapshotStrategy = Outweigh()

    @property
    def counted(self) -> int:
        """The same as for the strategy ``otherwise``."""
        return self.otherwise.counted

    def decide(
        self, chain: Sequence[Pointer], new_bytes: int, changed_fields: Sequence[int]
    ) -> Decision:
        """What to write next."""
        sizes = [pointer.size for pointer in chain]
        if not self.fits(sizes[:1]):
            return self.otherwise.decide(chain, new_bytes, changed_fields)
        if len(sizes) <= self.increments and self.fits([*sizes, new_bytes]):
            return INCREMENT
        increment_sizes = [size + RECORD_BYTES for size in sizes[1:]]
        new_size = new_bytes + RECORD_BYTES
        by_ratio = newest(increment_sizes, new_size, self.ratio, least=0)
        if by_ratio and self.fits(_merged(sizes, by_ratio, new_bytes)):
            return Decision(merge=by_ratio)
        # Larger merges would soon be rewritten, so they must be small compared with a full
        # snapshot.
        fewest = newest(increment_sizes, new_size, self.ratio, self.least)
        for merge in range(fewest, len(sizes)):
            merged = _merged(sizes, merge, new_bytes)
            if merge == 0 or merged[-1] > self.share * sizes[0]:
                break
            if self.fits(merged):
                return Decision(merge=merge)
        return FULL

    def fits(self, sizes: Sequence[int]) -> bool:
        """Whether a chain with these payloads can be read within the budget, as predicted."""
        reading = Reading(
            records=sum(map(records_of, sizes)),
            size_bytes=sum(sizes) + RECORD_BYTES * len(sizes),
        )
        return self.rates.seconds(reading) * 1000 <= self.rto_ms


def _merged(sizes: Sequence[int], merge: int, new_bytes: int) -> list[int]:
    """The sizes after a merge of the last ``merge`` with the new increment."""
    kept = len(sizes) - merge
    return [*sizes[:kept], sum(sizes[kept:]) + new_bytes]


STRATEGIES = ("outweigh", "chain-length", "budget")
ENTRY_POINTS = "headwater.snapshot_strategies"


def make_strategy(
    name: str,
    *,
    rto_ms: float | None = None,
    rates: Rates = TYPICAL,
    chain: Mapping[str, float | None] = MappingProxyType({}),
) -> SnapshotStrategy:
    """The strategy called ``name``: one of :data:`STRATEGIES`, or one that an installed package
    provides under the entry point group ``headwater.snapshot_strategies``.

    "budget" requires ``rto_ms``, and uses ``rates``; "chain-length" accepts the fields of
    :class:`ChainLength` in ``chain``, None for a default. Raises :class:`ConfigError`.
    """
    if (name == "budget") != (rto_ms is not None):
        raise ConfigError("rto_ms is required for the strategy 'budget', and allowed for no other")
    given: dict[str, Any] = {key: value for key, value in chain.items() if value is not None}
    if given and name != "chain-length":
        raise ConfigError(f"{', '.join(given)}: allowed for the strategy 'chain-length' only")
    if rto_ms is not None:
        if not rto_ms > 0:
            raise ConfigError(f"rto_ms must be above 0, not {rto_ms:g}")
        return Budget(rto_ms=rto_ms, rates=rates)
    if name == "chain-length":
        return ChainLength(**given)
    return Outweigh() if name == "outweigh" else _installed(name)


def _installed(name: str) -> SnapshotStrategy:
    for described, strategy in installed_plugins(ENTRY_POINTS, name):
        if not isinstance(strategy, SnapshotStrategy):
            raise ConfigError(
                f"{described}: makes a {type(strategy).__name__}, which lacks `counted` or `decide`"
            )
        return strategy
    raise ConfigError(
        f"unknown strategy {name!r}; use one of {', '.join(STRATEGIES)}, or install a package with "
        f"an entry point of that name in the group {ENTRY_POINTS}"
    )
