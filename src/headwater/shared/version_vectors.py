"""Version vectors, which tell whether two writes are concurrent."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum


class VersionOrder(Enum):
    """How one version relates to another."""

    BEFORE = "before"
    AFTER = "after"
    EQUAL = "equal"
    CONCURRENT = "concurrent"


@dataclass(frozen=True, slots=True)
class VersionVector:
    """Which writes a version includes: of each writer all up to its counter. ``at`` is when the
    last of them was made, in milliseconds since 1970 by its writer's clock; it decides nothing.
    """

    counters: Mapping[str, int] = field(default_factory=dict)
    at: int = field(default=0, compare=False)


def compare(one: VersionVector, other: VersionVector) -> VersionOrder:
    """Whether ``one`` is BEFORE ``other``, AFTER it, EQUAL, or CONCURRENT."""
    writers = one.counters.keys() | other.counters.keys()
    pairs = [(one.counters.get(w, 0), other.counters.get(w, 0)) for w in writers]
    is_behind = any(a < b for a, b in pairs)
    is_ahead = any(a > b for a, b in pairs)
    if is_behind and is_ahead:
        return VersionOrder.CONCURRENT
    if is_behind:
        return VersionOrder.BEFORE
    return VersionOrder.AFTER if is_ahead else VersionOrder.EQUAL


def merge(one: VersionVector, other: VersionVector) -> VersionVector:
    """The least version that includes both."""
    writers = one.counters.keys() | other.counters.keys()
    return VersionVector(
        {w: max(one.counters.get(w, 0), other.counters.get(w, 0)) for w in writers},
        max(one.at, other.at),
    )


def increment(vector: VersionVector, writer: str, at: int, *, least: int = 1) -> VersionVector:
    """The version after another write of ``writer``, whose counter becomes at least ``least``."""
    counter = max(vector.counters.get(writer, 0) + 1, least)
    return VersionVector({**vector.counters, writer: counter}, at)
