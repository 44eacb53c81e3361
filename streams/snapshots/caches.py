"""How a compactor divides the memory for its caches."""

from __future__ import annotations

from dataclasses import dataclass

from headwater.config.convert import as_size
from headwater.config.services import COMPACTOR_CACHE
from headwater.errors import ConfigError

CACHE_BYTES = as_size(COMPACTOR_CACHE, "--cache-bytes")
AGENT_BYTES = 2500
"""The memory of a usual agent: its head, its index records, and the ids of its checkpoints."""
_PAGE_BYTES = 6000
"""The memory of a page, with its share of the lists' pages and of the rows that were looked up."""
_SNAPSHOT_SLACK = 1.25
"""The encoder allocates up to half more than a payload's length, which is all the cache counts."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CacheShares:
    """All partitions share ``snapshot_bytes``. ``agents`` and ``pages`` are per partition."""

    snapshot_bytes: int
    agents: int
    pages: int

    @classmethod
    def of(cls, cache_bytes: int, partitions: int) -> CacheShares:
        """Snapshots get half of the total, agents a third, and pages a sixth."""
        if cache_bytes < 0:
            raise ConfigError(f"cache_bytes is below 0: {cache_bytes}")
        return cls(
            snapshot_bytes=int(cache_bytes / 2 / _SNAPSHOT_SLACK),
            agents=cache_bytes // 3 // AGENT_BYTES // partitions,
            pages=cache_bytes // 6 // _PAGE_BYTES // partitions,
        )
