"""The last states of busy agents, so that a change does not apply all their increments again."""

from __future__ import annotations

from typing import NamedTuple

from headwater.log.fold import FoldedAgent
from headwater.log.snapshots.encoding import IndexEntry, Pointer

_OVERHEAD_BYTES = 2000


class _KnownState(NamedTuple):
    full: Pointer
    agent: FoldedAgent


class KnownStates:
    """Keeps the most recent states, up to ``limit_bytes`` as measured by their full snapshots."""

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes, self._size_bytes = limit_bytes, 0
        self._states: dict[bytes, _KnownState] = {}

    def pop(self, key: bytes, entry: IndexEntry | None) -> FoldedAgent | None:
        """Remove an agent's state. Returns it if it is a version within the chain of ``entry``."""
        if (known := self._states.pop(key, None)) is None:
            return None
        self._size_bytes -= known.full.size + _OVERHEAD_BYTES
        if entry is None or entry.snapshots[:1] != (known.full,):
            return None
        return known.agent if known.agent.head.version <= entry.head.version else None

    def put(self, key: bytes, entry: IndexEntry, agent: FoldedAgent) -> None:
        """Keep a copy of the state that was verified for ``entry``."""
        self.pop(key, None)
        if not entry.snapshots or entry.snapshots[-1].to_version != agent.head.version:
            return
        full = entry.snapshots[0]
        if full.size > self._limit_bytes // 4:  # it would push out too many others
            return
        self._states[key] = _KnownState(full, agent.share())
        self._size_bytes += full.size + _OVERHEAD_BYTES
        while self._size_bytes > self._limit_bytes:
            self.pop(next(iter(self._states)), None)
