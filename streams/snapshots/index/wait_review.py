"""Gives life entries the waits that a compactor before 0.10.0 has passed over."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

from headwater.errors import RetryableError
from headwater.fleet.routes.status import life_of
from headwater.log.lifecycle.waits import WaitNames
from headwater.log.snapshots.life_table import LifeTable
from headwater.recovery import Failed, Recovery
from headwater.recovery.bulk import look_many

_AT_ONCE = 1000


class WaitReview:
    """Of one partition, from a takeover on. ``keys`` are its unfinished hosted agents at that time.
    A worker of the reconciler calls :meth:`read`, and the thread that reads events the others.
    """

    def __init__(self, keys: Iterable[bytes] = ()) -> None:
        self.unread = list(keys)
        self.is_harvested = not self.unread
        """Whether the last harvest has completed it, so that its position may say so."""
        self._found: deque[tuple[bytes, WaitNames, int, int]] = deque()
        self._adopted: list[bytes] = []

    def read(self, recovery: Recovery) -> None:
        """Read the states of some agents. After an error, the next call reads the same ones."""
        for found in look_many(recovery, [key.decode() for key in self.unread[-_AT_ONCE:]]):
            key = found.agent_id.encode()
            if not isinstance(found, Failed):
                names = life_of(found.agent.document).waits_for
                self._found.append((key, names, found.version, found.next_offset))
            elif isinstance(found.error, RetryableError):
                raise found.error
            else:
                self._found.append((key, None, 0, 0))
        del self.unread[-_AT_ONCE:]

    def adopt(self, lives: LifeTable, next_offset: int) -> None:
        """Store the waits for which the log has been read far enough."""
        waits: dict[bytes, tuple[WaitNames, int]] = {}
        while self._found and self._found[0][3] <= next_offset and len(waits) < _AT_ONCE:
            key, names, version, _ = self._found.popleft()
            waits[key] = names, version
        if waits:
            lives.adopt_waits(waits)
            self._adopted += waits

    @property
    def needs_commit(self) -> bool:
        """Whether a harvest would advance it."""
        return bool(self._adopted) or not (self.is_harvested or self.unread or self._found)

    def harvest(self) -> list[bytes]:
        """The agents that were reviewed since the last call."""
        self.is_harvested = not (self.unread or self._found)
        adopted, self._adopted = self._adopted, []
        return adopted
