"""The compactor: makes full and incremental snapshots, and their index, from the events.

``headwater compact`` runs one instance. Several instances share the partitions.
"""

from headwater.log.snapshots.encoding import Pointer

from .compactor import Compactor, CompactorStats, PartitionStats, to_json
from .partition import Bounds, Timing
from .strategy import (
    Budget,
    ChainLength,
    Decision,
    Outweigh,
    SnapshotStrategy,
    make_strategy,
)

__all__ = [
    "Bounds",
    "Budget",
    "ChainLength",
    "Compactor",
    "CompactorStats",
    "Decision",
    "Outweigh",
    "PartitionStats",
    "Pointer",
    "SnapshotStrategy",
    "Timing",
    "make_strategy",
    "to_json",
]
