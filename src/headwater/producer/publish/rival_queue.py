"""The order in which connections write to a state without an owner, once their records collide.

A refused record puts its connection at the end of a queue, and an admitted one removes it. All
writers read the same log, so they agree on the queue without a request. It only saves collisions:
a writer that ignores it is still admitted or refused by compare-and-set.
"""

from __future__ import annotations

import math
import time
from dataclasses import dataclass
from itertools import takewhile

from headwater.config import Config
from headwater.kafka.health.round_trips import Latency, round_trips_of

_LEAST_TURN_S, _LONGEST_TURN_S = 0.05, 4.0
_POLLS = 32
"""How often the next writer in the queue reads the log during one turn."""
_FORGET_S = 120.0
_MOST_LOSSES = 64
"""A connection that has lost so often in a row competes with writers that ignore the queue. Others
no longer wait for it, and its time runs out.
"""


@dataclass(slots=True, eq=False)
class _Rival:
    losses: int = 0
    lost_s: float = math.inf
    is_absent: bool = False
    """It has missed its turn. It keeps its place, in case it is only slow."""


class RivalQueue:
    """One writer's copy of the queue. ``own`` names its connection."""

    def __init__(self, own: bytes, config: Config) -> None:
        self._own, self._config = own, config
        self.writes = Latency()
        """How long this writer's records take to be read back."""
        self._queue: dict[bytes, _Rival] = {}
        self._awaited: tuple[_Rival, int] | None = None
        self._awaited_s = self._swept_s = -math.inf
        self._skips = 1
        self.has_lost = False
        """Whether a record of this connection was refused since the writer cleared this."""
        self.progress_s = -math.inf
        """When this writer last lost a race, or waited for its turn. Timeouts count from then."""

    def load(self, losers: dict[bytes, int]) -> None:
        """Add the losers that a recovery has found, each with its losses."""
        for who, losses in losers.items():
            if losses <= _MOST_LOSSES:
                self._queue.setdefault(who, _Rival(losses, time.monotonic()))

    def note(self, who: bytes, *, is_admitted: bool) -> None:
        """Take in the next record of the log."""
        now_s, queue = time.monotonic(), self._queue
        if is_admitted:
            if (served := queue.pop(who, None)) and not served.is_absent:
                self._skips = 1
            return
        if who in queue and not queue[who].losses:
            del queue[who]  # the others did not know that place
        rival = queue.setdefault(who, _Rival())
        rival.losses, rival.lost_s = rival.losses + 1, now_s
        rival.is_absent = rival.losses > _MOST_LOSSES
        if who == self._own and not rival.is_absent:
            self.has_lost, self.progress_s = True, now_s
        if now_s - self._swept_s > _FORGET_S:
            since_s, self._swept_s = self._swept_s, now_s
            known = queue.copy().items()
            self._queue = {k: v for k, v in known if v.lost_s > since_s or not v.is_absent}

    @property
    def is_contended(self) -> bool:
        """Whether another connection comes first."""
        return bool(self._queue and self._ahead())

    def wait_s(self) -> float:
        """For a writer with a write: 0 if it is its turn, or else when to read and ask again."""
        if not (self._queue and (ahead := self._ahead())):
            return 0.0
        self._queue.setdefault(self._own, _Rival())  # later losers do not come before it
        now_s = self.progress_s = time.monotonic()
        first, turn_s = ahead[0], self._turn_s()
        if self._awaited != (first, first.losses):
            self._awaited, self._awaited_s = (first, first.losses), now_s
        # A rival that keeps losing may be further from the brokers than this writer.
        elif now_s - self._awaited_s >= min(turn_s * first.losses, _LONGEST_TURN_S):
            for each in ahead[: self._skips]:
                each.is_absent = True
            self._skips = min(2 * self._skips, len(ahead))  # many may have left together
            return self.wait_s()
        return turn_s * min(len(ahead) / _POLLS, 0.5)

    def _turn_s(self) -> float:
        """How long a rival may take to read the log and write."""
        known = self.writes if self.writes.usual_s else round_trips_of(self._config)
        return min(known.patience_s(_LEAST_TURN_S, trips=2), _LONGEST_TURN_S)

    def _ahead(self) -> list[_Rival]:
        before = takewhile(lambda entry: entry[0] != self._own, self._queue.copy().items())
        return [each for _, each in before if not each.is_absent]
