"""An agent's head and life entry, kept up to date from the records that the follower has anyway."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from confluent_kafka import Message

from headwater.kafka.offsets import offset_of
from headwater.log.fold import Head, genesis
from headwater.log.lives import LifeEntry
from headwater.recovery.bulk import next_life, noted_until
from headwater.recovery.recover import Recovery


class KnownLife(NamedTuple):
    """A head and its life, with at least the records below ``next_offset``."""

    head: Head
    life: LifeEntry
    next_offset: int


class FollowedLife:
    """It never reads the agent's state. Thread-safe: each read replaces ``known`` as a whole."""

    def __init__(self, recovery: Recovery, agent_id: str) -> None:
        self._recovery, self._agent_id = recovery, agent_id
        self.known: KnownLife | None = None

    def glance(self) -> KnownLife | None:
        """As far as the follower has read, usually without a request; None if it lacks records."""
        if (known := self.advance()) is not None:
            return known
        if (recent := self._recovery.recent_events(self._agent_id, lives=True)) is None:
            return None
        head = genesis(self._agent_id) if recent.entry is None else recent.entry.head
        return self._take(KnownLife(head, recent.life, 0), recent.events, recent.end)

    def advance(self, until: int | None = None) -> KnownLife | None:
        """Add the follower's records to ``known``, or exactly those below ``until``. None if the
        follower lacks some, or if ``known`` is beyond that offset.
        """
        known, recovery = self.known, self._recovery
        if known is None or (until is not None and known.next_offset > until):
            return None
        partition, keys = recovery.partition_of(self._agent_id), [self._agent_id.encode()]
        if (tail := recovery.recent_tail(partition, keys, known.next_offset, until or 0)) is None:
            return None
        end = tail[1] if until is None else until
        return self._take(known, (each for each in tail[0] if offset_of(each) < end), end)

    def read(self) -> KnownLife:
        """At the end of the log."""
        self.known = known = KnownLife(*noted_until(self._recovery, self._agent_id))
        return known

    def _take(self, before: KnownLife, events: Iterable[Message], end: int) -> KnownLife:
        head, life, _ = before
        for event in events:
            head, life = next_life(self._recovery, head, life, event)
        self.known = known = KnownLife(head, life, end)
        return known
