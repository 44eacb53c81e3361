"""Adds to life entries the waits that compactors before 0.10.0 did not record.

A *wait* names the messages that an agent waits for. The index lists agents by these names.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import NamedTuple

from headwater.errors import RetryableError
from headwater.fleet.routes.status import life_of
from headwater.log.lifecycle.waits import WaitNames
from headwater.log.snapshots.life_table import LifeTable
from headwater.recovery import Failed, Recovery
from headwater.recovery.bulk import look_many

_AT_ONCE = 1000


class _ReviewedWait(NamedTuple):
    """What an agent's state at ``version`` waits for, read from the log below ``next_offset``."""

    key: bytes
    names: WaitNames
    version: int
    next_offset: int


class WaitReview:
    """The review of one partition. ``keys`` are its unfinished hosted agents at the takeover.

    A worker of the reconciler calls :meth:`read`. The thread that reads events calls the other
    methods.
    """

    def __init__(self, keys: Iterable[bytes] = ()) -> None:
        self.unread = list(keys)
        self.is_harvested = not self.unread
        """Whether the last harvest completed the review, so that the position may record that."""
        self._reviewed: deque[_ReviewedWait] = deque()
        """The waits that were read, and are not adopted yet."""
        self._adopted: list[bytes] = []

    def read(self, recovery: Recovery) -> None:
        """Read the states of some agents. After an error, the next call reads the same ones."""
        agent_ids = [key.decode() for key in self.unread[-_AT_ONCE:]]
        for result in look_many(recovery, agent_ids):
            key = result.agent_id.encode()
            if not isinstance(result, Failed):
                names = life_of(result.agent.document).waits_for
                self._reviewed.append(_ReviewedWait(key, names, result.version, result.next_offset))
            elif isinstance(result.error, RetryableError):
                raise result.error
            else:
                # The state is unreadable, so its wait is stored as unknown, at once.
                self._reviewed.append(_ReviewedWait(key, names=None, version=0, next_offset=0))
        del self.unread[-_AT_ONCE:]

    def adopt(self, lives: LifeTable, next_offset: int) -> None:
        """Store the waits for which the log has been read far enough."""
        waits: dict[bytes, tuple[WaitNames, int]] = {}
        while (
            self._reviewed
            and self._reviewed[0].next_offset <= next_offset
            and len(waits) < _AT_ONCE
        ):
            wait = self._reviewed.popleft()
            waits[wait.key] = wait.names, wait.version
        if waits:
            lives.adopt_waits(waits)
            self._adopted += waits

    @property
    def needs_commit(self) -> bool:
        """Whether a harvest would advance the review."""
        if self._adopted:
            return True
        return not self.is_harvested and self._is_finished

    @property
    def _is_finished(self) -> bool:
        return not self.unread and not self._reviewed

    def harvest(self) -> list[bytes]:
        """The agents that were adopted since the last call, whose waits the next commit lists."""
        self.is_harvested = self._is_finished
        adopted, self._adopted = self._adopted, []
        return adopted
