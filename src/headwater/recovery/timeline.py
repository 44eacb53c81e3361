"""Reads an agent's timeline from its partition of events."""

from __future__ import annotations

import threading

from headwater.kafka.offsets import offset_of
from headwater.kafka.outcomes import headers_of
from headwater.log.fold import Admission
from headwater.log.inboxes import inbox_id
from headwater.log.lives import ops_in
from headwater.log.timeline import Activity, Timeline
from headwater.recovery.recover import Recovery
from headwater.recovery.replay import BEGINS_AGAIN, PartitionReplay, ReplayStep


class TimelineReader:
    """The ``most`` newest activities of an agent, as far as its events are kept. The first read
    covers the whole partition, later ones what is new. Thread-safe.
    """

    def __init__(self, recovery: Recovery, agent_id: str, most: int | None = None) -> None:
        self._recovery, self._most = recovery, most
        self._partition = recovery.partition_of(agent_id)
        self._key = agent_id.encode()
        self._keys = {self._key, inbox_id(agent_id, recovery.partitions).encode()}
        self._lock = threading.Lock()
        self._read: tuple[PartitionReplay, Timeline, int] | None = None
        """With the offset of the next event."""

    def read(self) -> list[Activity]:
        """Oldest first; none for an agent that is not in the log."""
        with self._lock:
            return self._recovery.from_oldest_event(self._partition, self._continue).activities()

    def _continue(self, first: int) -> Timeline:
        known, self._read = self._read, None  # after an error, it begins again
        end = self._recovery.events_end(self._partition)
        if known is None or not first <= known[2] <= end:
            replays = PartitionReplay(self._recovery, self._partition, self._keys, first)
            known = replays, Timeline(replays.of(self._key).agent, self._most), first
        replays, timeline, start = known
        for step in replays.steps(self._keys, end, start=start):
            own = replays.of(self._key)
            if own.error is not None:
                break
            if step.outcome == BEGINS_AGAIN and step.replay is own:
                timeline = Timeline(own.agent, self._most)
            # Before the agent's replay there may be an erasure, which would not be seen.
            elif offset_of(step.event) >= own.offset:
                self._take(timeline, step)
        if (error := replays.of(self._key).error) is not None:
            raise error
        self._read = replays, timeline, end
        return timeline

    def _take(self, timeline: Timeline, step: ReplayStep) -> None:
        if (change := step.change) is None:
            return
        is_admitted = step.outcome == Admission.ADMITTED.value
        if step.event.key() != self._key:
            if is_admitted and change.kind == "CHANGE":
                timeline.take_messages(ops_in(change.patch), change.node_id)
        elif is_admitted:
            timeline.take_record(change, headers_of(step.event), step.replay.agent)
        elif change.kind == "BARRIER":
            timeline.take_barrier(change, headers_of(step.event))
