"""Folds a partition's events into a scratch store, with the compactor's accumulator and commits.

Only memory limits a commit, as for a compactor with a backlog. So the cost does not depend on the
time between an agent's changes. If a commit spans too long to leave its versions to their events,
the planner writes them as increments.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable

from confluent_kafka import Message

from headwater.concurrency.clock import wall_ms
from headwater.config import Config
from headwater.kafka.offsets import offset_of
from headwater.log.large_patches import PART_BYTES

from ..snapshots.accumulator import ChangeAccumulator, Parked
from ..snapshots.commit import Commit, span_ms_of
from ..snapshots.offline import offline_settings
from .scratch import ScratchStore

COMMIT_BYTES = 64 << 20
"""Each commit writes a snapshot of each changed agent, which is most of the work."""
KEPT_AGENTS = 10_000
_CACHE_BYTES = 32 << 20


class TableReplay:
    """Continues from the store's position. ``replayed`` counts the events, of which ``last`` has
    the newest one's offset and timestamp.
    """

    def __init__(self, config: Config, partitions: int, store: ScratchStore) -> None:
        self.replayed = 0
        self.last = -1, -1
        self._config, self._partitions, self._store = config, partitions, store
        self._settings = offline_settings("rebuild", _CACHE_BYTES, span_ms_of(config))
        self._newest_ms = self._agents = 0
        self._accumulator = self._new_accumulator()
        batches = store.events.batches(self._accumulator.next_offset, store.events.end)
        self._batches, self._fetched = filter(None, batches), list[Message]()

    def run(self, until: int, advance: Callable[[int], None]) -> Parked | None:
        """Replay to offset ``until``, or up to the record that parks the partition. ``advance`` is
        called with the offset that was reached.
        """
        while self._accumulator.parked is None and (batch := self._next_batch(until)):
            while batch and self._accumulator.parked is None:
                batch = batch[self._take(batch) :]
            advance(self._accumulator.next_offset)
        self._accumulator.end_at(until)
        self._commit()
        return self._accumulator.parked

    def reload(self) -> None:
        """After a run: read the index entries again, because some were replaced."""
        self._agents, self._accumulator = 0, self._new_accumulator()

    def _next_batch(self, until: int) -> list[Message]:
        """All runs share one scan, since there may be one for each agent."""
        fetched = self._fetched or next(self._batches, [])
        count = bisect_left(fetched, until, key=offset_of)
        self._fetched = fetched[count:]
        return fetched[:count]

    def _take(self, batch: list[Message]) -> int:
        """Process the records that belong into the next commit; returns their number."""
        accumulator = self._accumulator
        accumulator.take(batch)
        if taken := bisect_left(batch, accumulator.next_offset, key=offset_of):
            self.replayed += taken
            self.last = offset_of(batch[taken - 1]), batch[taken - 1].timestamp()[1]
            self._newest_ms = max(self._newest_ms, *(e.timestamp()[1] for e in batch[:taken]))
        is_full = (
            accumulator.pending_bytes >= COMMIT_BYTES or accumulator.pending_agents >= KEPT_AGENTS
        )
        if is_full or taken < len(batch):
            self._commit()
        return taken

    def _commit(self) -> None:
        """Snapshots get the time of the newest event so far: none is older than its changes."""
        now_ms = min(self._newest_ms, wall_ms()) or wall_ms()
        batch = self._accumulator.harvest(now_ms)
        Commit(self._store.events.partition, self._store, self._settings, batch, now_ms).run()
        self._agents += len(batch.agents) + len(batch.records)
        if self._agents >= KEPT_AGENTS and self._accumulator.parked is None:
            self.reload()

    def _new_accumulator(self) -> ChangeAccumulator:
        store, policies = self._store, self._config.checkpoints
        place = store.events.partition, self._partitions
        return ChangeAccumulator(*place, store.take_over(), PART_BYTES, policies, replays=True)
