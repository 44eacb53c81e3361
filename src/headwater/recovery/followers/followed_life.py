"""An agent's head and life entry, kept up to date from the records that the follower has anyway.

The *life entry* describes the agent's lifecycle since its last deletion, such as its status and
whether it has finished. A *glance* reads it from the follower, and may lack the newest records.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from confluent_kafka import Message

from headwater.log.fold import Head, genesis
from headwater.log.lifecycle.entry import LifeEntry
from headwater.recovery.bulk import next_life, read_life_until
from headwater.recovery.recover import Recovery


class KnownLife(NamedTuple):
    """A head and its life, with at least the records below ``next_offset``."""

    head: Head
    life: LifeEntry
    next_offset: int
    is_glanced: bool = False
    """Whether it is from the follower, and so may lack the newest records."""


class FollowedLife:
    """Follows an agent's head and life entry, and never reads its state.

    Thread-safe, because each read replaces ``known`` as a whole.
    """

    def __init__(self, recovery: Recovery, agent_id: str) -> None:
        self._recovery = recovery
        self._agent_id = agent_id
        self.known: KnownLife | None = None

    def glance(self) -> KnownLife | None:
        """The life as far as the follower has read, usually without a request. None if the follower
        lacks records.
        """
        if (known := self._advance(0)) is not None:
            return known
        if (recent := self._recovery.recent_events(self._agent_id, lives=True)) is None:
            return None
        head = genesis(self._agent_id) if recent.entry is None else recent.entry.head
        return self._take(KnownLife(head, recent.life, 0), recent.events, recent.end)

    def catch_up(self, until: int) -> KnownLife | None:
        """After a glance, add the records below ``until``, which the follower may have lacked.

        A life that was read from the brokers is returned as it is, even if it ends earlier.
        """
        if self.known is None or not self.known.is_glanced:
            return self.known
        return self._advance(until) or self.read()

    def read(self) -> KnownLife:
        """Read the life at the end of the log."""
        self.known = known = KnownLife(*read_life_until(self._recovery, self._agent_id))
        return known

    def _advance(self, until: int) -> KnownLife | None:
        """Continue ``known`` with the follower's records; None if either is missing."""
        known = self.known
        if known is None:
            return None
        partition = self._recovery.partition_of(self._agent_id)
        key = self._agent_id.encode()
        tail = self._recovery.recent_tail(partition, [key], known.next_offset, until)
        if tail is None:
            return None
        events, end = tail
        return self._take(known, events, end)

    def _take(self, before: KnownLife, events: Iterable[Message], end: int) -> KnownLife:
        head, life = before.head, before.life
        for event in events:
            head, life = next_life(self._recovery, head, life, event)
        self.known = known = KnownLife(head, life, end, is_glanced=True)
        return known
