"""The order in which connections write to a state without an owner, once their records collide.

A refused record puts its connection at the end of a queue, and an admitted record removes it. All
writers read the same log, so they agree on the queue without a request. The first connection has a
time *slot* in which to write, and is skipped if it misses that.

The queue only avoids collisions. A writer that ignores it is still admitted or refused by
compare-and-set.
"""

from __future__ import annotations

import math
import time
from dataclasses import dataclass

from headwater.config import Config
from headwater.kafka.health.round_trips import Latency, round_trips_of

_SHORTEST_SLOT_S, _LONGEST_SLOT_S = 0.05, 4.0
_POLLS = 32
"""How often the next writer in the queue reads the log during one slot."""
_FORGET_S = 120.0
"""The least time between two sweeps, which forget absent rivals that have not lost in between."""
_MOST_LOSSES = 64
"""A connection that has lost so often in a row competes with writers that ignore the queue. Others
no longer wait for it, and its time runs out.
"""


@dataclass(slots=True, eq=False)
class _Rival:
    """A connection's place in the queue."""

    losses: int = 0
    """Its refused records in a row. 0 is a place that this writer took without losing a race, and
    that other writers therefore do not know."""
    lost_s: float = math.inf
    """When it last lost a race."""
    is_absent: bool = False
    """Whether it has missed its slot. It keeps its place, in case it is only slow."""


class RivalQueue:
    """One writer's copy of the queue. ``own`` names its connection."""

    def __init__(self, own: bytes, config: Config) -> None:
        self._own = own
        self._config = config
        self.writes = Latency()
        """How long this writer's records take to be read back."""
        self._queue: dict[bytes, _Rival] = {}
        """The rivals by connection, in the order of the queue."""
        self._awaited: tuple[_Rival, int] | None = None
        """The rival whose slot is running, and its losses when that slot began."""
        self._awaited_s = -math.inf
        """When that slot began."""
        self._swept_s = -math.inf
        self._skips = 1
        """How many rivals are marked absent when the next slot is missed."""
        self.has_lost = False
        """Whether a record of this connection was refused since the writer cleared this."""
        self.progress_s = -math.inf
        """When this writer last lost a race, or waited in the queue. Timeouts count from then."""

    def load(self, losers: dict[bytes, int]) -> None:
        """Add the losers that a recovery has found, each with its losses."""
        for who, losses in losers.items():
            if losses <= _MOST_LOSSES:
                self._queue.setdefault(who, _Rival(losses, time.monotonic()))

    def note(self, who: bytes, *, is_admitted: bool) -> None:
        """Update the queue with the log's next record, which the connection ``who`` has sent."""
        now_s = time.monotonic()
        queue = self._queue
        if is_admitted:
            winner = queue.pop(who, None)
            if winner is not None and not winner.is_absent:  # the queue is moving again
                self._skips = 1
            return
        if who in queue and queue[who].losses == 0:
            del queue[who]  # the other writers did not know that place, and put it at the end
        rival = queue.setdefault(who, _Rival())
        rival.losses += 1
        rival.lost_s = now_s
        rival.is_absent = rival.losses > _MOST_LOSSES
        if who == self._own and not rival.is_absent:
            self.has_lost, self.progress_s = True, now_s
        if now_s - self._swept_s > _FORGET_S:
            self._sweep(now_s)

    def _sweep(self, now_s: float) -> None:
        """Forget the absent rivals that have not lost since the last sweep."""
        last_sweep_s, self._swept_s = self._swept_s, now_s
        self._queue = {
            who: rival
            for who, rival in self._queue.copy().items()
            if rival.lost_s > last_sweep_s or not rival.is_absent
        }

    @property
    def is_contended(self) -> bool:
        """Whether another connection comes first, so that a write would have to wait for it."""
        return bool(self._queue and self._ahead())

    def wait_s(self) -> float:
        """0 if this writer may send now; otherwise how long to wait before it reads the log and
        asks again. Call this only with a write to make.
        """
        if not self._queue:
            return 0.0
        ahead = self._ahead()
        if not ahead:
            return 0.0
        self._queue.setdefault(self._own, _Rival())  # so that later losers queue behind it
        now_s = self.progress_s = time.monotonic()
        first = ahead[0]
        slot_s = self._slot_s()
        # A rival that keeps losing may be further from the brokers, so it gets more time.
        allowed_s = min(slot_s * first.losses, _LONGEST_SLOT_S)
        if self._awaited != (first, first.losses):  # a new slot begins
            self._awaited, self._awaited_s = (first, first.losses), now_s
        elif now_s - self._awaited_s >= allowed_s:
            for rival in ahead[: self._skips]:
                rival.is_absent = True
            self._skips = min(2 * self._skips, len(ahead))  # many may have left together
            return self.wait_s()
        # A writer further back reads less often, but at least twice in a slot.
        return slot_s * min(len(ahead) / _POLLS, 0.5)

    def _slot_s(self) -> float:
        """How long a rival may take to read the log and write."""
        latency = self.writes if self.writes.usual_s else round_trips_of(self._config)
        return min(latency.patience_s(_SHORTEST_SLOT_S, trips=2), _LONGEST_SLOT_S)

    def _ahead(self) -> list[_Rival]:
        """The rivals before this writer that are not absent; all of them if it has no place."""
        ahead = []
        for who, rival in self._queue.copy().items():  # a copy, since any thread may ask
            if who == self._own:
                break
            if not rival.is_absent:
                ahead.append(rival)
        return ahead
