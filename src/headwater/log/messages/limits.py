"""Limits as the log holds them: states without an owner, whose ``data`` has a queue for each key.

================ ==========================================================================
``entries``      by id, the fields of each `QueueEntry`
``starts``       for the rate: the time of recent starts, their number, and their period
``paused_until`` no permit is granted before this time
================ ==========================================================================

Times are in ms since 1970. The ids are among those of inboxes, which every release leaves out of
listings and expiry (docs/decisions/messages.md).
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Mapping
from enum import IntEnum
from hashlib import sha256
from typing import Any, NamedTuple

from headwater.log.messages.inboxes import INBOX_PREFIX
from headwater.state.ids import prefixed_id
from headwater.state.patch import REMOVE, SET, Op

LIMIT_PREFIX = f"{INBOX_PREFIX}limit:"
ANY_NUMBER = 2**31 - 1
"""The concurrency of a kind that is limited only by label."""
BY_TIME = -1
"""In place of the version in an arrival: the queue is ordered by the times alone."""

_STATES_FOR_KEYS = 16
_STARTS_KEPT = 50
"""Starts within this fraction of a period are stored as one, with the time of the last."""


class QueueAddress(NamedTuple):
    """The id of a state, and the name of a queue in it."""

    state_id: str
    key: str


def limit_address(name: str, key: str | None = None) -> QueueAddress:
    """Where a limit, or one key of it, has its queue. Keys are stored as digests."""
    if key is None:
        return QueueAddress(prefixed_id(f"{LIMIT_PREFIX}all:", name), "")
    digest = sha256(key.encode()).digest()
    number = digest[-1] % _STATES_FOR_KEYS
    return QueueAddress(prefixed_id(f"{LIMIT_PREFIX}{number}:", name), digest[:12].hex())


def limit_name(state_id: str) -> tuple[str, bool] | None:
    """The limit of a state, and whether that has its keys; None for the state of a kind."""
    part, _, name = state_id.removeprefix(LIMIT_PREFIX).partition(":")
    return None if part == "kind" else (name, part != "all")


def kind_address(kind: str) -> QueueAddress:
    """Where the running agents of a kind have their queue."""
    return QueueAddress(prefixed_id(f"{LIMIT_PREFIX}kind:", kind), "")


class Allowance(NamedTuple):
    """The most permits at once, and the most ``starts`` in any period; 0 means any number."""

    concurrency: int = 0
    starts: int = 0
    period_ms: int = 0


class Share(NamedTuple):
    """A further limit of an entry: at ``most`` so many entries with this ``key`` hold permits."""

    key: str
    most: int


Shares = tuple[Share, ...]


def label_shares(limits: Mapping[str, int], labels: Mapping[str, str]) -> Shares:
    """The shares of an agent with these labels, given ``max_running_per_label``."""
    return tuple(_share(f"{n}\0{labels[n]}", most) for n, most in limits.items() if n in labels)


def agent_share(agent_id: str) -> Share:
    """Lets only one of the nodes have a place that ask for the same agent."""
    return _share(agent_id, 1)


def _share(text: str, most: int) -> Share:
    return Share(sha256(text.encode(errors="surrogatepass")).digest()[:12].hex(), most)


class PermitHolder(NamedTuple):
    """A process, in one generation of its lease."""

    incarnation: bytes
    generation: int
    node_id: str
    lease_ms: int


class PermitStage(IntEnum):
    """How far an entry has come."""

    WAITING = 0
    GRANTED = 1
    """It counts against the rate until its holder has written when it started."""
    STARTED = 2


class QueueEntry(NamedTuple):
    """A request for a permit. ``arrival`` orders requests: the version of the state that its
    process had read, then that process's clock in microseconds. For a place of a kind, it is -1 and
    the time at which the agent became due.
    """

    arrival: tuple[int, int]
    stage: PermitStage
    allowance: Allowance
    holder: PermitHolder
    shares: Shares = ()

    @classmethod
    def load(cls, stored: list[Any]) -> QueueEntry:
        """From its stored form."""
        arrival, stage, allowance, holder = stored[:4]
        shares = tuple(Share(*each) for each in stored[4]) if stored[4:] else ()
        return cls(
            tuple(arrival), PermitStage(stage), Allowance(*allowance), PermitHolder(*holder), shares
        )

    def store(self) -> list[Any]:
        """Its stored form."""
        stored = [list(self.arrival), int(self.stage), list(self.allowance), list(self.holder)]
        return [*stored, list(map(list, self.shares))] if self.shares else stored


class PermitQueue:
    """A copy of one stored queue at the time ``now_ms``, to be changed."""

    def __init__(self, stored: Mapping[str, Any] | None, now_ms: int) -> None:
        self._stored = stored
        self.now_ms = now_ms
        stored = stored or {"entries": {}, "starts": [], "paused_until": 0}
        self._read = {name: QueueEntry.load(each) for name, each in stored["entries"].items()}
        self.entries = dict(self._read)
        self._starts = [each for each in stored["starts"] if each[0] + each[2] > now_ms]
        self.paused_until: int = stored["paused_until"]

    @property
    def is_empty(self) -> bool:
        """Whether it is as good as a queue that was never used."""
        return not (self.entries or self._starts or self.paused_until > self.now_ms)

    @property
    def is_changed(self) -> bool:
        """Whether it differs from the stored one by more than the passing of time."""
        if self._stored is None:
            return not self.is_empty
        is_paused_anew = self.paused_until > self._stored["paused_until"]
        return self.is_empty or is_paused_anew or self.entries != self._read

    def count_start(self, allowance: Allowance, at_ms: int) -> None:
        """Count a start against the rate."""
        if not (period_ms := allowance.period_ms):
            return
        width_ms, count = max(1, period_ms // _STARTS_KEPT), 1
        for each in self._starts:
            if each[2] == period_ms and each[0] // width_ms == at_ms // width_ms:
                self._starts.remove(each)
                at_ms, count = max(at_ms, each[0]), each[1] + 1
                break
        self._starts = sorted([*self._starts, [at_ms, count, period_ms]])

    def evict(self, name: str) -> None:
        """Remove the entry of a process that may have used it until now."""
        entry = self.entries.pop(name)
        if entry.stage is PermitStage.GRANTED:
            self.count_start(entry.allowance, self.now_ms)

    def grant(self) -> float:
        """Grant permits in the order of arrival, each by the allowance of its own entry. Returns
        when the next one is due; infinite if time alone does not bring that.

        An entry with a full share is passed over, and holds nothing meanwhile.
        """
        holding = [each for each in self.entries.values() if each.stage is not PermitStage.WAITING]
        held, starting = len(holding), sum(each.stage is PermitStage.GRANTED for each in holding)
        used = Counter(share.key for each in holding for share in each.shares)
        first = int(any(each.arrival[0] == BY_TIME for each in self.entries.values()))
        for name, entry in sorted(self.entries.items(), key=lambda item: item[1].arrival[first:]):
            is_waiting = entry.stage is PermitStage.WAITING
            if not is_waiting or any(used[key] >= most for key, most in entry.shares):
                continue
            if 0 < entry.allowance.concurrency <= held:
                return math.inf
            due_ms = max(self.paused_until, self._rate_allows_at(entry.allowance, starting))
            if due_ms > self.now_ms:
                return due_ms
            stage = PermitStage.GRANTED if entry.allowance.starts else PermitStage.STARTED
            self.entries[name] = entry._replace(stage=stage)
            used.update(share.key for share in entry.shares)
            held, starting = held + 1, starting + (stage is PermitStage.GRANTED)
        return math.inf

    def _rate_allows_at(self, allowance: Allowance, starting: int) -> float:
        if not allowance.starts:
            return 0
        if (left := allowance.starts - starting) <= 0:
            return math.inf
        ends = ((at + min(period, allowance.period_ms), n) for at, n, period in self._starts)
        for end_ms, count in sorted(ends, reverse=True):
            if (left := left - count) <= 0:
                return int(end_ms)
        return 0

    def store(self) -> dict[str, Any]:
        """Its stored form."""
        entries = {name: each.store() for name, each in self.entries.items()}
        return {"entries": entries, "starts": self._starts, "paused_until": self.paused_until}

    def ops(self, key: str) -> Iterator[Op]:
        """The operations that turn the stored queue into this one."""
        path, stored = ("data", key), self._stored
        if stored is None or self.is_empty:
            yield (REMOVE, path) if self.is_empty else (SET, path, self.store())
            return
        for name in self._read:
            if name not in self.entries:
                yield REMOVE, (*path, "entries", name)
        for name, entry in self.entries.items():
            if entry != self._read.get(name):
                yield SET, (*path, "entries", name), entry.store()
        for field, value in (("starts", self._starts), ("paused_until", self.paused_until)):
            if value != stored[field]:
                yield SET, (*path, field), value
